//! The sequential specification of a partition, independent of the store and the reference model.
//!
//! The caller supplies each change's index, or marks it *hidden* if no response shows it.

use quorate_core::store::Action;

use super::intern::{EMPTY, Interner, PathId, Paths, REST, ROOT, ValueId};

/// The index of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Stamp(u64);

impl Stamp {
    pub(super) const HIDDEN: Self = Self(u64::MAX);

    pub(super) const fn known(index: u64) -> Self {
        Self(index)
    }
}

/// A node's TTL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Lease {
    /// In nanoseconds.
    pub(super) granted: u64,
    /// The earliest true time at which it may expire.
    pub(super) earliest: u64,
}

/// A key or a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Node {
    /// The value, or `None` for a directory.
    pub(super) value: Option<ValueId>,
    pub(super) created: Stamp,
    pub(super) modified: Stamp,
    pub(super) lease: Option<Lease>,
}

/// A node as a response shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Shown {
    pub(super) value: Option<ValueId>,
    pub(super) created: u64,
    pub(super) modified: u64,
    pub(super) granted: Option<u64>,
}

/// Why the store rejects a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reason {
    NotFound(PathId),
    /// A failed comparison, with the value and index that were found instead.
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
    Strange,
}

impl Reason {
    /// The path that the error names.
    const fn path(self) -> Option<PathId> {
        match self {
            Self::NotFound(path)
            | Self::NotADirectory(path)
            | Self::Exists(path)
            | Self::NotEmpty(path)
            | Self::NotAKey(Some(path)) => Some(path),
            Self::CompareFailed { path, .. } => Some(path),
            Self::NotAKey(None) | Self::RootIsReadOnly | Self::Strange => None,
        }
    }
}

/// What a put writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Content {
    Value(ValueId),
    Directory,
    Kept,
}

/// What a key is compared with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Compare {
    pub(super) value: Option<ValueId>,
    pub(super) modified: Option<u64>,
}

/// The condition of a put.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum When {
    Always,
    Missing,
    Exists,
    Matches(Compare),
}

/// What a delete may remove.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    Key,
    EmptyDirectory,
    Tree,
    Matches(Compare),
}

/// A request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ask {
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

impl Ask {
    /// The path that the request concerns.
    pub(super) const fn path(&self) -> PathId {
        match *self {
            Self::Get { path, .. } | Self::Put { path, .. } | Self::Delete { path, .. } => path,
            Self::Append { child, .. } => child,
        }
    }

    /// The request's comparison, if any.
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

    /// Whether the request sets a TTL.
    pub(super) const fn grants(&self) -> bool {
        match self {
            Self::Get { .. } | Self::Delete { .. } => false,
            Self::Put { lease, .. } | Self::Append { lease, .. } => lease.is_some(),
        }
    }

    /// The action of the event that the request produces.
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

    /// The modification index that the request compares with, if any.
    fn compared(&self) -> Option<u64> {
        match self {
            Self::Put {
                when: When::Matches(compare),
                ..
            }
            | Self::Delete {
                scope: Scope::Matches(compare),
                ..
            } => compare.modified,
            Self::Get { .. } | Self::Put { .. } | Self::Append { .. } | Self::Delete { .. } => None,
        }
    }

    /// The paths whose resulting state does not depend on their previous state.
    pub(super) fn determines(&self, answer: &Answer, names: &Interner) -> Paths {
        let place = names.place(self.path());
        let paths = match (self, answer) {
            (Self::Get { .. }, _)
            | (_, Answer::Refused(_) | Answer::Found(_) | Answer::Gap(..)) => 0,
            (Self::Delete { .. }, _) => place.tree,
            // The response shows the previous node, and so everything that is kept of it.
            (Self::Put { .. } | Self::Append { .. }, Answer::Changed(_)) => place.own,
            (Self::Append { .. }, Answer::Unseen(_)) => place.own,
            (Self::Put { content, when, .. }, Answer::Unseen(_)) => match (content, when) {
                (Content::Kept, _) | (_, When::Exists | When::Matches(_)) => 0,
                (Content::Value(_) | Content::Directory, When::Always | When::Missing) => place.own,
            },
        };
        paths & !REST
    }

    /// The paths on which the response may depend.
    pub(super) fn reads(&self, names: &Interner) -> Paths {
        let place = names.place(self.path());
        match self {
            Self::Get { .. }
            | Self::Delete {
                scope: Scope::EmptyDirectory,
                ..
            } => place.way | place.tree,
            Self::Put { .. } | Self::Append { .. } | Self::Delete { .. } => place.way,
        }
    }
}

