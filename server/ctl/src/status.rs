//! `status`: one line per member, and how many of them the health checks find healthy.

use quorate_health::findings::{Finding, Severity, assess, tolerance};
use quorate_util::text::byte_size;
use serde_json::json;

use crate::client::Client;
use crate::doctor;
use crate::error::{Error, Result, exit};
use crate::options::Options;
use crate::output::{self, outln, printable};
use crate::survey::{self, Report, State, Survey};

const HEADINGS: [&str; 12] = [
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
    "PRIORITY",
];

pub(crate) async fn run(options: &Options) -> Result<()> {
    let client = match Client::connect_unless_v3_only(options).await? {
        Some(client) => client,
        None => Client::new(options).await?,
    };
    let survey = survey::complete(&client, survey::members(&client).await?).await?;
    let mut findings = assess(&survey);
    let tolerance = tolerance(&survey, &findings);
    findings.retain(|finding| finding.unhealthy || finding.severity == Severity::Failure);
    let leader = survey.leader().map(|report| &report.member);
    let is_healthy = |report: &&Report| !findings.iter().any(|it| it.impairs(&report.member));
    let reports = &survey.reports;
    let (serving, total) = (reports.iter().filter(is_healthy).count(), reports.len());
    if options.is_json() {
        let leader = leader.map(|member| &member.id);
        output::json(&json!({
            "leader": leader, "members": reports, "findings": findings, "tolerance": tolerance,
        }));
    } else {
        let rows: Vec<_> = reports.iter().map(|report| row(&survey, report)).collect();
        // The last column is left out unless a member has a leader priority.
        let has_priority = survey.running().any(|(_, it)| it.leader_priority > 0);
        let columns = HEADINGS.len() - usize::from(!has_priority);
        output::table(&HEADINGS[..columns], &rows);
        outln!("");
        let is_hidden = |it: &&Finding| !matches!(it.check, "member" | "peers" | "leader");
        findings.iter().filter(is_hidden).for_each(doctor::print);
        let is_unchecked = |report: &Report| matches!(report.state, State::Unsupported);
        if survey.running().next().is_none() && reports.iter().any(is_unchecked) {
            outln!("Leader and health are unknown: no member serves quorate's /admin/status.");
            return Err(Error::silent(exit::UNHEALTHY));
        }
        let leader = match leader {
            _ if survey.clusters.len() > 1 => "not unique",
            Some(member) => member.label(),
            None if reports.iter().any(is_unchecked) => "unknown",
            None => "none",
        };
        let leader = printable(leader);
        let hint = if serving < total {
            " Run `quoratectl doctor` for the cause."
        } else {
            ""
        };
        if let Some(tolerance) = tolerance {
            outln!("{tolerance}.");
        }
        outln!("Leader: {leader}. {serving} of {total} members are healthy.{hint}");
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
        State::Unsupported | State::NotQueried => "unknown",
        State::Unreachable { .. } if survey.cluster_at(member).is_some() => "other cluster",
        State::Unreachable { .. } => "unreachable",
        State::Running { status, .. } => match &status.leader {
            None => "no leader",
            Some(_) if survey.leader().is_none() => "no leader",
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
        let free = status.disk_free_bytes.map_or_else(unknown, byte_size);
        row.extend([
            status.term.to_string(),
            status.applied.to_string(),
            status.keys.to_string(),
            byte_size(status.data_bytes),
            if status.disk_full {
                "full".to_owned()
            } else {
                free
            },
            format!("{}/{}", status.format, status.format_max),
            status.version.clone(),
            status.leader_priority.to_string(),
        ]);
    }
    row
}
