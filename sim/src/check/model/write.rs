//! Applies writes and expiries to the model.

use std::time::Duration;

use quorate_core::store::{
    Action, Append, AuthEdit, Command, Compare, Content, Delete, GuardedWrite, Operation, Path,
    Put, Refusal, Scope, Value, When,
};
use quorate_core::{ClusterTime, Index};

use super::requests::Kept;
use super::{Answer, Change, Lease, Model, Node, Versions, place, weight};
use crate::marks::CoverageMark;

impl Model {
    pub(super) fn command(&mut self, command: &Command) -> Answer {
        let now = self.clock;
        if let Some(client) = &command.client
            && let Some(answer) =
                self.requests
                    .earlier(client, self.here(), now, self.settings.request_age)
        {
            *self.done.last_mut().expect("of this entry") = false;
            if let Some(first) = self
                .requests
                .origin(client)
                .and_then(|at| self.v3_response(at))
            {
                self.v3_responses.insert(self.here(), first.clone());
            }
            return match answer {
                Some(answer) => answer,
                None => Answer::Refused(Refusal::Expired, self.revision()),
            };
        }
        if let Some(at) = command.admitted
            && at != self.users(self.here()).changed
        {
            // The response is not cached, so that the request can be retried once reauthorized.
            *self.done.last_mut().expect("of this entry") = false;
            return Answer::Refused(Refusal::AuthChanged, self.revision());
        }
        let answer = match &command.operation {
            Operation::Put(put) => self.put(put),
            Operation::Append(append) => self.append(append),
            Operation::Delete(delete) => self.delete(delete),
            Operation::Configure(settings) => {
                self.settings = settings.clone();
                self.configured = self.applied().next();
                Ok(Answer::Done)
            }
            Operation::Publish(publish) => {
                if let Some(to) = self.requested_index(publish) {
                    self.advance_index(to);
                } else {
                    let at = self.applied().next();
                    let known = self.members.entry(publish.member).or_default();
                    known.push((at, publish.clone()));
                }
                Ok(Answer::Done)
            }
            Operation::Authorize(edits) => {
                self.authorize(edits);
                Ok(Answer::Done)
            }
            Operation::V3(call) => {
                let reply = self.v3_request(call);
                self.v3_responses
                    .insert(self.here(), (self.v3.revision, reply));
                Ok(Answer::Done)
            }
            Operation::Guarded { directory, write } => self
                .check_guard(*directory, write)
                .and_then(|()| match write {
                    GuardedWrite::Put(put) => self.put(put),
                    GuardedWrite::Delete(delete) => self.delete(delete),
                }),
        };
        if matches!(answer, Ok(Answer::Changed(_)))
            && self.v3.revision > self.v3.revision_at(self.applied())
        {
            self.v2_revisions.insert(self.v3.revision);
        }
        self.tallied().counts(&command.operation, answer.is_err());
        let answer = answer.unwrap_or_else(|refusal| Answer::Refused(refusal, self.revision()));
        if let Some(request) = &command.client {
            let change = match answer {
                Answer::Changed(index) => self.changes.get(place(index - 1)),
                Answer::Done | Answer::Refused(..) => None,
            };
            let (at, revision) = ((self.here(), now), self.revision());
            let weight = weight::of_answer(request, at, revision, &answer, change)
                + self.v3_response(at.0).map_or(0, weight::of_v3);
            self.requests.kept.push(Kept {
                at: at.0,
                origin: at.0,
                since: now,
                request: request.clone(),
                answer: answer.clone(),
                weight,
            });
        }
        answer
    }

