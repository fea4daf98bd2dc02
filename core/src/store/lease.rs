//! Table `lease`: expiry deadlines in cluster time.
//!
//! A v2 TTL is a private lease for one node, with an ID from a reserved range. This module reads no
//! clock: an overdue lease remains until a log entry expires it.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::btree::{BTree, ByteSize, SortKey};
use super::event::{Lease, NodeState};
use super::keyspace::{Keyspace, NodeRef};
use super::row::{Row, RowKey};
use super::stored::Stored;
use super::tracker::ChangeTracker;
use crate::ids::{ChangeId, LeaseId};
use crate::protocol::Path;
use crate::time::{ClusterTime, Duration};

/// The row of a v2 TTL.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseRow {
    /// The granted TTL.
    pub granted: Duration,
    /// The expiry time.
    pub deadline: ClusterTime,
    /// The node that it belongs to.
    pub path: Path,
}

impl SortKey for LeaseId {}

impl ByteSize for LeaseId {
    fn byte_size(&self) -> u64 {
        size_of::<Self>() as u64
    }
}

impl ByteSize for LeaseRow {
    fn byte_size(&self) -> u64 {
        (size_of::<Self>() + self.path.len()) as u64
    }
}

pub(super) type LeaseTable = BTree<LeaseId, LeaseRow>;

impl LeaseTable {
    pub(super) fn lease(&self, id: LeaseId) -> Lease {
        let row = self.get(&id).expect("a node's lease is in the table");
        Lease {
            id,
            granted: row.granted,
            deadline: row.deadline,
        }
    }

    pub(super) fn state(&self, found: NodeRef<'_>) -> NodeState<Stored> {
        NodeState {
            value: match found {
                NodeRef::Key(row) => Some(row.value.clone()),
                NodeRef::Directory(_) => None,
            },
            created: found.changed().created(),
            modified: found.changed().modified(),
            lease: found.lease().map(|id| self.lease(id)),
        }
    }
}

/// An entry of the expiry queue: the deadline, the node's creation, its path and the lease ID.
type Due = (ClusterTime, ChangeId, Path, LeaseId);

impl ByteSize for Due {}
impl SortKey for Due {}

/// All leases. Cloning costs O(1), because a full backup clones the store in one step.
///
/// Invariant: `due` holds the lease of each live node once, in expiry order: by deadline, creation
/// of the node, and path. A lease below a removed directory is an *orphan* until the deferred
/// cleanup in `backlog` reaches it: its row stays unchanged, and it may or may not be in `due`. The
/// same holds below a directory that the next entry expires.
#[derive(Clone, Debug, Default)]
pub(super) struct Leases {
    rows: LeaseTable,
    due: BTree<Due, ()>,
}

impl Leases {
    pub(super) fn attach(
        &mut self,
        tracker: &mut ChangeTracker,
        id: LeaseId,
        row: LeaseRow,
        created: ChangeId,
    ) {
        assert!(
            id >= LeaseId::PRIVATE,
            "a TTL takes a private lease, not {id}"
        );
        tracker.change(RowKey::Lease(id), None, Some(Row::Lease(row.clone())));
        assert!(self.restore(id, row, created), "lease {id} is in use");
    }

    pub(super) fn detach(&mut self, tracker: &mut ChangeTracker, id: LeaseId, created: ChangeId) {
        let row = self
            .rows
            .remove(&id)
            .expect("a node's lease is in the table");
        let due = (row.deadline, created, row.path.clone(), id);
        self.due.remove(&due);
        tracker.change(RowKey::Lease(id), Some(Row::Lease(row)), None);
    }

