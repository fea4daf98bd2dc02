//! The reference model: a simple, slow store that is independent of the real one, apart from the
//! row encoding that sizes cached responses. It applies every committed entry, and keeps every
//! version of every path, so that a response can be checked at any past index.
//!
//! It has three counters: the log's [`Index`], the v2 index (a `u64`, often called `revision`
//! here), and `v3.revision` (an `i64`), which is 0 until v3 is activated.

mod advance;
mod backup;
mod mirror;
mod moving;
mod mvcc;
mod node;
mod permissions;
mod purge;
mod requests;
mod tally;
mod v3;
pub(super) mod weight;
mod write;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use quorate_core::membership::ClusterFormat;
use quorate_core::raft::Payload;
use quorate_core::store::{Path, Publish, Refusal, Role, Settings, User, Value};
use quorate_core::{ClusterTime, Index, NodeId};

pub(crate) use mvcc::{KeyEvent, Mvcc};
pub use node::{Change, Found, Lease, Node};
pub(crate) use permissions::{AllowedKinds, Rights, prefix_of, single};
use requests::ResponseCache;
pub(crate) use tally::OperationCounts;
pub(crate) use v3::{V3Response, returns_keys};

use crate::check::to_usize;
use crate::marks::Reached;

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandResult {
    /// It produced the event with this v2 index.
    Changed(u64),
    /// It succeeded without an event.
    Done,
    /// It was rejected, at this v2 index.
    Refused(Refusal, u64),
}

/// A path's versions, each with the entry that made it. `None` is a deletion.
type Versions = Vec<(Index, Option<Node>)>;

/// The state of the store after every committed entry.
#[derive(Clone, Debug)]
pub struct Model {
    versions: BTreeMap<Path, Versions>,
    /// The event with v2 index `i` is at position `i - 1`.
    changes: Vec<Change>,
    /// The result of each entry's command, with the first entry at position 0.
    results: Vec<Option<CommandResult>>,
    /// Whether each entry's command was executed, rather than skipped as a duplicate.
    executed: Vec<bool>,
    /// The v2 index after each entry, with the initial one at position 0.
    revisions: Vec<u64>,
    clock: ClusterTime,
    settings: Settings,
    configured: Index,
    /// The v2 index of the oldest event that `Settings::history_events` retains after each entry.
    oldest_by_count: Vec<u64>,
    response_cache: ResponseCache,
    /// The statistics after each entry, with the initial ones at position 0.
    stats: Vec<OperationCounts>,
    /// The number of cached responses after each entry, with the initial one at position 0.
    cached_counts: Vec<usize>,
    /// The attributes that each member published, with their entries.
    members: BTreeMap<NodeId, Vec<(Index, Publish)>>,
    users: Vec<Users>,
    /// The v3 grants, with one version for each version of `users`.
    grants: Vec<permissions::Grants>,
    /// The keys whose last write came through v2.
    written_by_v2: BTreeSet<Value>,
    /// The nodes that were below each removed directory, by the v2 index of the removal.
    removed_below: BTreeMap<u64, Vec<Path>>,
    pub(crate) v3: Mvcc,
    v3_responses: BTreeMap<Index, V3Response>,
    /// The v3 revisions that v2 commands made.
    pub(crate) v2_revisions: BTreeSet<i64>,
    /// The v3 keys that v2 does not show, because a directory has their path.
    shadowed: BTreeMap<Path, Node>,
    /// The directories that exist only as parents of v3 keys, and go with their last child.
    transient: BTreeSet<Path>,
    format: ClusterFormat,
    /// The entry that activated cluster format 4, which allows purges.
    purge_enabled_at: Option<Index>,
    /// The v2 index through which each entry has cleared the history.
    cleared: mvcc::Timeline<Index, u64>,
    pub(crate) marks: Reached,
}

/// Users and roles.
#[derive(Clone, Debug, Default)]
pub struct Users {
    /// The entry that changed them.
    pub changed: Index,
    /// Whether authentication is enabled.
    pub enabled: bool,
    /// Users by name.
    pub users: BTreeMap<String, User>,
    /// Roles by name.
    pub roles: BTreeMap<String, Role>,
}