/// A change, as its client saw it.
#[derive(Clone, Debug)]
pub(super) struct Changed {
    pub(super) index: u64,
    pub(super) action: Action,
    pub(super) path: PathId,
    pub(super) node: Shown,
    pub(super) previous: Option<Shown>,
}

/// A response, or what is known in its absence.
#[derive(Clone, Debug)]
pub(super) enum Answer {
    /// A listing in preorder.
    Found(Vec<(PathId, Shown)>),
    Changed(Box<Changed>),
    Refused(Reason),
    /// The write took effect at this index without a response.
    Unseen(Index),
    /// Not an operation: some unacknowledged write took this index and wrote these paths. The
    /// resulting nodes are included where they were observed.
    Gap(u64, Vec<(PathId, Option<Shown>)>),
}

/// What is known about the index of an unacknowledged change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Index {
    /// Other responses show it.
    Known(u64),
    /// No response shows it.
    Hidden,
}

/// What a command does.
enum Effect {
    /// A stamp of `None` stands for this command's own index.
    Write {
        action: Action,
        value: Option<ValueId>,
        created: Option<Stamp>,
        /// The modification index that a refreshed directory keeps but does not show.
        kept: Option<Stamp>,
        lease: Option<Lease>,
    },
    Remove {
        action: Action,
        old: Node,
    },
}

/// The state of a partition, with an undo log.
#[derive(Debug)]
pub(super) struct State<'a> {
    names: &'a Interner,
    nodes: Vec<Option<Node>>,
    log: Vec<(PathId, Option<Node>)>,
    hash: u128,
    /// The paths that kept the last operation from fitting. All must change, or any one if the set
    /// is a whole subtree.
    blame: Paths,
}

impl<'a> State<'a> {
    /// Creates a state with only the root.
    pub(super) fn new(names: &'a Interner) -> Self {
        let mut nodes = vec![None; names.len()];
        nodes[ROOT] = Some(Node {
            value: None,
            created: Stamp::known(0),
            modified: Stamp::known(0),
            lease: None,
        });
        Self {
            names,
            nodes,
            log: Vec::new(),
            hash: 0,
            blame: 0,
        }
    }

    /// A hash of all nodes.
    pub(super) const fn hash(&self) -> u128 {
        self.hash
    }

    /// The paths that kept the last operation from fitting.
    pub(super) const fn blame(&self) -> Paths {
        self.blame
    }

    /// The current position in the undo log.
    pub(super) const fn mark(&self) -> usize {
        self.log.len()
    }

    /// Goes back to `mark`.
    pub(super) fn undo(&mut self, mark: usize) {
        while self.log.len() > mark {
            let (path, old) = self.log.pop().expect("longer than the mark");
            self.weigh(path, old);
            self.nodes[path] = old;
        }
    }

    /// What was changed since `mark`.
    pub(super) fn changed(&self, mark: usize) -> Paths {
        let changed = self.log[mark..].iter();
        changed.fold(0, |all, &(path, _)| all | self.names.place(path).own)
    }

    pub(super) fn node(&self, path: PathId) -> Option<&Node> {
        self.nodes[path].as_ref()
    }

    /// Whether `ask` could leave what a gap shows.
    pub(super) fn leaves(ask: &Ask, names: &Interner, seen: &[(PathId, Option<Shown>)]) -> bool {
        let above = &names.place(ask.path()).above;
        let (value, granted) = match *ask {
            Ask::Get { .. } | Ask::Delete { .. } => return false,
            // The value that a refresh kept is unknown.
            Ask::Put {
                content: Content::Kept,
                lease,
                ..
            } => (None, lease),
            Ask::Put {
                content: Content::Directory | Content::Value(EMPTY),
                lease,
                when: When::Exists | When::Matches(_),
                ..
            } => (None, lease),
            Ask::Put {
                content: Content::Directory,
                lease,
                ..
            } => (Some(None), lease),
            Ask::Put {
                content: Content::Value(value),
                lease,
                ..
            } => (Some(Some(value)), lease),
            Ask::Append { value, lease, .. } => (Some(value), lease),
        };
        let granted = granted.map(|lease| lease.granted);
        seen.iter().all(|(path, node)| {
            if above.contains(path) {
                return node.is_none_or(|node| node.value.is_none());
            }
            // An unacknowledged refresh changes a directory's TTL but not its index.
            let fits = |node: Shown| {
                let is_granted = node.value.is_none() || node.granted == granted;
                is_granted && value.is_none_or(|value| value == node.value)
            };
            *path == ask.path() && node.is_none_or(fits)
        })
    }

