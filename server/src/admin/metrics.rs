//! `/metrics` in the Prometheus text format, and `/admin/health`, whose checks read those metrics.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::request::Parts;
use http::{Method, Response};
use prometheus_client::registry::Registry;
use quorate_runtime::{Node, encode_metrics};
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::collect::{self, Reader};
use super::findings::counters;
use super::health::ReadCheck;
use super::own_health::{Audience, OwnSurvey};
use super::{cluster_health, limits, reserve};
use crate::admission::rules;
use crate::http::body::Body;
use crate::http::reply::{self, Failure, Reply};
use crate::state::App;
use crate::sync::stopping;
use crate::telemetry::scrape::Scraper;
use crate::usage::RuleUse;

const RESPONSE_BYTES: usize = 128 << 10;

/// A finding about a counter outlasts its ten minutes by up to this long.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(20);

pub(crate) async fn serve_charged(app: &App, head: &Parts, scraper: &Scraper) -> Reply {
    match scrape_charged(app, head, scraper).await {
        Ok(response) => response.map(Body::Full),
        Err(failure) => failure.reply(),
    }
}

/// Responds to any method with the metrics in Prometheus text format 0.0.4.
pub async fn serve(app: &App) -> Reply {
    scrape(app, &app.process.scraper).await.map(Body::Full)
}

/// `GET /admin/health`. With `details=true`, it needs the root role and reveals more.
pub(crate) async fn findings(app: &App, head: &Parts, serves_v2: bool) -> Result<Reply, Failure> {
    if head.method != Method::GET {
        return Ok(reply::not_allowed("GET"));
    }
    let mut parameters = head.uri.query().unwrap_or_default().split('&');
    let root = if parameters.any(|parameter| parameter == "details=true") {
        Some(Reader::new(None, app.admit_root(head).await?.auth()))
    } else {
        None
    };
    if collect::is_wanted(head)? {
        return cluster_health::serve(app, root).await;
    }
    let audience = root.map_or(Audience::Anyone, |_| Audience::Root { serves_v2 });
    let survey = OwnSurvey::take(app, audience, ReadCheck::Run).await;
    let survey = survey.map_err(|error| Failure::busy(error.to_string()))?;
    let metrics = scrape_charged(app, head, &app.process.scraper).await?;
    Ok(survey.reply(&String::from_utf8_lossy(metrics.body())))
}

/// Samples the counters that the health checks read, until the member stops.
pub(crate) async fn sample(app: Arc<App>) {
    let mut shutdown = pin!(stopping(&app.node));
    while timeout(SAMPLE_INTERVAL, &mut shutdown).await.is_err() {
        let node = app.node.clone();
        let mut rules = rules::report(&node, &node.auth(), |_| true).await;
        rules.iter_mut().for_each(RuleUse::hide_name);
        if let Ok(text) = spawn_blocking(move || read_counters(&node, &rules)).await {
            app.process.health.counters.push(Instant::now(), text);
        }
    }
}

#[inline(never)] // `benches/instructions.py` finds periodic work by name.
fn read_counters(node: &Node, rules: &[RuleUse]) -> String {
    let mut registry = Registry::default();
    limits::register_metrics(&mut registry, rules);
    counters(&(node.metrics().encode() + &encode_metrics(&registry)))
}

async fn scrape_charged(
    app: &App,
    head: &Parts,
    scraper: &Scraper,
) -> Result<Response<Bytes>, Failure> {
    let _charge = reserve(head, RESPONSE_BYTES).await?;
    Ok(scrape(app, scraper).await)
}

pub(super) async fn scrape(app: &App, scraper: &Scraper) -> Response<Bytes> {
    // The survey refreshes the gauges. If the member has stopped, the last values are served.
    let (sender, mut survey) = oneshot::channel();
    let refresh = async {
        let taken = Box::pin(OwnSurvey::take(app, Audience::Anyone, ReadCheck::Skip)).await;
        let _ = sender.send(taken);
    };
    let (process, node) = (Arc::clone(&app.process), app.node.clone());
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
