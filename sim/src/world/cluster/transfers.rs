//! Carries snapshots between core's sender and receiver, over the simulated network.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_core::codec::{
    decode_snapshot, decode_snapshot_reply, encode_snapshot, encode_snapshot_reply,
};
use quorate_core::replica::Input;
use quorate_core::snapshot::{
    SendStep, Sender, SnapshotFrame, SnapshotRefusal, SnapshotReply, TransferLimits,
};
use quorate_core::{LogId, NodeId};
use quorate_storage::snapshot::{FrameReader, SnapshotSource};

use crate::check::{Checks, Verdict, ensure};
use crate::env::bandwidth::Lane;
use crate::env::clock::{Time, nanos};
use crate::env::network::{Network, SNAPSHOT};
use crate::faults::kind::Fault;
use crate::faults::schedule::Place;
use crate::rng::Purpose;
use crate::trace::event::Event;
use crate::trace::timeline::ActiveTransfer;
use crate::world::event_loop::context::Context;
use crate::world::heal::Heal;
use crate::world::member::nodes::Nodes;
use crate::world::observers::coverage::CoverageTracker;
use crate::world::storage::{self, Receiving, Storages};

/// About how many frames a large snapshot has.
const FRAMES: usize = 30;
/// The bandwidth that each header or frame takes up on the simulated link, whatever its real size.
const FRAME_WIRE_BYTES: usize = 2_048;

// Each of these selects the random numbers for one stage of a transfer.
const OPEN_DRAW: u64 = 2;
const LAST_REPLY_DRAW: u64 = 3;
/// The transfer's `frames_sent` is added to this one.
const FRAME_DRAWS: u64 = 8;

#[derive(Debug, Default)]
pub(crate) struct Transfers {
    active: BTreeMap<u64, Transfer>,
    started: u64,
    pub(crate) installed: u64,
    pub(in crate::world) replayable: Vec<Receiving>,
}

#[derive(Debug)]
struct Transfer {
    from: usize,
    /// The sender's incarnation. The transfer ends if that process does.
    incarnation: u64,
    to: usize,
    source: Arc<SnapshotSource>,
    reader: Option<FrameReader>,
    sender: Sender,
    stream: Stream,
    /// The receiver's incarnation when the current stream began.
    receiver: u64,
    /// When the next step is due. An earlier event belongs to a previous stream.
    due: Time,
    stalled_since: Option<Time>,
    frames_sent: u64,
    streams_opened: u64,
    /// The sender's [disruptions](Storages::disruptions) when it pinned the snapshot.
    disruptions: u64,
}

#[derive(Debug)]
enum Stream {
    Header,
    Sending(SnapshotFrame),
    /// The receiver has all frames, and is storing and verifying them.
    Complete,
}

impl Transfer {
    const fn is_complete(&self) -> bool {
        matches!(self.stream, Stream::Complete)
    }
}

impl Transfers {
    pub(in crate::world) fn are_idle(&self) -> bool {
        self.active.is_empty()
    }

    pub(in crate::world) fn describe(&self) -> Vec<ActiveTransfer> {
        let describe = |(&number, transfer): (&u64, &Transfer)| ActiveTransfer {
            number,
            from: transfer.from,
            to: transfer.to,
            arrived: transfer.is_complete(),
            text: format!("snapshot of {}", transfer.source.header().last),
        };
        self.active.iter().map(describe).collect()
    }

    pub(in crate::world) const fn next_number(&mut self) -> u64 {
        self.started += 1;
        self.started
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

    pub(in crate::world) fn is_sending(&self, node_index: usize) -> bool {
        self.active
            .values()
            .any(|it| it.from == node_index && !it.is_complete())
    }
}

pub(in crate::world) struct SnapshotIo<'a> {
    pub(in crate::world) ctx: &'a mut Context,
    pub(in crate::world) transfers: &'a mut Transfers,
    pub(in crate::world) nodes: &'a mut Nodes,
    pub(in crate::world) network: &'a mut Network,
    pub(in crate::world) storages: &'a mut Storages,
    pub(in crate::world) checks: &'a mut Checks,
    pub(in crate::world) coverage: &'a mut CoverageTracker,
    pub(in crate::world) heal: Option<&'a mut Heal>,
    /// The replica that has been given an input. Only the event loop can poll it.
    pub(in crate::world) needs_poll: Option<usize>,
}

