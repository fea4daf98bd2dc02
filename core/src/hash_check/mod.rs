//! Compares the state hashes of the members, and decides which member is corrupt.
//!
//! Hashes are comparable only at the same applied index, and members apply entries in different
//! batches. A member therefore sends its recent [`Sample`]s, and the receiver looks for an index
//! that it has sampled too. A receiver that is behind keeps the samples until it has applied that
//! far. One that is ahead replies with its own, and the roles swap. Without a common index there is
//! no result, so delays, losses and restarts cannot raise an alarm; the request is repeated.
//!
//! A member without any sample abstains: it asks no peer, and replies with an empty list.
//!
//! Every member draws its own conclusion, since the leader may be the corrupt one. Nothing enters
//! the log. A mismatch is *attributed* once a majority of the voters shows which side is corrupt.

#[cfg(test)]
mod tests;

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::ids::{Index, NodeId};
use crate::raft::Configuration;
use crate::time::{Duration, Instant};

/// The time between requests to a peer that has not responded. While any peer's hash differs, all
/// peers are asked this often.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How long a mismatch waits for the other members' results before it counts as unattributed.
const ATTRIBUTION_TIMEOUT: Duration = Duration::from_secs(3);

const SAMPLES_MAX: usize = 256;

/// The approximate size of the largest message in memory.
pub const MESSAGE_BYTES_MAX: usize = SAMPLES_MAX * size_of::<Sample>();

/// An applied index, and the state hash at that index.
pub type Sample = (Index, u128);

/// A message between the checks of two members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message(Body);

/// The content of a [`Message`]. New variants must go last, because older versions decode them by
/// position.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Body {
    Samples(Samples),
    Result {
        index: Index,
        sender_hash: u128,
        receiver_hash: u128,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Samples {
    list: Vec<Sample>,
    /// A reply is not answered with further samples.
    is_reply: bool,
}

/// An action for the driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Send a message. It may be lost.
    Send {
        /// The receiving member.
        to: NodeId,
        /// The message.
        message: Message,
    },
    /// Count and log a comparison.
    Compared(Comparison),
    /// Publish the alarm, which has changed.
    Alarm(Alarm),
    /// This member is corrupt. If it is the leader, transfer leadership to this voter, because its
    /// snapshots would spread the corruption.
    TransferLeadership(NodeId),
}

/// The hashes of this member and a peer at one index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Comparison {
    /// The other member.
    pub peer: NodeId,
    /// The applied index.
    pub index: Index,
    /// This member's hash.
    pub own_hash: u128,
    /// The peer's hash.
    pub peer_hash: u128,
    /// Whether the hashes differ, and did not in the previous comparison.
    pub is_new_mismatch: bool,
}

/// The `CORRUPT` alarm, as one member sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Alarm {
    /// The members whose state differs from that of a majority of the voters.
    pub corrupt: BTreeSet<NodeId>,
    /// This member differs from a peer, and no majority shows which of the two is corrupt.
    pub is_unattributed: bool,
}

impl Alarm {
    /// Whether any states are known to differ.
    #[must_use]
    pub fn is_raised(&self) -> bool {
        self.is_unattributed || !self.corrupt.is_empty()
    }
}

/// One member's side of the comparison. It does nothing until [`HashCheck::start`] is called.
///
/// In its methods, `recent` holds the member's latest samples, oldest first.
#[derive(Debug)]
pub struct HashCheck {
    id: NodeId,
    /// The first index to compare. `None` until `start` is called.
    floor: Option<Index>,
    interval: Option<Duration>,
    next_check: Option<Instant>,
    next_retry: Option<Instant>,
    peers: BTreeMap<NodeId, Peer>,
    /// Whether the alarm must be decided again.
    has_changed: bool,
    alarm: Alarm,
    outputs: VecDeque<Output>,
}

#[derive(Debug, Default)]
struct Peer {
    is_due: bool,
    /// The peer's samples from indexes that this member has yet to apply.
    pending_samples: Option<Samples>,
    compared: Option<Index>,
    /// The index and time at which the hashes first differed, unless they have agreed since.
    mismatch: Option<(Index, Instant)>,
}

impl HashCheck {
    /// Creates the check of the member `id`.
    #[must_use]
    pub fn new(id: NodeId) -> Self {
        Self {
            id,
            floor: None,
            interval: None,
            next_check: None,
            next_retry: None,
            peers: BTreeMap::new(),
            has_changed: false,
            alarm: Alarm::default(),
            outputs: VecDeque::new(),
        }
    }

