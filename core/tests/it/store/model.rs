//! The reference model of the v2 store, written for clarity rather than speed.
//!
//! It shares only data types with the store, and keeps everything in a plain tree and in lists of
//! all events and responses. It omits the limits that depend on encoded sizes: history by bytes or
//! age, and responses by bytes.
//!
//! The store caches responses by request ID. An ID is *numbered* (a session and a sequence number)
//! or *opaque* (arbitrary bytes). `ClientRequest::Passed` is an opaque ID on a forwarded write.
//! `Content::Kept` is a TTL refresh.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_core::store::{
    Action, Append, Audience, AuthEdit, ClientRequest, Command, Compare, Content, Delete, Event,
    Lease, NodeState, Operation, Path, Put, Refusal, Role, Scope, Settings, StoreError, Tree, User,
    Value, When,
};
use quorate_core::{ChangeId, ClusterTime, LeaseId, V2Index};

pub(super) type Response = Result<Success, StoreError>;

/// The response to a command that the store has accepted.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Success {
    pub(super) event: Option<Event>,
    /// The v2 index after the command.
    pub(super) index: V2Index,
    /// Whether this is the cached response to an earlier request with the same ID.
    pub(super) is_retry: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Model {
    root: Node,
    /// The v2 index of the last change.
    last_index: u64,
    clock: ClusterTime,
    settings: Settings,
    /// The oldest v2 index that history retains.
    oldest: u64,
    /// The v2 index before the current log entry, whose events history always retains.
    index_before_entry: u64,
    /// All v2 events. Index i is at position i - 1.
    events: Vec<ModelEvent>,
    /// The cached responses, oldest first.
    responses: Vec<CachedResponse>,
    /// The highest entry index of an evicted response to an opaque ID.
    last_evicted_entry: u64,
    /// For each session, the last number that was acknowledged or evicted.
    sessions: BTreeMap<u64, u64>,
    /// The log index of the last entry.
    last_entry: u64,
    auth: Auth,
}

/// Users and roles, and the entry that changed them last.
#[derive(Clone, Debug, Default)]
pub(super) struct Auth {
    pub(super) changed: u64,
    pub(super) enabled: bool,
    pub(super) users: BTreeMap<String, User>,
    pub(super) roles: BTreeMap<String, Role>,
}

#[derive(Clone, Debug)]
struct Node {
    created: ChangeId,
    modified: ChangeId,
    lease: Option<Lease>,
    content: NodeContent,
}

#[derive(Clone, Debug)]
enum NodeContent {
    Value(Value),
    Children(BTreeMap<Vec<u8>, Node>),
}

#[derive(Clone, Debug)]
struct ModelEvent {
    event: Event,
    /// For a removal, the paths that existed below the node.
    removed_descendants: Vec<Path>,
}

#[derive(Clone, Debug)]
struct CachedResponse {
    request: ClientRequest,
    /// The index of its entry.
    entry: u64,
    stamp: ClusterTime,
    response: Response,
}

impl Node {
    fn directory(id: ChangeId, lease: Option<Lease>) -> Self {
        Self {
            created: id,
            modified: id,
            lease,
            content: NodeContent::Children(BTreeMap::new()),
        }
    }

    fn state(&self) -> NodeState {
        NodeState {
            value: match &self.content {
                NodeContent::Value(value) => Some(value.clone()),
                NodeContent::Children(_) => None,
            },
            created: self.created,
            modified: self.modified,
            lease: self.lease,
        }
    }

    fn children(&mut self) -> &mut BTreeMap<Vec<u8>, Self> {
        match &mut self.content {
            NodeContent::Children(children) => children,
            NodeContent::Value(_) => panic!("a key has no children"),
        }
    }

    fn is_directory(&self) -> bool {
        matches!(self.content, NodeContent::Children(_))
    }

    /// Visits this node and its descendants.
    fn walk(&self, path: &Path, visit: &mut impl FnMut(&Path, &Self)) {
        visit(path, self);
        if let NodeContent::Children(children) = &self.content {
            for (name, child) in children {
                child.walk(&path.child(name), visit);
            }
        }
    }
}

impl Model {
    pub(super) fn new() -> Self {
        Self {
            root: Node::directory(ChangeId::ZERO, None),
            last_index: 0,
            clock: ClusterTime::ZERO,
            settings: Settings::default(),
            oldest: 1,
            index_before_entry: 0,
            events: Vec::new(),
            responses: Vec::new(),
            last_evicted_entry: 0,
            sessions: BTreeMap::new(),
            last_entry: 0,
            auth: Auth::default(),
        }
    }

