//! `/metrics` in the Prometheus text format.

use std::sync::Arc;

use bytes::Bytes;
use http::Response;
use http::request::Parts;
use tokio::sync::oneshot;

use super::health::ReadCheck;
use super::own_health::{Audience, OwnSurvey};
use super::reserve;
use crate::http::body::Body;
use crate::http::reply::{Failure, Reply};
use crate::member::Member;
use crate::telemetry::scrape::Scraper;

const RESPONSE_BYTES: usize = 128 << 10;

/// Responds to any method with the metrics in Prometheus text format 0.0.4.
pub(crate) async fn serve(member: &Member, head: &Parts, scraper: &Scraper) -> Reply {
    match scrape_charged(member, head, scraper).await {
        Ok(response) => response.map(Body::Full),
        Err(failure) => failure.reply(),
    }
}

/// Like [`scrape`], but first waits for the memory of the response.
pub(super) async fn scrape_charged(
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
