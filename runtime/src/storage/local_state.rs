//! The state in one member's tables and log, for a backup without a quorum.

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use quorate_core::raft::Entry;
use quorate_core::store::{Snapshot, Store};
use quorate_storage::layout::WAL;

/// What one member holds. It may lack acknowledged writes, and include unacknowledged ones.
#[derive(Debug)]
pub struct LocalState {
    /// The state after the whole log.
    pub snapshot: Snapshot,
    /// The ID of the member's cluster, or 0 if it has none yet.
    pub cluster_id: u64,
    /// The time since the member last heard from a leader or, if it has heard from none since it
    /// started, since it last wrote its log.
    pub age: Duration,
    /// Whether the state may end early, because the log is corrupt or missing, or needs a value
    /// that cannot be read.
    pub is_truncated: bool,
    /// Why the log could not be used at all, so that the state is that of the last checkpoint.
    pub log_error: Option<String>,
}

impl LocalState {
    /// Replays `log` on `store`. Returns `None` if the member has never received any data.
    pub(crate) fn new(
        mut store: Store,
        log: &[Entry],
        cluster_id: u64,
        age: Duration,
    ) -> Option<Self> {
        let is_truncated = store.replay_log(log).is_err();
        (store.applied().index.0 > 0).then(|| Self {
            snapshot: store.snapshot(),
            cluster_id,
            age,
            is_truncated,
            log_error: None,
        })
    }
}

/// When the WAL in `data_dir` was last written, or now if that is unknown. Recovery writes to the
/// WAL, so call this before it.
pub(crate) fn last_write(data_dir: &Path) -> SystemTime {
    last_modified(&data_dir.join(WAL)).unwrap_or_else(SystemTime::now)
}

pub(crate) fn last_modified(directory: &Path) -> Option<SystemTime> {
    let times = fs::read_dir(directory).ok()?.flatten().filter_map(|entry| {
        let found = entry.metadata().ok()?;
        if found.is_dir() {
            last_modified(&entry.path())
        } else {
            found.modified().ok()
        }
    });
    times.max()
}
