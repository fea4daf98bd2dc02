//! Client side of the member list long poll, shared by the proxy and the gateway.

use std::time::Duration;

use http::{Method, StatusCode};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::client::{Answer, ApiClient, MemberUrls};

/// Longer than the 30 s after which a member reports that nothing changed.
const POLL_TIMEOUT: Duration = Duration::from_secs(35);

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Waits until the cluster's member list differs from `version`, and returns it with its version.
///
/// Polls all of `urls`, because any one member may be partitioned or about to be removed. Never
/// returns without a `version`, which etcd and older releases do not provide.
pub(crate) async fn next_change(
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
pub(crate) async fn get_members(
    client: &ApiClient,
    url: &str,
    rest: &str,
    timeout: Duration,
) -> Result<Answer, String> {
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
        // Each refusal is a line in the member's security log.
        let is_denied = response.is_ok_and(|it| it.status == StatusCode::UNAUTHORIZED);
        sleep(if is_denied { POLL_TIMEOUT } else { RETRY_DELAY }).await;
    }
}
