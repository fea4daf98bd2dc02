//! `doctor`: prints the findings of the health checks, with the fix of each problem. It only reads.

use std::io;

use clap::Args;
use quorate::admin::findings::{
    Advice, Archive, Finding, RestoreTest, Severity, Survey, Timeline, assess,
};
use quorate_backup::archive::{self, Location, Point};
use quorate_client::parse_bytes;
use serde_json::json;

use crate::archive_flags::ReadOptions;
use crate::client::{Client, Request};
use crate::error::{Error, Result, exit};
use crate::options::Options;
use crate::output::{self, outln, printable};
use crate::{survey, timelines};

const STARTING_FIX: &str = "start every member of --initial-cluster. If all are running, allow UDP \
    as well as TCP on the peer ports (default 2380); the member's log names the missing peers";

#[derive(Args)]
pub(crate) struct Doctor {
    /// Exit with status 5 on warnings and unknown results too
    #[arg(long)]
    strict: bool,
    /// Report disks with less free space [default: 10% of the disk, from 128MiB to 4GiB]
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    min_free_disk: Option<u64>,
    /// Compare the members with this continuous backup, and test that it restores
    #[arg(long, value_name = "URL")]
    from: Option<String>,
    #[command(flatten)]
    read: ReadOptions,
}

impl Doctor {
    pub(crate) async fn run(self, options: &Options) -> Result<()> {
        let client = Client::new(options).await?;
        let findings = self.examine(&client).await?;
        let tolerated = if self.strict {
            Severity::Ok
        } else {
            Severity::Warning
        };
        let passed = findings.iter().all(|finding| finding.severity <= tolerated);
        if options.is_json() {
            output::json(&json!({ "passed": passed, "findings": findings }));
        } else {
            findings.iter().for_each(print);
        }
        passed.then_some(()).ok_or(Error::silent(exit::UNHEALTHY))
    }

    async fn examine(&self, client: &Client) -> Result<Vec<Finding>> {
        let location = self.from.as_ref().map(|url| self.read.location(url));
        // Before the members, so that a healthy cluster is never behind the listing.
        let listing = match &location {
            Some(location) => Some(list(location, self.read.timeline.clone()).await),
            None => None,
        };
        let (mut findings, mut survey) = match client.members().await {
            Ok(members) => (Vec::new(), survey::complete(client, members).await?),
            Err(error) => (examine_endpoints(client, &error).await, Survey::default()),
        };
        survey.free_bytes_min = self.min_free_disk;
        survey.archive = match listing.zip(location) {
            Some((Ok(timelines), location)) => {
                let restore = test_restore(&survey, &location, &timelines).await;
                Some(Archive::Listed { timelines, restore })
            }
            Some((Err(error), _)) => Some(Archive::Unreadable(error.to_string())),
            None => None,
        };
        findings.extend(assess(&survey));
        Ok(findings)
    }
}

pub(crate) fn print(finding: &Finding) {
    let label = match finding.severity {
        Severity::Ok => "ok",
        Severity::Unknown => "UNKNOWN",
        Severity::Warning => "WARN",
        Severity::Failure => "FAIL",
    };
    outln!(
        "{label:4}  {}: {}",
        finding.check,
        printable(&finding.message)
    );
    if let Some(fix) = &finding.fix {
        outln!("      fix: {}. See {}", printable(&fix.fix), fix.runbook);
    }
}

async fn list(location: &Location, wanted: Option<String>) -> Result<Vec<Timeline>> {
    let archive = archive::Archive::open(location)?;
    let describe = move |archive: &archive::Archive| {
        let names = match wanted {
            Some(name) => archive.matching_timelines(Some(&name))?,
            None => archive.timelines()?,
        };
        timelines::describe(archive, &names)
    };
    Ok(archive.run(describe).await?)
}

/// Restores the latest state of the cluster's timeline in memory.
async fn test_restore(
    survey: &Survey,
    location: &Location,
    timelines: &[Timeline],
) -> Option<RestoreTest> {
    survey.leader()?;
    let name = Timeline::of_cluster(timelines, survey.cluster_id()?)?
        .name
        .clone();
    let restored = archive::state_at(location, Some(name), Point::Latest, io::sink()).await;
    Some(match restored {
        Ok(restored) => RestoreTest::Passed(restored.mark.describe()),
        Err(error @ (archive::Error::Damaged { .. } | archive::Error::Unreachable(_))) => {
            RestoreTest::Failed(error.to_string())
        }
        Err(error) => RestoreTest::Undecided(error.to_string()),
    })
}

/// Explains why no endpoint returned the member list.
async fn examine_endpoints(client: &Client, list_error: &Error) -> Vec<Finding> {
    let mut findings = Vec::new();
    for url in client.seeds() {
        let response = client.send_to(url, Request::get("/readyz/member")).await;
        let finding = match response {
            Ok(response) if String::from_utf8_lossy(&response.body).contains("starting") => {
                Finding::failure(
                    "peers",
                    format!("{url} is still loading its data or cannot reach its peers"),
                    Advice::StartInitialMembers.with(STARTING_FIX),
                )
            }
            Ok(_) => Finding::failure(
                "endpoint",
                format!("{url} responds, but does not list the members: {list_error}"),
                Advice::CorrectEndpoints.with("point --endpoints at the client URL of a member"),
            ),
            Err(error) => {
                let error = error.to_string();
                let fix = match survey::tls_fix(&error) {
                    Some(fix) => Advice::CorrectTls.with(fix),
                    None => {
                        Advice::CorrectEndpoints.with("start the member, or correct --endpoints")
                    }
                };
                Finding::failure("endpoint", format!("cannot reach {url}: {error}"), fix)
            }
        };
        findings.push(finding.unhealthy());
    }
    findings
}
