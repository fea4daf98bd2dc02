//! The reference model (E5): a simple, slow store that shares no code with the real one.
//!
//! It keeps every version of every path, so a response can be checked at any past index.

mod advance;
mod backup;
mod mirror;
mod mvcc;
mod node;
mod permissions;
mod purge;
mod requests;
mod tally;
mod v3;
mod weight;
mod write;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use quorate_core::membership::ClusterFormat;
use quorate_core::raft::Payload;
use quorate_core::store::{Path, Publish, Refusal, Role, Settings, User, Value};
use quorate_core::{ClusterTime, Index, NodeId};

pub(crate) use mvcc::{KeyEvent, Mvcc};
pub use node::{Change, Found, Lease, Node};
pub(crate) use permissions::{Rights, prefix_of, single};
use requests::Requests;
pub use tally::Tally;
pub(crate) use v3::{V3Response, returns_keys};

use crate::marks::Reached;

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// It made the event with this v2 index.
    Changed(u64),
    /// Done, without an event.
    Done,
    /// It was rejected, at this v2 index.
    Refused(Refusal, u64),
}

/// A path's versions, each with the entry that made it. `None` is a deletion.
type Versions = Vec<(Index, Option<Node>)>;

/// The model.
#[derive(Clone, Debug)]
pub struct Model {
    /// Every version of every path: from the entry on, until the next.
    versions: BTreeMap<Path, Versions>,
    /// The event with v2 index `i` is at position `i - 1`.
    changes: Vec<Change>,
    /// The result of each entry's command, with the first entry at position 0.
    answers: Vec<Option<Answer>>,
    /// Whether each entry's command was executed, rather than skipped as a duplicate.
    done: Vec<bool>,
    /// The v2 index after each entry, with the initial one at position 0.
    revisions: Vec<u64>,
    clock: ClusterTime,
    settings: Settings,
    /// The entry that last changed the settings.
    configured: Index,
    /// The oldest event that the count limit retains after each entry.
    counted: Vec<u64>,
    requests: Requests,
    /// The statistics after each entry, with the initial ones at position 0.
    tallies: Vec<Tally>,
    /// The number of cached responses after each entry, with the initial one at position 0.
    kept: Vec<usize>,
    /// The attributes that each member published, with their entries.
    members: BTreeMap<NodeId, Vec<(Index, Publish)>>,
    /// Every version of the users and roles.
    users: Vec<Users>,
    /// One for each of `users`.
    grants: Vec<permissions::Grants>,
    /// The keys whose last write came through v2.
    written_by_v2: BTreeSet<Value>,
    /// The nodes that were below each removed directory, by the v2 index of the removal.
    removed_below: BTreeMap<u64, Vec<Path>>,
    /// The number of TTLs and leases that the last expiry entry ended.
    pub(crate) expired: usize,
    pub(crate) v3: Mvcc,
    v3_responses: BTreeMap<Index, V3Response>,
    /// The revisions that v2 commands made.
    pub(crate) v2_revisions: BTreeSet<i64>,
    /// The keys that v2 does not show, because a directory has their path.
    shadowed: BTreeMap<Path, Node>,
    /// The directories that v3 created and v2 has not written to or into.
    transient: BTreeSet<Path>,
    format: ClusterFormat,
    /// The entry that activated cluster format 4.
    purges_from: Option<Index>,
    /// The v2 indexes to which entries have skipped.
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
    pub fn new() -> Self {
        let root = Node {
            value: None,
            created: 0,
            modified: 0,
            lease: None,
        };
        Self {
            versions: BTreeMap::from([(Path::root(), vec![(Index::ZERO, Some(root))])]),
            changes: Vec::new(),
            answers: Vec::new(),
            done: Vec::new(),
            revisions: vec![0],
            clock: ClusterTime::ZERO,
            settings: Settings::default(),
            configured: Index::ZERO,
            counted: vec![0],
            requests: Requests::default(),
            tallies: vec![Tally::default()],
            kept: vec![0],
            members: BTreeMap::new(),
            users: vec![Users::default()],
            grants: vec![permissions::Grants::default()],
            written_by_v2: BTreeSet::new(),
            removed_below: BTreeMap::new(),
            expired: 0,
            v3: Mvcc::default(),
            v3_responses: BTreeMap::new(),
            v2_revisions: BTreeSet::new(),
            shadowed: BTreeMap::new(),
            transient: BTreeSet::new(),
            format: ClusterFormat::V1,
            purges_from: None,
            cleared: mvcc::Timeline::default(),
            marks: Reached::default(),
        }
    }

