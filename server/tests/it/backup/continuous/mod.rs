//! Tests of continuous backup: `backup run`, `list`, `verify` and `extract`, and `snapshot restore
//! --from`.
//!
//! A destination (a directory or an S3 bucket) holds objects of two kinds: full backups, and parts
//! of the log. They are grouped into timelines. A new timeline begins when the cluster is replaced,
//! restored or rolled back.

mod damage;
mod faults;
mod health;
mod operation;
mod resources;
mod rules;
mod s3;
mod stores;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs::{self, File};
use std::io::BufReader;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Command, Output};

use quorate_backup::format::Reader;
use quorate_core::store::backup::Record;
use quorate_harness::Wait;
use serde_json::{Value as Json, json};

use crate::support::backup::CREDENTIALS;
use crate::support::blocking;
use crate::support::client::Response;
use crate::support::cluster::{Cluster, TIMEOUT};
use crate::support::process::quoratectl;
use crate::support::v3::b64;
use crate::support::wait::unless_unavailable;

/// Makes members trim their Raft log soon. After an outage, the backup can then resume only from
/// the separate log that they retain for it.
const SHORT_LOG: &[&str] = &["--checkpoint-bytes=8KiB", "--log-retention-bytes=8KiB"];

/// An object starts with a magic string and a version, and ends with a SHA-256.
const HEADER_BYTES: usize = 20;
const CHECKSUM_BYTES: usize = 32;

fn ctl(cluster: &Cluster, line: &str) -> Output {
    command(cluster, line).output().expect("quoratectl runs")
}

fn command(cluster: &Cluster, line: &str) -> Command {
    let mut command = quoratectl(&cluster.path(""));
    command
        .envs(CREDENTIALS.into_iter().filter(|_| line.contains("s3://")))
        .arg(format!("--endpoints={}", cluster.addresses()[0]))
        .arg("--total-timeout=60s")
        .args(line.split(' '));
    command
}

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

#[track_caller]
fn succeeds(cluster: &Cluster, line: &str) -> String {
    let output = ctl(cluster, line);
    assert!(output.status.success(), "{line}: {}", text(&output));
    text(&output)
}

#[track_caller]
fn fails(cluster: &Cluster, line: &str, reasons: &[&str]) {
    let output = ctl(cluster, line);
    let text = text(&output);
    assert_eq!(output.status.code(), Some(1), "{line}: {text}");
    for reason in reasons {
        assert!(text.contains(reason), "{line}: no {reason:?} in {text}");
    }
}

#[track_caller]
fn timelines(cluster: &Cluster, command: &str) -> Vec<Json> {
    let report = succeeds(cluster, &format!("--json backup {command}"));
    let report: Json = serde_json::from_str(&report).expect("JSON");
    report["timelines"].as_array().expect("a list").clone()
}

/// The keys and values that `backup extract` finds with `flags`.
#[track_caller]
fn extract(cluster: &Cluster, flags: &str) -> BTreeMap<String, String> {
    succeeds(cluster, &format!("backup extract extracted {flags}"));
    let file = File::open(cluster.path("extracted")).expect("a file");
    let records = Reader::new(BufReader::new(file)).expect("a backup");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let pairs = records.filter_map(|record| {
        let Record::Kv { kv, .. } = record.expect("a record") else {
            return None;
        };
        Some((text(&kv.key), text(&kv.value)))
    });
    pairs.collect()
}

#[track_caller]
fn extract_at(cluster: &Cluster, point: impl Display) -> BTreeMap<String, String> {
    extract(cluster, &format!("--from archive --at {point}"))
}

/// The files of one kind in the only timeline of the directory `archive`, oldest first.
fn objects(cluster: &Cluster, kind: &str) -> Vec<PathBuf> {
    let list = |path: PathBuf| {
        let entries = fs::read_dir(path).into_iter().flatten();
        entries.map(|entry| entry.expect("an entry").path())
    };
    let files = list(cluster.path("archive")).flat_map(|timeline| list(timeline.join(kind)));
    let is_finished = |path: &PathBuf| path.extension().is_some_and(|it| it == "qb");
    let mut files: Vec<_> = files.filter(is_finished).collect();
    files.sort();
    files
}

/// Repeats a request on all members until one accepts or refuses it.
#[track_caller]
fn send(members: &[SocketAddr], method: &str, target: &str, body: &str) -> Response {
    let ask = |&member| unless_unavailable(blocking::ask(member, method, target, body).ok()?);
    let response = Wait::up_to(TIMEOUT).blocking(target, || members.iter().find_map(ask));
    let response = response.expect("a member is available");
    assert!(response.status < 500, "{target}: {response:?}");
    response
}

/// Calls the v3 JSON gateway, with the retries of [`send`].
#[track_caller]
fn call(members: &[SocketAddr], path: &str, request: Json) -> Json {
    send(
        members,
        "POST",
        &format!("/v3/{path}"),
        &request.to_string(),
    )
    .document()
}

#[track_caller]
fn put(members: &[SocketAddr], key: &str, value: &str) -> i64 {
    let request = json!({"key": b64(key), "value": b64(value)});
    let response = call(members, "kv/put", request);
    let revision = response["header"]["revision"].as_str();
    revision.expect("a revision").parse().expect("a number")
}
