//! Work that production does on other threads while the replica moves on: evaluating large results,
//! and streaming backups (O1).

use std::time::Duration;

use quorate_core::RequestId;
use quorate_core::replica::{Reply, ReplyBody};
use quorate_core::store::Snapshot;

use super::agenda::Scheduled;
use super::node::PendingRequest;
use super::{Simulation, streams};
use crate::check::Verdict;
use crate::env::clock::nanos;
use crate::marks::CoverageMark;
use crate::rng::{Draw, Purpose};

/// A reply whose result is still to be computed from its snapshot.
#[derive(Debug)]
pub(crate) struct DeferredReply {
    node_index: usize,
    incarnation: u64,
    request: RequestId,
    caller: PendingRequest,
    reply: Reply,
}

/// The snapshot from which a backup is streamed.
#[derive(Debug)]
pub(crate) struct Backup {
    node_index: usize,
    snapshot: Snapshot,
}

/// Whether the runtime evaluates this result on another thread.
#[expect(clippy::wildcard_enum_match_arm, reason = "the others are small")]
pub(super) fn is_deferred(reply: &Reply) -> bool {
    match &reply.body {
        ReplyBody::V3(outcome) => !outcome.is_cheap(),
        ReplyBody::Found { children, .. } => children.is_some(),
        _ => false,
    }
}

impl Simulation {
    /// Schedules the evaluation of a large result.
    pub(super) fn defer_reply(
        &mut self,
        node_index: usize,
        request: RequestId,
        caller: PendingRequest,
        reply: Reply,
    ) {
        let attempt = caller.attempt().id();
        let mut draw = self.seed.draw(
            Purpose::Request,
            attempt.operation,
            streams::DEFERRED_REPLY | attempt.number,
        );
        let delay = if self.is_fault_phase() {
            draw.skewed(nanos(self.options.election_timeout_max()) / 32)
        } else {
            1_000
        };
        let deferred = DeferredReply {
            node_index,
            incarnation: self.nodes[node_index].incarnation,
            request,
            caller,
            reply,
        };
        let at = self.now + Duration::from_nanos(delay);
        self.queue.push(at, Scheduled::Evaluate(Box::new(deferred)));
    }

    /// Sends a deferred reply. If the process has ended meanwhile, the client times out.
    pub(super) fn evaluate(&mut self, deferred: DeferredReply) -> Verdict {
        let DeferredReply {
            node_index,
            incarnation,
            request,
            caller,
            reply,
        } = deferred;
        let process = self.nodes[node_index].process();
        let Some(process) =
            process.filter(|_| self.nodes.is_current_process(node_index, incarnation))
        else {
            return Ok(());
        };
        let is_overtaken = process.replica.store().revision() > reply.header.revision;
        self.checks
            .model
            .marks
            .add_if(is_overtaken, CoverageMark::ReadOvertaken);
        self.respond(node_index, request, caller, Ok(reply))
    }

    /// Starts a backup (O1). Like the runtime, it takes no snapshot in the middle of an entry.
    pub(super) fn take_backup(&mut self, node_index: usize, draw: &mut Draw) -> Verdict {
        let store = self.nodes[node_index]
            .process()
            .map(|it| it.replica.store());
        if let Some(store) = store.filter(|store| !store.is_mid_entry()) {
            self.checks.check_export(node_index, store)?;
            let backup = Backup {
                node_index,
                snapshot: store.snapshot(),
            };
            let at = self.now + draw.duration_around(self.options.election_timeout_max());
            self.queue.push(at, Scheduled::Restore(Box::new(backup)));
        }
        Ok(())
    }

    pub(super) fn restore(&mut self, backup: Backup) -> Verdict {
        self.checks.check_backup(backup.node_index, backup.snapshot)
    }
}
