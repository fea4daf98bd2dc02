//! An immutable view of the live data, for reading on other threads.

use alloc::sync::Arc;

use super::Store;
use super::auth::Auth;
use super::event::NodeState;
use super::keyspace::{Keyspace, NodeRef};
use super::lease::LeaseTable;
use super::stored::Stored;
use crate::ids::{LogId, V2Index, V3Revision};
use crate::protocol::{Path, Value};
use crate::time::ClusterTime;

/// Keys, directories, TTLs and users at one applied index, without history.
///
/// It shares its memory with the store, and keeps alive whatever the store overwrites later.
#[derive(Clone, Debug)]
pub struct Snapshot {
    pub(super) keyspace: Keyspace,
    /// May also hold the leases of nodes that were just removed.
    pub(super) leases: LeaseTable,
    auth: Arc<Auth>,
    applied: LogId,
    v2_index: V2Index,
    v3_revision: V3Revision,
    clock: ClusterTime,
    pub(super) backup_batch: usize,
}

impl Store {
    /// Takes a snapshot. The cost does not depend on the number of keys.
    #[must_use]
    pub fn snapshot(&self) -> Snapshot {
        Snapshot {
            keyspace: self.keyspace.clone(),
            leases: self.leases.table().clone(),
            auth: self.auth.clone(),
            applied: self.applied,
            v2_index: self.v2_index,
            v3_revision: self.v3.revision,
            clock: self.clock,
            backup_batch: self.thresholds.backup_batch,
        }
    }

    /// Cumulative bytes that writes have replaced or removed since this state was loaded. Its
    /// growth since a snapshot was taken bounds the memory that only snapshots keep alive.
    #[must_use]
    pub const fn displaced_bytes(&self) -> u64 {
        self.keyspace.all().displaced_bytes()
            + self.keyspace.directories().displaced_bytes()
            + self.leases.table().displaced_bytes()
    }
}

impl Snapshot {
    /// The last entry applied.
    #[must_use]
    pub const fn applied(&self) -> LogId {
        self.applied
    }

    /// The v2 index of the last event.
    #[must_use]
    pub const fn revision(&self) -> V2Index {
        self.v2_index
    }

    /// The v3 revision, or 0 before cluster format 3.
    #[must_use]
    pub const fn v3_revision(&self) -> V3Revision {
        self.v3_revision
    }

    /// The cluster time of the last entry.
    #[must_use]
    pub const fn clock(&self) -> ClusterTime {
        self.clock
    }

    /// Users and roles.
    #[must_use]
    pub const fn auth(&self) -> &Arc<Auth> {
        &self.auth
    }

    /// The number of keys, not counting directories.
    #[must_use]
    pub fn key_count(&self) -> usize {
        self.keyspace.key_count()
    }

    pub(super) fn node(&self, key: &Value, found: NodeRef<'_>) -> (Path, NodeState<Stored>) {
        let path = Path::from_key(key.clone()).expect("the keyspace holds clean paths");
        (path, self.keyspace.state(found, &self.leases))
    }
}
