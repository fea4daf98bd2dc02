//! The interface through which the heal phase and its scenarios act on the simulation.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::time::Duration;

use quorate_core::membership::MembershipChange;
use quorate_core::replica::Input;
use quorate_core::store::Changes;
use quorate_core::{Policy, V2Index};

use super::checkpoints::Obstruction;
use super::rollback::DiskCopy;
use crate::check::Verdict;
use crate::check::consistency::linearizability::Invocation;
use crate::check::limits::{idle, space};
use crate::check::progress::leadership::check_fresh;
use crate::env::file_system::Fullness;
use crate::env::network::Network;
use crate::faults::kind::Fault;
use crate::marks::Mark;
use crate::rng::Draw;
use crate::trace::event::Event;
use crate::world::Simulation;
use crate::world::event_loop::agenda::Scheduled;
use crate::world::member::deferred::Backup;
use crate::world::member::node::{LogTask, Node};
use crate::world::observers::coverage::CoverageTracker;

/// A scenario can read the whole run. Apart from the simulated disks, which are shared handles, it
/// changes the run only through the methods in this file.
pub(in crate::world) struct Cluster<'a>(&'a mut Simulation);

impl Deref for Cluster<'_> {
    type Target = Simulation;

    fn deref(&self) -> &Simulation {
        self.0
    }
}

impl<'a> Cluster<'a> {
    pub(in crate::world) const fn new(simulation: &'a mut Simulation) -> Self {
        Self(simulation)
    }

    pub(super) const fn network_mut(&mut self) -> &mut Network {
        &mut self.0.network
    }

    pub(super) fn node_mut(&mut self, node_index: usize) -> &mut Node {
        &mut self.0.nodes[node_index]
    }

    pub(super) const fn coverage_mut(&mut self) -> &mut CoverageTracker {
        &mut self.0.coverage
    }

    pub(super) fn mark_if(&mut self, is_reached: bool, mark: Mark) {
        self.0.checks.cover_if(is_reached, mark);
    }

    pub(super) fn start(&mut self, node_index: usize) {
        self.0.ctx.schedule_now(Event::start(node_index));
    }

    pub(super) fn transfer_leadership(&mut self, leader: usize, to: usize) -> Verdict {
        self.0.transfer_leadership(leader, self.nodes[to].id)
    }

    pub(super) fn add_member(
        &mut self,
        node_index: usize,
        is_learner: bool,
        draw: &mut Draw,
    ) -> Verdict {
        let (operator, roster) = (&mut self.0.operator, &self.0.roster);
        let change = operator.addition(roster, node_index, is_learner);
        self.0.submit(change, draw)
    }

    pub(super) fn open_watch(&mut self, node_index: usize, since: V2Index) -> Verdict {
        let client = self.ctx.probe_client();
        let stream = self.0.clients[client].add_history_watch(since);
        self.0.open_stream(client, stream, Some(node_index))
    }

    pub(super) fn obstruct_checkpoints(&mut self, node_index: usize, obstruction: Obstruction) {
        self.0.hosts.obstructions.insert(node_index, obstruction);
    }

    pub(super) fn take_obstructions(&mut self) -> BTreeMap<usize, Obstruction> {
        std::mem::take(&mut self.0.hosts.obstructions)
    }

    /// Names the node whose disk is known not to survive a power cut for now, if any.
    pub(super) const fn suspend_audits(&mut self, node_index: Option<usize>) {
        self.0.storages.unrepaired = node_index;
    }

    pub(super) fn copy_disk(&mut self, node_index: usize) {
        self.0
            .disk_copies
            .take(&self.0.nodes, &mut self.0.storages, node_index);
    }

    pub(super) fn crash(&mut self, node_index: usize, downtime: Option<Duration>) {
        self.0.crash(node_index, downtime);
    }

    pub(super) fn restart(&mut self, node_index: usize) {
        self.0.restart(node_index);
    }

    pub(super) fn decommission(&mut self, node_index: usize) {
        self.0.decommission(node_index);
    }

    pub(super) fn connect(&mut self, node_index: usize) -> Verdict {
        self.0.transport().connect(node_index)
    }

    pub(super) fn step_replica(&mut self, node_index: usize, input: Input) -> Verdict {
        self.0.step_replica(node_index, input)
    }

    pub(super) fn defragment(&mut self, node_index: usize) -> Verdict {
        self.0.defragment(node_index)
    }

    pub(super) fn back_up(&mut self, node_index: usize, draw: &mut Draw) -> Verdict {
        let Simulation {
            ctx, nodes, checks, ..
        } = &mut *self.0;
        Backup::start(ctx, nodes, checks, node_index, draw)
    }

    pub(super) fn corrupt_value(&mut self, node_index: usize, value: &[u8]) -> Verdict {
        (self.0.storages).corrupt_value(&mut self.0.ctx, node_index, value)
    }

    /// Corrupts a value, which only a snapshot may then repair.
    pub(super) fn lose_value(&mut self, node_index: usize, value: &[u8]) -> Verdict {
        self.0.storages.victim = Some(node_index);
        self.corrupt_value(node_index, value)
    }

    pub(super) fn open_slow_view(&mut self, node_index: usize) {
        self.0.open_slow_view(node_index);
    }

    pub(super) fn request_poll(&mut self, node_index: usize) -> Verdict {
        self.0.request_poll(node_index)
    }

    pub(super) fn write_checkpoint(&mut self, node_index: usize, changes: Changes) -> Verdict {
        self.0.queue_checkpoint(node_index, changes);
        Ok(())
    }

