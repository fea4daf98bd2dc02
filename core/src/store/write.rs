//! Applies the v2 writes that create and update nodes. Each takes the next v2 index.
//!
//! A *refresh* (`Content::Kept`) renews a TTL and keeps the value. Watchers are not notified of it,
//! so its event has `Audience::Nobody`.

use alloc::format;
use alloc::sync::Arc;
use core::num::NonZeroU64;

use super::Store;
use super::event::{Action, Audience, Event, NodeState};
use super::key::Key;
use super::keyspace::{Changed, DirectoryRow, KeyRow, NodeRef};
use super::lease::LeaseRow;
use super::residency::OPERANDS_LOADED;
use super::tag::{Effect, Meta, RevisionTag, Visibility};
use super::{Record, Stored};
use crate::ids::{ChangeId, LeaseId};
use crate::protocol::{
    Append, Compare, Content, Delete, GuardedWrite, Path, Put, Refusal, Value, When,
};
use crate::time::Duration;

struct WriteResult<'a> {
    path: &'a Path,
    /// The value of a key, `None` for a directory.
    value: Option<Stored>,
    ttl: Option<Duration>,
    action: Action,
    audience: Audience,
    before: Option<Meta>,
}

impl Store {
    pub(super) fn put(&mut self, put: &Put) -> Result<Arc<Event>, Refusal> {
        if put.path.is_root() {
            return Err(Refusal::RootIsReadOnly);
        }
        match &put.when {
            When::Always => self.set(put),
            When::Missing => {
                let value = match &put.content {
                    Content::Value(value) => Some(value.clone()),
                    // A missing node cannot be refreshed, so this is an ordinary create.
                    Content::Kept => Some(Value::default()),
                    Content::Directory => None,
                };
                self.create(&put.path, value, put.ttl)
            }
            When::Exists => self.update(put),
            When::Matches(compare) => self.swap(put, compare),
        }
    }

    /// Runs a write of a user who may change only directories (if `directory`) or only keys at its
    /// path, and refuses it if the other kind of node is there.
    pub(super) fn write_guarded(
        &mut self,
        directory: bool,
        write: &GuardedWrite,
    ) -> Result<Arc<Event>, Refusal> {
        let (GuardedWrite::Put(Put { path, .. }) | GuardedWrite::Delete(Delete { path, .. })) =
            write;
        match (self.keyspace.find(path), write) {
            (Ok(NodeRef::Key(_)), _) if directory => Err(Refusal::NotADirectory(path.clone())),
            (Ok(NodeRef::Directory(_)), _) if !directory => {
                Err(Refusal::NotAKey(Some(path.clone())))
            }
            (_, GuardedWrite::Put(put)) => self.put(put),
            (_, GuardedWrite::Delete(delete)) => self.delete(delete),
        }
    }

    pub(super) fn append(&mut self, append: &Append) -> Result<Arc<Event>, Refusal> {
        let name = format!("{:020}", self.v2_index.next().0);
        let child = append.directory.try_child(name.as_bytes());
        let path = child.ok_or_else(|| Refusal::TooLong(append.directory.clone()))?;
        self.create(&path, append.value.clone(), append.ttl)
    }

    /// Creates a node or replaces a key with a new node. Directories cannot be replaced.
    fn set(&mut self, put: &Put) -> Result<Arc<Event>, Refusal> {
        let found = match self.keyspace.find(&put.path) {
            Ok(NodeRef::Directory(_)) => return Err(Refusal::NotAKey(Some(put.path.clone()))),
            Ok(found @ NodeRef::Key(_)) => Some(found),
            Err(Refusal::NotFound(_)) if put.content != Content::Kept => None,
            Err(refusal) => return Err(refusal),
        };
        let previous = found.map(|found| self.state(found));
        let mut written = WriteResult {
            before: found.and_then(NodeRef::meta),
            path: &put.path,
            value: previous
                .as_ref()
                .and_then(|node| Some(self.kept_value(node.value.as_ref()?))),
            ttl: put.ttl,
            action: Action::Set,
            audience: Audience::Everyone,
        };
        match &put.content {
            Content::Value(value) => written.value = Some(self.new_value(value.clone())),
            Content::Directory => written.value = None,
            Content::Kept => written.audience = Audience::Nobody,
        }
        Ok(self.replace(written, previous))
    }

