//! Records a run on its [timeline](crate::trace::timeline), if a diagram was requested.

use std::time::Duration;

use quorate_core::codec::{decode_message, encode_message};
use quorate_core::raft::{AppendOutcome, MessageBody, Role};
use quorate_core::store::{Event as StoreEvent, Response};
use quorate_core::{LogId, NodeId, RequestError, WatchId, Write};

use crate::env::clock::Time;
use crate::env::file_system::Fullness;
use crate::env::network::{Cut, Network, Packet, kind_of};
use crate::faults::kind::{Counters, Fault, Shown, kinds};
use crate::trace::event::Event;
use crate::trace::labels;
use crate::trace::timeline::{
    ActiveFault, HEARTBEAT, Job, MESSAGE_KINDS, Message, Outcome, Part, Progress, Recording, Sign,
    Standing, Timeline, Try,
};
use crate::workload::client::AttemptId;
use crate::world::clients::Clients;
use crate::world::clients::requests::Failure;
use crate::world::cluster::transfers::Transfers;
use crate::world::event_loop::agenda::{EventQueue, Scheduled};
use crate::world::event_loop::context::Context;
use crate::world::heal::Heal;
use crate::world::member::node::{Node, ProcessState};
use crate::world::member::nodes::Nodes;
use crate::world::storage::Storages;

const NO_ENTRIES: (u64, u64) = (0, 0);

pub(in crate::world) struct Recorder<'a> {
    pub(in crate::world) ctx: &'a Context,
    pub(in crate::world) timeline: &'a mut Timeline,
    pub(in crate::world) nodes: &'a Nodes,
    pub(in crate::world) network: &'a Network,
    pub(in crate::world) clients: &'a Clients,
    pub(in crate::world) storages: &'a Storages,
    pub(in crate::world) transfers: &'a Transfers,
    pub(in crate::world) heal: &'a Option<Heal>,
}

