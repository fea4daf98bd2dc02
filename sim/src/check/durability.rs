//! R8, R10, R11, M8: commits, acknowledgements and leadership transfers rest on durable data.

use quorate_core::raft::{AppendOutcome, Entry, MessageBody};
use quorate_core::{HardState, Index, LogId, Term, Write};

use super::rule::{Rules, Sent};
use super::{Checks, Verdict, ensure};

pub(super) const RULES: Rules = Rules {
    send: &[claims_are_durable],
    ..Rules::NONE
};

/// A node's durable state: what recovery would find if a power cut lost every unsynced write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Image {
    hard_state: HardState,
    /// The entry before the first one held.
    pub(super) start: LogId,
    terms: Vec<Term>,
    /// The log lost entries through this index to corruption. Until they are repaired, the node
    /// must neither vote nor acknowledge.
    owes: Option<Index>,
}

impl Image {
    /// Builds the image that recovery found. `applied` is the last entry in the tables, and its
    /// term is a lower bound for the node's term.
    #[must_use]
    pub fn recovered(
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
            owes: None,
        }
    }

    /// Marks the image as needing repair through `held`, if its log ends before that.
    #[must_use]
    pub fn owing(self, held: Option<Index>) -> Self {
        let owes = held.filter(|&held| held > self.last().index);
        Self { owes, ..self }
    }

    /// The index through which the log needs repair before the node may vote or acknowledge.
    #[must_use]
    pub const fn owes(&self) -> Option<Index> {
        self.owes
    }

    /// Records that `write` has been synced.
    pub fn written(&mut self, write: &Write) {
        self.hard_state = write.hard_state;
        if let Some(install) = write.install {
            (self.start, self.terms) = (install, Vec::new());
        }
        if let Some(first) = write.entries.first() {
            let keep = first.id.index.0.saturating_sub(self.start.index.0 + 1);
            self.terms
                .truncate(usize::try_from(keep).expect("runs are short"));
            self.terms
                .extend(write.entries.iter().map(|entry| entry.id.term));
        }
        let last = self.last().index;
        self.owes = self.owes.filter(|&owes| owes > last);
    }

    /// Records that a snapshot through `last` replaced the tables. Unless the log contains `last`,
    /// recovery restarts the log after it, whether or not the WAL recorded the installation.
    pub fn switched(&mut self, last: LogId) {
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
        self.owes = self.owes.filter(|&owes| owes > last);
    }

    /// Term and vote.
    #[must_use]
    pub const fn hard_state(&self) -> HardState {
        self.hard_state
    }

    /// The last entry.
    #[must_use]
    pub fn last(&self) -> LogId {
        match self.terms.last() {
            Some(&term) => LogId {
                term,
                index: Index(self.start.index.0 + self.terms.len() as u64),
            },
            None => self.start,
        }
    }

    /// The term of the entry at `index`, if it is held.
    #[must_use]
    pub fn term_at(&self, index: Index) -> Option<Term> {
        let after = index.0.checked_sub(self.start.index.0 + 1)?;
        self.terms.get(usize::try_from(after).ok()?).copied()
    }

    /// Whether the log through `id` is durable. By Log Matching, it is enough to check `id`.
    /// Entries before the log's start are in the tables.
    #[must_use]
    pub fn holds(&self, id: LogId) -> bool {
        id.index <= self.start.index || self.term_at(id.index) == Some(id.term)
    }
}

/// The durable images of all nodes.
#[derive(Clone, Debug)]
pub struct Durability {
    images: Vec<Image>,
}

impl Durability {
    /// Creates empty images for `node_count` nodes.
    #[must_use]
    pub fn new(node_count: usize) -> Self {
        Self {
            images: vec![Image::default(); node_count],
        }
    }

    /// What is on the disk of `node_index`.
    #[must_use]
    pub fn image(&self, node_index: usize) -> &Image {
        &self.images[node_index]
    }

    /// Mutable access to the image of `node_index`.
    pub fn image_mut(&mut self, node_index: usize) -> &mut Image {
        &mut self.images[node_index]
    }

