//! Deletes and expires keys and directories.
//!
//! Each node below a removed directory gets a history record but no v2 event. A watch uses these
//! records to tell whether its own node was removed.
//!
//! A *node* is a key or directory, and the `top` of a removal is the node at the removed path. From
//! *cluster format* 3 on, which introduced v3, a history row is *versioned*: it also has v3 fields.
//! A large removal's records are added later, through `Store::defer`.

use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::Store;
use super::backlog::{Task, advance};
use super::event::{Action, Audience, Event, NodeState};
use super::keyspace::{Descendants, NodeRef};
use super::tag::{Meta, RevisionTag, Visibility};
use super::write::compare_with;
use crate::ids::{ChangeId, LeaseId, V2Index};
use crate::protocol::{Delete, Path, Refusal, Scope};
use crate::time::ClusterTime;

/// A node that was removed from the keyspace, and whose event has yet to be built.
pub(super) struct Removed {
    path: Path,
    node: NodeState,
    /// The v3 metadata of a key. `None` for a directory.
    meta: Option<Meta>,
    descendants: Option<Box<Descendants>>,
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
            (NodeRef::Directory(row), Scope::EmptyDirectory) if row.children == 0 => {}
            (NodeRef::Directory(_), Scope::EmptyDirectory) => {
                return Err(Refusal::NotEmpty(path.clone()));
            }
            (NodeRef::Directory(_), Scope::Key | Scope::Matches(_)) => {
                // etcd gives no cause for a compareAndDelete of the root.
                return Err(Refusal::NotAKey((!path.is_root()).then(|| path.clone())));
            }
        }
        let top = self.take_node(path);
        if self.has_v3() {
            return Ok(self.publish_versioned_removal(top, action).to_v2());
        }
        let events = self.publish_removals(alloc::vec![top], action);
        Ok(events
            .into_iter()
            .next()
            .expect("one removal makes one event"))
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
        let mut tops = Vec::new();
        let mut removed = 0;
        while removed < limit
            && let Some((path, lease)) = self.leases.pop_due(&self.keyspace, until)
        {
            if self.has_v3() {
                self.expire_versioned(&path, lease);
            } else {
                tops.push(self.take_node(&path));
            }
            removed += 1;
        }
        self.publish_removals(tops, Action::Expire);
        removed
    }

    /// Expires one node from cluster format 3 on, where its history row also has v3 fields.
    fn expire_versioned(&mut self, path: &Path, lease: LeaseId) {
        if let Some(NodeRef::Key(_)) = self.keyspace.lease_holder(path, lease) {
            self.delete_v3(path.as_key().clone(), self.v3.revision + 1, Action::Expire);
        } else {
            let top = self.take_node(path);
            self.publish_versioned_removal(top, Action::Expire);
        }
    }

    /// Records a removal from cluster format 3 on. It takes one v3 revision if it removes any key.
    fn publish_versioned_removal(&mut self, top: Removed, action: Action) -> Arc<Event> {
        let (id, at) = (self.next_change(), self.clock);
        let has_keys = top.meta.is_some() || top.descendants.iter().any(|it| it.has_keys());
        let revision = self.v3.revision + i64::from(has_keys);
        let tag = RevisionTag::removal(Visibility::Everyone, revision, top.meta);
        let row = Event::removal(id, at, action, Audience::Versioned(tag), top.path, top.node);
        self.record_versioned(row.clone());
        if let Some(nodes) = top.descendants {
            self.defer(Task::Records {
                nodes,
                next: ChangeId { sub: 1, ..id },
                at,
                action,
                v3_revision: Some(revision),
            });
        }
        // A directory hides a v3 key of the same path from v2. Such a key now reappears.
        if top.meta.is_none() {
            self.unshadow_key(&row.path);
        }
        self.prune_parents(&row.path);
        row
    }

    /// Takes the node at `path` and its subtree out of the keyspace, and releases its own lease.
    pub(super) fn take_node(&mut self, path: &Path) -> Removed {
        let (taken, descendants) = self.keyspace.take(&mut self.tracker, path);
        let node = self.state(taken.node_ref());
        self.release(&node);
        Removed {
            path: path.clone(),
            node,
            meta: taken.node_ref().meta(),
            descendants,
        }
    }

    /// Records removals before cluster format 3: one v2 event for each removed node, followed by
    /// the records of their descendants, all as one command.
    fn publish_removals(&mut self, removed: Vec<Removed>, action: Action) -> Vec<Arc<Event>> {
        let (mut id, at) = (self.next_change(), self.clock);
        let mut subtrees = Vec::new();
        let mut events = Vec::with_capacity(removed.len());
        for top in removed {
            let id = advance(&mut id, 1);
            let event = Event::removal(id, at, action, Audience::Everyone, top.path, top.node);
            self.record(event.clone());
            events.push(event);
            subtrees.extend(top.descendants);
        }
        for nodes in subtrees {
            let next = advance(&mut id, nodes.len());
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