impl Model {
    /// An empty store.
    #[must_use]
    pub(crate) fn new() -> Self {
        let root = Node::directory(0);
        Self {
            versions: BTreeMap::from([(Path::root(), vec![(Index::ZERO, Some(root))])]),
            changes: Vec::new(),
            results: Vec::new(),
            executed: Vec::new(),
            revisions: vec![0],
            clock: ClusterTime::ZERO,
            settings: Settings::default(),
            configured: Index::ZERO,
            oldest_by_count: vec![0],
            response_cache: ResponseCache::default(),
            stats: vec![OperationCounts::default()],
            cached_counts: vec![0],
            members: BTreeMap::new(),
            users: vec![Users::default()],
            grants: vec![permissions::Grants::default()],
            written_by_v2: BTreeSet::new(),
            removed_below: BTreeMap::new(),
            v3: Mvcc::default(),
            v3_responses: BTreeMap::new(),
            v2_revisions: BTreeSet::new(),
            shadowed: BTreeMap::new(),
            transient: BTreeSet::new(),
            format: ClusterFormat::V1,
            purge_enabled_at: None,
            cleared: mvcc::Timeline::default(),
            marks: Reached::default(),
        }
    }

    /// Applies the next committed entry, whose timestamp is `stamp`.
    pub fn apply(&mut self, stamp: ClusterTime, payload: &Payload) {
        self.clock = stamp;
        let first_v2_index = self.revision() + 1;
        self.revisions.push(self.revision());
        self.stats
            .push(*self.stats.last().expect("starts with the initial state"));
        self.executed.push(true);
        self.v3.begin();
        if let Payload::Membership(membership) = payload {
            self.format = membership.format();
            if self.format >= ClusterFormat::V4 {
                self.purge_enabled_at = self.purge_enabled_at.or(Some(self.current_entry()));
            }
        }
        let result = match payload {
            Payload::Membership(membership)
                if membership.format() >= ClusterFormat::V3 && self.v3.revision == 0 =>
            {
                self.activate_v3();
                None
            }
            Payload::Empty | Payload::Configuration(_) | Payload::Membership(_) => None,
            Payload::Expire { .. } if self.suspends_expiry() => None,
            Payload::Expire { limit, until } => {
                // v2 TTLs expire first, and v3 leases use what is left of the entry's limit.
                let (until, limit) = (stamp.min(*until), *limit as usize);
                let nodes = self.expire(until, limit);
                let expired = nodes + self.expire_leases(until, limit - nodes);
                self.stats_mut().add_expired(expired as u64);
                None
            }
            Payload::Renew { since } => {
                self.renew(*since);
                self.restart_leases(*since);
                None
            }
            Payload::Command(command) => Some(self.apply_command(command)),
        };
        self.response_cache.evict(stamp, &self.settings);
        self.cached_counts.push(self.response_cache.responses.len());
        // This never moves back, because raising the limit does not restore evicted events.
        let before = self.oldest_by_count.last().copied().unwrap_or_default();
        let by_count = match self.settings.history_events {
            0 => 0,
            // The current entry's events stay, for watchers that are caught up.
            events_max => (self.revision() + 1)
                .saturating_sub(events_max)
                .min(first_v2_index),
        };
        self.oldest_by_count.push(before.max(by_count));
        self.results.push(result);
        self.v3
            .revisions
            .set(self.applied(), Some(self.v3.revision));
    }

    fn stats_mut(&mut self) -> &mut OperationCounts {
        self.stats
            .last_mut()
            .expect("starts with the initial state")
    }

    /// The statistics through the entry at `index`.
    #[must_use]
    pub(crate) fn stats_at(&self, index: Index) -> Option<&OperationCounts> {
        self.stats.get(to_usize(index.0))
    }

