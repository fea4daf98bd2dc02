//! `/metrics`: the member's registry in the Prometheus text format.

use std::sync::Arc;

use http::StatusCode;
use http::header::HeaderValue;
use http::request::Parts;
use quorate_runtime::CONTENT_TYPE;

use crate::http::budget::Account;
use crate::http::reply::{self, Failure, Reply};
use crate::state::App;

/// The memory that is set aside for a response before it is encoded.
const RESPONSE_BYTES: usize = 256 << 10;

/// Like [`serve`], if the client has memory for the response.
pub(crate) async fn serve_charged(app: &App, head: &Parts) -> Reply {
    match Account::of(head).map(|account| account.hold(RESPONSE_BYTES)) {
        Some(Err(exhausted)) => Failure::busy(exhausted.to_string()).reply(),
        Some(Ok(())) | None => serve(app).await,
    }
}

/// Responds to any method with the metrics in Prometheus text format 0.0.4.
pub async fn serve(app: &App) -> Reply {
    // Taking a view refreshes the gauges. If the member has stopped, the last values are served.
    let _ = app.node.view().await;
    let process = Arc::clone(&app.process);
    let node = app.node.clone();
    // Process and certificate metrics come from files.
    let text = tokio::task::spawn_blocking(move || {
        process.look();
        let mut text = node.metrics().encode();
        // The client is charged for the length until it has read the response.
        text.shrink_to_fit();
        text
    });
    let Ok(text) = text.await else {
        return reply::empty(StatusCode::INTERNAL_SERVER_ERROR);
    };
    reply::full(StatusCode::OK, HeaderValue::from_static(CONTENT_TYPE), text)
}