    fn create(
        &mut self,
        path: &Path,
        value: Option<Value>,
        ttl: Option<Duration>,
    ) -> Result<Arc<Event>, Refusal> {
        match self.keyspace.find(path) {
            Ok(_) => return Err(Refusal::Exists(path.clone())),
            Err(Refusal::NotFound(_)) => {}
            Err(refusal) => return Err(refusal),
        }
        let written = WriteResult {
            path,
            value: value.map(|value| self.new_value(value)),
            ttl,
            action: Action::Create,
            before: None,
            audience: Audience::Everyone,
        };
        Ok(self.replace(written, None))
    }

    fn update(&mut self, put: &Put) -> Result<Arc<Event>, Refusal> {
        match self.keyspace.find(&put.path)? {
            NodeRef::Key(_) => Ok(self.update_key(put, Action::Update)),
            NodeRef::Directory(_) => match &put.content {
                Content::Value(value) if !value.is_empty() => {
                    Err(Refusal::NotAKey(Some(put.path.clone())))
                }
                Content::Value(_) | Content::Directory | Content::Kept => {
                    Ok(self.set_directory_ttl(put))
                }
            },
        }
    }

    fn swap(&mut self, put: &Put, compare: &Compare) -> Result<Arc<Event>, Refusal> {
        match self.keyspace.find(&put.path)? {
            NodeRef::Directory(_) => Err(Refusal::NotAKey(Some(put.path.clone()))),
            NodeRef::Key(row) => {
                compare_with(row, compare)?;
                Ok(self.update_key(put, Action::CompareAndSwap))
            }
        }
    }

    fn replace(
        &mut self,
        written: WriteResult<'_>,
        previous: Option<NodeState<Stored>>,
    ) -> Arc<Event> {
        let (path, id) = (written.path, self.next_change());
        match &previous {
            // A directory replaces a key. Keys are in another table, so remove the old one there.
            Some(node) if written.value.is_none() => {
                assert!(node.value.is_some(), "a directory is never replaced");
                self.take_node(path);
            }
            Some(node) => self.release(node),
            None => {}
        }
        let lease = self.grant(path, written.ttl, id);
        let changed = Changed::new(id, id);
        if written.value.is_none() {
            let row = DirectoryRow {
                changed,
                children: 0,
                lease,
                explicit: true,
            };
            self.keyspace
                .put_directory(&mut self.tracker, path, row, id);
        }
        self.publish_write(written, id, changed, lease, previous)
    }

    fn update_key(&mut self, put: &Put, action: Action) -> Arc<Event> {
        let id = self.next_change();
        let Ok(NodeRef::Key(old)) = self.keyspace.find(&put.path) else {
            unreachable!("the caller found a key at {}", put.path);
        };
        let old = old.clone();
        let previous = self.state(NodeRef::Key(&old));
        self.release(&previous);
        let changed = Changed::new(old.changed().created(), id);
        let lease = self.grant(&put.path, put.ttl, changed.created());
        let (value, audience) = match &put.content {
            Content::Value(value) => (self.new_value(value.clone()), Audience::Everyone),
            // v2 ignores `dir` on an existing key, and so sets the value to empty.
            Content::Directory => (Stored::default(), Audience::Everyone),
            Content::Kept => (self.kept_value(&old.value), Audience::Nobody),
        };
        let written = WriteResult {
            before: Some(old.meta()),
            path: &put.path,
            value: Some(value),
            ttl: put.ttl,
            action,
            audience,
        };
        self.publish_write(written, id, changed, lease, Some(previous))
    }

    /// Sets a directory's TTL. The event shows a new modified index, but the stored one is
    /// unchanged.
    fn set_directory_ttl(&mut self, put: &Put) -> Arc<Event> {
        let id = self.next_change();
        let Ok(NodeRef::Directory(old)) = self.keyspace.find(&put.path) else {
            unreachable!("the caller found a directory at {}", put.path);
        };
        let mut row = old.clone();
        let previous = self.state(NodeRef::Directory(&row));
        self.release(&previous);
        row.lease = self.grant(&put.path, put.ttl, previous.created);
        let lease = row.lease;
        self.keyspace
            .put_directory(&mut self.tracker, &put.path, row, id);
        let audience = match put.content {
            Content::Kept => Audience::Nobody,
            Content::Value(_) | Content::Directory => Audience::Everyone,
        };
        let written = WriteResult {
            path: &put.path,
            value: None,
            ttl: put.ttl,
            action: Action::Update,
            before: None,
            audience,
        };
        let shown = Changed::new(previous.created, id);
        self.publish_write(written, id, shown, lease, Some(previous))
    }