impl Recorder<'_> {
    pub(in crate::world) fn record_states(&mut self) {
        if !self.timeline.is_on() {
            return;
        }
        let (active_faults, transfers) = (self.active_faults(), self.transfers.describe());
        let node_index_of = |id| self.nodes.index_of(id);
        let Timeline::On(recording) = self.timeline else {
            return;
        };
        let before = std::mem::replace(&mut recording.counters, self.ctx.faults.counters.clone());
        for (node_index, node) in self.nodes.iter().enumerate() {
            let cause = || crash_causes(&before, &self.ctx.faults.counters);
            recording.record_role(node_index, role_of(node, node_index_of), cause);
            record_log_indexes(recording, node_index, node);
            let storing = self.storages.snapshot_in_build(node_index);
            record_disk_jobs(recording, node_index, node, storing.map(|(_, last)| last));
        }
        if self.heal.is_some() && !recording.is_healing {
            recording.is_healing = true;
            recording.record_point_event(Sign::Heal, None, "heal phase begins".to_owned());
        }
        recording.set_active_faults(active_faults);
        recording.set_transfers(transfers);
    }

    /// Records the message that a checker has rejected, which the diagram would otherwise lack.
    fn record_unsent_message(&mut self) {
        let Some(recording) = self.timeline.recording() else {
            return;
        };
        let Some((from, to, unsent)) = recording.outgoing.take() else {
            return;
        };
        let (kind, packet) = (kind_of(&unsent.body), encode_message(&unsent).into());
        if let Some(to) = self.nodes.index_of(to)
            && let Some(message) = message_item(from, to, kind, &packet, recording.now)
        {
            recording.record_message(Message {
                step: recording.step,
                fate: "about to be sent".to_owned(),
                ..message
            });
        }
    }

    fn active_faults(&self) -> Vec<ActiveFault> {
        const UNKNOWN_END: Time = Time(u64::MAX);
        // `since` only tells overlapping faults of one kind apart.
        const NO_START: Time = Time(0);
        let mut active = Vec::new();
        for (node_index, node) in self.nodes.iter().enumerate() {
            let mut add = |fault, since, until, text: &str| {
                active.push(ActiveFault {
                    fault,
                    node_index,
                    since,
                    until,
                    text: text.to_owned(),
                })
            };
            if node.paused_until > self.ctx.now {
                let (fault, text) = if node.clock.is_suspended(self.ctx.now) {
                    (Fault::SUSPEND, "the machine is suspended, with its clock")
                } else {
                    (Fault::PAUSE, "the process is paused")
                };
                add(fault, NO_START, node.paused_until, text);
            }
            if self.storages[node_index].files.fullness() != Fullness::None {
                add(Fault::FULL_DISK, NO_START, UNKNOWN_END, "the disk is full");
            }
            if node.is_impaired() {
                // All corruption is drawn as bit rot. The preceding crash names the actual fault.
                let text = "corrupt log: cannot vote until repaired";
                add(Fault::BIT_ROT, NO_START, UNKNOWN_END, text);
            }
            if let Some(until) = self.network.stalled_until(node_index, self.ctx.now) {
                add(Fault::LINK_STALL, NO_START, until, "its links are stalled");
            }
            for cut in self.network.cuts(self.ctx.now) {
                if let Some(text) = describe_cut(cut, node_index, self.nodes.len()) {
                    add(cut.fault, cut.since, cut.until, &text);
                }
            }
        }
        active
    }

    /// Records a packet only if it `is_lost` at once. The others are recorded when they arrive.
    pub(in crate::world) fn record_send(
        &mut self,
        from: usize,
        to: usize,
        kind: u8,
        packet: &Packet,
        is_lost: bool,
    ) {
        let Some(recording) = self.timeline.recording() else {
            return;
        };
        // The message passed the checks, so `record_unsent_message` must not record it.
        recording.outgoing = None;
        if !is_lost {
            return;
        }
        let cut = self.network.blocking_fault(self.ctx.now, from, to, kind);
        // The network does not say why it dropped the packet, so infer that from its counter.
        let overflows_now = self.ctx.faults.counters.of(Fault::QUEUE_OVERFLOW);
        let overflows_before = std::mem::replace(&mut recording.overflows, overflows_now);
        let cause = if overflows_before < overflows_now {
            Fault::QUEUE_OVERFLOW
        } else {
            Fault::MESSAGE_LOSS
        };
        if let Some(message) = message_item(from, to, kind, packet, self.ctx.now) {
            recording.record_message(Message {
                step: recording.step,
                fate: cut.unwrap_or(cause).to_string(),
                ..message
            });
        }
    }

    pub(in crate::world) fn record_delivery(
        &mut self,
        from: usize,
        to: usize,
        kind: u8,
        packet: &Packet,
        sent: Time,
    ) {
        if !self.timeline.is_on() {
            return;
        }
        let cut = self.network.blocking_fault(self.ctx.now, from, to, kind);
        let loss_reason = if self.network.was_reset(from, to, sent) {
            Fault::CONNECTION_RESET.to_string()
        } else if let Some(fault) = cut {
            fault.to_string()
        } else if self
            .heal
            .as_ref()
            .is_some_and(|heal| heal.drops_old_message(sent))
        {
            "sent before the heal phase".to_owned()
        } else if self.nodes[to].process().is_none() {
            "the node is down".to_owned()
        } else {
            String::new()
        };
        if let Some(recording) = self.timeline.recording()
            && let Some(message) = message_item(from, to, kind, packet, sent)
        {
            recording.record_message(Message {
                arrived: Some(recording.now),
                step: recording.step,
                fate: loss_reason,
                ..message
            });
        }
    }

    pub(in crate::world) fn record_write(&mut self, node_index: usize, write: &Write) {
        let vote = write.hard_state.vote.and_then(|id| self.nodes.index_of(id));
        let Some(recording) = self.timeline.recording() else {
            return;
        };
        let mut text = format!("{} term {}", write.seq, write.hard_state.term);
        if let Some(vote) = vote {
            text += &format!(" vote n{vote}");
        }
        if let Some(last) = write.install {
            text += &format!(" log reset after {last}");
        }
        let mut indexes = NO_ENTRIES;
        if let (Some(first), Some(last)) = (write.entries.first(), write.entries.last()) {
            text += &format!(" entries {} to {}", first.id, last.id);
            indexes = (first.id.index.0 - 1, last.id.index.0);
        }
        for entry in &*write.entries {
            let label = || labels::entry(entry);
            recording.entries.entry(entry.id).or_insert_with(label);
        }
        recording.start_job(node_index, Job::Log, write.seq.0, text, indexes);
    }

    pub(in crate::world) fn record_durable(&mut self, node_index: usize, writes: &[Write]) {
        if let (Some(recording), Some(last)) = (self.timeline.recording(), writes.last()) {
            let is_durable = true;
            recording.finish_jobs(node_index, Job::Log, last.seq.0, is_durable);
        }
    }

    pub(in crate::world) fn record_injection(&mut self, fault: Fault, node_index: usize) {
        let is_instant = fault.kind().shown == Shown::AtOnce;
        if let Some(recording) = self.timeline.recording().filter(|_| is_instant) {
            let description = fault.kind().what;
            recording.record_point_event(
                Sign::Strike,
                Some(node_index),
                format!("{fault} {description}"),
            );
        }
    }

    pub(in crate::world) fn record_install(&mut self, node_index: usize, last: LogId) {
        if let Some(recording) = self.timeline.recording() {
            recording.record_point_event(
                Sign::Installed,
                Some(node_index),
                format!("snapshot of {last} installed"),
            );
        }
    }

    pub(in crate::world) fn record_request(&mut self, client: usize, after: Duration) {
        let at = self.ctx.now + after;
        let (Some(recording), Some(pending)) =
            (self.timeline.recording(), &self.clients[client].pending)
        else {
            return;
        };
        recording.record_operation(client, pending.operation, || {
            labels::request(pending.request())
        });
        if let Some(operation) = recording.operation(pending.operation) {
            operation.outcome = Outcome::Open;
            operation.tries.push(Try {
                node_index: pending.node_index(),
                asked: at,
                arrived: None,
                answered: None,
                ended: None,
                text: String::new(),
            });
        }
    }

    pub(in crate::world) fn record_arrival(&mut self, node_index: usize, id: AttemptId) {
        let (now, is_up) = (self.ctx.now, self.nodes[node_index].process().is_some());
        if let Some(recording) = self.timeline.recording()
            && let Some(attempt) = recording.attempt(id.operation, id.number)
        {
            attempt.arrived.get_or_insert(now);
            if !is_up {
                attempt.ended = Some(now);
                "the node is down".clone_into(&mut attempt.text);
            }
        }
    }

    pub(in crate::world) fn record_reply(&mut self, id: AttemptId) {
        let now = self.ctx.now;
        if let Some(recording) = self.timeline.recording()
            && let Some(attempt) = recording.attempt(id.operation, id.number)
        {
            attempt.answered.get_or_insert(now);
        }
    }

    pub(in crate::world) fn record_response(
        &mut self,
        id: AttemptId,
        result: &Result<Response, RequestError>,
    ) {
        let now = self.ctx.now;
        let Some(recording) = self.timeline.recording() else {
            return;
        };
        let (text, produced_at_entry) = labels::response(result);
        if let Some(attempt) = recording.attempt(id.operation, id.number) {
            (attempt.ended, attempt.text) = (Some(now), text.clone());
        }
        if let Some(operation) = recording.operation(id.operation) {
            operation.unsure |= matches!(result, Err(RequestError::Dropped));
            // Only an error from the store is definite. Any other covers just this attempt.
            operation.outcome = match result {
                Ok(_) => Outcome::Done,
                Err(RequestError::Store { .. }) => Outcome::Refused,
                Err(_) if operation.unsure => Outcome::Unknown,
                Err(_) => Outcome::Refused,
            };
            (operation.answer, operation.at) = (text, produced_at_entry);
        }
    }

    pub(in crate::world) fn record_failure(&mut self, id: AttemptId, failure: Failure) {
        let now = self.ctx.now;
        let Some(recording) = self.timeline.recording() else {
            return;
        };
        let text = match failure {
            Failure::Timeout => "timed out",
            Failure::ConnectionLost => "the connection broke",
        };
        if let Some(attempt) = recording.attempt(id.operation, id.number) {
            (attempt.ended, attempt.text) = (Some(now), text.to_owned());
        }
        if let Some(operation) = recording.operation(id.operation) {
            operation.unsure = true;
            operation.outcome = Outcome::Unknown;
            text.clone_into(&mut operation.answer);
        }
    }

    pub(in crate::world) fn record_operation_end(&mut self, operation: u64) {
        let now = self.ctx.now;
        let recording = self.timeline.recording();
        if let Some(operation) = recording.and_then(|recording| recording.operation(operation)) {
            operation.over = Some(now);
        }
    }

    pub(in crate::world) fn record_event(
        &mut self,
        node_index: usize,
        watch: WatchId,
        event: &StoreEvent,
    ) {
        let v2_index = event.id.index().0;
        self.record_notification(node_index, watch, v2_index, || labels::event(event));
    }

    pub(in crate::world) fn record_watch(
        &mut self,
        node_index: usize,
        watch: WatchId,
        text: impl FnOnce() -> String,
    ) {
        const NO_EVENT_INDEX: u64 = 0;
        self.record_notification(node_index, watch, NO_EVENT_INDEX, text);
    }

    fn record_notification(
        &mut self,
        node_index: usize,
        watch: WatchId,
        v2_index: u64,
        text: impl FnOnce() -> String,
    ) {
        let watcher = self.nodes.watcher(node_index, watch);
        if let (Some(recording), Some((client, _))) = (self.timeline.recording(), watcher) {
            recording.record_notification(client, node_index, text(), v2_index);
        }
    }

    pub(in crate::world) fn finish(&mut self, mut queue: EventQueue) {
        self.record_states();
        self.record_unsent_message();
        while let Some(recording) = self.timeline.recording() {
            let Some((at, event)) = queue.pop() else {
                recording.finish();
                return;
            };
            if let Scheduled::Event(Event::Deliver {
                to,
                from,
                kind,
                packet,
                sent,
            }) = event
                && let Some(message) = message_item(from, to, kind, &packet, sent)
            {
                recording.record_message(Message {
                    arrived: Some(at),
                    fate: "in flight".to_owned(),
                    ..message
                });
            }
        }
    }
}

