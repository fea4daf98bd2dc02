//! Applies commands, v2 writes and v2 expiries to the model.

use std::time::Duration;

use quorate_core::store::{
    Action, Append, AuthEdit, Command, Compare, Content, Delete, GuardedWrite, Operation, Path,
    Put, Refusal, Scope, Value, When,
};
use quorate_core::{ClusterTime, Index};

use super::requests::{CachedResponse, Lookup};
use super::{Change, CommandResult, Lease, Model, Node, Versions, weight};
use crate::check::to_usize;
use crate::marks::Mark;

impl Model {
    pub(super) fn apply_command(&mut self, command: &Command) -> CommandResult {
        if let Some(result) = self.result_without_executing(command) {
            *self.executed.last_mut().expect("the entry has begun") = false;
            return result;
        }
        let result = match &command.operation {
            Operation::Put(put) => self.put(put),
            Operation::Append(append) => self.append(append),
            Operation::Delete(delete) => self.delete(delete),
            Operation::Configure(settings) => {
                self.settings = settings.clone();
                self.configured = self.applied().next();
                Ok(CommandResult::Done)
            }
            Operation::Publish(publish) => {
                if let Some(to) = self.requested_index(publish) {
                    self.advance_index(to);
                } else {
                    let at = self.applied().next();
                    let published = self.members.entry(publish.member).or_default();
                    published.push((at, publish.clone()));
                }
                Ok(CommandResult::Done)
            }
            Operation::Capacity(_) => Ok(CommandResult::Done),
            Operation::Authorize(edits) => {
                self.authorize(edits);
                Ok(CommandResult::Done)
            }
            Operation::V3(call) => {
                let reply = self.v3_request(call);
                self.v3_responses
                    .insert(self.current_entry(), (self.v3.revision, reply));
                Ok(CommandResult::Done)
            }
            Operation::Guarded { directory, write } => self
                .check_guard(*directory, write)
                .and_then(|()| match write {
                    GuardedWrite::Put(put) => self.put(put),
                    GuardedWrite::Delete(delete) => self.delete(delete),
                }),
        };
        if matches!(result, Ok(CommandResult::Changed(_)))
            && self.v3.revision > self.v3.revision_at(self.applied())
        {
            self.v2_revisions.insert(self.v3.revision);
        }
        self.stats_mut().add(&command.operation, result.is_err());
        let result =
            result.unwrap_or_else(|refusal| CommandResult::Refused(refusal, self.revision()));
        if let Some(request) = &command.client {
            let change = match result {
                CommandResult::Changed(index) => self.changes.get(to_usize(index - 1)),
                CommandResult::Done | CommandResult::Refused(..) => None,
            };
            let (at, now) = (self.current_entry(), self.clock);
            let bytes = weight::row_size(request, (at, now), self.revision(), &result, change)
                + self.v3_response(at).map_or(0, weight::v3_response_size);
            self.response_cache.responses.push(CachedResponse {
                last_used: at,
                origin: at,
                last_used_at: now,
                request: request.clone(),
                result: result.clone(),
                bytes,
            });
        }
        result
    }

    /// The result of a retry, or of a command that was authorized under outdated permissions.
    fn result_without_executing(&mut self, command: &Command) -> Option<CommandResult> {
        let (at, age) = (self.current_entry(), self.settings.request_age);
        if let Some(request) = &command.client {
            match self.response_cache.lookup(request, at, self.clock, age) {
                Lookup::New => {}
                Lookup::Evicted => {
                    return Some(CommandResult::Refused(Refusal::Expired, self.revision()));
                }
                Lookup::Cached(result) => {
                    let origin = self.response_cache.origin(request);
                    if let Some(first) = origin.and_then(|origin| self.v3_response(origin)) {
                        self.v3_responses.insert(at, first.clone());
                    }
                    return Some(result);
                }
            }
        }
        // This refusal is not cached, so that the request can be retried once reauthorized.
        let is_outdated = command
            .admitted
            .is_some_and(|it| it != self.users(at).changed);
        is_outdated.then(|| CommandResult::Refused(Refusal::AuthChanged, self.revision()))
    }

    pub(super) fn authorize(&mut self, edits: &[AuthEdit]) {
        let mut users = self.users(self.current_entry()).clone();
        users.changed = self.current_entry();
        for edit in edits.iter().cloned() {
            match edit {
                AuthEdit::Enabled(enabled) => users.enabled = enabled,
                AuthEdit::User(name, Some(user)) => drop(users.users.insert(name, user)),
                AuthEdit::User(name, None) => drop(users.users.remove(&name)),
                AuthEdit::Role(name, Some(role)) => drop(users.roles.insert(name, role)),
                AuthEdit::Role(name, None) => drop(users.roles.remove(&name)),
                AuthEdit::Grants(..) | AuthEdit::GuestAccess(_) | AuthEdit::TokenSecret(_) => {}
            }
        }
        self.users.push(users);
        let grants = self.grants.last().expect("one for each version");
        self.grants.push(grants.edited(edits));
    }