    /// The last entry applied.
    #[must_use]
    pub const fn applied(&self) -> Index {
        Index(self.results.len() as u64)
    }

    /// The result of the command at `index`.
    #[must_use]
    pub fn result_at(&self, index: Index) -> Option<&CommandResult> {
        self.results
            .get(to_usize(index.0.checked_sub(1)?))?
            .as_ref()
    }

    /// Whether the command at `index` was executed, being neither a duplicate nor expired.
    #[must_use]
    pub fn was_executed(&self, index: Index) -> bool {
        let position = index.0.checked_sub(1).map(to_usize);
        position.is_some_and(|it| self.executed.get(it) == Some(&true))
    }

    /// Whether the command at `index` was rejected because its request ID had expired.
    #[must_use]
    pub(crate) fn was_id_expired(&self, index: Index) -> bool {
        let result = self.result_at(index);
        matches!(result, Some(CommandResult::Refused(Refusal::Expired, _)))
    }

    /// The current v2 index.
    #[must_use]
    pub fn revision(&self) -> u64 {
        *self
            .revisions
            .last()
            .expect("starts with the initial state")
    }

    /// The v2 index after the entry at `index`.
    #[must_use]
    pub fn revision_at(&self, index: Index) -> Option<u64> {
        self.revisions.get(to_usize(index.0)).copied()
    }

    /// All v2 events, the one with index 1 first.
    #[must_use]
    pub fn changes(&self) -> &[Change] {
        &self.changes
    }

    pub(crate) fn change_at(&self, index: u64) -> Option<&Change> {
        self.changes
            .get(usize::try_from(index.checked_sub(1)?).ok()?)
    }

    /// The timestamp of the last entry applied.
    #[must_use]
    pub(crate) const fn clock(&self) -> ClusterTime {
        self.clock
    }

    /// The settings in force.
    #[must_use]
    pub(crate) const fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Each member's published attributes at `index`.
    pub(crate) fn members(&self, index: Index) -> impl Iterator<Item = &Publish> {
        self.members.values().filter_map(move |published| {
            let published = published.iter().rev().find(|(at, _)| *at <= index);
            published.map(|(_, publish)| publish)
        })
    }

    /// Users and roles at `index`.
    #[must_use]
    pub fn users(&self, index: Index) -> &Users {
        let mut versions = self.users.iter().rev();
        let latest = versions.find(|users| users.changed <= index);
        latest.expect("the first version is at index 0")
    }

    /// The v2 index of the oldest event that `Settings::history_events` retains at `index`.
    #[must_use]
    pub fn oldest_by_count(&self, index: Index) -> Option<u64> {
        self.oldest_by_count.get(to_usize(index.0)).copied()
    }

    /// The number of cached responses at `index`.
    #[must_use]
    pub(crate) fn cached_count(&self, index: Index) -> Option<usize> {
        self.cached_counts.get(to_usize(index.0)).copied()
    }

    /// The entry that set the current settings.
    #[must_use]
    pub(crate) const fn configured(&self) -> Index {
        self.configured
    }

    /// Every path that has ever existed.
    pub(crate) fn paths(&self) -> impl Iterator<Item = &Path> {
        self.versions.keys()
    }

    /// The node at `path` after the entry `at`.
    #[must_use]
    pub(crate) fn node_at(&self, at: Index, path: &Path) -> Option<&Node> {
        version_at(self.versions.get(path)?, at)
    }

    /// Every version of the node at `path`, oldest first.
    pub(crate) fn versions(&self, path: &Path) -> impl Iterator<Item = &Node> {
        let versions = self.versions.get(path).into_iter().flatten();
        versions.filter_map(|(_, node)| node.as_ref())
    }

    /// The descendants of `path` that once existed, but do not after the entry `at`.
    pub(crate) fn removed_descendants(
        &self,
        at: Index,
        path: &Path,
    ) -> impl Iterator<Item = &Path> {
        let paths = self.descendants(path).map(|(other, _)| other);
        paths.filter(move |other| self.node_at(at, other).is_none())
    }

