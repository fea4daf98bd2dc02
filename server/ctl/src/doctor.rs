//! `doctor`: prints the findings of the health checks, with the fix of each problem. It only reads.

use std::io;

use clap::Args;
use futures_util::future::{join, join_all};
use http::StatusCode;
use quorate_backup::archive::{self, Location, Point, Restored};
use quorate_backup::feed::{APPLIED, CURRENT_AT, Mark, now_ms, parse_position, position_text};
use quorate_core::raft::Payload;
use quorate_health::findings::{
    Advice, Archive, Finding, Fix, Lag, RestoreTest, Severity, Survey, Timeline, advertised_urls,
    assess, notes, own_tls_files, tolerance,
};
use quorate_storage::log_batch::LogBatch;
use quorate_util::values;
use serde_json::json;

use crate::archive_flags::ReadOptions;
use crate::client::{Client, Request, Response};
use crate::error::{Error, Result, exit};
use crate::options::Options;
use crate::output::{self, outln, printable};
use crate::{survey, timelines};

const STARTING_FIX: &str = "start every member of --initial-cluster, and after a restore, restore \
    the same file on each. If all are running, allow UDP as well as TCP on the peer ports (default \
    2380); the member's log names the missing peers and the cause. If every log says that its \
    member waits to join, all have lost their data: check the mounts, or else restore the backup";

#[derive(Args)]
pub(crate) struct Doctor {
    /// Exit with status 5 on warnings and unknown results too
    #[arg(long)]
    strict: bool,
    /// Report disks with less free space [default: 10% of the disk, from 128MiB to 4GiB]
    #[arg(long, value_name = "BYTES", value_parser = values::bytes)]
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
        let (survey, findings) = self.examine(&client).await?;
        let notes = notes(&survey, &findings);
        let tolerated = if self.strict {
            Severity::Ok
        } else {
            Severity::Warning
        };
        let passed = findings.iter().all(|finding| finding.severity <= tolerated);
        if options.is_json() {
            output::json(&json!({
                "passed": passed,
                "findings": findings,
                "notes": notes,
                "tolerance": tolerance(&survey, &findings),
            }));
        } else {
            findings
                .iter()
                .filter(|it| it.severity > Severity::Ok)
                .for_each(print);
            for note in notes {
                outln!("note  {}: {}", note.check, printable(&note.message));
            }
            findings
                .iter()
                .filter(|it| it.severity == Severity::Ok)
                .for_each(print);
        }
        if !passed {
            return Err(Error::silent(exit::UNHEALTHY));
        }
        Ok(())
    }

    async fn examine(&self, client: &Client) -> Result<(Survey, Vec<Finding>)> {
        let location = self.from.as_ref().map(|url| self.read.location(url));
        // List the backup first. Otherwise it could get ahead of what the members have reported.
        let listing = match &location {
            Some(location) => Some(list(location, self.read.timeline.clone()).await),
            None => None,
        };
        // Probe readiness before the survey. A member that is still starting may miss the survey's
        // requests, and would look ready if it were probed afterwards.
        let (members, closed) = join(survey::members(client), closed_endpoints(client)).await;
        let (mut findings, mut survey) = match members {
            // `move status` checks what a cluster in a move advertises.
            Ok(members) if client.is_moving() => {
                (Vec::new(), survey::complete(client, members).await?)
            }
            Ok(members) => {
                let survey = survey::complete(client, members.clone()).await?;
                (advertised_urls(&survey, &members), survey)
            }
            Err(error) => {
                let findings = examine_endpoints(client, &closed, &error).await;
                (findings, Survey::default())
            }
        };
        survey.closed_endpoints = closed;
        survey.free_bytes_min = self.min_free_disk;
        survey.archive = match listing.zip(location) {
            Some((Ok(timelines), location)) => {
                let restore = test_restore(client, &survey, &location, &timelines).await;
                Some(Archive::Listed { timelines, restore })
            }
            Some((Err(error), _)) => Some(Archive::Unreadable(error.to_string())),
            None => None,
        };
        let options = client.options();
        if let Some(bundle) = &options.ca_file {
            findings.extend(own_tls_files(&survey, bundle, options.cert_file.as_deref()));
        }
        findings.extend(assess(&survey));
        Ok((survey, findings))
    }
}

pub(crate) const fn label(severity: Severity) -> &'static str {
    match severity {
        Severity::Ok => "ok",
        Severity::Unknown => "UNKNOWN",
        Severity::Warning => "WARN",
        Severity::Failure => "FAIL",
    }
}

