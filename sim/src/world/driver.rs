//! Feeds inputs to replicas and carries out their outputs.

use std::time::Duration;

use quorate_core::codec::{decode_message, encode_message};
use quorate_core::protocol::PeerMessage;
use quorate_core::raft::MessageBody;
use quorate_core::replica::{Input, Output, Reply};
use quorate_core::store::Consistency;
use quorate_core::{NodeId, PeerFault, Term};
use xxhash_rust::xxh3::xxh3_64;

use super::World;
use super::coverage::CoverageTracker;
use crate::check::linearizability::Invocation;
use crate::check::reclaim::AlarmEvent;
use crate::check::{Verdict, Violation, integrity, liveness, queues, quota};
use crate::env::bandwidth::Lane;
use crate::env::clock::{Time, nanos};
use crate::env::disk::LatencyModel;
use crate::env::network::{Packet, TIMEOUT_NOW, kind_of};
use crate::faults::kind::Fault;
use crate::faults::schedule::Place;
use crate::rng::Purpose;
use crate::trace;
use crate::trace::coverage::Mark;
use crate::world::event::Event;
use crate::world::heal::Heal;
use crate::world::node::{Caller, LogTask, ProcessState};

/// The most turns that a replica gets to find the history that a watch needs.
const SCANS_MAX: usize = 10;
/// The time that a unit of counted work takes.
const WORK_UNIT_NANOS: u64 = 200;

impl World {
    pub(super) fn deliver(
        &mut self,
        to: usize,
        from: usize,
        kind: u8,
        packet: &Packet,
        sent: Time,
    ) -> Verdict {
        self.see_delivery(from, to, kind, packet, sent);
        let is_lost = self.network.was_reset(from, to, sent)
            || self.network.cut(self.now, from, to, kind).is_some();
        if is_lost || self.heal.as_ref().is_some_and(|heal| heal.loses(sent)) {
            return Ok(());
        }
        // A leadership transfer from the fault phase (M8) must not depose the new leader.
        if kind == TIMEOUT_NOW && self.heal.as_mut().is_some_and(Heal::loses_lead) {
            return Ok(());
        }
        let message = match decode_message(packet) {
            Ok(message) => message,
            Err(error) => {
                let description = format!("cannot decode a message from n{from} to n{to}: {error}");
                return Err(Violation::new("codec", &[from, to], description));
            }
        };
        if self.refuse_removed(from, to)? || !self.admits(from, to, &message.body)? {
            return Ok(());
        }
        self.allow_activation(to);
        let from_id = self.nodes[from].id;
        let local = self.nodes[to].clock.read(self.now);
        self.checks.set_clock(to, local);
        let Some(process) = self.nodes[to].process_mut() else {
            return Ok(());
        };
        let description = || format!("n{to} < n{from} @{} {:?}", message.term, message.body);
        self.log
            .line(self.now, self.trace.steps(), &[to, from], description);
        self.watchdog.hears(self.now, to, from);
        let replica = &process.replica;
        let before = if replica.membership().is_removed(from_id) {
            // M7: a removed member has no influence, even with a higher term.
            let is_notice = matches!(message.body, MessageBody::Membership(_));
            (
                Term::ZERO,
                self.checks.strange(local, replica).filter(|_| !is_notice),
            )
        } else {
            self.checks.hears(self.now, to, from_id, &message, replica);
            self.checks
                .before_message(self.now, to, from_id, &message, replica);
            self.checks.before(local, replica, &message)
        };
        let heard = CoverageTracker::hears(from_id, &message, &process.replica);
        process.replica.handle_input(
            local,
            Input::Receive {
                from: from_id,
                message: message.into(),
            },
        );
        let raft = process.replica.raft();
        self.marking.heard(self.now, (from, to), heard, raft);
        self.checks.after(to, before, &process.replica)?;
        self.take_turn(to)
    }

    /// Feeds `input` to a replica, and polls it now or soon.
    pub(crate) fn input(&mut self, node_index: usize, input: Input) -> Verdict {
        self.absorb(node_index, input);
        self.take_turn(node_index)
    }

