//! Detects what changed in a node's step and runs the matching [rules](super::rule).

use std::borrow::Cow;

use quorate_core::raft::Payload;
use quorate_core::replica::Input;
use quorate_core::{Index, Replica};

use super::log::Marks;
use super::rule::{Apply, Commit, Rest, Step, enforce};
use super::state::{Kept, Origin};
use super::{Checks, Verdict, ttl};
use crate::env::clock::Time;

/// The number of entries between two full comparisons of a store with the model.
const AUDIT_EVERY: u64 = 64;

impl Checks {
    /// Checks what changed on a node in its last step.
    ///
    /// # Errors
    /// Fails with the first violation found.
    pub fn observe(&mut self, now: Time, node_index: usize, replica: &Replica) -> Verdict {
        if !self.on {
            return Ok(());
        }
        let (raft, state) = (replica.raft(), &mut self.records[node_index]);
        let leads = raft.is_leader().then_some(raft.hard_state().term);
        let led = std::mem::replace(&mut state.leads, leads);
        let installs = self.logs.is_replaced(node_index, raft.log_start());
        if installs {
            state.installed = true;
            state.replaced = true;
            state.kept = Kept::default();
        }
        let step = Step {
            now,
            node_index,
            replica,
            led,
            leads,
            installs,
        };
        enforce!(self, step, &step);
        self.follow_commit(&step)?;
        self.follow_log(&step)?;
        self.follow_store(&step)
    }

    /// Checks a node that has become idle. `snapshots` counts the received snapshots that it holds,
    /// and `reading` the history slices being read.
    ///
    /// # Errors
    /// Fails with the first violation found.
    pub fn rests(
        &mut self,
        now: Time,
        node_index: usize,
        replica: &Replica,
        (snapshots, reading): (usize, usize),
    ) -> Verdict {
        if self.on {
            let rest = Rest {
                now,
                node_index,
                replica,
                snapshots,
                reading,
            };
            enforce!(self, rest, &rest);
        }
        Ok(())
    }

    /// Adds newly committed entries to the ledger and applies them to the model.
    fn follow_commit(&mut self, step: &Step<'_>) -> Verdict {
        let (node_index, raft) = (step.node_index, step.replica.raft());
        let (known, committed) = (self.ledger.last(), raft.committed());
        if committed > self.logs.committed(node_index) {
            let entry = |index| raft.entry(index).expect("new entries are in memory");
            let term = raft.hard_state().term;
            self.logs.commits(
                step.now,
                node_index,
                term,
                committed,
                &mut self.ledger,
                entry,
            )?;
        }
        if committed <= known {
            return Ok(());
        }
        let last = self.ledger.iter().next_back().expect("just committed").id;
        let is_quorum = |node_indexes: &[usize]| self.is_quorum(raft.configuration(), node_indexes);
        self.durability
            .commits_with(node_index, last, step.leads, &is_quorum)?;
        for index in (known.0 + 1..=last.index.0).map(Index) {
            let entry = self.ledger.get(index).expect("up to the last");
            let renews = matches!(entry.payload, Payload::Renew { .. });
            let commit = Commit {
                index,
                changes: self.model.changes().len(),
                renewed: renews.then(|| ttl::leases(&self.model)),
            };
            self.model.apply(entry.stamp, &entry.payload);
            enforce!(self, commit, &commit);
        }
        Ok(())
    }

    fn follow_log(&mut self, step: &Step<'_>) -> Verdict {
        let (replica, state) = (step.replica, &mut self.records[step.node_index]);
        let (raft, applied) = (replica.raft(), replica.store().applied().index);
        let log = (raft.log_start().index, raft.committed(), raft.last().index);
        if log == (state.start, state.committed, state.last) && applied == state.applied {
            return Ok(());
        }
        (state.start, state.committed, state.last) = log;
        let marks = Marks {
            first: state.start.next(),
            checkpointed: replica.checkpointed().index,
            applied,
            committed: state.committed,
            last: state.last,
        };
        self.logs.progress(step.node_index, marks)
    }

    fn follow_store(&mut self, step: &Step<'_>) -> Verdict {
        let (index, state) = (
            step.replica.store().applied().index,
            &mut self.records[step.node_index],
        );
        if index == state.applied && !state.loaded || step.replica.store().is_mid_entry() {
            return Ok(());
        }
        let origin = match (state.installed, state.loaded) {
            (true, _) => Origin::Snapshot,
            (false, true) => Origin::Disk,
            (false, false) => Origin::Log,
        };
        (state.installed, state.loaded) = (false, false);
        let replica = without_backlog(step.replica);
        let apply = Apply {
            now: step.now,
            node_index: step.node_index,
            replica: &replica,
            origin,
            since: std::mem::replace(&mut state.applied, index),
            index,
        };
        enforce!(self, apply, &apply);
        let apart = if self.closely { 1 } else { AUDIT_EVERY };
        let audited = &mut self.records[step.node_index].audited;
        if index.0 >= audited.0 + apart || origin != Origin::Log {
            let since = std::mem::replace(audited, index);
            enforce!(self, audit, &Apply { since, ..apply });
        }
        Ok(())
    }
}

/// The replica as it will be once its history has caught up with the entries that it has applied.
pub(crate) fn without_backlog(replica: &Replica) -> Cow<'_, Replica> {
    let mut replica = Cow::Borrowed(replica);
    while replica.store().has_backlog() && !replica.store().is_mid_entry() {
        replica
            .to_mut()
            .handle_input(quorate_core::Instant::default(), Input::Deadline);
    }
    replica
}
