//! Items that only quorate's own programs need. Any release may change them.

pub use crate::history_limits::HistoryLimits;
pub use crate::mailbox::LazyRead;
pub use crate::mailbox::unread::UnreadMeter;
pub use crate::metrics::{CONTENT_TYPE, encode as encode_metrics};
pub use crate::node::access::{RateWait, ReservedQuota};
pub use crate::node::admin::DefragmentError;
pub use crate::node::backup::LogPage;
pub use crate::node::history::{History, UnknownRevision};
pub use crate::node::watch_stream::WatchChannel;
pub use crate::status::diagnostics::{Diagnostics, DiskStatus, PeerStatus, PurgeStatus};
pub use crate::status::progress::Progress;
pub use crate::storage::backup_ages::BackupKind;
pub use crate::storage::directory::contents::{is_in_use, is_replaced, member_in};
pub use crate::storage::directory::disk_id;
pub use crate::storage::directory::offline::{read_maybe_running, read_stopped};
pub use crate::storage::directory::restore::{RestoreOptions, is_restored, restore};
pub use crate::storage::directory::state::{DirectoryState, is_formatted, is_initialized};
pub use crate::storage::directory::wal_dir::{MisplacedLog, log_owners};
pub use crate::storage::force_new::{forced_from, skip_log_entries};
pub use crate::storage::local_state::LocalState;
pub use crate::times::time_map::{Located, TimeMap};
pub use crate::transport::{
    MemberQuery, MemberQueryError, PeerError, PeerErrorKind, PeerPhase, Rendezvous,
    RendezvousDialer, Transfer,
};
pub use crate::util::fair_semaphore::{FairPermit, FairSemaphore, Owner};
pub use crate::util::runtime_thread::RuntimeThread;
