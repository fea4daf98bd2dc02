//! `/metrics` in the Prometheus text format, and `/admin/health`, whose checks read those metrics.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::request::Parts;
use http::{Method, Response};
use quorate_util::task::spawn_blocking;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::collect::{self, Reader};
use super::events::FindingRecorder;
use super::health::ReadCheck;
use super::own_health::{Audience, OwnSurvey};
use super::{cluster_health, reserve};
use crate::http::body::Body;
use crate::http::query::has_parameter;
use crate::http::reply::{self, Failure, Reply};
use crate::member::Member;
use crate::sync::stopping;
use crate::telemetry::scrape::Scraper;
use quorate_health::findings::{Finding, counters};

const RESPONSE_BYTES: usize = 128 << 10;

/// A finding about a counter outlasts its ten minutes by up to this long.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(20);

/// Responds to any method with the metrics in Prometheus text format 0.0.4.
pub(crate) async fn serve_charged(member: &Member, head: &Parts, scraper: &Scraper) -> Reply {
    match scrape_charged(member, head, scraper).await {
        Ok(response) => response.map(Body::Full),
        Err(failure) => failure.reply(),
    }
}

/// `GET /admin/health`. With `details=true`, it needs the root role and reveals more.
pub(crate) async fn findings(
    member: &Member,
    head: &Parts,
    serves_v2: bool,
) -> Result<Reply, Failure> {
    if head.method != Method::GET {
        return Ok(reply::not_allowed("GET"));
    }
    let root = if has_parameter(head.uri.query(), "details", "true") {
        Some(Reader::new(None, member.admit_root(head).await?.auth()))
    } else {
        None
    };
    if collect::is_wanted(head)? {
        return cluster_health::serve(member, root).await;
    }
    let audience = root.map_or(Audience::Anyone, |_| Audience::Root { serves_v2 });
    let survey = OwnSurvey::take(member, audience, ReadCheck::Run).await;
    let survey = survey.map_err(|error| Failure::busy(error.to_string()))?;
    let metrics = scrape_charged(member, head, &member.process.scraper).await?;
    Ok(survey.reply(&String::from_utf8_lossy(metrics.body())))
}

/// Samples the counters that the health checks read, and records the findings that appear or clear,
/// until the member stops.
pub(crate) async fn sample(member: Arc<Member>) {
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

async fn scrape_charged(
    member: &Member,
    head: &Parts,
    scraper: &Scraper,
) -> Result<Response<Bytes>, Failure> {
    let _charge = reserve(head, RESPONSE_BYTES).await?;
    Ok(scrape(member, scraper).await)
}

pub(super) async fn scrape(member: &Member, scraper: &Scraper) -> Response<Bytes> {
    // The survey refreshes the gauges. If the member has stopped, the last values are served.
    let (sender, mut survey) = oneshot::channel();
    let refresh = async {
        let taken = Box::pin(OwnSurvey::take(member, Audience::Anyone, ReadCheck::Skip)).await;
        let _ = sender.send(taken);
    };
    let (process, node) = (Arc::clone(&member.process), member.node.clone());
    let encode = move || {
        process.look_at_process();
        let mut text = node.metrics().encode();
        if let Ok(Ok(survey)) = survey.try_recv() {
            text += &survey.encode(&text);
        }
        text
    };
    scraper.scrape(refresh, encode).await
}
