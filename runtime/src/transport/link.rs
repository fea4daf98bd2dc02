//! The streams of one authenticated connection.
//!
//! | First byte | Stream | Carries |
//! |---|---|---|
//! | `h` | the dialer's first, bidirectional | the hello |
//! | `p` | one per side, long-lived | heartbeats, votes, replies and [`Control`] frames |
//! | `r` | one per side, long-lived | appends, in order |
//! | `f` | one per message | forwarded proposals |
//! | `q` | one per query, bidirectional | a [query](super::query) and its response |
//! | `s` | one per attempt, bidirectional | a snapshot and its replies |
//!
//! Streams are sent in that order of priority, so a large append on a slow link does not delay a
//! heartbeat.
//!
//! Memory is bounded: an unread stream holds at most its window, a connection at most
//! [`RECEIVE_BYTES`], and decoded messages hold permits until the driver takes them. The permits,
//! one per byte, come from semaphores called the peer's *budgets*.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use quinn::{Connection, RecvStream, SendStream, VarInt};
use quorate_core::codec::{self, HEADER_BYTES};
use quorate_core::membership::{ClusterFormat, ClusterSecret};
use quorate_core::protocol::PeerMessage;
use quorate_core::{Confirmation, DiskId, NodeId, hash_check};
use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::{JoinError, JoinSet};
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::diagnosis::PeerError;
use super::hello::Hello;
use super::network::Network;
use super::peer::Peer;
use super::query::{self, QUERY_TIMEOUT};
use super::queue::Queue;
use super::refusal::{CODE_SHUTDOWN, CODE_UNWANTED, Failure, RemoteName};
use super::{Arrival, Lane, lane};
use crate::times::timeline::{self, Timeline};

pub(super) const STREAM_BYTES: u32 = 8 << 20;
pub(super) const RECEIVE_BYTES: u32 = 32 << 20;
pub(super) const SEND_BYTES: u64 = 32 << 20;
/// The limit on unidirectional streams: those of forwarded messages, plus `p` and `r`.
pub(super) const UNI_STREAMS_MAX: u32 = 515;
/// The limit on bidirectional streams: those of queries, and four for the hello and snapshots.
pub(super) const BIDI_STREAMS_MAX: u32 = QUERIES_MAX + 4;
const QUERIES_MAX: u32 = 7;
/// The size limit for a query, and for its response.
pub(super) const QUERY_BYTES_MAX: usize = 1 << 20;

/// The most forwarded messages in flight. On a slow network, that can be one for each client.
const FORWARDS_IN_FLIGHT_MAX: usize = 512;
/// The most bytes of forwarded messages in flight. It is far below [`SEND_BYTES`], so appends
/// always have send window.
const FORWARD_WINDOW_BYTES: usize = 4 << 20;
/// The size limit for a control frame, and for all control frames from one peer that wait for the
/// driver. The largest holds a bootstrap record.
pub(super) const CONTROL_BYTES: usize = 1 << 20;
/// A control frame counts as at least this large, because even a small one costs the driver work.
/// So at most 16 from one peer wait for the driver.
const CONTROL_CHARGE_MIN: usize = CONTROL_BYTES / 16;
/// The size limit for a received forwarded message. A client's request has at most 10 MiB, plus its
/// path.
const FORWARD_BYTES_MAX: usize = 16 << 20;
/// Stream priorities. Forwarded proposals have the default, 0.
const PRIORITY_CONTROL: i32 = 2;
const PRIORITY_RAFT: i32 = 1;
pub(super) const PRIORITY_QUERY: i32 = -1;
const PRIORITY_SNAPSHOT: i32 = -2;
const WRITE_BYTES: usize = 1 << 20;
/// Frames up to this size are coalesced into one buffer. Larger ones are sent without a copy.
const SMALL_BYTES: usize = 4 << 10;
const READ_BYTES: usize = 1 << 20;
const FIXED_BYTES: usize = 128;
const ROUND_TRIP_INTERVAL: Duration = Duration::from_secs(1);

