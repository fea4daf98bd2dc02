//! Feeds inputs to replicas and carries out their outputs, as the runtime's driver does.

use std::time::Duration;

use quorate_core::codec::{decode_message, encode_message};
use quorate_core::membership::MembershipMessage;
use quorate_core::protocol::PeerMessage;
use quorate_core::raft::{Message, MessageBody};
use quorate_core::replica::{Impairment, Input, Output, Reply};
use quorate_core::store::Consistency;
use quorate_core::{Config, LogId, NodeId, PeerFault, Term};
use xxhash_rust::xxh3::xxh3_64;

use crate::check::consistency::linearizability::Invocation;
use crate::check::data::integrity;
use crate::check::limits::queues;
use crate::check::progress::liveness;
use crate::check::{Verdict, Violation};
use crate::env::bandwidth::Lane;
use crate::env::clock::{Time, nanos};
use crate::env::disk::LatencyModel;
use crate::env::network::{Packet, TIMEOUT_NOW, kind_of};
use crate::faults::kind::Fault;
use crate::faults::schedule::Place;
use crate::marks::Mark;
use crate::rng::Purpose;
use crate::trace;
use crate::trace::event::Event;
use crate::world::Simulation;
use crate::world::cluster::connections::Trigger;
use crate::world::heal::Heal;
use crate::world::member::node::{LogTask, PendingRequest, Process};
use crate::world::observers::coverage::CoverageTracker;

const SCANS_MAX: usize = 10;
const WORK_UNIT_NANOS: u64 = 200;

#[derive(Debug)]
pub(in crate::world) struct Cpus {
    /// The node with a slow CPU (P6), which handles many inputs per poll.
    slow_node: Option<usize>,
    work_done: Vec<u64>,
}

impl Cpus {
    pub(in crate::world) fn new(node_count: usize, slow_node: Option<usize>) -> Self {
        Self {
            slow_node,
            work_done: vec![0; node_count],
        }
    }

    /// How long the last poll took, after which the replica's count of work is `done`.
    fn busy_time(&mut self, node_index: usize, done: u64) -> Duration {
        let before = std::mem::replace(&mut self.work_done[node_index], done);
        Duration::from_nanos(1_000 + done.saturating_sub(before) * WORK_UNIT_NANOS)
    }
}

impl Simulation {
    pub(in crate::world) fn deliver(
        &mut self,
        to: usize,
        from: usize,
        kind: u8,
        packet: &Packet,
        sent: Time,
    ) -> Verdict {
        self.recorder()
            .record_delivery(from, to, kind, packet, sent);
        let is_lost = self.network.was_reset(from, to, sent)
            || self.network.blocks(self.ctx.now, from, to, kind);
        let heal = self.heal.as_ref();
        if is_lost || heal.is_some_and(|heal| heal.drops_old_message(sent)) {
            return Ok(());
        }
        // A leadership transfer from the fault phase (M8) must not depose the new leader.
        if kind == TIMEOUT_NOW && self.heal.as_mut().is_some_and(Heal::drops_transfer) {
            return Ok(());
        }
        let message = decode_message(packet).map_err(|error| {
            let description = format!("cannot decode a message from n{from} to n{to}: {error}");
            Violation::new("codec", &[from, to], description)
        })?;
        if self.refuse_removed(from, to)? || !self.admits(from, to, &message.body)? {
            return Ok(());
        }
        self.demote_newcomer(to, from)?;
        self.nodes.allow_activation(&self.ctx, to);
        let from_id = self.nodes[from].id;
        let local = self.nodes[to].clock.read(self.ctx.now);
        self.checks.set_clock(to, local);
        let process = self.nodes[to].running_mut();
        let description = || format!("n{to} < n{from} @{} {}", message.term, message.body);
        self.ctx.log(&[to, from], description);
        self.watchdog.on_message(self.ctx.now, to, from);
        let replica = &process.replica;
        // To check afterwards that a message which must be ignored has changed nothing.
        let before = if replica.impairment() == Some(Impairment::DirectoryLost) {
            (Term::ZERO, self.checks.capture_state(local, replica))
        } else if replica.membership().is_removed(from_id) {
            // A removed member (M7) must have no influence, even with a higher term.
            let is_notice = matches!(message.body, MessageBody::Membership(_));
            (
                Term::ZERO,
                self.checks
                    .capture_state(local, replica)
                    .filter(|_| !is_notice),
            )
        } else {
            self.checks.on_receive(to, from_id, &message, replica);
            self.checks
                .before_message(self.ctx.now, to, from_id, &message, replica);
            self.checks.capture_before_message(local, replica, &message)
        };
        let election = CoverageTracker::before_message(from_id, &message, &process.replica);
        process.replica.handle_input(
            local,
            Input::Receive {
                from: from_id,
                message: message.into(),
            },
        );
        let raft = process.replica.raft();
        self.coverage
            .after_message(self.ctx.now, (from, to), election, raft);
        self.checks
            .check_after_message(to, before, &process.replica)?;
        self.request_poll(to)
    }

