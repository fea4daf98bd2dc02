//! Checks that commits (R8), acknowledgements (R10) and leadership transfers (M8) depend only on
//! durable data, and that recovery finds that data (R11).

use quorate_core::raft::{AppendOutcome, Entry, MessageBody};
use quorate_core::{HardState, Index, LogId, Term, Write};

use crate::check::hooks::rule::{Rules, Sent, Step};
use crate::check::{Checks, Verdict, ensure, to_usize};

pub(in crate::check) const RULES: Rules = Rules {
    step: &[older_copy_is_repaired],
    send: &[acknowledgements_are_durable],
    ..Rules::NONE
};

/// A node's durable state: what recovery would find if a power cut lost every unsynced write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Image {
    hard_state: HardState,
    /// The entry before the first one in the log.
    pub(in crate::check) start: LogId,
    /// The term of each entry after `start`.
    terms: Vec<Term>,
    /// The node is under repair until its log reaches this index again.
    repair_through: Option<Index>,
}

impl Image {
    /// Builds the image that recovery found. `applied` is the last entry in the tables, and its
    /// term is a lower bound for the node's term.
    #[must_use]
    pub(crate) fn recovered(
        hard_state: HardState,
        applied: LogId,
        start: LogId,
        entries: &[Entry],
    ) -> Self {
        let from_tables = HardState {
            term: applied.term,
            vote: None,
        };
        Self {
            hard_state: if hard_state.term < applied.term {
                from_tables
            } else {
                hard_state
            },
            start,
            terms: entries.iter().map(|entry| entry.id.term).collect(),
            repair_through: None,
        }
    }

    /// Marks the image as needing repair through `required`, if its log ends before that.
    #[must_use]
    pub(crate) fn needing_repair(self, required: Option<Index>) -> Self {
        let repair_through = required.filter(|&required| required > self.last().index);
        Self {
            repair_through,
            ..self
        }
    }

    /// The index through which the log needs repair before the node may vote or acknowledge.
    #[must_use]
    pub(crate) const fn repair_through(&self) -> Option<Index> {
        self.repair_through
    }

    /// Records that `write` has been synced.
    pub(crate) fn on_synced(&mut self, write: &Write) {
        self.hard_state = write.hard_state;
        if let Some(install) = write.install {
            (self.start, self.terms) = (install, Vec::new());
        }
        if let Some(first) = write.entries.first() {
            let keep = first.id.index.0.saturating_sub(self.start.index.0 + 1);
            self.terms.truncate(to_usize(keep));
            self.terms
                .extend(write.entries.iter().map(|entry| entry.id.term));
        }
        let last = self.last().index;
        self.repair_through = self
            .repair_through
            .filter(|&repair_through| repair_through > last);
    }

    /// Records that a snapshot through `last` replaced the tables. Unless the log contains `last`,
    /// recovery restarts the log after it, whether or not the WAL recorded the installation.
    pub(crate) fn on_snapshot_installed(&mut self, last: LogId) {
        if self.term_at(last.index) != Some(last.term) && self.start != last {
            self.start = last;
            self.terms.clear();
        }
        if self.hard_state.term < last.term {
            self.hard_state = HardState {
                term: last.term,
                vote: None,
            };
        }
        let last = self.last().index;
        self.repair_through = self
            .repair_through
            .filter(|&repair_through| repair_through > last);
    }

    /// Term and vote.
    #[must_use]
    pub(crate) const fn hard_state(&self) -> HardState {
        self.hard_state
    }

    /// The last entry.
    #[must_use]
    pub(crate) fn last(&self) -> LogId {
        match self.terms.last() {
            Some(&term) => LogId {
                term,
                index: Index(self.start.index.0 + self.terms.len() as u64),
            },
            None => self.start,
        }
    }

    /// The term of the entry at `index`, if the log has it.
    #[must_use]
    pub(crate) fn term_at(&self, index: Index) -> Option<Term> {
        let after = index.0.checked_sub(self.start.index.0 + 1)?;
        self.terms.get(usize::try_from(after).ok()?).copied()
    }

