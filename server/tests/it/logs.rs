//! Tests of log output.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::process::Command;

use serde_json::{Map, Value};

use crate::support::assert_contains;
use crate::support::client::Client;
use crate::support::cluster::{Cluster, write};
use crate::support::harness::Scratch;
use crate::support::process::{Process, command, quoratectl, run};
use crate::support::v3::{connect, put, range_request};

type Line = Map<String, Value>;

/// Stops a server and returns the JSON lines that it logged since it began to serve.
fn stop_and_read_log(server: Process) -> Vec<Line> {
    let log = server.shut_down();
    let lines = log.lines().map(|line| {
        let fields: Line = serde_json::from_str(line).expect(line);
        for name in ["timestamp", "level", "message"] {
            assert!(fields.get(name).is_some_and(Value::is_string), "{line}");
        }
        fields
    });
    lines.collect()
}

const SLOW: &str = "slow request";

fn has_message(log: &[Line], message: &str) -> bool {
    log.iter().any(|line| line["message"] == message)
}

#[tokio::test]
async fn slow_requests_are_logged_without_values() {
    let flag = "--log-slow-requests=1ns";
    let (_scratch, server) = Process::in_scratch(&[flag]);
    let mut client = Client::connect(server.address).await;
    let target = "/v2/keys/a?prevExist=false&value=secret";
    client.put(target, "value=secret").await;
    client.get("/v2/keys/a?wait=true&waitIndex=1").await;
    for _ in 0..20 {
        client.get("/version").await;
    }
    let log = stop_and_read_log(server);
    assert!(has_message(&log, "stopping"), "{log:?}");
    let slow = log.iter().filter(|line| line["message"] == SLOW);
    let slow: Vec<_> = slow.collect();
    let first = slow[0];
    let expected = [("method", "PUT"), ("path", "/v2/keys/a"), ("level", "WARN")];
    for (name, value) in expected {
        assert_eq!(first[name], value, "{first:?}");
    }
    assert_eq!(first["status"], 201);
    for phase in ["took_ms", "body_ms", "member_ms", "answer_ms", "left_out"] {
        assert!(first[phase].is_u64(), "{phase}: {first:?}");
    }
    assert!(!format!("{log:?}").contains("secret"), "{log:?}");
    assert!(
        slow[1..].iter().all(|line| line["path"] == "/version"),
        "no watch: {slow:?}"
    );
    assert!(slow.len() <= 20, "some are left out: {}", slow.len());
}

#[tokio::test]
async fn a_slow_range_is_logged_with_its_client_keys_and_waits() {
    let (_scratch, server) = Process::in_scratch(&["--log-slow-requests=1ns"]);
    let client = connect(server.address);
    for key in ["/\x1b\n/a", "/\x1b\n/b"] {
        put(&client, key, &"secret".repeat(20_000)).await;
    }
    let range = client.range(range_request("/\x1b\n/", "/\x1b\n0")).await;
    assert_eq!(range.expect("a range").count, 2);
    let log = stop_and_read_log(server);
    let range = log.iter().find(|line| line.contains_key("range_end"));
    let range = range.expect("a line about the range");
    assert_eq!(range["key"], r"/\x1b\x0a/");
    assert_eq!(range["range_end"], r"/\x1b\x0a0");
    assert_eq!(range["count"], 2);
    assert!(
        range["response_bytes"].as_u64() > Some(240_000),
        "{range:?}"
    );
    assert!(
        range["client"].to_string().contains("127.0.0.1:"),
        "{range:?}"
    );
    for wait in ["admission_ms", "disk_ms", "replication_ms", "reader_ms"] {
        assert!(range[wait].is_u64(), "{wait}: {range:?}");
    }
    assert!(!format!("{log:?}").contains("secret"), "{log:?}");
}

#[tokio::test]
async fn the_log_level_can_be_changed_at_runtime() {
    let (_scratch, server) = Process::in_scratch(&["--log-slow-requests=0"]);
    let mut client = Client::connect(server.address).await;
    for (level, status) in [("DEBUG", 204), ("loud", 400), ("error", 204)] {
        let json = [("Content-Type", "application/json")];
        let wanted = format!("{{\"Level\":\"{level}\"}}");
        let response = client
            .ask_with("PUT", "/config/local/log", &json, &wanted)
            .await;
        assert_eq!(response.status, status, "{level}");
    }
    let log = stop_and_read_log(server);
    assert!(!has_message(&log, "stopping"), "{log:?}");
    assert!(!has_message(&log, SLOW), "{log:?}");
}

#[test]
fn the_lines_that_test_fixtures_wait_for_are_logged() {
    let scratch = Scratch::new();
    let log = Process::start(&scratch.join("data"), &[]).shut_down();
    for text in [
        r#""service":"","status":"SERVING""#,
        "serving client traffic insecurely; this is strongly discouraged!",
        "ready to serve client requests",
    ] {
        assert!(log.contains(text), "{text}: {log}");
    }
}

