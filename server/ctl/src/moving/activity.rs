//! Reads what a cluster's clients are doing, from the metrics of its members and its v2 API.

use futures_util::future::join_all;
use http::StatusCode;
use quorate_health::findings::{label, series};
use serde_json::Value;

use crate::client::{Client, Request, Response};
use crate::error::{Error, Result};
use crate::follower::name_keys;
use crate::options::Options;

pub(super) struct Activity(Client);

impl Activity {
    pub(super) async fn new(options: &Options) -> Result<Self> {
        let options = Options {
            pin: None,
            ..options.clone()
        };
        Client::new(&options).await.map(Self)
    }

    /// The text of each endpoint's metrics.
    pub(super) async fn scrape(&self) -> Vec<(&str, Result<String>)> {
        let urls = self.0.seeds().iter().map(String::as_str);
        join_all(urls.map(async |url| (url, self.metrics(url).await))).await
    }

    pub(super) async fn get(&self, url: &str, path: &str) -> Result<Response> {
        self.0.send_to(url, request(path)).await
    }

    /// Names some of the v2 keys that are not v3 keys too, if there are any. A listing leaves out
    /// hidden keys.
    pub(super) async fn v2_keys(&self) -> Result<Option<String>> {
        let response = self.0.send(request("/v2/keys/")).await?;
        let has_one_keyspace = quorate_client::http1::is_quorate(&response.headers);
        if response.status == StatusCode::NOT_FOUND || has_one_keyspace {
            return Ok(None);
        }
        let listing: Value = response.json()?;
        let nodes = listing["node"]["nodes"].as_array().into_iter().flatten();
        Ok(name_keys(nodes.filter_map(|node| node["key"].as_str())))
    }

    pub(super) async fn metrics(&self, url: &str) -> Result<String> {
        let response = self.get(url, "/metrics").await?;
        let text = String::from_utf8_lossy(&response.body).into_owned();
        if !text.contains("grpc_server_started_total") {
            let status = response.status;
            return Err(Error::new(format!("/metrics counts no calls ({status})")));
        }
        Ok(text)
    }
}

/// Concurrent requests can leave a connection in a pool that has never sent a byte, and etcd 3.5
/// does not finish its shutdown while it has such a one.
fn request(path: &str) -> Request {
    let mut request = Request::get(path);
    request.closes = true;
    request
}

/// The calls of a method that a member has started.
pub(super) fn started_calls(metrics: &str, method: &str) -> u64 {
    count_calls(metrics, "grpc_server_started_total", method)
}

/// The calls of a method that are in progress at a member.
pub(super) fn open_calls(metrics: &str, method: &str) -> u64 {
    let handled = count_calls(metrics, "grpc_server_handled_total", method);
    started_calls(metrics, method).saturating_sub(handled)
}

fn count_calls(metrics: &str, name: &str, method: &str) -> u64 {
    // The health service has a method `Watch` too.
    let is_selected = |labels: &str| {
        label(labels, "grpc_method") == method
            && !label(labels, "grpc_service").starts_with("grpc.")
    };
    let selected = series(metrics, name).filter(|(labels, _)| is_selected(labels));
    selected.map(|(_, count)| count).sum()
}