    pub(crate) const fn format(&self) -> ClusterFormat {
        self.format
    }

    /// The nodes that have a v2 TTL now, including shadowed keys.
    pub fn leased(&self) -> impl Iterator<Item = (&Path, &Node, Lease)> {
        let visible = self
            .versions
            .iter()
            .filter_map(|(path, it)| Some((path, it.last()?.1.as_ref()?)));
        visible
            .chain(&self.shadowed)
            .filter_map(|(path, node)| Some((path, node, node.ttl()?)))
    }

    /// The current v2 TTLs and v3 leases, each with a path that identifies it in reports.
    pub(crate) fn timers(&self) -> impl Iterator<Item = (Path, Lease)> {
        let leases = self
            .v3
            .leases(self.applied())
            .map(|(id, lease)| (Lease::label(id), lease));
        self.leased()
            .map(|(path, _, lease)| (path.clone(), lease))
            .chain(leases)
    }

    /// Reads `path` as of the entry at `at`, with the error that the store would return.
    pub fn get(&self, at: Index, path: &Path, recursive: bool) -> Result<Found, Refusal> {
        self.check_ancestors(at, path)?;
        let node = self
            .node_at(at, path)
            .ok_or_else(|| self.not_found(at, path))?;
        let depth = if recursive { usize::MAX } else { 1 };
        Ok(self.listing(at, path, node, depth))
    }

    /// Whether a watch of `path` must deliver `change`.
    #[must_use]
    pub fn matches_watch(&self, path: &Path, recursive: bool, change: &Change) -> bool {
        if !change.visible {
            return false;
        }
        if change.path == *path {
            return true;
        }
        // A recursive watch omits hidden nodes below its path.
        if let Some(names) = relative_path(&change.path, path) {
            return recursive
                && !names
                    .split(|&b| b == b'/')
                    .any(|name| name.starts_with(b"_"));
        }
        // Removing a directory also notifies the watchers of the nodes in it.
        self.removed_below
            .get(&change.index)
            .is_some_and(|removed| removed.contains(path))
    }

    const fn current_entry(&self) -> Index {
        Index(self.results.len() as u64 + 1)
    }

    fn node(&self, path: &Path) -> Option<&Node> {
        self.versions.get(path)?.last()?.1.as_ref()
    }

    fn descendants(&self, path: &Path) -> impl Iterator<Item = (&Path, &Versions)> {
        let prefix = if path.is_root() { b"" } else { &path[..] };
        let end = |byte: u8| [prefix, &[byte]].concat();
        // The lower bound is excluded, because for the root it is the root itself.
        let range = (Bound::Excluded(end(b'/')), Bound::Excluded(end(b'/' + 1)));
        self.versions.range::<[u8], _>((
            range.0.as_ref().map(Vec::as_slice),
            range.1.as_ref().map(Vec::as_slice),
        ))
    }

    fn check_ancestors(&self, at: Index, path: &Path) -> Result<(), Refusal> {
        let mut parents: Vec<_> = path.ancestors().collect();
        parents.reverse();
        for parent in parents {
            if self
                .node_at(at, &parent)
                .is_some_and(|node| node.value.is_some())
            {
                return Err(Refusal::NotADirectory(parent));
            }
        }
        Ok(())
    }

    /// The error for a missing `path`, which names its highest missing ancestor.
    fn not_found(&self, at: Index, path: &Path) -> Refusal {
        let mut first = path.clone();
        for parent in path.ancestors() {
            if self.node_at(at, &parent).is_none() {
                first = parent;
            }
        }
        Refusal::NotFound(first)
    }

    /// `node` with `depth` levels of its children, without hidden ones.
    fn listing(&self, at: Index, path: &Path, node: &Node, depth: usize) -> Found {
        let mut children = Vec::new();
        if node.value.is_none() && depth > 0 {
            for (child, versions) in self.descendants(path) {
                let name = relative_path(child, path).unwrap_or_default();
                let is_listed = !name.contains(&b'/') && !name.starts_with(b"_");
                if is_listed && let Some(node) = version_at(versions, at) {
                    children.push(self.listing(at, child, node, depth - 1));
                }
            }
        }
        Found {
            path: path.clone(),
            node: node.clone(),
            children,
        }
    }
}

