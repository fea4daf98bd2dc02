//! Carries snapshots between core's sender and receiver, over the simulated network.
//!
//! A transfer sends a header and then frames with slices and rows, over one or more streams. A
//! *slice* is an immutable file that holds a part of the event history, and an *evicted* slice is
//! one that a member has dropped to free space. *Rows* are the entries of the *tables*, which hold
//! the store's last checkpoint. A `Framer` cuts a snapshot into frames.
//!
//! If `storages.are_used()`, members run the production storage code, which *pins* a checkpoint
//! while it is sent. Otherwise the checkpoint is *modeled* in memory. A node's *incarnation*
//! numbers its processes. IDs such as R15 name the properties in `docs/simulation.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use quorate_core::codec::{
    decode_snapshot, decode_snapshot_reply, encode_snapshot, encode_snapshot_reply,
};
use quorate_core::replica::Input;
use quorate_core::snapshot::{
    Framer, Part, SendStep, Sender, SnapshotFrame, SnapshotHeader, SnapshotRefusal, SnapshotReply,
    TransferLimits,
};
use quorate_core::store::{SliceId, Store};
use quorate_core::wal::{Files, slice};
use quorate_core::{LogId, NodeId};
use quorate_storage::snapshot::{FrameReader, SnapshotSource};

use super::context::Context;
use super::coverage::CoverageTracker;
use super::heal::Heal;
use super::host::Hosts;
use super::nodes::Nodes;
use super::storage::{self, Storages};
use crate::check::{Checks, Verdict, Violation};
use crate::env::bandwidth::Lane;
use crate::env::clock::{Time, nanos};
use crate::env::disk::SimFiles;
use crate::env::network::{Network, SNAPSHOT};
use crate::env::snapshot::{Incoming, Outgoing, SnapshotData};
use crate::faults::kind::Fault;
use crate::faults::schedule::Place;
use crate::rng::{Draw, Purpose};
use crate::trace::event::Event;
use crate::trace::timeline::ActiveTransfer;

/// About how many frames a large snapshot has.
const FRAMES: usize = 30;
/// The bandwidth that each header or frame takes up on the simulated link, whatever its real size.
const FRAME_WIRE_BYTES: usize = 2_048;

// Each of these selects the random numbers for one stage of a transfer.
const OPEN_DRAW: u64 = 2;
const LAST_REPLY_DRAW: u64 = 3;
/// The transfer's count of `steps` is added to this one.
const FRAME_DRAWS: u64 = 8;

/// The snapshots of a run.
#[derive(Debug, Default)]
pub(crate) struct Transfers {
    active: BTreeMap<u64, Transfer>,
    /// The number of snapshots sent or replayed.
    started: u64,
    /// The number of snapshots installed.
    pub(crate) installed: u64,
    /// Snapshots kept for replay.
    pub(super) replayable: Vec<Rc<SnapshotData>>,
    /// The hash of each checkpoint that was sent as a snapshot.
    state_hashes: BTreeMap<LogId, u128>,
}

/// A snapshot transfer in progress.
#[derive(Debug)]
struct Transfer {
    from: usize,
    /// The sender's incarnation. The transfer ends if that process does.
    incarnation: u64,
    to: usize,
    /// Set once the sender has opened its checkpoint.
    sending: Option<Sending>,
    stream: Stream,
    /// The receiver's incarnation when the current stream began.
    receiver: u64,
    /// When the next step is due. An earlier event belongs to a previous stream.
    due: Time,
    /// Since when the network has delivered nothing.
    stalled_since: Option<Time>,
    /// The number of headers and frames sent so far.
    steps: u64,
}

#[derive(Debug)]
struct Sending {
    source: Source,
    sender: Sender,
}

/// A sender's checkpoint.
#[derive(Debug)]
enum Source {
    Modeled(Rc<Outgoing>),
    /// Pinned by the production storage code, with the reader of the current stream.
    Pinned(Arc<SnapshotSource>, Option<FrameReader>),
}