    fn admits(&mut self, from: usize, to: usize, body: &MessageBody) -> Result<bool, Violation> {
        if !self.transport().handshake(from, to, Trigger::Message)? {
            return Ok(false);
        }
        if !self
            .nodes
            .versions
            .understands(&self.roster, (from, to), body)?
        {
            self.force_upgrade(to);
            return Ok(false);
        }
        let is_notice = matches!(body, MessageBody::Membership(MembershipMessage::Removed));
        Ok(!(is_notice && self.roster.ignores_removal(&self.ctx, to)))
    }

    pub(crate) fn step_replica(&mut self, node_index: usize, input: Input) -> Verdict {
        self.feed_input(node_index, input);
        self.request_poll(node_index)
    }

    pub(in crate::world) fn feed_input(&mut self, node_index: usize, input: Input) {
        self.nodes
            .feed(&mut self.ctx, &mut self.checks, node_index, input);
    }

    pub(in crate::world) fn is_unpaused(&self, node_index: usize) -> bool {
        self.nodes.is_unpaused(self.ctx.now, node_index)
    }

    pub(in crate::world) fn request_poll(&mut self, node_index: usize) -> Verdict {
        let mut delay = self.ctx.options.poll_delay;
        if self.cpus.slow_node == Some(node_index) {
            delay += Duration::from_micros(self.ctx.faults.scale(Fault::SLOW_CPU, 20_000));
        }
        let is_unpaused = self.is_unpaused(node_index);
        let incarnation = self.nodes[node_index].incarnation;
        self.checks
            .set_clock(node_index, self.nodes[node_index].clock.read(self.ctx.now));
        let Some(process) = self.nodes[node_index].process_mut() else {
            return Ok(());
        };
        self.checks
            .observe(self.ctx.now, node_index, &process.replica)?;
        // A paused node is polled when its pause ends.
        if delay.is_zero() && is_unpaused {
            return self.poll_replica(node_index);
        }
        if process.schedule_poll() {
            self.ctx
                .schedule(delay, Event::poll(node_index, incarnation));
        }
        Ok(())
    }

    pub(in crate::world) fn on_poll(&mut self, node_index: usize) -> Verdict {
        let process = self.nodes[node_index].running_mut();
        process.is_poll_scheduled = false;
        self.poll_replica(node_index)
    }

    pub(in crate::world) fn scan_history(&mut self, node_index: usize) -> Verdict {
        for _ in 0..SCANS_MAX {
            self.poll_replica(node_index)?;
            let process = self.nodes[node_index].process();
            if process.is_none_or(|process| !process.replica.watches().has_work()) {
                break;
            }
        }
        Ok(())
    }

    fn poll_replica(&mut self, node_index: usize) -> Verdict {
        let incarnation = self.nodes[node_index].incarnation;
        loop {
            let local = self.nodes[node_index].clock.read(self.ctx.now);
            let Some(process) = self.nodes[node_index].process_mut() else {
                return Ok(());
            };
            let output = process.replica.poll_output(local);
            self.checks.set_clock(node_index, local);
            self.checks
                .observe(self.ctx.now, node_index, &process.replica)?;
            let has_appended_change = self.roster.track(
                &self.ctx,
                &self.nodes,
                &self.network,
                &mut self.coverage,
                node_index,
            );
            if has_appended_change && self.operator.interrupts_change() && self.ctx.is_fault_phase()
            {
                self.injector().interrupt_change(node_index);
            }
            let Some(output) = output else {
                break;
            };
            if self.nodes[node_index]
                .process_mut()
                .is_some_and(Process::crashes_before_effect)
            {
                self.ctx.faults.count(Fault::CRASH_MID_STEP);
                self.coverage.marks.add(Mark::CrashBetweenEffects);
                self.crash_and_restart(node_index);
                return Ok(());
            }
            self.handle_output(node_index, output)?;
            if !self.nodes.is_current_process(node_index, incarnation) {
                return Ok(());
            }
        }
        self.storages
            .retain_applied(&self.ctx, &self.nodes, node_index);
        let snapshots = self.storages.held_snapshots(node_index);
        let (now, process) = (self.ctx.now, self.nodes[node_index].running_mut());
        let (replica, jobs) = (&process.replica, (snapshots, process.reading.len()));
        self.checks.on_idle(now, node_index, replica, jobs)?;
        if self.checks.is_enabled() {
            self.hosts.compare_hashes(now, node_index, replica)?;
            let alarm = &mut self.hosts[node_index].quota_alarm;
            alarm.on_idle(replica.store().live_bytes())?;
            process.check_pending_requests(node_index, &self.ctx.options.config)?;
        }
        process.check_cancelled_requests(node_index)?;
        self.set_timer(node_index);
        self.tasks().maybe_interrupt(node_index);
        self.exit_if_removed(node_index)?;
        self.maybe_stop(node_index)
    }