const TAG_CONTROL: u8 = b'c';

const _: () = assert!(UNI_STREAMS_MAX as usize > FORWARDS_IN_FLIGHT_MAX);
// Stalled appends, proposals, a snapshot and responses to queries must together leave window for
// the priority stream. Each of the first three counts as one full stream window.
const STALLED_BYTES: u64 = 3 * STREAM_BYTES as u64 + QUERIES_MAX as u64 * QUERY_BYTES_MAX as u64;
const _: () = assert!(STALLED_BYTES < SEND_BYTES && STALLED_BYTES < RECEIVE_BYTES as u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Kind {
    Hello = b'h',
    Priority = b'p',
    Raft = b'r',
    Forward = b'f',
    Query = b'q',
    Snapshot = b's',
}

impl Kind {
    pub(super) const fn byte(self) -> u8 {
        self as u8
    }

    fn of(byte: u8) -> Option<Self> {
        let all = [
            Self::Hello,
            Self::Priority,
            Self::Raft,
            Self::Forward,
            Self::Query,
            Self::Snapshot,
        ];
        all.into_iter().find(|kind| kind.byte() == byte)
    }
}

/// A frame that is not a Raft message. Variants are only ever appended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Control {
    Confirm(Confirmation),
    Initialized {
        cluster: u128,
    },
    /// Lets a member that missed the creation of the secret verify vouchers.
    Secret(ClusterSecret),
    Hashes(hash_check::Message),
    Times(Timeline),
}

#[derive(Debug)]
enum Item {
    Message(PeerMessage),
    Control(Control),
}

#[derive(Debug)]
pub(super) struct Link {
    pub(super) network: Arc<Network>,
    pub(super) peer: Arc<Peer>,
    pub(super) connection: Connection,
    pub(super) disk: DiskId,
    pub(super) key: [u8; 32],
    /// Identifies the peer's process. It changes when the peer restarts.
    pub(super) run: u64,
    pub(super) dialed: bool,
    /// The sequence number of this connection's handshake. A later one has a higher number.
    pub(super) challenge: u64,
    pub(super) cluster: OnceLock<u128>,
    pub(super) format_max: ClusterFormat,
    pub(super) queries: Semaphore,
    /// The result of [`Self::rehearse_dials`].
    pub(super) rehearsal_error: Mutex<Option<PeerError>>,
    priority: Channel,
    raft: Channel,
    forwards: Queue<PeerMessage>,
}

#[derive(Debug)]
struct Channel {
    queue: Queue<Item>,
    has_overflowed: AtomicBool,
    /// The peer has opened its stream. It may do so only once.
    has_incoming_stream: AtomicBool,
}

impl Link {
    pub(super) fn new(
        network: &Arc<Network>,
        peer: &Arc<Peer>,
        connection: Connection,
        hello: &Hello,
        challenge: u64,
        dialed: bool,
    ) -> Self {
        let (items, bytes) = (network.limits.queue_messages, network.limits.queue_bytes);
        let channel = || Channel {
            queue: Queue::new(items, bytes),
            has_overflowed: AtomicBool::new(false),
            has_incoming_stream: AtomicBool::new(false),
        };
        // Until now the window was only large enough for a hello.
        connection.set_receive_window(VarInt::from_u32(RECEIVE_BYTES));
        Self {
            network: Arc::clone(network),
            peer: Arc::clone(peer),
            connection,
            disk: hello.sender.disk,
            key: hello.sender.key,
            run: hello.run,
            dialed,
            challenge,
            cluster: hello.cluster.map(OnceLock::from).unwrap_or_default(),
            format_max: ClusterFormat(hello.formats.highest),
            queries: Semaphore::new(QUERIES_MAX as usize),
            rehearsal_error: Mutex::default(),
            priority: channel(),
            raft: channel(),
            forwards: Queue::new(items, bytes),
        }
    }

