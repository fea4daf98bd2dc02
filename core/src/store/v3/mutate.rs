//! Puts or deletes one key, and keeps the v2 view consistent.
//!
//! Each change adds a tagged record to history, which takes its own v2 index. When a directory
//! shadows a key, v2 watchers see the key deleted, and set again when the directory is removed.

use alloc::boxed::Box;

use super::{KeyRange, KeyValue, Put, SharedLease};
use crate::ids::V3Revision;
use crate::store::backlog::{RangeRemoval, Task};
use crate::store::key::{Key, Origin};
use crate::store::keyspace::NodeRef;
use crate::store::tag::{Effect, Meta, RevisionTag, Visibility};
use crate::store::{Action, Audience, Event, NodeState, Path, Record, Store, Stored, Value};

impl Store {
    /// Writes a key at `revision` and returns its previous state. With `imported`, the key gets
    /// that metadata, and v3 watches get no event.
    pub(super) fn put_v3(
        &mut self,
        put: &Put,
        revision: V3Revision,
        imported: Option<Meta>,
    ) -> Option<Key> {
        let path = Path::unchecked(put.key.clone());
        let is_path = Path::can_name_key(&path);
        let old = self.keyspace.all().get(&path).cloned();
        if is_path && old.is_none() {
            self.shadow_ancestor(&path);
        }
        let previous = old.as_ref().map(|old| self.state(NodeRef::Key(old)));
        let lease = match &old {
            Some(old) if put.ignore_lease => old.lease(),
            _ => put.lease,
        };
        let id = self.next_change();
        let mut node = NodeState {
            value: Some(self.new_value(put.value.clone())),
            created: id,
            modified: id,
            lease: self.keyspace.leases.get(lease).map(SharedLease::to_v2),
        };
        if let (Some(old), Some(previous)) = (&old, &previous) {
            if put.ignore_value {
                node.value = Some(self.kept_value(&old.value));
            }
            if put.ignore_lease && old.ttl().is_some() {
                // The expiry queue identifies a TTL by its node's creation, so that must not
                // change.
                (node.lease, node.created) = (previous.lease, previous.created);
            } else {
                self.release(previous);
            }
        }
        let visibility = Visibility::of(is_path && !self.keyspace.is_directory(&path));
        // A tag without an effect leaves the key with the metadata that it is given.
        let mut tag = match imported {
            Some(_) => RevisionTag::new(visibility, Effect::None, revision, imported),
            None => RevisionTag::new(
                visibility,
                Effect::Put,
                revision,
                old.as_ref().map(Key::meta),
            ),
        };
        tag.lease = lease;
        self.set_key(path, is_path, node, previous, tag);
        old
    }

    pub(super) fn import_key(&mut self, kv: &KeyValue) {
        let put = Put {
            key: kv.key.clone(),
            value: kv.value.clone(),
            lease: kv.lease,
            ..Put::default()
        };
        self.put_v3(&put, self.v3.revision, Some(Meta::of(kv)));
    }

    /// Deletes an existing key at `revision`, and returns the record of that.
    pub(in crate::store) fn delete_v3(
        &mut self,
        name: Value,
        revision: V3Revision,
        action: Action,
    ) -> Record {
        let path = Path::unchecked(name);
        let is_path = Path::can_name_key(&path);
        let key = self.keyspace.take_key(&mut self.tracker, &path, is_path);
        let node = self.state(NodeRef::Key(&key));
        self.release(&node);
        let is_visible = is_path && !self.keyspace.is_directory(&path);
        let tag = RevisionTag::removal(Visibility::of(is_visible), revision, Some(key.meta()));
        let record = self.record_removal(path.clone(), node, action, tag);
        if is_visible {
            self.prune_parents(&path);
        }
        record
    }

    /// Deletes the `count` keys of `range` at `revision`, and leaves their events to the backlog.
    /// Returns false, and does nothing, if they must be deleted one by one.
    pub(super) fn detach_range(
        &mut self,
        range: &KeyRange,
        count: usize,
        revision: V3Revision,
    ) -> bool {
        let Some(nodes) = self.keyspace.detach_range(&mut self.tracker, range) else {
            return false;
        };
        self.defer(Task::Range(Box::new(RangeRemoval {
            nodes,
            leases: self.keyspace.leases.without_keys(),
            next: self.v2_index.next(),
            at: self.clock,
            revision,
        })));
        self.v2_index = self.v2_index.plus(count as u64);
        self.v3.revision = revision;
        true
    }

    /// Removes the empty directories above a removed node, if v3 created them only as its parents.
    pub(in crate::store) fn prune_parents(&mut self, path: &Path) {
        for parent in path.ancestors() {
            let row = self.keyspace.directories().get(&*parent);
            let is_empty = |row| !self.keyspace.has_children(&parent, row);
            if !row.is_some_and(|row| row.is_transient() && is_empty(row)) {
                return;
            }
            self.keyspace.take(&mut self.tracker, &parent);
            self.unshadow_key(&parent);
        }
    }

    /// Makes the key that a removed directory shadowed visible to v2 again, if there is one.
    pub(in crate::store) fn unshadow_key(&mut self, path: &Path) {
        let Some(key) = self.keyspace.keys().get(&**path) else {
            return;
        };
        let node = NodeState {
            modified: self.next_change(),
            value: Some(self.kept_value(&key.value)),
            ..self.state(NodeRef::Key(key))
        };
        let mut tag = RevisionTag::new(
            Visibility::Everyone,
            Effect::None,
            self.v3.revision,
            Some(key.meta()),
        );
        tag.by_v2 = key.origin != Origin::V3;
        self.set_key(path.clone(), true, node, None, tag);
    }

    /// If a directory that is about to be created above the new key `path` shadows another key,
    /// reports that key to v2 watchers as deleted.
    fn shadow_ancestor(&mut self, path: &Path) {
        let missing = path
            .ancestors()
            .take_while(|above| !self.keyspace.is_directory(above));
        if let Some(highest) = missing.last()
            && let Some(key) = self.keyspace.keys().get(&*highest)
        {
            let tag = RevisionTag::removal(Visibility::Everyone, self.v3.revision, None);
            self.record_removal(highest, self.state(NodeRef::Key(key)), Action::Delete, tag);
        }
    }

    /// Stores a key and adds its record to history. `is_path` is whether v2 can address its name.
    fn set_key(
        &mut self,
        path: Path,
        is_path: bool,
        node: NodeState<Stored>,
        previous: Option<NodeState<Stored>>,
        tag: RevisionTag,
    ) {
        let row = Record::from(Event {
            id: node.modified,
            at: self.clock,
            action: Action::Set,
            audience: Audience::Versioned(tag),
            path,
            node,
            previous,
        });
        self.keyspace
            .put_versioned(&mut self.tracker, &row, is_path);
        self.record_versioned(row);
    }

    fn record_removal(
        &mut self,
        path: Path,
        node: NodeState<Stored>,
        action: Action,
        tag: RevisionTag,
    ) -> Record {
        let (id, audience) = (self.next_change(), Audience::Versioned(tag));
        let record = Record::from(Event::removal(id, self.clock, action, audience, path, node));
        self.record_versioned(record.clone());
        record
    }

    pub(in crate::store) fn record_versioned(&mut self, row: Record) {
        self.v2_index = row.id().revision;
        self.v3.revision = row.v3_revision();
        self.record(row);
    }
}
