//! A semaphore that shares its permits fairly between owners (users or client connections),
//! regardless of the order of arrival.
//!
//! The next permit goes to the waiting owner that holds the least. Work that has started cannot be
//! interrupted, so an owner that holds nothing may also use a few spare permits. Root's first
//! request never waits.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use tokio::sync::oneshot;

use crate::util::lock;

/// When the queue is long, only owners with at least this many waiting requests are refused.
const OWN_QUEUE_MIN: usize = 16;

/// The party on whose behalf work runs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Owner {
    /// The users with the root role.
    Root,
    /// Another user.
    User(Arc<str>),
    /// A client connection while authentication is off, or all clients that are not told apart.
    Client(Option<SocketAddr>),
}

/// Limits concurrent work. Clones share the permits.
#[derive(Clone, Debug)]
pub struct FairSemaphore(Arc<Mutex<State>>);

/// Permits, or a place in the queue for them. Dropping this releases either.
#[derive(Debug)]
pub struct FairPermit {
    semaphore: FairSemaphore,
    owner: Owner,
    ticket: u64,
    permits: usize,
}

#[derive(Debug, Default)]
struct State {
    shared: usize,
    spare: usize,
    used: usize,
    waiting: usize,
    sequence: u64,
    /// Only the owners with running or waiting requests.
    owners: BTreeMap<Owner, Share>,
    queue: BTreeMap<Rank, Owner>,
}

/// An owner's place in the queue, lowest first: the permits that it holds, then the sequence number
/// of its last grant or of its first request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    held: usize,
    sequence: u64,
}

#[derive(Debug, Default)]
struct Share {
    rank: Rank,
    /// The waiting requests by ticket: the permits that each needs, and the sender that wakes it.
    waiting: BTreeMap<u64, (usize, oneshot::Sender<()>)>,
}

impl FairSemaphore {
    /// `shared` permits for all owners, and `spare` more for those that hold none.
    #[must_use]
    pub fn new(shared: usize, spare: usize) -> Self {
        Self(Arc::new(Mutex::new(State {
            shared,
            spare,
            ..State::default()
        })))
    }

    /// Waits for `permits`, or for all shared ones if there are fewer. Cancel-safe.
    pub async fn acquire(&self, owner: Owner, permits: usize) -> FairPermit {
        let (sender, granted) = oneshot::channel();
        let permit = {
            let mut state = lock(&self.0);
            state.sequence += 1;
            state.waiting += 1;
            let (ticket, permits) = (state.sequence, permits.min(state.shared));
            state.update(&owner, |share| {
                share.waiting.insert(ticket, (permits, sender));
            });
            state.grant();
            FairPermit {
                semaphore: self.clone(),
                owner,
                ticket,
                permits,
            }
        };
        // This cannot fail: only dropping `permit` removes the sender without sending.
        let _ = granted.await;
        permit
    }

    /// Whether `limit` requests wait, and more than a few of them are `owner`'s. The caller then
    /// refuses the request, so an owner that floods the queue does not get others refused.
    pub(crate) fn is_full_for(&self, owner: &Owner, limit: usize) -> bool {
        let state = lock(&self.0);
        let own = state.owners.get(owner).map_or(0, |it| it.waiting.len());
        state.waiting >= limit && own >= OWN_QUEUE_MIN
    }
}

impl Drop for FairPermit {
    fn drop(&mut self) {
        let mut state = lock(&self.semaphore.0);
        let was_waiting = state.update(&self.owner, |share| {
            let was_waiting = share.waiting.remove(&self.ticket).is_some();
            if !was_waiting {
                share.rank.held -= self.permits;
            }
            was_waiting
        });
        if was_waiting {
            state.waiting -= 1;
        } else {
            state.used -= self.permits;
        }
        state.grant();
    }
}

impl State {
    fn grant(&mut self) {
        while let Some(owner) = self.next_owner() {
            self.sequence += 1;
            let now = self.sequence;
            self.used += self.update(&owner, |share| {
                let (_, (permits, sender)) = share.waiting.pop_first().expect("the owner waits");
                let _ = sender.send(());
                share.rank.held += permits;
                share.rank.sequence = now;
                permits
            });
            self.waiting -= 1;
        }
    }

