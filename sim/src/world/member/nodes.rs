//! The nodes of a run, and the operations that do not poll their replicas.

use std::mem;
use std::ops::{Deref, DerefMut};
use std::time::Duration;

use quorate_core::raft::Raft;
use quorate_core::replica::{Input, RequestOptions};
use quorate_core::store::Event as StoreEvent;
use quorate_core::{NodeId, Replica, RequestId, WatchId};

use crate::check::{Checks, failover_of_input};
use crate::env::clock::Time;
use crate::env::disk::LatencyModel;
use crate::faults::kind::Fault;
use crate::faults::schedule::{FaultSite, Place};
use crate::rng::{Draw, Purpose};
use crate::trace;
use crate::trace::event::Event;
use crate::workload::client::AttemptId;
use crate::world::event_loop::context::Context;
use crate::world::member::node::Node;
use crate::world::member::upgrade::Versions;

#[derive(Debug)]
pub(crate) struct Nodes {
    all: Vec<Node>,
    pub(in crate::world) versions: Versions,
}

impl Nodes {
    /// Whether a running member has a move that is not finished.
    pub(in crate::world) fn is_moving(&self) -> bool {
        let mut processes = self.iter().filter_map(Node::process);
        processes.any(|it| it.replica.store().auth().move_state().is_some())
    }

    pub(in crate::world) const fn new(all: Vec<Node>, versions: Versions) -> Self {
        Self { all, versions }
    }

    pub(in crate::world) fn is_unpaused(&self, now: Time, node_index: usize) -> bool {
        self[node_index].paused_until <= now
    }

    pub(in crate::world) fn is_running(&self, node_index: usize) -> bool {
        self[node_index].process().is_some()
    }

    pub(in crate::world) fn running(&self) -> Vec<usize> {
        self.indexes_where(|node_index| self.is_running(node_index))
    }

    #[track_caller]
    pub(in crate::world) fn replica(&self, node_index: usize) -> &Replica {
        &self[node_index].running().replica
    }

    pub(in crate::world) fn raft(&self, node_index: usize) -> Option<&Raft> {
        Some(self[node_index].process()?.replica.raft())
    }

    pub(in crate::world) fn is_current_process(&self, node_index: usize, incarnation: u64) -> bool {
        self[node_index].incarnation == incarnation && self[node_index].process().is_some()
    }

    pub(in crate::world) fn index_of(&self, id: NodeId) -> Option<usize> {
        self.iter().position(|node| node.id == id)
    }

    pub(in crate::world) fn leader(&self) -> Option<usize> {
        let leaders = self.iter().enumerate().filter_map(|(node_index, node)| {
            let raft = node.process()?.replica.raft();
            raft.is_leader()
                .then(|| (raft.hard_state().term, node_index))
        });
        leaders.max().map(|(_, node_index)| node_index)
    }

    pub(in crate::world) fn indexes_where(&self, is_wanted: impl Fn(usize) -> bool) -> Vec<usize> {
        (0..self.len())
            .filter(|&node_index| is_wanted(node_index))
            .collect()
    }

    pub(in crate::world) fn in_service(&self) -> Vec<usize> {
        self.indexes_where(|node_index| !self[node_index].dead)
    }

    pub(in crate::world) fn watcher(
        &self,
        node_index: usize,
        watch: WatchId,
    ) -> Option<(usize, u64)> {
        self[node_index].process()?.watches.get(&watch).copied()
    }

    pub(in crate::world) fn open_requests(
        &self,
        node_index: usize,
        id: AttemptId,
    ) -> Vec<RequestId> {
        let Some(process) = self[node_index].process() else {
            return Vec::new();
        };
        process
            .requests
            .iter()
            .filter(|(_, caller)| caller.attempt().id() == id)
            .map(|(&request, _)| request)
            .collect()
    }

    pub(in crate::world) fn staleness(&self, now: Time, node_index: usize) -> Option<Duration> {
        let node = &self[node_index];
        let raft = node.process()?.replica.raft();
        raft.age(node.clock.read(now))
    }

    pub(in crate::world) fn feed(
        &mut self,
        ctx: &mut Context,
        checks: &mut Checks,
        node_index: usize,
        input: Input,
    ) {
        self.allow_activation(ctx, node_index);
        let local = self[node_index].clock.read(ctx.now);
        let Some(process) = self[node_index].process_mut() else {
            return;
        };
        ctx.log(&[node_index], || trace::log::input_line(node_index, &input));
        checks.before_input(ctx.now, node_index, &input, &process.replica);
        let options = RequestOptions {
            failover: failover_of_input(&input),
            ..RequestOptions::default()
        };
        process.replica.handle_input_for(local, input, options);
    }