    /// Starts responding to peers, for the indexes from `applied` on. Earlier states may differ for
    /// a good reason: each member converts its own copy of etcd's data, with its own password
    /// salts.
    pub fn start(&mut self, applied: Index) {
        self.floor.get_or_insert(applied);
    }

    /// Compares with every peer now, and then at each `interval`.
    pub fn schedule(&mut self, now: Instant, interval: Option<Duration>) {
        (self.next_check, self.interval) = (Some(now), interval);
    }

    /// Handles a peer's message.
    pub fn receive(
        &mut self,
        now: Instant,
        from: NodeId,
        message: Message,
        recent: &VecDeque<Sample>,
    ) {
        if self.floor.is_none() {
            return;
        }
        match message.0 {
            // No correct peer sends this many, so ignore the message.
            Body::Samples(samples) if samples.list.len() > SAMPLES_MAX => {}
            Body::Samples(samples) => self.compare(now, from, samples, recent),
            Body::Result {
                index,
                sender_hash,
                receiver_hash,
            } => self.record(now, from, index, receiver_hash, sender_hash),
        }
    }

    /// Forgets the mismatches behind the alarm for `member`, or behind the unattributed one. If
    /// that member is running and still differs, the next comparison raises the alarm again.
    pub fn disarm(&mut self, member: Option<NodeId>) {
        for (&id, peer) in &mut self.peers {
            let is_selected = match member {
                Some(member) if member == self.id => self.alarm.corrupt.contains(&member),
                Some(member) => member == id,
                // The unattributed alarm covers the peers that are not known to be corrupt.
                None => self.alarm.is_unattributed && !self.alarm.corrupt.contains(&id),
            };
            if is_selected && peer.mismatch.is_some() {
                peer.mismatch = None;
                // Forget the comparison too, or the peer would count as agreeing.
                (peer.compared, peer.is_due) = (None, true);
                self.has_changed = true;
            }
        }
    }

    /// Runs the comparisons, requests and alarm updates that are due. Call it after the methods
    /// above, at the [deadline](Self::deadline), and whenever `recent` has grown.
    pub fn step(&mut self, now: Instant, members: &Configuration, recent: &VecDeque<Sample>) {
        let peers = self.peers.iter_mut();
        let pending_samples: Vec<_> = peers
            .filter_map(|(&id, peer)| Some((id, peer.pending_samples.take()?)))
            .collect();
        for (from, samples) in pending_samples {
            self.compare(now, from, samples, recent);
        }
        if self.deadline().is_some_and(|at| at <= now) {
            self.send_requests(now, members, recent);
        }
        if core::mem::take(&mut self.has_changed) {
            self.update_alarm(now, members);
        }
    }

