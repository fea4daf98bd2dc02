//! Client side of the member list long poll, shared by the proxy and the gateway.

use std::time::Duration;

use http::Method;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::client::{ApiClient, MemberUrls};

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
            let url = format!(
                "{}/v2/members/changes?after={version}",
                url.trim_end_matches('/')
            );
            polls.spawn(poll(client.clone(), url));
        }
    }
    match polls.join_next().await {
        Some(Ok(change)) => change,
        Some(Err(_)) | None => std::future::pending().await,
    }
}

async fn poll(client: ApiClient, url: String) -> (MemberUrls, String) {
    loop {
        if let Ok(response) = client.ask(Method::GET, &url, "", POLL_TIMEOUT).await
            && let Some(version) = response.body["version"].as_str()
        {
            let urls = MemberUrls::read(&response.body);
            if !urls.clients.is_empty() {
                return (urls, version.to_owned());
            }
        }
        sleep(RETRY_DELAY).await;
    }
}
