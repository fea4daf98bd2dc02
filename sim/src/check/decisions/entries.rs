//! Checks the entries that a leader appends, other than memberships: no new data while it is
//! throttled (B10) or no quorum has disk space (G9), and compactions:
//!
//! * **G6.** Automatic compaction keeps the configured period or number of revisions.

use std::collections::VecDeque;

use quorate_core::raft::{Entry, Payload};
use quorate_core::store::v3::{Call, Request};
use quorate_core::{AutoCompaction, Instant, Replica};

use super::refusals::is_new_data;
use crate::check::hooks::rule::Step;
use crate::check::v3::request::call_in;
use crate::check::{Checks, Verdict, ensure};
use crate::marks::Mark;

#[derive(Clone, Debug, Default)]
pub(super) struct EntryContext {
    /// With automatic compaction: each v3 revision, and when the member reached it.
    revisions: VecDeque<(Instant, i64)>,
    /// Whether, at the previous step, the member knew that no quorum had disk space.
    was_quorum_full: bool,
}

impl EntryContext {
    /// The highest revision that automatic compaction may discard history up to, if any.
    fn compaction_limit(&self, now: Instant, replica: &Replica) -> Option<i64> {
        match replica.policy().auto_compaction? {
            AutoCompaction::Revisions(count) => Some(replica.store().v3_revision() - count),
            AutoCompaction::Periodic(period) => {
                let mut revisions = self.revisions.iter();
                revisions
                    .rfind(|&&(at, _)| now.since(at) >= period)
                    .map(|&(_, revision)| revision)
            }
        }
    }
}

impl Checks {
    pub(super) fn check_new_entries(&mut self, step: &Step<'_>) -> Verdict {
        let (node_index, replica) = (step.node_index, step.replica);
        if step.is_still_leader() {
            for entry in self.records[node_index].new_entries(replica.raft()) {
                self.check_entry(node_index, entry, replica)?;
            }
        }
        let member = &mut self.records[node_index].decisions;
        let (now, context) = (member.now(), &mut member.entries);
        context.was_quorum_full = replica.is_quorum_full();
        let revision = replica.store().v3_revision();
        if replica.policy().auto_compaction.is_some()
            && context
                .revisions
                .back()
                .is_none_or(|&(_, last)| last != revision)
        {
            context.revisions.push_back((now, revision));
        }
        Ok(())
    }

    fn check_entry(&mut self, node_index: usize, entry: &Entry, replica: &Replica) -> Verdict {
        let (member, at) = (&self.records[node_index].decisions, entry.id);
        let context = &member.entries;
        let Payload::Command(command) = &entry.payload else {
            return Ok(());
        };
        if is_new_data(command) {
            let is_throttled = member.throttle.is_in_force(replica);
            ensure(!is_throttled, "B10", &[node_index], || {
                format!("n{node_index} accepts {at} although its checkpoint is too far behind")
            })?;
            // It was appended during this step, so the quorum must be full before and after.
            let is_quorum_full = context.was_quorum_full && replica.is_quorum_full();
            ensure(!is_quorum_full, "G9", &[node_index], || {
                format!("n{node_index} accepts {at} although no quorum has disk space")
            })?;
        }
        // A compaction without a user, request ID or authorization is the leader's automatic one.
        if let Some(&Call {
            user: None,
            request: Request::Compact(revision),
        }) = call_in(command)
            && command.client.is_none()
            && command.admitted.is_none()
        {
            let highest = context.compaction_limit(member.now(), replica);
            self.model.marks.add(Mark::AutoCompacted);
            let is_allowed = highest.is_some_and(|highest| revision <= highest);
            return ensure(is_allowed, "G6", &[node_index], || {
                format!("n{node_index} compacts to {revision}; its policy allows {highest:?}")
            });
        }
        Ok(())
    }
}
