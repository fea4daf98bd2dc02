//! `cluster-health`: requests `/health` from every member, and prints the results as etcdctl does.

use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::client::{Client, Member, Request};
use crate::error::{Error, Result, exit};
use crate::options::Options;
use crate::signals;

const INTERVAL: Duration = Duration::from_secs(10);

#[derive(Args)]
pub(crate) struct ClusterHealth {
    /// Repeat the check every 10 seconds until interrupted
    #[arg(long, short)]
    forever: bool,
}

impl ClusterHealth {
    pub(crate) async fn run(self, options: &Options) -> Result<()> {
        let client = Client::new(options).await?;
        let mut members = client.members().await.inspect_err(|_| {
            let text = "cluster may be unhealthy: failed to list members";
            options.print(text, &json!({ "cluster": "unknown" }));
        })?;
        if !self.forever {
            let is_healthy = report(&client, &members, options).await;
            if !is_healthy {
                return Err(Error::silent(exit::UNHEALTHY));
            }
            return Ok(());
        }
        let repeat = async {
            loop {
                report(&client, &members, options).await;
                sleep(INTERVAL).await;
                if let Ok(current) = client.members().await {
                    members = current;
                }
            }
        };
        let mut interrupts = signals::interrupts()?;
        tokio::select! {
            result = repeat => result,
            _ = interrupts.recv() => Ok(()),
        }
    }
}

async fn report(client: &Client, members: &[Member], options: &Options) -> bool {
    let (mut lines, mut results, mut healthy) = (Vec::new(), Vec::new(), 0);
    for member in members {
        let (state, detail) = check(client, member, &mut lines).await;
        lines.push(format!("member {} is {state}: {detail}", member.id));
        results.push(json!({ "id": member.id, "name": member.name, "state": state }));
        healthy += usize::from(state == "healthy");
    }
    let cluster = match healthy {
        0 => "unavailable",
        _ if healthy < members.len() => "degraded",
        _ => "healthy",
    };
    lines.push(format!("cluster is {cluster}"));
    options.print(
        &lines.join("\n"),
        &json!({ "cluster": cluster, "members": results }),
    );
    cluster == "healthy"
}

/// Returns a member's state and the evidence for it. Adds a line for each URL that fails.
async fn check(
    client: &Client,
    member: &Member,
    lines: &mut Vec<String>,
) -> (&'static str, String) {
    if member.client_urls.is_empty() {
        return (
            "unreachable",
            "no available published client urls".to_owned(),
        );
    }
    for url in &member.client_urls {
        match client.send_to(url, Request::health()).await {
            Ok(response) => {
                let is_healthy = response
                    .json::<Value>()
                    .is_ok_and(|body| body["health"] == "true");
                let state = if is_healthy { "healthy" } else { "unhealthy" };
                return (state, format!("got {state} result from {url}"));
            }
            Err(error) => lines.push(format!(
                "failed to check the health of member {} on {url}: {error}",
                member.id
            )),
        }
    }
    (
        "unreachable",
        format!("[{}] are all unreachable", member.client_urls.join(" ")),
    )
}
