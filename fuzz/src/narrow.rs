//! Narrows arbitrary numbers and commands into the ranges that a short run reaches. Most random
//! 64-bit values would only exercise the limit checks.

use std::time::Duration;

use quorate_core::V2Index;
use quorate_core::store::v3::{self, KeyRange, Op, Request};
use quorate_core::store::{
    Append, ClientRequest, Command, Compare, Delete, Operation, Put, Scope, Settings, Value, When,
};

/// The IDs of v3 leases lie between this number and its negative.
const LEASES: i64 = 3;

/// Whether `raw` is among the one in 16 values that are left huge, to exercise the limit checks.
pub(crate) const fn stays_huge(raw: u64) -> bool {
    raw >> 60 == 0xf
}

/// A number below `bound`, unless `raw` [stays huge](stays_huge).
pub(crate) const fn below(raw: u64, bound: u64) -> u64 {
    if stays_huge(raw) { raw } else { raw % bound }
}

/// An index or a sequence number that a short run can reach, unless `raw` stays huge.
pub(crate) const fn small_number(raw: u64) -> u64 {
    below(raw, 48)
}

/// A number of any magnitude: the top six bits select how many of the low bits are kept.
const fn any_magnitude(raw: u64) -> u64 {
    let bits = raw >> 58;
    raw & ((1 << bits) - 1)
}

/// A duration of up to about four seconds, unless `raw` stays huge.
fn short_duration(raw: Duration) -> Duration {
    if stays_huge(raw.as_secs()) {
        raw
    } else {
        Duration::from_millis(raw.as_secs() % 4096)
    }
}

pub(crate) fn narrow_command(command: &mut Command) {
    match &mut command.client {
        Some(ClientRequest::Numbered {
            client,
            sequence,
            acked,
        }) => {
            *client %= 4;
            *sequence = small_number(*sequence);
            *acked = small_number(*acked);
        }
        Some(ClientRequest::Passed { since, .. }) => since.0 = small_number(since.0),
        Some(ClientRequest::Opaque(_)) | None => {}
    }
    match &mut command.operation {
        Operation::Put(Put { when, ttl, .. }) => {
            *ttl = ttl.map(short_duration);
            match when {
                When::Matches(compare) => narrow_compare(compare),
                When::Always | When::Missing | When::Exists => {}
            }
        }
        Operation::Append(Append { ttl, .. }) => *ttl = ttl.map(short_duration),
        Operation::Delete(Delete { scope, .. }) => match scope {
            Scope::Matches(compare) => narrow_compare(compare),
            Scope::Key | Scope::EmptyDirectory | Scope::Tree => {}
        },
        Operation::Configure(settings) => narrow_settings(settings),
        Operation::Publish(publish) => publish.member.0 %= 4,
        Operation::Capacity(capacity) => capacity.member.0 %= 4,
        Operation::Authorize(_) | Operation::V3(_) | Operation::Guarded { .. } => {}
    }
}

fn narrow_compare(compare: &mut Compare) {
    compare.modified = compare.modified.map(|index| V2Index(small_number(index.0)));
}

fn narrow_settings(settings: &mut Settings) {
    settings.history_age = short_duration(settings.history_age);
    settings.request_age = short_duration(settings.request_age);
    for number in [
        &mut settings.history_bytes,
        &mut settings.history_events,
        &mut settings.slice_bytes,
        &mut settings.requests_max,
        &mut settings.request_bytes_max,
    ] {
        *number = any_magnitude(*number);
    }
}

/// A revision that a short run can reach, unless `raw` stays huge, which makes it negative.
pub(crate) const fn small_revision(raw: i64) -> i64 {
    small_number(raw.cast_unsigned()).cast_signed()
}

/// Makes a v3 request refer to few keys, leases and revisions.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "the other requests work with any value"
)]
pub(crate) fn narrow_request(request: &mut Request) {
    match request {
        Request::Kv(op) => narrow_op(op),
        Request::Compact(revision) | Request::HashKv(revision) | Request::Purge(revision) => {
            *revision = small_revision(*revision);
        }
        Request::Grant { id, ttl } => (*id, *ttl) = (*id % LEASES, *ttl % 8),
        Request::Revoke(id) | Request::KeepAlive(id) | Request::TimeToLive { id, .. } => {
            *id %= LEASES;
        }
        Request::Renew(ids) => ids.iter_mut().for_each(|id| *id %= LEASES),
        _ => {}
    }
}

fn narrow_op(op: &mut Op) {
    match op {
        Op::Range(range) => {
            narrow_keys(&mut range.keys);
            (range.revision, range.limit) = (small_revision(range.revision), range.limit % 4);
        }
        Op::Put(v3::Put { key, lease, .. }) => (*key, *lease) = (short_key(key), *lease % LEASES),
        Op::Delete(delete) => narrow_keys(&mut delete.keys),
        Op::Txn(txn) => {
            for compare in &mut txn.compare {
                narrow_keys(&mut compare.keys);
            }
            let branches = txn.success.iter_mut().chain(&mut txn.failure);
            branches.for_each(narrow_op);
        }
    }
}

pub(crate) fn narrow_keys(keys: &mut KeyRange) {
    (keys.key, keys.end) = (short_key(&keys.key), short_key(&keys.end));
}

/// A key from the alphabet of v2's fuzzed paths, so that both APIs meet. `\0` ends a range.
fn short_key(raw: &[u8]) -> Value {
    let letters = raw.iter().take(4).map(|it| b"/ab\0"[usize::from(it % 4)]);
    Value::new(&Vec::from_iter(letters))
}
