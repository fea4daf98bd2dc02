//! Work that production does on other threads while the replica moves on: evaluating large results,
//! and streaming backups (O1).

use std::time::Duration;

use quorate_core::RequestId;
use quorate_core::replica::{Reply, ReplyBody};
use quorate_core::store::Snapshot;

use crate::check::{Checks, Verdict};
use crate::env::clock::nanos;
use crate::rng::{Draw, Purpose};
use crate::world::event_loop::agenda::Scheduled;
use crate::world::event_loop::context::Context;
use crate::world::event_loop::streams;
use crate::world::member::node::PendingRequest;
use crate::world::member::nodes::Nodes;
use crate::world::storage::Storages;

#[derive(Debug)]
pub(crate) struct DeferredReply {
    pub(in crate::world) node_index: usize,
    pub(in crate::world) incarnation: u64,
    pub(in crate::world) request: RequestId,
    pub(in crate::world) caller: PendingRequest,
    pub(in crate::world) reply: Reply,
}

#[derive(Debug)]
pub(crate) struct Backup {
    node_index: usize,
    incarnation: u64,
    snapshot: Snapshot,
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the others are small")]
pub(in crate::world) fn is_deferred(reply: &Reply) -> bool {
    match &reply.body {
        ReplyBody::V3(outcome) => !outcome.is_cheap(),
        ReplyBody::Found { children, .. } => children.is_some(),
        ReplyBody::Cold(_) => true,
        _ => false,
    }
}

impl DeferredReply {
    pub(in crate::world) fn schedule(self, ctx: &mut Context) {
        let attempt = self.caller.attempt().id();
        let mut draw = ctx.draw(
            Purpose::Request,
            attempt.operation,
            streams::DEFERRED_REPLY | attempt.number,
        );
        let delay = if ctx.is_fault_phase() {
            draw.skewed(nanos(ctx.timeout_max()) / 32)
        } else {
            1_000
        };
        ctx.schedule(
            Duration::from_nanos(delay),
            Scheduled::Evaluate(Box::new(self)),
        );
    }
}

impl Backup {
    /// Starts a backup (O1). Like the runtime, it takes no snapshot in the middle of an entry.
    pub(in crate::world) fn start(
        ctx: &mut Context,
        nodes: &Nodes,
        checks: &Checks,
        node_index: usize,
        draw: &mut Draw,
    ) -> Verdict {
        let store = nodes[node_index].process().map(|it| it.replica.store());
        if let Some(store) = store.filter(|store| !store.is_mid_entry()) {
            checks.check_export(node_index, store)?;
            checks.check_image(node_index, store)?;
            let backup = Self {
                node_index,
                incarnation: nodes[node_index].incarnation,
                snapshot: store.snapshot(),
            };
            let delay = draw.duration_around(ctx.timeout_max());
            ctx.schedule(delay, Scheduled::Restore(Box::new(backup)));
        }
        Ok(())
    }

    pub(in crate::world) fn restore(
        self,
        nodes: &Nodes,
        storages: &Storages,
        checks: &mut Checks,
    ) -> Verdict {
        if nodes.is_current_process(self.node_index, self.incarnation) {
            storages.check_view(self.node_index, &self.snapshot)?;
        }
        checks.check_backup(self.node_index, self.snapshot)
    }
}
