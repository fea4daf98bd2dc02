//! Provokes errors, follows the advice in their messages, and checks the data and the clients.
//! The table is `testdata/advice.txt`, which describes its own syntax.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};

use tokio::process::Command;

use super::super::Running;
use super::{Lab, Service};
use crate::support::authority::Authority;
use crate::support::cluster::Cluster;
use crate::support::ctl::with_cluster;
use crate::support::files::testdata;
use crate::support::programs::{ctl_program, server_directory, server_program};

/// The line that a server logs once it takes requests.
const READY: &str = "ready to serve";

/// Runs the commands of the table.
struct Operator {
    lab: Lab,
    /// The second cluster, of one member, which the table's `quorate` lines start.
    other: Cluster,
    is_other_running: bool,
    /// Shell commands that set the directory and the variables.
    prelude: String,
}

impl Operator {
    async fn start() -> Self {
        let (lab, other) = (Lab::start(1, &[]).await, Cluster::new(1, &[]));
        fs::create_dir(lab.path("bin")).expect("a directory");
        for name in ["quoratectl", "etcdctl", "etcdutl"] {
            symlink(ctl_program(), lab.path(&format!("bin/{name}"))).expect("a link");
        }
        let authority = Authority::new("CA");
        let (cert, key) = authority.sign("app", |_| {});
        for (name, pem) in [
            ("ca.pem", authority.pem()),
            ("cert.pem", cert),
            ("key.pem", key),
        ] {
            fs::write(lab.path(name), pem).expect("a file");
        }
        let server = server_program();
        let fixtures = server_directory().join("testdata").display().to_string();
        let prelude = format!(
            "cd {}; PATH=$PWD/bin:$PATH TESTDATA={fixtures} MAIN={} MAIN_PEER={} OTHER={} \
             OTHER_PEER={}; \
             SERVER={server} HTTPS=\"--listen-client-urls https://$OTHER --advertise-client-urls \
             https://$OTHER\" PEER_HTTPS=\"--listen-peer-urls https://$OTHER_PEER \
             --initial-advertise-peer-urls https://$OTHER_PEER \
             --initial-cluster m0=https://$OTHER_PEER\"; \
             other() {{ ETCDCTL_ENDPOINTS=http://$OTHER quoratectl \"$@\"; }}\n",
            lab.path(""),
            lab.cluster.addresses()[0],
            lab.cluster.peer_address(0),
            other.addresses()[0],
            other.peer_address(0),
        );
        Self {
            lab,
            other,
            is_other_running: false,
            prelude,
        }
    }

    /// Runs one row of the table, and checks that the main cluster still serves its data.
    async fn follow(&mut self, row: &[&str]) -> Result<(), String> {
        let mut output = String::new();
        for line in row {
            let is_expected = if let Some(text) = line.strip_prefix("> ") {
                output.contains(text)
            } else {
                let must_succeed = !line.starts_with("! ");
                let command = line.strip_prefix("! ").unwrap_or(line);
                let (succeeded, printed) = self.run(command).await;
                output = printed;
                succeeded == must_succeed
            };
            if !is_expected {
                return Err(format!("{line}\n{output}"));
            }
        }
        let service = self.lab.measure_service().await;
        if service != Service::Full {
            return Err(format!("{row:?} leaves {service:?}"));
        }
        Ok(())
    }

    /// Returns whether the command succeeded, and its output.
    async fn run(&mut self, line: &str) -> (bool, String) {
        if line == "stop" {
            self.stop().await;
            return (true, String::new());
        }
        if let Some(flags) = line.strip_prefix("quorate ") {
            return self.serve(flags).await;
        }
        let mut shell = Command::new("sh");
        shell
            .env_clear()
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        shell.args([
            "-ec",
            &format!(
                "{}export ETCDCTL_ENDPOINTS=http://$MAIN; {line}",
                self.prelude
            ),
        ]);
        let finished = Running::start(&mut shell).finish().await;
        (finished.code == Some(0), finished.stdout + &finished.stderr)
    }

    async fn stop(&mut self) {
        if std::mem::take(&mut self.is_other_running) {
            self.other.stop(0).await;
        }
    }

