//! Maps arbitrary numbers and commands into useful ranges. Most random 64-bit values would only
//! exercise the limit checks.

use std::time::Duration;

use quorate_core::V2Index;
use quorate_core::store::{
    Append, ClientRequest, Command, Compare, Delete, Operation, Put, Scope, Settings, When,
};

/// A number of any magnitude: the top six bits select how many of the low bits are kept.
pub(crate) const fn sized(raw: u64) -> u64 {
    let bits = raw >> 58;
    raw & ((1 << bits) - 1)
}

/// A small number, or in one of 16 cases a large one.
pub(crate) const fn small(raw: u64) -> u64 {
    if raw >> 60 == 0xf { raw } else { raw % 48 }
}

/// A duration of up to about four seconds, or in one of 16 cases a huge one.
pub(crate) fn span(raw: Duration) -> Duration {
    if raw.as_secs() >> 60 == 0xf {
        raw
    } else {
        Duration::from_millis(raw.as_secs() % 4096)
    }
}

/// Moves the command's numbers into the range that a short test reaches.
pub(crate) fn near(command: &mut Command) {
    match &mut command.client {
        Some(ClientRequest::Numbered {
            client,
            sequence,
            acked,
        }) => {
            *client %= 4;
            *sequence = small(*sequence);
            *acked = small(*acked);
        }
        Some(ClientRequest::Passed { since, .. }) => since.0 = small(since.0),
        Some(ClientRequest::Opaque(_)) | None => {}
    }
    match &mut command.operation {
        Operation::Put(Put { when, ttl, .. }) => {
            *ttl = ttl.map(span);
            match when {
                When::Matches(compare) => near_compare(compare),
                When::Always | When::Missing | When::Exists => {}
            }
        }
        Operation::Append(Append { ttl, .. }) => *ttl = ttl.map(span),
        Operation::Delete(Delete { scope, .. }) => match scope {
            Scope::Matches(compare) => near_compare(compare),
            Scope::Key | Scope::EmptyDirectory | Scope::Tree => {}
        },
        Operation::Configure(settings) => near_settings(settings),
        Operation::Publish(publish) => publish.member.0 %= 4,
        Operation::Authorize(_) | Operation::V3(_) | Operation::Guarded { .. } => {}
    }
}

fn near_compare(compare: &mut Compare) {
    compare.modified = compare.modified.map(|index| V2Index(small(index.0)));
}

fn near_settings(settings: &mut Settings) {
    settings.history_age = span(settings.history_age);
    settings.request_age = span(settings.request_age);
    for number in [
        &mut settings.history_bytes,
        &mut settings.history_events,
        &mut settings.slice_bytes,
        &mut settings.requests_max,
        &mut settings.request_bytes_max,
    ] {
        *number = sized(*number);
    }
}
