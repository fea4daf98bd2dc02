//! G5 to G9: the preconditions of the entries that a leader appends, other than memberships.

use std::collections::VecDeque;

use quorate_core::raft::{Entry, Payload};
use quorate_core::store::v3::{Call, Request};
use quorate_core::{AutoCompaction, Instant, Replica};

use super::refusals::is_new_data;
use crate::check::rule::Step;
use crate::check::v3::request::call_in;
use crate::check::{Checks, Verdict, ensure};
use crate::marks::CoverageMark;

#[derive(Clone, Debug, Default)]
pub(super) struct History {
    /// With automatic compaction: each v3 revision of the member, and since when it had it.
    revisions: VecDeque<(Instant, i64)>,
    /// At the previous step.
    was_handing_over: bool,
    was_quorum_full: bool,
}

impl History {
    /// The highest revision that automatic compaction may discard history up to.
    fn compactable(&self, now: Instant, replica: &Replica) -> Option<i64> {
        match replica.policy().auto_compaction? {
            AutoCompaction::Revisions(count) => Some(replica.store().v3_revision() - count),
            AutoCompaction::Periodic(period) => {
                let mut revisions = self.revisions.iter();
                revisions
                    .rfind(|&&(at, _)| now.since(at) >= period)
                    .map(|it| it.1)
            }
            _ => None,
        }
    }
}

impl Checks {
    pub(super) fn check_new_entries(&mut self, step: &Step<'_>) -> Verdict {
        let (seat, replica) = (step.seat, step.replica);
        if step.still_leads() {
            for entry in self.seats[seat].new_entries(replica.raft()) {
                self.check_entry(seat, entry, replica)?;
            }
        }
        let member = &mut self.seats[seat].decisions;
        let (now, history) = (member.now(), &mut member.entries);
        history.was_handing_over = replica.raft().is_handing_over();
        history.was_quorum_full = replica.is_quorum_full();
        let revision = replica.store().v3_revision();
        if replica.policy().auto_compaction.is_some()
            && history.revisions.back().is_none_or(|it| it.1 != revision)
        {
            history.revisions.push_back((now, revision));
        }
        Ok(())
    }

    fn check_entry(&mut self, seat: usize, entry: &Entry, replica: &Replica) -> Verdict {
        let (member, at) = (&self.seats[seat].decisions, entry.id);
        let history = &member.entries;
        let is_handing_over = history.was_handing_over && replica.raft().is_handing_over();
        ensure(!is_handing_over, "G5", &[seat], || {
            format!("n{seat} appends {at} while it transfers leadership")
        })?;
        if let Payload::Expire { limit, until } = entry.payload {
            let is_ready = replica.store().applied().term == at.term;
            let is_bounded = until <= entry.stamp && limit <= self.config.expiry_batch_max;
            return ensure(is_ready && is_bounded, "G7", &[seat], || {
                format!(
                    "n{seat} appends {entry:?} having applied {}",
                    replica.store().applied()
                )
            });
        }
        let Payload::Command(command) = &entry.payload else {
            return Ok(());
        };
        ensure(
            replica.raft().configuration().is_voter(self.ids[seat]),
            "G1",
            &[seat],
            || format!("n{seat} accepts the write {at} after appending its own removal"),
        )?;
        if is_new_data(command) {
            ensure(!member.throttle.is_in_force(replica), "G8", &[seat], || {
                format!("n{seat} accepts {at} although its checkpoint is too far behind")
            })?;
            ensure(
                !(history.was_quorum_full && replica.is_quorum_full()),
                "G9",
                &[seat],
                || format!("n{seat} accepts {at} although no quorum has disk space"),
            )?;
        }
        if let Some(&Call {
            user: None,
            request: Request::Compact(revision),
        }) = call_in(command)
            && command.client.is_none()
            && command.admitted.is_none()
        {
            let highest = history.compactable(member.now(), replica);
            self.model.marks.add(CoverageMark::AutoCompacted);
            return ensure(Some(revision) <= highest, "G6", &[seat], || {
                format!("n{seat} compacts to {revision}; its policy allows {highest:?}")
            });
        }
        Ok(())
    }
}
