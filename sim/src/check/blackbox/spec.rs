//! The sequential specification of the v2 API, which the search for a linearization uses to test
//! whether an operation would produce its response. It is independent of the store and of the
//! reference model, and covers one partition.
//!
//! The specification does not count v2 indexes. The caller supplies each change's index, or marks
//! it *unobserved* if no response shows it.

use quorate_core::store::Action;

use super::intern::{EMPTY, Interner, PathId, PathSet, ROOT, SHARED_BIT, ValueId};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ChangeIndex(u64);

impl ChangeIndex {
    pub(super) const UNOBSERVED: Self = Self(u64::MAX);

    pub(super) const fn known(index: u64) -> Self {
        Self(index)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Lease {
    /// In nanoseconds.
    pub(super) granted: u64,
    /// The earliest true time at which it may expire.
    pub(super) earliest: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Node {
    /// The value, or `None` for a directory.
    pub(super) value: Option<ValueId>,
    pub(super) created: ChangeIndex,
    pub(super) modified: ChangeIndex,
    pub(super) lease: Option<Lease>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NodeView {
    pub(super) value: Option<ValueId>,
    pub(super) created: u64,
    pub(super) modified: u64,
    pub(super) granted: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reason {
    NotFound(PathId),
    CompareFailed {
        path: PathId,
        value: Option<ValueId>,
        modified: Option<u64>,
    },
    NotAKey(Option<PathId>),
    NotADirectory(PathId),
    Exists(PathId),
    RootIsReadOnly,
    NotEmpty(PathId),
    /// An error that is never valid for this operation.
    Invalid,
}

impl Reason {
    const fn path(self) -> Option<PathId> {
        match self {
            Self::NotFound(path)
            | Self::NotADirectory(path)
            | Self::Exists(path)
            | Self::NotEmpty(path)
            | Self::NotAKey(Some(path)) => Some(path),
            Self::CompareFailed { path, .. } => Some(path),
            Self::NotAKey(None) | Self::RootIsReadOnly | Self::Invalid => None,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Content {
    Value(ValueId),
    Directory,
    /// A TTL refresh, which keeps the value.
    Kept,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Compare {
    pub(super) value: Option<ValueId>,
    pub(super) modified: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum When {
    Always,
    Missing,
    Exists,
    Matches(Compare),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    Key,
    EmptyDirectory,
    Tree,
    Matches(Compare),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Request {
    Get {
        path: PathId,
        recursive: bool,
    },
    Put {
        path: PathId,
        content: Content,
        when: When,
        lease: Option<Lease>,
    },
    /// `child` is the created key's path, or a placeholder if that is unknown.
    Append {
        child: PathId,
        value: Option<ValueId>,
        lease: Option<Lease>,
    },
    Delete {
        path: PathId,
        scope: Scope,
    },
}

impl Request {
    pub(super) const fn path(&self) -> PathId {
        match *self {
            Self::Get { path, .. } | Self::Put { path, .. } | Self::Delete { path, .. } => path,
            Self::Append { child, .. } => child,
        }
    }

    pub(super) const fn compare(&self) -> Option<Compare> {
        match *self {
            Self::Put {
                when: When::Matches(compare),
                ..
            }
            | Self::Delete {
                scope: Scope::Matches(compare),
                ..
            } => Some(compare),
            Self::Get { .. } | Self::Put { .. } | Self::Append { .. } | Self::Delete { .. } => None,
        }
    }

    pub(super) const fn sets_ttl(&self) -> bool {
        match self {
            Self::Get { .. } | Self::Delete { .. } => false,
            Self::Put { lease, .. } | Self::Append { lease, .. } => lease.is_some(),
        }
    }

    pub(super) const fn action(&self) -> Option<Action> {
        Some(match self {
            Self::Get { .. } => return None,
            Self::Put { when, .. } => match when {
                When::Always => Action::Set,
                When::Missing => Action::Create,
                When::Exists => Action::Update,
                When::Matches(_) => Action::CompareAndSwap,
            },
            Self::Append { .. } => Action::Create,
            Self::Delete { scope, .. } => match scope {
                Scope::Key | Scope::EmptyDirectory | Scope::Tree => Action::Delete,
                Scope::Matches(_) => Action::CompareAndDelete,
            },
        })
    }

    /// The paths whose resulting state does not depend on their previous state.
    pub(super) fn overwritten_paths(&self, observed: &Observed, interner: &Interner) -> PathSet {
        let info = interner.info(self.path());
        let paths = match (self, observed) {
            (Self::Get { .. }, _)
            | (_, Observed::Refused(_) | Observed::Found(_) | Observed::Gap(..)) => 0,
            (Self::Delete { .. }, _) => info.subtree,
            // The response shows the previous node, and so everything that is kept of it.
            (Self::Put { .. } | Self::Append { .. }, Observed::Changed(_)) => info.bit,
            (Self::Append { .. }, Observed::Unacknowledged(_)) => info.bit,
            (Self::Put { content, when, .. }, Observed::Unacknowledged(_)) => match (content, when)
            {
                (Content::Kept, _) | (_, When::Exists | When::Matches(_)) => 0,
                (Content::Value(_) | Content::Directory, When::Always | When::Missing) => info.bit,
            },
        };
        paths & !SHARED_BIT
    }

    pub(super) fn reads(&self, interner: &Interner) -> PathSet {
        let info = interner.info(self.path());
        match self {
            Self::Get { .. }
            | Self::Delete {
                scope: Scope::EmptyDirectory,
                ..
            } => info.ancestry | info.subtree,
            Self::Put { .. } | Self::Append { .. } | Self::Delete { .. } => info.ancestry,
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct Changed {
    pub(super) index: u64,
    pub(super) action: Action,
    pub(super) path: PathId,
    pub(super) node: NodeView,
    pub(super) previous: Option<NodeView>,
}

/// A response, or what is known in its absence.
#[derive(Clone, Debug)]
pub(super) enum Observed {
    /// A listing in preorder.
    Found(Vec<(PathId, NodeView)>),
    Changed(Box<Changed>),
    Refused(Reason),
    /// The write took effect at this index without a response.
    Unacknowledged(Index),
    /// Not an operation: some unacknowledged write took this index and wrote these paths. The
    /// resulting nodes are included where they were observed.
    Gap(u64, Vec<(PathId, Option<NodeView>)>),
}

impl Observed {
    const fn refusal(&self) -> Option<Reason> {
        let Self::Refused(reason) = self else {
            return None;
        };
        Some(*reason)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Index {
    Known(u64),
    Unobserved,
}

enum Effect {
    /// Where `created` or `kept_modified` is `None`, the node gets this command's index.
    Write {
        action: Action,
        value: Option<ValueId>,
        created: Option<ChangeIndex>,
        /// The modification index that a refreshed directory keeps but does not show.
        kept_modified: Option<ChangeIndex>,
        lease: Option<Lease>,
    },
    Remove {
        action: Action,
        old: Node,
    },
}

#[derive(Debug)]
pub(super) struct State<'a> {
    interner: &'a Interner,
    nodes: Vec<Option<Node>>,
    undo_log: Vec<(PathId, Option<Node>)>,
    hash: u128,
    /// The paths whose state contradicted the response of the last operation. For it to match, all
    /// of them must change or, if the set is a whole subtree, any one of them.
    conflict: PathSet,
}

impl<'a> State<'a> {
    pub(super) fn new(interner: &'a Interner) -> Self {
        let mut nodes = vec![None; interner.len()];
        nodes[ROOT] = Some(Node {
            value: None,
            created: ChangeIndex::known(0),
            modified: ChangeIndex::known(0),
            lease: None,
        });
        Self {
            interner,
            nodes,
            undo_log: Vec::new(),
            hash: 0,
            conflict: 0,
        }
    }

    pub(super) const fn hash(&self) -> u128 {
        self.hash
    }

    pub(super) const fn conflict(&self) -> PathSet {
        self.conflict
    }

    pub(super) const fn mark(&self) -> usize {
        self.undo_log.len()
    }

    pub(super) fn undo(&mut self, mark: usize) {
        while self.undo_log.len() > mark {
            let (path, old) = self.undo_log.pop().expect("the log is not empty");
            self.replace(path, old);
        }
    }

    pub(super) fn changed_since(&self, mark: usize) -> PathSet {
        let changed = self.undo_log[mark..].iter();
        changed.fold(0, |all, &(path, _)| all | self.interner.info(path).bit)
    }

    pub(super) fn node(&self, path: PathId) -> Option<&Node> {
        self.nodes[path].as_ref()
    }

    pub(super) fn could_fill_gap(
        request: &Request,
        interner: &Interner,
        gap: &[(PathId, Option<NodeView>)],
    ) -> bool {
        let ancestors = &interner.info(request.path()).ancestors;
        // `value` is `None` if unknown, and `Some(None)` for a directory.
        let (value, granted) = match *request {
            Request::Get { .. } | Request::Delete { .. } => return false,
            // The value that a refresh kept is unknown.
            Request::Put {
                content: Content::Kept,
                lease,
                ..
            } => (None, lease),
            Request::Put {
                content: Content::Directory | Content::Value(EMPTY),
                lease,
                when: When::Exists | When::Matches(_),
                ..
            } => (None, lease),
            Request::Put {
                content: Content::Directory,
                lease,
                ..
            } => (Some(None), lease),
            Request::Put {
                content: Content::Value(value),
                lease,
                ..
            } => (Some(Some(value)), lease),
            Request::Append { value, lease, .. } => (Some(value), lease),
        };
        let granted = granted.map(|lease| lease.granted);
        gap.iter().all(|(path, node)| {
            if ancestors.contains(path) {
                return node.is_none_or(|node| node.value.is_none());
            }
            // An unacknowledged refresh changes a directory's TTL but not its index.
            let fits = |node: NodeView| {
                let is_granted = node.value.is_none() || node.granted == granted;
                is_granted && value.is_none_or(|value| value == node.value)
            };
            *path == request.path() && node.is_none_or(fits)
        })
    }

    /// Whether all of `paths` were written at `index`. One that was not becomes the conflict.
    pub(super) fn was_written_at(
        &mut self,
        index: u64,
        mut paths: impl Iterator<Item = PathId>,
    ) -> bool {
        let index = ChangeIndex::known(index);
        let has_index = |node: &Node| node.created == index || node.modified == index;
        let other = paths.find(|&path| !self.nodes[path].as_ref().is_some_and(has_index));
        match other {
            Some(other) => self.fail_at(Some(other)),
            None => true,
        }
    }

    /// The nodes with a TTL, and the earliest time at which each may expire.
    pub(super) fn leased(&self) -> impl Iterator<Item = (PathId, u64)> {
        let nodes = self.nodes.iter().enumerate();
        nodes.filter_map(|(path, node)| Some((path, node.as_ref()?.lease?.earliest)))
    }

    pub(super) fn try_apply(&mut self, request: &Request, observed: &Observed) -> bool {
        let mark = self.mark();
        self.conflict = 0;
        let fits = match request {
            Request::Get { path, recursive } => self.matches_read(*path, *recursive, observed),
            Request::Put { .. } | Request::Append { .. } | Request::Delete { .. } => {
                self.try_write(request, observed)
            }
        };
        if !fits {
            self.undo(mark);
        }
        fits
    }

    pub(super) fn expire(&mut self, path: PathId) {
        self.remove(path);
    }

    fn matches_read(&mut self, path: PathId, recursive: bool, observed: &Observed) -> bool {
        match (self.lookup(path), observed) {
            (Ok(()), Observed::Found(found)) => {
                let depth = if recursive { usize::MAX } else { 1 };
                let mut remaining = found.as_slice();
                if !self.consume_listing(path, depth, &mut remaining) {
                    return false;
                }
                // The response lists a node that does not exist.
                if let Some(&(extra, _)) = remaining.first() {
                    return self.fail_at(Some(extra));
                }
                true
            }
            (Err(reason), Observed::Refused(observed)) if reason == *observed => true,
            (lookup, observed) => self.fail_with_error_mismatch(lookup.err(), observed),
        }
    }

    /// Whether `remaining` begins with the listing of `path`, which is then consumed.
    fn consume_listing(
        &mut self,
        path: PathId,
        depth: usize,
        remaining: &mut &[(PathId, NodeView)],
    ) -> bool {
        let Some((&(listed, node), others)) = remaining.split_first() else {
            return self.fail_at(Some(path));
        };
        if listed != path {
            // Either `path` is missing from the listing, or `listed` does not exist.
            let exists = self.nodes[listed].is_some();
            return self.fail_at(Some(if exists { path } else { listed }));
        }
        if !self.matches_node(path, &node) {
            return false;
        }
        *remaining = others;
        if node.value.is_some() || depth == 0 {
            return true;
        }
        let interner = self.interner;
        let children = interner.info(path).children.iter();
        for &child in children.filter(|&&child| !interner.info(child).is_hidden) {
            if self.nodes[child].is_some() && !self.consume_listing(child, depth - 1, remaining) {
                return false;
            }
        }
        true
    }

    fn try_write(&mut self, request: &Request, observed: &Observed) -> bool {
        let path = request.path();
        if !self.matches_previous(request, path, observed) {
            return false;
        }
        match (self.evaluate(request), observed) {
            (Ok(effect), Observed::Changed(changed)) => {
                if !self.matches_effect(path, &effect, changed) {
                    return self.fail_at(Some(path));
                }
                self.apply_effect(path, &effect, ChangeIndex::known(changed.index));
                true
            }
            (Ok(effect), Observed::Unacknowledged(index)) => {
                let change_index = match *index {
                    Index::Known(index) => ChangeIndex::known(index),
                    Index::Unobserved => ChangeIndex::UNOBSERVED,
                };
                self.apply_effect(path, &effect, change_index);
                true
            }
            (Err(reason), Observed::Refused(observed)) if reason == *observed => true,
            (outcome, observed) => self.fail_with_error_mismatch(outcome.err(), observed),
        }
    }

    /// Records the conflict between the expected error, if any, and `observed`. Returns false.
    fn fail_with_error_mismatch(&mut self, reason: Option<Reason>, observed: &Observed) -> bool {
        let actual = observed.refusal();
        if let (Some(Reason::NotEmpty(path)), None) = (reason, actual) {
            let mut children = self.interner.info(path).children.iter();
            let child = children.find(|&&child| self.nodes[child].is_some());
            return self.fail_at(child.copied());
        }
        if let (None, Some(Reason::NotEmpty(path))) = (reason, actual) {
            self.conflict = self.interner.info(path).subtree;
            return false;
        }
        // Use the highest path, since nothing below it matters until it matches.
        let paths = [reason, actual];
        let paths = paths.into_iter().flatten().filter_map(Reason::path);
        let highest = paths.min_by_key(|&path| self.interner.info(path).ancestors.len());
        self.fail_at(highest)
    }

    fn fail_at(&mut self, path: Option<PathId>) -> bool {
        self.conflict = path.map_or(0, |path| self.interner.info(path).bit);
        false
    }

    /// Whether the response's previous node matches the state. If an unacknowledged write compared
    /// with an unobserved index, that index becomes known.
    fn matches_previous(&mut self, request: &Request, path: PathId, observed: &Observed) -> bool {
        match observed {
            Observed::Changed(changed) => match &changed.previous {
                Some(previous) => self.matches_node(path, previous),
                None => self.nodes[path].is_none() || self.fail_at(Some(path)),
            },
            Observed::Unacknowledged(_) => {
                let compared = request.compare().and_then(|it| it.modified);
                if let (Some(compared), Some(mut node)) = (compared, self.nodes[path])
                    && node.modified == ChangeIndex::UNOBSERVED
                {
                    node.modified = ChangeIndex::known(compared);
                    self.set(path, Some(node));
                }
                true
            }
            Observed::Refused(_) | Observed::Found(_) | Observed::Gap(..) => true,
        }
    }

    fn evaluate(&self, request: &Request) -> Result<Effect, Reason> {
        match *request {
            Request::Get { .. } => unreachable!("reads do not change state"),
            Request::Put {
                path,
                content,
                when,
                lease,
            } => self.put(path, content, when, lease),
            Request::Append {
                child,
                value,
                lease,
            } => match self.lookup(child) {
                Ok(()) => Err(Reason::Exists(child)),
                Err(Reason::NotFound(_)) => Ok(Effect::Write {
                    action: Action::Create,
                    value,
                    created: None,
                    kept_modified: None,
                    lease,
                }),
                Err(reason) => Err(reason),
            },
            Request::Delete { path, scope } => self.delete(path, scope),
        }
    }

    fn put(
        &self,
        path: PathId,
        content: Content,
        when: When,
        lease: Option<Lease>,
    ) -> Result<Effect, Reason> {
        if path == ROOT {
            return Err(Reason::RootIsReadOnly);
        }
        let old = match self.lookup(path) {
            Ok(()) => self.nodes[path],
            Err(Reason::NotFound(missing)) => {
                let creates = match when {
                    When::Always => content != Content::Kept,
                    When::Missing => true,
                    When::Exists | When::Matches(_) => false,
                };
                if !creates {
                    return Err(Reason::NotFound(missing));
                }
                None
            }
            Err(reason) => return Err(reason),
        };
        let is_directory = old.is_some_and(|old| old.value.is_none());
        let (action, is_update) = match when {
            When::Always if is_directory => return Err(Reason::NotAKey(Some(path))),
            When::Always => (Action::Set, false),
            When::Missing if old.is_some() => return Err(Reason::Exists(path)),
            When::Missing => (Action::Create, false),
            When::Exists => (Action::Update, true),
            When::Matches(_) if is_directory => return Err(Reason::NotAKey(Some(path))),
            When::Matches(compare) => {
                check_compare(path, compare, old.as_ref())?;
                (Action::CompareAndSwap, true)
            }
        };
        if is_update && is_directory {
            return match content {
                Content::Value(value) if value != EMPTY => Err(Reason::NotAKey(Some(path))),
                Content::Value(_) | Content::Directory | Content::Kept => Ok(Effect::Write {
                    action,
                    value: None,
                    created: old.map(|old| old.created),
                    kept_modified: old.map(|old| old.modified),
                    lease,
                }),
            };
        }
        let value = match content {
            Content::Value(value) => Some(value),
            Content::Directory if is_update => Some(EMPTY),
            Content::Directory => None,
            Content::Kept => Some(old.and_then(|old| old.value).unwrap_or(EMPTY)),
        };
        Ok(Effect::Write {
            action,
            value,
            created: old.filter(|_| is_update).map(|old| old.created),
            kept_modified: None,
            lease,
        })
    }

    fn delete(&self, path: PathId, scope: Scope) -> Result<Effect, Reason> {
        if path == ROOT {
            return Err(match scope {
                Scope::Matches(_) => Reason::NotAKey(None),
                Scope::Key | Scope::EmptyDirectory | Scope::Tree => Reason::RootIsReadOnly,
            });
        }
        self.lookup(path)?;
        let old = self.nodes[path].expect("the lookup succeeded");
        let mut action = Action::Delete;
        match scope {
            Scope::Key | Scope::Matches(_) if old.value.is_none() => {
                return Err(Reason::NotAKey(Some(path)));
            }
            Scope::Matches(compare) => {
                check_compare(path, compare, Some(&old))?;
                action = Action::CompareAndDelete;
            }
            Scope::EmptyDirectory => {
                let mut children = self.interner.info(path).children.iter();
                if children.any(|&child| self.nodes[child].is_some()) {
                    return Err(Reason::NotEmpty(path));
                }
            }
            Scope::Key | Scope::Tree => {}
        }
        Ok(Effect::Remove { action, old })
    }

    fn lookup(&self, path: PathId) -> Result<(), Reason> {
        for &ancestor in &self.interner.info(path).ancestors {
            match &self.nodes[ancestor] {
                Some(node) if node.value.is_some() => return Err(Reason::NotADirectory(ancestor)),
                Some(_) => {}
                None => return Err(Reason::NotFound(ancestor)),
            }
        }
        match &self.nodes[path] {
            Some(_) => Ok(()),
            None => Err(Reason::NotFound(path)),
        }
    }

    /// Whether the response matches `effect`. The previous node has already been compared.
    fn matches_effect(&self, path: PathId, effect: &Effect, changed: &Changed) -> bool {
        let view = &changed.node;
        let (expected_action, value, created, granted) = match effect {
            Effect::Write {
                action,
                value,
                created,
                kept_modified: _,
                lease,
            } => {
                let created = created.unwrap_or(ChangeIndex::known(changed.index));
                let granted = lease.map(|lease| lease.granted);
                (*action, *value, created, granted)
            }
            Effect::Remove { action, old } => {
                (*action, old.value.map(|_| EMPTY), old.created, None)
            }
        };
        changed.path == path
            && changed.action == expected_action
            && view.value == value
            && ChangeIndex::known(view.created) == created
            && view.modified == changed.index
            && view.granted == granted
    }

    fn apply_effect(&mut self, path: PathId, effect: &Effect, change_index: ChangeIndex) {
        match *effect {
            Effect::Remove { .. } => self.remove(path),
            Effect::Write {
                value,
                created,
                kept_modified,
                lease,
                action: _,
            } => {
                let interner = self.interner;
                for &ancestor in &interner.info(path).ancestors {
                    if self.nodes[ancestor].is_none() {
                        let parent = Node {
                            value: None,
                            created: change_index,
                            modified: change_index,
                            lease: None,
                        };
                        self.set(ancestor, Some(parent));
                    }
                }
                let node = Node {
                    value,
                    created: created.unwrap_or(change_index),
                    modified: kept_modified.unwrap_or(change_index),
                    lease,
                };
                self.set(path, Some(node));
            }
        }
    }

    fn remove(&mut self, path: PathId) {
        let interner = self.interner;
        for &child in &interner.info(path).children {
            if self.nodes[child].is_some() {
                self.remove(child);
            }
        }
        self.set(path, None);
    }

    fn matches_node(&mut self, path: PathId, view: &NodeView) -> bool {
        let Some(node) = self.nodes[path] else {
            let missing = self.lookup(path).err().and_then(Reason::path);
            return self.fail_at(missing);
        };
        let is_equal = node.value == view.value
            && node.created == ChangeIndex::known(view.created)
            && node.modified == ChangeIndex::known(view.modified)
            && node.lease.map(|lease| lease.granted) == view.granted;
        is_equal || self.fail_at(Some(path))
    }

    fn set(&mut self, path: PathId, node: Option<Node>) {
        if self.nodes[path] == node {
            return;
        }
        let old = self.replace(path, node);
        self.undo_log.push((path, old));
    }

    /// Replaces the node at `path` and updates the hash, without an entry in the undo log.
    fn replace(&mut self, path: PathId, node: Option<Node>) -> Option<Node> {
        let old = std::mem::replace(&mut self.nodes[path], node);
        self.hash ^= node_hash(path, old) ^ node_hash(path, node);
        old
    }
}

/// Fails with the key's actual value or index, for each that `compare` expects to be different.
fn check_compare(path: PathId, compare: Compare, old: Option<&Node>) -> Result<(), Reason> {
    let found = old.expect("only existing keys are compared");
    let value = found.value.filter(|_| compare.value.is_some());
    let value = value.filter(|&value| compare.value != Some(value));
    let modified = Some(found.modified.0).filter(|_| compare.modified.is_some());
    let modified = modified.filter(|&modified| compare.modified != Some(modified));
    if value.is_none() && modified.is_none() {
        return Ok(());
    }
    Err(Reason::CompareFailed {
        path,
        value,
        modified,
    })
}

fn node_hash(path: PathId, node: Option<Node>) -> u128 {
    let Some(node) = node else {
        return 0;
    };
    let lease = node.lease.map_or((0, 0), |lease| {
        (lease.granted.saturating_add(1), lease.earliest)
    });
    let words = [
        path as u64,
        node.value.map_or(0, |value| 1 + value as u64),
        node.created.0,
        node.modified.0,
        lease.0,
        lease.1,
    ];
    let mut bytes = [0; 48];
    for (chunk, word) in bytes.chunks_exact_mut(8).zip(words) {
        chunk.copy_from_slice(&word.to_le_bytes());
    }
    xxhash_rust::xxh3::xxh3_128(&bytes)
}
