//! Shares permits fairly between owners (users or client connections), regardless of the order of
//! arrival.
//!
//! The next permit goes to the waiting owner that holds the least. Work that has started cannot be
//! interrupted, so an owner that holds nothing may also use a few spare permits. The first request
//! of the *privileged* owner never waits.

use alloc::collections::BTreeMap;

/// When the queue is long, only owners with at least this many waiting requests are refused.
const OWN_QUEUE_MIN: usize = 16;

/// Permits for the owners `O`. `W` is the driver's handle to a waiting request.
#[derive(Debug)]
pub struct FairQueue<O, W> {
    shared: usize,
    spare: usize,
    privileged: O,
    used: usize,
    waiting: usize,
    grants: u64,
    sequence: u64,
    /// Only the owners with running or waiting requests.
    owners: BTreeMap<O, Share<W>>,
    queue: BTreeMap<Rank, O>,
}

/// Permits, or a place in the queue for them. It must be [released](FairQueue::release) once.
#[derive(Debug)]
#[must_use]
pub struct Claim<O> {
    owner: Option<O>,
    ticket: u64,
    permits: usize,
}

/// An owner's place in the queue, lowest first: the permits that it holds, then the sequence number
/// of its last grant or of its first request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    held: usize,
    sequence: u64,
}

#[derive(Debug)]
struct Share<W> {
    rank: Rank,
    /// The waiting requests by ticket, each with the permits that it needs.
    waiting: BTreeMap<u64, (usize, W)>,
}

impl<O> Claim<O> {
    /// The number of its permits.
    #[must_use]
    pub const fn permits(&self) -> usize {
        self.permits
    }
}

impl<O: Clone + Ord, W> FairQueue<O, W> {
    /// `shared` permits for all owners, and `spare` more for those that hold none.
    #[must_use]
    pub const fn new(shared: usize, spare: usize, privileged: O) -> Self {
        Self {
            shared,
            spare,
            privileged,
            used: 0,
            waiting: 0,
            grants: 0,
            sequence: 0,
            owners: BTreeMap::new(),
            queue: BTreeMap::new(),
        }
    }

    /// Takes `permits` without the cost of recording their owner, unless a request waits or half of
    /// the shared ones would be in use. The other half is enough to rank the owners.
    pub fn take_uncontended(&mut self, permits: usize) -> Option<Claim<O>> {
        if self.waiting > 0 || self.used.saturating_add(permits) > self.shared / 2 {
            return None;
        }
        self.used += permits;
        Some(Claim {
            owner: None,
            ticket: 0,
            permits,
        })
    }

    /// Queues a request for `permits`, or for all shared ones if there are fewer.
    pub fn request(&mut self, owner: O, permits: usize, handle: W) -> Claim<O> {
        self.sequence += 1;
        self.waiting += 1;
        let (ticket, permits) = (self.sequence, permits.min(self.shared));
        self.update(&owner, |share| {
            share.waiting.insert(ticket, (permits, handle))
        });
        Claim {
            owner: Some(owner),
            ticket,
            permits,
        }
    }

    /// Returns the permits of a claim, or takes it out of the queue.
    pub fn release(&mut self, claim: &Claim<O>) {
        let was_waiting = claim.owner.as_ref().is_some_and(|owner| {
            self.update(owner, |share| {
                let was_waiting = share.waiting.remove(&claim.ticket).is_some();
                if !was_waiting {
                    share.rank.held -= claim.permits;
                }
                was_waiting
            })
        });
        if was_waiting {
            self.waiting -= 1;
        } else {
            self.used -= claim.permits;
        }
    }

    /// Grants the next request if it fits. Repeat this after each request and release.
    pub fn grant_next(&mut self) -> Option<W> {
        let owner = self.next_owner()?;
        self.sequence += 1;
        let sequence = self.sequence;
        let (permits, handle) = self.update(&owner, |share| {
            let (_, (permits, handle)) = share.waiting.pop_first().expect("the owner waits");
            share.rank.held += permits;
            share.rank.sequence = sequence;
            (permits, handle)
        });
        self.used += permits;
        self.waiting -= 1;
        self.grants += 1;
        Some(handle)
    }

    /// Whether `limit` requests wait, and more than a few of them are `owner`'s. The caller then
    /// refuses the request, so an owner that floods the queue does not get others refused.
    #[must_use]
    pub fn is_full_for(&self, owner: &O, limit: usize) -> bool {
        let own = self.owners.get(owner).map_or(0, |it| it.waiting.len());
        self.waiting >= limit && own >= OWN_QUEUE_MIN
    }

    /// How many requests have left the queue with their permits, which shows whether it moves.
    #[must_use]
    pub const fn grants(&self) -> u64 {
        self.grants
    }

    /// Whether no trace of any claim is left.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.used == 0 && self.waiting == 0 && self.owners.is_empty() && self.queue.is_empty()
    }

    fn next_owner(&self) -> Option<O> {
        let (rank, owner) = self.queue.first_key_value()?;
        let privileged = self.owners.get(&self.privileged);
        if privileged.is_some_and(|it| it.rank.held == 0 && !it.waiting.is_empty()) {
            return Some(self.privileged.clone());
        }
        let (permits, _) = self.owners.get(owner)?.waiting.values().next()?;
        let limit = self.shared + if rank.held == 0 { self.spare } else { 0 };
        (self.used + permits <= limit).then(|| owner.clone())
    }

    /// Changes an owner's share, and keeps `queue` and `owners` in step with it.
    fn update<T>(&mut self, owner: &O, change: impl FnOnce(&mut Share<W>) -> T) -> T {
        self.sequence += 1;
        let mut share = self.owners.remove(owner).unwrap_or_else(|| Share {
            rank: Rank {
                held: 0,
                sequence: self.sequence,
            },
            waiting: BTreeMap::new(),
        });
        self.queue.remove(&share.rank);
        let result = change(&mut share);
        if !share.waiting.is_empty() {
            self.queue.insert(share.rank, owner.clone());
        }
        if !share.waiting.is_empty() || share.rank.held > 0 {
            self.owners.insert(owner.clone(), share);
        }
        result
    }
}