    fn next_owner(&self) -> Option<Owner> {
        let root = self.owners.get(&Owner::Root);
        if root.is_some_and(|it| it.rank.held == 0 && !it.waiting.is_empty()) {
            return Some(Owner::Root);
        }
        let (rank, owner) = self.queue.first_key_value()?;
        let (permits, _) = self.owners.get(owner)?.waiting.values().next()?;
        let limit = self.shared + if rank.held == 0 { self.spare } else { 0 };
        (self.used + permits <= limit).then(|| owner.clone())
    }

    /// Changes an owner's share, and keeps `queue` and `owners` in step with it.
    fn update<T>(&mut self, owner: &Owner, change: impl FnOnce(&mut Share) -> T) -> T {
        self.sequence += 1;
        let mut share = self.owners.remove(owner).unwrap_or_else(|| Share {
            rank: Rank {
                held: 0,
                sequence: self.sequence,
            },
            ..Share::default()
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

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::task::{Context, Poll, Waker};

    use quorate_core::rng::Rng;

    use super::*;

    type Request<'a> = Pin<Box<dyn Future<Output = FairPermit> + 'a>>;

    fn user(name: &str) -> Owner {
        Owner::User(name.into())
    }

    fn poll(request: &mut Request<'_>) -> Option<FairPermit> {
        let context = &mut Context::from_waker(Waker::noop());
        match request.as_mut().poll(context) {
            Poll::Ready(permit) => Some(permit),
            Poll::Pending => None,
        }
    }

    #[test]
    fn other_owners_do_not_wait_behind_a_long_queue() {
        let semaphore = FairSemaphore::new(4, 1);
        let request = |owner| -> Request<'_> { Box::pin(semaphore.acquire(owner, 1)) };
        let mut greedy: Vec<_> = (0..100).map(|_| request(user("greedy"))).collect();
        let mut running: Vec<_> = greedy.iter_mut().filter_map(poll).collect();
        assert_eq!(running.len(), 4);
        assert!(semaphore.is_full_for(&user("greedy"), 96));
        assert!(!semaphore.is_full_for(&user("other"), 96));

        let _spare = poll(&mut request(user("other"))).expect("a spare permit");
        let root = poll(&mut request(Owner::Root)).expect("root does not wait");
        let mut third = request(user("third"));
        assert!(poll(&mut third).is_none());
        drop((root, running.pop()));
        let _third = poll(&mut third).expect("the next free permit");
        assert!(poll(&mut greedy[4]).is_none());
    }

    #[test]
    fn permits_stay_within_the_limit_and_none_is_lost() {
        for seed in 0..200 {
            let (semaphore, mut rng) = (FairSemaphore::new(6, 2), Rng::new(seed));
            let mut below = |bound: usize| usize::try_from(rng.below(bound as u64)).expect("small");
            let (mut waiting, mut running) = (Vec::<Request<'_>>::new(), Vec::new());
            for _ in 0..200 {
                match below(4) {
                    0 if !waiting.is_empty() => drop(waiting.remove(below(waiting.len()))),
                    1 if !running.is_empty() => drop(running.remove(below(running.len()))),
                    _ => {
                        let owner = user(["a", "b", "c"][below(3)]);
                        waiting.push(Box::pin(semaphore.acquire(owner, below(4))));
                    }
                }
                waiting.retain_mut(|it| poll(it).map(|permit| running.push(permit)).is_none());
                let used: usize = running.iter().map(|it| it.permits).sum();
                assert!(used <= 8, "seed {seed}: {used} permits are in use");
                assert!(
                    used > 3 || waiting.is_empty(),
                    "seed {seed}: a needless wait"
                );
            }
            drop((waiting, running));
            let state = lock(&semaphore.0);
            assert!(
                state.owners.is_empty() && state.queue.is_empty(),
                "seed {seed}"
            );
            assert_eq!((state.used, state.waiting), (0, 0), "seed {seed}");
        }
    }
}
