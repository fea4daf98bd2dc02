//! The reference model of the store, written for clarity rather than speed.
//!
//! It shares only data types with the store, and keeps everything in a plain tree and in lists of
//! all events and responses. It omits the limits that depend on encoded sizes: history by bytes or
//! age, and responses by bytes.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_core::store::{
    Action, Append, Audience, AuthEdit, ClientRequest, Command, Compare, Content, Delete, Event,
    Lease, NodeState, Operation, Path, Put, Refusal, Role, Scope, Settings, StoreError, Tree, User,
    Value, When,
};
use quorate_core::{ChangeId, ClusterTime, LeaseId, V2Index};

/// A command's response: its event if any, the v2 index after it, and whether it was a retry.
pub(crate) type Answer = Result<(Option<Event>, V2Index, bool), StoreError>;

#[derive(Clone, Debug)]
pub(crate) struct Model {
    root: Node,
    counter: u64,
    clock: ClusterTime,
    settings: Settings,
    oldest: u64,
    /// The v2 index before the last entry.
    before: u64,
    /// All v2 events. Index i is at position i - 1.
    happened: Vec<ModelEvent>,
    /// The stored responses, oldest first.
    answers: Vec<CachedResponse>,
    /// The highest entry index of an evicted response to an opaque ID.
    forgotten: u64,
    /// For each session, the last number that was acknowledged or evicted.
    dropped: BTreeMap<u64, u64>,
    entries: u64,
    auth: Auth,
}

/// Users and roles, and the entry that changed them last.
#[derive(Clone, Debug, Default)]
pub(crate) struct Auth {
    pub(crate) changed: u64,
    pub(crate) enabled: bool,
    pub(crate) users: BTreeMap<String, User>,
    pub(crate) roles: BTreeMap<String, Role>,
}

#[derive(Clone, Debug)]
struct Node {
    created: ChangeId,
    modified: ChangeId,
    lease: Option<Lease>,
    inside: NodeContent,
}

#[derive(Clone, Debug)]
enum NodeContent {
    Value(Value),
    Children(BTreeMap<Vec<u8>, Node>),
}

#[derive(Clone, Debug)]
struct ModelEvent {
    event: Event,
    /// Which paths existed below the removed node.
    gone: Vec<Path>,
}

#[derive(Clone, Debug)]
struct CachedResponse {
    request: ClientRequest,
    /// The index of its entry.
    at: u64,
    stamp: ClusterTime,
    answer: Answer,
}

impl Node {
    fn directory(id: ChangeId, lease: Option<Lease>) -> Self {
        Self {
            created: id,
            modified: id,
            lease,
            inside: NodeContent::Children(BTreeMap::new()),
        }
    }

    fn state(&self) -> NodeState {
        NodeState {
            value: match &self.inside {
                NodeContent::Value(value) => Some(value.clone()),
                NodeContent::Children(_) => None,
            },
            created: self.created,
            modified: self.modified,
            lease: self.lease,
        }
    }

    fn children(&mut self) -> &mut BTreeMap<Vec<u8>, Self> {
        match &mut self.inside {
            NodeContent::Children(children) => children,
            NodeContent::Value(_) => panic!("a key has no children"),
        }
    }

    fn is_directory(&self) -> bool {
        matches!(self.inside, NodeContent::Children(_))
    }

    /// Visits this node and its descendants.
    fn walk(&self, path: &Path, visit: &mut impl FnMut(&Path, &Self)) {
        visit(path, self);
        if let NodeContent::Children(children) = &self.inside {
            for (name, child) in children {
                child.walk(&path.child(name), visit);
            }
        }
    }
}

impl Default for Model {
    fn default() -> Self {
        Self::new()
    }
}

impl Model {
    pub(crate) fn new() -> Self {
        Self {
            root: Node::directory(ChangeId::ZERO, None),
            counter: 0,
            clock: ClusterTime::ZERO,
            settings: Settings::default(),
            oldest: 1,
            before: 0,
            happened: Vec::new(),
            answers: Vec::new(),
            forgotten: 0,
            dropped: BTreeMap::new(),
            entries: 0,
            auth: Auth::default(),
        }
    }

    pub(crate) fn apply(&mut self, stamp: ClusterTime, command: &Command) -> Answer {
        self.begin(stamp);
        let answer = match &command.client {
            None => self.perform(command),
            Some(request) => self.perform_once(request, command),
        };
        self.forget();
        answer
    }