fn role_of(node: &Node, node_index_of: impl Fn(NodeId) -> Option<usize>) -> Standing {
    match node.state() {
        ProcessState::Down => Standing::without(Part::Down),
        ProcessState::Starting(_) => Standing::without(Part::Starting),
        ProcessState::Up(process) => {
            let raft = process.replica.raft();
            let state = raft.hard_state();
            Standing {
                part: match raft.role() {
                    Role::Follower => Part::Follower,
                    Role::PreCandidate => Part::PreCandidate,
                    Role::Candidate => Part::Candidate,
                    Role::Leader => Part::Leader,
                },
                term: state.term.0,
                vote: state.vote.and_then(&node_index_of),
                leader: raft.leader().and_then(&node_index_of),
            }
        }
    }
}

fn crash_causes(before: &Counters, after: &Counters) -> String {
    let faults = kinds().filter(|kind| kind.shown == Shown::WithCrashes);
    let happened = faults
        .map(|kind| kind.fault)
        .filter(|&fault| after.of(fault) > before.of(fault));
    let ids: Vec<_> = happened.map(|fault| fault.to_string()).collect();
    ids.join(" ")
}

fn record_log_indexes(recording: &mut Recording, node_index: usize, node: &Node) {
    let Some(process) = node.process() else {
        return;
    };
    let (raft, before) = (process.replica.raft(), recording.last_progress(node_index));
    let indexes = Progress {
        last: raft.last(),
        persisted: raft.persisted_index().0,
        committed: raft.committed().0,
        applied: process.replica.store().applied().index.0,
    };
    if indexes == before {
        return;
    }
    // The log was truncated if its previous last entry is gone and no snapshot holds it.
    let previous_last = before.last;
    let is_kept = previous_last.index <= raft.log_start().index
        || raft
            .entry(previous_last.index)
            .is_some_and(|entry| entry.id == previous_last);
    let truncation = if is_kept {
        String::new()
    } else {
        format!(
            "{previous_last} was truncated; the log ends at {}",
            indexes.last
        )
    };
    recording.record_progress(node_index, indexes, truncation);
}