    /// Whether the log through `id` is durable. By Log Matching, it is enough to check `id`.
    /// Entries before the log's start are in the tables.
    #[must_use]
    pub(crate) fn contains(&self, id: LogId) -> bool {
        id.index <= self.start.index || self.term_at(id.index) == Some(id.term)
    }
}

/// The durable images of all nodes.
#[derive(Clone, Debug)]
pub(crate) struct Durability {
    images: Vec<Image>,
}

impl Durability {
    /// Creates empty images for `node_count` nodes.
    #[must_use]
    pub(crate) fn new(node_count: usize) -> Self {
        Self {
            images: vec![Image::default(); node_count],
        }
    }

    /// The durable image of `node_index`.
    #[must_use]
    pub(crate) fn image(&self, node_index: usize) -> &Image {
        &self.images[node_index]
    }

    /// Mutable access to the image of `node_index`.
    pub(crate) fn image_mut(&mut self, node_index: usize) -> &mut Image {
        &mut self.images[node_index]
    }

    /// R11: the image that `node_index` has `recovered` lacks no durable state. `submitted` is the
    /// image that would result if every submitted write had become durable.
    pub(crate) fn check_recovery(
        &mut self,
        node_index: usize,
        recovered: Image,
        submitted: &Image,
    ) -> Verdict {
        let before = std::mem::replace(&mut self.images[node_index], recovered);
        let recovered = &self.images[node_index];
        let will_repair = |index| recovered.repair_through.is_some_and(|it| it >= index);
        if let Some(required) = before.repair_through {
            let is_remembered = will_repair(required) || recovered.last().index >= required;
            ensure(is_remembered, "R11", &[node_index], || {
                format!("n{node_index} forgot that its log needs repair through {required}")
            })?;
        }
        let (old, new) = (before.hard_state, recovered.hard_state);
        let keeps_vote = old.term < new.term || old.vote.is_none() || old == new;
        let keeps_hard_state = old.term <= new.term && keeps_vote;
        ensure(keeps_hard_state, "R11", &[node_index], || {
            format!("n{node_index} had persisted {old:?} but recovers {new:?}")
        })?;
        // The last durable entry must be recovered, unless it was legitimately replaced: by a
        // submitted write that reached the disk before it was reported as synced, or by tables that
        // hold a later leader's committed entries, which never reached this node's WAL.
        let (last, start) = (before.last(), recovered.start);
        let is_replaced = !submitted.contains(last)
            || before
                .term_at(start.index)
                .is_some_and(|term| term < start.term);
        let keeps_log = recovered.contains(last) || is_replaced || will_repair(last.index);
        ensure(keeps_log, "R11", &[node_index], || {
            let end = recovered.last();
            format!("n{node_index} had persisted {last} but recovers a log that ends at {end}")
        })
    }

    /// R8: `node_index` commits `id` only if it is durable on a majority. As the leader of
    /// `leader_term`, it commits no entry of an older term by counting replicas.
    pub(in crate::check) fn check_commit(
        &self,
        node_index: usize,
        id: LogId,
        leader_term: Option<Term>,
        is_quorum: &dyn Fn(&[usize]) -> bool,
    ) -> Verdict {
        // A leader may commit by counting replicas only an entry of its own term (Raft §5.4.2).
        let is_own_term = leader_term.is_none_or(|term| term == id.term);
        ensure(is_own_term, "R8", &[node_index], || {
            format!(
                "n{node_index}, leader of term {leader_term:?}, commits {id} of an earlier term"
            )
        })?;
        let holders: Vec<_> = (0..self.images.len())
            .filter(|&holder| {
                // A node that lost the entry still counts: it cannot vote until repaired, so it
                // cannot help elect a leader that lacks the entry.
                let image = &self.images[holder];
                image.contains(id)
                    || image
                        .repair_through
                        .is_some_and(|repair_through| repair_through >= id.index)
            })
            .collect();
        ensure(is_quorum(&holders), "R8", &[node_index], || {
            format!("n{node_index} commits {id}, which is on the disks of {holders:?} only")
        })
    }