    /// Restarts, from `now`, the TTLs that were granted at or after `since`.
    pub(super) fn grant_anew(
        &mut self,
        tracker: &mut ChangeTracker,
        keyspace: &Keyspace,
        since: ClusterTime,
        now: ClusterTime,
    ) {
        let is_recent = |row: &LeaseRow| row.deadline >= since + row.granted;
        let recent = self.rows.iter().filter(|(_, row)| is_recent(row));
        let recent = recent.filter(|(id, row)| keyspace.has_lease(&row.path, *id));
        let recent: BTreeSet<LeaseId> = recent.map(|&(id, _)| id).collect();
        let due = self.queue().filter(|(.., id)| recent.contains(id));
        let due: Vec<Due> = due.cloned().collect();
        for due in due {
            self.due.remove(&due);
            let (_, created, path, id) = due;
            let old = self.rows.get(&id).expect("a due lease has a row").clone();
            let mut row = old.clone();
            row.deadline = now + row.granted;
            self.rows.insert(id, row.clone());
            self.due.insert((row.deadline, created, path, id), ());
            let (old, new) = (Row::Lease(old), Row::Lease(row));
            tracker.change(RowKey::Lease(id), Some(old), Some(new));
        }
    }

    /// Restores a saved row. Returns `false` if it is a duplicate.
    pub(super) fn restore(&mut self, id: LeaseId, row: LeaseRow, created: ChangeId) -> bool {
        let due = (row.deadline, created, row.path.clone(), id);
        let first = self.due.insert(due, ()).is_none();
        self.rows.insert(id, row).is_none() && first
    }

    pub(super) const fn table(&self) -> &LeaseTable {
        &self.rows
    }

    /// Dequeues up to `budget` of the orphans that an entry which expires `limit` nodes at `now`
    /// would have to skip. That includes the leases below a directory that it expires first.
    /// Returns their number.
    pub(super) fn prune_orphans(
        &mut self,
        keyspace: &Keyspace,
        now: ClusterTime,
        mut limit: u32,
        budget: usize,
    ) -> usize {
        let mut expiring = BTreeSet::new();
        let mut orphans = Vec::new();
        for due @ (deadline, _, path, id) in self.queue() {
            if *deadline > now || limit == 0 || orphans.len() == budget {
                break;
            }
            let expires_with_parent =
                !expiring.is_empty() && path.ancestors().any(|above| expiring.contains(&above));
            if expires_with_parent || !keyspace.has_lease(path, *id) {
                orphans.push(due.clone());
                continue;
            }
            limit -= 1;
            if matches!(
                keyspace.lease_holder(path, *id),
                Some(NodeRef::Directory(_))
            ) {
                expiring.insert(path.clone());
            }
        }
        for orphan in &orphans {
            self.due.remove(orphan);
        }
        orphans.len()
    }

    /// Dequeues the first live node that is due by `now`. The caller must remove it.
    pub(super) fn pop_due(
        &mut self,
        keyspace: &Keyspace,
        now: ClusterTime,
    ) -> Option<(Path, LeaseId)> {
        loop {
            let (due, ()) = self.due.nth(0).filter(|(due, ())| due.0 <= now)?.clone();
            self.due.remove(&due);
            let (_, _, path, id) = due;
            if keyspace.has_lease(&path, id) {
                return Some((path, id));
            }
        }
    }

    pub(super) fn due_from(
        &self,
        since: ClusterTime,
    ) -> impl Iterator<Item = (ClusterTime, LeaseId)> {
        // Each poll of the replica asks for the first deadline, which needs no search.
        let first = (since > ClusterTime::ZERO)
            .then(|| (since, ChangeId::default(), Path::root(), LeaseId(0)));
        let due = self.due.iter_from(first.map_or(0, |it| self.due.rank(&it)));
        due.map(|&((deadline, _, _, id), ())| (deadline, id))
    }

    fn queue(&self) -> impl Iterator<Item = &Due> {
        self.due.iter().map(|(due, ())| due)
    }

    pub(super) fn granted(&self, id: LeaseId) -> Duration {
        self.rows.get(&id).map_or(Duration::ZERO, |row| row.granted)
    }

    pub(super) fn len(&self) -> usize {
        self.rows.len()
    }

    pub(super) fn rows(&self) -> impl Iterator<Item = (RowKey, Row)> {
        self.rows
            .iter()
            .map(|(id, row)| (RowKey::Lease(*id), Row::Lease(row.clone())))
    }
}