/// Each job is identified by the last entry that its state includes.
fn record_disk_jobs(
    recording: &mut Recording,
    node_index: usize,
    node: &Node,
    storing: Option<LogId>,
) {
    let Some(process) = node.process() else {
        return;
    };
    // A checkpoint or installation that has ended is durable if the tables are at its index.
    let in_tables = |index| node.tables.applied.index.0 == index;
    let checkpoint = process.checkpoint.as_ref().map(|c| c.changes.applied);
    recording.track_job(node_index, Job::Checkpoint, checkpoint, in_tables);
    recording.track_job(node_index, Job::Store, storing, |_| true);
    recording.track_job(node_index, Job::Install, process.installing(), in_tables);
}

fn describe_cut(cut: &Cut, node_index: usize, node_count: usize) -> Option<String> {
    let others = || (0..node_count).filter(|&other| other != node_index);
    let blocks_to = |other: &usize| cut.links[node_index * node_count + other];
    let blocks_from = |other: &usize| cut.links[other * node_count + node_index];
    let names = |is_blocked: &dyn Fn(&usize) -> bool| {
        let names: Vec<_> = others()
            .filter(is_blocked)
            .map(|node_index| format!("n{node_index}"))
            .collect();
        names.join(" ")
    };
    let both = names(&|other| blocks_to(other) && blocks_from(other));
    let incoming = names(&|other| blocks_from(other) && !blocks_to(other));
    let outgoing = names(&|other| blocks_to(other) && !blocks_from(other));
    if let Some(kind) = cut.kind {
        let kind = MESSAGE_KINDS[usize::from(kind)];
        return (!outgoing.is_empty()).then(|| format!("its '{kind}' messages are dropped"));
    }
    let mut parts = Vec::new();
    if !both.is_empty() {
        parts.push(format!("partitioned from {both}"));
    }
    if !incoming.is_empty() {
        parts.push(format!("cannot receive from {incoming}"));
    }
    if !outgoing.is_empty() {
        parts.push(format!("cannot send to {outgoing}"));
    }
    if let Some(period) = cut.period {
        parts.push(format!("flapping every {period:?}"));
    }
    let is_any = !(both.is_empty() && incoming.is_empty() && outgoing.is_empty());
    is_any.then(|| parts.join(", "))
}