    /// R10: `node_index` sends no message that [`counts_towards_quorum`] during a repair.
    pub(crate) fn check_not_repairing(&self, node_index: usize) -> Verdict {
        let repair_through = self.images[node_index].repair_through;
        ensure(repair_through.is_none(), "R10", &[node_index], || {
            let last = self.images[node_index].last();
            format!(
                "n{node_index} votes or acks at {last} while needing repair through \
                 {repair_through:?}"
            )
        })
    }

    /// R10: `node_index` acknowledges the log through `through` only if `id`, its in-memory entry
    /// at that index, is durable.
    pub(crate) fn check_acknowledgement(
        &self,
        node_index: usize,
        through: Index,
        id: Option<LogId>,
    ) -> Verdict {
        let is_durable =
            through == Index::ZERO || id.is_some_and(|id| self.images[node_index].contains(id));
        ensure(is_durable, "R10", &[node_index], || {
            let last = self.images[node_index].last();
            format!("n{node_index} acknowledges {id:?} through {through}; its disk ends at {last}")
        })
    }

    /// M8: a leader whose log ends at `last` transfers leadership only to a target that has all
    /// entries, since another could depose it and then lose the election. Exempt are one that lost
    /// entries to corruption, which it may have acknowledged, and one whose log has a later term,
    /// which ignores this leader.
    pub(crate) fn check_transfer(&self, node_index: usize, to: usize, last: LogId) -> Verdict {
        let image = &self.images[to];
        let has_later_term = image.last().term > last.term;
        let is_allowed = image.contains(last) || image.repair_through.is_some() || has_later_term;
        ensure(is_allowed, "M8", &[node_index, to], || {
            let target_last = image.last();
            format!(
                "n{node_index} at {last} transfers leadership to n{to}, whose disk ends at \
                 {target_last}"
            )
        })
    }
}

/// Whether the message counts towards a quorum: a vote, an acknowledgement of entries or a
/// confirmation of leadership. A node must not send these while its log needs repair.
#[must_use]
pub(crate) const fn counts_towards_quorum(body: &MessageBody) -> bool {
    match body {
        MessageBody::Vote { .. } => true,
        MessageBody::PreVoteReply { granted } | MessageBody::VoteReply { granted } => *granted,
        MessageBody::AppendReply { outcome, round } => {
            *round > 0 || matches!(outcome, AppendOutcome::Matched { .. })
        }
        MessageBody::ReadIndex { counts, .. } => *counts,
        MessageBody::HeartbeatReply { round, .. } => *round > 0,
        MessageBody::PreVote { .. }
        | MessageBody::Append { .. }
        | MessageBody::TimeoutNow
        | MessageBody::Heartbeat { .. }
        | MessageBody::Membership(_)
        | MessageBody::Propose { .. }
        | MessageBody::ProposeRefused { .. }
        | MessageBody::ReadIndexReply { .. } => false,
    }
}

/// R11: after a power cut, no majority can elect a node that lacks the entry `acknowledged`.
pub(in crate::check) fn check_power_loss(
    recovered: &[Image],
    acknowledged: Option<LogId>,
    is_electable: impl Fn(&Image, &[usize]) -> bool,
) -> Verdict {
    let Some(id) = acknowledged else {
        return Ok(());
    };
    let may_vote = |image: &Image| image.repair_through.is_none();
    for (node_index, image) in recovered.iter().enumerate() {
        if !may_vote(image) || image.contains(id) {
            continue;
        }
        let last = image.last();
        let voters: Vec<_> = (0..recovered.len())
            .filter(|&voter| may_vote(&recovered[voter]) && recovered[voter].last() <= last)
            .collect();
        ensure(!is_electable(image, &voters), "R11", &[node_index], || {
            format!(
                "after a power cut n{node_index} is electable, but its log at {last} lacks {id}"
            )
        })?;
    }
    Ok(())
}

