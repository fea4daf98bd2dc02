//! Checks that the cached views keep no more old keys in memory than their limit allows (B1).

use quorate_core::Index;

use crate::check::hooks::rule::Idle;
use crate::check::{Checks, Verdict, ensure};

/// No run displaces this much, so a higher limit is not worth a measurement.
const REACHABLE_BYTES: u64 = 1 << 20;

#[derive(Clone, Debug, Default)]
pub(in crate::check) struct Views {
    /// The highest limit since the cache was empty. A lower one applies only to later views.
    bytes_max: u64,
    measured_at: Index,
}

pub(in crate::check) fn cached_views_are_bounded(checks: &mut Checks, idle: &Idle<'_>) -> Verdict {
    let (node_index, replica, store) = (idle.node_index, idle.replica, idle.replica.store());
    if !checks.keeps_counters {
        return Ok(());
    }
    let limit = (replica.memory_plan().view_bytes).max(store.live_bytes() / 8);
    let views = &mut checks.machines[node_index].views;
    if replica.holdings().cached_views == 0 {
        views.bytes_max = limit;
        return Ok(());
    }
    views.bytes_max = views.bytes_max.max(limit);
    if views.bytes_max >= REACHABLE_BYTES || views.measured_at == store.applied().index {
        return Ok(());
    }
    views.measured_at = store.applied().index;
    let (bytes, limit) = (replica.measure_cached_views(), views.bytes_max);
    ensure(bytes <= limit, "B1", &[node_index], || {
        format!("the cached views of n{node_index} keep {bytes} bytes; the limit is {limit}")
    })
}
