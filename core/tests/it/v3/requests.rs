//! Short constructors for v3 requests, and a compact text form of their results.

use quorate_core::store::v3::{
    Compare, Delete, KeyRange, KeyValue, Op, OpResult, Put, Range, Relation, Reply, Request,
    Target, Txn,
};
use quorate_core::store::{Command, Operation};

use crate::fixtures::command;

pub(super) fn v3_command(request: Request) -> Command {
    command(Operation::V3(Box::new(request.into())))
}

/// The keys from `key` up to but excluding `end`. An empty `end` means only `key`.
pub(super) fn keys(key: &str, end: &str) -> KeyRange {
    KeyRange::new(key.as_bytes(), end.as_bytes())
}

pub(super) fn put(key: &str, value: &str) -> Op {
    put_with_lease(key, value, 0)
}

pub(super) fn put_with_lease(key: &str, value: &str, lease: i64) -> Op {
    Op::Put(Put {
        key: key.into(),
        value: value.into(),
        lease,
        ..Put::default()
    })
}

/// Deletes a range of keys, and returns their previous values.
pub(super) fn delete(key: &str, end: &str) -> Op {
    Op::Delete(Delete {
        keys: keys(key, end),
        prev_kv: true,
    })
}

/// Reads all keys at `revision`, where 0 means the current one.
pub(super) fn read_all_at(revision: i64) -> Op {
    Op::Range(Range {
        revision,
        ..KeyRange::all().into()
    })
}

pub(super) fn txn(success: impl IntoIterator<Item = Op>) -> Op {
    Op::Txn(Txn {
        success: success.into_iter().collect(),
        ..Txn::default()
    })
}

/// A transaction that runs `success` if one comparison holds for all of `keys`.
pub(super) fn txn_if(keys: KeyRange, relation: Relation, target: Target, success: Vec<Op>) -> Op {
    Op::Txn(Txn {
        compare: vec![Compare {
            keys,
            relation,
            target,
        }],
        success,
        failure: Vec::new(),
    })
}

/// Formats each key as `key=value@create_revision/mod_revision/version`.
pub(super) fn format_kvs(kvs: &[KeyValue]) -> String {
    let format = |kv: &KeyValue| {
        format!(
            "{}={}@{}/{}/{}",
            kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version
        )
    };
    Vec::from_iter(kvs.iter().map(format)).join(" ")
}

/// Formats the reply to a key-value request.
///
/// | Request | Text |
/// |---|---|
/// | Range | `[keys] of count`, with a `+` after the bracket if the limit left out keys |
/// | Put | `put revision` |
/// | Delete | `delete revision [previous keys]` |
/// | Transaction | `true(results)` or `false(results)`, by the branch taken |
pub(super) fn format_reply(reply: &Reply) -> String {
    let Reply::Kv(result) = reply else {
        panic!("expected a key-value reply: {reply:?}")
    };
    format_result(result)
}

fn format_result(result: &OpResult) -> String {
    match result {
        OpResult::Range {
            kvs, more, count, ..
        } => {
            let more = if *more { "+" } else { "" };
            format!("[{}]{more} of {count}", format_kvs(kvs))
        }
        OpResult::Put { revision, .. } => format!("put {revision}"),
        OpResult::Delete {
            revision, prev_kvs, ..
        } => format!("delete {revision} [{}]", format_kvs(prev_kvs)),
        OpResult::Txn { succeeded, results } => {
            let results: Vec<_> = results.iter().map(format_result).collect();
            format!("{succeeded}({})", results.join(", "))
        }
    }
}