impl Source {
    fn header(&self) -> &SnapshotHeader {
        match self {
            Self::Modeled(snapshot) => &snapshot.header,
            Self::Pinned(source, _) => source.header(),
        }
    }
}

/// The state of a transfer's current stream.
#[derive(Debug)]
enum Stream {
    /// The header is on its way.
    Header,
    /// This frame is on its way.
    Sending(Framer, SnapshotFrame),
    /// The receiver has all frames, and is storing and verifying them.
    Complete,
}

impl Transfer {
    /// The snapshot's last entry, once the sender has opened its checkpoint.
    fn last(&self) -> Option<LogId> {
        Some(self.sending.as_ref()?.source.header().last)
    }

    const fn is_complete(&self) -> bool {
        matches!(self.stream, Stream::Complete)
    }

    fn sender(&mut self) -> &mut Sender {
        &mut self
            .sending
            .as_mut()
            .expect("the transfer has begun")
            .sender
    }

    fn source(&mut self) -> &mut Source {
        &mut self
            .sending
            .as_mut()
            .expect("the transfer has begun")
            .source
    }
}

impl Transfers {
    /// Describes the transfers in progress for the timeline.
    pub(super) fn describe(&self) -> Vec<ActiveTransfer> {
        let describe = |(&number, transfer): (&u64, &Transfer)| ActiveTransfer {
            number,
            from: transfer.from,
            to: transfer.to,
            arrived: transfer.is_complete(),
            text: transfer.last().map_or_else(
                || "snapshot".to_owned(),
                |last| format!("snapshot of {last}"),
            ),
        };
        self.active.iter().map(describe).collect()
    }

    const fn next_number(&mut self) -> u64 {
        self.started += 1;
        self.started
    }

    fn add(&mut self, now: Time, nodes: &Nodes, from: usize, to: NodeId) -> u64 {
        let transfer = Transfer {
            from,
            incarnation: nodes[from].incarnation,
            to: nodes.index_of(to).expect("members send to members"),
            sending: None,
            stream: Stream::Header,
            receiver: 0,
            due: now,
            stalled_since: None,
            steps: 0,
        };
        let number = self.next_number();
        self.active.insert(number, transfer);
        number
    }

    fn numbers_where(&self, is_wanted: impl Fn(&Transfer) -> bool) -> Vec<u64> {
        let wanted = self.active.iter().filter(|(_, it)| is_wanted(it));
        wanted.map(|(&number, _)| number).collect()
    }

    fn get_mut(&mut self, number: u64) -> &mut Transfer {
        self.active
            .get_mut(&number)
            .expect("the transfer is in progress")
    }

    /// Whether a member is in the middle of sending a snapshot.
    pub(super) fn is_sending(&self, node_index: usize) -> bool {
        self.active
            .values()
            .any(|it| it.from == node_index && it.sending.is_some() && !it.is_complete())
    }

    /// `data` with its header, which omits the slices that `node_index` has `evicted`.
    fn outgoing(
        &mut self,
        node_index: usize,
        data: Rc<SnapshotData>,
        evicted: &BTreeSet<SliceId>,
    ) -> Result<Outgoing, Violation> {
        let last = data.tables.applied;
        let hash = match self.state_hashes.get(&last) {
            Some(&hash) => hash,
            None => Store::load(data.tables.rows.iter())
                .map_err(|error| Violation::new("E2", &[node_index], error.to_string()))?
                .hash(),
        };
        self.state_hashes.insert(last, hash);
        Ok(Outgoing::new(data, hash, evicted))
    }
}

/// Sends, receives and stores snapshots.
pub(super) struct SnapshotIo<'a> {
    pub(super) ctx: &'a mut Context,
    pub(super) transfers: &'a mut Transfers,
    pub(super) nodes: &'a mut Nodes,
    pub(super) network: &'a mut Network,
    pub(super) hosts: &'a mut Hosts,
    pub(super) storages: &'a mut Storages,
    pub(super) checks: &'a mut Checks,
    pub(super) coverage: &'a mut CoverageTracker,
    pub(super) heal: Option<&'a mut Heal>,
    /// The replica that has been given an input. Only the event loop can poll it.
    pub(super) needs_poll: Option<usize>,
}