    pub(crate) fn expire(&mut self, stamp: ClusterTime, limit: u32, until: ClusterTime) -> u32 {
        self.begin(stamp);
        let revision = V2Index(self.counter + 1);
        let mut expired = 0;
        while expired < limit
            && let Some(path) = self.next_due(until)
        {
            let id = ChangeId {
                revision,
                sub: expired,
            };
            self.remove(&path, id, Action::Expire);
            expired += 1;
        }
        self.forget();
        expired
    }

    pub(crate) fn skip(&mut self, stamp: ClusterTime) {
        self.begin(stamp);
        self.forget();
    }

    fn begin(&mut self, stamp: ClusterTime) {
        self.clock = stamp;
        self.entries += 1;
        self.before = self.counter;
    }

    pub(crate) fn auth(&self) -> &Auth {
        &self.auth
    }

    pub(crate) fn get(&self, path: &Path, recursive: bool) -> Result<Tree, StoreError> {
        match self.look(path) {
            Ok(node) => Ok(show(path, node, true, recursive)),
            Err(refusal) => Err(self.refuse(refusal)),
        }
    }

    /// All events from index `since` on that a watch on `path` is to see.
    pub(crate) fn watch(&self, path: &Path, recursive: bool, since: V2Index) -> Vec<Event> {
        let from_there = self
            .happened
            .iter()
            .filter(|it| it.event.id.index() >= since);
        from_there
            .filter(|it| is_for(it, path, recursive))
            .map(|it| it.event.clone())
            .collect()
    }

    /// The v2 event of this index.
    pub(crate) fn event(&self, index: V2Index) -> Option<&Event> {
        let at = usize::try_from(index.0.checked_sub(1)?).ok()?;
        self.happened.get(at).map(|it| &it.event)
    }

    pub(crate) fn revision(&self) -> V2Index {
        V2Index(self.counter)
    }

    /// The oldest index that the count limit retains.
    pub(crate) fn oldest(&self) -> V2Index {
        V2Index(self.oldest)
    }

    pub(crate) fn next_deadline(&self) -> Option<ClusterTime> {
        let mut deadlines = Vec::new();
        self.root.walk(&Path::root(), &mut |_, node| {
            deadlines.extend(node.lease.map(|lease| lease.deadline));
        });
        deadlines.into_iter().min()
    }

    fn perform_once(&mut self, request: &ClientRequest, command: &Command) -> Answer {
        if let &ClientRequest::Numbered {
            client,
            sequence,
            acked,
        } = request
        {
            // A client cannot have received the response to this request or a later one.
            let acked = acked.min(sequence.saturating_sub(1));
            self.answers.retain(|kept| match kept.request {
                ClientRequest::Numbered {
                    client: other,
                    sequence,
                    ..
                } => other != client || sequence > acked,
                ClientRequest::Opaque(_) | ClientRequest::Passed { .. } => true,
            });
            let dropped = self.dropped.entry(client).or_default();
            *dropped = acked.max(*dropped);
        }
        // In an idle store, an outdated response to an opaque ID may not have been evicted yet.
        let (clock, age) = (self.clock, self.settings.request_age);
        let is_over = |kept: &CachedResponse| {
            !is_numbered(request) && same(&kept.request, request) && clock.since(kept.stamp) > age
        };
        if let Some(position) = self.answers.iter().position(is_over) {
            self.forgotten = self.forgotten.max(self.answers.remove(position).at);
        }
        let mut answers = self.answers.iter();
        if let Some(position) = answers.position(|kept| same(&kept.request, request)) {
            let answer = self.answers[position].answer.clone();
            if !is_numbered(request) {
                // A retry resets the response's age.
                self.answers.remove(position);
                self.keep(request, answer.clone());
            }
            return answer.map(|(event, revision, _)| (event, revision, true));
        }
        if let ClientRequest::Passed { since, .. } = request
            && self.forgotten > since.0
        {
            return Err(self.refuse(Refusal::Expired));
        }
        if let ClientRequest::Numbered {
            client, sequence, ..
        } = request
            && *sequence <= self.dropped[client]
        {
            return Err(self.refuse(Refusal::Expired));
        }
        if !self.admits(command) {
            return Err(self.refuse(Refusal::AuthChanged));
        }
        let answer = self.perform(command);
        self.keep(request, answer.clone());
        answer
    }

    fn keep(&mut self, request: &ClientRequest, answer: Answer) {
        self.answers.push(CachedResponse {
            request: request.clone(),
            at: self.entries,
            stamp: self.clock,
            answer,
        });
    }