impl Default for Model {
    fn default() -> Self {
        Self::new()
    }
}

fn version_at(versions: &Versions, at: Index) -> Option<&Node> {
    let after = versions.partition_point(|(since, _)| *since <= at);
    versions[..after].last()?.1.as_ref()
}

pub(crate) fn relative_path<'a>(path: &'a Path, ancestor: &Path) -> Option<&'a [u8]> {
    let (path, ancestor): (&'a [u8], &[u8]) = (path, ancestor);
    let prefix = if ancestor == b"/" { b"" } else { ancestor };
    let rest = path.strip_prefix(prefix)?.strip_prefix(b"/")?;
    (!rest.is_empty()).then_some(rest)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorate_core::store::Scope;

    use super::*;
    use crate::check::testing::{command_payload, path_of, set};
    use crate::make;

    fn put(model: &mut Model, at: u64, text: &str, ttl: Option<u64>) {
        let operation = set(text, ttl.map(Duration::from_secs));
        model.apply(ClusterTime(at), &command_payload(operation));
    }

    #[test]
    fn a_read_at_an_earlier_index_sees_that_version() {
        let mut model = Model::new();
        put(&mut model, 0, "/a/b", None);
        put(&mut model, 0, "/a/b", None);
        assert_eq!(
            model.get(Index(0), &path_of("/a"), false),
            Err(Refusal::NotFound(path_of("/a")))
        );
        let get = |index, text| {
            model
                .get(Index(index), &path_of(text), false)
                .expect("it exists")
        };
        assert_eq!(get(1, "/a/b").node.modified, 1);
        assert_eq!(get(2, "/a/b").node.modified, 2);
        assert_eq!(get(2, "/a").children.len(), 1);
    }

    #[test]
    fn a_removed_directory_notifies_watches_of_its_keys() {
        let mut model = Model::new();
        put(&mut model, 0, "/a/b/_c", None);
        let operation = make::delete(path_of("/a"), Scope::Tree);
        model.apply(ClusterTime(0), &command_payload(operation));
        let removal = &model.changes()[1];
        for (watched, wanted) in [
            ("/a/b/_c", true),
            ("/a/b", true),
            ("/a/x", false),
            ("/ab", false),
        ] {
            let result = model.matches_watch(&path_of(watched), false, removal);
            assert_eq!(result, wanted, "{watched}");
        }
        assert!(
            !model.matches_watch(&path_of("/a"), true, &model.changes()[0]),
            "a recursive watch omits hidden keys"
        );
    }

    #[test]
    fn keys_expire_in_deadline_order() {
        let mut model = Model::new();
        put(&mut model, 0, "/late", Some(9));
        put(&mut model, 0, "/second", Some(2));
        put(&mut model, 0, "/first", Some(1));
        model.apply(
            ClusterTime(5_000_000_000),
            &Payload::Expire {
                limit: 5,
                until: ClusterTime(5_000_000_000),
            },
        );
        let expired: Vec<_> = model.changes()[3..]
            .iter()
            .map(|c| c.path.to_string())
            .collect();
        assert_eq!(expired, ["/first", "/second"]);
        assert_eq!(model.revision(), 5);
    }

    #[test]
    fn a_renewal_restarts_only_recent_ttls() {
        let mut model = Model::new();
        put(&mut model, 0, "/old", Some(9));
        put(&mut model, 1_000_000_000, "/new", Some(9));
        let since = ClusterTime(1_000_000_000);
        model.apply(ClusterTime(4_000_000_000), &Payload::Renew { since });
        let deadlines: Vec<_> = model
            .leased()
            .map(|(_, _, lease)| lease.deadline.0)
            .collect();
        assert_eq!(deadlines, [13_000_000_000, 9_000_000_000]);
    }
}
