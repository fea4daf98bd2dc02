//! Constructors for the requests that clients, scenarios and tests send.

use std::time::Duration;

use quorate_core::store::v3::{self, KeyRange, Op};
use quorate_core::store::{
    Append, ClientRequest, Command, Consistency, Content, Delete, Operation, Path, Put, Query,
    Scope, Value, When,
};

pub(crate) fn path(text: &str) -> Path {
    Path::new(text.as_bytes()).expect("a valid path")
}

pub(crate) const fn command(operation: Operation) -> Command {
    command_with(None, operation)
}

pub(crate) const fn command_with(client: Option<ClientRequest>, operation: Operation) -> Command {
    Command {
        client,
        admitted: None,
        operation,
    }
}

pub(crate) const fn query(path: Path, consistency: Consistency) -> Query {
    Query {
        path,
        recursive: false,
        consistency,
    }
}

pub(crate) const fn set(path: Path, value: Value) -> Operation {
    put(path, Content::Value(value), When::Always, None)
}

pub(crate) const fn put(
    path: Path,
    content: Content,
    when: When,
    ttl: Option<Duration>,
) -> Operation {
    Operation::Put(Put {
        path,
        content,
        when,
        ttl,
    })
}

pub(crate) const fn append(
    directory: Path,
    value: Option<Value>,
    ttl: Option<Duration>,
) -> Operation {
    Operation::Append(Append {
        directory,
        value,
        ttl,
    })
}

pub(crate) const fn delete(path: Path, scope: Scope) -> Operation {
    Operation::Delete(Delete { path, scope })
}

pub(crate) fn v3_put(key: Value, value: Value, lease: i64) -> Op {
    Op::Put(v3::Put {
        key,
        value,
        lease,
        ..v3::Put::default()
    })
}

pub(crate) const fn v3_delete(keys: KeyRange) -> Op {
    Op::Delete(v3::Delete {
        keys,
        prev_kv: false,
    })
}