    fn admits(&self, command: &Command) -> bool {
        command.admitted.is_none_or(|at| at.0 == self.auth.changed)
    }

    fn perform(&mut self, command: &Command) -> Answer {
        if !self.admits(command) {
            return Err(self.refuse(Refusal::AuthChanged));
        }
        let event = match &command.operation {
            Operation::Put(put) => self.put(put).map(Some),
            Operation::Append(append) => self.append(append).map(Some),
            Operation::Delete(delete) => self.delete(delete).map(Some),
            Operation::Configure(settings) => {
                self.settings = settings.clone();
                Ok(None)
            }
            Operation::Publish(_) => Ok(None),
            Operation::V3(_) | Operation::Guarded { .. } => unreachable!("this models format 1"),
            Operation::Authorize(edits) => {
                self.authorize(edits);
                Ok(None)
            }
        };
        match event {
            Ok(event) => Ok((event, self.revision(), false)),
            Err(refusal) => Err(self.refuse(refusal)),
        }
    }

    fn authorize(&mut self, edits: &[AuthEdit]) {
        self.auth.changed = self.entries;
        for edit in edits.iter().cloned() {
            match edit {
                AuthEdit::Enabled(enabled) => self.auth.enabled = enabled,
                AuthEdit::User(name, Some(user)) => drop(self.auth.users.insert(name, user)),
                AuthEdit::User(name, None) => drop(self.auth.users.remove(&name)),
                AuthEdit::Role(name, Some(role)) => drop(self.auth.roles.insert(name, role)),
                AuthEdit::Role(name, None) => drop(self.auth.roles.remove(&name)),
                AuthEdit::Grants(..) | AuthEdit::GuestAccess(_) | AuthEdit::TokenSecret(_) => {}
            }
        }
    }

    fn put(&mut self, put: &Put) -> Result<Event, Refusal> {
        if put.path.is_root() {
            return Err(Refusal::RootIsReadOnly);
        }
        let found = self.look(&put.path).cloned();
        let (action, keeps_creation) = match (&put.when, &found) {
            (When::Always, Ok(node)) if node.is_directory() => {
                return Err(Refusal::NotAKey(Some(put.path.clone())));
            }
            (When::Always, _) => (Action::Set, false),
            (When::Missing, Ok(_)) => return Err(Refusal::Exists(put.path.clone())),
            (When::Missing, Err(_)) => (Action::Create, false),
            (When::Exists, _) => (Action::Update, true),
            (When::Matches(compare), Ok(node)) => {
                check_equal(&put.path, node, compare)?;
                (Action::CompareAndSwap, true)
            }
            (When::Matches(_), Err(_)) => (Action::CompareAndSwap, true),
        };
        let may_be_missing = match put.when {
            When::Always => put.content != Content::Kept,
            When::Missing => true,
            When::Exists | When::Matches(_) => false,
        };
        let old = match found {
            Ok(node) => Some(node),
            Err(Refusal::NotFound(_)) if may_be_missing => None,
            Err(refusal) => return Err(refusal),
        };

        let id = self.next_id();
        let lease = self.lease(put.ttl);
        let audience = match put.content {
            Content::Kept if old.is_some() => Audience::Nobody,
            Content::Kept | Content::Value(_) | Content::Directory => Audience::Everyone,
        };
        if keeps_creation && old.as_ref().is_some_and(Node::is_directory) {
            if matches!(&put.content, Content::Value(value) if !value.is_empty()) {
                return Err(Refusal::NotAKey(Some(put.path.clone())));
            }
            return Ok(self.renew_directory(put, lease, audience));
        }
        let inside = match (&put.content, &old) {
            (Content::Value(value), _) => NodeContent::Value(value.clone()),
            (Content::Directory, _) if keeps_creation => NodeContent::Value(Value::from("")),
            (Content::Directory, _) => NodeContent::Children(BTreeMap::new()),
            (Content::Kept, Some(node)) => node.inside.clone(),
            (Content::Kept, None) => NodeContent::Value(Value::from("")),
        };
        let node = Node {
            created: match &old {
                Some(node) if keeps_creation => node.created,
                _ => id,
            },
            modified: id,
            lease,
            inside,
        };
        let state = node.state();
        self.place(&put.path, node, id);
        let previous = old.map(|node| node.state());
        Ok(self.happen(id, action, audience, &put.path, state, previous, Vec::new()))
    }

