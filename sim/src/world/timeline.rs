//! Records the run on its timeline, if a diagram was requested.

use std::time::Duration;

use quorate_core::codec::{decode_message, encode_message};
use quorate_core::raft::{AppendOutcome, MessageBody, Role};
use quorate_core::store::{Event as StoreEvent, Response};
use quorate_core::{LogId, NodeId, RequestError, WatchId, Write};

use super::World;
use super::agenda::Due;
use crate::env::clock::Time;
use crate::env::network::{Cut, Packet, kind_of};
use crate::faults::kind::{Counters, Fault, Shown, kinds};
use crate::trace::labels;
use crate::trace::timeline::{
    BandName, HEARTBEAT, Job, MESSAGE_KINDS, Message, Outcome, Part, Progress, Recording, Sign,
    Span, Standing, Timeline, Try,
};
use crate::world::event::Event;
use crate::world::node::{Node, ProcessState};

impl World {
    /// Starts recording the timeline.
    pub(crate) fn show(&mut self, span: Span) {
        self.scene = Timeline::of(span);
        // Record the requests issued when the world was created.
        for client in 0..self.clients.len() {
            self.record_request(client, Duration::ZERO);
        }
    }

    /// Records the nodes' states after an event.
    pub(crate) fn see(&mut self) {
        if !self.scene.is_on() {
            return;
        }
        let (lying, carried) = (self.lying(), self.carried());
        let ids: Vec<_> = self.nodes.iter().map(|node| node.id).collect();
        let node_index_of = |id| ids.iter().position(|&node| node == id);
        let Timeline::On(recording) = &mut self.scene else {
            return;
        };
        let before = std::mem::replace(&mut recording.counters, self.fates.counters.clone());
        for (node_index, node) in self.nodes.iter().enumerate() {
            let why = || reason(&before, &self.fates.counters);
            recording.record_standing(node_index, standing(node, node_index_of), why);
            see_log(recording, node_index, node);
            see_disk(recording, node_index, node);
        }
        if self.heal.is_some() && !recording.is_healing {
            recording.is_healing = true;
            recording.mark(Sign::Heal, None, "heal phase begins".to_owned());
        }
        recording.covers(lying);
        recording.set_transfers(carried);
    }

    /// Records the final states and the messages still in flight.
    pub(crate) fn see_end(&mut self) {
        self.see();
        self.see_withheld();
        while let Some(recording) = self.scene.film() {
            let Some((at, event)) = self.queue.pop() else {
                recording.closes();
                return;
            };
            if let Due::Event(Event::Deliver {
                to,
                from,
                kind,
                packet,
                sent,
            }) = event
                && let Some(message) = message(from, to, kind, &packet, sent)
            {
                recording.message(Message {
                    arrived: Some(at),
                    fate: "in flight".to_owned(),
                    ..message
                });
            }
        }
    }

    /// Records the message whose sending was a violation, if any.
    fn see_withheld(&mut self) {
        let leaving = self
            .scene
            .film()
            .and_then(|recording| recording.leaving.take());
        let Some((from, to, withheld)) = leaving else {
            return;
        };
        let (kind, packet) = (kind_of(&withheld.body), encode_message(&withheld).into());
        if let (Some(to), Some(recording)) = (self.node_index_of(to), self.scene.film())
            && let Some(message) = message(from, to, kind, &packet, recording.now)
        {
            let (step, fate) = (recording.step, "about to be sent".to_owned());
            recording.message(Message {
                step,
                fate,
                ..message
            });
        }
    }

    /// The lasting faults that affect each node now.
    fn lying(&self) -> Vec<(BandName, Time, String)> {
        let mut lying = Vec::new();
        for (node_index, node) in self.nodes.iter().enumerate() {
            let until = node.paused_until;
            if until > self.now {
                let (fault, text) = if node.clock.is_suspended(self.now) {
                    (Fault::C5, "the machine is suspended, with its clock")
                } else {
                    (Fault::P5, "the process is paused")
                };
                lying.push(((fault, node_index, Time(0)), until, text.to_owned()));
            }
            if node.disk.borrow().is_full() {
                let text = "the disk is full".to_owned();
                lying.push(((Fault::D12, node_index, Time(0)), Time(u64::MAX), text));
            }
            if node.is_impaired() {
                // The fault may also be D7 or D8. The preceding crash shows which.
                let text = "corrupt log: cannot vote until repaired";
                lying.push((
                    (Fault::D6, node_index, Time(0)),
                    Time(u64::MAX),
                    text.to_owned(),
                ));
            }
            if let Some(until) = self.network.clogged(node_index, self.now) {
                let text = "its links are stalled".to_owned();
                lying.push(((Fault::N9, node_index, Time(0)), until, text));
            }
            for cut in self.network.cuts(self.now) {
                if let Some(text) = seen_from(cut, node_index, self.nodes.len()) {
                    lying.push(((cut.fault, node_index, cut.since), cut.until, text));
                }
            }
        }
        lying
    }

