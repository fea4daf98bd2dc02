//! Generates random v2 operations, on a key space small enough to cause conflicts.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_core::store::v3::MoveState;
use quorate_core::store::{
    AuthEdit, ClientRequest, Command, Compare, Consistency, Content, Filter, Operation, Path,
    Publish, Put, Query, Role, Scope, Settings, User, Value, When,
};
use quorate_core::{Index, NodeId, V2Index};
use serde::{Deserialize, Serialize};

use crate::make::{self, put};
use crate::options::mix::{Kind, Mix};
use crate::rng::Draw;

/// A client's next operation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum PlannedRequest {
    /// A write.
    Write(Arc<Command>),
    /// A read.
    Read(Query),
    /// A watch.
    Watch {
        /// The keys to watch.
        filter: Filter,
        /// The first index to deliver, or `None` to start from now.
        since: Option<V2Index>,
        /// Whether it ends after the first event.
        once: bool,
    },
}

/// Longer values count as large requests (K8).
const VALUE_BYTES_MAX: usize = 30;

impl PlannedRequest {
    /// Pads the written value, if any, to `bytes` beyond the threshold for large requests (K8).
    pub(crate) fn pad_value(&mut self, bytes: usize) {
        let Self::Write(command) = self else {
            return;
        };
        if let Some(value) = value_of(&mut Arc::make_mut(command).operation) {
            let mut padded = value.to_vec();
            padded.push(b' ');
            padded.resize(VALUE_BYTES_MAX + 1 + bytes, b'x');
            *value = Value::new(&padded);
        }
    }

    /// Occasionally turns the operation into an edge case:
    /// - an operation on the root, or a comparison with both conditions;
    /// - a refresh that creates or compares;
    /// - an update to an empty value, which also works on a directory;
    /// - a request that acknowledges its own response;
    /// - a member publishing its attributes under the name `tag`;
    /// - a change to the initial `settings`.
    pub(crate) fn vary(
        &mut self,
        memory: &Memory,
        tag: &str,
        settings: &Settings,
        draw: &mut Draw,
    ) {
        let at_root = draw.one_in(40);
        let command = match self {
            Self::Write(command) => Arc::make_mut(command),
            Self::Read(query) => {
                if at_root {
                    query.path = Path::root();
                }
                return;
            }
            Self::Watch { .. } => return,
        };
        if let Some(ClientRequest::Numbered {
            sequence, acked, ..
        }) = &mut command.client
            && draw.one_in(20)
        {
            *acked = *sequence + draw.below(3);
        }
        if draw.one_in(60) {
            command.operation = Operation::Publish(Publish {
                member: NodeId(1 + draw.below(3)),
                name: tag.to_owned(),
                client_urls: vec![format!("https://{tag}")],
            });
        }
        if draw.one_in(100) {
            let history_events = if draw.percent(50) {
                settings.history_events
            } else {
                draw.between(0, 200)
            };
            let (extra_history_bytes, extra_requests) = (draw.below(10_000), draw.below(3));
            // Leave the default limit alone, so that some runs evict nothing.
            let is_low = settings.request_bytes_max < Settings::default().request_bytes_max;
            let request_bytes_max = if is_low && draw.percent(50) {
                draw.between(100, 3_000)
            } else {
                settings.request_bytes_max
            };
            command.operation = Operation::Configure(Settings {
                history_events,
                history_bytes: settings.history_bytes + extra_history_bytes,
                requests_max: settings.requests_max + extra_requests,
                request_bytes_max,
                ..settings.clone()
            });
        }
        match &mut command.operation {
            Operation::Put(put) => {
                if put.content == Content::Kept && draw.one_in(3) {
                    put.when = if draw.percent(50) {
                        When::Missing
                    } else {
                        When::Matches(memory.compare(&put.path))
                    };
                }
                if let When::Matches(compare) = &mut put.when {
                    memory.add_condition(&put.path, compare, draw);
                }
                if let (When::Exists, Content::Value(value)) = (&put.when, &mut put.content)
                    && draw.one_in(12)
                {
                    *value = Value::default();
                }
                if at_root {
                    put.path = Path::root();
                }
            }
            Operation::Append(append) => {
                if at_root {
                    append.directory = Path::root();
                }
            }
            Operation::Delete(delete) => {
                if let Scope::Matches(compare) = &mut delete.scope {
                    memory.add_condition(&delete.path, compare, draw);
                }
                if at_root {
                    delete.path = Path::root();
                }
            }
            Operation::Configure(_)
            | Operation::Publish(_)
            | Operation::Capacity(_)
            | Operation::Authorize(_)
            | Operation::V3(_)
            | Operation::Guarded { .. } => {}
        }
        if draw.one_in(80) {
            command.operation = Operation::Authorize(edits(tag, draw));
        }
        // Like a server, attach the version of the users and roles. This one may be stale.
        if draw.one_in(4) {
            command.admitted = Some(memory.authorized);
        }
    }