    /// The event shows the directory as modified; the directory itself does not.
    fn renew_directory(&mut self, put: &Put, lease: Option<Lease>, audience: Audience) -> Event {
        let id = self.next_id();
        let node = self.node_mut(&put.path);
        let previous = node.state();
        node.lease = lease;
        let mut state = node.state();
        state.modified = id;
        let previous = Some(previous);
        self.happen(
            id,
            Action::Update,
            audience,
            &put.path,
            state,
            previous,
            Vec::new(),
        )
    }

    fn append(&mut self, append: &Append) -> Result<Event, Refusal> {
        let name = format!("{:020}", self.counter + 1);
        let content = match &append.value {
            Some(value) => Content::Value(value.clone()),
            None => Content::Directory,
        };
        self.put(&Put {
            path: append.directory.child(name.as_bytes()),
            content,
            when: When::Missing,
            ttl: append.ttl,
        })
    }

    fn delete(&mut self, delete: &Delete) -> Result<Event, Refusal> {
        let path = &delete.path;
        if let Scope::Matches(compare) = &delete.scope {
            check_equal(path, self.look(path)?, compare)?;
            return Ok(self.remove(path, self.next_id(), Action::CompareAndDelete));
        }
        if path.is_root() {
            return Err(Refusal::RootIsReadOnly);
        }
        if let NodeContent::Children(children) = &self.look(path)?.inside {
            if delete.scope == Scope::Key {
                return Err(Refusal::NotAKey(Some(path.clone())));
            }
            if delete.scope == Scope::EmptyDirectory && !children.is_empty() {
                return Err(Refusal::NotEmpty(path.clone()));
            }
        }
        Ok(self.remove(path, self.next_id(), Action::Delete))
    }

    fn remove(&mut self, path: &Path, id: ChangeId, action: Action) -> Event {
        let parent = path.parent().expect("the root stays");
        let siblings = self.node_mut(&parent).children();
        let node = siblings.remove(path.name()).expect("the node was seen");
        let mut gone = Vec::new();
        node.walk(path, &mut |path, _| gone.push(path.clone()));
        gone.remove(0);
        let state = NodeState {
            value: (!node.is_directory()).then(|| Value::from("")),
            created: node.created,
            modified: id,
            lease: None,
        };
        let previous = Some(node.state());
        self.happen(id, action, Audience::Everyone, path, state, previous, gone)
    }

    /// The overdue node with the earliest deadline.
    fn next_due(&self, until: ClusterTime) -> Option<Path> {
        let mut due = Vec::new();
        self.root.walk(&Path::root(), &mut |path, node| {
            if let Some(lease) = node.lease
                && lease.deadline <= until
            {
                due.push((lease.deadline, node.created, path.clone()));
            }
        });
        due.into_iter().min().map(|(_, _, path)| path)
    }

    /// Numbered requests have limits of their own.
    fn forget_answers(&mut self, numbered: bool) {
        let is_of = |kept: &CachedResponse| numbered == is_numbered(&kept.request);
        for _ in 0..Settings::FORGOTTEN_PER_ENTRY_MAX {
            let Some(first) = self.answers.iter().position(is_of) else {
                break;
            };
            let count = self.answers.iter().filter(|kept| is_of(kept)).count();
            let old = self.clock.since(self.answers[first].stamp) > self.settings.request_age;
            if !old && count as u64 <= self.settings.requests_max {
                break;
            }
            let first = self.answers.remove(first);
            if let ClientRequest::Numbered {
                client, sequence, ..
            } = first.request
            {
                let dropped = self.dropped.get_mut(&client).expect("it has a session");
                *dropped = sequence.max(*dropped);
            } else {
                self.forgotten = self.forgotten.max(first.at);
            }
        }
    }

    /// Enforces the limits after each entry, evicting the oldest items first.
    fn forget(&mut self) {
        for numbered in [false, true] {
            self.forget_answers(numbered);
        }
        let window = self.settings.history_events;
        if window > 0 && self.counter + 1 > window {
            let by_count = self.counter + 1 - window;
            self.oldest = self.oldest.max(by_count.min(self.before + 1));
        }
    }

    fn look(&self, path: &Path) -> Result<&Node, Refusal> {
        let mut at = Path::root();
        let mut node = &self.root;
        for name in names(path) {
            let NodeContent::Children(children) = &node.inside else {
                return Err(Refusal::NotADirectory(at));
            };
            at = at.child(name);
            node = children
                .get(name)
                .ok_or_else(|| Refusal::NotFound(at.clone()))?;
        }
        Ok(node)
    }