    fn put(&mut self, put: &Put) -> Result<CommandResult, Refusal> {
        let path = &put.path;
        if path.is_root() {
            return Err(Refusal::RootIsReadOnly);
        }
        self.check_ancestors(self.current_entry(), path)?;
        let old = self.node(path).cloned();
        let index = self.revision() + 1;
        let is_directory = old.as_ref().is_some_and(|node| node.value.is_none());
        // A refresh needs an existing node too, unless it asks for `prevExist=false`.
        let needs_old = !matches!(put.when, When::Always | When::Missing)
            || (put.content == Content::Kept && put.when == When::Always);
        if needs_old && old.is_none() {
            return Err(self.not_found(self.current_entry(), path));
        }
        let action = match &put.when {
            When::Always if is_directory => return Err(Refusal::NotAKey(Some(path.clone()))),
            When::Always => Action::Set,
            When::Missing if old.is_some() => return Err(Refusal::Exists(path.clone())),
            When::Missing => Action::Create,
            When::Exists => Action::Update,
            When::Matches(_) if is_directory => return Err(Refusal::NotAKey(Some(path.clone()))),
            When::Matches(compare) => {
                let compared = check_compare(compare, old.as_ref().expect("the key exists"));
                if let Some(expected) = &compare.value {
                    self.marks
                        .swap(expected, compared.is_ok(), Mark::SwapWonByV2);
                }
                compared?;
                Action::CompareAndSwap
            }
        };
        let value = match (&put.content, action) {
            // An update cannot give a directory a value.
            (Content::Value(value), Action::Update) if is_directory => {
                if !value.is_empty() {
                    return Err(Refusal::NotAKey(Some(path.clone())));
                }
                None
            }
            (Content::Value(value), _) => Some(value.clone()),
            // A key stays a key, and its value becomes empty.
            (Content::Directory, Action::Update | Action::CompareAndSwap) if !is_directory => {
                Some(Value::default())
            }
            (Content::Directory, _) => None,
            // A refresh that creates the key has no value to keep.
            (Content::Kept, Action::Create) => Some(Value::default()),
            (Content::Kept, _) => old.as_ref().and_then(|old| old.value.clone()),
        };
        let keeps_creation = matches!(action, Action::Update | Action::CompareAndSwap);
        let created = match &old {
            Some(old) if keeps_creation => old.created,
            Some(_) | None => index,
        };
        let node = Node {
            value,
            created,
            modified: index,
            lease: self.new_ttl(put.ttl),
        };
        self.make_parents(path, index);
        let mut stored = node.clone();
        if is_directory {
            // As in etcd, updating a directory does not change its stored modification index.
            stored.modified = old.as_ref().expect("the directory exists").modified;
        }
        self.write(path, Some(stored));
        // Watchers are not notified of a refresh, unless it creates the key.
        let visible = put.content != Content::Kept || action == Action::Create;
        let is_refresh = !visible;
        self.mirror_put_to_v3(path, is_refresh);
        self.record_change(action, visible, path, node, old);
        Ok(CommandResult::Changed(index))
    }

    fn append(&mut self, append: &Append) -> Result<CommandResult, Refusal> {
        let index = self.revision() + 1;
        let path = append.directory.child(format!("{index:020}").as_bytes());
        self.check_ancestors(self.current_entry(), &path)?;
        if self.node(&path).is_some() {
            return Err(Refusal::Exists(path));
        }
        let node = Node {
            value: append.value.clone(),
            created: index,
            modified: index,
            lease: self.new_ttl(append.ttl),
        };
        self.make_parents(&path, index);
        self.write(&path, Some(node.clone()));
        let (is_refresh, visible) = (false, true);
        self.mirror_put_to_v3(&path, is_refresh);
        self.record_change(Action::Create, visible, &path, node, None);
        Ok(CommandResult::Changed(index))
    }

    fn delete(&mut self, delete: &Delete) -> Result<CommandResult, Refusal> {
        let path = &delete.path;
        if path.is_root() {
            return Err(match delete.scope {
                Scope::Matches(_) => Refusal::NotAKey(None),
                Scope::Key | Scope::EmptyDirectory | Scope::Tree => Refusal::RootIsReadOnly,
            });
        }
        self.check_ancestors(self.current_entry(), path)?;
        let Some(old) = self.node(path).cloned() else {
            return Err(self.not_found(self.current_entry(), path));
        };
        let mut action = Action::Delete;
        match &delete.scope {
            Scope::Matches(compare) => {
                if old.value.is_none() {
                    return Err(Refusal::NotAKey(Some(path.clone())));
                }
                check_compare(compare, &old)?;
                action = Action::CompareAndDelete;
            }
            Scope::Key if old.value.is_none() => {
                return Err(Refusal::NotAKey(Some(path.clone())));
            }
            Scope::EmptyDirectory if !self.subtree(path).is_empty() => {
                return Err(Refusal::NotEmpty(path.clone()));
            }
            Scope::Key | Scope::EmptyDirectory | Scope::Tree => {}
        }
        let index = self.revision() + 1;
        self.remove(path, action);
        Ok(CommandResult::Changed(index))
    }