    /// The peer's member ID, if this connection has that member's disk ID and key.
    pub(super) fn node(&self) -> Option<NodeId> {
        let id = self.peer.id.get()?;
        (id.disk == self.disk && id.key == self.key).then_some(id.node)
    }

    fn channel(&self, kind: Kind) -> &Channel {
        if kind == Kind::Priority {
            &self.priority
        } else {
            &self.raft
        }
    }

    pub(super) fn send(&self, message: PeerMessage) {
        self.send_by(lane(&message), message);
    }

    pub(super) fn send_by(&self, lane: Lane, message: PeerMessage) {
        let bytes = weight(&message);
        let (is_queued, queue) = match lane {
            Lane::Priority => (self.push(Kind::Priority, message, bytes), "priority"),
            Lane::Raft => (self.push(Kind::Raft, message, bytes), "raft"),
            Lane::Forward => (self.forwards.push(message, bytes), "forward"),
        };
        if !is_queued {
            self.peer.counts.send_failures.inc();
            self.network.count_drop(queue, "full");
        }
    }

    /// Returns whether the message was queued. The first overflow is reported as an unreachable
    /// peer, which tells Raft that messages were lost.
    fn push(&self, kind: Kind, message: PeerMessage, bytes: usize) -> bool {
        let channel = self.channel(kind);
        let is_queued = channel.queue.push(Item::Message(message), bytes);
        if !is_queued && !channel.has_overflowed.swap(true, Ordering::Relaxed) {
            self.network.unreachable(&self.peer);
        }
        is_queued
    }

    /// Sends the cluster secret, if the peer is a listed member.
    pub(super) fn share_secret(&self, secret: Option<ClusterSecret>) {
        let is_member = self.peer.is_listed() && self.node().is_some();
        if let Some(secret) = secret
            && is_member
        {
            self.control(Control::Secret(secret));
        }
    }

    pub(super) fn control(&self, control: Control) {
        let bytes = match &control {
            Control::Confirm(confirmation) => {
                let initial_members = confirmation.record.iter().map(|r| r.initial_members.len());
                FIXED_BYTES * (1 + initial_members.sum::<usize>())
            }
            Control::Initialized { .. } | Control::Secret(_) => FIXED_BYTES,
            Control::Hashes(_) => hash_check::MESSAGE_BYTES_MAX,
            Control::Times(_) => timeline::BYTES_MAX,
        };
        let queue = &self.channel(Kind::Priority).queue;
        if !queue.push(Item::Control(control), bytes) {
            self.network.count_drop("control", "full");
        }
    }

    pub(super) async fn open_snapshot(&self) -> Result<(RecvStream, SendStream), String> {
        let opened = self.connection.open_bi().await;
        let (mut write, read) = opened.map_err(|error| error.to_string())?;
        let _ = write.set_priority(PRIORITY_SNAPSHOT);
        let begun = write.write_all(&[Kind::Snapshot.byte()]).await;
        begun.map_err(|error| error.to_string())?;
        Ok((read, write))
    }

    pub(super) async fn run(self: Arc<Self>) {
        let mut tasks = JoinSet::new();
        // Declared after `tasks`, so that it closes the connection before they are dropped.
        // Dropping a half-written stream would finish it as if it were complete.
        let _guard = CloseOnDrop(self.connection.clone());
        tasks.spawn(Arc::clone(&self).write_channel(Kind::Priority, PRIORITY_CONTROL));
        tasks.spawn(Arc::clone(&self).write_channel(Kind::Raft, PRIORITY_RAFT));
        tasks.spawn(Arc::clone(&self).write_forwarded_messages());
        tasks.spawn(Arc::clone(&self).accept_uni_streams());
        tasks.spawn(Arc::clone(&self).accept_bidi_streams());
        let failure = tokio::select! {
            failure = first_failure(&mut tasks) => failure,
            error = self.connection.closed() => error.into(),
            failure = self.sample_round_trips() => failure,
            never = self.watch_port() => match never {},
            never = self.rehearse_dials() => match never {},
        };
        self.report_failure(&failure);
        self.network.unregister(&self, &failure);
    }