    pub(super) fn absorb(&mut self, node_index: usize, input: Input) {
        self.allow_activation(node_index);
        let local = self.nodes[node_index].clock.read(self.now);
        let Some(process) = self.nodes[node_index].process_mut() else {
            return;
        };
        self.log
            .line(self.now, self.trace.steps(), &[node_index], || {
                trace::log::input_line(node_index, &input)
            });
        self.checks
            .before_input(self.now, node_index, &input, &process.replica);
        process.replica.handle_input(local, input);
    }

    pub(super) fn take_turn(&mut self, node_index: usize) -> Verdict {
        let mut turn = self.options.turn;
        if self.is_last_slow && node_index == self.options.members - 1 {
            turn += Duration::from_micros(self.fates.dials.scale(Fault::P6, 20_000));
        }
        let (is_awake, incarnation) = (
            self.is_awake(node_index),
            self.nodes[node_index].incarnation,
        );
        self.checks
            .set_clock(node_index, self.nodes[node_index].clock.read(self.now));
        let Some(process) = self.nodes[node_index].process_mut() else {
            return Ok(());
        };
        self.checks
            .observe(self.now, node_index, &process.replica)?;
        // A paused node is polled when its pause ends.
        if turn.is_zero() && is_awake {
            return self.turn(node_index);
        }
        if !process.turn_pending {
            process.turn_pending = true;
            self.queue.push(
                self.now + turn,
                Event::Turn {
                    seat: node_index,
                    incarnation,
                },
            );
        }
        Ok(())
    }

    pub(super) fn turn_of(&mut self, node_index: usize, incarnation: u64) -> Verdict {
        if !self.is(node_index, incarnation) {
            return Ok(());
        }
        if let Some(process) = self.nodes[node_index].process_mut() {
            process.turn_pending = false;
        }
        self.turn(node_index)
    }

    /// Polls a replica until it has found the history that a new watch needs.
    pub(super) fn scan_history(&mut self, node_index: usize) -> Verdict {
        for _ in 0..SCANS_MAX {
            self.turn(node_index)?;
            let process = self.nodes[node_index].process();
            if process.is_none_or(|process| !process.replica.watches().has_work()) {
                break;
            }
        }
        Ok(())
    }

    /// Polls a replica until there is nothing left to do.
    fn turn(&mut self, node_index: usize) -> Verdict {
        let incarnation = self.nodes[node_index].incarnation;
        loop {
            let local = self.nodes[node_index].clock.read(self.now);
            let Some(process) = self.nodes[node_index].process_mut() else {
                return Ok(());
            };
            let output = process.replica.poll_output(local);
            self.checks.set_clock(node_index, local);
            self.checks
                .observe(self.now, node_index, &process.replica)?;
            self.track_membership(node_index);
            let Some(output) = output else {
                break;
            };
            if let Some(fuse) = self.nodes[node_index]
                .process_mut()
                .and_then(|it| it.fuse.as_mut())
            {
                if *fuse == 0 {
                    self.fates.count(Fault::P2);
                    self.marking.marks.add(Mark::CrashBetweenEffects);
                    self.crash_for_a_while(node_index);
                    return Ok(());
                }
                *fuse -= 1;
            }
            self.output(node_index, output)?;
            if !self.is(node_index, incarnation) {
                return Ok(());
            }
        }
        if let Some(process) = self.nodes[node_index].process() {
            let jobs = (process.received.len(), process.reading.len());
            self.checks
                .rests(self.now, node_index, &process.replica, jobs)?;
        }
        self.update_alarm(node_index, None)?;
        self.compare_hashes(node_index)?;
        self.set_alarm(node_index);
        self.check_pending_requests(node_index)?;
        self.cancelled_are_answered(node_index)?;
        self.exit_if_removed(node_index)?;
        self.maybe_stop(node_index)
    }

