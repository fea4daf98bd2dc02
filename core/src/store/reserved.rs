//! Rows of the key table that hold other state.
//!
//! Their names are `\0` and a letter. A client's key that starts with `\0` gets a second `\0`,
//! which keeps the two apart and preserves the order of keys.

use alloc::vec::Vec;

use serde::Serialize;

use super::{Changed, KeyRow, Row, RowKey, Value};
use crate::codec;
use crate::ids::ChangeId;

/// The v3 revision and floors.
pub(super) const REVISIONS: &[u8] = b"\0v3";
/// A v3 lease; its ID follows.
pub(super) const LEASE: &[u8] = b"\0lease";
/// The v3 revision at the end of a history slice; the slice's first index follows.
pub(super) const SLICE: &[u8] = b"\0slice";
/// v3 authentication state.
pub(super) const AUTH: &[u8] = b"\0auth";

pub(super) fn key(prefix: &[u8], suffix: &[u8]) -> RowKey {
    RowKey::Key([prefix, suffix].concat().into())
}

pub(super) fn row(content: &impl Serialize) -> Row {
    let mut bytes = Vec::new();
    codec::put(&mut bytes, content);
    encoded_row(bytes.into())
}

pub(super) const fn encoded_row(value: Value) -> Row {
    Row::Key(KeyRow {
        changed: Changed::new(ChangeId::ZERO, ChangeId::ZERO),
        version: 1,
        lease: None,
        value,
    })
}

/// The row name of a client's key.
pub(super) fn escape(name: &Value) -> RowKey {
    match **name {
        [0, ..] => key(&[0], name),
        _ => RowKey::Key(name.clone()),
    }
}

/// The client's key that a row name stands for; `None` if the name is reserved.
pub(super) fn unescape(name: &Value) -> Option<Value> {
    match **name {
        [0, 0, ..] => Some(Value::new(&name[1..])),
        [] | [0, ..] => None,
        _ => Some(name.clone()),
    }
}
