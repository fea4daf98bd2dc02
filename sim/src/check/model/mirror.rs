//! Mirrors each change to the other API. Unlike the store, the model keeps v2 and v3 apart.

use quorate_core::store::{Action, Path, Value};

use super::{Lease, Model, Node};
use crate::marks::Mark;

impl Model {
    pub(super) fn mirror_put_to_v3(&mut self, path: &Path, is_refresh: bool) {
        if self.node(path).is_some_and(|node| node.value.is_some()) {
            self.written_by_v2.insert(path.as_key().clone());
        }
        if self.v3.revision == 0 {
            return;
        }
        // A directory that v2 has written to, or below, is no longer transient.
        for written in path.ancestors().chain([path.clone()]) {
            self.transient.remove(&written);
        }
        let key = path.as_key();
        let is_leased = self.v3.get(key).is_some_and(|kv| kv.lease != 0);
        match self.node(path).and_then(|node| node.value.clone()) {
            // A v2 write detaches the key from its lease, so then even a refresh is a v3 put.
            Some(value) if is_leased || !is_refresh => {
                self.marks.add_if(is_leased, Mark::DetachedByV2);
                self.v3.put(key, value, 0);
            }
            // A directory replaces any v3 key at its path, unless it shadows that key.
            None if !self.shadowed.contains_key(path) => self.v3.delete(key),
            Some(_) | None => {}
        }
    }

    /// With `keeps_ttl`, a key that has a v2 TTL keeps that TTL and its creation index.
    pub(super) fn mirror_put_to_v2(&mut self, key: &Value, keeps_ttl: bool) {
        self.written_by_v2.remove(key);
        let Some(path) = path_of(key) else {
            return self.consume_v2_index();
        };
        // Every ancestor must be a v2 directory. If `/a` is a key and v3 puts `/a/b`, v2 sees `/a`
        // deleted, and a transient directory `/a` then shadows that key.
        for parent in path.ancestors() {
            if let Some(node) = self.node(&parent).filter(|it| it.value.is_some()).cloned() {
                self.marks.add(Mark::Shadowed);
                self.write(&parent, None);
                self.shadowed.insert(parent.clone(), node.clone());
                self.record_removal(Action::Delete, true, &parent, node);
            }
            if self.node(&parent).is_none() {
                self.transient.insert(parent);
            }
        }
        let v2_index = self.revision() + 1;
        self.make_parents(&path, v2_index);
        let kv = self.v3.get(key).expect("just written");
        let old = self.key_node(&path);
        let mut node = Node {
            value: Some(kv.value.clone()),
            created: v2_index,
            modified: v2_index,
            lease: self
                .v3
                .lease(self.current_entry(), kv.lease)
                .map(Lease::mirrored),
        };
        if let Some(old) = &old
            && keeps_ttl
            && old.ttl().is_some()
        {
            (node.created, node.lease) = (old.created, old.lease);
        }
        self.write_key(&path, node.clone());
        self.record_change(Action::Set, !self.is_directory(&path), &path, node, old);
    }

    pub(super) fn mirror_lease_to_v2(&mut self, key: &Value, lease: Lease) {
        if let Some(path) = path_of(key)
            && let Some(node) = self.key_node(&path)
        {
            self.write_key(
                &path,
                Node {
                    lease: Some(lease.mirrored()),
                    ..node
                },
            );
        }
    }

    /// Deletes an existing key under both APIs, whether or not v2 shows it.
    pub(super) fn delete_key(&mut self, key: &Value, action: Action) {
        self.v3.delete(key);
        let Some(path) = path_of(key) else {
            return self.consume_v2_index();
        };
        match self.shadowed.remove(&path) {
            Some(node) => self.record_removal(action, false, &path, node),
            None => self.remove(&path, action),
        }
    }

    /// Reveals the key that `path` shadowed, or else drops the parents that existed only for it.
    pub(super) fn after_removal(&mut self, path: &Path) {
        self.transient.remove(path);
        if let Some(mut node) = self.shadowed.remove(path) {
            self.marks.add(Mark::Revealed);
            node.modified = self.revision() + 1;
            self.write(path, Some(node.clone()));
            self.record_change(Action::Set, true, path, node, None);
        } else if let Some(parent) = path.parent()
            && self.transient.contains(&parent)
            && self.subtree(&parent).is_empty()
        {
            self.write(&parent, None);
            self.after_removal(&parent);
        }
    }

    pub(super) fn write_key(&mut self, path: &Path, node: Node) {
        if self.is_directory(path) {
            self.shadowed.insert(path.clone(), node);
        } else {
            self.write(path, Some(node));
        }
    }

    pub(super) fn key_node(&self, path: &Path) -> Option<Node> {
        self.node(path)
            .filter(|it| it.value.is_some())
            .or(self.shadowed.get(path))
            .cloned()
    }

    fn is_directory(&self, path: &Path) -> bool {
        self.node(path).is_some_and(|node| node.value.is_none())
    }

    /// Uses up a v2 index, unseen by watches, for a v3 key that is not a valid v2 path.
    fn consume_v2_index(&mut self) {
        let root = self.node(&Path::root()).cloned().expect("the root exists");
        self.record_change(Action::Set, false, &Path::root(), root, None);
    }
}

fn path_of(key: &Value) -> Option<Path> {
    Path::new(key).filter(|path| !path.is_root())
}