#[test]
fn each_line_for_the_journal_has_its_priority() {
    let scratch = Scratch::new();
    let (journal, data) = (scratch.join("journal"), scratch.join("two\nlines"));
    // A file cannot be a data directory.
    fs::write(&data, "").expect("written");
    let priorities = |command: &mut Command, other_stream: u64| {
        let file = fs::File::create(&journal).expect("created");
        let metadata = file.metadata().expect("a file");
        let stream = format!("{}:{}", metadata.dev(), metadata.ino() + other_stream);
        let status = command.env("JOURNAL_STREAM", stream).stderr(file).status();
        assert!(!status.expect("the program runs").success());
        let log = fs::read_to_string(&journal).expect("a log");
        let lines = log.lines().filter_map(|line| line.strip_prefix('<'));
        let mut found = Vec::from_iter(lines.map(|line| line[..1].to_owned()));
        assert!([0, log.lines().count()].contains(&found.len()), "{log}");
        found.dedup();
        found.concat()
    };
    // If another test holds the default peer port, the log has one more line.
    let peers = "--listen-peer-urls=http://127.0.0.1:0";
    let flags = ["--log-outputs=systemd/journal", "--max-wals=1", peers];
    assert_eq!(priorities(&mut command(&data, &flags), 0), "643");
    assert_eq!(priorities(&mut command(&data, &flags), 1), "");
    assert_eq!(priorities(&mut command(&data, &["--nmae"]), 0), "3");
    let mut backup = quoratectl(&scratch.join("."));
    assert_eq!(priorities(backup.args(["backup", "run"]), 0), "3");
}

#[test]
fn errors_of_the_table_store_are_logged() {
    let scratch = Scratch::new();
    let data = scratch.join("data");
    let (server, startup) = Process::start_capturing_log(&data, &[]);
    assert!(!startup.contains("fjall"), "{startup}");
    stop_and_read_log(server);
    // The table store takes this for a marker of its own obsolete format, and logs an error.
    fs::write(data.join("tables.1/keyspaces/1/version"), "").expect("written");
    let output = command(&data, &[]).output().expect("the program runs");
    assert_contains(&String::from_utf8_lossy(&output.stderr), "lsm_tree");
}

#[test]
fn every_output_gets_the_log_and_a_fatal_error() {
    let scratch = Scratch::new();
    let (first, second) = (scratch.join("first"), scratch.join("second"));
    fs::write(&first, "earlier\n").expect("written");
    let flag = format!(
        "--log-outputs={},stdout,{}",
        first.display(),
        second.display()
    );
    // A file cannot be a data directory.
    let output = command(&first, &[&flag])
        .output()
        .expect("the program runs");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        stderr.starts_with("quorate: ") && stderr.lines().count() == 1,
        "{stderr}"
    );
    let messages = |log: &str| -> Vec<Value> {
        let lines = log
            .lines()
            .map(|line| serde_json::from_str::<Value>(line).expect(line));
        lines.map(|line| line["message"].clone()).collect()
    };
    let expected = messages(&String::from_utf8_lossy(&output.stdout));
    assert_eq!(expected.first(), Some(&"quorate".into()));
    assert_eq!(expected.last(), Some(&"exiting".into()));
    let [first, second] = [first, second].map(|path| fs::read_to_string(path).expect("a log"));
    assert_eq!(
        messages(first.strip_prefix("earlier\n").expect("appended")),
        expected
    );
    assert_eq!(messages(&second), expected);
}

#[tokio::test]
async fn an_unwritable_log_file_is_replaced_by_stderr() {
    let scratch = Scratch::new();
    let path = scratch.join("missing/log").display().to_string();
    let flag = format!("--log-outputs={path}");
    let cluster = Cluster::start(1, &[&flag]).await;
    let message = format!("cannot open the log file {path}");
    cluster.wait_for_log(0, &message).await;
}

#[tokio::test]
async fn a_full_or_blocked_output_stalls_neither_the_member_nor_the_others() {
    let mut cluster = Cluster::new(1, &[]);
    let pipe = cluster.path("pipe");
    run(Command::new("mkfifo").arg(&pipe));
    let mut options = fs::File::options();
    let mut unread = options.read(true).write(true).open(&pipe).expect("a pipe");
    rustix::fs::fcntl_setfl(&unread, rustix::fs::OFlags::NONBLOCK).expect("a flag");
    while unread.write(b"x").is_ok() {}
    let flag = format!("--log-outputs={},/dev/full,stderr", pipe.display());
    cluster.set_flags(0, vec![flag]);
    cluster.run_until_logged(0, "No space left on device").await;
    write(&cluster, "served").await;
    assert!(
        cluster
            .metric_is_nonzero(0, "quorate_log_lines_dropped_total")
            .await
    );
    cluster.shut_down(0).await;
    cluster.wait_for_log(0, "stopping").await;
}
