//! `endpoint`, `defrag` and `alarm`: commands that examine or maintain each member.

use std::path::PathBuf;
use std::time::Instant;

use clap::{Args, Subcommand};
use futures_util::future::join_all;
use quorate_backup::etcd::CONVERTED;
use quorate_client::v3::{Client, ErrorKind, KeyRange, Rpc};
use quorate_proto as pb;
use quorate_proto::alarm_request::AlarmAction;
use quorate_runtime::internal::is_formatted;
use serde::Serialize;
use serde_json::json;

use super::context::Context;
use super::long_calls;
use super::print::{Format, Printer, Response, Text, go, to_json, unsupported};
use crate::error::{Error, Result, exit};
use crate::locate::{Responders, UNLOCATED, converted, known_members};
use crate::output::{self, errln, outln, printable};

type Column = (&'static str, String);

/// The columns and fields that etcdctl 3.5 lacks.
const ADDED_AFTER_3_5: [&str; 13] = [
    "STORAGE VERSION",
    "IN USE",
    "PERCENTAGE NOT IN USE",
    "QUOTA",
    "DOWNGRADE TARGET VERSION",
    "DOWNGRADE ENABLED",
    "HASH REVISION",
    "StorageVersion",
    "DBSizeInUse",
    "DBSizeQuota",
    "DowngradeTargetVersion",
    "DowngradeEnabled",
    "HashRevision",
];

#[derive(Args)]
pub(super) struct Endpoint {
    /// Use the client URLs of all members instead of --endpoints
    #[arg(long, global = true)]
    cluster: bool,
    #[command(subcommand)]
    query: Query,
}

#[derive(Subcommand)]
enum Query {
    /// Check that each endpoint serves linearizable reads and has no alarm
    Health,
    /// Show the version, size, role and Raft position of each endpoint
    Status,
    /// Show the hash of each endpoint's keys
    Hashkv {
        /// The revision to hash; 0 means the current one
        #[arg(long, value_name = "REVISION", default_value_t = 0)]
        rev: i64,
    },
}

#[derive(Args)]
pub(super) struct Defrag {
    /// Use the client URLs of all members instead of --endpoints
    #[arg(long)]
    pub(super) cluster: bool,
    #[arg(long, hide = true)]
    pub(super) data_dir: Option<PathBuf>,
}

#[derive(Subcommand)]
pub(super) enum Alarm {
    /// List the active alarms
    List,
    /// Clear all alarms; quorate's clear themselves
    Disarm,
}

type Target = (String, Client);

async fn targets(context: &Context, whole_cluster: bool) -> Result<Vec<Target>> {
    let client = context.client().await?;
    if !whole_cluster {
        let mut names = context.names.iter();
        let target = |url| (names.next().unwrap_or(url).clone(), client.at(url));
        return Ok(client.urls().iter().map(target).collect());
    }
    let list = known_members(&client).await.map_err(|error| {
        Error::new(format!(
            "failed to fetch endpoints from etcd cluster member list: {error}"
        ))
    })?;
    let mut members = converted(&list);
    let responders = Responders::ask(client.urls(), &members, &context.options).await;
    if responders.are_diverted(&members) {
        responders.locate(&mut members);
        let mut started = members.iter().filter(|it| !it.name.is_empty());
        if let Some(member) = started.find(|it| it.client_urls.is_empty()) {
            let name = printable(&member.name);
            return Err(Error::new(format!("cannot reach {name}: {UNLOCATED}")));
        }
    }
    let urls = members.iter().flat_map(|member| &member.client_urls);
    Ok(urls.map(|url| (printable(url), client.at(url))).collect())
}

impl Endpoint {
    pub(super) async fn run(self, context: &Context) -> Result<()> {
        let printer = context.printer;
        printer.require(&[Format::Fields, Format::Table])?;
        let mut targets = targets(context, self.cluster).await?;
        match self.query {
            Query::Health => health(printer, &targets).await,
            Query::Status => {
                let (results, outcome) = query(&targets, pb::StatusRequest {}, "status").await;
                print(printer, &results, "Status", status_row, status_fields);
                outcome.map_err(|_| Error::silent(exit::FAILURE))
            }
            Query::Hashkv { rev } => {
                let clients = targets.iter_mut().map(|(_, client)| client);
                join_all(clients.map(|it| long_calls::allow_time_to_hash(it, &context.options)))
                    .await;
                let request = pb::HashKvRequest { revision: rev };
                let (results, outcome) = query(&targets, request, "hash").await;
                print(printer, &results, "HashKV", hash_row, hash_fields);
                outcome
            }
        }
    }
}

/// Sends a request to all targets at once. Returns the responses, and the last failure.
async fn query<'a, R: Rpc>(
    targets: &'a [Target],
    request: R,
    subject: &str,
) -> (Vec<(&'a str, R::Response)>, Result<()>) {
    let calls = targets
        .iter()
        .map(|(_, client)| client.call(request.clone()));
    let (mut responses, mut outcome) = (Vec::new(), Ok(()));
    for ((name, _), result) in targets.iter().zip(join_all(calls).await) {
        match result.map_err(Error::from) {
            Ok(response) => responses.push((&**name, response)),
            Err(error) => {
                errln!("Failed to get the {subject} of endpoint {name} ({error})");
                outcome = Err(error);
            }
        }
    }
    (responses, outcome)
}

/// `json_name` is the member of each JSON object that holds the response.
fn print<R: Response + Default>(
    printer: Printer,
    results: &[(&str, R)],
    json_name: &str,
    row: fn(&str, &R) -> Vec<Column>,
    fields: fn(&str, &R) -> Vec<Column>,
) {
    let shown = |columns: Vec<Column>| {
        let is_shown = move |it: &Column| printer.is_3_7() || !ADDED_AFTER_3_5.contains(&it.0);
        columns.into_iter().filter(is_shown)
    };
    match printer.format {
        Format::Json if results.is_empty() && printer.is_3_7() => outln!("null"),
        Format::Json => {
            let objects = results.iter().map(|(name, response)| {
                let (name, response) = (output::to_json(name), to_json(response));
                format!(r#"{{"Endpoint":{name},"{json_name}":{response}}}"#)
            });
            outln!("[{}]", Vec::from_iter(objects).join(","));
        }
        Format::Fields => printer.text(|text| {
            for (name, response) in results {
                text.header(response.header());
                for (field, value) in shown(fields(name, response)) {
                    text.field(field, value);
                }
                text.line("");
            }
        }),
        Format::Simple | Format::Table | Format::Protobuf => {
            let headings = Vec::from_iter(shown(row("", &R::default())).map(|it| it.0));
            let rows = (results.iter())
                .map(|(name, response)| Vec::from_iter(shown(row(name, response)).map(|it| it.1)));
            printer.rows(&headings, &Vec::from_iter(rows));
        }
    }
}

fn status_row(name: &str, status: &pb::StatusResponse) -> Vec<Column> {
    let id = status.header.unwrap_or_default().member_id;
    let size = |bytes: i64| go::size(bytes.unsigned_abs());
    let used = (status.db_size_in_use.saturating_mul(100)).checked_div(status.db_size);
    let unused = used.map_or(0, |used| 100_i64.saturating_sub(used));
    let downgrade = status.downgrade_info.clone().unwrap_or_default();
    vec![
        ("ENDPOINT", name.to_owned()),
        ("ID", format!("{id:x}")),
        ("VERSION", status.version.clone()),
        ("STORAGE VERSION", status.storage_version.clone()),
        ("DB SIZE", size(status.db_size)),
        ("IN USE", size(status.db_size_in_use)),
        ("PERCENTAGE NOT IN USE", format!("{unused}%")),
        ("QUOTA", size(status.db_size_quota)),
        ("IS LEADER", (status.leader == id).to_string()),
        ("IS LEARNER", status.is_learner.to_string()),
        ("RAFT TERM", status.raft_term.to_string()),
        ("RAFT INDEX", status.raft_index.to_string()),
        ("RAFT APPLIED INDEX", status.raft_applied_index.to_string()),
        ("ERRORS", status.errors.join(", ")),
        ("DOWNGRADE TARGET VERSION", downgrade.target_version),
        ("DOWNGRADE ENABLED", downgrade.enabled.to_string()),
    ]
}

fn status_fields(name: &str, status: &pb::StatusResponse) -> Vec<Column> {
    let quote = |text: &str| go::quote(text.as_bytes());
    let downgrade = status.downgrade_info.clone().unwrap_or_default();
    vec![
        ("Version", quote(&status.version)),
        ("StorageVersion", quote(&status.storage_version)),
        ("DBSize", status.db_size.to_string()),
        ("DBSizeInUse", status.db_size_in_use.to_string()),
        ("DBSizeQuota", status.db_size_quota.to_string()),
        ("Leader", status.leader.to_string()),
        ("IsLearner", status.is_learner.to_string()),
        ("RaftIndex", status.raft_index.to_string()),
        ("RaftTerm", status.raft_term.to_string()),
        ("RaftAppliedIndex", status.raft_applied_index.to_string()),
        (
            "Errors",
            printable(&format!("[{}]", status.errors.join(" "))),
        ),
        ("Endpoint", quote(name)),
        ("DowngradeTargetVersion", quote(&downgrade.target_version)),
        ("DowngradeEnabled", downgrade.enabled.to_string()),
    ]
}

fn hash_row(name: &str, response: &pb::HashKvResponse) -> Vec<Column> {
    vec![
        ("ENDPOINT", name.to_owned()),
        ("HASH", response.hash.to_string()),
        ("HASH REVISION", response.hash_revision.to_string()),
    ]
}

fn hash_fields(name: &str, response: &pb::HashKvResponse) -> Vec<Column> {
    vec![
        ("Endpoint", go::quote(name.as_bytes())),
        ("Hash", response.hash.to_string()),
        ("HashRevision", response.hash_revision.to_string()),
    ]
}

#[derive(Serialize)]
struct Health<'a> {
    endpoint: &'a str,
    health: bool,
    took: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    error: String,
}

async fn check((endpoint, client): &Target) -> Health<'_> {
    let started = Instant::now();
    let read = client.call(KeyRange::single(b"health").request()).await;
    let took = format!("{:?}", started.elapsed());
    let error = match read {
        // As in etcdctl, "permission denied" also proves that the member has reached a quorum.
        Err(error) if error.kind != ErrorKind::PermissionDenied => Error::from(error).to_string(),
        Ok(_) | Err(_) => match client.call(pb::AlarmRequest::default()).await {
            Ok(response) if response.alarms.is_empty() => String::new(),
            Ok(response) => {
                let names = response.alarms.iter().map(|it| it.alarm().as_str_name());
                format!("Active Alarm(s): {} ", Vec::from_iter(names).join(" "))
            }
            Err(_) => "Unable to fetch the alarm list".to_owned(),
        },
    };
    Health {
        endpoint,
        health: error.is_empty(),
        took,
        error,
    }
}