    fn carried(&self) -> Vec<(u64, usize, usize, bool, String)> {
        let carried = self.transfers.iter().map(|(&number, transfer)| {
            let (from, to, arrived, last) = transfer.seen();
            let text = last.map_or_else(|| "snapshot".to_owned(), |l| format!("snapshot of {l}"));
            (number, from, to, arrived, text)
        });
        carried.collect()
    }

    /// Records a packet that is lost when sent.
    pub(super) fn see_sent(
        &mut self,
        from: usize,
        to: usize,
        kind: u8,
        packet: &Packet,
        is_lost: bool,
    ) {
        if !self.scene.is_on() {
            return;
        }
        let cut = self.network.cut(self.now, from, to, kind);
        let (sent, overflows) = (self.now, self.fates.counters.of(Fault::N10));
        let Some(recording) = self.scene.film() else {
            return;
        };
        recording.leaving = None;
        if !is_lost {
            return;
        }
        // If a queue overflow dropped it, that counter has just risen.
        let overflows = std::mem::replace(&mut recording.overflows, overflows);
        let lost = if overflows < recording.overflows {
            Fault::N10
        } else {
            Fault::N2
        };
        if let Some(message) = message(from, to, kind, packet, sent) {
            let (step, fate) = (recording.step, cut.unwrap_or(lost).to_string());
            recording.message(Message {
                step,
                fate,
                ..message
            });
        }
    }

    /// Records the delivery of a packet, or its loss on arrival.
    pub(super) fn see_delivery(
        &mut self,
        from: usize,
        to: usize,
        kind: u8,
        packet: &Packet,
        sent: Time,
    ) {
        if !self.scene.is_on() {
            return;
        }
        let cut = self.network.cut(self.now, from, to, kind);
        let fate = if self.network.was_reset(from, to, sent) {
            Fault::N11.to_string()
        } else if let Some(fault) = cut {
            fault.to_string()
        } else if self.heal.as_ref().is_some_and(|heal| heal.loses(sent)) {
            "sent before the heal phase".to_owned()
        } else if self.nodes[to].process().is_none() {
            "the node is down".to_owned()
        } else {
            String::new()
        };
        if let Some(recording) = self.scene.film()
            && let Some(message) = message(from, to, kind, packet, sent)
        {
            let (arrived, step) = (Some(recording.now), recording.step);
            recording.message(Message {
                arrived,
                step,
                fate,
                ..message
            });
        }
    }

    /// Records a submitted WAL write.
    pub(super) fn see_write(&mut self, node_index: usize, write: &Write) {
        let vote = write.hard_state.vote.and_then(|id| self.node_index_of(id));
        let Some(recording) = self.scene.film() else {
            return;
        };
        let mut text = format!("{} term {}", write.seq, write.hard_state.term);
        if let Some(vote) = vote {
            text += &format!(" vote n{vote}");
        }
        if let Some(last) = write.install {
            text += &format!(" log reset after {last}");
        }
        let mut indexes = (0, 0);
        if let (Some(first), Some(last)) = (write.entries.first(), write.entries.last()) {
            text += &format!(" entries {} to {}", first.id, last.id);
            indexes = (first.id.index.0 - 1, last.id.index.0);
        }
        for entry in &*write.entries {
            let says = || labels::entry(entry);
            recording.entries.entry(entry.id).or_insert_with(says);
        }
        recording.writes(node_index, Job::Log, write.seq.0, text, indexes);
    }

    /// Records that `writes` became durable.
    pub(super) fn see_durable(&mut self, node_index: usize, writes: &[Write]) {
        if let (Some(recording), Some(last)) = (self.scene.film(), writes.last()) {
            recording.written(node_index, Job::Log, last.seq.0, true);
        }
    }

    /// Records a fault that has no duration.
    pub(super) fn record_injection(&mut self, fault: Fault, node_index: usize) {
        let is_moment = fault.kind().shown == Shown::AtOnce;
        if let Some(recording) = self.scene.film().filter(|_| is_moment) {
            let description = fault.kind().what;
            recording.mark(
                Sign::Strike,
                Some(node_index),
                format!("{fault} {description}"),
            );
        }
    }