/// R11: a recovery that cannot read the last durable record, which may be acknowledged, does not
/// discard it as a torn write. `intact` is what it would have `recovered` without the fault.
pub(crate) fn check_unreadable_tail(
    node_index: usize,
    recovered: &Image,
    intact: &Image,
) -> Verdict {
    let knows_of_loss = recovered.repair_through.is_some();
    let is_safe = recovered == intact || knows_of_loss;
    ensure(is_safe, "R11", &[node_index], || {
        let [recovered, intact] = [recovered, intact].map(|it| {
            let HardState { term, vote } = it.hard_state;
            format!(
                "term {term}, the vote {vote:?} and a log through {}",
                it.last()
            )
        });
        format!("n{node_index} recovers {recovered} instead of {intact}, and requests no repair")
    })
}

/// R10: an idle `node_index` has synced everything, so that a power cut cannot change its disk.
/// `unsynced` describes any change that it has not synced.
pub(crate) fn check_all_synced(node_index: usize, unsynced: Option<String>) -> Verdict {
    ensure(unsynced.is_none(), "R10", &[node_index], || {
        format!("n{node_index} is idle but never synced {unsynced:?}")
    })
}

/// A member that started on an older copy votes again only with what its peer had committed (R10).
fn older_copy_is_repaired(_: &mut Checks, step: &Step<'_>) -> Verdict {
    let (node_index, raft) = (step.node_index, step.replica.raft());
    let Some(rollback) = raft.rollback().filter(|_| raft.repairing().is_none()) else {
        return Ok(());
    };
    let id = rollback.reminder.committed;
    let has_it = id.index <= raft.committed() || raft.entry(id.index).is_some_and(|it| it.id == id);
    ensure(has_it, "R10", &[node_index], || {
        format!("n{node_index} ends the repair of its older copy without the committed entry {id}")
    })
}

fn acknowledgements_are_durable(checks: &mut Checks, sent: &Sent<'_>) -> Verdict {
    let (node_index, body) = (sent.node_index, &sent.message.body);
    if counts_towards_quorum(body) {
        checks.durability.check_not_repairing(node_index)?;
    }
    let MessageBody::AppendReply { outcome, .. } = body else {
        return Ok(());
    };
    let (AppendOutcome::Matched { through } | AppendOutcome::Repairing { through }) = *outcome
    else {
        return Ok(());
    };
    let raft = sent.replica.raft();
    let id = raft.entry(through).map(|entry| entry.id);
    // Entries covered by a snapshot are committed, so the ledger has their IDs.
    let ledger_id = checks.ledger.get(through).map(|entry| entry.id);
    let ledger_id = ledger_id.filter(|_| through <= raft.log_start().index);
    checks
        .durability
        .check_acknowledgement(node_index, through, id.or(ledger_id))
}

#[cfg(test)]
mod tests {
    use quorate_core::ClusterTime;
    use quorate_core::raft::Payload;

    use super::*;
    use crate::check::testing::{id_of, log_id as id, wal_write};

    fn write(term: u64, entries: &[LogId]) -> Write {
        let entry = |&id| Entry {
            id,
            stamp: ClusterTime::ZERO,
            payload: Payload::Empty,
        };
        wal_write(term, &Vec::from_iter(entries.iter().map(entry)))
    }

    fn synced(term: u64, log: &[LogId]) -> Image {
        let mut image = Image::default();
        image.on_synced(&write(term, log));
        image
    }

    fn disks(logs: &[&[LogId]]) -> Durability {
        let mut disks = Durability::new(logs.len());
        for (node_index, log) in logs.iter().enumerate() {
            disks.image_mut(node_index).on_synced(&write(1, log));
        }
        disks
    }

    fn is_majority(of_three: &[usize]) -> bool {
        of_three.len() >= 2
    }

