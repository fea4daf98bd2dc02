//! Runs quoratectl against a cluster.

use std::net::SocketAddr;
use std::process::Stdio;
use std::time::Duration;

use quorate_client::GrpcClient;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

use crate::support::cluster::Cluster;
use crate::support::harness::TestServer;
use crate::support::programs::ctl_program;
use crate::support::v3::connect;
use crate::support::{assert_contains, exit};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs quoratectl with these endpoints. Arguments are given as one string, split at spaces.
pub(crate) struct Ctl(pub(crate) String);

/// A process that is killed when dropped.
pub(crate) struct Running {
    pub(crate) child: Child,
    pub(crate) stdout: BufReader<ChildStdout>,
}

#[derive(Debug)]
pub(crate) struct Finished {
    pub(crate) code: Option<i32>,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

pub(crate) async fn with_server(flags: &[&str]) -> (TestServer, Ctl) {
    let server = TestServer::start(flags).await;
    let ctl = Ctl::new(&[server.address]);
    (server, ctl)
}

pub(crate) async fn with_client(flags: &[&str]) -> (TestServer, Ctl, GrpcClient) {
    let (server, ctl) = with_server(flags).await;
    let client = connect(server.address);
    (server, ctl, client)
}

pub(crate) async fn with_cluster(size: usize, flags: &[&str]) -> (Cluster, Ctl) {
    let cluster = Cluster::start(size, flags).await;
    let ctl = Ctl::new(&cluster.addresses());
    (cluster, ctl)
}

/// Expects success, and returns standard output.
pub(crate) async fn output_of(command: &mut Command) -> String {
    Running::start(command).exits(0).await.stdout
}

impl Ctl {
    pub(crate) fn new(addresses: &[SocketAddr]) -> Self {
        let urls: Vec<_> = addresses
            .iter()
            .map(|address| format!("http://{address}"))
            .collect();
        Self(urls.join(","))
    }

    pub(crate) fn command(&self, arguments: &str) -> Command {
        let mut command = Command::new(ctl_program());
        command
            .env_clear()
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
            .args(["--endpoints", &self.0, "--total-timeout=30s"])
            .args(arguments.split(' '));
        command
    }

    pub(crate) fn spawn(&self, arguments: &str) -> Running {
        Running::start(&mut self.command(arguments))
    }

    /// Starts a command that runs a program, such as `lock`, with `sh -c script` as that program.
    pub(crate) fn spawn_script(&self, arguments: &str, script: &str) -> Running {
        Running::start(self.command(arguments).args(["--", "sh", "-c", script]))
    }

    pub(crate) async fn exits(&self, arguments: &str, code: i32) -> Finished {
        self.spawn(arguments).exits(code).await
    }

    /// Expects success, and returns standard output.
    pub(crate) async fn ok(&self, arguments: &str) -> String {
        self.exits(arguments, 0).await.stdout
    }

    /// Expects the exit code `code`, with `message` on standard error.
    pub(crate) async fn fails(&self, arguments: &str, code: i32, message: &str) {
        let finished = self.exits(arguments, code).await;
        assert!(
            finished.stderr.contains(message),
            "{arguments}: {finished:?}"
        );
    }

    pub(crate) async fn rejects(&self, arguments: &str, message: &str) {
        self.fails(arguments, exit::FAILURE, message).await;
    }

    pub(crate) async fn request_fails(&self, arguments: &str, message: &str) {
        self.fails(arguments, exit::REQUEST_FAILED, message).await;
    }

    /// Expects success, with `message` on standard error.
    pub(crate) async fn warns(&self, arguments: &str, message: &str) {
        self.fails(arguments, 0, message).await;
    }

    /// The last line of a command's JSON output, whatever its exit code.
    pub(crate) async fn json(&self, arguments: &str) -> Value {
        let finished = self.spawn(&format!("--json {arguments}")).finish().await;
        let line = finished.stdout.lines().next_back().unwrap_or_default();
        serde_json::from_str(line).unwrap_or_else(|_| panic!("{arguments}: {finished:?}"))
    }

    /// Writes a key and returns its index.
    pub(crate) async fn set(&self, key: &str) -> u64 {
        let event = self.json(&format!("set {key} value")).await;
        event["node"]["modifiedIndex"].as_u64().expect("an index")
    }
}

impl Running {
    pub(crate) fn start(command: &mut Command) -> Self {
        Self::with_stdin(command, Stdio::null())
    }

    pub(crate) fn with_stdin(command: &mut Command, stdin: Stdio) -> Self {
        command
            .stdin(stdin)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut child = command
            .kill_on_drop(true)
            .spawn()
            .expect("the program starts");
        let stdout = BufReader::new(child.stdout.take().expect("piped"));
        Self { child, stdout }
    }

    pub(crate) async fn line(&mut self) -> String {
        let mut line = String::new();
        let read = timeout(TIMEOUT, self.stdout.read_line(&mut line)).await;
        if read.expect("a line in time").expect("UTF-8") == 0 {
            panic!("the output ended: {:?}", self.finish().await);
        }
        line.trim_end().to_owned()
    }

    pub(crate) fn signal(&self, signal: Signal) {
        let pid = self
            .child
            .id()
            .and_then(|id| Pid::from_raw(id.cast_signed()));
        kill_process(pid.expect("a running process"), signal).expect("signal sent");
    }

    /// Waits for the process and for every descendant that inherited its output.
    pub(crate) async fn finish(&mut self) -> Finished {
        let (mut stdout, mut stderr) = (String::new(), String::new());
        let mut errors = self.child.stderr.take().expect("piped");
        let all = async {
            tokio::try_join!(
                self.child.wait(),
                self.stdout.read_to_string(&mut stdout),
                errors.read_to_string(&mut stderr)
            )
        };
        let (status, ..) = timeout(TIMEOUT, all)
            .await
            .expect("an exit in time")
            .expect("UTF-8");
        Finished {
            code: status.code(),
            stdout,
            stderr,
        }
    }

    pub(crate) async fn exits(&mut self, code: i32) -> Finished {
        let finished = self.finish().await;
        assert_eq!(finished.code, Some(code), "{finished:?}");
        finished
    }

    pub(crate) async fn fails(&mut self, code: i32, message: &str) {
        assert_contains(&self.exits(code).await.stderr, message);
    }
}
