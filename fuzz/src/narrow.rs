//! Narrows arbitrary numbers and commands into the ranges that a short run reaches. Most random
//! 64-bit values would only exercise the limit checks.

use std::time::Duration;

use quorate_core::V2Index;
use quorate_core::store::{
    Append, ClientRequest, Command, Compare, Delete, Operation, Put, Scope, Settings, When,
};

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
