//! `status`: one line per member.

use serde_json::json;

use crate::client::Client;
use crate::error::{Error, Result, exit};
use crate::options::Options;
use crate::output::{self, outln, printable};
use crate::survey::{Report, State, Survey};

const HEADINGS: [&str; 11] = [
    "NAME",
    "ID",
    "ROLE",
    "LAG",
    "TERM",
    "APPLIED",
    "KEYS",
    "DATA",
    "DISK FREE",
    "FORMAT",
    "VERSION",
];

pub(crate) async fn run(options: &Options) -> Result<()> {
    let client = Client::connect(options).await?;
    let survey = Survey::take(&client, client.members().await?).await?;
    let leader = survey.leader().map(|report| &report.member);
    let serving = survey.0.iter().filter(|report| survey.is_healthy(report));
    let (serving, total) = (serving.count(), survey.0.len());
    if options.is_json() {
        output::json(&json!({ "leader": leader.map(|member| &member.id), "members": survey.0 }));
    } else {
        let rows: Vec<_> = survey.0.iter().map(|report| row(&survey, report)).collect();
        output::table(&HEADINGS, &rows);
        let leader = printable(leader.map_or("none", |member| member.label()));
        let hint = if serving < total {
            " Run `quoratectl doctor` for the cause."
        } else {
            ""
        };
        outln!("\nLeader: {leader}. {serving} of {total} members are healthy.{hint}");
    }
    if serving < total {
        return Err(Error::silent(exit::UNHEALTHY));
    }
    Ok(())
}

fn row(survey: &Survey, report: &Report) -> Vec<String> {
    let member = &report.member;
    let role = match &report.state {
        State::Unstarted => "unstarted",
        State::Unsupported => "unknown",
        State::Unreachable { .. } => "unreachable",
        State::Running { status, .. } => match &status.leader {
            None => "no leader",
            Some(leader) if *leader == member.id => "leader",
            Some(_) if member.is_learner => "learner",
            Some(_) => "follower",
        },
    };
    let unknown = || "-".to_owned();
    let lag = survey
        .lag(member)
        .map_or_else(unknown, |lag| lag.to_string());
    let mut row = vec![member.name.clone(), member.id.clone(), role.to_owned(), lag];
    if let Some(status) = report.status() {
        let free = status.disk_free_bytes.map_or_else(unknown, output::bytes);
        row.extend([
            status.term.to_string(),
            status.applied.to_string(),
            status.keys.to_string(),
            output::bytes(status.data_bytes),
            if status.disk_full {
                "full".to_owned()
            } else {
                free
            },
            format!("{}/{}", status.format, status.format_max),
            status.version.clone(),
        ]);
    }
    row
}
