//! `doctor`: looks for common problems, and names the cause and the fix of each. It only reads.

mod backup;
mod cluster;
mod finding;
mod resources;

use std::cmp::Reverse;
use std::time::{SystemTime, UNIX_EPOCH};

use clap::Args;
use quorate_client::parse_bytes;
use serde_json::json;

use crate::client::{Client, Request, Response};
use crate::error::{Error, Result, exit};
use crate::options::Options;
use crate::output;
use crate::survey::Survey;
use finding::{Finding, Severity};

const STARTING_FIX: &str = "start every member of --initial-cluster. If all are running, allow UDP \
    as well as TCP on the peer ports (default 2380); the member's log names the missing peers";

#[derive(Args)]
pub(crate) struct Doctor {
    /// Exit with status 5 on warnings too
    #[arg(long)]
    strict: bool,
    /// Report disks with less free space [default: 10% of the disk, from 128MiB to 4GiB]
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    min_free_disk: Option<u64>,
}

impl Doctor {
    pub(crate) async fn run(self, options: &Options) -> Result<()> {
        let client = Client::new(options).await?;
        let mut findings = match client.members().await {
            Ok(members) => {
                self.examine(&client, &Survey::take(&client, members).await?)
                    .await
            }
            Err(error) => examine_endpoints(&client, &error).await,
        };
        findings.sort_by_key(|finding| (Reverse(finding.severity), finding.check));
        let tolerated = if self.strict {
            Severity::Ok
        } else {
            Severity::Warning
        };
        let passed = findings.iter().all(|finding| finding.severity <= tolerated);
        if options.is_json() {
            output::json(&json!({ "passed": passed, "findings": findings }));
        } else {
            findings.iter().for_each(Finding::print);
        }
        passed.then_some(()).ok_or(Error::silent(exit::UNHEALTHY))
    }

    async fn examine(&self, client: &Client, survey: &Survey) -> Vec<Finding> {
        let mut findings = cluster::check(survey);
        let now = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        let mut backups = backup::Backups::default();
        for (member, status) in survey.running() {
            let name = member.label();
            findings.extend(resources::disk(name, status, self.min_free_disk));
            let metrics = client
                .send_to_member(member, Request::get("/metrics"))
                .await;
            match metrics.and_then(Response::success) {
                Ok(metrics) => {
                    let metrics = String::from_utf8_lossy(&metrics.body);
                    backups.add(&metrics);
                    findings.extend(resources::fsync(name, &metrics));
                    findings.extend(resources::quota(name, &metrics));
                    findings.extend(resources::certificates(name, &metrics, now.as_secs()));
                }
                Err(error) => findings.push(Finding::warning(
                    "metrics",
                    format!("fsync, quota and certificates of {name} were not checked: {error}"),
                    "make /metrics reachable on its client URL",
                )),
            }
        }
        findings.extend(backups.finding());
        findings
    }
}

/// Explains why no endpoint returned the member list.
async fn examine_endpoints(client: &Client, list_error: &Error) -> Vec<Finding> {
    let mut findings = Vec::new();
    for url in client.seeds() {
        let response = client.send_to(url, Request::get("/readyz/member")).await;
        findings.push(match response {
            Ok(response) if String::from_utf8_lossy(&response.body).contains("starting") => {
                Finding::failure(
                    "peers",
                    format!("{url} is still loading its data or cannot reach its peers"),
                    STARTING_FIX,
                )
            }
            Ok(_) => Finding::failure(
                "endpoint",
                format!("{url} responds, but does not list the members: {list_error}"),
                "point --endpoints at the client URL of a member",
            ),
            Err(error) => {
                let error = error.to_string();
                let fix =
                    cluster::tls_fix(&error).unwrap_or("start the member, or correct --endpoints");
                Finding::failure("endpoint", format!("cannot reach {url}: {error}"), fix)
            }
        });
    }
    findings
}
