//! The driver's mail, and the queues for it.
//!
//! Workers and client handles depend on this module, so they need not import the driver.

pub(crate) mod inbox;
pub(crate) mod recovered_auth;
pub(crate) mod rules;
pub(crate) mod space;
pub(crate) mod times;
pub(crate) mod unread;
pub(crate) mod v3;
pub(crate) mod watcher;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock};

use arc_swap::{ArcSwap, ArcSwapOption};
use quorate_core::hash_check::Alarm;
use quorate_core::membership::{Membership, MembershipChange};
use quorate_core::replica::Impairment;
use quorate_core::replica::{self, Input, ReplyBody};
use quorate_core::store::{Auth, Command, Filter, Header, Listing, Member, Query, Response};
use quorate_core::{BootstrapRecord, Duration, Failover, NodeId, RequestError, V2Index, WatchId};
use quorate_storage::replaced::Successor;
use quorate_storage::snapshot::SnapshotSource;
use tokio::sync::{mpsc, oneshot, watch};

use crate::error::StopError;
use crate::metrics::Metrics;
use crate::status::diagnostics::Diagnostics;
use crate::status::progress::Progress;
use crate::status::view::View;
use crate::storage::backup_ages::BackupAges;
use crate::storage::directory::wal_dir::MisplacedLog;
use crate::transport::{Arrival, MemberQuery};
use crate::util::fair_semaphore::FairSemaphore;
use inbox::Inbox;
use recovered_auth::RecoveredAuth;
use watcher::{WatchEnd, Watcher};

#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) inbox: Arc<Inbox<Mail>>,
    pub(crate) id: NodeId,
    pub(crate) bootstrap: BootstrapRecord,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) watch_credit: u32,
    pub(crate) auth: ArcSwap<Auth>,
    /// The users and roles at the end of the log that was recovered at startup. Cleared after
    /// `auth` has caught up with them.
    pub(crate) recovered_auth: ArcSwapOption<RecoveredAuth>,
    pub(crate) membership: ArcSwap<Membership>,
    pub(crate) member_attributes: ArcSwap<BTreeMap<NodeId, Arc<Member>>>,
    pub(crate) progress: Mutex<Progress>,
    pub(crate) member_changes: watch::Receiver<()>,
    pub(crate) is_removed: AtomicBool,
    /// Set once another cluster has replaced this one, which stops the member.
    pub(crate) successor: OnceLock<Successor>,
    pub(crate) space: space::SpaceState,
    pub(crate) v3: v3::V3Shared,
    pub(crate) times: times::SharedTimes,
    pub(crate) backlogs: unread::Backlogs,
    pub(crate) leader: watch::Sender<Option<NodeId>>,
    pub(crate) impairment: watch::Sender<Option<Impairment>>,
    pub(crate) corruption: watch::Sender<Alarm>,
    pub(crate) request_timeout: Duration,
    pub(crate) auth_edits: tokio::sync::Mutex<tokio::time::Instant>,
    pub(crate) transfer_timeout: Duration,
    pub(crate) storage: Arc<quorate_storage::shared::Shared>,
    pub(crate) backup_ages: BackupAges,
    pub(crate) data_dir: PathBuf,
    pub(crate) last_write_before_start: std::time::SystemTime,
    pub(crate) misplaced_log: Option<MisplacedLog>,
    pub(crate) auth_changes: watch::Sender<()>,
    pub(crate) queries: ArcSwapOption<mpsc::Sender<MemberQuery>>,
    /// Status reports ask for the retained log, whose lock a hung disk holds forever. This keeps
    /// repeated reports from using up the pool of blocking threads.
    pub(crate) backup_log_probes: FairSemaphore,
    pub(crate) rules: Arc<rules::Rules>,
}

pub(crate) type Started = oneshot::Sender<Result<(Header, Watcher), WatchEnd>>;

type Inspection = Box<dyn FnOnce(&quorate_core::Replica, quorate_core::Instant) + Send>;

