//! Tests of backup, restore, import and export, through `quoratectl` and server processes.

mod access;
mod auth_revision;
mod continuous;
mod etcd;
mod etcd_v3;
mod follow;
mod format;
mod import;
mod import_v3;
mod local_input;
mod outage;
mod permissions;
mod restore;
mod revision_jump;
mod settings;
mod swap;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value as Json;

use crate::support::blocking;
use crate::support::client::Response;
use crate::support::harness::Scratch;
use crate::support::process::{Process, quoratectl};
use crate::support::session::{basic, get_as};

struct Ctl(Scratch);

impl Ctl {
    fn new() -> Self {
        Self(Scratch::new())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    fn serve(&self, data_dir: &str) -> Process {
        Process::start(&self.path(data_dir), &[])
    }

    fn command(&self, line: &str) -> Command {
        let mut command = quoratectl(&self.path(""));
        command
            .args(["--no-sync", "--total-timeout=60s"])
            .args(line.split(' '));
        command
    }

    /// Expects success, and returns standard output and standard error.
    #[track_caller]
    fn run(&self, line: &str) -> (String, String) {
        let output = self.command(line).output().expect("quoratectl runs");
        assert!(output.status.success(), "{line}: {output:?}");
        [output.stdout, output.stderr]
            .map(|text| String::from_utf8(text).expect("UTF-8"))
            .into()
    }

    #[track_caller]
    fn json(&self, line: &str) -> Json {
        serde_json::from_str(&self.run(&format!("--json {line}")).0).expect("JSON")
    }

    #[track_caller]
    fn fails(&self, line: &str, reason: &str) {
        let output = self.command(line).output().expect("quoratectl runs");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.code() == Some(1) && stderr.contains(reason),
            "{line}: {output:?}"
        );
    }
}

fn on(server: &Process, line: &str) -> String {
    format!("--endpoints={} {line}", server.address)
}

fn keys(address: SocketAddr, method: &str, target: &str) -> Response {
    blocking::ask(address, method, &format!("/v2/keys{target}"), "").expect("a response")
}

fn value(server: &Process, key: &str) -> String {
    keys(server.address, "GET", key).field("value")
}

fn raise_index(server: &Process, index: u64) -> Response {
    let body = format!(r#"{{"index":{index}}}"#);
    blocking::ask(server.address, "PUT", "/admin/index", &body).expect("a response")
}

fn watch_from(address: SocketAddr, key: &str, index: u64) -> Response {
    let target = format!("{key}?wait=true&waitIndex={index}");
    keys(address, "GET", &target)
}

/// Sends a v2 PUT for each target, which is a key with an optional query.
#[track_caller]
fn put(server: &Process, targets: &[&str]) {
    for target in targets {
        let response = keys(server.address, "PUT", target);
        assert!(response.is_done(), "{}", response.body);
    }
}

/// The status of a GET with `credentials`, given as `user:password`.
async fn status_as(server: &Process, credentials: &str, target: &str) -> u16 {
    let response = get_as(server.address, target, &basic(credentials)).await;
    response.status
}