    /// Applies the next entry of the ledger.
    pub fn apply(&mut self, stamp: ClusterTime, payload: &Payload) {
        self.clock = stamp;
        let first = self.revision() + 1;
        self.revisions.push(self.revision());
        self.tallies.push(*self.tallies.last().expect("one more"));
        self.done.push(true);
        self.v3.begin();
        if let Payload::Membership(membership) = payload {
            self.format = membership.format();
            if self.format >= ClusterFormat::V4 {
                self.purges_from = self.purges_from.or(Some(self.here()));
            }
        }
        let answer = match payload {
            Payload::Membership(membership)
                if membership.format() >= ClusterFormat::V3 && self.v3.revision == 0 =>
            {
                self.activate_v3();
                None
            }
            Payload::Empty | Payload::Configuration(_) | Payload::Membership(_) => None,
            Payload::Expire { limit, until } => {
                let (until, limit) = (stamp.min(*until), *limit as usize);
                let nodes = self.expire(until, limit);
                let expired = nodes + self.expire_leases(until, limit - nodes);
                self.tallied().expires(expired as u64);
                self.expired = expired;
                None
            }
            Payload::Renew { since } => {
                self.renew(*since);
                self.restart_leases(*since);
                None
            }
            Payload::Command(command) => Some(self.command(command)),
        };
        self.requests.forget(stamp, &self.settings);
        self.kept.push(self.requests.kept.len());
        // Raising the limit does not bring evicted events back.
        let before = self.counted.last().copied().unwrap_or_default();
        let by_count = match self.settings.history_events {
            0 => 0,
            // The current entry's events stay, for watchers that are caught up.
            most => (self.revision() + 1).saturating_sub(most).min(first),
        };
        self.counted.push(before.max(by_count));
        self.answers.push(answer);
        self.v3
            .revisions
            .set(self.applied(), Some(self.v3.revision));
    }

    fn tallied(&mut self) -> &mut Tally {
        self.tallies.last_mut().expect("one more than entries")
    }

    /// The statistics through the entry at `index`.
    #[must_use]
    pub fn tally(&self, index: Index) -> Option<&Tally> {
        self.tallies.get(place(index.0))
    }

    /// The last entry applied.
    #[must_use]
    pub const fn applied(&self) -> Index {
        Index(self.answers.len() as u64)
    }

    /// The result of the command at `index`.
    #[must_use]
    pub fn answer(&self, index: Index) -> Option<&Answer> {
        self.answers.get(place(index.0.checked_sub(1)?))?.as_ref()
    }

    /// Whether the command at `index` was executed, being neither a duplicate nor expired.
    #[must_use]
    pub fn is_done(&self, index: Index) -> bool {
        let done = index.0.checked_sub(1).map(place);
        done.is_some_and(|place| self.done.get(place) == Some(&true))
    }

    /// Whether the command at `index` was rejected because its request ID had expired.
    #[must_use]
    pub fn is_late(&self, index: Index) -> bool {
        let answer = self.answer(index);
        matches!(answer, Some(Answer::Refused(Refusal::Expired, _)))
    }

    /// The current v2 index.
    #[must_use]
    pub fn revision(&self) -> u64 {
        *self.revisions.last().expect("one more than entries")
    }

    /// The v2 index after the entry at `index`.
    #[must_use]
    pub fn revision_at(&self, index: Index) -> Option<u64> {
        self.revisions.get(place(index.0)).copied()
    }

    /// All v2 events, the one with index 1 first.
    #[must_use]
    pub fn changes(&self) -> &[Change] {
        &self.changes
    }

    /// The v2 event with this index.
    pub(crate) fn change_at(&self, index: u64) -> Option<&Change> {
        self.changes
            .get(usize::try_from(index.checked_sub(1)?).ok()?)
    }

