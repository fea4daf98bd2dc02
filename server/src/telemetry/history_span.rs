//! Notices that writes push changes out of history within seconds.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use quorate_runtime::View;

use crate::sync::lock;

/// With less history, a watch may not survive its client's reconnect.
const SPAN_MIN: Duration = Duration::from_secs(60);

/// Samples of the v2 index within the last [`SPAN_MIN`], oldest first.
#[derive(Debug, Default)]
pub(crate) struct HistorySpan(Mutex<VecDeque<(Instant, u64)>>);

impl HistorySpan {
    pub(crate) fn sample(&self, now: Instant, view: &View) {
        let mut samples = lock(&self.0);
        samples.push_back((now, view.status.revision.0));
        // Only the leader measures, because a follower that catches up applies hours in seconds.
        let is_leader = view.status.leader == Some(view.status.id);
        samples.retain(|&(at, _)| is_leader && now - at < SPAN_MIN);
    }

    /// An upper bound for how long history keeps a change, if that is short.
    pub(crate) fn if_short(&self, now: Instant, view: &View) -> Option<Duration> {
        let samples = lock(&self.0);
        // The change that followed this sample is already gone.
        let outrun = samples
            .iter()
            .rfind(|(_, index)| index.saturating_add(1) < view.oldest.0);
        let limit = view.settings.history_age;
        let span = outrun.map_or(limit, |&(at, _)| limit.min(now - at));
        (span < SPAN_MIN).then_some(span)
    }
}
