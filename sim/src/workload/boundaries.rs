//! Moves the numbers in a request to integer boundaries, where arithmetic tends to overflow.

use std::sync::Arc;
use std::time::Duration;

use quorate_core::V2Index;
use quorate_core::store::{ClientRequest, Operation, Scope, When};

use super::PlannedRequest;
use crate::rng::Draw;

const NANOS_PER_SECOND: u64 = 1_000_000_000;

pub(super) fn apply(request: &mut PlannedRequest, draw: &mut Draw) {
    let command = match request {
        PlannedRequest::Write(command) => Arc::make_mut(command),
        PlannedRequest::Watch { since, .. } => {
            *since = Some(V2Index(number(draw)));
            return;
        }
        // A read with a huge minimum index would rightly never finish.
        PlannedRequest::Read(_) => return,
    };
    if let Some(ClientRequest::Numbered { acked, .. }) = &mut command.client {
        *acked = number(draw);
    }
    match &mut command.operation {
        Operation::Put(put) => {
            put.ttl = Some(duration(draw));
            if let When::Matches(compare) = &mut put.when {
                compare.modified = Some(V2Index(number(draw)));
            }
        }
        Operation::Append(append) => append.ttl = Some(duration(draw)),
        Operation::Delete(delete) => {
            if let Scope::Matches(compare) = &mut delete.scope {
                compare.modified = Some(V2Index(number(draw)));
            }
        }
        Operation::Configure(settings) => {
            settings.history_events = number(draw);
            settings.history_bytes = number(draw);
            settings.history_age = duration(draw);
            settings.requests_max = number(draw);
        }
        Operation::Publish(_)
        | Operation::Capacity(_)
        | Operation::Authorize(_)
        | Operation::V3(_)
        | Operation::Guarded { .. } => {}
    }
}

/// A number next to a limit of 32- or 64-bit integers, or to one in nanoseconds as seconds.
fn number(draw: &mut Draw) -> u64 {
    let limit = *draw.pick(&[
        1 << 31,
        1 << 32,
        (1 << 63) / NANOS_PER_SECOND,
        u64::MAX / NANOS_PER_SECOND,
        1 << 63,
        u64::MAX,
    ]);
    (limit - 1).saturating_add(draw.below(3))
}

fn duration(draw: &mut Draw) -> Duration {
    match draw.below(4) {
        0 => Duration::from_nanos(number(draw)),
        // Whether the deadline overflows depends on the cluster time.
        1 => Duration::from_nanos(u64::MAX - draw.below(60 * NANOS_PER_SECOND)),
        _ => Duration::from_secs(number(draw)),
    }
}
