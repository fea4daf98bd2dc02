//! Reads the member list and waits for its changes, for the proxy and the gateway.

use std::time::Duration;

use http::{Method, StatusCode};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::api_client::{ApiClient, ApiResponse};

/// Longer than the 30 s after which a member reports that nothing changed.
const POLL_TIMEOUT: Duration = Duration::from_secs(35);

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The member URLs in a response from `/v2/members` or a peer's `/members`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberUrls {
    /// The peer URLs of all members.
    #[serde(rename = "PeerURLs")]
    pub peers: Vec<String>,
    /// Their client URLs.
    #[serde(rename = "ClientURLs")]
    pub clients: Vec<String>,
}

impl MemberUrls {
    /// Collects the URLs from a JSON member list. Missing or malformed fields are skipped.
    pub fn read(body: &Value) -> Self {
        let urls = |kind: &str| {
            let urls = members(body).flat_map(|member| member[kind].as_array());
            let urls = urls.flatten().filter_map(Value::as_str);
            urls.map(str::to_owned).collect()
        };
        Self {
            peers: urls("peerURLs"),
            clients: urls("clientURLs"),
        }
    }

    /// Whether every member in the response has published its client URLs.
    pub fn all_have_client_urls(body: &Value) -> bool {
        members(body).all(|member| member["clientURLs"].get(0).is_some())
    }
}

fn members(body: &Value) -> impl Iterator<Item = &Value> {
    let members = body.as_array().or_else(|| body["members"].as_array());
    members.into_iter().flatten()
}

/// Waits until the cluster's member list differs from `version`, and returns it with its version.
///
/// Polls all of `urls`, because any one member may be partitioned or about to be removed. Never
/// returns without a `version`, which etcd and older releases do not provide.
pub async fn next_change(
    client: &ApiClient,
    urls: &[String],
    version: Option<&str>,
) -> (MemberUrls, String) {
    let mut polls = JoinSet::new();
    if let Some(version) = version {
        for url in urls {
            polls.spawn(poll(
                client.clone(),
                url.clone(),
                format!("/changes?after={version}"),
            ));
        }
    }
    match polls.join_next().await {
        Some(Ok(change)) => change,
        Some(Err(_)) | None => std::future::pending().await,
    }
}

/// Requests `/v2/members` followed by `rest`, or its alias on a member with `--enable-v2=false`.
pub async fn get_members(
    client: &ApiClient,
    url: &str,
    rest: &str,
    timeout: Duration,
) -> Result<ApiResponse, String> {
    let [v2, alias] =
        ["v2", "admin"].map(|api| format!("{}/{api}/members{rest}", url.trim_end_matches('/')));
    let response = client.ask(Method::GET, &v2, "", timeout).await?;
    if response.status != StatusCode::NOT_FOUND {
        return Ok(response);
    }
    client.ask(Method::GET, &alias, "", timeout).await
}

async fn poll(client: ApiClient, url: String, rest: String) -> (MemberUrls, String) {
    loop {
        let response = get_members(&client, &url, &rest, POLL_TIMEOUT).await;
        if let Ok(response) = &response
            && let Some(version) = response.body["version"].as_str()
        {
            let urls = MemberUrls::read(&response.body);
            if !urls.clients.is_empty() {
                return (urls, version.to_owned());
            }
        }
        // Retry a denied request rarely, because each one adds a line to the member's security log.
        let is_denied = response.is_ok_and(|it| it.status == StatusCode::UNAUTHORIZED);
        sleep(if is_denied { POLL_TIMEOUT } else { RETRY_DELAY }).await;
    }
}
