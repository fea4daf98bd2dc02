//! Tests of what `dist/` relies on: the image's entry point, and the metrics and their labels.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use serde_json::{Value, json};

use crate::support::backup::Runner;
use crate::support::cluster::Cluster;
use crate::support::exposition::Exposition;
use crate::support::harness::Scratch;
use crate::support::programs::{ctl_program, server_directory, server_program};
use crate::support::v3::post;

/// Labels that Prometheus adds to every series.
const TARGET_LABELS: [&str; 2] = ["instance", "job"];

/// `PromQL` keywords that could be mistaken for metric names.
const KEYWORDS: [&str; 8] = ["and", "count", "group", "max", "min", "or", "sum", "unless"];

fn read(name: &str) -> String {
    let path = server_directory().join("dist").join(name);
    fs::read_to_string(path).expect("a file for operators")
}

fn strings<'a>(value: &'a Value, name: &str, found: &mut Vec<&'a str>) {
    match value {
        Value::Object(fields) => {
            found.extend(fields.get(name).and_then(Value::as_str));
            fields
                .values()
                .for_each(|value| strings(value, name, found));
        }
        Value::Array(values) => values.iter().for_each(|value| strings(value, name, found)),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

/// The metrics in an expression, each with the labels in its selector.
fn metrics(expression: &str) -> Vec<(String, BTreeSet<String>)> {
    let mut found = Vec::new();
    let mut rest = expression;
    while let Some(start) = rest.find(|c: char| c.is_ascii_alphabetic()) {
        let is_other = |c: char| !c.is_ascii_alphanumeric() && c != '_';
        let word = &rest[start..];
        let (word, after) = word.split_at(word.find(is_other).unwrap_or(word.len()));
        rest = after;
        if ["by", "on"].contains(&word) {
            rest = after.split_once(')').expect("a list of labels").1;
            continue;
        }
        // A name followed by a parenthesis is a function.
        if KEYWORDS.contains(&word) || after.starts_with('(') {
            continue;
        }
        let mut labels = BTreeSet::new();
        if let Some(selector) = rest.strip_prefix('{') {
            let (selector, after) = selector.split_once('}').expect("a closing brace");
            let names = selector
                .split(',')
                .filter_map(|part| part.split(['=', '!']).next());
            labels.extend(names.map(|name| name.trim().to_owned()));
            rest = after;
        }
        // Skip a range selector.
        if let Some(range) = rest.strip_prefix('[') {
            rest = range.split_once(']').expect("a closing bracket").1;
        }
        found.push((word.to_owned(), labels));
    }
    found
}

#[test]
fn the_entry_point_runs_the_program_that_its_first_argument_names() {
    let scratch = Scratch::new();
    let bin = scratch.join("bin");
    fs::create_dir(&bin).expect("a directory");
    for name in ["etcdctl", "quoratectl"] {
        symlink(ctl_program(), bin.join(name)).expect("a link");
    }
    let server = "--listen-client-urls";
    for (line, status, expected) in [
        ("etcd --help", 0, server),
        ("quorate --help", 0, server),
        ("/usr/local/bin/etcd --help", 0, server),
        ("--data-dir=/srv/etcdctl --help", 0, server),
        ("--name etcdctl --help", 0, server),
        ("etcd gateway --help", 0, "--endpoints"),
        ("etcdctl --help", 0, "Usage: etcdctl"),
        ("../bin/etcdctl --help", 0, "Usage: etcdctl"),
        ("quoratectl --help", 0, "Usage: quoratectl"),
        ("etcdutl version", 1, "cannot run etcdutl"),
        ("etcd etcdctl", 1, "unexpected argument"),
        ("not-etcd", 1, "unexpected argument"),
    ] {
        let mut command = Command::new(server_program());
        command.env_clear().env("PATH", &bin).current_dir(&bin);
        let output = command.args(line.split(' ')).output().expect("it runs");
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).expect("UTF-8");
        assert_eq!(output.status.code(), Some(status), "{line}: {printed}");
        assert!(printed.contains(expected), "{line}: {printed}");
    }
}

#[test]
fn metrics_are_found_in_expressions() {
    let expression = "histogram_quantile(0.99, sum by (a, le) (rate(x_bucket{job=\"$job\",\
                      b!~\"5..\"}[5m]))) / yyy > 0.25 and on (instance) zzz";
    let found = metrics(expression);
    let names: Vec<_> = found.iter().map(|(name, _)| name.as_str()).collect();
    assert_eq!(names, ["x_bucket", "yyy", "zzz"]);
    assert_eq!(
        found[0].1,
        BTreeSet::from(["b".to_owned(), "job".to_owned()])
    );
}

#[tokio::test]
async fn alerts_and_dashboard_use_only_existing_metrics() {
    let mut cluster = Cluster::new(3, &["--metrics=extensive"]).with_https_peers();
    let flags = cluster.peer_tls_flags("peers");
    for member in 0..3 {
        let audit = cluster.path(&format!("audit{member}"));
        let audit = format!("--audit-log-file={}", audit.display());
        cluster.set_flags(member, [&flags[..], &[audit]].concat());
        cluster.run(member);
    }
    cluster.leader().await;
    post(cluster.addresses()[0], "kv/range", &[], json!({})).await;
    let backup = Runner::start(&cluster, "--to archive");
    let mut members = Vec::new();
    for member in 0..3 {
        cluster.get(member, "/v2/keys/missing").await;
        // The round-trip time is sampled only once a second, and the backup has to report first.
        let scrape = || async {
            let response = cluster.get(member, "/metrics").await;
            let metrics = Exposition::parse(&response.body);
            let round_trip = metrics.labels("etcd_network_peer_round_trip_time_seconds_count");
            let age = metrics.labels("quorate_backup_age_seconds");
            (round_trip.is_some() && age.is_some()).then_some(metrics)
        };
        members.push(
            cluster
                .until("the round-trip time and the backup are known", scrape)
                .await,
        );
    }

    members.push(backup.scrape());

    let dashboard: Value = serde_json::from_str(&read("dashboard.json")).expect("JSON");
    let rules: Value = serde_norway::from_str(&read("alerts.yaml")).expect("YAML");
    let mut expressions = Vec::new();
    strings(&dashboard, "expr", &mut expressions);
    strings(&rules, "expr", &mut expressions);
    assert!(expressions.len() > 30, "{expressions:?}");
    for expression in expressions {
        let opened = expression.matches('(').count();
        assert_eq!(opened, expression.matches(')').count(), "{expression}");
        let metrics = metrics(expression);
        assert!(!metrics.is_empty(), "{expression}");
        for (name, selector) in metrics {
            if name == "up" {
                // Prometheus generates it.
                continue;
            }
            // Some metrics exist only on the leader, others only on followers.
            let known = members.iter().find_map(|member| member.labels(&name));
            let known = known.unwrap_or_else(|| panic!("no member has {name}: {expression}"));
            for label in selector {
                let is_known = known.contains(&*label) || TARGET_LABELS.contains(&&*label);
                assert!(is_known, "{name} has no {label}: {expression}");
            }
        }
    }
}