    #[test]
    fn r10_an_idle_node_has_synced_everything() {
        assert_eq!(check_all_synced(0, None), Ok(()));
        let result = check_all_synced(0, Some("wal.seals".to_owned()));
        assert_eq!(id_of(&result), "R10");
    }

    #[test]
    fn r8_a_commit_needs_a_majority_of_disks_and_the_current_term() {
        let disks = disks(&[&[id(1, 1), id(1, 2)], &[id(1, 1)], &[id(1, 1), id(2, 2)]]);
        assert_eq!(
            disks.check_commit(0, id(1, 1), Some(Term(1)), &is_majority),
            Ok(())
        );
        assert_eq!(
            id_of(&disks.check_commit(0, id(1, 1), Some(Term(2)), &is_majority)),
            "R8"
        );
        assert_eq!(
            id_of(&disks.check_commit(0, id(1, 2), Some(Term(1)), &is_majority)),
            "R8"
        );
    }

    #[test]
    fn r10_only_durable_entries_are_acknowledged() {
        let mut disks = disks(&[&[id(1, 1)]]);
        let result = disks.check_acknowledgement(0, Index(1), Some(id(1, 1)));
        assert_eq!(result, Ok(()));
        let result = disks.check_acknowledgement(0, Index(2), Some(id(1, 2)));
        assert_eq!(id_of(&result), "R10");
        disks.image_mut(0).on_synced(&write(2, &[id(2, 1)]));
        let result = disks.check_acknowledgement(0, Index(1), Some(id(1, 1)));
        assert_eq!(id_of(&result), "R10");
    }

    #[test]
    fn r10_a_node_under_repair_does_not_count_towards_a_quorum() {
        let mut disks = disks(&[&[id(1, 1)]]);
        assert_eq!(disks.check_not_repairing(0), Ok(()));
        let needing_repair = disks.image(0).clone().needing_repair(Some(Index(2)));
        *disks.image_mut(0) = needing_repair;
        assert_eq!(id_of(&disks.check_not_repairing(0)), "R10");
        disks.image_mut(0).on_synced(&write(1, &[id(1, 2)]));
        assert_eq!(disks.check_not_repairing(0), Ok(()), "the log is repaired");
    }

    #[test]
    fn r10_votes_acknowledgements_and_read_rounds_count_towards_a_quorum() {
        let last = id(1, 1);
        let through = last.index;
        let reply = |outcome, round| MessageBody::AppendReply { outcome, round };
        let read_index = |counts| MessageBody::ReadIndex { nonce: 1, counts };
        let (refused, hint) = (Index(2), last);
        let counted = [
            MessageBody::Vote {
                last,
                transfer: false,
            },
            MessageBody::VoteReply { granted: true },
            MessageBody::PreVoteReply { granted: true },
            reply(AppendOutcome::Matched { through }, 0),
            reply(AppendOutcome::Repairing { through }, 1),
            reply(AppendOutcome::Conflict { refused, hint }, 1),
            read_index(true),
        ];
        assert!(counted.iter().all(counts_towards_quorum));
        let uncounted = [
            MessageBody::VoteReply { granted: false },
            MessageBody::PreVoteReply { granted: false },
            reply(AppendOutcome::Repairing { through }, 0),
            reply(AppendOutcome::Conflict { refused, hint }, 0),
            read_index(false),
        ];
        assert!(!uncounted.iter().any(counts_towards_quorum));
    }

    #[test]
    fn m8_leadership_is_not_transferred_to_a_lagging_node() {
        let disks = disks(&[&[id(1, 1), id(1, 2)], &[id(1, 1)], &[id(1, 1), id(1, 2)]]);
        assert_eq!(disks.check_transfer(0, 2, id(1, 2)), Ok(()));
        assert_eq!(disks.check_transfer(0, 1, id(1, 1)), Ok(()));
        assert_eq!(id_of(&disks.check_transfer(0, 1, id(1, 2))), "M8");
        let disks = self::disks(&[&[id(1, 1), id(1, 2)], &[id(1, 1), id(2, 2)]]);
        let result = disks.check_transfer(0, 1, id(1, 2));
        assert_eq!(result, Ok(()), "the target follows a later leader");
    }