    /// Whether it writes a large value (K8).
    #[must_use]
    pub(crate) fn is_large(&self) -> bool {
        let Self::Write(command) = self else {
            return false;
        };
        let mut operation = command.operation.clone();
        value_of(&mut operation).is_some_and(|value| value.len() > VALUE_BYTES_MAX)
    }
}

fn value_of(operation: &mut Operation) -> Option<&mut Value> {
    match operation {
        Operation::Put(Put {
            content: Content::Value(value),
            ..
        }) => Some(value),
        Operation::Append(append) => append.value.as_mut(),
        Operation::Put(_)
        | Operation::Delete(_)
        | Operation::Configure(_)
        | Operation::Publish(_)
        | Operation::Capacity(_)
        | Operation::Authorize(_)
        | Operation::V3(_)
        | Operation::Guarded { .. } => None,
    }
}

/// What a v2 client remembers of its responses.
#[derive(Clone, Debug, Default)]
pub struct Memory {
    seen: BTreeMap<Path, (Value, V2Index)>,
    /// The paths of its requests, oldest first.
    used: Vec<Path>,
    /// The highest v2 index seen.
    pub revision: V2Index,
    /// The index of the last change to users and roles that the client has seen.
    pub authorized: Index,
    /// The state of the move at that index.
    pub move_state: Option<MoveState>,
}

impl Memory {
    /// Remembers a key.
    pub(crate) fn remember(&mut self, path: &Path, value: &Value, modified: V2Index) {
        self.seen.insert(path.clone(), (value.clone(), modified));
    }

    /// Compares with the value last seen at `path`, or with one that no client writes.
    fn compare(&self, path: &Path) -> Compare {
        let seen = self.seen.get(path);
        Compare {
            value: Some(seen.map_or_else(|| "nobody".into(), |(value, _)| value.clone())),
            modified: None,
        }
    }

    /// Sometimes tests both value and index, to cover the case in which only one holds.
    fn add_condition(&self, path: &Path, compare: &mut Compare, draw: &mut Draw) {
        if let Some((value, modified)) = self.seen.get(path)
            && draw.one_in(3)
        {
            compare.value.get_or_insert_with(|| value.clone());
            compare.modified.get_or_insert(*modified);
        }
    }
}

fn edits(tag: &str, draw: &mut Draw) -> Vec<AuthEdit> {
    let names = |draw: &mut Draw| {
        let is_some = draw.percent(70);
        is_some.then(|| vec![tag.to_owned(); draw.index(3)])
    };
    let edit = |draw: &mut Draw| {
        let name = (*draw.pick(&["a", "b", "root"])).to_owned();
        let exists = draw.percent(80);
        match draw.below(3) {
            0 => AuthEdit::Enabled(exists),
            1 => {
                let (password, roles) = (tag.to_owned(), names(draw));
                AuthEdit::User(name, exists.then_some(User { password, roles }))
            }
            _ => {
                let (read, write) = (names(draw), names(draw));
                AuthEdit::Role(name, exists.then_some(Role { read, write }))
            }
        }
    };
    (0..draw.below(4)).map(|_| edit(draw)).collect()
}