    /// Records an installed snapshot.
    pub(super) fn see_installed(&mut self, node_index: usize, last: LogId) {
        if let Some(recording) = self.scene.film() {
            recording.mark(
                Sign::Installed,
                Some(node_index),
                format!("snapshot of {last} installed"),
            );
        }
    }

    /// Records an attempt that `client` sends after the delay `after`.
    pub(super) fn record_request(&mut self, client: usize, after: Duration) {
        let at = self.now + after;
        let (Some(recording), Some(pending)) = (self.scene.film(), &self.clients[client].pending)
        else {
            return;
        };
        recording.wants(client, pending.operation, || labels::asked(&pending.asked));
        if let Some(operation) = recording.operation(pending.operation) {
            operation.outcome = Outcome::Open;
            operation.tries.push(Try {
                seat: pending.seat,
                asked: at,
                arrived: None,
                answered: None,
                ended: None,
                text: String::new(),
            });
        }
    }

    /// Records a request's arrival at its node, which may be down.
    pub(super) fn see_arrived(&mut self, node_index: usize, operation: u64, attempt: u64) {
        let (now, is_up) = (self.now, self.nodes[node_index].process().is_some());
        if let Some(recording) = self.scene.film()
            && let Some(tried) = recording.attempt(operation, attempt)
        {
            tried.arrived.get_or_insert(now);
            if !is_up {
                tried.ended = Some(now);
                "the node is down".clone_into(&mut tried.text);
            }
        }
    }

    /// Records that a node sent a response.
    pub(super) fn see_reply(&mut self, operation: u64, attempt: u64) {
        let now = self.now;
        if let Some(recording) = self.scene.film()
            && let Some(tried) = recording.attempt(operation, attempt)
        {
            tried.answered.get_or_insert(now);
        }
    }

    /// Records a response's arrival at its client.
    pub(super) fn see_answer(
        &mut self,
        operation: u64,
        attempt: u64,
        result: &Result<Response, RequestError>,
    ) {
        let now = self.now;
        let Some(recording) = self.scene.film() else {
            return;
        };
        let (text, at) = labels::answer(result);
        if let Some(tried) = recording.attempt(operation, attempt) {
            (tried.ended, tried.text) = (Some(now), text.clone());
        }
        if let Some(operation) = recording.operation(operation) {
            operation.unsure |= matches!(result, Err(RequestError::Dropped));
            operation.outcome = match result {
                Ok(_) => Outcome::Done,
                Err(RequestError::Store { .. }) => Outcome::Refused,
                Err(_) if operation.unsure => Outcome::Unknown,
                Err(_) => Outcome::Refused,
            };
            (operation.answer, operation.at) = (text, at);
        }
    }

    /// Records an attempt that timed out or lost its connection.
    pub(super) fn see_loss(&mut self, operation: u64, attempt: u64, timeout: bool) {
        let now = self.now;
        let Some(recording) = self.scene.film() else {
            return;
        };
        let text = if timeout {
            "timed out"
        } else {
            "the connection broke"
        };
        if let Some(tried) = recording.attempt(operation, attempt) {
            (tried.ended, tried.text) = (Some(now), text.to_owned());
        }
        if let Some(operation) = recording.operation(operation) {
            operation.unsure = true;
            operation.outcome = Outcome::Unknown;
            text.clone_into(&mut operation.answer);
        }
    }

    /// An operation is over for its client.
    pub(super) fn see_over(&mut self, operation: u64) {
        let now = self.now;
        let recording = self.scene.film();
        if let Some(operation) = recording.and_then(|recording| recording.operation(operation)) {
            operation.over = Some(now);
        }
    }

    /// A watcher is told of an event.
    pub(super) fn see_event(&mut self, node_index: usize, watch: WatchId, event: &StoreEvent) {
        let index = event.id.index().0;
        self.see_notice(node_index, watch, index, || labels::event(event));
    }

    /// A watch begins or ends.
    pub(super) fn see_watch(
        &mut self,
        node_index: usize,
        watch: WatchId,
        text: impl FnOnce() -> String,
    ) {
        self.see_notice(node_index, watch, 0, text);
    }

    fn see_notice(
        &mut self,
        node_index: usize,
        watch: WatchId,
        index: u64,
        text: impl FnOnce() -> String,
    ) {
        let watcher = self.watcher(node_index, watch);
        if let (Some(recording), Some((client, _))) = (self.scene.film(), watcher) {
            recording.notice(client, node_index, text(), index);
        }
    }
}