impl SnapshotIo<'_> {
    fn schedule_transfer(&mut self, number: u64, at: Time) {
        self.transfers.get_mut(number).due = at;
        self.ctx.queue.push(at, Event::snapshot_frame(number));
    }

    /// Starts a snapshot transfer that a leader has requested.
    pub(super) fn send_snapshot(&mut self, from: usize, to: NodeId) -> Verdict {
        let number = self.transfers.add(self.ctx.now, self.nodes, from, to);
        let at = self.ctx.now + self.nodes.read_latency(self.ctx, from);
        self.schedule_transfer(number, at);
        Ok(())
    }

    /// Starts the transfer of a checkpoint that the storage code has pinned, or failed to.
    pub(super) fn send_pinned_snapshot(
        &mut self,
        from: usize,
        to: NodeId,
        source: Result<Arc<SnapshotSource>, String>,
    ) {
        let number = self.transfers.add(self.ctx.now, self.nodes, from, to);
        let mut draw = self.ctx.draw(Purpose::Snapshot, number, OPEN_DRAW);
        let is_running = self.nodes[self.transfers.active[&number].to]
            .process()
            .is_some();
        let Some(source) = source.ok().filter(|_| is_running) else {
            let pause = draw.duration_below(self.ctx.timeout_max() / 2);
            return self.finish_transfer(number, false, pause);
        };
        let history: u64 = source
            .header()
            .slices
            .iter()
            .filter_map(|it| it.bytes)
            .sum();
        let bytes = history + self.nodes.replica(from).store().row_bytes();
        let bytes = usize::try_from(bytes).expect("snapshots are small");
        let input = self.open_transfer(number, Source::Pinned(source, None), bytes, &mut draw);
        self.nodes.feed(self.ctx, self.checks, from, input);
    }

    /// Sends the header of a snapshot of about `bytes`, and returns the input for its sender.
    fn open_transfer(
        &mut self,
        number: u64,
        source: Source,
        bytes: usize,
        draw: &mut Draw,
    ) -> Input {
        let to = self.transfers.active[&number].to;
        let mut limits = transfer_limits(self.ctx);
        limits.frame_bytes = limits.frame_bytes.max(bytes / FRAMES);
        // From 25 to 25,600 frames per second, unless the rejoin scenario of the heal phase
        // prescribes how long the whole transfer takes.
        limits.bytes_per_second = limits.frame_bytes as u64 * (25 << draw.below(11));
        if let Some(duration) = self
            .heal
            .as_mut()
            .and_then(|it| it.take_snapshot_duration())
        {
            limits.bytes_per_second = bytes as u64 * 1_000_000_000 / nanos(duration) + 1;
        }
        let (to, last) = (self.nodes[to].id, source.header().last);
        let sender = Sender::new(limits);
        self.transfers.get_mut(number).sending = Some(Sending { source, sender });
        self.transmit_frame(number, Duration::ZERO);
        Input::SnapshotStarted { to, last }
    }

    /// Gives up the transfers whose checkpoint `node_index` has to release.
    pub(super) fn abort_transfers(&mut self, node_index: usize) {
        let incarnation = self.nodes[node_index].incarnation;
        let is_aborted = |transfer: &Transfer| {
            let source = transfer.sending.as_ref().map(|it| &it.source);
            (transfer.from, transfer.incarnation) == (node_index, incarnation)
                && matches!(source, Some(Source::Pinned(source, _)) if source.check_view().is_err())
        };
        for number in self.transfers.numbers_where(is_aborted) {
            self.give_up_transfer(number);
        }
    }

    fn give_up_transfer(&mut self, number: u64) {
        self.close_stream(number);
        self.finish_transfer(number, false, self.ctx.timeout_max());
    }

    /// Advances a transfer whose header or next frame is due at the receiver.
    pub(super) fn on_snapshot_frame(&mut self, number: u64) -> Verdict {
        let Some(transfer) = self
            .transfers
            .active
            .get(&number)
            .filter(|it| it.due <= self.ctx.now)
        else {
            return Ok(());
        };
        let (from, to) = (transfer.from, transfer.to);
        if !self.nodes.is_current_process(from, transfer.incarnation) {
            self.close_stream(number);
            self.transfers.active.remove(&number);
            return Ok(());
        }
        if let Some(node_index) = [from, to]
            .into_iter()
            .find(|&node_index| !self.nodes.is_unpaused(self.ctx.now, node_index))
        {
            self.nodes
                .defer_until_resumed(self.ctx, node_index, Event::snapshot_frame(number));
            return Ok(());
        }
        if transfer.sending.is_none() {
            return self.begin_transfer(number);
        }
        let is_connected = match transfer.stream {
            Stream::Header => self.nodes.is_running(to),
            Stream::Sending(..) => self.nodes.is_current_process(to, transfer.receiver),
            // After the last frame, this event is the timeout for the receiver's reply.
            Stream::Complete => false,
        };
        if !is_connected {
            return self.interrupt_transfer(number);
        }
        let is_cut = |from, to| self.network.blocks(self.ctx.now, from, to, SNAPSHOT);
        let (now, is_cut) = (self.ctx.now, is_cut(from, to) || is_cut(to, from));
        let transfer = self.transfers.get_mut(number);
        if is_cut {
            let since = *transfer.stalled_since.get_or_insert(now);
            if now.since(since) >= transfer_limits(self.ctx).write_timeout {
                return self.interrupt_transfer(number);
            }
            self.schedule_transfer(number, now + self.ctx.timeout_max() / 4);
            return Ok(());
        }
        transfer.stalled_since = None;
        match std::mem::replace(&mut transfer.stream, Stream::Header) {
            Stream::Sending(framer, frame) => self.deliver_frame(number, framer, frame),
            Stream::Header | Stream::Complete => self.deliver_header(number),
        }
    }

    /// Opens the sender's checkpoint as it is now.
    fn begin_transfer(&mut self, number: u64) -> Verdict {
        let mut draw = self.ctx.draw(Purpose::Snapshot, number, OPEN_DRAW);
        let Transfer { from, to, .. } = self.transfers.active[&number];
        let node = &self.nodes[from];
        let data = SnapshotData::pack(&node.tables, &SimFiles::new(node.disk.clone()));
        let data = data.map_err(|error| {
            let description = format!("n{from} lists a missing slice: {error:?}");
            Violation::new("R15", &[from], description)
        })?;
        // The sender may fail to read its own tables (D10): 25% of the time at full intensity.
        let site = (Place::Snapshot(number), 1);
        let fails = self.ctx.injects(Fault::READ_ERROR, 25, site, &mut draw);
        if data.tables.rows.is_empty() || fails || !self.nodes.is_running(to) {
            let pause = draw.duration_below(self.ctx.timeout_max() / 2);
            self.finish_transfer(number, false, pause);
            return Ok(());
        }
        let bytes = data.bytes();
        let source = Source::Modeled(Rc::new(self.transfers.outgoing(
            from,
            Rc::new(data),
            &self.hosts.markers[from].evicted,
        )?));
        let input = self.open_transfer(number, source, bytes, &mut draw);
        self.feed_and_wake(from, input);
        Ok(())
    }

    /// Sends the header or the next frame after `delay`.
    fn transmit_frame(&mut self, number: u64, delay: Duration) {
        let transfer = self.transfers.get_mut(number);
        transfer.steps += 1;
        let (from, to, steps) = (transfer.from, transfer.to, transfer.steps);
        let mut draw = self
            .ctx
            .draw(Purpose::Snapshot, number, FRAME_DRAWS + steps);
        let queued =
            self.network
                .transmit(self.ctx.now, (from, to), Lane::Snapshot, FRAME_WIRE_BYTES);
        let sent = self.ctx.now + delay.max(queued.unwrap_or(self.ctx.timeout_max()));
        let at = self.network.stream_arrival(sent, from, to, &mut draw);
        self.schedule_transfer(number, at);
    }

    fn deliver_header(&mut self, number: u64) -> Verdict {
        let transfer = self.transfers.get_mut(number);
        let (to, header) = (transfer.to, transfer.source().header().clone());
        self.transfers.get_mut(number).receiver = self.nodes[to].incarnation;
        let reply = if self.storages.are_used() {
            self.offer_to_storage(to, &header)?
        } else {
            self.offer_snapshot(to, number, &header)
        };
        self.deliver_reply(number, &reply, Duration::ZERO)
    }

    /// Gives a header to the receiver at `node_index`.
    fn offer_snapshot(
        &mut self,
        node_index: usize,
        number: u64,
        header: &SnapshotHeader,
    ) -> SnapshotReply {
        self.expire_snapshot(node_index);
        let (files, evicted) = (
            SimFiles::new(self.nodes[node_index].disk.clone()),
            &self.hosts.markers[node_index].evicted,
        );
        // The length of each listed slice that the receiver already has.
        let local: Vec<_> = header
            .slices
            .iter()
            .map(|file| {
                let length = files.len(&slice::file_name(file.id)).ok();
                length.filter(|_| !evicted.contains(&file.id))
            })
            .collect();
        let bytes = header.slices.iter().filter_map(|file| file.bytes).sum();
        let available = self
            .nodes
            .space_for_snapshot(self.ctx, node_index, bytes, number);
        let receiver = &mut self.hosts[node_index].receiver;
        let offer = receiver.on_header(header.clone(), &local, available);
        // `From` accepts the snapshot, and says where to start. `offer.build` is set for a new
        // snapshot; otherwise the interrupted one is resumed.
        if matches!(offer.reply, SnapshotReply::From { .. }) {
            let process = self.nodes[node_index].running_mut();
            let mut incoming = offer
                .build
                .map(Incoming::for_header)
                .or(process.incoming.take())
                .expect("the transfer resumes");
            incoming.transfer = Some(number);
            self.coverage.on_transfer_start(incoming.has_begun());
            process.incoming = Some(incoming);
        }
        offer.reply
    }

    /// Discards an interrupted snapshot whose time is up.
    pub(super) fn expire_snapshot(&mut self, node_index: usize) {
        if self.storages.are_used() {
            self.storages
                .expire_interrupted(self.ctx, self.nodes, node_index);
            return;
        }
        let now = self.nodes[node_index].clock.read(self.ctx.now);
        if self.nodes.is_running(node_index) && self.hosts[node_index].receiver.on_deadline(now) {
            self.nodes[node_index].running_mut().incoming = None;
            self.nodes.remove_unused_slices(node_index);
        }
    }

    /// Gives the sender a reply, which takes `latency` to reach it.
    fn deliver_reply(&mut self, number: u64, reply: &SnapshotReply, latency: Duration) -> Verdict {
        let reply = decode_snapshot_reply(&encode_snapshot_reply(reply)).expect("just encoded");
        let transfer = self.transfers.get_mut(number);
        if let Source::Pinned(source, reader) = transfer.source() {
            *reader = None;
            if reply == SnapshotReply::Refused(SnapshotRefusal::Damaged) {
                source.note_corruption();
            }
        }
        let step = transfer.sender().on_reply(reply);
        self.apply_send_step(number, step, latency)
    }

    /// Carries out the next step that core's sender has decided.
    fn apply_send_step(&mut self, number: u64, step: SendStep, latency: Duration) -> Verdict {
        if let SendStep::Stream(framer) = step {
            return self.send_frame(number, framer);
        } else if let SendStep::Reconnect { pause } = step {
            self.transmit_frame(number, latency + pause);
        } else if let SendStep::Finish { delivered, pause } = step {
            self.finish_transfer(number, delivered, latency + pause);
        }
        Ok(())
    }

    fn send_frame(&mut self, number: u64, mut framer: Framer) -> Verdict {
        let from = self.transfers.get_mut(number).from;
        let now = self.nodes[from].clock.read(self.ctx.now);
        let transfer = self.transfers.get_mut(number);
        let frame = match transfer.source() {
            Source::Modeled(snapshot) => next_frame(from, snapshot, &mut framer)?,
            Source::Pinned(source, reader) => {
                let store = self.nodes.replica(from).store();
                let reader = reader
                    .get_or_insert_with(|| FrameReader::new(Arc::clone(source), framer.clone()));
                let Some(Ok(frame)) = reader.next_frame(&storage::lookup(store)) else {
                    // The checkpoint cannot be read. This placeholder frame is never sent. It
                    // marks the stream as open, so that `close_stream` notifies the receiver.
                    transfer.stream = Stream::Sending(framer, SnapshotFrame::End { rows: 0 });
                    self.give_up_transfer(number);
                    return Ok(());
                };
                frame
            }
        };
        let bytes = encode_snapshot(&frame);
        let frame = decode_snapshot(&bytes).expect("just encoded");
        let due = transfer.sender().schedule_frame(now, bytes.len());
        transfer.stream = Stream::Sending(framer, frame);
        self.transmit_frame(number, due.since(now));
        Ok(())
    }

    fn deliver_frame(&mut self, number: u64, framer: Framer, frame: SnapshotFrame) -> Verdict {
        let to = self.transfers.get_mut(number).to;
        if !self.store_frame(to, frame)? {
            return self.send_frame(number, framer);
        }
        self.transfers.get_mut(number).stream = Stream::Complete;
        let timeout = transfer_limits(self.ctx).reply_timeout;
        self.schedule_transfer(number, self.ctx.now + timeout);
        let Source::Modeled(sent) = self.transfers.get_mut(number).source() else {
            self.queue_build(to, number);
            return Ok(());
        };
        let sent = Rc::clone(sent);
        self.store_snapshot(to, number, &sent, true)
    }

    /// Passes a frame to the receiver, and returns whether it was the last one.
    fn store_frame(&mut self, node_index: usize, frame: SnapshotFrame) -> Result<bool, Violation> {
        if self.storages.are_used() {
            return self.storages.receive_frame(node_index, frame);
        }
        let part = self.hosts[node_index].receiver.on_frame(frame);
        let part = part.map_err(|reason| {
            let description = format!("n{node_index} rejects a valid snapshot frame: {reason}");
            Violation::new("R15", &[node_index], description)
        })?;
        let is_end = part == Part::End;
        let process = self.nodes[node_index].running_mut();
        process
            .incoming
            .as_mut()
            .expect("a snapshot is being received")
            .store(part);
        Ok(is_end)
    }

    /// Reports the result of a verification to the receiver, and to the sender if it still waits.
    pub(super) fn conclude_transfer(
        &mut self,
        node_index: usize,
        number: u64,
        result: Result<LogId, SnapshotRefusal>,
    ) -> Verdict {
        let reply = self.hosts[node_index].receiver.on_verified(result);
        self.send_last_reply(node_index, number, &reply)
    }

    /// Sends the reply that follows a verification, if the sender still waits.
    pub(super) fn send_last_reply(
        &mut self,
        node_index: usize,
        number: u64,
        reply: &SnapshotReply,
    ) -> Verdict {
        let Some(transfer) = self
            .transfers
            .active
            .get(&number)
            .filter(|it| it.is_complete())
        else {
            return Ok(());
        };
        let from = transfer.from;
        if self
            .network
            .blocks(self.ctx.now, node_index, from, SNAPSHOT)
        {
            return Ok(());
        }
        let mut draw = self.ctx.draw(Purpose::Snapshot, number, LAST_REPLY_DRAW);
        let at = self
            .network
            .stream_arrival(self.ctx.now, node_index, from, &mut draw);
        self.deliver_reply(number, reply, at.since(self.ctx.now))
    }

    /// Breaks a transfer's current stream, and notifies the receiver.
    fn close_stream(&mut self, number: u64) {
        let transfer = self.transfers.get_mut(number);
        let (to, receiver) = (transfer.to, transfer.receiver);
        transfer.stalled_since = None;
        let stream = std::mem::replace(&mut transfer.stream, Stream::Header);
        if matches!(stream, Stream::Sending(..)) && self.nodes.is_current_process(to, receiver) {
            if self.storages.are_used() {
                return self.storages.interrupt_receiver(self.ctx, self.nodes, to);
            }
            let now = self.nodes[to].clock.read(self.ctx.now);
            self.hosts[to].receiver.on_interrupted(now);
        }
    }

    fn interrupt_transfer(&mut self, number: u64) -> Verdict {
        self.close_stream(number);
        let step = self.transfers.get_mut(number).sender().on_interrupted();
        self.apply_send_step(number, step, Duration::ZERO)
    }

    /// Ends a transfer, and `after` a delay tells the sending replica whether it was `delivered`.
    fn finish_transfer(&mut self, number: u64, delivered: bool, after: Duration) {
        let transfer = self
            .transfers
            .active
            .remove(&number)
            .expect("the transfer is in progress");
        let last = transfer.last().unwrap_or(LogId::ZERO);
        if let Some(heal) = &mut self.heal {
            heal.on_snapshot(delivered);
        }
        let event = Event::snapshot_result(
            transfer.from,
            transfer.incarnation,
            transfer.to,
            last,
            delivered,
        );
        self.ctx.schedule(after, event);
    }

    /// Breaks the streams between two nodes whose connection was reset (N11).
    pub(super) fn reset_transfers(&mut self, one: usize, other: usize) -> Verdict {
        let is_between = |transfer: &Transfer| {
            let ends = (transfer.from, transfer.to);
            transfer.sending.is_some() && (ends == (one, other) || ends == (other, one))
        };
        for number in self.transfers.numbers_where(is_between) {
            self.interrupt_transfer(number)?;
        }
        Ok(())
    }

    /// Replays an old snapshot (N4), with all its frames in one step.
    pub(super) fn replay_snapshot(&mut self, node_index: usize, stored_index: usize) -> Verdict {
        if !self.nodes.is_running(node_index) {
            return Ok(());
        }
        self.ctx.faults.count(Fault::MESSAGE_REPLAY);
        let number = self.transfers.next_number();
        let data = self.transfers.replayable[stored_index].clone();
        let snapshot =
            self.transfers
                .outgoing(node_index, data, &self.hosts.markers[node_index].evicted)?;
        let reply = self.offer_snapshot(node_index, number, &snapshot.header);
        let SnapshotReply::From { cursor, have } = reply else {
            return Ok(());
        };
        let mut framer = Framer::new(cursor, have, SnapshotFrame::BYTES);
        // Store frames until `store_frame` reports the last one.
        while !self.store_frame(node_index, next_frame(node_index, &snapshot, &mut framer)?)? {}
        self.store_snapshot(node_index, number, &snapshot, false)
    }

    /// Feeds `input` to a replica, which the event loop then polls.
    pub(super) fn feed_and_wake(&mut self, node_index: usize, input: Input) {
        self.nodes.feed(self.ctx, self.checks, node_index, input);
        self.needs_poll = Some(node_index);
    }
}

/// The next frame that `sender` sends. Failing to produce one violates the snapshot
/// transfer property H1.
fn next_frame(
    sender: usize,
    snapshot: &Outgoing,
    framer: &mut Framer,
) -> Result<SnapshotFrame, Violation> {
    snapshot
        .next_frame(framer)
        .map_err(|error| Violation::new("H1", &[sender], error))
}

/// The timeouts of this run, in proportion to its election timeout.
pub(super) fn transfer_limits(ctx: &Context) -> TransferLimits {
    let mut draw = ctx.draw(Purpose::Snapshot, 0, 0);
    let timeout_max = ctx.timeout_max();
    let mut limits = TransferLimits::default();
    limits.frame_bytes = *draw.pick(&[500, 2_048, 2_048]);
    limits.reply_timeout = timeout_max * 4;
    limits.write_timeout = timeout_max * 3 / 4;
    limits.resume_timeout = timeout_max * *draw.pick(&[1, 4, 100]) / 2;
    limits.retry_pause = timeout_max / *draw.pick(&[8, 20]);
    limits.full_disk_pause = timeout_max / 2;
    limits.stalled_streams_max = *draw.pick(&[1, 2, 3]);
    limits
}
