//! Translates between the v2 HTTP API and the requests and responses that the checker reads.

use quorate_core::store::{
    Action, Append, Audience, Body, ClientRequest, Command, Compare, Consistency, Content, Delete,
    Event, Header, NodeState, Operation, Path, Put, Query, Refusal, Response, Scope, StoreError,
    Tree, Value, When,
};
use quorate_core::{ChangeId, ClusterTime, LogId, NodeId, RequestError, Term, V2Index};
use quorate_sim::check::consistency::linearizability::Invocation;
use serde_json::Value as Json;

/// A request on one key. Keys and values contain no characters that need escaping.
pub(crate) enum Request {
    Get,
    Set,
    Create,
    Swap(String),
    Append,
    Delete,
}

impl Request {
    pub(crate) fn to_http(&self, key: &str, value: &str) -> String {
        match self {
            Self::Get => format!("GET /v2/keys{key}?recursive=true"),
            Self::Set => format!("PUT /v2/keys{key}?value={value}"),
            Self::Create => format!("PUT /v2/keys{key}?value={value}&prevExist=false"),
            Self::Swap(old) => format!("PUT /v2/keys{key}?value={value}&prevValue={old}"),
            Self::Append => format!("POST /v2/keys{key}?value={value}"),
            Self::Delete => format!("DELETE /v2/keys{key}"),
        }
    }

    /// The checker's form. An idempotent write uses its unique `value` as its request ID.
    pub(crate) fn to_checker(&self, key: &str, value: &str, is_idempotent: bool) -> Invocation {
        let path = Path::new(key.as_bytes()).expect("a valid key");
        let put = |path, when| {
            Operation::Put(Put {
                path,
                content: Content::Value(value.into()),
                when,
                ttl: None,
            })
        };
        let operation = match self {
            Self::Get => {
                return Invocation::Read(Query {
                    path,
                    recursive: true,
                    consistency: Consistency::Linearizable,
                });
            }
            Self::Set => put(path, When::Always),
            Self::Create => put(path, When::Missing),
            Self::Swap(old) => {
                let compare = Compare {
                    value: Some(old.as_str().into()),
                    modified: None,
                };
                put(path, When::Matches(compare))
            }
            Self::Append => Operation::Append(Append {
                directory: path,
                value: Some(value.into()),
                ttl: None,
            }),
            Self::Delete => Operation::Delete(Delete {
                path,
                scope: Scope::Key,
            }),
        };
        let client = is_idempotent.then(|| ClientRequest::Opaque(value.into()));
        Invocation::Write(
            Command {
                client,
                admitted: None,
                operation,
            }
            .into(),
        )
    }
}

/// Parses a response body. `None` if it is not a valid response to any [`Request`].
pub(crate) fn parse_response(json: &Json) -> Option<Result<Response, RequestError>> {
    // The checker ignores the header.
    let header = Header {
        member: NodeId(0),
        term: Term::ZERO,
        applied: LogId::ZERO,
        revision: V2Index::ZERO,
        now: ClusterTime::ZERO,
    };
    Some(match json["errorCode"].as_u64() {
        Some(code) => Err(RequestError::Store {
            header,
            error: error(code, json)?,
        }),
        None => Ok(Response {
            header,
            body: body(json)?,
        }),
    })
}

/// Parses v2's errors 100 (key not found), 101 (compare failed) and 105 (key exists).
fn error(code: u64, json: &Json) -> Option<StoreError> {
    let reason = match code {
        100 => Refusal::NotFound(path(&json["cause"])?),
        101 => {
            let cause = json["cause"].as_str()?.trim_matches(['[', ']']);
            let (expected, found) = cause.split_once(" != ")?;
            Refusal::CompareFailed {
                value: Some((expected.into(), found.into())),
                modified: None,
            }
        }
        105 => Refusal::Exists(path(&json["cause"])?),
        _ => return None,
    };
    Some(StoreError {
        reason,
        revision: V2Index(json["index"].as_u64()?),
    })
}

fn body(json: &Json) -> Option<Body> {
    let tree = tree(&json["node"])?;
    let action = match json["action"].as_str()? {
        "get" => return Some(Body::Found(tree)),
        "set" => Action::Set,
        "create" => Action::Create,
        "compareAndSwap" => Action::CompareAndSwap,
        "delete" => Action::Delete,
        _ => return None,
    };
    let event = Event {
        id: tree.node.modified,
        at: ClusterTime::ZERO,
        action,
        audience: Audience::Everyone,
        path: tree.path,
        node: tree.node,
        previous: node(&json["prevNode"]),
    };
    Some(Body::Changed(event.into()))
}

fn tree(json: &Json) -> Option<Tree> {
    let children = json["nodes"].as_array().into_iter().flatten();
    Some(Tree {
        path: path(&json["key"])?,
        node: node(json)?,
        children: children.map(tree).collect::<Option<_>>()?,
    })
}

fn node(json: &Json) -> Option<NodeState> {
    let index = |name: &str| {
        Some(ChangeId {
            revision: V2Index(json[name].as_u64()?),
            sub: 0,
        })
    };
    let value = Value::from(json["value"].as_str().unwrap_or_default());
    Some(NodeState {
        value: (json["dir"] != true).then_some(value),
        created: index("createdIndex")?,
        modified: index("modifiedIndex")?,
        lease: None,
    })
}

fn path(json: &Json) -> Option<Path> {
    Path::new(json.as_str()?.as_bytes())
}
