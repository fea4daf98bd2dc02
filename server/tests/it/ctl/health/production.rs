//! `doctor` on the recommended cluster: one from `init`, with mutual TLS, users and a backup.

use std::fs::{self, File};
use std::process::Command;
use std::time::{Duration, Instant};

use quorate_harness::Process;
use tokio::time::sleep;

use crate::support::authority::replace;
use crate::support::cluster::free_port;
use crate::support::ctl::{Ctl, Finished, Running, TIMEOUT};
use crate::support::harness::Scratch;
use crate::support::process::spawn;
use crate::support::programs::server_program;
use crate::support::{assert_contains, exit};

const MEMBERS: [&str; 2] = ["a", "b"];
const STRICT: &str = "doctor --strict --min-free-disk=0";

/// Each member and client runs on a copy of its folder, as on a machine of its own.
struct Site {
    members: Vec<Process>,
    ctl: Ctl,
    scratch: Scratch,
}

impl Site {
    async fn start() -> Self {
        let [a, b] = MEMBERS.map(|_| free_port_pair());
        let mut site = Self {
            members: Vec::new(),
            ctl: Ctl(format!("https://{a},https://{b}")),
            scratch: Scratch::new(),
        };
        site.edit(&format!("init DIR a={a} b={b}")).await;
        site.edit("cert add DIR app").await;
        for folder in ["a", "b", "root", "app"] {
            site.copy(folder, "");
        }
        for name in MEMBERS {
            let folder = site.scratch.join(name);
            let mut command = Command::new(server_program());
            command.env_clear().current_dir(&folder);
            command.args(["--config-file=quorate.yaml", "--data-dir=data"]);
            command.args(["--wal-segment-bytes=4MiB", "--disk-reserve-bytes=0"]);
            command.stderr(File::create(folder.join("log")).expect("a file"));
            site.members.push(spawn(&mut command));
        }
        site.await_line("2 members have equal hashes").await;
        site.ok("put /secret 1").await;
        site.ok(&format!(
            "snapshot save {}",
            site.scratch.join("backup").display()
        ))
        .await;
        site.ok("--api=v3 user add root --no-password").await;
        site
    }

    /// Runs `init` or `cert`.
    async fn edit(&self, line: &str) {
        let directory = self.scratch.join("cluster").display().to_string();
        self.ctl.ok(&line.replace("DIR", &directory)).await;
    }

    /// Delivers the files of a folder whose names begin with `prefix`.
    fn copy(&self, folder: &str, prefix: &str) {
        let target = self.scratch.join(folder);
        fs::create_dir_all(&target).expect("a folder");
        let files = fs::read_dir(self.scratch.join("cluster").join(folder)).expect("a folder");
        for file in files.flatten() {
            if file.file_name().to_string_lossy().starts_with(prefix) {
                let text = fs::read_to_string(file.path()).expect("a file");
                replace(&target.join(file.file_name()), &text);
            }
        }
    }

    fn spawn_as(&self, client: &str, line: &str) -> Running {
        let files = self.scratch.join(client).join("client");
        let line = format!(
            "--cacert={0}-ca.crt --cert={0}.crt --key={0}.key {line}",
            files.display()
        );
        self.ctl.spawn(&line)
    }

    async fn run_as(&self, client: &str, line: &str) -> Finished {
        self.spawn_as(client, line).finish().await
    }

    async fn ok(&self, line: &str) -> String {
        let finished = self.run_as("root", line).await;
        assert_eq!(finished.code, Some(0), "{line}: {finished:?}");
        finished.stdout
    }

    /// Runs `doctor` until its result is expected, each time after a `call` of the client `app`.
    async fn doctor_until(
        &self,
        call: Option<&str>,
        is_expected: impl Fn(&Finished) -> bool,
    ) -> Finished {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            if let Some(line) = call {
                self.run_as("app", line).await;
            }
            let finished = self.run_as("root", STRICT).await;
            if is_expected(&finished) {
                return finished;
            }
            assert!(Instant::now() < deadline, "{finished:?}");
            sleep(Duration::from_millis(300)).await;
        }
    }

    async fn await_line(&self, text: &str) -> Finished {
        self.doctor_until(None, |it| it.stdout.contains(text)).await
    }

    async fn await_warning(&self, text: &str) {
        let finished = self.await_line(&format!("WARN  trust: {text}")).await;
        assert_eq!(finished.code, Some(exit::UNHEALTHY));
    }

    /// Only a slow test machine may fail the strict check.
    async fn await_pass(&self) {
        const ALLOWED: [&str; 5] = ["ok ", "note ", " ", "WARN  fsync", "WARN  bottleneck"];
        let is_allowed = |line: &str| ALLOWED.iter().any(|it| line.starts_with(it));
        let passes = |it: &Finished| {
            it.code == Some(0) || it.stdout.contains("WARN") && it.stdout.lines().all(is_allowed)
        };
        self.doctor_until(None, passes).await;
    }

    async fn call_until(&self, line: &str, text: &str) {
        self.doctor_until(Some(line), |it| it.stdout.contains(text))
            .await;
    }
}