pub(crate) fn print(finding: &Finding) {
    let label = label(finding.severity);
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

async fn test_restore(
    client: &Client,
    survey: &Survey,
    location: &Location,
    timelines: &[Timeline],
) -> Option<RestoreTest> {
    let name = Timeline::to_test(survey, timelines)?.name.clone();
    let restored = archive::state_at(location, Some(name), Point::Latest, io::sink()).await;
    Some(match restored {
        Ok(Restored { mark, .. }) if survey.leader().is_none() => {
            RestoreTest::Passed(mark.describe(), Lag::None)
        }
        Ok(Restored { mark, .. }) => {
            let compared = compare_with_log(client, survey, mark).await;
            compared.unwrap_or_else(|error| {
                RestoreTest::Undecided(format!("cannot compare it with the cluster's log: {error}"))
            })
        }
        Err(error @ (archive::Error::Damaged { .. } | archive::Error::Unreachable(_))) => {
            RestoreTest::Failed(error.to_string())
        }
        Err(error) => RestoreTest::Undecided(error.to_string()),
    })
}

/// Compares a restored state with the cluster's log. While the log still has the entries after that
/// state, they show whether the two have diverged, and how far the backup lags.
async fn compare_with_log(client: &Client, survey: &Survey, mark: Mark) -> Result<RestoreTest> {
    let (position, state) = (mark.position, mark.describe());
    let request = Request::get("/admin/log").query("after", position_text(position));
    let response = client.send(request).await?;
    let header = |name| response.headers.get(name)?.to_str().ok();
    // The log no longer has the entries that follow the restored state.
    if response.status == StatusCode::GONE {
        let applied = header(APPLIED).and_then(parse_position);
        let is_behind = applied.is_some_and(|it| it.index > position.index);
        let lag = if is_behind { Lag::BeyondLog } else { Lag::None };
        return Ok(RestoreTest::Passed(state, lag));
    }
    // The lag is the age, at the time of the survey, of the first write that the backup lacks.
    // Entries are dated by the member's clock, so convert the survey's time to that clock.
    let member_ms = header(CURRENT_AT).and_then(|it| it.parse().ok());
    let since_survey_ms = now_ms().saturating_sub(survey.now * 1000);
    let surveyed_ms = (member_ms.unwrap_or_else(now_ms)).saturating_sub(since_survey_ms);
    let frames = response.success()?.body;
    let mut frames = &frames[..];
    while let Ok(Some(mut batch)) = LogBatch::read(&mut frames) {
        // After a rollback, the log has another entry at that index.
        if !batch.skip_to(position) && batch.after.index == position.index {
            return Ok(RestoreTest::Diverged(state));
        }
        let mut entries = batch.entries.iter();
        if let Some((time_ms, _)) = entries.find(|it| matches!(it.1.payload, Payload::Command(_))) {
            let seconds = surveyed_ms.saturating_sub(*time_ms) / 1000;
            return Ok(RestoreTest::Passed(state, Lag::Seconds(seconds)));
        }
    }
    Ok(RestoreTest::Passed(state, Lag::None))
}

/// `/readyz` has one status for all failures, so the reason must be read from its text.
fn is_starting(readiness: &Response) -> bool {
    String::from_utf8_lossy(&readiness.body).contains("starting")
}

async fn closed_endpoints(client: &Client) -> Vec<String> {
    let probe = async |url: &String| {
        let is_closed = match client.send_to(url, Request::get("/readyz/read")).await {
            Ok(response) => is_starting(&response),
            Err(error) => error.tls_fix().is_some(),
        };
        is_closed.then(|| url.clone())
    };
    let found = join_all(client.seeds().iter().map(probe)).await;
    found.into_iter().flatten().collect()
}

async fn examine_endpoints(client: &Client, closed: &[String], list_error: &Error) -> Vec<Finding> {
    let mut findings = Vec::new();
    for url in client.seeds() {
        let response = client.send_to(url, Request::get("/readyz/member")).await;
        let finding = match response {
            Ok(response) if is_starting(&response) => Finding::failure(
                "peers",
                format!("{url} is still loading its data, has none, or cannot reach its peers"),
                Advice::StartInitialMembers.with(STARTING_FIX),
            ),
            Ok(_) if closed.contains(url) => Finding::failure(
                "endpoint",
                format!("{url} has just started, and waits for a leader"),
                Advice::Wait.with("run this again after a few election timeouts"),
            ),
            Ok(_) => Finding::failure(
                "endpoint",
                format!("{url} responds, but does not list the members: {list_error}"),
                Advice::CorrectEndpoints.with("point --endpoints at the client URL of a member"),
            ),
            Err(error) => {
                let fix = match error.tls_fix() {
                    Some(fix) => Fix::for_tls(fix),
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
