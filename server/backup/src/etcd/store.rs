//! Replays v2 requests with etcd's rules.
//!
//! The log holds requests, including those that failed, and not their results. Conditions and
//! in-order names depend on the index, so every request must succeed or fail as it did in etcd.
//! etcd keeps its members below `/0`, keys below `/1`, and users and roles below `/2`.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::store::Value;

use super::proto::Request;

/// etcd creates a node without a TTL if its expiration overflowed to before the year 2000.
const EXPIRATION_MIN: i64 = 946_684_800_000_000_000;

#[derive(Clone, Debug)]
pub(super) struct Node {
    /// `None` for a directory.
    pub(super) value: Option<Value>,
    pub(super) created: u64,
    pub(super) modified: u64,
    /// Nanoseconds since the Unix epoch.
    pub(super) expires: Option<i64>,
}

#[derive(Debug, Default)]
pub(super) struct Store {
    pub(super) index: u64,
    nodes: BTreeMap<Value, Node>,
    deadlines: BTreeSet<(i64, Value)>,
}

impl Store {
    pub(super) fn apply(&mut self, request: &Request) {
        let mut path = clean(&request.path);
        if request.method == "POST" {
            path.extend(format!("/{:020}", self.next_index()).bytes());
        }
        let succeeded = match (request.method.as_str(), request.prev_exist) {
            // The leader's periodic request to expire keys, with its time.
            ("SYNC", _) => return self.expire(request.time),
            // etcd's root directories are read-only.
            _ if matches!(&*path, b"" | b"/0" | b"/1") => false,
            ("POST", _) | ("PUT", Some(false)) => {
                self.get(&path).is_none() && self.create(&path, request, &request.value)
            }
            ("PUT", None) if !is_conditional(request) => self.set(&path, request),
            ("PUT", _) => self.update(&path, request),
            ("DELETE", _) => self.delete(&path, request),
            _ => false,
        };
        if succeeded {
            self.index = self.next_index();
        }
    }

    /// Removes the nodes that are due at `now`. Each raises the index by one, but the children that
    /// are removed with a directory do not.
    pub(super) fn expire(&mut self, now: i64) {
        while let Some((_, path)) = self.deadlines.first().filter(|(due, _)| *due <= now) {
            self.remove_tree(&path.clone());
            self.index = self.next_index();
        }
    }

    pub(super) fn has_deadlines(&self) -> bool {
        !self.deadlines.is_empty()
    }

    pub(super) fn get(&self, path: &[u8]) -> Option<&Node> {
        self.nodes.get(path)
    }

    pub(super) fn below(&self, path: &[u8]) -> impl Iterator<Item = (&Value, &Node)> + use<'_> {
        // `0` is the byte after `/`.
        let [start, end] = [b"/", b"0"].map(|suffix| Value::from([path, suffix].concat()));
        self.nodes.range(start..end)
    }

    pub(super) fn insert(&mut self, path: &[u8], node: Node) {
        self.remove(path);
        let path = Value::new(path);
        self.deadlines
            .extend(node.expires.map(|due| (due, path.clone())));
        self.nodes.insert(path, node);
    }

    const fn next_index(&self) -> u64 {
        self.index.saturating_add(1)
    }

    /// An unconditional `PUT`. Like the other operations below, returns whether it succeeded.
    fn set(&mut self, path: &[u8], request: &Request) -> bool {
        match (
            self.get(path).map(|node| node.value.clone()),
            request.refresh,
        ) {
            // A directory cannot be overwritten, and a missing key cannot be refreshed.
            (Some(None), _) | (None, true) => false,
            // A refresh changes only the TTL, and keeps the value.
            (Some(Some(kept)), true) => self.create(path, request, &kept),
            (_, false) => self.create(path, request, &request.value),
        }
    }

    fn create(&mut self, path: &[u8], request: &Request, value: &[u8]) -> bool {
        let index = self.next_index();
        let new = |value, expires| Node {
            value,
            created: index,
            modified: index,
            expires,
        };
        for end in (1..path.len()).filter(|&end| path[end] == b'/') {
            match self.get(&path[..end]) {
                Some(parent) if parent.value.is_some() => return false,
                Some(_) => {}
                None => self.insert(&path[..end], new(None, None)),
            }
        }
        let expires = Some(request.expiration).filter(|&due| due >= EXPIRATION_MIN);
        self.insert(
            path,
            new((!request.dir).then(|| Value::new(value)), expires),
        );
        true
    }

    /// A `PUT` that needs an existing node. Of a directory, only the TTL can change.
    fn update(&mut self, path: &[u8], request: &Request) -> bool {
        let Some(mut node) = self.matching(path, request).cloned() else {
            return false;
        };
        if let Some(value) = &mut node.value {
            node.modified = self.next_index();
            if !request.refresh {
                *value = Value::new(&request.value);
            }
        } else if !request.value.is_empty() {
            return false;
        }
        node.expires = Some(request.expiration).filter(|&due| due != 0);
        self.insert(path, node);
        true
    }

    fn delete(&mut self, path: &[u8], request: &Request) -> bool {
        let allowed = self.matching(path, request).is_some_and(|node| {
            let is_empty = || self.below(path).next().is_none();
            node.value.is_some() || request.recursive || (request.dir && is_empty())
        });
        if allowed {
            self.remove_tree(path);
        }
        allowed
    }

    /// A directory meets no condition.
    fn matching(&self, path: &[u8], request: &Request) -> Option<&Node> {
        self.get(path).filter(|node| match &node.value {
            None => !is_conditional(request),
            Some(value) => {
                // A `prev_index` of 0 and an empty `prev_value` mean "no condition".
                [0, node.modified].contains(&request.prev_index)
                    && (request.prev_value.is_empty() || request.prev_value == **value)
            }
        })
    }

    fn remove_tree(&mut self, path: &[u8]) {
        let children: Vec<Value> = self.below(path).map(|(child, _)| child.clone()).collect();
        for child in children {
            self.remove(&child);
        }
        self.remove(path);
    }

    fn remove(&mut self, path: &[u8]) {
        if let Some((path, node)) = self.nodes.remove_entry(path)
            && let Some(due) = node.expires
        {
            self.deadlines.remove(&(due, path));
        }
    }
}

fn is_conditional(request: &Request) -> bool {
    request.prev_index != 0 || !request.prev_value.is_empty()
}

fn clean(path: &[u8]) -> Vec<u8> {
    let mut names: Vec<&[u8]> = Vec::new();
    for name in path.split(|&byte| byte == b'/') {
        match name {
            b"" | b"." => {}
            b".." => _ = names.pop(),
            _ => names.push(name),
        }
    }
    names.insert(0, b"");
    names.join(&b'/')
}