    /// Whether all of `paths` were written under `index`. Blames one that was not.
    pub(super) fn wrote(&mut self, index: u64, mut paths: impl Iterator<Item = PathId>) -> bool {
        let index = Stamp::known(index);
        let is_of = |node: &Node| node.created == index || node.modified == index;
        let other = paths.find(|&path| !self.nodes[path].as_ref().is_some_and(is_of));
        other.is_none_or(|other| self.blames(Some(other)))
    }

    /// The nodes with a TTL, and the earliest time at which each may expire.
    pub(super) fn leased(&self) -> impl Iterator<Item = (PathId, u64)> {
        let nodes = self.nodes.iter().enumerate();
        nodes.filter_map(|(path, node)| Some((path, node.as_ref()?.lease?.earliest)))
    }

    /// Applies `ask` if it would produce `answer`, and returns whether it did.
    pub(super) fn place(&mut self, ask: &Ask, answer: &Answer) -> bool {
        let mark = self.mark();
        self.blame = 0;
        let fits = match ask {
            Ask::Get { path, recursive } => self.read(*path, *recursive, answer),
            Ask::Put { .. } | Ask::Append { .. } | Ask::Delete { .. } => self.write(ask, answer),
        };
        if !fits {
            self.undo(mark);
        }
        fits
    }

    /// Expires `path` and its subtree.
    pub(super) fn expire(&mut self, path: PathId) {
        self.remove(path);
    }

    fn read(&mut self, path: PathId, recursive: bool, answer: &Answer) -> bool {
        match (self.way(path), answer) {
            (Ok(()), Answer::Found(found)) => {
                let depth = if recursive { usize::MAX } else { 1 };
                let mut rest = found.as_slice();
                if !self.lists(path, depth, &mut rest) {
                    return false;
                }
                // The response lists a node that does not exist.
                rest.first()
                    .is_none_or(|&(more, _)| self.blames(Some(more)))
            }
            (Err(reason), Answer::Refused(answer)) if reason == *answer => true,
            (way, answer) => self.disagrees(way.err(), answer),
        }
    }

    /// Whether `rest` begins with the listing of `path`, which is then consumed.
    fn lists(&mut self, path: PathId, depth: usize, rest: &mut &[(PathId, Shown)]) -> bool {
        let Some((&(shown, node), others)) = rest.split_first() else {
            return self.blames(Some(path));
        };
        if shown != path {
            // Either `path` is missing from the listing, or `shown` does not exist.
            let is_there = self.nodes[shown].is_some();
            return self.blames(Some(if is_there { path } else { shown }));
        }
        if !self.shows(path, &node) {
            return false;
        }
        *rest = others;
        if node.value.is_some() || depth == 0 {
            return true;
        }
        let names = self.names;
        let children = names.place(path).children.iter();
        for &child in children.filter(|&&child| !names.place(child).hidden) {
            if self.nodes[child].is_some() && !self.lists(child, depth - 1, rest) {
                return false;
            }
        }
        true
    }

    fn write(&mut self, ask: &Ask, answer: &Answer) -> bool {
        let path = ask.path();
        if !self.explains(ask, path, answer) {
            return false;
        }
        match (self.decide(ask), answer) {
            (Ok(effect), Answer::Changed(changed)) => {
                if !self.agrees(path, &effect, changed) {
                    return self.blames(Some(path));
                }
                self.perform(path, &effect, Stamp::known(changed.index));
                true
            }
            (Ok(effect), Answer::Unseen(index)) => {
                let stamp = match *index {
                    Index::Known(index) => Stamp::known(index),
                    Index::Hidden => Stamp::HIDDEN,
                };
                self.perform(path, &effect, stamp);
                true
            }
            (Err(reason), Answer::Refused(answer)) if reason == *answer => true,
            (outcome, answer) => self.disagrees(outcome.err(), answer),
        }
    }