    fn authorize(&mut self, edits: &[AuthEdit]) {
        let mut users = self.users(self.here()).clone();
        users.changed = self.here();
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

    fn put(&mut self, put: &Put) -> Result<Answer, Refusal> {
        let path = &put.path;
        if path.is_root() {
            return Err(Refusal::RootIsReadOnly);
        }
        self.walk(self.here(), path)?;
        let old = self.node(path).cloned();
        let next = self.revision() + 1;
        let is_directory = old.as_ref().is_some_and(|node| node.value.is_none());
        let needs_old = !matches!(put.when, When::Always | When::Missing)
            || (put.content == Content::Kept && put.when == When::Always);
        if needs_old && old.is_none() {
            return Err(self.missing(self.here(), path));
        }
        let action = match &put.when {
            When::Always if is_directory => return Err(Refusal::NotAKey(Some(path.clone()))),
            When::Always => Action::Set,
            When::Missing if old.is_some() => return Err(Refusal::Exists(path.clone())),
            When::Missing => Action::Create,
            When::Exists => Action::Update,
            When::Matches(_) if is_directory => return Err(Refusal::NotAKey(Some(path.clone()))),
            When::Matches(compare) => {
                let compared = check_compare(compare, old.as_ref().expect("needed and there"));
                if let Some(expected) = &compare.value {
                    self.marks
                        .swap(expected, compared.is_ok(), CoverageMark::SwapWonByV2);
                }
                compared?;
                Action::CompareAndSwap
            }
        };
        let value = match (&put.content, action) {
            // A directory stays one, and cannot be given a value.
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
            // There is nothing to keep: an ordinary create.
            (Content::Kept, Action::Create) => Some(Value::default()),
            (Content::Kept, _) => old.as_ref().and_then(|old| old.value.clone()),
        };
        let keeps_creation = matches!(action, Action::Update | Action::CompareAndSwap);
        let created = match &old {
            Some(old) if keeps_creation => old.created,
            Some(_) | None => next,
        };
        let node = Node {
            value,
            created,
            modified: next,
            lease: self.lease(put.ttl),
        };
        self.make_parents(path, next);
        let mut kept = node.clone();
        if is_directory {
            // etcd behaves the same way.
            kept.modified = old.as_ref().expect("a directory is there").modified;
        }
        self.write(path, Some(kept));
        let visible = put.content != Content::Kept || action == Action::Create;
        self.mirror_put_to_v3(path, !visible);
        self.change(action, visible, path, node, old);
        Ok(Answer::Changed(next))
    }

    fn append(&mut self, append: &Append) -> Result<Answer, Refusal> {
        let next = self.revision() + 1;
        let path = append.directory.child(format!("{next:020}").as_bytes());
        self.walk(self.here(), &path)?;
        if self.node(&path).is_some() {
            return Err(Refusal::Exists(path));
        }
        let node = Node {
            value: append.value.clone(),
            created: next,
            modified: next,
            lease: self.lease(append.ttl),
        };
        self.make_parents(&path, next);
        self.write(&path, Some(node.clone()));
        self.mirror_put_to_v3(&path, false);
        self.change(Action::Create, true, &path, node, None);
        Ok(Answer::Changed(next))
    }

    fn delete(&mut self, delete: &Delete) -> Result<Answer, Refusal> {
        let path = &delete.path;
        if path.is_root() {
            return Err(match delete.scope {
                Scope::Matches(_) => Refusal::NotAKey(None),
                Scope::Key | Scope::EmptyDirectory | Scope::Tree => Refusal::RootIsReadOnly,
            });
        }
        self.walk(self.here(), path)?;
        let Some(old) = self.node(path).cloned() else {
            return Err(self.missing(self.here(), path));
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
        let next = self.revision() + 1;
        self.remove(path, action);
        Ok(Answer::Changed(next))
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
            match is_key {
                true => self.delete_key(path.as_key(), Action::Expire),
                false => self.remove(&path, Action::Expire),
            }
        }
        limit
    }

    /// Restarts the TTLs granted at or after `since`.
    pub(super) fn renew(&mut self, since: ClusterTime) {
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
        for below in &subtree {
            self.write(below, None);
            self.shadowed.remove(below);
            self.transient.remove(below);
            self.v3.delete(below.as_key());
        }
        self.removed_below.insert(self.revision() + 1, subtree);
        self.write(path, None);
        self.removal(action, true, path, old);
        self.vacate(path);
    }

    /// Records the v2 event for the removal of `old`.
    pub(super) fn removal(&mut self, action: Action, visible: bool, path: &Path, old: Node) {
        let node = Node {
            value: old.value.as_ref().map(|_| Value::default()),
            created: old.created,
            modified: self.revision() + 1,
            lease: None,
        };
        self.change(action, visible, path, node, Some(old));
    }

    pub(super) fn change(
        &mut self,
        action: Action,
        visible: bool,
        path: &Path,
        node: Node,
        previous: Option<Node>,
    ) {
        let counter = self.revisions.last_mut().expect("one more than entries");
        *counter += 1;
        self.v3.by_v2_index.set(*counter, Some(self.v3.revision));
        self.changes.push(Change {
            index: *counter,
            by: Index(self.answers.len() as u64 + 1),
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
            let directory = Node {
                value: None,
                created: index,
                modified: index,
                lease: None,
            };
            self.write(&parent, Some(directory));
        }
    }

    pub(super) fn write(&mut self, path: &Path, node: Option<Node>) {
        let by = self.here();
        let versions = self.versions.entry(path.clone()).or_default();
        match versions.last_mut() {
            Some((since, latest)) if *since == by => *latest = node,
            Some(_) | None => versions.push((by, node)),
        }
    }

    fn lease(&self, ttl: Option<Duration>) -> Option<Lease> {
        ttl.map(|granted| Lease {
            granted,
            deadline: self.clock + granted,
            by: self.here(),
        })
    }

    /// What is below `path` now.
    pub(super) fn subtree(&self, path: &Path) -> Vec<Path> {
        let is_there =
            |versions: &Versions| versions.last().is_some_and(|(_, node)| node.is_some());
        let there = self.inside(path).filter(|(_, versions)| is_there(versions));
        there.map(|(other, _)| other.clone()).collect()
    }
}

fn check_compare(compare: &Compare, old: &Node) -> Result<(), Refusal> {
    let actual = old.value.as_ref().expect("only keys are compared");
    let value = compare
        .value
        .as_ref()
        .filter(|given| *given != actual)
        .map(|given| (given.clone(), actual.clone()));
    let modified = compare
        .modified
        .filter(|given| given.0 != old.modified)
        .map(|given| (given, quorate_core::V2Index(old.modified)));
    if value.is_none() && modified.is_none() {
        return Ok(());
    }
    Err(Refusal::CompareFailed { value, modified })
}