    /// Ends a process whose graceful shutdown (P10) is complete. It must leave nothing open.
    fn maybe_stop(&mut self, node_index: usize) -> Verdict {
        let process = self.nodes[node_index].process();
        let Some(process) = process.filter(|it| it.is_finished()) else {
            return Ok(());
        };
        // A request that its client has abandoned needs no response.
        let is_open = |caller: &PendingRequest| self.clients.is_awaited(caller.attempt());
        let open = process
            .requests
            .iter()
            .find(|(_, caller)| is_open(caller))
            .map(|(&request, _)| request);
        liveness::check_clean_shutdown(node_index, open, process.watches.keys().next().copied())?;
        let should_transfer = self
            .heal
            .as_ref()
            .is_some_and(|heal| heal.expects_transfer_from(node_index));
        let is_leader = process.replica.raft().is_leader();
        liveness::check_successor_known(node_index, is_leader && should_transfer)?;
        self.crash_and_restart(node_index);
        Ok(())
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "`Output` is non-exhaustive")]
    fn handle_output(&mut self, node_index: usize, mut output: Output) -> Verdict {
        if let Output::WatchUpdate(notification) = &mut output {
            self.load_events(node_index, notification)?;
        }
        self.ctx.log(&[node_index], || {
            trace::log::output_line(node_index, &output)
        });
        self.coverage.on_output(&self.nodes, node_index, &output);
        let (now, replica) = (self.ctx.now, self.nodes.replica(node_index));
        self.checks
            .check_output(now, node_index, &output, replica)?;
        if self.checks.is_enabled() {
            let alarm = &mut self.hosts[node_index].quota_alarm;
            alarm.on_output(&output, replica.store().live_bytes())?;
        }
        let Some(output) = self.route_to_storage(node_index, output)? else {
            return Ok(());
        };
        match output {
            Output::Persist(write) => {
                self.recorder().record_write(node_index, &write);
                self.checks.on_write_submitted(node_index, &write)?;
                self.ctx.trace(trace::PERSIST, node_index, write.seq.0);
                if write.install.is_some() {
                    self.on_install_submitted(node_index);
                }
                let process = self.nodes[node_index].running_mut();
                process.backlog.push_back(LogTask::Append(write));
                self.start_wal_job(node_index)
            }
            Output::TrimLog { below } => {
                self.checks.on_trim_requested(node_index, below);
                let process = self.nodes[node_index].running_mut();
                process.backlog.push_back(LogTask::Trim(below));
                self.start_wal_job(node_index)
            }
            Output::Send {
                to,
                message: PeerMessage::Raft(message),
            } => self.check_and_send(node_index, to, &message),
            Output::Checkpoint(changes) => self.start_checkpoint(node_index, changes),
            Output::ReadHistory { slice } => {
                let incarnation = self.nodes[node_index].incarnation;
                let process = self.nodes[node_index].running_mut();
                process.reading.insert(slice);
                let delay =
                    self.nodes
                        .disk_latency(&mut self.ctx, node_index, LatencyModel::slice_latency);
                self.ctx
                    .schedule(delay, Event::slice_read(node_index, incarnation, slice));
                Ok(())
            }
            Output::Reply { request, result } => {
                let key = (node_index, self.nodes[node_index].incarnation, request);
                if self.operator.transfers.remove(&key) {
                    // Only the checkers need the reply to a leadership transfer.
                    self.checks.cover_if(result.is_err(), Mark::TransferRefused);
                    return Ok(());
                }
                match self.operator.pending.remove(&(node_index, request)) {
                    Some(pending) => self.roster.on_change_response(
                        &mut self.ctx,
                        &mut self.nodes,
                        &mut self.checks,
                        node_index,
                        &pending,
                        &result.and_then(Reply::into_response),
                    ),
                    None => self.on_reply(node_index, request, result),
                }
            }
            Output::Watching { watch, header } => {
                self.checks.streams.on_started(watch, header.revision);
                self.schedule_progress_request(node_index, watch);
                if let Some((client, stream)) = self.nodes.watcher(node_index, watch)
                    && let Some(state) = self.clients[client].streams.get_mut(&stream)
                {
                    state.next.get_or_insert(header.revision.next());
                }
                Ok(())
            }
            Output::Notify { watches, event } => {
                self.ctx
                    .trace(trace::NOTIFY, node_index, event.id.index().0);
                for watch in watches {
                    self.notify(node_index, watch, &event)?;
                }
                Ok(())
            }
            Output::Progress { watch, next } => self.on_progress(node_index, watch, next),
            Output::WatchEnd {
                watch,
                reason,
                resume,
                ..
            } => self.on_watch_end(node_index, watch, reason, resume),
            Output::Fault {
                fault:
                    PeerFault::WrongIdentity | PeerFault::NotAMember | PeerFault::Malformed { .. },
                ..
            } if self.nodes[node_index]
                .running_mut()
                .take_expected_unknown_peer() =>
            {
                Ok(())
            }
            Output::Fault { peer, fault } => {
                // Simulated members follow the protocol, so this is a bug.
                let description =
                    format!("n{node_index} reports a protocol violation by {peer}: {fault}");
                Err(Violation::new("peer-fault", &[node_index], description))
            }
            Output::WatchUpdate(notification) => self.on_v3_update(node_index, &notification),
            Output::Impairment(impairment) => {
                self.checks.on_impairment(node_index, impairment);
                impairment.map_or(Ok(()), |it| self.judge_alarm(node_index, &it))
            }
            Output::Free(_) | Output::FreeViews(_) => Ok(()),
            unknown => unreachable!("the simulator does not carry out {unknown:?}"),
        }
    }

    fn check_and_send(&mut self, from: usize, to: NodeId, message: &Message) -> Verdict {
        let process = self.nodes[from].running_mut();
        if let MessageBody::ReadIndex { nonce, .. } = message.body {
            process.nonce = nonce;
        }
        self.timeline.record_outgoing(from, to, message);
        let (checks, replica) = (&mut self.checks, self.nodes.replica(from));
        // A removed leader has stepped down by now, and may pick any successor.
        if matches!(message.body, MessageBody::TimeoutNow)
            && replica.raft().is_leader()
            && let Some(to) = self.nodes.index_of(to)
        {
            checks.check_transfer(from, to, replica.raft().last())?;
        }
        checks.on_send(from, to, replica, message)?;
        let bytes = encode_message(message);
        self.ctx.trace(trace::SEND, from, xxh3_64(&bytes));
        self.send(from, to, &message.body, bytes.into())
    }

    fn send(&mut self, from: usize, to: NodeId, body: &MessageBody, packet: Packet) -> Verdict {
        let kind = kind_of(body);
        let to = self.nodes.index_of(to).expect("members send to members");
        let replays = self.ctx.faults.counters.of(Fault::MESSAGE_REPLAY);
        let mut arrivals = self
            .network
            .send(self.ctx.now, from, to, kind, &mut self.ctx.faults);
        // Control messages overtake bulk data.
        let lane = if body.is_control() {
            Lane::Control
        } else {
            Lane::Bulk
        };
        let delay = self
            .network
            .transmit(self.ctx.now, (from, to), lane, packet.len());
        if delay != Some(Duration::ZERO) {
            self.ctx.faults.count(Fault::LIMITED_BANDWIDTH);
            arrivals.delay(delay);
        }
        if let Some(heal) = &mut self.heal {
            heal.on_message_sent(packet.len());
        }
        if self.ctx.faults.counters.of(Fault::MESSAGE_REPLAY) > replays {
            self.coverage
                .on_replay(from, to, kind, arrivals.times().last());
        }
        self.recorder()
            .record_send(from, to, kind, &packet, arrivals.times().is_empty());
        for &at in arrivals.times() {
            let (packet, sent) = (packet.clone(), self.ctx.now);
            self.ctx.queue.push(
                at,
                Event::Deliver {
                    to,
                    from,
                    kind,
                    packet,
                    sent,
                },
            );
        }
        if let Some(bit_choice) = arrivals.spoiled {
            let is_refused = decode_message(&with_a_bit_flipped(&packet, bit_choice)).is_err();
            integrity::check_corrupt_message(from, to, is_refused)?;
        }
        if arrivals.noticed {
            let delay = Duration::from_millis(5);
            self.ctx.schedule(delay, Event::peer_unreachable(from, to));
        }
        Ok(())
    }

    pub(in crate::world) fn set_timer(&mut self, node_index: usize) {
        let now = self.ctx.now;
        let node = &mut self.nodes[node_index];
        let Some(process) = node.process() else {
            return;
        };
        let Some(deadline) = process.replica.deadline() else {
            return;
        };
        // Not before the last poll's CPU time ends. This also keeps virtual time moving if a coarse
        // clock gives a deadline equal to now.
        let idle_at = now + self.cpus.busy_time(node_index, process.replica.work_done());
        let at = node.clock.true_time_of(deadline).max(idle_at);
        if let Some(number_in_process) = node.running_mut().set_timer(now, at) {
            // With the incarnation in its high bits, the number is unique across restarts.
            let number = (node.incarnation << 32) | number_in_process;
            let fires_at = self.delay_timer(node_index, number, at)
                + self.injector().step_delay(node_index, number);
            self.ctx
                .queue
                .push(fires_at, Event::timer(node_index, number));
        }
    }

    pub(crate) fn reset_timer(&mut self, node_index: usize) {
        if let Some(process) = self.nodes[node_index].process_mut() {
            process.clear_timer();
        }
        self.set_timer(node_index);
    }

    /// The time at which timer `number` fires, which may be later than `due` (C7).
    fn delay_timer(&mut self, node_index: usize, number: u64, due: Time) -> Time {
        if !self.ctx.faults.is_enabled(Fault::LATE_TIMER) {
            return due;
        }
        let mut draw = self.ctx.draw_at(Purpose::Timer, node_index, number);
        let site = (Place::Node(node_index), number);
        if !self.ctx.injects(Fault::LATE_TIMER, 20, site, &mut draw) {
            return due;
        }
        let timeout_max = nanos(self.ctx.timeout_max());
        let late = due + Duration::from_nanos(draw.skewed(timeout_max / 8).min(2 * timeout_max));
        self.watchdog.on_late_timer(node_index, late);
        late
    }

    /// Fires a timer, unless a later one has replaced it.
    pub(in crate::world) fn on_timer(&mut self, node_index: usize, number: u64) -> Verdict {
        let incarnation = self.nodes[node_index].incarnation;
        let Some(process) = self.nodes[node_index].process_mut() else {
            return Ok(());
        };
        if (incarnation << 32) | process.timer_number() != number {
            return Ok(());
        }
        process.clear_timer();
        self.step_replica(node_index, Input::Deadline)
    }

    pub(in crate::world) fn on_snapshot_result(
        &mut self,
        node_index: usize,
        peer: usize,
        last: LogId,
        delivered: bool,
    ) -> Verdict {
        let input = Input::SnapshotSent {
            to: self.nodes[peer].id,
            last,
            delivered,
        };
        self.step_replica(node_index, input)
    }
}