    pub(super) fn send_probe(&mut self, request: Invocation, node_index: usize) {
        self.0.send_probe(request, node_index);
    }

    pub(super) fn send_request(&mut self, client: usize, request: Invocation, node_index: usize) {
        self.0.send_request(client, request, node_index);
    }

    pub(super) fn send_duplicate(&mut self, client: usize) {
        self.0.send_duplicate(client);
    }

    pub(super) fn abandon(&mut self, client: usize) -> Verdict {
        self.0.abandon(client)
    }

    pub(super) fn open_competing_watches(&mut self, node_index: usize) -> Verdict {
        self.0.open_competing_watches(node_index)
    }

    pub(super) fn submit(&mut self, change: MembershipChange, draw: &mut Draw) -> Verdict {
        self.0.submit(change, draw)
    }

    pub(super) fn run_operator(&mut self) -> Verdict {
        self.0.run_operator()
    }

    pub(super) fn finish(&mut self) {
        self.0.coverage.on_healed();
        self.0.finished = true;
    }

    pub(super) fn set_fullness(&self, node_index: usize, fullness: Fullness) {
        self.storages[node_index].files.set_fullness(fullness);
    }

    /// Leaves `segments` WAL segments for votes, without which two members could elect no leader.
    pub(super) fn fill_member_disk(&mut self, node_index: usize, segments: usize) -> Verdict {
        let capacity = self.segments_to_bytes(segments);
        self.set_fullness(node_index, Fullness::AllBut(capacity));
        if let Some(process) = self.0.nodes[node_index].process_mut() {
            // Tell the WAL thread that a checkpoint has found the disk full.
            process.backlog.push_back(LogTask::NoRoom);
        }
        self.0.start_wal_job(node_index)
    }

    /// Restarts a member on the older copy of its disk, or ends the run if there is none.
    pub(super) fn restore_copy(&mut self, node_index: usize) {
        let raft = self.0.nodes.replica(node_index).raft();
        let restored = DiskCopy::Restored(raft.committed());
        let Some(DiskCopy::Taken) = self.0.disk_copies.0.insert(node_index, restored) else {
            return self.finish();
        };
        self.0.restart(node_index);
        self.0.storages.restore_volume(node_index);
        self.0.ctx.faults.count(Fault::DISK_ROLLBACK);
        self.0.checks.on_disk_rollback(node_index);
        // Messages arrive in order, as on a QUIC stream.
        self.0.network.set_latency(Duration::from_micros(200));
    }

    /// Restarts a member whose disk is idle without the list of its WAL's segments.
    pub(super) fn lose_segment_list(&mut self, node_index: usize) {
        // An entry that has just arrived is in the replica's log, but not yet on the disk.
        let last = self.nodes.replica(node_index).raft().persisted_index();
        self.0.restart(node_index);
        self.storages[node_index].lose_segment_list();
        self.0.nodes[node_index].impaired = true;
        self.0.checks.require_repair(node_index, last.next());
    }

    /// Gives all links this constant round-trip time, and reports it to the voters.
    pub(super) fn set_round_trip(&mut self, time: Duration) -> Verdict {
        self.0.network.set_latency(time / 2);
        let voters = self.roster.voters();
        for &voter in &voters {
            for &other in voters.iter().filter(|&&it| it != voter) {
                let peer = self.nodes[other].id;
                self.0.checks.on_round_trip(voter, peer, time);
                self.0
                    .step_replica(voter, Input::RoundTrip { peer, time })?;
            }
        }
        Ok(())
    }

    pub(super) fn schedule_hint(&mut self, to: usize, gone: usize, delay: Duration) {
        self.0.schedule_hint(to, self.nodes[gone].id, delay);
    }

    pub(super) fn schedule_step(&mut self, delay: Duration) {
        self.0.ctx.schedule(delay, Scheduled::ScenarioStep);
    }

    /// Has a member's checkpoint thread look at its files now, instead of at its next interval.
    pub(super) fn wake_checkpointer(&mut self, node_index: usize) {
        self.0.wake_checkpointer(node_index, Duration::ZERO);
    }

    pub(super) fn change_policy(&mut self, node_index: usize, change: impl FnOnce(&mut Policy)) {
        let mut policy = self.0.nodes.replica(node_index).policy().clone();
        change(&mut policy);
        self.0.feed_input(node_index, Input::SetPolicy(policy));
    }

    /// Checks that a running member is idle and, if it is one of the `healthy` ones, up to date.
    pub(super) fn check_idle_member(&mut self, node_index: usize, healthy: &[usize]) -> Verdict {
        let (nodes, checks) = (&self.0.nodes, &mut self.0.checks);
        let process = nodes[node_index].running();
        process.check_idle_watches(checks, node_index)?;
        if healthy.len() == self.0.roster.voters().len() {
            let transfers = process.replica.raft().sending().len();
            space::check_no_snapshot_transfers(node_index, transfers)?;
        }
        if healthy.contains(&node_index) {
            let staleness = nodes.staleness(self.0.ctx.now, node_index);
            check_fresh(node_index, staleness, self.0.ctx.timeout_max())?;
            idle::check_recovered(node_index, &process.replica, process.disk_full)?;
        }
        checks.check_all_paths(node_index, &process.replica)?;
        if !checks.is_enabled() {
            return Ok(());
        }
        self.0.auditor().check_idle_log(node_index)?;
        self.0.auditor().check_idle_files(node_index)
    }
}