/// `init` puts the peer port after the client port.
fn free_port_pair() -> String {
    loop {
        let (client, peer) = (free_port(), free_port());
        if peer.port() == client.port() + 1 {
            return client.to_string();
        }
    }
}

#[tokio::test]
async fn each_step_of_a_change_of_ca_passes_only_once_its_files_are_everywhere() {
    let site = Site::start().await;
    site.ok("--api=v3 auth enable").await;
    site.await_pass().await;

    site.edit("cert new-ca DIR").await;
    site.copy("root", "");
    site.await_warning("--cacert has the new CA").await;
    site.copy("a", "");
    site.await_warning("for client TLS, the members have different CA bundles")
        .await;
    site.copy("b", "client");
    site.await_warning("the client and peer files of b").await;
    site.await_warning("for peer TLS, the members have different CA bundles")
        .await;
    site.copy("b", "");
    site.copy("app", "");
    site.await_pass().await;

    site.edit("cert renew DIR").await;
    site.copy("a", "");
    site.await_warning("for client TLS, the members have different issuers")
        .await;
    site.await_warning("the certificate of this client is not yet")
        .await;
    site.copy("root", "");
    site.await_warning("the certificate of b is not yet").await;
    site.copy("b", "");
    site.ok("--api=v3 user add app --no-password").await;
    site.ok("--api=v3 user grant-role app root").await;
    let watch = site.spawn_as("app", "--api=v3 watch /secret");
    site.await_line("\"app\" has connected with a certificate that is from the old CA")
        .await;
    site.await_pass().await;

    site.edit("cert drop-old-ca DIR").await;
    site.copy("root", "");
    site.await_warning("a still trusts the old CA").await;
    site.copy("a", "");
    site.copy("b", "");
    let finished = site.await_line("WARN  clients: the client \"app\"").await;
    assert_contains(&finished.stdout, "so it cannot connect again");
    assert_eq!(finished.code, Some(exit::UNHEALTHY));
    drop(watch);
    site.call_until(
        "member list",
        "certificate of \"app\": its CA \"quorate client-ca",
    )
    .await;
    site.await_pass().await;

    site.edit("cert new-ca DIR").await;
    site.copy("a", "");
    site.await_warning("--cacert lacks the new CA").await;
}

#[tokio::test]
async fn a_denied_application_is_a_note_and_an_error_in_top() {
    let site = Site::start().await;
    site.ok("--api=v3 user add app --no-password").await;
    site.ok("--api=v3 auth enable").await;
    site.call_until("--api=v3 get /secret", "etcdserver: permission denied")
        .await;
    let top = site.ok("top --by request --last 5m").await;
    assert_contains(&top, "DENIED/S");
    assert_contains(&top, "/secret  app@127.0.0.1");
    assert!(!top.contains("Errors: 0.0%"), "{top}");
    site.call_until("--api=v2 get /secret", "HTTP status 401")
        .await;
    let report = site.run_as("root", STRICT).await.stdout;
    assert_contains(&report, "keeps denying calls of app@127.0.0.1");
    assert_contains(&report, "docs/troubleshooting.md#permission-denied");
    site.await_pass().await;
}

#[tokio::test]
async fn guests_who_can_read_the_keys_of_v3_are_a_warning() {
    let site = Site::start().await;
    site.ok("--api=v2 auth enable").await;
    site.ok("--api=v2 role grant guest --read --path /*").await;
    site.await_line("WARN  access: guests without credentials may read /*")
        .await;
    site.ok("--api=v3 auth enable").await;
    site.await_pass().await;
}