    pub(super) fn apply(&mut self, stamp: ClusterTime, command: &Command) -> Response {
        self.begin_entry(stamp);
        let response = match &command.client {
            None => self.execute(command),
            Some(request) => self.execute_once(request, command),
        };
        self.enforce_limits();
        response
    }

    pub(super) fn expire(&mut self, stamp: ClusterTime, limit: u32, until: ClusterTime) -> u32 {
        self.begin_entry(stamp);
        let revision = V2Index(self.last_index + 1);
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
        self.enforce_limits();
        expired
    }

    /// Applies a log entry that has no command.
    pub(super) fn skip(&mut self, stamp: ClusterTime) {
        self.begin_entry(stamp);
        self.enforce_limits();
    }

    fn begin_entry(&mut self, stamp: ClusterTime) {
        self.clock = stamp;
        self.last_entry += 1;
        self.index_before_entry = self.last_index;
    }

    pub(super) fn auth(&self) -> &Auth {
        &self.auth
    }

    pub(super) fn get(&self, path: &Path, recursive: bool) -> Result<Tree, StoreError> {
        match self.find(path) {
            Ok(node) => Ok(to_tree(path, node, if recursive { usize::MAX } else { 1 })),
            Err(refusal) => Err(self.refuse(refusal)),
        }
    }

    /// All events from index `since` on that a watch on `path` receives.
    pub(super) fn watch(&self, path: &Path, recursive: bool, since: V2Index) -> Vec<Event> {
        let events = self
            .events
            .iter()
            .filter(|recorded| recorded.event.id.index() >= since);
        events
            .filter(|recorded| matches_watch(recorded, path, recursive))
            .map(|recorded| recorded.event.clone())
            .collect()
    }

    /// The v2 event of this index.
    pub(super) fn event(&self, index: V2Index) -> Option<&Event> {
        let position = usize::try_from(index.0.checked_sub(1)?).ok()?;
        self.events.get(position).map(|recorded| &recorded.event)
    }

    pub(super) fn revision(&self) -> V2Index {
        V2Index(self.last_index)
    }

    /// The oldest index that the count limit retains.
    pub(super) fn oldest(&self) -> V2Index {
        V2Index(self.oldest)
    }

    pub(super) fn next_deadline(&self) -> Option<ClusterTime> {
        let mut deadlines = Vec::new();
        self.root.walk(&Path::root(), &mut |_, node| {
            deadlines.extend(node.lease.map(|lease| lease.deadline));
        });
        deadlines.into_iter().min()
    }

    /// Executes a command with a request ID, unless its response is cached or has been evicted.
    fn execute_once(&mut self, request: &ClientRequest, command: &Command) -> Response {
        if let &ClientRequest::Numbered {
            client,
            sequence,
            acked,
        } = request
        {
            // A client cannot have received the response to this request or a later one.
            let acked = acked.min(sequence.saturating_sub(1));
            self.responses.retain(|cached| match cached.request {
                ClientRequest::Numbered {
                    client: other,
                    sequence,
                    ..
                } => other != client || sequence > acked,
                ClientRequest::Opaque(_) | ClientRequest::Passed { .. } => true,
            });
            let last_expired = self.sessions.entry(client).or_default();
            *last_expired = acked.max(*last_expired);
        }
        // In an idle store, an outdated response to an opaque ID may not have been evicted yet.
        let (clock, age) = (self.clock, self.settings.request_age);
        let is_outdated = |cached: &CachedResponse| {
            !is_numbered(request)
                && is_same_request(&cached.request, request)
                && clock.since(cached.stamp) > age
        };
        if let Some(position) = self.responses.iter().position(is_outdated) {
            self.last_evicted_entry = self
                .last_evicted_entry
                .max(self.responses.remove(position).entry);
        }
        let mut responses = self.responses.iter();
        if let Some(position) =
            responses.position(|cached| is_same_request(&cached.request, request))
        {
            let response = self.responses[position].response.clone();
            if !is_numbered(request) {
                // A retry resets the response's age.
                self.responses.remove(position);
                self.cache_response(request, response.clone());
            }
            return response.map(|success| Success {
                is_retry: true,
                ..success
            });
        }
        if let ClientRequest::Passed { since, .. } = request
            && self.last_evicted_entry > since.0
        {
            return Err(self.refuse(Refusal::Expired));
        }
        if let ClientRequest::Numbered {
            client, sequence, ..
        } = request
            && *sequence <= self.sessions[client]
        {
            return Err(self.refuse(Refusal::Expired));
        }
        if !self.is_authorization_current(command) {
            return Err(self.refuse(Refusal::AuthChanged));
        }
        let response = self.execute(command);
        self.cache_response(request, response.clone());
        response
    }