/// The caller fills in `arrived`, `step` and `fate`.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "the others concern no entries"
)]
fn message_item(
    from: usize,
    to: usize,
    mut kind: u8,
    packet: &Packet,
    sent: Time,
) -> Option<Message> {
    let message = decode_message(packet).ok()?;
    let mut text = message.body.to_string();
    let indexes = match &message.body {
        MessageBody::Append { entries, .. } => match (entries.first(), entries.last()) {
            (Some(first), Some(last)) => (first.id.index.0 - 1, last.id.index.0),
            (None, _) | (_, None) => {
                kind = HEARTBEAT;
                NO_ENTRIES
            }
        },
        MessageBody::AppendReply { outcome, .. } => match outcome {
            AppendOutcome::Matched { through } | AppendOutcome::Repairing { through } => {
                (through.0.saturating_sub(1), through.0)
            }
            AppendOutcome::Conflict { refused, .. } => (refused.0.saturating_sub(1), refused.0),
        },
        MessageBody::ReadIndexReply { index, .. } => (index.0.saturating_sub(1), index.0),
        MessageBody::PreVote { last } | MessageBody::Vote { last, .. } => {
            (last.index.0.saturating_sub(1), last.index.0)
        }
        MessageBody::Propose { requests } => {
            let commands: Vec<_> = requests
                .iter()
                .map(|request| labels::command(&request.command).0)
                .collect();
            text = labels::truncate(format!("propose {}", commands.join(", ")));
            NO_ENTRIES
        }
        _ => NO_ENTRIES,
    };
    Some(Message {
        from,
        to,
        sent,
        arrived: None,
        step: 0,
        kind,
        term: message.term.0,
        text,
        indexes,
        fate: String::new(),
    })
}
