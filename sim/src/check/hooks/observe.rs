//! Detects what changed in a node's step and runs the matching [rules](crate::check::hooks::rule).

use std::borrow::Cow;

use quorate_core::replica::Input;
use quorate_core::{Index, Replica};

use crate::check::consistency::state::{Origin, RetainedHistory};
use crate::check::hooks::rule::{Apply, Commit, Idle, Step, enforce};
use crate::check::raft::log::LogIndexes;
use crate::check::{Checks, Verdict};
use crate::env::clock::Time;
use crate::marks::Mark;

const AUDIT_INTERVAL: u64 = 64;

impl Checks {
    /// Checks what changed on a node in its last step.
    pub(crate) fn observe(&mut self, now: Time, node_index: usize, replica: &Replica) -> Verdict {
        if !self.enabled {
            return Ok(());
        }
        let (raft, record) = (replica.raft(), &mut self.records[node_index]);
        let leader_term = raft.is_leader().then_some(raft.hard_state().term);
        let previous_leader_term = std::mem::replace(&mut record.leader_term, leader_term);
        let installed_snapshot = self.logs.is_replaced(node_index, raft.log_start());
        let was_switching =
            std::mem::replace(&mut record.is_switching, replica.is_switching_tables());
        if installed_snapshot || record.is_switching && !was_switching {
            record.just_installed = true;
            record.has_installed_snapshot = true;
            record.retained_history = RetainedHistory::default();
        }
        let step = Step {
            now,
            node_index,
            replica,
            previous_leader_term,
            leader_term,
            installed_snapshot,
        };
        enforce!(self, step, &step);
        self.track_commit_index(&step)?;
        self.track_log_indexes(&step)?;
        self.track_store(&step)
    }

    /// Checks a node that has become idle.
    pub(crate) fn on_idle(
        &mut self,
        now: Time,
        node_index: usize,
        replica: &Replica,
        (received_snapshots, slices_being_read): (usize, usize),
    ) -> Verdict {
        if self.enabled {
            let idle = Idle {
                now,
                node_index,
                replica,
                received_snapshots,
                slices_being_read,
            };
            enforce!(self, idle, &idle);
        }
        Ok(())
    }

    fn track_commit_index(&mut self, step: &Step<'_>) -> Verdict {
        let (node_index, raft) = (step.node_index, step.replica.raft());
        let (previously_committed, committed) = (self.ledger.last(), raft.committed());
        if committed > self.logs.committed(node_index) {
            let entry = |index| raft.entry(index).expect("new entries are in memory");
            let term = raft.hard_state().term;
            self.logs.on_commit(
                step.now,
                node_index,
                term,
                committed,
                &mut self.ledger,
                entry,
            )?;
        }
        if committed <= previously_committed {
            return Ok(());
        }
        let last = self.ledger.iter().next_back().expect("just committed").id;
        let is_quorum = |node_indexes: &[usize]| self.is_quorum(raft.configuration(), node_indexes);
        // A follower can be the first to commit an entry. Like a leader, it may do so only by an
        // entry of the current term (Raft §5.4.2).
        let term = raft.leader().map(|_| raft.hard_state().term);
        self.durability
            .check_commit(node_index, last, term, &is_quorum)?;
        let is_follower = term.is_some() && !raft.is_leader();
        (self.model.marks).add_if(is_follower, Mark::FollowerCommitted);
        for index in (previously_committed.0 + 1..=last.index.0).map(Index) {
            let entry = self.ledger.get(index).expect("the ledger has no gaps");
            let commit = Commit {
                index,
                change_count_before: self.model.changes().len(),
            };
            self.model.apply(entry.stamp, &entry.payload);
            if self.keeps_counters {
                self.ttl_periods
                    .on_commit(&self.config, &self.model, entry.stamp);
            }
            enforce!(self, commit, &commit);
        }
        Ok(())
    }

    fn track_log_indexes(&mut self, step: &Step<'_>) -> Verdict {
        let (replica, record) = (step.replica, &mut self.records[step.node_index]);
        let (raft, applied) = (replica.raft(), replica.store().applied().index);
        let log = (raft.log_start().index, raft.committed(), raft.last().index);
        if log == (record.log_start, record.committed, record.last_index)
            && applied == record.applied
        {
            return Ok(());
        }
        (record.log_start, record.committed, record.last_index) = log;
        let indexes = LogIndexes {
            first: record.log_start.next(),
            checkpointed: replica.checkpointed().index,
            applied,
            committed: record.committed,
            last: record.last_index,
        };
        self.logs.observe_indexes(step.node_index, indexes)
    }

    /// Runs the `apply` rules if the store has changed, and the `audit` rules when they are due.
    fn track_store(&mut self, step: &Step<'_>) -> Verdict {
        let index = step.replica.store().applied().index;
        let record = &mut self.records[step.node_index];
        // The model has no state for a part of an entry.
        if index == record.applied && !record.just_loaded || step.replica.store().is_mid_entry() {
            return Ok(());
        }
        let origin = if record.just_installed {
            Origin::Snapshot
        } else if record.just_loaded {
            Origin::Disk
        } else {
            Origin::Log
        };
        (record.just_installed, record.just_loaded) = (false, false);
        let replica = without_backlog(step.replica);
        let apply = Apply {
            now: step.now,
            node_index: step.node_index,
            replica: &replica,
            origin,
            since: std::mem::replace(&mut record.applied, index),
            index,
        };
        enforce!(self, apply, &apply);
        let audit_interval = if self.audits_every_step {
            1
        } else {
            AUDIT_INTERVAL
        };
        let audited_at = &mut self.records[step.node_index].audited_at;
        if index.0 >= audited_at.0 + audit_interval || origin != Origin::Log {
            let since = std::mem::replace(audited_at, index);
            enforce!(self, audit, &Apply { since, ..apply });
        }
        Ok(())
    }
}

/// The replica as it will be once its history has caught up with its keys. A copy does that work,
/// at local time zero so that no timer fires.
pub(crate) fn without_backlog(replica: &Replica) -> Cow<'_, Replica> {
    let mut replica = Cow::Borrowed(replica);
    while replica.store().has_backlog() && !replica.store().is_mid_entry() {
        replica
            .to_mut()
            .handle_input(quorate_core::Instant::default(), Input::Deadline);
    }
    replica
}
