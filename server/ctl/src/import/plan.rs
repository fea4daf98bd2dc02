//! Computes the writes that turn one tree of keys into another.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use quorate_backup::tree::{Entry, Tree};
use quorate_core::store::{Path, Value};

/// The seconds by which two equal TTLs may differ, because every read and write rounds them.
pub(super) const ROUNDING: u64 = 2;

/// The time since the import started. TTLs are stored as expiry times on this clock, so that trees
/// that were read at different times can be compared.
#[derive(Clone, Copy)]
pub(super) struct Clock(Instant);

impl Clock {
    pub(super) fn start() -> Self {
        Self(Instant::now())
    }

    pub(super) fn now(self) -> u64 {
        self.0.elapsed().as_secs()
    }

    /// Converts TTLs that were just read to expiry times on this clock, plus `grace`.
    pub(super) fn rebase<'a>(
        self,
        entries: impl IntoIterator<Item = &'a mut Entry>,
        grace: Duration,
    ) {
        let offset = self.now() + grace.as_secs();
        for ttl in entries.into_iter().filter_map(|entry| entry.ttl.as_mut()) {
            *ttl = ttl.saturating_add(offset);
        }
    }
}

/// The writes of an import, in three phases. Within a phase, they can run in any order.
#[derive(Default)]
pub(super) struct Plan {
    /// Deleted recursively, first.
    pub(super) deletes: BTreeSet<Path>,
    pub(super) puts: Vec<(Path, Write)>,
    /// Set last. A directory that expired earlier would be recreated by a child, without its TTL.
    pub(super) directory_ttls: Vec<(Path, Write)>,
    /// Existing nodes whose value or type would change, or that would gain or lose a TTL.
    pub(super) conflicts: Vec<Path>,
}

/// One v2 write. Each `Option<u64>` is an expiry time on the import's [`Clock`].
pub(super) enum Write {
    Delete,
    Key(Value, Option<u64>),
    Directory,
    DirectoryTtl(Option<u64>),
}

impl Plan {
    /// Nodes that are only in `current` are kept, unless `prune` is set.
    pub(super) fn new(current: &Tree, wanted: &Tree, prune: bool, now: u64) -> Self {
        let mut plan = Self::default();
        let parents: BTreeSet<Path> = wanted.keys().flat_map(Path::ancestors).collect();
        for (path, old) in current {
            let (conflict, delete) = match wanted.get(path) {
                Some(new) => (
                    old.value != new.value || old.ttl.is_some() != new.ttl.is_some(),
                    // An expiring directory takes its children with it, so they are all written
                    // again.
                    old.value.is_some() != new.value.is_some()
                        || old.ttl.is_some_and(|due| due <= now + ROUNDING),
                ),
                // A wanted node needs a directory here, so a key at this path is in its way.
                None if parents.contains(path) => (old.value.is_some(), old.value.is_some()),
                None => (false, prune),
            };
            if conflict {
                plan.conflicts.push(path.clone());
            }
            if delete && !plan.removes(path) {
                plan.deletes.insert(path.clone());
            }
        }
        for (path, new) in wanted {
            plan.put(path, current.get(path).filter(|_| !plan.removes(path)), new);
        }
        plan
    }

    /// Adds the writes that replace `old`, if any, with a node of the same type.
    pub(super) fn put(&mut self, path: &Path, old: Option<&Entry>, new: &Entry) {
        match (&new.value, old) {
            (_, Some(old)) if is_same(old, new, ROUNDING) => return,
            (Some(value), _) => {
                return self
                    .puts
                    .push((path.clone(), Write::Key(value.clone(), new.ttl)));
            }
            (None, None) => self.puts.push((path.clone(), Write::Directory)),
            (None, Some(_)) => {}
        }
        if old.is_some() || new.ttl.is_some() {
            self.directory_ttls
                .push((path.clone(), Write::DirectoryTtl(new.ttl)));
        }
    }

    fn removes(&self, path: &Path) -> bool {
        self.deletes.contains(path)
            || path
                .ancestors()
                .any(|parent| self.deletes.contains(&parent))
    }
}

pub(super) fn is_same(one: &Entry, other: &Entry, slack: u64) -> bool {
    let ttls_match = match (one.ttl, other.ttl) {
        (Some(one), Some(other)) => one.abs_diff(other) <= slack,
        (one, other) => one == other,
    };
    ttls_match && one.value == other.value
}