    /// Counts and logs a refusal by either side. If it is this member's, closes the connection.
    pub(super) fn report_failure(&self, failure: &Failure) {
        if let Failure::Refused(refusal) = failure {
            refusal.close(&self.connection);
        }
        let about = RemoteName::Peer(self.peer.name.clone());
        self.network.refusals.record(about, failure);
    }

    /// Samples the round-trip time and the lost packets. Never returns.
    async fn sample_round_trips(&self) -> Failure {
        let metrics = &self.network.metrics;
        let mut last = self.connection.stats().path;
        let mut ticks = interval(ROUND_TRIP_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            if let Some(node) = self.network.member(self)
                && self.peer.is_listed()
            {
                let seconds = self.connection.rtt().as_secs_f64();
                metrics.record_round_trip(node, &self.peer.name, seconds);
                let (path, counts) = (self.connection.stats().path, &self.peer.counts);
                counts
                    .packets_sent
                    .inc_by(path.sent_packets.saturating_sub(last.sent_packets));
                counts
                    .packets_lost
                    .inc_by(path.lost_packets.saturating_sub(last.lost_packets));
                last = path;
                // Raft pipelines its appends to a distant peer, and batches them for a nearby one.
                // Report the minimum round trip: the smoothed one grows under load, and would make
                // a nearby peer look distant just when batching helps most.
                let time = path.min_rtt;
                let arrival = Arrival::RoundTrip { peer: node, time };
                self.network.receiver.receive(arrival);
            }
        }
    }

    async fn write_channel(self: Arc<Self>, kind: Kind, priority: i32) -> Result<(), Failure> {
        let channel = self.channel(kind);
        let mut stream = self.connection.open_uni().await?;
        // This fails only if the stream is closed, which the next write reports.
        let _ = stream.set_priority(priority);
        let mut chunks = vec![Bytes::copy_from_slice(&[kind.byte()])];
        loop {
            stream.write_all_chunks(&mut chunks).await?;
            let items = channel.queue.take(WRITE_BYTES).await;
            channel.has_overflowed.store(false, Ordering::Relaxed);
            chunks = self.encode(items);
        }
    }

    fn encode(&self, items: Vec<Item>) -> Vec<Bytes> {
        let counts = &self.peer.counts;
        let mut chunks = Vec::new();
        let mut small = Vec::new();
        for item in items {
            let frame = match &item {
                Item::Message(message) => {
                    counts.sent.inc();
                    codec::encode_peer_message(message)
                }
                Item::Control(control) => codec::encode_frame(TAG_CONTROL, control),
            };
            counts.sent_bytes.inc_by(frame.len() as u64);
            if frame.len() <= SMALL_BYTES {
                small.extend_from_slice(&frame);
                continue;
            }
            if !small.is_empty() {
                chunks.push(Bytes::from(std::mem::take(&mut small)));
            }
            chunks.push(Bytes::from(frame));
        }
        if !small.is_empty() {
            chunks.push(Bytes::from(small));
        }
        chunks
    }

    /// Sends each forwarded message on its own stream, with limits on their number and size.
    async fn write_forwarded_messages(self: Arc<Self>) -> Result<(), Failure> {
        let permits = Arc::new(Semaphore::new(FORWARD_WINDOW_BYTES));
        let mut tasks = JoinSet::new();
        loop {
            for message in self.forwards.take(WRITE_BYTES).await {
                let frame = codec::encode_peer_message(&message);
                // Each message takes at least 4 MiB / 512 = 8 KiB of the permits, so they also
                // limit the number of messages in flight to 512.
                let bytes = frame.len().clamp(
                    FORWARD_WINDOW_BYTES / FORWARDS_IN_FLIGHT_MAX,
                    FORWARD_WINDOW_BYTES,
                );
                let permit = acquire(&permits, bytes, FORWARD_WINDOW_BYTES).await?;
                self.peer.counts.sent.inc();
                self.peer.counts.sent_bytes.inc_by(frame.len() as u64);
                tasks.spawn(forward(self.connection.clone(), frame, permit));
                // Reap finished tasks. Their results do not matter, because a forwarded message may
                // be lost.
                while tasks.try_join_next().is_some() {}
            }
        }
    }