    /// Expires up to `limit` v2 TTLs, each in its own revision, and returns their number.
    pub(super) fn expire(&mut self, until: ClusterTime, limit: usize) -> usize {
        for expired in 0..limit {
            let due = self
                .leased()
                .filter(|(_, _, lease)| lease.deadline <= until);
            let Some((path, node, _)) =
                due.min_by_key(|&(path, node, lease)| (lease.deadline, node.created, path))
            else {
                return expired;
            };
            let (path, is_key) = (path.clone(), node.value.is_some());
            self.v3.begin();
            if is_key {
                self.delete_key(path.as_key(), Action::Expire);
            } else {
                self.remove(&path, Action::Expire);
            }
        }
        limit
    }

    pub(super) fn renew(&mut self, since: ClusterTime) {
        // Select the TTLs that were granted at `since` or later.
        let recent = self
            .leased()
            .filter(|(_, _, lease)| lease.deadline.since(since) >= lease.granted)
            .filter(|(_, _, lease)| lease.deadline >= since);
        let renewed: Vec<_> = recent
            .map(|(path, node, lease)| {
                let deadline = self.clock + lease.granted;
                let lease = Some(Lease { deadline, ..lease });
                let node = Node {
                    lease,
                    ..node.clone()
                };
                (path.clone(), node)
            })
            .collect();
        for (path, node) in renewed {
            match node.value {
                Some(_) => self.write_key(&path, node),
                None => self.write(&path, Some(node)),
            }
        }
    }

    /// Removes a visible node and everything below it, under both APIs.
    pub(super) fn remove(&mut self, path: &Path, action: Action) {
        let old = self.node(path).cloned().expect("the node exists");
        if old.value.is_some() {
            self.v3.delete(path.as_key());
        }
        let subtree = self.subtree(path);
        for descendant in &subtree {
            self.write(descendant, None);
            self.shadowed.remove(descendant);
            self.transient.remove(descendant);
            self.v3.delete(descendant.as_key());
        }
        self.removed_below.insert(self.revision() + 1, subtree);
        self.write(path, None);
        let visible = true;
        self.record_removal(action, visible, path, old);
        self.after_removal(path);
    }

    pub(super) fn record_removal(&mut self, action: Action, visible: bool, path: &Path, old: Node) {
        let node = Node {
            value: old.value.as_ref().map(|_| Value::default()),
            created: old.created,
            modified: self.revision() + 1,
            lease: None,
        };
        self.record_change(action, visible, path, node, Some(old));
    }

    /// Records a v2 event under the next v2 index. Watches deliver it only if it is `visible`.
    pub(super) fn record_change(
        &mut self,
        action: Action,
        visible: bool,
        path: &Path,
        node: Node,
        previous: Option<Node>,
    ) {
        let v2_index = self
            .revisions
            .last_mut()
            .expect("starts with the initial state");
        *v2_index += 1;
        self.v3.by_v2_index.set(*v2_index, Some(self.v3.revision));
        self.changes.push(Change {
            index: *v2_index,
            by: Index(self.results.len() as u64 + 1),
            action,
            visible,
            path: path.clone(),
            node,
            previous,
        });
    }

    pub(super) fn make_parents(&mut self, path: &Path, index: u64) {
        let missing: Vec<_> = path
            .ancestors()
            .filter(|parent| self.node(parent).is_none())
            .collect();
        for parent in missing {
            self.write(&parent, Some(Node::directory(index)));
        }
    }

    /// Sets the current entry's version of `path`. `None` deletes the node.
    pub(super) fn write(&mut self, path: &Path, node: Option<Node>) {
        let by = self.current_entry();
        let versions = self.versions.entry(path.clone()).or_default();
        match versions.last_mut() {
            Some((since, latest)) if *since == by => *latest = node,
            Some(_) | None => versions.push((by, node)),
        }
    }

    fn new_ttl(&self, ttl: Option<Duration>) -> Option<Lease> {
        ttl.map(|granted| Lease {
            granted,
            deadline: self.clock + granted,
            by: self.current_entry(),
        })
    }

    pub(super) fn subtree(&self, path: &Path) -> Vec<Path> {
        let exists = |versions: &Versions| versions.last().is_some_and(|(_, node)| node.is_some());
        let existing = self
            .descendants(path)
            .filter(|(_, versions)| exists(versions));
        existing.map(|(other, _)| other.clone()).collect()
    }
}

fn check_compare(compare: &Compare, old: &Node) -> Result<(), Refusal> {
    let actual = old.value.as_ref().expect("only keys are compared");
    let value = compare
        .value
        .as_ref()
        .filter(|expected| *expected != actual)
        .map(|expected| (expected.clone(), actual.clone()));
    let modified = compare
        .modified
        .filter(|expected| expected.0 != old.modified)
        .map(|expected| (expected, quorate_core::V2Index(old.modified)));
    if value.is_none() && modified.is_none() {
        return Ok(());
    }
    Err(Refusal::CompareFailed { value, modified })
}