    /// A leader may activate a newer cluster format on any input, and the checkers would take that
    /// entry for an effect of the input. An extra `Deadline` makes it append the entry separately.
    pub(in crate::world) fn allow_activation(&mut self, ctx: &Context, node_index: usize) {
        let local = self[node_index].clock.read(ctx.now);
        let supported = self.versions[node_index].running;
        if let Some(process) = self[node_index].process_mut()
            && process.replica.required_format() < supported
        {
            process.replica.handle_input(local, Input::Deadline);
        }
    }

    pub(in crate::world) fn defer_until_resumed(
        &mut self,
        ctx: &mut Context,
        node_index: usize,
        event: Event,
    ) {
        let node = &mut self[node_index];
        if node.deferred.is_empty() {
            ctx.queue.push(node.paused_until, Event::resume(node_index));
        }
        node.deferred.push(event);
    }

    /// If the pause is over, runs the deferred events in order, before all others.
    pub(in crate::world) fn resume(&mut self, ctx: &mut Context, node_index: usize) {
        let node = &mut self[node_index];
        if node.paused_until > ctx.now {
            ctx.queue.push(node.paused_until, Event::resume(node_index));
            return;
        }
        for event in mem::take(&mut node.deferred) {
            ctx.queue.push_first(ctx.now, event);
        }
    }

    pub(in crate::world) fn sync_latency(
        &mut self,
        ctx: &mut Context,
        node_index: usize,
    ) -> Duration {
        self.disk_latency(ctx, node_index, LatencyModel::sync_latency)
    }

    pub(in crate::world) fn read_latency(
        &mut self,
        ctx: &mut Context,
        node_index: usize,
    ) -> Duration {
        self.disk_latency(ctx, node_index, LatencyModel::read_latency)
    }

    pub(in crate::world) fn disk_latency(
        &mut self,
        ctx: &mut Context,
        node_index: usize,
        latency: fn(&LatencyModel, &mut FaultSite<'_>, &mut Draw) -> Duration,
    ) -> Duration {
        let node = &mut self[node_index];
        node.jobs += 1;
        let mut draw = ctx.draw_at(Purpose::DiskLatency, node_index, node.jobs);
        let mut site = ctx.faults.site(Place::Node(node_index), node.jobs);
        latency(&node.disk_latency, &mut site, &mut draw)
    }

    /// May schedule a crash (P2) during the disk job that has just begun, and takes `latency`.
    pub(in crate::world) fn arm_crash_within(
        &self,
        ctx: &mut Context,
        node_index: usize,
        latency: Duration,
        percent: u64,
        stream: u64,
    ) {
        let node = &self[node_index];
        let (incarnation, count) = (node.incarnation, stream | node.jobs);
        let mut draw = ctx.draw(Purpose::Fault, stream | node_index as u64, node.jobs);
        let site = (Place::Node(node_index), count);
        if ctx.arms(Fault::CRASH_MID_STEP, percent, site, &mut draw) {
            let delay = draw.duration_below(latency);
            ctx.schedule(delay, Event::crash(node_index, incarnation));
        }
    }

    /// Clients give back one unit of credit per event. This refunds what a large one costs beyond.
    pub(in crate::world) fn refund_credit(
        &mut self,
        ctx: &Context,
        node_index: usize,
        watch: WatchId,
        event: &StoreEvent,
    ) {
        let local = self[node_index].clock.read(ctx.now);
        if let Some(process) = self[node_index].process_mut() {
            let events = event.credits(process.replica.policy().watch_credit_bytes) - 1;
            if events > 0 {
                process
                    .replica
                    .handle_input(local, Input::Credit { watch, events });
            }
        }
    }

    pub(in crate::world) fn random_target(&self, draw: &mut Draw) -> usize {
        let targets = self.in_service();
        let position = draw.index(targets.len().max(1));
        targets.get(position).copied().unwrap_or(0)
    }
}

impl Deref for Nodes {
    type Target = [Node];

    fn deref(&self) -> &Self::Target {
        &self.all
    }
}

impl DerefMut for Nodes {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.all
    }
}