    /// Checks the image that recovery `found` for `node_index`. `handed` is the image that would
    /// result if every submitted write had become durable.
    ///
    /// # Errors
    /// Fails with R11 if durable state was lost.
    pub fn comes_back(&mut self, node_index: usize, found: Image, handed: &Image) -> Verdict {
        let before = std::mem::replace(&mut self.images[node_index], found);
        if let Some(owes) = before.owes {
            // A pending repair must survive a restart.
            let found = &self.images[node_index];
            let known = found.owes.is_some_and(|owed| owed >= owes);
            ensure(
                known || found.last().index >= owes,
                "R11",
                &[node_index],
                || format!("n{node_index} forgot that its log needs repair through {owes}"),
            )?;
        }
        let found = &self.images[node_index];
        let (had, has) = (before.hard_state, found.hard_state);
        let voted = had.term < has.term || had.vote.is_none() || had == has;
        ensure(had.term <= has.term && voted, "R11", &[node_index], || {
            format!("n{node_index} had persisted {had:?} but recovers {has:?}")
        })?;
        let last = before.last();
        // An unacknowledged write may have replaced the log's tail. So may the tables, which can
        // hold committed entries that never reached this node's WAL.
        let tables = found.start;
        let replaced = before
            .term_at(tables.index)
            .is_some_and(|term| term < tables.term);
        let owed = found.owes.is_some_and(|owes| owes >= last.index);
        ensure(
            found.holds(last) || !handed.holds(last) || replaced || owed,
            "R11",
            &[node_index],
            || {
                let end = found.last();
                format!("n{node_index} had persisted {last} but recovers a log that ends at {end}")
            },
        )
    }

    /// Checks that `node_index` may commit `id`. `leads_in` is its term if it is the leader.
    ///
    /// # Errors
    /// Fails with R8 if the entry is not durable on a majority, or if a leader committed an entry
    /// of an older term by counting replicas.
    pub fn commits(&self, node_index: usize, id: LogId, leads_in: Option<Term>) -> Verdict {
        self.commits_with(node_index, id, leads_in, &|node_indexes| {
            2 * node_indexes.len() > self.images.len()
        })
    }

    /// As [`commits`](Self::commits), for any configuration.
    pub(super) fn commits_with(
        &self,
        node_index: usize,
        id: LogId,
        leads_in: Option<Term>,
        is_quorum: &dyn Fn(&[usize]) -> bool,
    ) -> Verdict {
        // Raft §5.4.2.
        ensure(
            leads_in.is_none_or(|term| term == id.term),
            "R8",
            &[node_index],
            || {
                format!(
                    "n{node_index}, leader of term {leads_in:?}, commits older {id} by counting"
                )
            },
        )?;
        let holding: Vec<_> = (0..self.images.len())
            .filter(|&holder| {
                // A node that lost the entry still counts: it cannot vote until repaired, so it
                // cannot help elect a leader that lacks the entry.
                let image = &self.images[holder];
                image.holds(id) || image.owes.is_some_and(|owes| owes >= id.index)
            })
            .collect();
        ensure(is_quorum(&holding), "R8", &[node_index], || {
            format!("n{node_index} commits {id}, which is on the disks of {holding:?} only")
        })
    }

    /// Checks that `node_index` may send a message for which [`vouches`] is true.
    ///
    /// # Errors
    /// Fails with R10 if its log still needs repair.
    pub fn vouches(&self, node_index: usize) -> Verdict {
        let owes = self.images[node_index].owes;
        ensure(owes.is_none(), "R10", &[node_index], || {
            let last = self.images[node_index].last();
            format!("n{node_index} votes or acks at {last} while needing repair through {owes:?}")
        })
    }

    /// Checks an acknowledgement by `node_index` of the log through `through`. `id` is its
    /// in-memory entry at that index.
    ///
    /// # Errors
    /// Fails with R10 if the entry is not durable.
    pub fn acknowledges(&self, node_index: usize, through: Index, id: Option<LogId>) -> Verdict {
        let holds =
            through == Index::ZERO || id.is_some_and(|id| self.images[node_index].holds(id));
        ensure(holds, "R10", &[node_index], || {
            let last = self.images[node_index].last();
            format!("n{node_index} acknowledges {id:?} through {through}; its disk ends at {last}")
        })
    }

