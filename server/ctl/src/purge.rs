//! `purge`: erases old values from all members, and waits until each has finished.

use std::time::{Duration, Instant};

use clap::Args;
use http::{Method, StatusCode};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::client::{Client, Member, Request};
use crate::error::{Error, Result, exit};
use crate::options::{Options, parse_timeout};
use crate::output::{self, errln, outln, printable};
use crate::survey::{self, Report, State, Survey};

const PATH: &str = "/admin/purge";
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Args)]
pub(crate) struct Purge {
    /// The revision that overwrote or deleted the value, a later one, or `now`
    #[arg(required_unless_present = "status", value_parser = parse_revision)]
    revision: Option<String>,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// How long to wait for the members to finish
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_timeout)]
    wait: Duration,
    /// Only report which members have finished the last purge
    #[arg(long, conflicts_with_all = ["revision", "yes", "wait"])]
    pub(crate) status: bool,
}

#[derive(Deserialize)]
struct Preview {
    revision: String,
    /// History is removed in whole slices, so the last erased revision may be a later one.
    through: String,
    current: String,
}

#[derive(Deserialize)]
struct Committed {
    through: String,
    index: u64,
}

#[derive(Serialize)]
struct Progress {
    name: String,
    id: String,
    finished: bool,
    detail: String,
}

impl Purge {
    pub(crate) async fn run(self, options: &Options) -> Result<()> {
        let client = Client::connect(options).await?;
        let members = client.members().await?;
        let Some(revision) = &self.revision else {
            return report_last(options, &survey::statuses(&client, members).await?);
        };
        let preview = preview(&client, revision).await?;
        let mut body = json!({ "revision": preview.revision });
        if !self.yes {
            confirm(&preview)?;
            body["through"] = json!(preview.through);
        }
        let request = Request::new(Method::POST, PATH).json(&body);
        let purge: Committed = client.send(request).await?.json()?;
        errln!(
            "Removed the history through revision {}. Waiting for each member to erase its copies.",
            printable(&purge.through)
        );
        let progress = self.wait_for(&client, members, purge.index).await?;
        report(options, &purge, &progress)
    }

    /// Polls until every member has finished the purge at log `index`, or `--wait` has passed.
    async fn wait_for(
        &self,
        client: &Client,
        mut members: Vec<Member>,
        index: u64,
    ) -> Result<Vec<Progress>> {
        let start = Instant::now();
        loop {
            // The operator may remove a lost member meanwhile, so read the list again.
            members = client.members().await.unwrap_or(members);
            let survey = survey::statuses(client, members.clone()).await?;
            let progress = Progress::of_all(&survey, index);
            if progress.iter().all(|it| it.finished) || start.elapsed() >= self.wait {
                return Ok(progress);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

fn parse_revision(text: &str) -> std::result::Result<String, &'static str> {
    match text == "now" || text.parse().is_ok_and(|revision: i64| revision > 0) {
        true => Ok(text.trim_start_matches('+').to_owned()),
        false => Err("expected a positive revision or `now`"),
    }
}

async fn preview(client: &Client, revision: &str) -> Result<Preview> {
    let request = Request::get(PATH).query("revision", revision);
    let response = client.send(request).await?;
    if response.status == StatusCode::NOT_FOUND {
        let message = "this server cannot purge; that needs quorate 0.6.0 or later";
        return Err(Error::new(message).with_exit(exit::REQUEST_FAILED));
    }
    response.json()
}

fn confirm(preview: &Preview) -> Result<()> {
    let (through, current) = (printable(&preview.through), printable(&preview.current));
    errln!("This erases the history through revision {through}; the current one is {current}.");
    if preview.through != preview.revision {
        errln!("That is more than requested, because history is stored and removed in slices.");
    }
    errln!("Those changes can then no longer be watched, listed or undone. Current values stay.");
    crate::options::confirm("Purge?", "purged")
}

fn report_last(options: &Options, survey: &Survey) -> Result<()> {
    let purges = survey.running().filter_map(|(_, it)| it.purge.as_ref());
    let Some(last) = purges.max_by_key(|purge| purge.index) else {
        return Err(Error::new("no reachable member knows of a purge"));
    };
    let purge = Committed {
        through: last.revision.clone(),
        index: last.index,
    };
    report(options, &purge, &Progress::of_all(survey, purge.index))
}

fn report(options: &Options, purge: &Committed, progress: &[Progress]) -> Result<()> {
    let unfinished = progress.iter().filter(|it| !it.finished);
    let unfinished: Vec<_> = unfinished.map(|it| printable(&it.name)).collect();
    if options.is_json() {
        output::json(&json!({
            "through": purge.through,
            "index": purge.index,
            "finished": unfinished.is_empty(),
            "members": progress,
        }));
    } else {
        let row = |it: &Progress| vec![it.name.clone(), it.id.clone(), it.detail.clone()];
        let rows: Vec<_> = progress.iter().map(row).collect();
        output::table(&["NAME", "ID", "PURGE"], &rows);
        if unfinished.is_empty() {
            let through = printable(&purge.through);
            outln!("\nAll members have purged through revision {through}. Backups are unchanged.");
        }
    }
    if unfinished.is_empty() {
        return Ok(());
    }
    let message = format!(
        "the purge is not finished on {}. Members continue by themselves, also after a restart; \
         check with `quoratectl purge --status`. If a member is lost, remove it and destroy its \
         disk",
        unfinished.join(", ")
    );
    Err(Error::new(message).with_exit(exit::UNHEALTHY))
}

impl Progress {
    fn of_all(survey: &Survey, index: u64) -> Vec<Self> {
        let reports = survey.reports.iter();
        reports.map(|it| Self::of(survey, it, index)).collect()
    }

    fn of(survey: &Survey, report: &Report, index: u64) -> Self {
        let member = &report.member;
        let (finished, detail) = match &report.state {
            // A member counts as unstarted until it publishes its client URLs, but may receive data
            // before that. The running members then list it among their peer connections. If none
            // does, it has nothing to purge. That conclusion needs at least one running member.
            State::Unstarted if survey.links_to(member).is_empty() => {
                let is_known = survey.running().next().is_some();
                (is_known, "not started".to_owned())
            }
            State::Unstarted => (false, "joining".to_owned()),
            State::Unsupported | State::NotQueried => {
                (false, "does not report its status".to_owned())
            }
            State::Unreachable { error, .. } => (false, format!("unreachable: {error}")),
            State::Running { status, .. } => {
                match status.purge.as_ref().filter(|it| it.index >= index) {
                    None => (false, "has not applied the purge".to_owned()),
                    Some(purge) => {
                        let stage = match &*purge.stage {
                            "done" => "finished",
                            "log" => "replacing its WAL",
                            "memory" => "trimming its log",
                            "tables" => "rewriting its tables",
                            other => other,
                        };
                        let error = purge.error.iter().map(|error| format!(": {error}"));
                        let error: String = error.collect();
                        (purge.stage == "done", format!("{stage}{error}"))
                    }
                }
            }
        };
        Self {
            name: member.label().to_owned(),
            id: member.id.clone(),
            finished,
            detail,
        }
    }
}
