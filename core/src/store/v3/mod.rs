//! The etcd v3 API on the store's keys and history.
//!
//! | Files | Job |
//! |---|---|
//! | `batch` | Watch updates |
//! | `plan`, `check`, `apply` | Choose a write's branches, check them, and run them in steps |
//! | `cost` | Estimate a transaction's work before it enters the log |
//! | `mutate` | Change one key, and keep v2's view of it consistent |
//! | `history_view` | List changes in pages, regardless of compaction |
//! | `lease` | Leases and their keys |
//! | `range` | Select, sort and limit the keys of a range |
//! | `purge` | Remove history, and the other copies of old values |
//! | `read`, `source`, `outcome`, `partial`, `cache` | Capture a read, and evaluate it later |
//!
//! The v3 revision is a second counter beside the v2 index. It is 0 until cluster format 3.

mod apply;
mod batch;
mod cache;
mod check;
mod cost;
mod history_view;
mod lease;
mod mutate;
mod outcome;
mod partial;
mod plan;
mod purge;
mod range;
mod read;
mod source;

use serde::{Deserialize, Serialize};

pub(super) use batch::load_records;
pub use batch::{Batch, Notification, WatchEvent, WatchUpdate};
pub use cache::View;
pub(crate) use cache::ViewCache;
pub use history_view::{
    HistoryEvent, HistoryGone, HistoryPage, HistoryPosition, HistoryQuery, HistoryView,
};
pub(super) use lease::{SharedLease, SharedLeases};
pub use outcome::Outcome;
pub use purge::Purge;

pub use crate::protocol::v3::{
    Call, Compare, DEPTH_MAX, Delete, Error, KEY_BYTES_MAX, KeyRange, KeyValue, MoveRole,
    MoveState, Op, OpResult, Put, Range, Relation, Reply, Request, SortBy, TTL_MAX, Target, Txn,
    Watch,
};

use super::{Row, RowKey, Store, reserved};
use crate::ids::{V2Index, V3Revision};
use crate::store::SystemTable;

/// The v2 indexes that a new cluster uses up without writing a key.
const RESERVED_INDEXES: V2Index = V2Index(2);

#[derive(Clone, Debug, Default)]
pub(super) struct State {
    pub(super) revision: V3Revision,
    pub(super) before: V3Revision,
    compacted: Option<V3Revision>,
    progress: apply::Progress,
    pub(super) purge: Option<Purge>,
}

/// The table row that stores the v3 counters. Like the head row, it is built on demand.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Revisions {
    pub(super) current: V3Revision,
    pub(super) compacted: Option<V3Revision>,
    pub(super) retained: V3Revision,
}

impl Revisions {
    pub(super) fn row(&self) -> (RowKey, Row) {
        (SystemTable::Revisions.key(&[]), reserved::row(self))
    }

    pub(super) fn into_state(self) -> State {
        State {
            revision: self.current,
            before: self.current,
            compacted: self.compacted,
            ..State::default()
        }
    }
}

impl Store {
    /// The current v3 revision, or 0 before cluster format 3.
    #[must_use]
    pub const fn v3_revision(&self) -> V3Revision {
        self.v3.revision
    }

    /// The oldest revision from which this member can serve reads and watches.
    #[must_use]
    pub fn v3_floor(&self) -> i64 {
        self.replicated_floor().max(self.history.evicted_floor())
    }

    /// The revision of the last explicit compaction, or -1.
    #[must_use]
    pub fn v3_compacted(&self) -> V3Revision {
        self.v3.compacted.unwrap_or(-1)
    }

    /// The oldest readable revision in the replicated state, ignoring the history that this member
    /// has evicted from its own disk.
    fn replicated_floor(&self) -> i64 {
        self.history.v3_floor.max(self.v3_compacted())
    }

    pub(super) const fn has_v3(&self) -> bool {
        self.v3.revision > 0
    }

    /// Sets the first v3 revision, above the revisions that existing keys derive from their v2
    /// indexes.
    pub(super) fn activate_v3(&mut self) {
        if self.v2_index <= RESERVED_INDEXES && self.key_count() == 0 {
            self.v3.revision = 1;
        } else {
            self.skip_to_revision(self.v2_index.0.cast_signed() + 1);
        }
    }

    /// Continues at `revision` without any older history.
    pub(super) const fn skip_to_revision(&mut self, revision: V3Revision) {
        self.v3.revision = revision;
        self.history.v3_floor = revision;
    }

    /// The row that stores the v3 counters. There is none before cluster format 3.
    pub(super) fn revisions_row(&self) -> Option<(RowKey, Row)> {
        let revisions = Revisions {
            current: self.v3.revision,
            compacted: self.v3.compacted,
            retained: self.history.v3_floor,
        };
        self.has_v3().then(|| revisions.row())
    }
}
