//! The periodic health check of a member, which feeds the counters' history and the event log.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_health::findings::{Finding, counters};
use quorate_util::task::spawn_blocking;
use tokio::time::timeout;

use super::events::FindingRecorder;
use super::health::ReadCheck;
use super::own_health::{Audience, OwnSurvey};
use crate::member::Member;
use crate::sync::stopping;

/// A finding about a counter outlasts its ten minutes by up to this long.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(20);

/// Samples the counters that the health checks read, and records the findings that appear or clear,
/// until the member stops.
pub(crate) async fn run(member: Arc<Member>) {
    let mut shutdown = pin!(stopping(&member.node));
    let mut recorder = member
        .monitoring
        .health
        .events
        .clone()
        .map(FindingRecorder::new);
    while timeout(SAMPLE_INTERVAL, &mut shutdown).await.is_err() {
        let Ok(mut survey) = OwnSurvey::take(&member, Audience::Anyone, ReadCheck::Skip).await
        else {
            continue;
        };
        survey.hide_rule_names();
        let member = Arc::clone(&member);
        let findings = spawn_blocking(move || take_sample(&member, survey)).await;
        if let (Ok(findings), Some(recorder)) = (findings, &mut recorder) {
            recorder.update(&findings);
        }
    }
}

#[inline(never)] // `benches/instructions.py` finds periodic work by name.
fn take_sample(member: &Member, mut survey: OwnSurvey) -> Vec<Finding> {
    member.process.look_at_process();
    let text = member.node.metrics().encode() + &survey.encode_rules();
    member
        .monitoring
        .health
        .counters
        .push(Instant::now(), counters(&text));
    survey.findings(&text)
}