    fn node_mut(&mut self, path: &Path) -> &mut Node {
        let mut node = &mut self.root;
        for name in names(path) {
            node = node.children().get_mut(name).expect("the node was seen");
        }
        node
    }

    /// Inserts a node, creating its missing ancestors.
    fn place(&mut self, path: &Path, new: Node, id: ChangeId) {
        let parent = path.parent().expect("the root stays");
        let mut node = &mut self.root;
        for name in names(&parent) {
            let missing = || Node::directory(id, None);
            node = node.children().entry(name.to_vec()).or_insert_with(missing);
        }
        node.children().insert(path.name().to_vec(), new);
    }

    fn lease(&self, ttl: Option<Duration>) -> Option<Lease> {
        ttl.map(|granted| Lease {
            id: LeaseId(LeaseId::PRIVATE.0 | (self.counter + 1)),
            granted,
            deadline: self.clock + granted,
        })
    }

    fn happen(
        &mut self,
        id: ChangeId,
        action: Action,
        audience: Audience,
        path: &Path,
        node: NodeState,
        previous: Option<NodeState>,
        gone: Vec<Path>,
    ) -> Event {
        let event = Event {
            id,
            at: self.clock,
            action,
            audience,
            path: path.clone(),
            node,
            previous,
        };
        self.counter += 1;
        assert_eq!(id.index(), self.revision());
        self.happened.push(ModelEvent {
            event: event.clone(),
            gone,
        });
        event
    }

    fn next_id(&self) -> ChangeId {
        ChangeId {
            revision: V2Index(self.counter + 1),
            sub: 0,
        }
    }

    fn refuse(&self, reason: Refusal) -> StoreError {
        StoreError {
            reason,
            revision: self.revision(),
        }
    }
}

fn names(path: &Path) -> impl Iterator<Item = &[u8]> {
    path.split(|&b| b == b'/').filter(|name| !name.is_empty())
}

fn is_numbered(request: &ClientRequest) -> bool {
    matches!(request, ClientRequest::Numbered { .. })
}

fn same(one: &ClientRequest, other: &ClientRequest) -> bool {
    match (one, other) {
        (
            ClientRequest::Opaque(one) | ClientRequest::Passed { id: one, .. },
            ClientRequest::Opaque(other) | ClientRequest::Passed { id: other, .. },
        ) => one == other,
        (
            ClientRequest::Numbered {
                client, sequence, ..
            },
            ClientRequest::Numbered {
                client: other,
                sequence: number,
                ..
            },
        ) => client == other && sequence == number,
        _ => false,
    }
}

fn check_equal(path: &Path, node: &Node, compare: &Compare) -> Result<(), Refusal> {
    let NodeContent::Value(found) = &node.inside else {
        return Err(Refusal::NotAKey((!path.is_root()).then(|| path.clone())));
    };
    let mut failed = (None, None);
    if let Some(value) = &compare.value
        && value != found
    {
        failed.0 = Some((value.clone(), found.clone()));
    }
    if let Some(index) = compare.modified
        && index != node.modified.index()
    {
        failed.1 = Some((index, node.modified.index()));
    }
    match failed {
        (None, None) => Ok(()),
        (value, modified) => Err(Refusal::CompareFailed { value, modified }),
    }
}

fn is_hidden(name: &[u8]) -> bool {
    name.first() == Some(&b'_')
}

fn is_for(happened: &ModelEvent, path: &Path, recursive: bool) -> bool {
    let ModelEvent { event, gone } = happened;
    if event.audience != Audience::Everyone {
        return false;
    }
    let (watched, changed): (Vec<_>, Vec<_>) =
        (names(path).collect(), names(&event.path).collect());
    let is_it = watched == changed;
    let is_above = changed.len() > watched.len() && changed.starts_with(&watched);
    let sees =
        recursive && is_above && !changed[watched.len()..].iter().any(|name| is_hidden(name));
    is_it || sees || gone.contains(path)
}

fn show(path: &Path, node: &Node, expand: bool, recursive: bool) -> Tree {
    let mut children = Vec::new();
    if let NodeContent::Children(inside) = &node.inside
        && expand
    {
        for (name, child) in inside.iter().filter(|(name, _)| !is_hidden(name)) {
            children.push(show(&path.child(name), child, recursive, recursive));
        }
    }
    // For siblings, path order equals name order.
    children.sort_by(|one, other| one.path.cmp(&other.path));
    Tree {
        path: path.clone(),
        node: node.state(),
        children,
    }
}
