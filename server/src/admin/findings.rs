//! `GET /admin/health`: the findings about this member, or about all members.

use http::Method;
use http::request::Parts;

use super::cluster_health;
use super::collect::{self, Reader};
use super::health::ReadCheck;
use super::metrics::scrape_charged;
use super::own_health::{Audience, OwnSurvey};
use crate::http::query::has_parameter;
use crate::http::reply::{self, Failure, Reply};
use crate::member::Member;

/// With `details=true`, the request needs the root role and the response reveals more.
pub(crate) async fn serve(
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
