//! `/metrics`: the member's registry in the Prometheus text format.

use std::sync::Arc;

use http::StatusCode;
use http::header::HeaderValue;
use quorate_runtime::CONTENT_TYPE;

use crate::http::reply::{self, Reply};
use crate::state::App;

/// Responds to any method with the metrics in Prometheus text format 0.0.4.
pub async fn serve(app: &App) -> Reply {
    // Taking a view refreshes the gauges. If the member has stopped, the last values are served.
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
