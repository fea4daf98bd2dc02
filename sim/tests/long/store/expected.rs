//! Translates the model's results into the store's types, adding IDs and times.

use std::collections::BTreeMap;
use std::ops::Range;

use quorate_core::raft::Payload;
use quorate_core::store::{
    Audience, ClientRequest, Command, Event, Filter, Lease, NodeState, Path, StoreError, Tree,
    Value,
};
use quorate_core::{ChangeId, ClusterTime, LeaseId, V2Index};
use quorate_sim::check::model::{CommandResult, Found, Model, Node};

#[derive(Debug, PartialEq)]
pub(super) struct Success {
    pub(super) event: Option<Event>,
    pub(super) index: V2Index,
    pub(super) is_retry: bool,
}

#[derive(Default)]
pub(super) struct Expected {
    pub(super) model: Model,
    /// The ID and the time of each change, by v2 index.
    changes: BTreeMap<u64, (ChangeId, ClusterTime)>,
    /// The v2 index in the response to each request ID that was executed.
    response_indexes: BTreeMap<RequestKey, V2Index>,
}

impl Expected {
    pub(super) fn apply(&mut self, stamp: ClusterTime, payload: &Payload) -> usize {
        let (before, revision) = (self.changes.len(), V2Index(self.model.revision() + 1));
        self.model.apply(stamp, payload);
        for (sub, index) in (0..).zip(revision.0..=self.model.revision()) {
            self.changes
                .insert(index, (ChangeId { revision, sub }, stamp));
        }
        self.changes.len() - before
    }

    pub(super) fn execute(
        &mut self,
        stamp: ClusterTime,
        command: &Command,
    ) -> Result<Success, StoreError> {
        self.apply(stamp, &Payload::Command(command.clone().into()));
        let at = self.model.applied();
        let is_retry = !self.model.was_executed(at);
        let mut index = V2Index(self.model.revision());
        if let Some(request) = &command.client {
            let id = RequestKey::of(request);
            if is_retry {
                index = self.response_indexes.get(&id).copied().unwrap_or(index);
            } else {
                self.response_indexes.insert(id, index);
            }
        }
        let event = match self.model.result_at(at).expect("the entry is a command") {
            CommandResult::Changed(index) => Some(self.event(V2Index(*index))),
            CommandResult::Done => None,
            CommandResult::Refused(reason, index) => {
                return Err(StoreError {
                    reason: reason.clone(),
                    revision: V2Index(*index),
                });
            }
        };
        Ok(Success {
            event,
            index,
            is_retry,
        })
    }

    pub(super) fn get(&self, path: &Path, recursive: bool) -> Result<Tree, StoreError> {
        let revision = V2Index(self.model.revision());
        match self.model.get(self.model.applied(), path, recursive) {
            Ok(found) => Ok(self.tree(&found)),
            Err(reason) => Err(StoreError { reason, revision }),
        }
    }

    pub(super) fn event(&self, index: V2Index) -> Event {
        let position = usize::try_from(index.0 - 1).expect("a test makes few changes");
        let (change, (id, at)) = (&self.model.changes()[position], self.changes[&index.0]);
        Event {
            id,
            at,
            action: change.action,
            audience: if change.visible {
                Audience::Everyone
            } else {
                Audience::Nobody
            },
            path: change.path.clone(),
            node: self.node(&change.node),
            previous: change.previous.as_ref().map(|node| self.node(node)),
        }
    }

    pub(super) fn events(&self, filter: &Filter, indexes: Range<V2Index>) -> Vec<Event> {
        let changes = self.model.changes().iter();
        changes
            .filter(|change| indexes.contains(&V2Index(change.index)))
            .filter(|change| {
                self.model
                    .matches_watch(&filter.path, filter.recursive, change)
            })
            .map(|change| self.event(V2Index(change.index)))
            .collect()
    }

    fn tree(&self, found: &Found) -> Tree {
        Tree {
            path: found.path.clone(),
            node: self.node(&found.node),
            children: found.children.iter().map(|it| self.tree(it)).collect(),
        }
    }

    fn node(&self, node: &Node) -> NodeState {
        let id = |index| {
            self.changes
                .get(&index)
                .map_or(ChangeId::ZERO, |&(id, _)| id)
        };
        let lease = node.lease.map(|lease| {
            let granted_at = self.model.revision_at(lease.by);
            Lease {
                id: LeaseId(LeaseId::PRIVATE.0 | granted_at.expect("the entry is applied")),
                granted: lease.granted,
                deadline: lease.deadline,
            }
        });
        NodeState {
            value: node.value.clone(),
            created: id(node.created),
            modified: id(node.modified),
            lease,
        }
    }
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum RequestKey {
    Opaque(Value),
    Numbered { client: u64, sequence: u64 },
}

impl RequestKey {
    fn of(request: &ClientRequest) -> Self {
        match *request {
            ClientRequest::Opaque(ref id) | ClientRequest::Passed { ref id, .. } => {
                Self::Opaque(id.clone())
            }
            ClientRequest::Numbered {
                client, sequence, ..
            } => Self::Numbered { client, sequence },
        }
    }
}
