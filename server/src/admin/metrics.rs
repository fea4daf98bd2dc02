//! `/metrics`: the member's registry in the Prometheus text format.

use std::sync::Arc;

use http::StatusCode;
use http::header::HeaderValue;
use quorate_runtime::CONTENT_TYPE;

use crate::http::reply::{self, Reply};
use crate::state::App;

/// Any method; the text format 0.0.4 of Prometheus.
pub async fn serve(app: &App) -> Reply {
    // The registry shows the member as of its last view; one that is dead has no newer one.
    let _ = app.node.view().await;
    let process = Arc::clone(&app.process);
    let node = app.node.clone();
    // Process and certificate metrics come from files.
    let text = tokio::task::spawn_blocking(move || {
        process.look();
        node.metrics().encode()
    });
    let Ok(text) = text.await else {
        return reply::empty(StatusCode::INTERNAL_SERVER_ERROR);
    };
    reply::full(StatusCode::OK, HeaderValue::from_static(CONTENT_TYPE), text)
}