    /// Blames the paths for a mismatch between the expected error, if any, and `answer`.
    fn disagrees(&mut self, reason: Option<Reason>, answer: &Answer) -> bool {
        let answered = match answer {
            Answer::Refused(answered) => Some(*answered),
            Answer::Found(_) | Answer::Changed(_) | Answer::Unseen(_) | Answer::Gap(..) => None,
        };
        if let (Some(Reason::NotEmpty(path)), None) = (reason, answered) {
            let mut children = self.names.place(path).children.iter();
            let child = children.find(|&&child| self.nodes[child].is_some());
            return self.blames(child.copied());
        }
        if let (None, Some(Reason::NotEmpty(path))) = (reason, answered) {
            self.blame = self.names.place(path).tree;
            return false;
        }
        // Blame the highest path, since nothing below it matters until it matches.
        let paths = [reason, answered];
        let paths = paths.into_iter().flatten().filter_map(Reason::path);
        let highest = paths.min_by_key(|&path| self.names.place(path).above.len());
        self.blames(highest)
    }

    fn blames(&mut self, path: Option<PathId>) -> bool {
        self.blame = path.map_or(0, |path| self.names.place(path).own);
        false
    }

    /// Whether the response's previous node matches the state. If an unacknowledged write compared
    /// with a hidden index, that index becomes known.
    fn explains(&mut self, ask: &Ask, path: PathId, answer: &Answer) -> bool {
        match answer {
            Answer::Changed(changed) => match &changed.previous {
                Some(previous) => self.shows(path, previous),
                None => self.nodes[path].is_none() || self.blames(Some(path)),
            },
            Answer::Unseen(_) => {
                if let (Some(asked), Some(mut node)) = (ask.compared(), self.nodes[path])
                    && node.modified == Stamp::HIDDEN
                {
                    node.modified = Stamp::known(asked);
                    self.set(path, Some(node));
                }
                true
            }
            Answer::Refused(_) | Answer::Found(_) | Answer::Gap(..) => true,
        }
    }