    async fn accept_uni_streams(self: Arc<Self>) -> Result<(), Failure> {
        let mut tasks = JoinSet::new();
        loop {
            tokio::select! {
                stream = self.connection.accept_uni() => {
                    tasks.spawn(Arc::clone(&self).serve_uni_stream(stream?));
                }
                Some(ended) = tasks.join_next() => flatten_task_result(ended)?,
            }
        }
    }

    async fn serve_uni_stream(self: Arc<Self>, mut stream: RecvStream) -> Result<(), Failure> {
        match read_kind(&mut stream).await? {
            Some(kind @ (Kind::Priority | Kind::Raft)) => {
                let is_open = &self.channel(kind).has_incoming_stream;
                let was_open = is_open.swap(true, Ordering::Relaxed);
                if was_open {
                    return Err(Failure::malformed("duplicate message stream"));
                }
                self.read_channel(stream).await
            }
            Some(Kind::Forward) => match self.read_forward(stream).await {
                // A broken stream loses only its one message.
                Err(Failure::Lost(_)) => Ok(()),
                result => result,
            },
            Some(Kind::Hello | Kind::Query | Kind::Snapshot) | None => {
                Err(Failure::malformed("unknown stream type"))
            }
        }
    }

    async fn accept_bidi_streams(self: Arc<Self>) -> Result<(), Failure> {
        let mut tasks = JoinSet::new();
        loop {
            tokio::select! {
                streams = self.connection.accept_bi() => {
                    let (send, receive) = streams?;
                    tasks.spawn(Arc::clone(&self).serve_bidi_stream(send, receive));
                }
                Some(ended) = tasks.join_next() => flatten_task_result(ended)?,
            }
        }
    }

    async fn serve_bidi_stream(
        self: Arc<Self>,
        write: SendStream,
        mut read: RecvStream,
    ) -> Result<(), Failure> {
        // A query that times out before its first byte leaves an empty stream.
        let Ok(kind) = read_kind(&mut read).await else {
            return Ok(());
        };
        match kind {
            Some(Kind::Query) => {
                let _ = timeout(QUERY_TIMEOUT, query::serve(&self, write, read)).await;
                Ok(())
            }
            Some(Kind::Snapshot) => {
                if let Some(from) = self.network.member(&self) {
                    let arrival = Arrival::Snapshot { from, read, write };
                    self.network.receiver.receive(arrival);
                } else {
                    self.network.count_drop("received", "not_a_member");
                }
                Ok(())
            }
            Some(Kind::Hello | Kind::Priority | Kind::Raft | Kind::Forward) | None => {
                Err(Failure::malformed("unknown stream type"))
            }
        }
    }

    async fn read_channel(&self, mut stream: RecvStream) -> Result<(), Failure> {
        let mut buffer = BytesMut::new();
        loop {
            while let Some(frame) = split_frame(&mut buffer)? {
                self.handle_frame(&frame).await?;
            }
            match stream.read_chunk(READ_BYTES, true).await? {
                Some(chunk) => buffer.extend_from_slice(&chunk.bytes),
                None => return Err(Failure::Lost("the peer ended its stream".to_owned())),
            }
        }
    }

