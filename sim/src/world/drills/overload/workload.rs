//! The requests that overload a cluster: a stream of writes, and large operations.

use quorate_core::Duration;
use quorate_core::store::v3::{self, KeyRange, Op, Request, Txn};
use quorate_core::store::{Command, Content, Operation, Scope, Value, When};

use crate::make::{self, command};
use crate::rng::Draw;
use crate::world::drills::requests::{compare, put, restrict_user};

/// The approximate size in the log of one change in a write. Limits and bounds are multiples of it.
pub(super) const CHANGE_BYTES: usize = 300;
const PADDING: [u8; 190] = [b'x'; 190];

/// The last of the leases of `setup`. The restricted user may renew all but this one.
pub(super) const PRIVATE_LEASE: i64 = 4;

pub(super) const fn ttl_of(lease: i64) -> i64 {
    600 + lease
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Write {
    Puts,
    Directories,
    DeepKeys,
    ShortTtl,
    /// Deletes missing keys, which a throttled leader still accepts.
    Deletes,
}

impl Write {
    pub(super) const ALL: [Self; 8] = [
        Self::Puts,
        Self::Puts,
        Self::Puts,
        Self::Directories,
        Self::DeepKeys,
        Self::ShortTtl,
        Self::Deletes,
        Self::Deletes,
    ];

    /// Write number `id`, with up to `changes` changes.
    pub(super) fn command(self, id: u64, changes: usize, draw: &mut Draw) -> Command {
        let directory = format!("/w/{}", draw.below(2));
        match self {
            Self::Directories | Self::DeepKeys if draw.one_in(3) => remove(&directory),
            Self::Puts | Self::Directories => puts(&directory, 0..changes, 0),
            Self::DeepKeys => puts(&format!("{directory}/{id}/a/b/c/d/e/f"), 0..1, 0),
            Self::ShortTtl => {
                let value = Content::Value(Value::new(&PADDING));
                with_ttl(&format!("/t/{id}"), value, When::Always)
            }
            Self::Deletes => txn(vec![make::v3_delete(KeyRange::new(&PADDING, b"")); changes]),
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Large {
    RemoveDirectory,
    ExpireDirectory,
    DeleteRange,
    RevokeLease,
    ExpireLease,
    CompareRange,
    ReadPastAndWrite,
    Import,
    Purge,
}

impl Large {
    pub(super) const ALL: [Self; 11] = [
        Self::RemoveDirectory,
        Self::RemoveDirectory,
        Self::RemoveDirectory,
        Self::ExpireDirectory,
        Self::DeleteRange,
        Self::RevokeLease,
        Self::ExpireLease,
        Self::CompareRange,
        Self::ReadPastAndWrite,
        Self::Import,
        Self::Purge,
    ];

    /// The commands that grant the lease `id`, and put `10 * tens` keys with it under `/{id}`.
    pub(super) fn prepare(self, id: i64, tens: usize) -> impl Iterator<Item = Command> {
        let ttl = if matches!(self, Self::ExpireLease) {
            1
        } else {
            600
        };
        let fill = (0..tens).map(move |n| puts(&format!("/{id}"), 10 * n..10 * (n + 1), id));
        [call(Request::Grant { id, ttl })].into_iter().chain(fill)
    }

    pub(super) fn command(self, id: i64, revision: i64) -> Option<Command> {
        let directory = format!("/{id}");
        let (first, end) = (format!("{directory}/"), format!("{directory}0"));
        let keys = KeyRange::new(first.as_bytes(), end.as_bytes());
        let nothing = make::v3_delete(KeyRange::new(b"/missing", b""));
        Some(match self {
            Self::RemoveDirectory => remove(&directory),
            Self::ExpireDirectory => with_ttl(&directory, Content::Directory, When::Exists),
            Self::DeleteRange => txn(vec![make::v3_delete(keys)]),
            Self::RevokeLease => call(Request::Revoke(id)),
            // The lease expires by itself.
            Self::ExpireLease => return None,
            Self::CompareRange => call(compare(keys, 6)),
            Self::ReadPastAndWrite => {
                let range = v3::Range {
                    revision,
                    ..keys.into()
                };
                txn(vec![Op::Range(range), nothing])
            }
            Self::Import => {
                let kvs = (0..20)
                    .map(|n| v3::KeyValue {
                        key: format!("{first}{n}").as_str().into(),
                        create_revision: 1,
                        mod_revision: 1,
                        version: 1,
                        ..v3::KeyValue::default()
                    })
                    .collect();
                call(Request::Import { revision, kvs })
            }
            Self::Purge => call(Request::Purge(revision)),
        })
    }
}

pub(super) fn setup() -> Vec<Command> {
    let grants = (1..=PRIVATE_LEASE).map(|id| Request::Grant {
        id,
        ttl: ttl_of(id),
    });
    grants
        .chain([put("/private", PRIVATE_LEASE)])
        .map(call)
        .chain([command(restrict_user())])
        .collect()
}

fn call(request: Request) -> Command {
    command(Operation::V3(Box::new(request.into())))
}

fn txn(success: Vec<Op>) -> Command {
    call(Request::Kv(Op::Txn(Txn {
        success,
        ..Txn::default()
    })))
}

fn puts(directory: &str, numbers: std::ops::Range<usize>, lease: i64) -> Command {
    let value = Value::new(&PADDING);
    let puts = numbers.map(|n| {
        let key = format!("{directory}/{n}");
        make::v3_put(key.as_str().into(), value.clone(), lease)
    });
    txn(puts.collect())
}

fn remove(directory: &str) -> Command {
    command(make::delete(make::path(directory), Scope::Tree))
}

fn with_ttl(key: &str, content: Content, when: When) -> Command {
    let ttl = Some(Duration::from_millis(20));
    command(make::put(make::path(key), content, when, ttl))
}