    /// Checks the limits on pending requests, and that local reads are served as soon as possible.
    fn check_pending_requests(&self, node_index: usize) -> Verdict {
        let Some(process) = self.nodes[node_index]
            .process()
            .filter(|_| self.checks.are_on())
        else {
            return Ok(());
        };
        let writes = process.requests.values().filter(|it| it.handed.is_some());
        let writes = writes.count();
        let reads = process.pending_reads();
        queues::waiting(node_index, (writes, reads), &self.options.config)?;
        if process.replica.store().is_mid_entry() || process.replica.has_deferred_reads() {
            return Ok(());
        }
        let has = process.replica.store().revision();
        for caller in process.requests.values() {
            if let Invocation::Read(query) = &caller.letter.asked
                && let Consistency::Local { at_least } = query.consistency
            {
                liveness::read_here(node_index, at_least, has)?;
            }
        }
        Ok(())
    }

    /// Checks that cancelled requests got an immediate response.
    fn cancelled_are_answered(&mut self, node_index: usize) -> Verdict {
        let Some(process) = self.nodes[node_index].process_mut() else {
            return Ok(());
        };
        let cancelled = std::mem::take(&mut process.cancelled);
        let mut cancelled = cancelled.into_iter();
        let open = cancelled.find(|request| process.requests.contains_key(request));
        liveness::told_at_once(node_index, open)
    }