impl Process {
    fn check_pending_requests(&self, node_index: usize, config: &Config) -> Verdict {
        let writes = self.requests.values().filter(|it| it.is_write()).count();
        let reads = self.pending_reads();
        queues::check_pending_requests(node_index, (writes, reads), config)?;
        if self.replica.store().is_mid_entry() || self.replica.has_deferred_reads() {
            return Ok(());
        }
        let v2_index = self.replica.store().revision();
        for caller in self.requests.values() {
            if let Invocation::Read(query) = caller.attempt().request()
                && let Consistency::Local { at_least } = query.consistency
            {
                liveness::check_local_read(node_index, at_least, v2_index)?;
            }
        }
        Ok(())
    }

    fn check_cancelled_requests(&mut self, node_index: usize) -> Verdict {
        let mut cancelled = std::mem::take(&mut self.cancelled).into_iter();
        let open = cancelled.find(|request| self.requests.contains_key(request));
        liveness::check_cancel_answered(node_index, open)
    }
}

fn with_a_bit_flipped(packet: &[u8], bit_choice: u64) -> Vec<u8> {
    let mut bytes = packet.to_vec();
    let position = usize::try_from(bit_choice >> 3).unwrap_or(0) % bytes.len().max(1);
    if let Some(byte) = bytes.get_mut(position) {
        *byte ^= 1 << (bit_choice & 7);
    }
    bytes
}
