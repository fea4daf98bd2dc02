//! Warns when `--history-bytes` keeps less history than Kubernetes needs.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use quorate_util::LogThrottle;
use tokio::time::sleep;
use tracing::warn;

use super::api::Api;

/// kube-apiserver expects a revision to stay readable for two five-minute compaction rounds.
const EXPECTED_AGE: Duration = Duration::from_secs(600);

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

pub(super) async fn run(api: &Api) {
    let throttle: LogThrottle = LogThrottle::new(1, EXPECTED_AGE);
    // The store's v2 index at recent times, oldest first.
    let mut samples = VecDeque::<(Instant, u64)>::new();
    while let Ok(view) = api.member.node.view().await {
        let now = Instant::now();
        let settings = &view.settings;
        samples.retain(|&(time, _)| now - time < EXPECTED_AGE.min(settings.history_age));
        // History reaches back less far than the age of the newest sample after which some change
        // has already left it. `view.oldest` is the oldest retained index.
        let dropped = samples.iter().rfind(|(_, it)| it + 1 < view.oldest.0);
        // Warn only if the size limit is the likely cause, and the cluster has v3 clients.
        if let Some(&(time, _)) = dropped
            && view.history_bytes > settings.history_bytes / 2
            && api.has_served_kv.load(Ordering::Relaxed)
            && throttle.admit(now).is_some()
        {
            warn!(
                history_bytes = settings.history_bytes,
                seconds = (now - time).as_secs(),
                "history covers less than 10 minutes, so v3 watches and paged lists may fail as \
                 compacted; raise --history-bytes"
            );
        }
        samples.push_back((now, view.status.revision.0));
        sleep(SAMPLE_INTERVAL).await;
    }
}