impl SnapshotIo<'_> {
    fn schedule_transfer(&mut self, number: u64, at: Time) {
        self.transfers.get_mut(number).due = at;
        self.ctx.queue.push(at, Event::snapshot_frame(number));
    }

    pub(in crate::world) fn send_pinned_snapshot(
        &mut self,
        from: usize,
        to: NodeId,
        source: Result<Arc<SnapshotSource>, String>,
    ) {
        let (number, incarnation) = (self.transfers.next_number(), self.nodes[from].incarnation);
        let to_index = self.nodes.index_of(to).expect("members send to members");
        let mut draw = self.ctx.draw(Purpose::Snapshot, number, OPEN_DRAW);
        let site = (Place::Snapshot(number), 1);
        let fails = self.ctx.injects(Fault::READ_ERROR, 25, site, &mut draw)
            || (self.heal.as_mut()).is_some_and(|it| it.take_snapshot_failure());
        let Some(source) = source
            .ok()
            .filter(|_| !fails && self.nodes.is_running(to_index))
        else {
            let pause = draw.duration_below(self.ctx.timeout_max() / 2);
            let result = Event::snapshot_result(from, incarnation, to_index, LogId::ZERO, false);
            return self.report_result(result, false, pause);
        };
        let slices = source.header().slices.iter().filter_map(|it| it.bytes);
        let bytes = slices.sum::<u64>() + self.nodes.replica(from).store().row_bytes();
        let mut limits = transfer_limits(self.ctx);
        let frame_bytes = usize::try_from(bytes).expect("snapshots are small") / FRAMES;
        limits.frame_bytes = limits.frame_bytes.max(frame_bytes);
        // From 25 to 25,600 frames per second, unless a scenario prescribes the duration.
        limits.bytes_per_second = limits.frame_bytes as u64 * (25 << draw.below(11));
        if let Some(duration) = self
            .heal
            .as_mut()
            .and_then(|it| it.take_snapshot_duration())
        {
            limits.bytes_per_second = bytes * 1_000_000_000 / nanos(duration) + 1;
        }
        let last = source.header().last;
        let transfer = Transfer {
            from,
            incarnation,
            to: to_index,
            source,
            reader: None,
            sender: Sender::new(limits),
            stream: Stream::Header,
            receiver: 0,
            due: self.ctx.now,
            stalled_since: None,
            frames_sent: 0,
            streams_opened: 0,
            disruptions: self.storages.disruptions(from),
        };
        self.transfers.active.insert(number, transfer);
        self.transmit_frame(number, Duration::ZERO);
        let input = Input::SnapshotStarted { to, last };
        self.nodes.feed(self.ctx, self.checks, from, input);
    }

    pub(in crate::world) fn abort_transfers(&mut self, node_index: usize) {
        let incarnation = self.nodes[node_index].incarnation;
        let is_aborted = |transfer: &Transfer| {
            (transfer.from, transfer.incarnation) == (node_index, incarnation)
                && transfer.source.check_view().is_err()
        };
        for number in self.transfers.numbers_where(is_aborted) {
            self.give_up_transfer(number);
        }
    }

    fn give_up_transfer(&mut self, number: u64) {
        self.close_stream(number);
        self.finish_transfer(number, false, self.ctx.timeout_max());
    }

    pub(in crate::world) fn on_snapshot_frame(&mut self, number: u64) -> Verdict {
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
            Stream::Sending(frame) => self.deliver_frame(number, frame),
            Stream::Header | Stream::Complete => self.deliver_header(number),
        }
    }

    fn transmit_frame(&mut self, number: u64, delay: Duration) {
        let transfer = self.transfers.get_mut(number);
        transfer.frames_sent += 1;
        let (from, to, frames_sent) = (transfer.from, transfer.to, transfer.frames_sent);
        let mut draw = self
            .ctx
            .draw(Purpose::Snapshot, number, FRAME_DRAWS + frames_sent);
        let queued =
            self.network
                .transmit(self.ctx.now, (from, to), Lane::Snapshot, FRAME_WIRE_BYTES);
        let sent = self.ctx.now + delay.max(queued.unwrap_or(self.ctx.timeout_max()));
        let at = self.network.stream_arrival(sent, from, to, &mut draw);
        self.schedule_transfer(number, at);
    }

    fn deliver_header(&mut self, number: u64) -> Verdict {
        let transfer = self.transfers.get_mut(number);
        let frame = encode_snapshot(&SnapshotFrame::of_header(transfer.source.header().clone()));
        let header = decode_snapshot(&frame).expect("just encoded").into_header();
        let (to, header) = (transfer.to, header.expect("it is a header"));
        transfer.receiver = self.nodes[to].incarnation;
        let hit = self.storages.hit_slices_in(transfer.from, &header);
        let reply = self.offer_to_storage(to, &header, &hit)?;
        self.deliver_reply(number, &reply, Duration::ZERO)
    }

    fn deliver_reply(&mut self, number: u64, reply: &SnapshotReply, latency: Duration) -> Verdict {
        let reply = decode_snapshot_reply(&encode_snapshot_reply(reply)).expect("just encoded");
        let transfer = self.transfers.get_mut(number);
        transfer.reader = None;
        if reply == SnapshotReply::Refused(SnapshotRefusal::Damaged) {
            transfer.source.note_corruption();
        }
        let step = transfer.sender.on_reply(reply);
        self.apply_send_step(number, step, latency)
    }

    fn apply_send_step(&mut self, number: u64, step: SendStep, latency: Duration) -> Verdict {
        if let SendStep::Stream(framer) = step {
            let transfer = self.transfers.get_mut(number);
            transfer.reader = Some(FrameReader::new(Arc::clone(&transfer.source), framer));
            transfer.streams_opened += 1;
            self.send_frame(number)?;
        } else if let SendStep::Reconnect { pause } = step {
            self.transmit_frame(number, latency + pause);
        } else if let SendStep::Finish { delivered, pause } = step {
            self.finish_transfer(number, delivered, latency + pause);
        }
        Ok(())
    }

    fn send_frame(&mut self, number: u64) -> Verdict {
        let transfer = self.transfers.get_mut(number);
        let now = self.nodes[transfer.from].clock.read(self.ctx.now);
        let lookup = storage::lookup(self.nodes.replica(transfer.from).store());
        let reader = transfer.reader.as_mut().expect("the stream is open");
        let frame = reader.next_frame(&lookup);
        drop(lookup);
        let Some(Ok(frame)) = frame else {
            let (from, source) = (transfer.from, &transfer.source);
            // A collection may free what was sent, which a resumed stream can need again.
            let has_cause = source.check_view().is_err()
                || transfer.streams_opened > 1
                || self.storages.disruptions(from) > transfer.disruptions
                || self.storages.is_snapshot_hit(from, source.header());
            ensure(has_cause, "H1", &[from], || {
                format!("n{from} cannot read its intact snapshot: {frame:?}")
            })?;
            // A placeholder that marks the stream as open, so `close_stream` tells the receiver.
            transfer.stream = Stream::Sending(SnapshotFrame::End { rows: 0 });
            self.give_up_transfer(number);
            return Ok(());
        };
        let bytes = encode_snapshot(&frame);
        // A scenario's transfer must take as long as it has prescribed.
        if self.heal.is_none() {
            transfer
                .sender
                .on_log_writes(now, transfer.source.log_writes());
        }
        let due = transfer.sender.schedule_frame(now, bytes.len());
        transfer.stream = Stream::Sending(decode_snapshot(&bytes).expect("just encoded"));
        self.transmit_frame(number, due.since(now));
        Ok(())
    }

    fn deliver_frame(&mut self, number: u64, frame: SnapshotFrame) -> Verdict {
        let Transfer {
            from, to, source, ..
        } = &*self.transfers.get_mut(number);
        // A packed slice travels as it is stored, so only the receiver notices its corruption.
        let is_slice = matches!(frame, SnapshotFrame::Slice { .. });
        let is_corrupt = is_slice
            && !self
                .storages
                .hit_slices_in(*from, source.header())
                .is_empty();
        let to = *to;
        if !self.storages.receive_frame(to, frame, is_corrupt)? {
            return self.send_frame(number);
        }
        self.transfers.get_mut(number).stream = Stream::Complete;
        let timeout = transfer_limits(self.ctx).reply_timeout;
        self.schedule_transfer(number, self.ctx.now + timeout);
        self.queue_build(to, number);
        Ok(())
    }

    pub(in crate::world) fn send_last_reply(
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

    fn close_stream(&mut self, number: u64) {
        let transfer = self.transfers.get_mut(number);
        let (to, receiver) = (transfer.to, transfer.receiver);
        transfer.stalled_since = None;
        let stream = std::mem::replace(&mut transfer.stream, Stream::Header);
        if matches!(stream, Stream::Sending(..)) && self.nodes.is_current_process(to, receiver) {
            self.storages.interrupt_receiver(self.ctx, self.nodes, to);
        }
    }

    fn interrupt_transfer(&mut self, number: u64) -> Verdict {
        self.close_stream(number);
        let step = self.transfers.get_mut(number).sender.on_interrupted();
        self.apply_send_step(number, step, Duration::ZERO)
    }

    fn finish_transfer(&mut self, number: u64, delivered: bool, after: Duration) {
        let transfer = self
            .transfers
            .active
            .remove(&number)
            .expect("the transfer is in progress");
        let last = transfer.source.header().last;
        let event = Event::snapshot_result(
            transfer.from,
            transfer.incarnation,
            transfer.to,
            last,
            delivered,
        );
        self.report_result(event, delivered, after);
    }

    fn report_result(&mut self, result: Event, delivered: bool, after: Duration) {
        if let Some(heal) = &mut self.heal {
            heal.on_snapshot(delivered);
        }
        self.ctx.schedule(after, result);
    }

    /// Breaks the streams between two nodes whose connection was reset (N11).
    pub(in crate::world) fn reset_transfers(&mut self, one: usize, other: usize) -> Verdict {
        let is_between = |transfer: &Transfer| {
            let ends = (transfer.from, transfer.to);
            ends == (one, other) || ends == (other, one)
        };
        for number in self.transfers.numbers_where(is_between) {
            self.interrupt_transfer(number)?;
        }
        Ok(())
    }

    pub(in crate::world) fn feed_and_wake(&mut self, node_index: usize, input: Input) {
        self.nodes.feed(self.ctx, self.checks, node_index, input);
        self.needs_poll = Some(node_index);
    }
}

pub(in crate::world) fn transfer_limits(ctx: &Context) -> TransferLimits {
    let mut draw = ctx.draw(Purpose::Snapshot, 0, 0);
    let timeout_max = ctx.timeout_max();
    TransferLimits {
        frame_bytes: *draw.pick(&[500, 2_048, 2_048]),
        reply_timeout: timeout_max * 4,
        write_timeout: timeout_max * 3 / 4,
        resume_timeout: timeout_max * *draw.pick(&[1, 4, 100]) / 2,
        retry_pause: timeout_max / *draw.pick(&[8, 20]),
        full_disk_pause: timeout_max / 2,
        stalled_streams_max: *draw.pick(&[1, 2, 3]),
        ..TransferLimits::default()
    }
}