async fn health(printer: Printer, targets: &[Target]) -> Result<()> {
    let results = join_all(targets.iter().map(check)).await;
    match printer.format {
        Format::Json => output::json(&results),
        Format::Table => {
            let row = |it: &Health<'_>| {
                let (endpoint, health) = (it.endpoint.to_owned(), it.health.to_string());
                vec![endpoint, health, it.took.clone(), it.error.clone()]
            };
            let headings = ["ENDPOINT", "HEALTH", "TOOK", "ERROR"];
            printer.rows(&headings, &Vec::from_iter(results.iter().map(row)));
        }
        Format::Fields => printer.text(|text| {
            for result in &results {
                text.quoted_field("Endpoint", result.endpoint);
                text.field("Health", result.health);
                text.field("Took", &result.took);
                text.field("Error", &result.error);
                text.line("");
            }
        }),
        Format::Simple | Format::Protobuf => {
            for result in &results {
                let (name, took, error) = (result.endpoint, &result.took, &result.error);
                if result.health {
                    outln!("{name} is healthy: successfully committed proposal: took = {took}");
                } else {
                    errln!("{name} is unhealthy: failed to commit proposal: {error}");
                }
            }
        }
    }
    if results.iter().any(|result| !result.health) {
        return Err(Error::new("unhealthy cluster"));
    }
    Ok(())
}

