//! The messages and shared state through which v3 clients reach the driver.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use quorate_core::session::WatchControl;
use quorate_core::store::v3::{Call, Notification, Outcome, View, Watch};
use quorate_core::{Failover, Index, RequestError, Term, WatchId};
use tokio::sync::{Semaphore, mpsc, oneshot};

use super::unread::{Backlog, Unread};
use crate::util::fair_semaphore::FairSemaphore;

/// The most scans of memory that run at once: large reads, and all other work of
/// [`Node::offload`](crate::Node::offload).
const SCANS_MAX: usize = 8;
/// The same for scans that read history from disk.
const DISK_SCANS_MAX: usize = 2;
/// The same for reads of a few cold values, which mostly wait for the disk.
const VALUE_READS_MAX: usize = 32;
/// Extra scans of each kind, for users or connections that have none running.
const SPARE_SCANS: usize = 2;
/// The most concurrent reads for backups. They have their own limit, so they never wait for a
/// client's read.
const BACKUP_READS_MAX: usize = 2;
/// The most scans that may wait. Each holds a snapshot of the store.
pub(crate) const QUEUED_SCANS_MAX: usize = 4096;
/// v3 watches are numbered from here, and v2 watches from 1.
const FIRST_ID: u64 = 1 << 63;

/// The part of a v3 response header that changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct V3Header {
    /// The v3 revision; 0 until cluster format 3 is active.
    pub revision: i64,
    /// The Raft term.
    pub term: u64,
}

pub(crate) type V3Reply = oneshot::Sender<Result<(Term, Outcome), RequestError>>;

/// A notification and, if its memory is charged to the client, the guard that counts it.
pub(crate) type Update = (Notification, Option<Unread>);

pub(crate) enum V3Mail {
    Call {
        call: Call,
        admitted: Option<Index>,
        reply: V3Reply,
        failover: Failover,
        deadline: Option<std::time::Instant>,
        stream: quorate_core::replica::KeepaliveStream,
    },
    Cache(Box<View>),
    /// Opens the watch stream with this ID. Flow control in its watches bounds the channel.
    OpenStream(u64, mpsc::UnboundedSender<Update>, Arc<Backlog>),
    CloseStream(u64),
    Watch {
        stream: u64,
        watch: WatchId,
        filter: Watch,
        credit: u32,
        needs_previous: bool,
        failover: Failover,
    },
    Control(u64, WatchControl),
}

impl V3Mail {
    pub(crate) fn payload_bytes(&self) -> usize {
        match self {
            Self::Call { call, .. } => call.weight(),
            Self::Watch { filter, .. } => filter.keys.key.len() + filter.keys.end.len(),
            Self::Cache(_) | Self::OpenStream(..) | Self::CloseStream(..) | Self::Control(..) => 0,
        }
    }
}

#[derive(Debug)]
pub(crate) struct V3Shared {
    revision: AtomicI64,
    term: AtomicU64,
    next_id: AtomicU64,
    pub(crate) scans: FairSemaphore,
    pub(crate) history_scans: FairSemaphore,
    pub(crate) value_reads: FairSemaphore,
    pub(crate) backup_reads: Arc<Semaphore>,
    pub(crate) queued_scans: Semaphore,
}

impl V3Shared {
    pub(crate) fn new() -> Self {
        Self {
            revision: AtomicI64::new(0),
            term: AtomicU64::new(0),
            next_id: AtomicU64::new(FIRST_ID),
            scans: FairSemaphore::new(SCANS_MAX, SPARE_SCANS),
            history_scans: FairSemaphore::new(DISK_SCANS_MAX, SPARE_SCANS),
            value_reads: FairSemaphore::new(VALUE_READS_MAX, SPARE_SCANS),
            backup_reads: Arc::new(Semaphore::new(BACKUP_READS_MAX)),
            queued_scans: Semaphore::new(QUEUED_SCANS_MAX),
        }
    }

    pub(crate) fn header(&self) -> V3Header {
        V3Header {
            revision: self.revision.load(Ordering::Acquire),
            term: self.term.load(Ordering::Acquire),
        }
    }

    pub(crate) fn set_header(&self, header: V3Header) {
        if header != self.header() {
            self.term.store(header.term, Ordering::Release);
            self.revision.store(header.revision, Ordering::Release);
        }
    }

    pub(crate) fn next_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }
}
