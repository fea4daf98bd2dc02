//! System rows: replicated state other than keys, stored in the key table under reserved names.
//!
//! Their names are `\0` and a letter. A client's key that starts with `\0` gets a second `\0`,
//! which keeps the two apart and preserves the order of keys.

use alloc::vec::Vec;

use serde::Serialize;

use super::{Changed, KeyRow, Row, RowKey, Value};
use crate::encoding;
use crate::ids::ChangeId;

/// A kind of replicated state that is stored under reserved names in the key table.
///
/// [`RowKey`] and [`Row`] are public, exhaustive enums and cannot gain variants, so a new kind of
/// state gets a variant here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SystemTable {
    /// One row: the cluster format and the membership.
    Cluster,
    /// One row: the v3 revision and its floors.
    Revisions,
    /// The v3 leases, by ID.
    Leases,
    /// The v3 revision at the end of each history slice, by the slice's first index.
    SliceRevisions,
    /// Range permissions, guest access and the token secret.
    Auth,
    /// One row: the latest purge.
    Purge,
    /// The members' capacities, by member ID.
    Capacities,
}

impl SystemTable {
    const ALL: [Self; 7] = [
        Self::Cluster,
        Self::Revisions,
        Self::Leases,
        Self::SliceRevisions,
        Self::Auth,
        Self::Purge,
        Self::Capacities,
    ];

    /// The table to which a name in the key table belongs, and the row's name within that table.
    #[must_use]
    pub(crate) fn of(name: &[u8]) -> Option<(Self, &[u8])> {
        let mut tables = Self::ALL.into_iter();
        tables.find_map(|table| Some((table, name.strip_prefix(table.prefix())?)))
    }

    /// The key of the row called `name` in this table.
    #[must_use]
    pub(crate) fn key(self, name: &[u8]) -> RowKey {
        RowKey::Key([self.prefix(), name].concat().into())
    }

    pub(super) const fn prefix(self) -> &'static [u8] {
        match self {
            Self::Cluster => b"\0cluster",
            Self::Revisions => b"\0v3",
            Self::Leases => b"\0lease",
            Self::SliceRevisions => b"\0slice",
            Self::Auth => b"\0auth",
            Self::Purge => b"\0purge",
            Self::Capacities => b"\0room",
        }
    }
}

pub(super) fn row(content: &impl Serialize) -> Row {
    let mut bytes = Vec::new();
    encoding::put(&mut bytes, content);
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

pub(super) fn escape(name: &Value) -> RowKey {
    match **name {
        [0, ..] => RowKey::Key([&[0], &name[..]].concat().into()),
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