#[expect(
    clippy::large_enum_variant,
    reason = "a box would cost each input an allocation"
)]
pub(crate) enum Mail {
    Propose {
        command: Command,
        reply: Reply,
        failover: Failover,
    },
    Read {
        query: Query,
        reply: Reply,
        failover: Failover,
    },
    Watch {
        filter: Filter,
        since: Option<V2Index>,
        credit: u32,
        started: Started,
        failover: Failover,
    },
    V3(v3::V3Mail),
    Unwatch {
        watch: WatchId,
    },
    View {
        reply: oneshot::Sender<View>,
    },
    TransferLeadership {
        to: NodeId,
        reply: Reply,
    },
    ChangeMembership {
        change: MembershipChange,
        reply: Reply,
    },
    Diagnostics {
        reply: oneshot::Sender<Diagnostics>,
    },
    Query {
        to: NodeId,
        query: MemberQuery,
    },
    HashCheck(HashCheckMail),
    Arrival(Arrival),
    SnapshotPinned {
        to: NodeId,
        source: Result<Arc<SnapshotSource>, String>,
    },
    Input(Input),
    Inspect(Inspection),
    Fatal(StopError),
    Shutdown,
}

pub(crate) enum HashCheckMail {
    /// Starts responding to the peers' comparisons, for the indexes from the applied one on, and
    /// compares periodically. `done` is signaled after the first comparison.
    Start { done: oneshot::Sender<()> },
    /// Clears the `CORRUPT` alarm for `member` or, without one, the alarm that names no member.
    Disarm {
        member: Option<NodeId>,
        done: oneshot::Sender<()>,
    },
}

impl Mail {
    /// Mail that is neither a request nor a new watch has no client, and gets `Immediate`.
    pub(crate) const fn failover(&self) -> Failover {
        if let Self::Propose { failover, .. }
        | Self::Read { failover, .. }
        | Self::Watch { failover, .. }
        | Self::V3(v3::V3Mail::Call { failover, .. } | v3::V3Mail::Watch { failover, .. }) = self
        {
            *failover
        } else {
            Failover::Immediate
        }
    }

    pub(crate) const fn deadline(&self) -> Option<std::time::Instant> {
        if let Self::V3(v3::V3Mail::Call { deadline, .. }) = self {
            *deadline
        } else {
            None
        }
    }

    pub(crate) fn keepalive_stream(&self) -> replica::KeepaliveStream {
        if let Self::V3(v3::V3Mail::Call { stream, .. }) = self {
            *stream
        } else {
            replica::KeepaliveStream::default()
        }
    }

    pub(crate) fn payload_bytes(&self) -> usize {
        if let Self::Propose { command, .. } = self {
            command.weight()
        } else if let Self::V3(mail) = self {
            mail.payload_bytes()
        } else if let Self::Read {
            query: Query { path, .. },
            ..
        }
        | Self::Watch {
            filter: Filter { path, .. },
            ..
        } = self
        {
            path.len()
        } else {
            0
        }
    }
}

/// The result of [`Node::read_lazy`](crate::Node::read_lazy).
#[derive(Debug)]
pub struct LazyRead {
    /// The node that was read, without children.
    pub response: Response,
    /// The children, if the node is a directory.
    pub listing: Option<Listing>,
    /// How stale a local read may be: the time since this member last heard from its leader or, as
    /// the leader, from a quorum. `None` if it has known no leader since it started.
    pub age: Option<Duration>,
}

#[derive(Debug)]
pub(crate) enum Reply {
    Plain(oneshot::Sender<Result<Response, RequestError>>),
    /// With the reply to a read goes its [`LazyRead::age`].
    Read(oneshot::Sender<Result<(replica::Reply, Option<Duration>), RequestError>>),
    V3(v3::V3Reply),
}

impl Reply {
    pub(crate) fn send(
        self,
        result: Result<replica::Reply, RequestError>,
        age: impl FnOnce() -> Option<Duration>,
    ) {
        match self {
            Self::Plain(reply) => {
                let _ = reply.send(result.and_then(replica::Reply::into_response));
            }
            Self::V3(reply) => {
                let _ = reply.send(result.and_then(|it| {
                    let ReplyBody::V3(outcome) = it.body else {
                        return Err(RequestError::Dropped);
                    };
                    Ok((it.header.term, outcome))
                }));
            }
            Self::Read(reply) => {
                let _ = reply.send(result.map(|it| (it, age())));
            }
        }
    }
}