    /// Delivers one frame. Waiting for the peer's receive budget applies backpressure.
    async fn handle_frame(&self, frame: &[u8]) -> Result<(), Failure> {
        self.peer.counts.received_bytes.inc_by(frame.len() as u64);
        match codec::frame_tag(frame) {
            // Drop a non-member's large message undecoded: decoding can multiply its size.
            Some(tag)
                if codec::is_peer_message(tag)
                    && frame.len() > CONTROL_BYTES
                    && self.network.member(self).is_none() =>
            {
                self.network.count_drop("received", "not_a_member");
                Ok(())
            }
            Some(tag) if codec::is_peer_message(tag) => {
                let message = codec::decode_peer_message(frame).map_err(invalid_frame)?;
                let capacity = self.network.limits.receive_budget_bytes;
                let budget = match lane(&message) {
                    Lane::Priority => &self.peer.priority_budget,
                    Lane::Raft | Lane::Forward => &self.peer.append_budget,
                };
                let permit = acquire(budget, weight(&message), capacity).await?;
                self.deliver(message, permit);
                Ok(())
            }
            Some(TAG_CONTROL) => {
                let control = codec::decode_frame(TAG_CONTROL, frame).map_err(invalid_frame)?;
                self.handle_control(control, frame.len()).await
            }
            Some(_) | None => Err(Failure::malformed("unknown frame type")),
        }
    }

    async fn handle_control(&self, control: Control, bytes: usize) -> Result<(), Failure> {
        let bytes = bytes.max(CONTROL_CHARGE_MIN);
        match control {
            Control::Confirm(confirmation) => {
                let permits = &self.peer.control_budget;
                let permit = acquire(permits, bytes, CONTROL_BYTES).await?;
                self.network.receiver.receive(Arrival::Confirmation {
                    from: self.peer.name.clone(),
                    disk: self.disk,
                    confirmation,
                    permit,
                });
            }
            Control::Hashes(message) => {
                if let Some(from) = self.network.member(self) {
                    let permit = acquire(&self.peer.control_budget, bytes, CONTROL_BYTES).await?;
                    self.network.receiver.receive(Arrival::Hashes {
                        from,
                        message,
                        permit,
                    });
                }
            }
            Control::Times(timeline) => {
                let controls = Arc::clone(&self.peer.control_budget);
                // Without budget, drop it: waiting would delay heartbeats, and the peer resends it.
                if let Some(from) = self.network.member(self)
                    && let Ok(permit) =
                        controls.try_acquire_many_owned(permits(bytes, CONTROL_BYTES))
                {
                    self.network.receiver.receive(Arrival::Times {
                        from,
                        timeline,
                        permit,
                    });
                }
            }
            Control::Secret(secret) => {
                if self.network.member(self).is_some() {
                    let mut roster = self.network.roster();
                    roster.state.on_secret(self.peer.handle, secret);
                }
            }
            Control::Initialized { cluster } => {
                if *self.cluster.get_or_init(|| cluster) != cluster {
                    return Err(Failure::malformed("the peer changed its cluster ID"));
                }
                self.network
                    .check_cluster(&self.network.roster(), Some(cluster))?;
            }
        }
        Ok(())
    }

    /// Passes a message to the driver if the peer is a member, and otherwise drops and counts it.
    fn deliver(&self, message: PeerMessage, permit: OwnedSemaphorePermit) {
        if let Some(from) = self.network.member(self) {
            self.peer.counts.received.inc();
            self.network.receiver.receive(Arrival::Message {
                from,
                message,
                permit,
            });
        } else {
            self.network.count_drop("received", "not_a_member");
        }
    }

