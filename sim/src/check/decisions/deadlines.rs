//! Checks that a member starts no write after its client's deadline (L9).

use std::collections::BTreeMap;

use quorate_core::raft::MessageBody;
use quorate_core::{Instant, RequestId};

use crate::check::{Checks, Verdict, ensure};

/// The deadlines of a member's pending writes, on its own clock.
#[derive(Clone, Debug, Default)]
pub(super) struct Deadlines(BTreeMap<RequestId, Instant>);

impl Checks {
    /// Records the deadline of a write that arrives at `local`. With no time left, it must be
    /// refused at once, and L5 then checks that it never commits.
    pub(crate) fn on_deadline(
        &mut self,
        node_index: usize,
        request: RequestId,
        local: Instant,
        deadline: Instant,
    ) {
        if !self.enabled {
            return;
        }
        let member = &mut self.records[node_index].decisions;
        member.deadlines.0.insert(request, deadline);
        if deadline <= local {
            member.requests.require_refusal(request, "L9");
        }
    }

    /// Called before a reply is checked. Once its deadline has passed, a write may end like a
    /// canceled one, or be refused because the member was too slow for it.
    pub(super) fn end_deadline(&mut self, node_index: usize, request: RequestId) {
        let record = &mut self.records[node_index];
        let deadline = record.decisions.deadlines.0.remove(&request);
        if deadline.is_some_and(|it| it <= record.decisions.now()) {
            record.decisions.requests.cancel(request);
            record.within_capacity.remove(&request);
        }
    }

    pub(super) fn check_forwarded_in_time(&self, node_index: usize, body: &MessageBody) -> Verdict {
        let MessageBody::Propose { requests } = body else {
            return Ok(());
        };
        let member = &self.records[node_index].decisions;
        requests.iter().try_for_each(|write| {
            let deadline = member.deadlines.0.get(&RequestId(write.ticket));
            let is_in_time = deadline.is_none_or(|&it| member.now() < it);
            ensure(is_in_time, "L9", &[node_index], || {
                format!("n{node_index} forwards {write:?} after its deadline {deadline:?}")
            })
        })
    }
}