    fn publish_write(
        &mut self,
        written: WriteResult<'_>,
        id: ChangeId,
        changed: Changed,
        lease: Option<NonZeroU64>,
        previous: Option<NodeState<Stored>>,
    ) -> Arc<Event> {
        let node = NodeState {
            value: written.value,
            created: changed.created(),
            modified: changed.modified(),
            lease: lease.map(|id| self.leases.table().lease(LeaseId(id.get()))),
        };
        let stored = Event {
            id,
            at: self.clock,
            action: written.action,
            audience: written.audience,
            path: written.path.clone(),
            node,
            previous,
        };
        let event = Arc::new(stored.try_map(Stored::resident).expect(OPERANDS_LOADED));
        if self.has_v3() {
            self.publish_versioned(stored, written.before);
            return event;
        }
        if let Some(value) = event.node.value.clone() {
            // The version continues only if the node was updated. One that this change created,
            // even in place of an old key, starts at 1.
            let updated = written.before.filter(|_| changed.created() != id);
            let version = updated.map_or(1, |old| old.version.cast_unsigned() + 1);
            self.keyspace.put_key(
                &mut self.tracker,
                written.path,
                KeyRow {
                    changed,
                    version,
                    lease,
                    value,
                },
            );
        }
        self.record(stored.into());
        self.v2_index = id.revision;
        event
    }

    fn publish_versioned(&mut self, mut event: Event<Stored>, before: Option<Meta>) {
        let is_refresh = event.audience == Audience::Nobody;
        let effect = match (event.node.is_directory(), before) {
            (true, None) => Effect::None,
            // v3 has no directories, so one that replaces a key just deletes that key.
            (true, Some(_)) => Effect::Delete,
            // v3 sees a refresh only if that detaches the key from a v3 lease (0 means no lease).
            (false, Some(old)) if is_refresh && old.lease == 0 => Effect::None,
            (false, _) => Effect::Put,
        };
        let revision = self.v3.revision + i64::from(effect != Effect::None);
        let mut tag = RevisionTag::new(Visibility::of(!is_refresh), effect, revision, before);
        tag.by_v2 = true;
        event.audience = Audience::Versioned(tag);
        let is_key = !event.node.is_directory();
        let record = Record::from(event);
        if is_key {
            (self.keyspace).put_versioned(&mut self.tracker, &record, true);
        }
        self.record_versioned(record);
    }

    pub(super) const fn next_change(&self) -> ChangeId {
        ChangeId::first_of(self.v2_index.next())
    }

    /// Creates a private lease, if `ttl` is set, for the node created by `created`. The lease ID is
    /// derived from the change in progress.
    fn grant(
        &mut self,
        path: &Path,
        ttl: Option<Duration>,
        created: ChangeId,
    ) -> Option<NonZeroU64> {
        let granted = ttl?;
        let id = LeaseId(LeaseId::PRIVATE.0 | self.next_change().revision.0);
        let row = LeaseRow {
            granted,
            deadline: self.clock + granted,
            path: path.clone(),
        };
        self.leases.attach(&mut self.tracker, id, row, created);
        NonZeroU64::new(id.0)
    }

    pub(super) fn release(&mut self, node: &NodeState<Stored>) {
        if let Some(lease) = node.lease.filter(|lease| lease.id >= LeaseId::PRIVATE) {
            self.leases
                .detach(&mut self.tracker, lease.id, node.created);
        }
    }
}

/// Checks a key against `compare`. All conditions that are present must hold.
pub(super) fn compare_with(row: &Key, compare: &Compare) -> Result<(), Refusal> {
    let found = &row.value.resident().expect(OPERANDS_LOADED);
    let value = compare.value.as_ref().filter(|expected| *expected != found);
    let index = row.changed().modified().index();
    let modified = compare.modified.filter(|&expected| expected != index);
    if value.is_none() && modified.is_none() {
        return Ok(());
    }
    Err(Refusal::CompareFailed {
        value: value.map(|expected| (expected.clone(), found.clone())),
        modified: modified.map(|expected| (expected, index)),
    })
}
