//! The events that a driver feeds to a replica.

use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::sync::Arc;

use super::Policy;
use crate::ids::{DiskId, Index, LogId, NodeId, RequestId, V2Index, WatchId, WriteSeq};
use crate::membership::{ClusterFormat, MembershipChange};
use crate::protocol::{Command, PeerMessage};
use crate::session::WatchControl;
use crate::store::{Changes, Filter, HistoryLost, Query, SliceEvents, SliceId, Store, v3};
use crate::time::Duration;
use crate::wal::LogPurge;

/// An event for [`Replica::handle_input`](super::Replica::handle_input).
///
/// Each input with a `request` gets exactly one [`Output::Reply`](super::Output::Reply). The driver
/// chooses request and watch IDs, which must not be in use.
#[derive(Clone, Debug)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
#[non_exhaustive]
// `arbitrary` picks variants by position. It skips the newer ones, so that saved fuzz corpora keep
// their meaning, and those that return data from an output. `InputKind` has them all.
#[expect(
    clippy::large_enum_variant,
    reason = "an input is handled at once, so a box for the rare `SetPolicy` would save nothing"
)]
pub enum Input {
    /// The clock has reached [`Replica::deadline`](super::Replica::deadline). Harmless at any time.
    Deadline,
    /// A message has arrived from a peer. Its content is not trusted.
    Receive {
        /// The sender, as authenticated by the transport.
        from: NodeId,
        /// The decoded message.
        message: PeerMessage,
    },
    /// Submits a write.
    Propose {
        /// The ID of the reply.
        request: RequestId,
        /// The command to apply.
        command: Command,
    },
    /// Submits a v2 read.
    Read {
        /// The ID of the reply.
        request: RequestId,
        /// The node to read.
        query: Query,
    },
    /// Cancels a request. It gets its reply now, unless it already has one.
    Cancel {
        /// The request to cancel.
        request: RequestId,
    },
    /// Opens a v2 watch. [`Output::Watching`](super::Output::Watching) or
    /// [`Output::WatchEnd`](super::Output::WatchEnd) follows at once.
    Watch {
        /// The watch's ID.
        watch: WatchId,
        /// The keys to watch.
        filter: Filter,
        /// The first v2 index to deliver; `None` means the next one.
        since: Option<V2Index>,
        /// The number of events that may be delivered before more credit is granted.
        credit: u32,
    },
    /// Grants a watch more credit.
    Credit {
        /// The watch's ID.
        watch: WatchId,
        /// Events for a v2 watch, and bytes for a v3 watch.
        events: u32,
    },
    /// Requests a progress notification for one watch.
    Progress {
        /// The watch's ID. An unknown one is ignored.
        watch: WatchId,
    },
    /// Closes a watch. No further output mentions it, except v3 updates that are already queued.
    Unwatch {
        /// The watch's ID. An unknown one is ignored.
        watch: WatchId,
    },
    /// Completes [`Output::Persist`](super::Output::Persist).
    Persisted {
        /// This write and all earlier ones are synced.
        through: WriteSeq,
    },
    /// The checkpoint in flight is durable.
    Checkpointed {
        /// The last entry that it contains.
        applied: LogId,
    },
    /// The checkpoint in flight has failed. Its changes become part of the next one.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    CheckpointFailed {
        /// The content of [`Output::Checkpoint`](super::Output::Checkpoint).
        changes: Changes,
    },
    /// Completes [`Output::ReadHistory`](super::Output::ReadHistory).
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    HistoryRead {
        /// The slice that was read.
        slice: SliceId,
        /// Its events, unless the file is missing or corrupt.
        events: Result<SliceEvents, HistoryLost>,
    },
    /// A snapshot transfer has started, so the log after it must be retained.
    SnapshotStarted {
        /// The receiving member.
        to: NodeId,
        /// The last entry in the snapshot.
        last: LogId,
    },
    /// Completes [`Output::SendSnapshot`](super::Output::SendSnapshot), even if the transfer never
    /// started.
    SnapshotSent {
        /// The receiving member.
        to: NodeId,
        /// The last entry in the snapshot.
        last: LogId,
        /// Whether the member has received and verified all of it.
        delivered: bool,
    },
    /// A snapshot from a peer is verified and durable in tables of its own. A write that installs
    /// it follows, or [`Output::DropSnapshot`](super::Output::DropSnapshot).
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    SnapshotReceived {
        /// The store in those tables.
        store: Box<Store>,
    },
    /// The transport has lost its connection to a peer, or has dropped messages to it.
    Unreachable {
        /// The peer.
        peer: NodeId,
    },
    /// Whether the disk has no space for more log. Meanwhile new data is refused, and a leader
    /// transfers leadership.
    DiskFull(bool),
    /// Asks the leader to transfer leadership (thesis §3.10). A successful reply means that the
    /// transfer has started; it is abandoned after an election timeout.
    TransferLeadership {
        /// The ID of the reply.
        #[cfg_attr(feature = "arbitrary", arbitrary(value = RequestId::ZERO))]
        request: RequestId,
        /// The next leader.
        to: NodeId,
    },
    /// Refuses new requests, finishes those in progress and writes a last checkpoint. See
    /// [`Replica::is_finished`](super::Replica::is_finished).
    Shutdown,
    /// Submits a v3 read or write.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    Call {
        /// The ID of the reply.
        request: RequestId,
        /// A request that has passed [`v3::Request::validate`], and its user.
        call: v3::Call,
        /// See [`Command::admitted`].
        admitted: Option<Index>,
    },
    /// Keeps a view from [`v3::Outcome::evaluate`] for later pages of the same range.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    CacheView(Box<v3::View>),
    /// Opens a v3 watch, which gets [`Output::WatchUpdate`](super::Output::WatchUpdate)s.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    WatchV3 {
        /// The stream to which the watch belongs.
        stream: u64,
        /// The watch's ID.
        watch: WatchId,
        /// The keys and revisions to watch.
        filter: v3::Watch,
        /// The bytes that may be delivered before more credit is granted.
        credit: u32,
    },
    /// Requests one progress notification, for when every watch of a v3 stream has caught up.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    StreamProgress {
        /// The stream's ID.
        stream: u64,
    },
    /// Closes all watches of a v3 stream. Updates that are already queued are still delivered.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    CloseStream {
        /// The stream's ID.
        stream: u64,
    },
    /// Requests a membership change at any member. It succeeds once this member has applied the
    /// whole change.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    ChangeMembership {
        /// The ID of the reply.
        request: RequestId,
        /// The change to make.
        change: MembershipChange,
    },
    /// A peer has proved that it belongs to this cluster. Its messages are accepted from now on,
    /// even if this member has missed its addition.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    PeerConnected {
        /// The peer.
        peer: NodeId,
        /// The ID of its data directory.
        disk: DiskId,
        /// The highest cluster format that it supports.
        format_max: ClusterFormat,
    },
    /// An authenticated peer has applied this member's removal.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    Removed,
    /// Replaces the member's resource policy.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    SetPolicy(Policy),
    /// The driver is about to delete history slices. Watches that need them end as cleared.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    HistoryEvicted {
        /// The last v2 index in those slices.
        through: V2Index,
    },
    /// Whether the disk is short of space even without history. Meanwhile the member checkpoints
    /// sooner, and keeps the log for its peers in memory only.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    DiskPressure(bool),
    /// Makes the next checkpoint due at once, to free disk space.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    CheckpointNow,
    /// The peers that are known not to be running, as opposed to unreachable. A member without a
    /// leader keeps its clients, instead of [sending them elsewhere](super::Impairment), if the
    /// remaining peers cannot form a quorum.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    PeersDown(BTreeSet<NodeId>),
    /// Whether the [hash check](crate::hash_check) has found this member's state to differ from the
    /// majority's. It then [refuses requests and ends its watches](super::Impairment::Corrupt).
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    Corrupt(bool),
    /// Completes [`Output::ReadHistory`](super::Output::ReadHistory) with only what the
    /// [watched keys](crate::store::Watches::watched_keys) need.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    HistoryReadFor {
        /// The slice that was read.
        slice: SliceId,
        /// The keys whose events have their values.
        keys: Arc<[v3::KeyRange]>,
        /// All its events, or none if it changes none of the keys.
        events: Result<SliceEvents, HistoryLost>,
    },
    /// Takes credit from a v3 watch. Updates that are already queued are still delivered.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    ReclaimCredit {
        /// The watch's ID.
        watch: WatchId,
        /// The credit to take.
        bytes: u32,
    },
    /// The network's latency to a connected peer. Appends and read rounds to a distant peer
    /// overlap. Any value is safe, and without this input they do not overlap.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    RoundTrip {
        /// The peer.
        peer: NodeId,
        /// The round-trip time, without queueing or processing.
        time: Duration,
    },
    /// Completes [`Output::PurgeLog`](super::Output::PurgeLog).
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    LogPurged {
        /// The entry of the purge.
        index: Index,
        /// The result of [`Wal::purge`](crate::wal::Wal::purge).
        result: LogPurge,
    },
    /// Completes [`Output::PurgeTables`](super::Output::PurgeTables). A driver that has recorded
    /// this durably passes it again before the first poll after a restart. Otherwise the member
    /// repeats the work.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    Purged {
        /// The entry of the purge.
        index: Index,
    },
    /// The checkpoint in flight waits for disk space that is being freed. New data waits too until
    /// that checkpoint ends, or the log would fill the disk meanwhile.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    CheckpointAwaitsSpace,
    /// The last checkpoint is corrupt on disk. The next is due at once, even if nothing has
    /// changed, and the driver writes all rows of the [store](super::Replica::store) with it.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    CheckpointCorrupt,
    /// The WAL is corrupt on disk. The member replaces its files as for a purge, with an
    /// [`Output::PurgeLog`](super::Output::PurgeLog) whose index is zero.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    LogCorrupt,
    /// The data directory was emptied, deleted, moved or replaced. The member
    /// [withdraws](super::Impairment::DirectoryLost) from the cluster, and creates no files.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    DirectoryLost,
    /// A snapshot could not be read from this member's disk, or its receiver found it corrupt. If
    /// that happens again before one is delivered, a leader transfers leadership.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    SnapshotUnreadable,
    /// Like [`DirectoryLost`](Self::DirectoryLost), but only the WAL's directory is lost. The
    /// member writes a checkpoint, since its memory may have the only copy of the latest writes.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    LogLost,
    /// The very same files are back in both directories, so the member rejoins the cluster. The
    /// write in flight, if any, is still completed.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    DirectoryReturned,
    /// There is evidence that the process of a peer has ended. If that peer leads and does not
    /// answer a probe, it is replaced before the election timeout. False evidence is safe.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    PeerGone {
        /// The peer.
        peer: NodeId,
    },
    /// The checkpoint in flight has advanced. If it is slow, writes slow down so that they need
    /// not stop. Report once at the start, and then every few seconds of a checkpoint; or never.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    CheckpointProgress {
        /// The work that is done, in any unit that is roughly proportional to time.
        done: u64,
        /// The work of the whole checkpoint.
        total: u64,
    },
    /// Completes [`Output::ReadHistory`](super::Output::ReadHistory) with the result of its
    /// [request](super::Replica::history_request).
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    HistorySearched(crate::store::HistoryResponse),
    /// The client of a v3 watch wants no previous values, so they need not be read from disk. The
    /// value in each event's `prev_kv` is then unspecified.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    OmitPreviousValues {
        /// The watch's ID.
        watch: WatchId,
    },
    /// Completes [`Output::ReadValues`](super::Output::ReadValues).
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    ValuesRead(super::ValueResponse),
    /// Whether the last checkpoint refers to a value that is neither on disk nor in memory. The
    /// member then [steps aside](super::Impairment::ValueLost) until a snapshot has repaired it.
    #[cfg_attr(feature = "arbitrary", arbitrary(skip))]
    ValuesLost(bool),
}

impl Input {
    /// The input for a message from the v3 stream `stream`.
    #[must_use]
    pub const fn control(stream: u64, control: WatchControl) -> Self {
        match control {
            WatchControl::Credit(watch, events) => Self::Credit { watch, events },
            WatchControl::Reclaim(watch, bytes) => Self::ReclaimCredit { watch, bytes },
            WatchControl::Progress(watch) => Self::Progress { watch },
            WatchControl::StreamProgress => Self::StreamProgress { stream },
            WatchControl::Close(watch) => Self::Unwatch { watch },
        }
    }
}