    /// Cluster time now.
    #[must_use]
    pub const fn clock(&self) -> ClusterTime {
        self.clock
    }

    /// The settings in force.
    #[must_use]
    pub const fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Each member's published attributes at `index`.
    pub fn members(&self, index: Index) -> impl Iterator<Item = &Publish> {
        self.members.values().filter_map(move |known| {
            let known = known.iter().rev().find(|(at, _)| *at <= index);
            known.map(|(_, publish)| publish)
        })
    }

    /// Users and roles at `index`.
    #[must_use]
    pub fn users(&self, index: Index) -> &Users {
        let known = self.users.iter().rev().find(|users| users.changed <= index);
        known.expect("none are there from the beginning")
    }

    /// The oldest event that the count limit retains at `index`.
    #[must_use]
    pub fn counted(&self, index: Index) -> Option<u64> {
        let place = usize::try_from(index.0).ok()?;
        self.counted.get(place).copied()
    }

    /// The number of cached responses at `index`.
    #[must_use]
    pub fn kept(&self, index: Index) -> Option<usize> {
        self.kept.get(place(index.0)).copied()
    }

    /// The entry that set the current settings.
    #[must_use]
    pub const fn configured(&self) -> Index {
        self.configured
    }

    /// Every path there ever was.
    pub fn paths(&self) -> impl Iterator<Item = &Path> {
        self.versions.keys()
    }

    /// What was at `path` after the entry at `at`.
    #[must_use]
    pub fn node_at(&self, at: Index, path: &Path) -> Option<&Node> {
        latest(self.versions.get(path)?, at)
    }

    /// What was at `path` at any time, oldest first.
    pub fn versions(&self, path: &Path) -> impl Iterator<Item = &Node> {
        let versions = self.versions.get(path).into_iter().flatten();
        versions.filter_map(|(_, node)| node.as_ref())
    }