    /// Starts the other member, and waits until it serves or exits.
    async fn serve(&mut self, flags: &str) -> (bool, String) {
        self.stop().await;
        let wrapper = self.other.path("wrapper");
        let script = format!("#!/bin/sh\n{}exec $SERVER \"$@\" {flags}\n", self.prelude);
        fs::write(&wrapper, script).expect("a file");
        fs::set_permissions(&wrapper, Permissions::from_mode(0o755)).expect("a file");
        let since = self.other.log(0).len();
        self.other.set_program(0, Some(wrapper));
        self.other.run(0);
        self.is_other_running = self.other.logs_or_exits(0, since, READY).await;
        (self.is_other_running, self.other.log(0).split_off(since))
    }
}

impl Lab {
    /// Starts a member, which must exit and print `advice`.
    async fn expect_refusal(&mut self, member: usize, flags: &[&str], advice: &str) {
        // The other members may log an error too.
        self.has_had_problem.set(true);
        let since = self.cluster.log(member).len();
        self.run(member, flags);
        assert_eq!(self.cluster.wait_for_exit(member).await, Some(1));
        self.running.remove(&member);
        let log = &self.cluster.log(member)[since..];
        assert!(log.contains(advice), "no {advice:?} in {log}");
    }
}

#[tokio::test]
async fn a_refused_membership_change_is_not_called_an_internal_error() {
    let (_cluster, ctl) = with_cluster(1, &[]).await;
    for (line, reason) in [
        ("--api v2 member remove m0", "vot"),
        ("--api v2 member promote m0", "learner"),
    ] {
        let error = ctl.spawn(line).finish().await.stderr;
        assert!(
            error.contains(reason) && !error.contains("Internal"),
            "{error}"
        );
    }
}

#[tokio::test]
#[ignore = "the `health` gate runs it"]
async fn the_advice_in_errors_works() {
    let table = fs::read_to_string(testdata("advice.txt")).expect("the table");
    let lines: Vec<_> = table.lines().filter(|it| !it.starts_with('#')).collect();
    let (mut operator, mut failures) = (Operator::start().await, Vec::new());
    for row in lines.split(|it| it.is_empty()).filter(|it| !it.is_empty()) {
        let advice = row.iter().position(|it| it.starts_with("> "));
        assert!(
            advice.is_some_and(|at| at + 1 < row.len()),
            "{row:?} follows no advice"
        );
        failures.extend(operator.follow(row).await.err());
    }
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

#[tokio::test]
#[ignore = "the `health` gate runs it"]
async fn the_advice_of_a_member_that_cannot_start_works() {
    const JOIN: &str = "--initial-cluster-state=existing";
    const REPLACE: &str = "`quoratectl member replace NAME`, and start with an empty directory";

    let mut lab = Lab::start(3, &["access", "backup"]).await;
    let wal_dir = format!("--wal-dir={}", lab.path("disk"));
    let add = format!("member add m2 --peer-urls {}", lab.cluster.peer_url(2));
    lab.expect("healthy").await;
    // What is lost (the data directory, the `--wal-dir` or the link to it), and the advice.
    for (lost, advice) in [
        ("m2", "run `quoratectl member replace m2`"),
        ("disk", REPLACE),
        ("m2/wal", REPLACE),
    ] {
        lab.stop(2).await;
        fs::remove_dir_all(lab.path(lost)).expect("a directory");
        lab.expect_refusal(2, &[], advice).await;
        lab.ok("member replace m2").await;
        let removed = fs::remove_dir_all(lab.cluster.data_dir(2));
        assert_eq!(removed.is_ok(), lost != "m2", "a refusal creates nothing");
        lab.run(2, &[JOIN, &wal_dir]);
        lab.expect("healthy").await;
    }

    lab.stop(2).await;
    lab.ok("member remove m2").await;
    for lost in ["m2", "disk"] {
        fs::remove_dir_all(lab.path(lost)).expect("a directory");
    }
    lab.expect_refusal(2, &[JOIN], "run `member add` first")
        .await;
    lab.ok(&add).await;
    lab.run(2, &[JOIN, &wal_dir]);
    lab.expect("healthy").await;

    lab.stop(2).await;
    fs::rename(lab.path("disk"), lab.path("mount")).expect("a directory");
    lab.expect_refusal(
        2,
        &[&wal_dir],
        "--wal-dir names the directory that holds it",
    )
    .await;
    lab.run(2, &[&format!("--wal-dir={}", lab.path("mount"))]);
    lab.expect("healthy").await;

    let refusal = lab.ctl_at(&lab.endpoints, "member replace m2").await.stderr;
    assert!(refusal.contains("use --force"), "{refusal}");
    lab.ok("member replace m2 --force").await;
    lab.destroy(2);
    lab.run(2, &[JOIN]);
    lab.expect("healthy").await;
}
