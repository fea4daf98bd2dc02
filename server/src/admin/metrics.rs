//! `/metrics`: the member's registry in the Prometheus text format.

use std::sync::Arc;

use http::request::Parts;

use crate::admission::{Account, ChargeKind};
use crate::http::body::Body;
use crate::http::reply::{Failure, Reply};
use crate::state::App;
use crate::telemetry::scrape::Scraper;

/// The memory that is set aside for a response before it is encoded.
const RESPONSE_BYTES: usize = 128 << 10;

/// Like [`serve`], once the client has memory for the response.
pub(crate) async fn serve_charged(app: &App, head: &Parts, scraper: &Scraper) -> Reply {
    let _charge = match Account::of(head) {
        Some(account) => match account.reserve(ChargeKind::Brief, RESPONSE_BYTES).await {
            Ok(charge) => Some(charge),
            Err(refused) => return Failure::busy(refused.to_string()).reply(),
        },
        None => None,
    };
    scrape(app, scraper).await
}

/// Responds to any method with the metrics in Prometheus text format 0.0.4.
pub async fn serve(app: &App) -> Reply {
    scrape(app, &app.process.scraper).await
}

async fn scrape(app: &App, scraper: &Scraper) -> Reply {
    // Taking a view refreshes the gauges. If the member has stopped, the last values are served.
    let refresh = async { drop(app.node.view().await) };
    let (process, node) = (Arc::clone(&app.process), app.node.clone());
    let encode = move || {
        process.look();
        node.metrics().encode()
    };
    scraper.scrape(refresh, encode).await.map(Body::Full)
}