    /// Reads a forwarded message. It is dropped if the receive budget is exhausted, because waiting
    /// would block the peer's other streams.
    async fn read_forward(&self, mut stream: RecvStream) -> Result<(), Failure> {
        let mut header = [0; HEADER_BYTES];
        stream.read_exact(&mut header).await?;
        let length = codec::frame_bytes(&header).map_err(invalid_frame)?;
        let length = length.ok_or_else(|| Failure::malformed("truncated frame header"))?;
        if length > FORWARD_BYTES_MAX {
            let reason = format!("forwarded message is too large: {length} bytes");
            return Err(Failure::malformed(reason));
        }
        if self.network.member(self).is_none() {
            // A non-member must not use the budget of the member with the same name.
            let _ = stream.stop(CODE_UNWANTED);
            self.network.count_drop("received", "not_a_member");
            return Ok(());
        }
        let permits = permits(length, self.network.limits.receive_budget_bytes);
        let budget = Arc::clone(&self.peer.forward_budget);
        let Ok(permit) = budget.try_acquire_many_owned(permits) else {
            let _ = stream.stop(CODE_UNWANTED);
            self.network.count_drop("received", "full");
            return Ok(());
        };
        let mut frame = header.to_vec();
        frame.resize(length, 0);
        stream.read_exact(&mut frame[HEADER_BYTES..]).await?;
        let message = codec::decode_peer_message(&frame).map_err(invalid_frame)?;
        self.peer.counts.received_bytes.inc_by(length as u64);
        self.deliver(message, permit);
        Ok(())
    }
}

async fn read_kind(stream: &mut RecvStream) -> Result<Option<Kind>, Failure> {
    let mut kind = [0];
    stream.read_exact(&mut kind).await?;
    Ok(Kind::of(kind[0]))
}

/// Sends one message on its own stream. Releases `permit` once the peer has acknowledged all of it.
async fn forward(connection: Connection, frame: Vec<u8>, permit: OwnedSemaphorePermit) {
    let Ok(mut stream) = connection.open_uni().await else {
        return;
    };
    let kind = Bytes::copy_from_slice(&[Kind::Forward.byte()]);
    let mut chunks = [kind, Bytes::from(frame)];
    if stream.write_all_chunks(&mut chunks).await.is_ok() {
        let _ = stream.finish();
        let _ = stream.stopped().await;
    } else {
        // Reset the stream, because dropping it would finish it as if it were complete.
        let _ = stream.reset(CODE_UNWANTED);
    }
    drop(permit);
}

fn split_frame(buffer: &mut BytesMut) -> Result<Option<BytesMut>, Failure> {
    let length = codec::frame_bytes(buffer).map_err(invalid_frame)?;
    // `length` is `None` until the header is complete, and `None` is less than any `Some`.
    if length > Some(CONTROL_BYTES) && !codec::frame_tag(buffer).is_some_and(codec::is_peer_message)
    {
        return Err(Failure::malformed("control frame is too large"));
    }
    match length {
        Some(length) if length <= buffer.len() => Ok(Some(buffer.split_to(length))),
        Some(_) | None => Ok(None),
    }
}

fn invalid_frame(error: codec::DecodeError) -> Failure {
    Failure::malformed(format!("invalid frame: {error}"))
}

fn weight(message: &PeerMessage) -> usize {
    FIXED_BYTES + message.payload_bytes()
}

/// Acquires one permit per byte, capped at `capacity` so that an oversized message can still
/// proceed.
async fn acquire(
    budget: &Arc<Semaphore>,
    bytes: usize,
    capacity: usize,
) -> Result<OwnedSemaphorePermit, Failure> {
    let permits = permits(bytes, capacity);
    let acquired = Arc::clone(budget).acquire_many_owned(permits).await;
    acquired.map_err(|_| Failure::Lost("member is stopping".to_owned()))
}

fn permits(bytes: usize, capacity: usize) -> u32 {
    u32::try_from(bytes.min(capacity)).unwrap_or(u32::MAX)
}

async fn first_failure(tasks: &mut JoinSet<Result<(), Failure>>) -> Failure {
    while let Some(ended) = tasks.join_next().await {
        if let Err(failure) = flatten_task_result(ended) {
            return failure;
        }
    }
    Failure::Lost("connection tasks exited".to_owned())
}

fn flatten_task_result(ended: Result<Result<(), Failure>, JoinError>) -> Result<(), Failure> {
    ended.unwrap_or_else(|error| Err(Failure::Lost(format!("connection task failed: {error}"))))
}

struct CloseOnDrop(Connection);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        // Has no effect if the connection is already closed.
        self.0.close(CODE_SHUTDOWN, b"connection closed");
    }
}