    fn decide(&self, ask: &Ask) -> Result<Effect, Reason> {
        match *ask {
            Ask::Get { .. } => unreachable!("reads do not change state"),
            Ask::Put {
                path,
                content,
                when,
                lease,
            } => self.put(path, content, when, lease),
            Ask::Append {
                child,
                value,
                lease,
            } => match self.way(child) {
                Ok(()) => Err(Reason::Exists(child)),
                Err(Reason::NotFound(_)) => Ok(Effect::Write {
                    action: Action::Create,
                    value,
                    created: None,
                    kept: None,
                    lease,
                }),
                Err(reason) => Err(reason),
            },
            Ask::Delete { path, scope } => self.delete(path, scope),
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
        let old = match self.way(path) {
            Ok(()) => self.nodes[path],
            Err(Reason::NotFound(missing)) => {
                let makes = match when {
                    When::Always => content != Content::Kept,
                    When::Missing => true,
                    When::Exists | When::Matches(_) => false,
                };
                if !makes {
                    return Err(Reason::NotFound(missing));
                }
                None
            }
            Err(reason) => return Err(reason),
        };
        let is_directory = old.is_some_and(|old| old.value.is_none());
        let (action, keeps) = match when {
            When::Always if is_directory => return Err(Reason::NotAKey(Some(path))),
            When::Always => (Action::Set, false),
            When::Missing if old.is_some() => return Err(Reason::Exists(path)),
            When::Missing => (Action::Create, false),
            When::Exists => (Action::Update, true),
            When::Matches(_) if is_directory => return Err(Reason::NotAKey(Some(path))),
            When::Matches(compare) => {
                differs(path, compare, old.as_ref())?;
                (Action::CompareAndSwap, true)
            }
        };
        if keeps && is_directory {
            return match content {
                Content::Value(value) if value != EMPTY => Err(Reason::NotAKey(Some(path))),
                Content::Value(_) | Content::Directory | Content::Kept => Ok(Effect::Write {
                    action,
                    value: None,
                    created: old.map(|old| old.created),
                    kept: old.map(|old| old.modified),
                    lease,
                }),
            };
        }
        let value = match content {
            Content::Value(value) => Some(value),
            Content::Directory if keeps => Some(EMPTY),
            Content::Directory => None,
            Content::Kept => Some(old.and_then(|old| old.value).unwrap_or(EMPTY)),
        };
        Ok(Effect::Write {
            action,
            value,
            created: old.filter(|_| keeps).map(|old| old.created),
            kept: None,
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
        self.way(path)?;
        let old = self.nodes[path].expect("the way leads to something");
        let mut action = Action::Delete;
        match scope {
            Scope::Key | Scope::Matches(_) if old.value.is_none() => {
                return Err(Reason::NotAKey(Some(path)));
            }
            Scope::Matches(compare) => {
                differs(path, compare, Some(&old))?;
                action = Action::CompareAndDelete;
            }
            Scope::EmptyDirectory => {
                let mut children = self.names.place(path).children.iter();
                if children.any(|&child| self.nodes[child].is_some()) {
                    return Err(Reason::NotEmpty(path));
                }
            }
            Scope::Key | Scope::Tree => {}
        }
        Ok(Effect::Remove { action, old })
    }

    /// Checks that `path` exists, or returns the error for looking it up.
    fn way(&self, path: PathId) -> Result<(), Reason> {
        for &above in &self.names.place(path).above {
            match &self.nodes[above] {
                Some(node) if node.value.is_some() => return Err(Reason::NotADirectory(above)),
                Some(_) => {}
                None => return Err(Reason::NotFound(above)),
            }
        }
        match &self.nodes[path] {
            Some(_) => Ok(()),
            None => Err(Reason::NotFound(path)),
        }
    }

    /// Whether the response matches `effect`. The previous node has already been compared.
    fn agrees(&self, path: PathId, effect: &Effect, changed: &Changed) -> bool {
        let shown = &changed.node;
        let (right, value, created, granted) = match effect {
            Effect::Write {
                action,
                value,
                created,
                kept: _,
                lease,
            } => {
                let created = created.unwrap_or(Stamp::known(changed.index));
                let granted = lease.map(|lease| lease.granted);
                (*action, *value, created, granted)
            }
            Effect::Remove { action, old } => {
                (*action, old.value.map(|_| EMPTY), old.created, None)
            }
        };
        changed.path == path
            && changed.action == right
            && shown.value == value
            && Stamp::known(shown.created) == created
            && shown.modified == changed.index
            && shown.granted == granted
    }

    fn perform(&mut self, path: PathId, effect: &Effect, stamp: Stamp) {
        match *effect {
            Effect::Remove { .. } => self.remove(path),
            Effect::Write {
                value,
                created,
                kept,
                lease,
                action: _,
            } => {
                let names = self.names;
                for &above in &names.place(path).above {
                    if self.nodes[above].is_none() {
                        let made = Node {
                            value: None,
                            created: stamp,
                            modified: stamp,
                            lease: None,
                        };
                        self.set(above, Some(made));
                    }
                }
                let node = Node {
                    value,
                    created: created.unwrap_or(stamp),
                    modified: kept.unwrap_or(stamp),
                    lease,
                };
                self.set(path, Some(node));
            }
        }
    }

    fn remove(&mut self, path: PathId) {
        let names = self.names;
        for &child in &names.place(path).children {
            if self.nodes[child].is_some() {
                self.remove(child);
            }
        }
        self.set(path, None);
    }

    /// Whether `shown` is what is at `path`.
    fn shows(&mut self, path: PathId, shown: &Shown) -> bool {
        let Some(node) = self.nodes[path] else {
            let stop = self.way(path).err().and_then(Reason::path);
            return self.blames(stop);
        };
        let agrees = node.value == shown.value
            && node.created == Stamp::known(shown.created)
            && node.modified == Stamp::known(shown.modified)
            && node.lease.map(|lease| lease.granted) == shown.granted;
        agrees || self.blames(Some(path))
    }

    fn set(&mut self, path: PathId, node: Option<Node>) {
        if self.nodes[path] == node {
            return;
        }
        let old = std::mem::replace(&mut self.nodes[path], node);
        self.log.push((path, old));
        // Remove the old node from the hash and add the new one.
        self.hash ^= weight(path, old) ^ weight(path, node);
    }

    /// Updates only the hash for replacing the node at `path` with `node`.
    fn weigh(&mut self, path: PathId, node: Option<Node>) {
        self.hash ^= weight(path, self.nodes[path]) ^ weight(path, node);
    }
}

fn differs(path: PathId, compare: Compare, old: Option<&Node>) -> Result<(), Reason> {
    let found = old.expect("only what is there is compared");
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

fn weight(path: PathId, node: Option<Node>) -> u128 {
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
    for (place, word) in bytes.chunks_exact_mut(8).zip(words) {
        place.copy_from_slice(&word.to_le_bytes());
    }
    xxhash_rust::xxh3::xxh3_128(&bytes)
}