    /// Ends a process whose graceful shutdown (P10) is complete, and checks that it left nothing
    /// open.
    fn maybe_stop(&mut self, node_index: usize) -> Verdict {
        let Some(process) = self.nodes[node_index].process() else {
            return Ok(());
        };
        if !process.is_finished() {
            return Ok(());
        }
        // A request that its client has abandoned needs no response.
        let is_open = |caller: &Caller| self.awaits(&caller.letter);
        let open = process.requests.iter().find(|(_, caller)| is_open(caller));
        let open = open.map(|(&request, _)| request);
        liveness::leaves(node_index, open, process.watches.keys().next().copied())?;
        let hands_over = self
            .heal
            .as_ref()
            .is_some_and(|heal| heal.hands_over(node_index));
        let leads = process.replica.raft().is_leader();
        liveness::leaves_behind(node_index, leads && hands_over)?;
        self.crash_for_a_while(node_index);
        Ok(())
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "`Output` is non-exhaustive")]
    fn output(&mut self, node_index: usize, output: Output) -> Verdict {
        let step = self.trace.steps();
        self.log.line(self.now, step, &[node_index], || {
            trace::log::output_line(node_index, &output)
        });
        self.mark_output(node_index, &output);
        if let Some(process) = self.nodes[node_index].process() {
            self.checks
                .check_output(self.now, node_index, &output, &process.replica)?;
        }
        match output {
            Output::Persist(write) => {
                self.see_write(node_index, &write);
                self.checks.persists(node_index, &write)?;
                self.trace
                    .event(self.now, trace::PERSISTS, node_index as u64, write.seq.0);
                if let Some(last) = write.install {
                    return self.install(node_index, last, write);
                }
                if let Some(process) = self.nodes[node_index].process_mut() {
                    process.backlog.push_back(LogTask::Append(write));
                }
                self.kick_log(node_index)
            }
            Output::TrimLog { below } => {
                self.checks.trims(node_index, below);
                if let Some(process) = self.nodes[node_index].process_mut() {
                    process.backlog.push_back(LogTask::Trim(below));
                }
                self.kick_log(node_index)
            }
            Output::Send {
                to,
                message: PeerMessage::Raft(message),
            } => {
                if let Some(process) = self.nodes[node_index].process_mut()
                    && let MessageBody::ReadIndex { nonce, .. } = message.body
                {
                    process.nonce = nonce;
                }
                if let Some(process) = self.nodes[node_index].process() {
                    self.scene.leaves(node_index, to, &message);
                    // A removed leader has already stepped down, so any successor will do.
                    if matches!(message.body, MessageBody::TimeoutNow)
                        && process.replica.raft().is_leader()
                        && let Some(to) = self.node_index_of(to)
                    {
                        let last = process.replica.raft().last();
                        self.checks.hands_over(node_index, to, last)?;
                    }
                    self.checks
                        .sends(self.now, node_index, to, &process.replica, &message)?;
                }
                let bytes = encode_message(&message);
                self.checks.sent(node_index, &message.body, bytes.len())?;
                self.trace
                    .event(self.now, trace::SENDS, node_index as u64, xxh3_64(&bytes));
                self.send(node_index, to, &message.body, bytes.into())
            }
            Output::Checkpoint(changes) => self.checkpoint(node_index, changes),
            Output::SendSnapshot { to } => {
                if let Some(process) = self.nodes[node_index].process() {
                    let term = process.replica.raft().hard_state().term;
                    self.checks.wants_snapshot(self.now, node_index, to, term)?;
                }
                self.send_snapshot(node_index, to)
            }
            Output::DropSnapshot { last } => self.drop_snapshot(node_index, last),
            Output::ReadHistory { slice } => {
                let incarnation = self.nodes[node_index].incarnation;
                if let Some(process) = self.nodes[node_index].process_mut() {
                    process.reading.insert(slice);
                }
                let at = self.now + self.disk_latency(node_index, LatencyModel::slice_latency);
                self.queue.push(
                    at,
                    Event::SliceRead {
                        seat: node_index,
                        incarnation,
                        slice,
                    },
                );
                Ok(())
            }
            Output::Reply { request, result } => {
                if self.transfer_completed(node_index, request, result.is_err()) {
                    return Ok(());
                }
                if result.as_ref().is_err_and(quota::is_quota_error) {
                    self.update_alarm(node_index, Some(AlarmEvent::Refusal))?;
                }
                match self.operator.pending.remove(&(node_index, request)) {
                    Some((change, _)) => self.change_completed(
                        node_index,
                        &change,
                        &result.map(Reply::into_response),
                    ),
                    None => self.reply(node_index, request, result),
                }
            }
            Output::Watching { watch, header } => {
                self.checks.streams.begins(watch, header.revision);
                self.plan_mark(node_index, watch);
                if let Some((client, stream)) = self.watcher(node_index, watch)
                    && let Some(state) = self.clients[client].streams.get_mut(&stream)
                {
                    state.next.get_or_insert(header.revision.next());
                }
                Ok(())
            }
            Output::Notify { watches, event } => {
                self.trace.event(
                    self.now,
                    trace::NOTIFIES,
                    node_index as u64,
                    event.id.index().0,
                );
                for watch in watches {
                    self.notify(node_index, watch, &event)?;
                }
                Ok(())
            }
            Output::Progress { watch, next } => self.mark(node_index, watch, next),
            Output::WatchEnd {
                watch,
                reason,
                resume,
                ..
            } => self.watch_ends(node_index, watch, reason, resume),
            Output::Fault {
                fault:
                    PeerFault::WrongIdentity | PeerFault::NotAMember | PeerFault::Malformed { .. },
                ..
            } if self.expects_unknown_peers(node_index) => Ok(()),
            Output::Fault { peer, fault } => {
                // All peers here are honest.
                let description =
                    format!("n{node_index} reports a protocol violation by {peer}: {fault}");
                Err(Violation::new("peer-fault", &[node_index], description))
            }
            Output::WatchUpdate(notification) => self.on_v3_update(node_index, &notification),
            Output::Impairment(impairment) => {
                self.checks.steps_aside(node_index, impairment);
                Ok(())
            }
            Output::Free(_) => Ok(()),
            Output::PurgeLog { index, below } => self.purge_log(node_index, index, below),
            Output::PurgeTables { index } => self.purge_tables(node_index, index),
            unknown => unreachable!("the simulator does not carry out {unknown:?}"),
        }
    }

    fn send(&mut self, from: usize, to: NodeId, body: &MessageBody, packet: Packet) -> Verdict {
        let kind = kind_of(body);
        let to = self.node_index_of(to).expect("members send to members");
        let replays = self.fates.counters.of(Fault::N4);
        let mut arrivals = self.network.send(self.now, from, to, kind, &mut self.fates);
        // The old version sends everything on one stream.
        let has_lanes = !self.versions[from].is_old() && !self.versions[to].is_old();
        let lane = match has_lanes && body.is_control() {
            true => Lane::Control,
            false => Lane::Bulk,
        };
        let delay = self
            .network
            .transmit(self.now, (from, to), lane, packet.len());
        if delay != Some(Duration::ZERO) {
            self.fates.count(Fault::N15);
            arrivals.delay(delay);
        }
        if let Some(heal) = &mut self.heal {
            heal.sent(packet.len());
        }
        if self.fates.counters.of(Fault::N4) > replays {
            self.marking
                .replays(from, to, kind, arrivals.times().last());
        }
        self.see_sent(from, to, kind, &packet, arrivals.times().is_empty());
        for &at in arrivals.times() {
            let (packet, sent) = (packet.clone(), self.now);
            self.queue.push(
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
        if let Some(how) = arrivals.spoiled {
            let is_refused = decode_message(&with_a_bit_flipped(&packet, how)).is_err();
            integrity::message(from, to, is_refused)?;
        }
        if arrivals.noticed {
            let at = self.now + Duration::from_millis(5);
            self.queue.push(
                at,
                Event::GaveUp {
                    seat: from,
                    peer: to,
                },
            );
        }
        Ok(())
    }

    pub(super) fn set_alarm(&mut self, node_index: usize) {
        let now = self.now;
        let node = &mut self.nodes[node_index];
        let ProcessState::Up(process) = &mut node.life else {
            return;
        };
        let Some(deadline) = process.replica.deadline() else {
            return;
        };
        // Anything already due ran in the last poll, and the next step begins once its work is
        // done. A coarse clock can give a deadline equal to now.
        let done = process.replica.work_done();
        let work = done.saturating_sub(self.work_done.insert(node_index, done).unwrap_or(0));
        let idle_at = Time(now.0 + 1_000 + work * WORK_UNIT_NANOS);
        let at = node.clock.when(deadline).max(idle_at);
        let (set, number) = &mut process.alarm;
        if set.is_none_or(|set| set <= now || at < set) {
            *number += 1;
            *set = Some(at);
            let number = (node.incarnation << 32) | *number;
            let at = self.oversleep(node_index, number, at) + self.step_delay(node_index, number);
            self.queue.push(
                at,
                Event::Alarm {
                    seat: node_index,
                    number,
                },
            );
        }
    }

    /// Recomputes the timer, after a change to the node's clock.
    pub(crate) fn reset_alarm(&mut self, node_index: usize) {
        if let Some(process) = self.nodes[node_index].process_mut() {
            process.alarm.0 = None;
        }
        self.set_alarm(node_index);
    }

    /// The time at which timer `number` fires, which may be later than `due` (C7).
    fn oversleep(&mut self, node_index: usize, number: u64, due: Time) -> Time {
        if !self.fates.dials.on(Fault::C7) {
            return due;
        }
        let mut draw = self.seed.draw(Purpose::Alarm, node_index as u64, number);
        let is_late = draw.percent(self.fates.dials.scale(Fault::C7, 20));
        if !self
            .fates
            .strikes(Fault::C7, Place::Node(node_index), number, is_late)
        {
            return due;
        }
        let unit = nanos(self.options.unit());
        let late = due + Duration::from_nanos(draw.skewed(unit / 8).min(2 * unit));
        self.watchdog.oversleeps(node_index, late);
        late
    }

    pub(super) fn alarm(&mut self, node_index: usize, number: u64) -> Verdict {
        let incarnation = self.nodes[node_index].incarnation;
        let Some(process) = self.nodes[node_index].process_mut() else {
            return Ok(());
        };
        if (incarnation << 32) | process.alarm.1 != number {
            return Ok(());
        }
        process.alarm.0 = None;
        self.input(node_index, Input::Deadline)
    }
}

/// Corrupts a frame by flipping one bit (N13).
fn with_a_bit_flipped(packet: &[u8], how: u64) -> Vec<u8> {
    let mut bytes = packet.to_vec();
    let position = usize::try_from(how >> 3).unwrap_or(0) % bytes.len().max(1);
    if let Some(byte) = bytes.get_mut(position) {
        *byte ^= 1 << (how & 7);
    }
    bytes
}