/// Generates the `sequence`-th operation of `client`.
#[must_use]
pub(crate) fn generate(
    mix: &Mix,
    paths: &[Path],
    client: u64,
    sequence: u64,
    memory: &mut Memory,
    id: Option<ClientRequest>,
    draw: &mut Draw,
) -> PlannedRequest {
    let kind = mix.kind(draw);
    let recent = draw.recent(&memory.used);
    let path =
        (recent.filter(|_| draw.percent(mix.repeats))).unwrap_or_else(|| choose(paths, draw));
    memory.used.push(path.clone());
    // Values are unique, so each identifies its write.
    let value = Value::from(format!("{client}.{sequence}").as_str());
    let known = memory.seen.get(&path).cloned().filter(|_| draw.percent(80));
    let query = |path, recursive, consistency| {
        PlannedRequest::Read(Query {
            path,
            recursive,
            consistency,
        })
    };
    let parent = path
        .parent()
        .filter(|parent| !parent.is_root())
        .unwrap_or_else(|| path.clone());
    let compare_value = Compare {
        value: Some(
            known
                .as_ref()
                .map_or_else(|| "nobody".into(), |(value, _)| value.clone()),
        ),
        modified: None,
    };
    let compare_index = Compare {
        value: None,
        modified: Some(known.map_or(V2Index(1 + draw.below(9)), |(_, modified)| modified)),
    };
    let ttl = mix.ttl(draw);
    let optional_ttl = draw.one_in(8).then_some(ttl);
    let operation = match kind {
        Kind::Get => return query(path, false, Consistency::Linearizable),
        Kind::StaleGet => {
            let at_least = if draw.percent(50) {
                memory.revision
            } else {
                V2Index::ZERO
            };
            return query(path, draw.percent(20), Consistency::Local { at_least });
        }
        Kind::List => return query(parent, false, Consistency::Linearizable),
        Kind::ListAll => {
            let from = if draw.percent(50) {
                Path::root()
            } else {
                parent
            };
            return query(from, true, Consistency::Linearizable);
        }
        Kind::WatchOnce | Kind::WatchStream => {
            return watch(path, parent, memory, kind == Kind::WatchOnce, draw);
        }
        Kind::Set => put(path, Content::Value(value), When::Always, optional_ttl),
        Kind::Create => put(path, Content::Value(value), When::Missing, optional_ttl),
        Kind::Update => put(path, Content::Value(value), When::Exists, optional_ttl),
        Kind::SwapValue => put(
            path,
            Content::Value(value),
            When::Matches(compare_value),
            optional_ttl,
        ),
        Kind::SwapIndex => put(
            path,
            Content::Value(value),
            When::Matches(compare_index),
            optional_ttl,
        ),
        Kind::DropMatching => {
            let compare = if draw.percent(50) {
                compare_value
            } else {
                compare_index
            };
            make::delete(path, Scope::Matches(compare))
        }
        Kind::DeleteKey => make::delete(path, Scope::Key),
        Kind::DeleteEmpty => make::delete(path, Scope::EmptyDirectory),
        Kind::DeleteTree => make::delete(parent, Scope::Tree),
        Kind::MakeDirectory => {
            let when = if draw.percent(70) {
                When::Missing
            } else {
                When::Always
            };
            put(path, Content::Directory, when, optional_ttl)
        }
        Kind::Append => {
            let value = draw.percent(90).then_some(value);
            make::append(path, value, optional_ttl)
        }
        Kind::SetTtl => put(path, Content::Value(value), When::Always, Some(ttl)),
        Kind::Refresh => {
            let when = if draw.percent(60) {
                When::Exists
            } else {
                When::Always
            };
            put(path, Content::Kept, when, Some(ttl))
        }
        Kind::DirectoryTtl => {
            let when = if draw.percent(50) {
                When::Missing
            } else {
                When::Exists
            };
            // A directory that loses its TTL leaves its keys to expire by their own.
            let is_lifted = when == When::Exists && draw.one_in(3);
            put(
                parent,
                Content::Directory,
                when,
                (!is_lifted).then_some(ttl),
            )
        }
    };
    PlannedRequest::Write(Arc::new(make::command_with(id, operation)))
}

/// The key for which v2 and v3 clients compete by compare-and-swap, in runs that have both.
pub(super) fn contended_key() -> Path {
    Path::root().child(b"lock")
}

/// Reads [`contended_key`], or swaps the value that was last seen there for `value`.
pub(super) fn contend(
    memory: &Memory,
    value: &str,
    client: Option<ClientRequest>,
    draw: &mut Draw,
) -> PlannedRequest {
    let path = contended_key();
    if draw.percent(50) {
        return PlannedRequest::Read(make::query(path, Consistency::Linearizable));
    }
    let when = When::Matches(memory.compare(&path));
    let operation = put(path, Content::Value(value.into()), when, None);
    PlannedRequest::Write(Arc::new(make::command_with(client, operation)))
}

fn watch(path: Path, parent: Path, memory: &Memory, once: bool, draw: &mut Draw) -> PlannedRequest {
    let recursive = draw.percent(50);
    let path = match draw.below(4) {
        0 => Path::root(),
        1 => parent,
        _ => path,
    };
    let now = memory.revision.0;
    let since = match draw.below(4) {
        0 => None,
        1 => Some(1 + draw.below(now.max(1))),
        2 => Some(now + draw.between(1, 20)),
        _ => Some(now.saturating_sub(draw.below(20)).max(1)),
    };
    PlannedRequest::Watch {
        filter: Filter { path, recursive },
        since: since.map(V2Index),
        once,
    }
}

/// Picks a path with a bias towards the first ones, so that some keys are hot.
pub(super) fn choose(paths: &[Path], draw: &mut Draw) -> Path {
    let end = draw.index(paths.len());
    let skewed = draw.index(end + 1);
    paths[skewed].clone()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::options::Profile;
    use crate::rng::{Purpose, Seed};

    #[test]
    fn keys_collide_and_the_first_ones_are_hot() {
        let mut draw = Seed::new(1).draw(Purpose::Workload, 0, 0);
        let mut mix = Mix::new(Profile::Swarm, Duration::from_secs(1), &mut draw);
        mix.keys = 100;
        let paths = mix.paths(Seed::new(1));
        assert_eq!(paths.len(), 100);
        let hits = (0..1000)
            .filter(|_| choose(&paths, &mut draw) == paths[0])
            .count();
        assert!(hits > 30, "{hits}");
    }
}