impl Defrag {
    pub(super) async fn run(self, context: &Context) -> Result<()> {
        if let Some(directory) = self.data_dir {
            let name = directory.display();
            if !is_formatted(&directory) && !is_formatted(&directory.join(CONVERTED)) {
                return Err(unsupported(format!(
                    "{name} is not a quorate data directory; for etcd's data, use etcd's etcdutl"
                )));
            }
            errln!("Note: {name} holds quorate's data, which needs no defragmentation");
            return Ok(());
        }
        let mut outcome = Ok(());
        // One at a time, because etcd stops serving meanwhile.
        for (name, client) in targets(context, self.cluster).await? {
            let started = Instant::now();
            match client
                .call(pb::DefragmentRequest {})
                .await
                .map_err(Error::from)
            {
                Ok(_) if context.options.is_json() => {
                    output::json(&json!({ "defragmented": name }))
                }
                Ok(_) if context.printer.is_3_7() => {
                    let took = started.elapsed();
                    outln!("Finished defragmenting etcd member[{name}]. took {took:?}");
                }
                Ok(_) => outln!("Finished defragmenting etcd member[{name}]"),
                Err(error) => {
                    errln!("Failed to defragment etcd member[{name}] ({error})");
                    outcome = Err(Error::silent(exit::FAILURE));
                }
            }
        }
        outcome
    }
}

impl Alarm {
    pub(super) async fn run(self, context: &Context) -> Result<()> {
        context.printer.require(Format::USUAL)?;
        let client = context.connect().await?;
        let mut response = client.call(pb::AlarmRequest::default()).await?;
        if matches!(self, Self::Disarm) {
            for active in std::mem::take(&mut response).alarms {
                let request = pb::AlarmRequest {
                    action: AlarmAction::Deactivate.into(),
                    member_id: active.member_id,
                    alarm: active.alarm,
                };
                response.alarms.extend(client.call(request).await?.alarms);
            }
        }
        let simple = |text: &mut Text| {
            for alarm in &response.alarms {
                let (id, name) = (alarm.member_id, alarm.alarm().as_str_name());
                text.line(format_args!("memberID:{id} alarm:{name} "));
            }
        };
        context.printer.response(&response, simple, |text| {
            for alarm in &response.alarms {
                text.id_field("MemberID", alarm.member_id);
                text.field("AlarmType", alarm.alarm().as_str_name());
                text.line("");
            }
        });
        Ok(())
    }
}