fn standing(node: &Node, node_index_of: impl Fn(NodeId) -> Option<usize>) -> Standing {
    match &node.life {
        ProcessState::Down => Standing::without(Part::Down),
        ProcessState::Starting { .. } => Standing::without(Part::Starting),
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

/// The process and disk faults counted between `before` and `after`, which explain a crash.
fn reason(before: &Counters, after: &Counters) -> String {
    let faults = kinds().filter(|kind| kind.shown == Shown::WithCrashes);
    let happened = faults
        .map(|kind| kind.fault)
        .filter(|&fault| after.of(fault) > before.of(fault));
    let words: Vec<_> = happened.map(|fault| fault.to_string()).collect();
    words.join(" ")
}

fn see_log(recording: &mut Recording, node_index: usize, node: &Node) {
    let Some(process) = node.process() else {
        return;
    };
    let (raft, before) = (process.replica.raft(), recording.came(node_index));
    let now = Progress {
        last: raft.last(),
        persisted: raft.persisted_index().0,
        committed: raft.committed().0,
        applied: process.replica.store().applied().index.0,
    };
    if now == before {
        return;
    }
    // Its last entry is gone, and not because a snapshot holds it.
    let was = before.last;
    let is_kept = was.index <= raft.log_start().index
        || raft.entry(was.index).is_some_and(|entry| entry.id == was);
    let cut = if is_kept {
        String::new()
    } else {
        format!("{was} was truncated; the log ends at {}", now.last)
    };
    recording.comes(node_index, now, cut);
}

fn see_disk(recording: &mut Recording, node_index: usize, node: &Node) {
    let Some(process) = node.process() else {
        return;
    };
    let in_tables = |index| node.tables.applied.index.0 == index;
    let checkpoint = process.checkpoint.as_ref().map(|c| c.changes.applied);
    recording.track_job(node_index, Job::Checkpoint, checkpoint, in_tables);
    let storing = process.storing.first().map(|s| s.parcel.tables.applied);
    recording.track_job(node_index, Job::Store, storing, |_| true);
    let install = process.switching.as_ref().map(|s| s.0.tables.applied);
    recording.track_job(node_index, Job::Install, install, in_tables);
}

/// Describes which peers `cut` keeps `node_index` from sending to or receiving from.
fn seen_from(cut: &Cut, node_index: usize, node_count: usize) -> Option<String> {
    let others = || (0..node_count).filter(|&other| other != node_index);
    let out = |other: &usize| cut.links[node_index * node_count + other];
    let into = |other: &usize| cut.links[other * node_count + node_index];
    let names = |of: &dyn Fn(&usize) -> bool| {
        let names: Vec<_> = others()
            .filter(of)
            .map(|node_index| format!("n{node_index}"))
            .collect();
        names.join(" ")
    };
    let both = names(&|other| out(other) && into(other));
    let deaf = names(&|other| into(other) && !out(other));
    let mute = names(&|other| out(other) && !into(other));
    if let Some(kind) = cut.kind {
        let kind = MESSAGE_KINDS[usize::from(kind)];
        return (!mute.is_empty()).then(|| format!("its '{kind}' messages are dropped"));
    }
    let mut parts = Vec::new();
    if !both.is_empty() {
        parts.push(format!("partitioned from {both}"));
    }
    if !deaf.is_empty() {
        parts.push(format!("cannot receive from {deaf}"));
    }
    if !mute.is_empty() {
        parts.push(format!("cannot send to {mute}"));
    }
    if let Some(period) = cut.period {
        parts.push(format!("flapping every {period:?}"));
    }
    let is_any = !(both.is_empty() && deaf.is_empty() && mute.is_empty());
    is_any.then(|| parts.join(", "))
}

/// A message as it leaves.
fn message(from: usize, to: usize, kind: u8, packet: &Packet, sent: Time) -> Option<Message> {
    let message = decode_message(packet).ok()?;
    let mut kind = kind;
    let mut text = message.body.to_string();
    let indexes = match &message.body {
        MessageBody::Append { entries, .. } => match (entries.first(), entries.last()) {
            (Some(first), Some(last)) => (first.id.index.0 - 1, last.id.index.0),
            (None, _) | (_, None) => {
                kind = HEARTBEAT;
                (0, 0)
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
            let commands = requests.iter().map(|r| labels::command(&r.command).0);
            let commands: Vec<_> = commands.collect();
            text = labels::cut(format!("propose {}", commands.join(", ")));
            (0, 0)
        }
        MessageBody::PreVoteReply { .. }
        | MessageBody::VoteReply { .. }
        | MessageBody::TimeoutNow
        | MessageBody::Heartbeat { .. }
        | MessageBody::HeartbeatReply { .. }
        | MessageBody::Membership(_)
        | MessageBody::ProposeRefused { .. }
        | MessageBody::ReadIndex { .. } => (0, 0),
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
