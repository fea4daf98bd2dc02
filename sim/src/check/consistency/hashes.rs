//! Checks the periodic comparison of state hashes between members: it reports only true mismatches,
//! and its alarm names no intact member (E6).
//!
//! Each member's [`HashCheck`] samples its real store, as in the runtime. Its messages are delayed
//! and lost at random. A member counts as corrupt while one bit of its samples is flipped.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use quorate_core::hash_check::{Alarm, HashCheck, Message, Output, Sample};
use quorate_core::{Duration, Index, Instant, NodeId, Replica};

use crate::check::{Violation, ensure};
use crate::rng::Draw;

#[derive(Debug)]
pub(crate) struct HashChecks {
    draw: Draw,
    interval: Duration,
    samples_max: usize,
    loss_percent: u64,
    pub(crate) members: BTreeMap<NodeId, Member>,
    /// A member, and the applied indexes at which its hash is wrong.
    pub(crate) corruption: Option<(NodeId, Range<Index>)>,
}

#[derive(Debug)]
pub(crate) struct Member {
    check: HashCheck,
    recent: VecDeque<Sample>,
    /// Messages with their arrival times and senders.
    inbox: Vec<(Instant, NodeId, Message)>,
    pub(crate) compared: BTreeSet<NodeId>,
    pub(crate) alarm: Alarm,
}

impl HashChecks {
    pub(crate) fn new(mut draw: Draw, interval: Duration) -> Self {
        Self {
            interval,
            samples_max: *draw.pick(&[16, 64]),
            loss_percent: *draw.pick(&[0, 20]),
            members: BTreeMap::new(),
            corruption: None,
            draw,
        }
    }

    fn is_corrupt(&self, id: NodeId, index: Index) -> bool {
        (self.corruption.as_ref()).is_some_and(|(member, at)| *member == id && at.contains(&index))
    }

    /// Steps the check of a member after its replica, and returns the outputs for the replica.
    pub(crate) fn step(
        &mut self,
        now: Instant,
        node_index: usize,
        replica: &Replica,
    ) -> Result<Vec<Output>, Violation> {
        let (id, members) = (replica.raft().id(), replica.membership().configuration());
        let mut outputs_for_replica = Vec::new();
        for output in self.poll(now, replica) {
            let is_correct = match &output {
                Output::Send { to, message } => {
                    let arrival = now + Duration::from_millis(self.draw.skewed(20));
                    let is_lost = self.draw.percent(self.loss_percent);
                    if !is_lost && let Some(receiver) = self.members.get_mut(to) {
                        // Bound the inbox, because a paused or stopped member never empties it.
                        receiver.inbox.truncate(16);
                        receiver.inbox.push((arrival, id, message.clone()));
                    }
                    continue;
                }
                Output::Compared(it) => {
                    let differs =
                        self.is_corrupt(id, it.index) || self.is_corrupt(it.peer, it.index);
                    differs == (it.own_hash != it.peer_hash)
                }
                Output::Alarm(alarm) => match &self.corruption {
                    None => !alarm.is_raised(),
                    // The alarm may name an intact member in two cases. If the corrupt member is
                    // the only voter, its hash is the majority's. And a member whose own state has
                    // just been repaired suspects the peers that it has not compared with since.
                    Some((corrupt, indexes)) => {
                        alarm.corrupt.iter().all(|named| named == corrupt)
                            || members.voters.iter().eq([corrupt])
                            || id == *corrupt && replica.store().applied().index >= indexes.end
                    }
                },
                _ => true,
            };
            ensure(is_correct, "E6", &[node_index], || {
                let corruption = &self.corruption;
                format!("n{node_index} reports {output:?}; the actual corruption is {corruption:?}")
            })?;
            outputs_for_replica.push(output);
        }
        Ok(outputs_for_replica)
    }

    fn poll(&mut self, now: Instant, replica: &Replica) -> Vec<Output> {
        let (id, store) = (replica.raft().id(), replica.store());
        let applied = store.applied().index;
        let flipped_bit = u128::from(self.is_corrupt(id, applied));
        let member = self.members.entry(id).or_insert_with(|| {
            let mut check = HashCheck::new(id);
            check.start(applied);
            check.schedule(now, Some(self.interval));
            Member {
                check,
                recent: VecDeque::new(),
                inbox: Vec::new(),
                compared: BTreeSet::new(),
                alarm: Alarm::default(),
            }
        });
        let Member { check, recent, .. } = member;
        for (_, from, message) in member.inbox.extract_if(.., |(arrival, ..)| *arrival <= now) {
            check.receive(now, from, message, recent);
        }
        // Take one sample per applied index, once the store has no unfinished work on that entry.
        if !store.is_hash_comparable() {
            recent.clear();
        } else if !store.has_backlog() && recent.back().is_none_or(|&(index, _)| index != applied) {
            if recent.len() == self.samples_max {
                recent.pop_front();
            }
            recent.push_back((applied, store.hash() ^ flipped_bit));
        }
        check.step(now, replica.membership().configuration(), recent);
        let outputs = Vec::from_iter(std::iter::from_fn(|| check.poll_output()));
        for output in &outputs {
            if let Output::Compared(comparison) = output {
                member.compared.insert(comparison.peer);
            } else if let Output::Alarm(alarm) = output {
                member.alarm.clone_from(alarm);
            }
        }
        outputs
    }
}