    fn cache_response(&mut self, request: &ClientRequest, response: Response) {
        self.responses.push(CachedResponse {
            request: request.clone(),
            entry: self.last_entry,
            stamp: self.clock,
            response,
        });
    }

    fn is_authorization_current(&self, command: &Command) -> bool {
        command
            .admitted
            .is_none_or(|index| index.0 == self.auth.changed)
    }

    fn execute(&mut self, command: &Command) -> Response {
        if !self.is_authorization_current(command) {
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
            Ok(event) => Ok(Success {
                event,
                index: self.revision(),
                is_retry: false,
            }),
            Err(refusal) => Err(self.refuse(refusal)),
        }
    }

    fn authorize(&mut self, edits: &[AuthEdit]) {
        self.auth.changed = self.last_entry;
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
        let found = self.find(&put.path).cloned();
        let (action, keeps_creation) = match (&put.when, &found) {
            (When::Always, Ok(node)) if node.is_directory() => {
                return Err(Refusal::NotAKey(Some(put.path.clone())));
            }
            (When::Always, _) => (Action::Set, false),
            (When::Missing, Ok(_)) => return Err(Refusal::Exists(put.path.clone())),
            (When::Missing, Err(_)) => (Action::Create, false),
            (When::Exists, _) => (Action::Update, true),
            (When::Matches(compare), Ok(node)) => {
                check_compare(&put.path, node, compare)?;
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
            return Ok(self.update_directory_ttl(put, lease, audience));
        }
        let content = match (&put.content, &old) {
            (Content::Value(value), _) => NodeContent::Value(value.clone()),
            (Content::Directory, _) if keeps_creation => NodeContent::Value(Value::from("")),
            (Content::Directory, _) => NodeContent::Children(BTreeMap::new()),
            (Content::Kept, Some(node)) => node.content.clone(),
            (Content::Kept, None) => NodeContent::Value(Value::from("")),
        };
        let node = Node {
            created: match &old {
                Some(node) if keeps_creation => node.created,
                _ => id,
            },
            modified: id,
            lease,
            content,
        };
        let state = node.state();
        self.insert(&put.path, node, id);
        let previous = old.map(|node| node.state());
        Ok(self.record_event(id, action, audience, &put.path, state, previous, Vec::new()))
    }

    /// Updates a directory's TTL. The event has a new modification index, but the stored directory
    /// keeps its old one.
    fn update_directory_ttl(
        &mut self,
        put: &Put,
        lease: Option<Lease>,
        audience: Audience,
    ) -> Event {
        let id = self.next_id();
        let node = self.node_mut(&put.path);
        let previous = node.state();
        node.lease = lease;
        let mut state = node.state();
        state.modified = id;
        let previous = Some(previous);
        self.record_event(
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
        let name = format!("{:020}", self.last_index + 1);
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
            check_compare(path, self.find(path)?, compare)?;
            return Ok(self.remove(path, self.next_id(), Action::CompareAndDelete));
        }
        if path.is_root() {
            return Err(Refusal::RootIsReadOnly);
        }
        if let NodeContent::Children(children) = &self.find(path)?.content {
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
        let parent = path.parent().expect("the root is read-only");
        let siblings = self.node_mut(&parent).children();
        let node = siblings.remove(path.name()).expect("the node exists");
        let mut removed_descendants = Vec::new();
        node.walk(path, &mut |path, _| removed_descendants.push(path.clone()));
        removed_descendants.remove(0);
        let state = NodeState {
            value: (!node.is_directory()).then(|| Value::from("")),
            created: node.created,
            modified: id,
            lease: None,
        };
        let previous = Some(node.state());
        self.record_event(
            id,
            action,
            Audience::Everyone,
            path,
            state,
            previous,
            removed_descendants,
        )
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

    /// Evicts the oldest cached responses of one kind. Each kind has its own limits.
    fn evict_responses(&mut self, is_of_kind: fn(&ClientRequest) -> bool) {
        let matches = |cached: &CachedResponse| is_of_kind(&cached.request);
        for _ in 0..Settings::FORGOTTEN_PER_ENTRY_MAX {
            let Some(first) = self.responses.iter().position(matches) else {
                break;
            };
            let count = self
                .responses
                .iter()
                .filter(|cached| matches(cached))
                .count();
            let is_expired =
                self.clock.since(self.responses[first].stamp) > self.settings.request_age;
            if !is_expired && count as u64 <= self.settings.requests_max {
                break;
            }
            let first = self.responses.remove(first);
            if let ClientRequest::Numbered {
                client, sequence, ..
            } = first.request
            {
                let last_expired = self
                    .sessions
                    .get_mut(&client)
                    .expect("the client has a session");
                *last_expired = sequence.max(*last_expired);
            } else {
                self.last_evicted_entry = self.last_evicted_entry.max(first.entry);
            }
        }
    }

    /// Enforces the limits after each entry, evicting the oldest items first.
    fn enforce_limits(&mut self) {
        self.evict_responses(|request| !is_numbered(request));
        self.evict_responses(is_numbered);
        let window = self.settings.history_events;
        if window > 0 && self.last_index + 1 > window {
            let by_count = self.last_index + 1 - window;
            self.oldest = self.oldest.max(by_count.min(self.index_before_entry + 1));
        }
    }

    fn find(&self, path: &Path) -> Result<&Node, Refusal> {
        let mut visited = Path::root();
        let mut node = &self.root;
        for name in names(path) {
            let NodeContent::Children(children) = &node.content else {
                return Err(Refusal::NotADirectory(visited));
            };
            visited = visited.child(name);
            node = children
                .get(name)
                .ok_or_else(|| Refusal::NotFound(visited.clone()))?;
        }
        Ok(node)
    }

    fn node_mut(&mut self, path: &Path) -> &mut Node {
        let mut node = &mut self.root;
        for name in names(path) {
            node = node.children().get_mut(name).expect("the node exists");
        }
        node
    }

    /// Inserts a node, creating its missing ancestors.
    fn insert(&mut self, path: &Path, new: Node, id: ChangeId) {
        let parent = path.parent().expect("the root is read-only");
        let mut node = &mut self.root;
        for name in names(&parent) {
            let missing = || Node::directory(id, None);
            node = node.children().entry(name.to_vec()).or_insert_with(missing);
        }
        node.children().insert(path.name().to_vec(), new);
    }

    fn lease(&self, ttl: Option<Duration>) -> Option<Lease> {
        ttl.map(|granted| Lease {
            id: LeaseId(LeaseId::PRIVATE.0 | (self.last_index + 1)),
            granted,
            deadline: self.clock + granted,
        })
    }

    fn record_event(
        &mut self,
        id: ChangeId,
        action: Action,
        audience: Audience,
        path: &Path,
        node: NodeState,
        previous: Option<NodeState>,
        removed_descendants: Vec<Path>,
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
        self.last_index += 1;
        assert_eq!(id.index(), self.revision());
        self.events.push(ModelEvent {
            event: event.clone(),
            removed_descendants,
        });
        event
    }

    fn next_id(&self) -> ChangeId {
        ChangeId {
            revision: V2Index(self.last_index + 1),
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

fn is_same_request(one: &ClientRequest, other: &ClientRequest) -> bool {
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

fn check_compare(path: &Path, node: &Node, compare: &Compare) -> Result<(), Refusal> {
    let NodeContent::Value(found) = &node.content else {
        return Err(Refusal::NotAKey((!path.is_root()).then(|| path.clone())));
    };
    let found_index = node.modified.index();
    let wrong_value = compare.value.clone().filter(|expected| expected != found);
    let wrong_index = compare.modified.filter(|&expected| expected != found_index);
    if wrong_value.is_none() && wrong_index.is_none() {
        return Ok(());
    }
    Err(Refusal::CompareFailed {
        value: wrong_value.map(|expected| (expected, found.clone())),
        modified: wrong_index.map(|expected| (expected, found_index)),
    })
}

fn is_hidden(name: &[u8]) -> bool {
    name.first() == Some(&b'_')
}

/// Whether a watch on `path` receives this event.
fn matches_watch(recorded: &ModelEvent, path: &Path, recursive: bool) -> bool {
    let ModelEvent {
        event,
        removed_descendants,
    } = recorded;
    if event.audience != Audience::Everyone {
        return false;
    }
    let (watched, changed): (Vec<_>, Vec<_>) =
        (names(path).collect(), names(&event.path).collect());
    let is_visible_descendant = changed
        .strip_prefix(&watched[..])
        .is_some_and(|below| !below.iter().any(|name| is_hidden(name)));
    watched == changed || (recursive && is_visible_descendant) || removed_descendants.contains(path)
}

/// The node with its visible descendants, down to `depth` levels below it.
fn to_tree(path: &Path, node: &Node, depth: usize) -> Tree {
    let mut children = Vec::new();
    if let NodeContent::Children(nodes) = &node.content
        && depth > 0
    {
        for (name, child) in nodes.iter().filter(|(name, _)| !is_hidden(name)) {
            children.push(to_tree(&path.child(name), child, depth - 1));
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