    /// Checks a leadership transfer from `node_index`, whose log ends at `last`, to `to`.
    ///
    /// # Errors
    /// Fails with M8 if the target lacks entries, since it could depose the leader and then lose
    /// the election. Two targets are exempt: one that lost entries to corruption, which it may have
    /// acknowledged, and one whose log has a later term, which ignores this leader.
    pub fn hands_over(&self, node_index: usize, to: usize, last: LogId) -> Verdict {
        let image = &self.images[to];
        let is_later = image.last().term > last.term;
        let holds = image.holds(last) || image.owes.is_some() || is_later;
        ensure(holds, "M8", &[node_index, to], || {
            let has = image.last();
            format!(
                "n{node_index} at {last} transfers leadership to n{to}, whose disk ends at {has}"
            )
        })
    }
}

/// Whether the message counts towards a quorum: a vote, an acknowledgement of entries or a
/// confirmation of leadership. A node must not send these while its log needs repair.
#[must_use]
pub const fn vouches(body: &MessageBody) -> bool {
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

/// Checks that after a power cut, every electable node holds all acknowledged entries.
///
/// # Errors
/// Fails with R11 if a majority could elect a node that lacks `acknowledged`.
pub fn survives(recovered: &[Image], acknowledged: Option<LogId>) -> Verdict {
    survives_with(recovered, acknowledged, |_, node_indexes| {
        2 * node_indexes.len() > recovered.len()
    })
}

/// As [`survives`], where `elects` says whether the given nodes can elect the holder of a log.
pub(super) fn survives_with(
    recovered: &[Image],
    acknowledged: Option<LogId>,
    elects: impl Fn(&Image, &[usize]) -> bool,
) -> Verdict {
    let Some(id) = acknowledged else {
        return Ok(());
    };
    let may_vote = |image: &Image| image.owes.is_none();
    for (node_index, image) in recovered.iter().enumerate() {
        if !may_vote(image) || image.holds(id) {
            continue;
        }
        let last = image.last();
        let voters: Vec<_> = (0..recovered.len())
            .filter(|&voter| may_vote(&recovered[voter]) && recovered[voter].last() <= last)
            .collect();
        ensure(!elects(image, &voters), "R11", &[node_index], || {
            format!(
                "after a power cut n{node_index} is electable, but its log at {last} lacks {id}"
            )
        })?;
    }
    Ok(())
}

/// Checks a recovery in which `node_index` could not read its last durable record. It recovered
/// `found`, and would have recovered `intact` without the fault.
///
/// # Errors
/// Fails with R11 if it discarded a possibly acknowledged record as a torn write.
pub fn misses_its_end(node_index: usize, found: &Image, intact: &Image) -> Verdict {
    let is_aware = found.owes.is_some();
    ensure(found == intact || is_aware, "R11", &[node_index], || {
        format!(
            "n{node_index} cannot read the end of its log, and starts with {found:?} of {intact:?}"
        )
    })
}

/// Checks that an idle `node_index` has synced everything. `volatile` describes any unsynced
/// change.
///
/// # Errors
/// Fails with R10 if a power cut could still change its disk.
pub fn all_synced(node_index: usize, volatile: Option<String>) -> Verdict {
    ensure(volatile.is_none(), "R10", &[node_index], || {
        format!("n{node_index} is idle but never synced {volatile:?}")
    })
}

fn claims_are_durable(checks: &mut Checks, sent: &Sent<'_>) -> Verdict {
    let (node_index, body) = (sent.node_index, &sent.message.body);
    if vouches(body) {
        checks.durability.vouches(node_index)?;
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
    let known = checks.ledger.get(through).map(|entry| entry.id);
    let known = known.filter(|_| through <= raft.log_start().index);
    checks
        .durability
        .acknowledges(node_index, through, id.or(known))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorate_core::raft::Payload;
    use quorate_core::{ClusterTime, WriteSeq};

    use super::super::id_of;
    use super::*;

    const fn id(term: u64, index: u64) -> LogId {
        LogId {
            term: Term(term),
            index: Index(index),
        }
    }

    fn write(term: u64, entries: &[LogId]) -> Write {
        let entry = |&id| Entry {
            id,
            stamp: ClusterTime::ZERO,
            payload: Payload::Empty,
        };
        Write {
            seq: WriteSeq(1),
            hard_state: HardState {
                term: Term(term),
                vote: None,
            },
            entries: Arc::from_iter(entries.iter().map(entry)),
            install: None,
        }
    }

    fn disks(logs: &[&[LogId]]) -> Durability {
        let mut disks = Durability::new(logs.len());
        for (node_index, log) in logs.iter().enumerate() {
            disks.image_mut(node_index).written(&write(1, log));
        }
        disks
    }

    #[test]
    fn r10_a_write_that_is_never_synced() {
        assert_eq!(all_synced(0, None), Ok(()));
        assert_eq!(id_of(&all_synced(0, Some("wal.seals".to_owned()))), "R10");
    }

    #[test]
    fn r8_committed_without_a_majority_of_disks() {
        let disks = disks(&[&[id(1, 1), id(1, 2)], &[id(1, 1)], &[id(1, 1), id(2, 2)]]);
        assert_eq!(disks.commits(0, id(1, 1), Some(Term(1))), Ok(()));
        assert_eq!(id_of(&disks.commits(0, id(1, 1), Some(Term(2)))), "R8");
        assert_eq!(id_of(&disks.commits(0, id(1, 2), Some(Term(1)))), "R8");
    }

    #[test]
    fn r10_acknowledged_before_the_disk() {
        let mut disks = disks(&[&[id(1, 1)]]);
        assert_eq!(disks.acknowledges(0, Index(1), Some(id(1, 1))), Ok(()));
        assert_eq!(
            id_of(&disks.acknowledges(0, Index(2), Some(id(1, 2)))),
            "R10"
        );
        disks.image_mut(0).written(&write(2, &[id(2, 1)]));
        assert_eq!(
            id_of(&disks.acknowledges(0, Index(1), Some(id(1, 1)))),
            "R10"
        );
    }

    #[test]
    fn r10_one_that_lost_entries_vouches() {
        let mut disks = disks(&[&[id(1, 1)]]);
        assert_eq!(disks.vouches(0), Ok(()));
        let owing = disks.image(0).clone().owing(Some(Index(2)));
        *disks.image_mut(0) = owing;
        assert_eq!(id_of(&disks.vouches(0)), "R10");
        disks.image_mut(0).written(&write(1, &[id(1, 2)]));
        assert_eq!(disks.vouches(0), Ok(()), "they are back");
    }

    #[test]
    fn r10_messages_of_a_member_that_lost_entries() {
        let last = id(1, 1);
        let through = last.index;
        let reply = |outcome, round| MessageBody::AppendReply { outcome, round };
        let asks = |counts| MessageBody::ReadIndex { nonce: 1, counts };
        let (refused, hint) = (Index(2), last);
        let vouching = [
            MessageBody::Vote {
                last,
                transfer: false,
            },
            MessageBody::VoteReply { granted: true },
            MessageBody::PreVoteReply { granted: true },
            reply(AppendOutcome::Matched { through }, 0),
            reply(AppendOutcome::Repairing { through }, 1),
            reply(AppendOutcome::Conflict { refused, hint }, 1),
            asks(true),
        ];
        assert!(vouching.iter().all(vouches));
        let silent = [
            MessageBody::VoteReply { granted: false },
            MessageBody::PreVoteReply { granted: false },
            reply(AppendOutcome::Repairing { through }, 0),
            reply(AppendOutcome::Conflict { refused, hint }, 0),
            asks(false),
        ];
        assert!(!silent.iter().any(vouches));
    }

    #[test]
    fn m8_handed_over_to_one_that_lags() {
        let disks = disks(&[&[id(1, 1), id(1, 2)], &[id(1, 1)], &[id(1, 1), id(1, 2)]]);
        assert_eq!(disks.hands_over(0, 2, id(1, 2)), Ok(()));
        assert_eq!(disks.hands_over(0, 1, id(1, 1)), Ok(()));
        assert_eq!(id_of(&disks.hands_over(0, 1, id(1, 2))), "M8");
        let disks = self::disks(&[&[id(1, 1), id(1, 2)], &[id(1, 1), id(2, 2)]]);
        assert_eq!(disks.hands_over(0, 1, id(1, 2)), Ok(()), "a later leader's");
    }

    #[test]
    fn r11_a_disk_that_lost_synced_data() {
        let back = |log: &[LogId], term| {
            let mut found = Image::default();
            found.written(&write(term, log));
            let mut handed = Image::default();
            let meant = [id(1, 1), id(term.max(1), 2)];
            handed.written(&write(term, &meant));
            disks(&[&[id(1, 1), id(1, 2)]]).comes_back(0, found, &handed)
        };
        assert_eq!(back(&[id(1, 1), id(1, 2), id(1, 3)], 1), Ok(()));
        assert_eq!(back(&[id(1, 1), id(2, 2)], 2), Ok(()));
        assert_eq!(id_of(&back(&[id(1, 1)], 1)), "R11");
        assert_eq!(id_of(&back(&[id(1, 1), id(1, 2)], 0)), "R11");
    }

    #[test]
    fn r10_r11_durability_through_a_snapshot() {
        let mut disks = disks(&[&[id(1, 1), id(1, 2)]]);
        let installed = id(2, 9);
        let acknowledged = |disks: &Durability| disks.acknowledges(0, Index(9), Some(installed));
        assert_eq!(
            id_of(&acknowledged(&disks)),
            "R10",
            "its tables are not there"
        );
        let mut handed = disks.image(0).clone();
        let installs = Write {
            install: Some(installed),
            ..write(2, &[])
        };
        handed.written(&installs);
        let before = disks.image(0).clone();
        assert_eq!(disks.clone().comes_back(0, before.clone(), &handed), Ok(()));
        disks.image_mut(0).switched(installed);
        assert_eq!(acknowledged(&disks), Ok(()));
        let found = disks.image(0).clone();
        assert_eq!(found.last(), installed, "a log that lacks it is dropped");
        assert_eq!(disks.clone().comes_back(0, found.clone(), &handed), Ok(()));
        let forgotten = disks.clone().comes_back(0, before, &handed);
        assert_eq!(id_of(&forgotten), "R11", "it was durable");
        let mut reported = found;
        reported.written(&installs);
        assert_eq!(disks.comes_back(0, reported, &handed), Ok(()));
        let mut longer = Image::default();
        longer.written(&write(1, &[id(1, 1), id(2, 2), id(2, 3)]));
        longer.switched(id(2, 2));
        assert_eq!(longer.last(), id(2, 3), "a suffix that follows is kept");
    }

    #[test]
    fn r11_a_leader_without_acknowledged_entries() {
        let images = |logs: &[&[LogId]]| disks(logs).images;
        let kept = images(&[&[id(1, 1), id(1, 2)], &[id(1, 1)], &[id(1, 1), id(1, 2)]]);
        assert_eq!(survives(&kept, Some(id(1, 2))), Ok(()));
        let lost = images(&[&[id(1, 1), id(1, 2)], &[id(1, 1)], &[id(1, 1)]]);
        assert_eq!(id_of(&survives(&lost, Some(id(1, 2)))), "R11");
    }

    #[test]
    fn r11_an_end_that_cannot_be_read_and_is_not_missed() {
        let [intact, less] = [&[id(1, 1), id(1, 2)][..], &[id(1, 1)]].map(|log| {
            let mut image = Image::default();
            image.written(&write(1, log));
            image
        });
        assert_eq!(misses_its_end(0, &intact, &intact), Ok(()));
        let aware = less.clone().owing(Some(Index(2)));
        assert_eq!(misses_its_end(0, &aware, &intact), Ok(()));
        assert_eq!(id_of(&misses_its_end(0, &less, &intact)), "R11");
    }
}
