//! Deletes and expires keys and directories.
//!
//! A watch on a node below a removed directory finds its removal by its descendant record.

use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::Store;
use super::backlog::{Task, advance};
use super::event::{Action, Audience, Event, NodeState};
use super::keyspace::{Descendants, NodeRef, RemovedNode};
use super::residency::OPERANDS_LOADED;
use super::tag::{Meta, RevisionTag, Visibility};
use super::write::compare_with;
use super::{Record, Stored};
use crate::ids::{ChangeId, V2Index};
use crate::protocol::{Delete, Path, Refusal, Scope};
use crate::time::ClusterTime;

/// A node that was removed from the keyspace, and whose event has yet to be built.
pub(super) struct Removed {
    path: Path,
    node: NodeState<Stored>,
    kind: RemovedKind,
}

enum RemovedKind {
    Key(Meta),
    EmptyDirectory,
    Tree(Box<Descendants>),
}

impl Store {
    pub(super) fn delete(&mut self, delete: &Delete) -> Result<Arc<Event>, Refusal> {
        let path = &delete.path;
        let action = match &delete.scope {
            Scope::Key | Scope::EmptyDirectory | Scope::Tree if path.is_root() => {
                return Err(Refusal::RootIsReadOnly);
            }
            Scope::Key | Scope::EmptyDirectory | Scope::Tree => Action::Delete,
            Scope::Matches(_) => Action::CompareAndDelete,
        };
        match (self.keyspace.find(path)?, &delete.scope) {
            (NodeRef::Key(_), Scope::Key | Scope::EmptyDirectory | Scope::Tree) => {}
            (NodeRef::Key(row), Scope::Matches(compare)) => compare_with(row, compare)?,
            (NodeRef::Directory(_), Scope::Tree) => {}
            (NodeRef::Directory(row), Scope::EmptyDirectory)
                if !self.keyspace.has_children(path, row) => {}
            (NodeRef::Directory(_), Scope::EmptyDirectory) => {
                return Err(Refusal::NotEmpty(path.clone()));
            }
            (NodeRef::Directory(_), Scope::Key | Scope::Matches(_)) => {
                // etcd gives no cause for a compareAndDelete of the root.
                return Err(Refusal::NotAKey((!path.is_root()).then(|| path.clone())));
            }
        }
        let removed = self.take_node(path);
        let record = match self.has_v3() {
            true => Some(self.publish_tagged_removal(removed, action)),
            false => (self.publish_untagged_removals(alloc::vec![removed], action)).pop(),
        };
        let record = record.expect("one removal makes one event");
        Ok(record.to_v2().expect(OPERANDS_LOADED))
    }

    /// Before an expiry entry, dequeues a bounded number of the TTLs of already removed nodes,
    /// which that entry would have to skip. Returns whether none is left. The entry must be the
    /// next one applied; its result is unaffected.
    pub(super) fn prepare_expiry(&mut self, until: ClusterTime, limit: u32) -> bool {
        if self.backlog.units_per_step.is_none() {
            return true;
        }
        let budget = self.thresholds.orphans_per_step;
        let pruned = self
            .leases
            .prune_orphans(&self.keyspace, until, limit, budget);
        pruned < budget
    }

    /// Removes up to `limit` nodes that are due. A directory takes all its descendants with it, due
    /// or not, so that it produces a single event.
    pub(super) fn remove_due(&mut self, until: ClusterTime, limit: u32) -> u32 {
        let (mut untagged, mut count) = (Vec::new(), 0);
        while count < limit
            && let Some((path, lease)) = self.leases.pop_due(&self.keyspace, until)
        {
            if !self.has_v3() {
                untagged.push(self.take_node(&path));
            } else if let Some(NodeRef::Key(_)) = self.keyspace.lease_holder(&path, lease) {
                self.delete_v3(path.as_key().clone(), self.v3.revision + 1, Action::Expire);
            } else {
                let directory = self.take_node(&path);
                self.publish_tagged_removal(directory, Action::Expire);
            }
            count += 1;
        }
        self.publish_untagged_removals(untagged, Action::Expire);
        count
    }

    /// Records a removal from cluster format 3 on. It takes one v3 revision if it removes any key.
    fn publish_tagged_removal(&mut self, removed: Removed, action: Action) -> Record {
        let Removed { path, node, kind } = removed;
        let (id, at, current) = (self.next_change(), self.clock, self.v3.revision);
        let (revision, meta) = match &kind {
            RemovedKind::Key(meta) => (current + 1, Some(*meta)),
            RemovedKind::Tree(nodes) if nodes.has_keys() => (current + 1, None),
            RemovedKind::Tree(_) | RemovedKind::EmptyDirectory => (current, None),
        };
        let tag = RevisionTag::removal(Visibility::Everyone, revision, meta);
        let event = Event::removal(id, at, action, Audience::Versioned(tag), path.clone(), node);
        let event = Record::from(event);
        self.record_versioned(event.clone());
        match kind {
            RemovedKind::Key(_) => {}
            RemovedKind::EmptyDirectory => self.unshadow_key(&path),
            RemovedKind::Tree(nodes) => {
                self.defer(Task::Records {
                    nodes,
                    next: ChangeId { sub: 1, ..id },
                    at,
                    action,
                    v3_revision: Some(revision),
                });
                self.unshadow_key(&path);
            }
        }
        self.prune_parents(&path);
        event
    }

    /// Takes the node at `path` and its subtree out of the keyspace, and releases its own lease.
    pub(super) fn take_node(&mut self, path: &Path) -> Removed {
        let (taken, descendants) = self.keyspace.take(&mut self.tracker, path);
        let node = self.state(taken.node_ref());
        self.release(&node);
        let kind = match (taken, descendants) {
            (RemovedNode::Key(key), _) => RemovedKind::Key(key.meta()),
            (RemovedNode::Directory(_), None) => RemovedKind::EmptyDirectory,
            (RemovedNode::Directory(_), Some(nodes)) => RemovedKind::Tree(nodes),
        };
        let path = path.clone();
        Removed { path, node, kind }
    }

    /// Records removals before cluster format 3: one v2 event for each removed node, followed by
    /// the records of their descendants, all as one command.
    fn publish_untagged_removals(&mut self, removed: Vec<Removed>, action: Action) -> Vec<Record> {
        let (mut next_id, at) = (self.next_change(), self.clock);
        let mut subtrees = Vec::new();
        let mut events = Vec::with_capacity(removed.len());
        for Removed { path, node, kind } in removed {
            let id = advance(&mut next_id, 1);
            let event = Record::from(Event::removal(
                id,
                at,
                action,
                Audience::Everyone,
                path,
                node,
            ));
            self.record(event.clone());
            events.push(event);
            if let RemovedKind::Tree(nodes) = kind {
                subtrees.push(nodes);
            }
        }
        for nodes in subtrees {
            let next = advance(&mut next_id, nodes.len());
            self.defer(Task::Records {
                nodes,
                next,
                at,
                action,
                v3_revision: None,
            });
        }
        self.v2_index = V2Index(self.v2_index.0 + events.len() as u64);
        events
    }
}