    /// What was ever below `path` and is not there after the entry at `at`.
    pub fn gone_below(&self, at: Index, path: &Path) -> impl Iterator<Item = &Path> {
        let paths = self.inside(path).map(|(other, _)| other);
        paths.filter(move |other| self.node_at(at, other).is_none())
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

    /// The v2 TTLs and v3 leases that run now, each with a path to name it in reports.
    pub(crate) fn timers(&self) -> impl Iterator<Item = (Path, Lease)> {
        let leases = self
            .v3
            .leases(self.applied())
            .map(|(id, lease)| (Lease::label(id), lease));
        self.leased()
            .map(|(path, _, lease)| (path.clone(), lease))
            .chain(leases)
    }

    /// Reads `path` as of the entry at `at`.
    ///
    /// # Errors
    /// Fails with the error that the store would return.
    pub fn get(&self, at: Index, path: &Path, recursive: bool) -> Result<Found, Refusal> {
        self.walk(at, path)?;
        let node = self
            .node_at(at, path)
            .ok_or_else(|| self.missing(at, path))?;
        let depth = if recursive { usize::MAX } else { 1 };
        Ok(self.found(at, path, node, depth))
    }

    /// Whether a watch of `path` wants `change`.
    #[must_use]
    pub fn wants(&self, path: &Path, recursive: bool, change: &Change) -> bool {
        if !change.visible {
            return false;
        }
        if change.path == *path {
            return true;
        }
        if let Some(names) = below(&change.path, path) {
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

    /// The entry being applied.
    const fn here(&self) -> Index {
        Index(self.answers.len() as u64 + 1)
    }

    fn node(&self, path: &Path) -> Option<&Node> {
        self.versions.get(path)?.last()?.1.as_ref()
    }

    /// All that was ever below `path`, in order.
    fn inside(&self, path: &Path) -> impl Iterator<Item = (&Path, &Versions)> {
        let prefix = if path.is_root() { b"" } else { &path[..] };
        let end = |byte: u8| [prefix, &[byte]].concat();
        // The root is not below itself.
        let range = (Bound::Excluded(end(b'/')), Bound::Excluded(end(b'/' + 1)));
        self.versions.range::<[u8], _>((
            range.0.as_ref().map(Vec::as_slice),
            range.1.as_ref().map(Vec::as_slice),
        ))
    }

    /// Fails if an ancestor of `path` is a key.
    fn walk(&self, at: Index, path: &Path) -> Result<(), Refusal> {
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

    /// The first part of `path` that is not there.
    fn missing(&self, at: Index, path: &Path) -> Refusal {
        let mut first = path.clone();
        for parent in path.ancestors() {
            if self.node_at(at, &parent).is_none() {
                first = parent;
            }
        }
        Refusal::NotFound(first)
    }

    fn found(&self, at: Index, path: &Path, node: &Node, depth: usize) -> Found {
        let mut children = Vec::new();
        if node.value.is_none() && depth > 0 {
            for (child, versions) in self.inside(path) {
                let name = below(child, path).unwrap_or_default();
                let shown = !name.contains(&b'/') && !name.starts_with(b"_");
                if shown && let Some(node) = latest(versions, at) {
                    children.push(self.found(at, child, node, depth - 1));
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

/// What was there after the entry at `at`.
fn latest(versions: &Versions, at: Index) -> Option<&Node> {
    let after = versions.partition_point(|(since, _)| *since <= at);
    versions[..after].last()?.1.as_ref()
}

/// The names on the way from `ancestor` to `path`, if it is below it.
pub(crate) fn below<'a>(path: &'a Path, ancestor: &Path) -> Option<&'a [u8]> {
    let (path, ancestor): (&'a [u8], &[u8]) = (path, ancestor);
    let prefix = if ancestor == b"/" { b"" } else { ancestor };
    let rest = path.strip_prefix(prefix)?.strip_prefix(b"/")?;
    (!rest.is_empty()).then_some(rest)
}

fn place(number: u64) -> usize {
    usize::try_from(number).expect("runs are short")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorate_core::store::{Command, Content, Delete, Operation, Put, Scope, When};

    use super::*;

    fn path(text: &str) -> Path {
        Path::new(text.as_bytes()).expect("a clean path")
    }

    fn put(model: &mut Model, at: u64, text: &str, ttl: Option<u64>) {
        let operation = Operation::Put(Put {
            path: path(text),
            content: Content::Value("v".into()),
            when: When::Always,
            ttl: ttl.map(Duration::from_secs),
        });
        let command = Command {
            client: None,
            admitted: None,
            operation,
        };
        model.apply(ClusterTime(at), &Payload::Command(command.into()));
    }

    #[test]
    fn every_version_stays() {
        let mut model = Model::new();
        put(&mut model, 0, "/a/b", None);
        put(&mut model, 0, "/a/b", None);
        assert_eq!(
            model.get(Index(0), &path("/a"), false),
            Err(Refusal::NotFound(path("/a")))
        );
        let at = |index| {
            model
                .get(Index(index), &path("/a/b"), false)
                .expect("there")
                .node
                .modified
        };
        assert_eq!((at(1), at(2)), (1, 2));
        assert_eq!(
            model
                .get(Index(2), &path("/a"), false)
                .expect("there")
                .children
                .len(),
            1
        );
    }

    #[test]
    fn a_removed_directory_notifies_watches_of_its_keys() {
        let mut model = Model::new();
        put(&mut model, 0, "/a/b/_c", None);
        let operation = Operation::Delete(Delete {
            path: path("/a"),
            scope: Scope::Tree,
        });
        let command = Command {
            client: None,
            admitted: None,
            operation,
        };
        model.apply(ClusterTime(0), &Payload::Command(command.into()));
        let removal = &model.changes()[1];
        for (watched, wanted) in [
            ("/a/b/_c", true),
            ("/a/b", true),
            ("/a/x", false),
            ("/ab", false),
        ] {
            assert_eq!(
                model.wants(&path(watched), false, removal),
                wanted,
                "{watched}"
            );
        }
        assert!(
            !model.wants(&path("/a"), true, &model.changes()[0]),
            "hidden from above"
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
        let gone: Vec<_> = model.changes()[3..]
            .iter()
            .map(|c| c.path.to_string())
            .collect();
        assert_eq!(gone, ["/first", "/second"]);
        assert_eq!(model.revision(), 5);
    }

    #[test]
    fn the_latest_ttls_are_restarted() {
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