    /// The next output, if there is one.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// When to call [`HashCheck::step`] at the latest.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        self.next_check.into_iter().chain(self.next_retry).min()
    }

    /// Whether the latest check has a result for each peer that can respond, and any mismatch has
    /// raised an alarm.
    pub fn is_settled(&self, can_respond: impl Fn(NodeId) -> bool) -> bool {
        self.peers.iter().all(|(&id, peer)| {
            let is_undecided = peer.mismatch.is_some() && !self.alarm.is_raised();
            !(is_undecided || peer.is_due && can_respond(id))
        })
    }

    fn send_requests(&mut self, now: Instant, members: &Configuration, recent: &VecDeque<Sample>) {
        self.peers.retain(|&id, _| members.contains(id));
        let begins = self.next_check.is_some_and(|at| at <= now);
        if begins {
            self.next_check = self.interval.map(|interval| now + interval);
        }
        let has_mismatch = self.peers.values().any(|peer| peer.mismatch.is_some());
        self.next_retry = None;
        for id in members.members() {
            if id == self.id {
                continue;
            }
            let peer = self.peers.entry(id).or_default();
            peer.is_due = (peer.is_due || begins) && !recent.is_empty();
            if peer.is_due || has_mismatch {
                self.send_samples(id, recent, false);
                self.next_retry = Some(now + RETRY_INTERVAL);
            }
        }
        self.has_changed = true;
    }

    fn send_samples(&mut self, to: NodeId, recent: &VecDeque<Sample>, is_reply: bool) {
        let latest = recent.iter().skip(recent.len().saturating_sub(SAMPLES_MAX));
        let list = latest.copied().filter(|&(index, _)| self.covers(index));
        let list = list.collect();
        self.send(to, Body::Samples(Samples { list, is_reply }));
    }

    fn send(&mut self, to: NodeId, body: Body) {
        let message = Message(body);
        self.outputs.push_back(Output::Send { to, message });
    }

    fn covers(&self, index: Index) -> bool {
        self.floor.is_some_and(|floor| floor <= index)
    }

    /// Compares hashes at the latest common index. Without one, keeps the samples until this member
    /// has caught up, or replies with its own if it is ahead.
    fn compare(&mut self, now: Instant, from: NodeId, samples: Samples, recent: &VecDeque<Sample>) {
        let (Some(&(first, _)), Some(&(last, _))) = (samples.list.first(), samples.list.last())
        else {
            self.peers.entry(from).or_default().is_due = false;
            return;
        };
        let applied = recent.back().map_or(Index::ZERO, |&(index, _)| index);
        let candidates = samples.list.iter().rev();
        let common = candidates
            .take_while(|&&(index, _)| first <= applied && self.covers(index))
            .find_map(|&(index, peer_hash)| {
                let position = recent.binary_search_by_key(&index, |&(index, _)| index);
                Some((index, recent[position.ok()?].1, peer_hash))
            });
        if let Some((index, own_hash, peer_hash)) = common {
            let result = Body::Result {
                index,
                sender_hash: own_hash,
                receiver_hash: peer_hash,
            };
            self.send(from, result);
            self.record(now, from, index, own_hash, peer_hash);
        } else if applied < last && !recent.is_empty() {
            // If samples are already waiting, keep the list that starts at the lower index. If
            // newer ones always replaced them, a member that lags by seconds would never reach any.
            let pending_samples = &mut self.peers.entry(from).or_default().pending_samples;
            if pending_samples
                .as_ref()
                .is_none_or(|it| samples.list < it.list)
            {
                *pending_samples = Some(samples);
            }
        } else if !samples.is_reply {
            self.send_samples(from, recent, true);
        }
    }

    fn record(&mut self, now: Instant, id: NodeId, index: Index, own_hash: u128, peer_hash: u128) {
        let peer = self.peers.entry(id).or_default();
        if peer.compared > Some(index) {
            return;
        }
        (peer.compared, peer.is_due) = (Some(index), false);
        let is_new_mismatch = own_hash != peer_hash && peer.mismatch.is_none();
        if is_new_mismatch {
            peer.mismatch = Some((index, now));
            // Ask all peers at once, because their hashes show which of the two is corrupt.
            self.next_retry = Some(now);
        } else if own_hash == peer_hash {
            peer.mismatch = None;
        }
        self.has_changed = true;
        self.outputs.push_back(Output::Compared(Comparison {
            peer: id,
            index,
            own_hash,
            peer_hash,
            is_new_mismatch,
        }));
    }

    fn update_alarm(&mut self, now: Instant, members: &Configuration) {
        let mut alarm = Alarm::default();
        let differs = |id| self.peers.get(&id).is_some_and(|it| it.mismatch.is_some());
        if is_majority(members, differs) {
            alarm.corrupt.insert(self.id);
            let voters = members.voters.iter().copied().filter(|&id| differs(id));
            let latest = voters.max_by_key(|id| self.peers[id].compared);
            self.outputs.extend(latest.map(Output::TransferLeadership));
        } else {
            for (&id, peer) in &self.peers {
                let Some((index, since)) = peer.mismatch.filter(|_| members.contains(id)) else {
                    continue;
                };
                // An agreement from before the mismatch proves nothing: this member may have become
                // corrupt in between, and would accuse an intact one.
                let agrees = |it: &Peer| it.mismatch.is_none() && it.compared >= Some(index);
                let agrees_with_self =
                    |id| id == self.id || self.peers.get(&id).is_some_and(agrees);
                if is_majority(members, agrees_with_self) {
                    alarm.corrupt.insert(id);
                } else {
                    alarm.is_unattributed |= now.since(since) >= ATTRIBUTION_TIMEOUT;
                }
            }
        }
        if alarm != self.alarm {
            self.alarm = alarm.clone();
            self.outputs.push_back(Output::Alarm(alarm));
        }
    }
}

/// Whether `holds` is true for a majority of the voters, and of the outgoing ones if there are any.
fn is_majority(members: &Configuration, holds: impl Fn(NodeId) -> bool) -> bool {
    let of = |voters: &BTreeSet<NodeId>| {
        2 * voters.iter().filter(|&&id| holds(id)).count() > voters.len()
    };
    of(&members.voters) && (!members.is_joint() || of(&members.outgoing))
}