    #[test]
    fn r11_recovery_finds_all_synced_data() {
        let recover = |log: &[LogId], term| {
            let submitted = synced(term, &[id(1, 1), id(term.max(1), 2)]);
            disks(&[&[id(1, 1), id(1, 2)]]).check_recovery(0, synced(term, log), &submitted)
        };
        assert_eq!(recover(&[id(1, 1), id(1, 2), id(1, 3)], 1), Ok(()));
        assert_eq!(recover(&[id(1, 1), id(2, 2)], 2), Ok(()));
        assert_eq!(id_of(&recover(&[id(1, 1)], 1)), "R11");
        assert_eq!(id_of(&recover(&[id(1, 1), id(1, 2)], 0)), "R11");
    }

    #[test]
    fn r10_r11_an_installed_snapshot_is_durable() {
        let mut disks = disks(&[&[id(1, 1), id(1, 2)]]);
        let installed = id(2, 9);
        let acknowledged =
            |disks: &Durability| disks.check_acknowledgement(0, Index(9), Some(installed));
        let result = acknowledged(&disks);
        assert_eq!(id_of(&result), "R10", "the snapshot is not installed yet");
        let mut submitted = disks.image(0).clone();
        let install_write = Write {
            install: Some(installed),
            ..write(2, &[])
        };
        submitted.on_synced(&install_write);
        let before = disks.image(0).clone();
        let result = disks.clone().check_recovery(0, before.clone(), &submitted);
        assert_eq!(result, Ok(()));
        disks.image_mut(0).on_snapshot_installed(installed);
        assert_eq!(acknowledged(&disks), Ok(()));
        let recovered = disks.image(0).clone();
        let result = recovered.last();
        assert_eq!(result, installed, "a log without that entry is discarded");
        let result = disks
            .clone()
            .check_recovery(0, recovered.clone(), &submitted);
        assert_eq!(result, Ok(()));
        let forgotten = disks.clone().check_recovery(0, before, &submitted);
        assert_eq!(id_of(&forgotten), "R11", "the installation was durable");
        let mut reported = recovered;
        reported.on_synced(&install_write);
        assert_eq!(disks.check_recovery(0, reported, &submitted), Ok(()));
        let mut longer = synced(1, &[id(1, 1), id(2, 2), id(2, 3)]);
        longer.on_snapshot_installed(id(2, 2));
        let result = longer.last();
        assert_eq!(result, id(2, 3), "entries after the snapshot are kept");
    }

    #[test]
    fn r11_no_electable_node_lacks_an_acknowledged_entry() {
        let images = |logs: &[&[LogId]]| disks(logs).images;
        let kept = images(&[&[id(1, 1), id(1, 2)], &[id(1, 1)], &[id(1, 1), id(1, 2)]]);
        assert_eq!(
            check_power_loss(&kept, Some(id(1, 2)), |_, nodes| is_majority(nodes)),
            Ok(())
        );
        let lost = images(&[&[id(1, 1), id(1, 2)], &[id(1, 1)], &[id(1, 1)]]);
        assert_eq!(
            id_of(&check_power_loss(&lost, Some(id(1, 2)), |_, nodes| {
                is_majority(nodes)
            })),
            "R11"
        );
    }

    #[test]
    fn r11_an_unreadable_log_tail_requires_repair() {
        let (intact, truncated) = (synced(1, &[id(1, 1), id(1, 2)]), synced(1, &[id(1, 1)]));
        assert_eq!(check_unreadable_tail(0, &intact, &intact), Ok(()));
        let repairing = truncated.clone().needing_repair(Some(Index(2)));
        assert_eq!(check_unreadable_tail(0, &repairing, &intact), Ok(()));
        assert_eq!(id_of(&check_unreadable_tail(0, &truncated, &intact)), "R11");
    }
}
