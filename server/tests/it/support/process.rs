//! Runs a single server as a process, or checks the error with which it fails to start.

use std::io::{BufRead as _, BufReader, Read as _};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{ChildStderr, Command, Stdio};

use quorate_harness::Signal;

use crate::support::assert_contains;
use crate::support::client::{Client, Response};
use crate::support::harness::{SMALL, Scratch};
use crate::support::programs::{ctl_program, server_program};

pub(crate) struct Process {
    pub(crate) child: quorate_harness::Process,
    pub(crate) log: BufReader<ChildStderr>,
    pub(crate) address: SocketAddr,
}

impl Process {
    /// Starts the server and waits until it serves.
    pub(crate) fn start(data_dir: &Path, flags: &[&str]) -> Self {
        Self::start_capturing_log(data_dir, flags).0
    }

    pub(crate) fn in_scratch(flags: &[&str]) -> (Scratch, Self) {
        let scratch = Scratch::new();
        let server = Self::start(&scratch.join("data"), flags);
        (scratch, server)
    }

    /// Like `start`, and also returns the startup log.
    pub(crate) fn start_capturing_log(data_dir: &Path, flags: &[&str]) -> (Self, String) {
        let mut command = command(data_dir, flags);
        let mut child = spawn(command.arg("--log-format=json").stderr(Stdio::piped()));
        let mut log = BufReader::new(child.stderr.take().expect("its log"));
        let (mut stderr, mut line) = (String::new(), String::new());
        let address = loop {
            stderr.push_str(&line);
            line.clear();
            let read = log.read_line(&mut line).expect("a log");
            assert!(read > 0, "the server exited during startup: {stderr}");
            if let Some((_, rest)) = line.split_once("\"address\":\"") {
                let (address, _) = rest.split_once('"').expect("an address");
                break address.parse().expect("an address");
            }
        };
        let this = Self {
            child,
            log,
            address,
        };
        (this, stderr)
    }

    pub(crate) async fn ask(&self, method: &str, target: &str, form: &str) -> Response {
        let mut client = Client::connect(self.address).await;
        client.ask(method, target, form).await
    }

    pub(crate) async fn get(&self, target: &str) -> Response {
        self.ask("GET", target, "").await
    }

    pub(crate) fn signal(&self, signal: Signal) {
        self.child.signal(signal).expect("a running process");
    }

    #[cfg(target_os = "linux")]
    pub(crate) fn peak_bytes(&self) -> u64 {
        quorate_harness::memory(self.child.id(), "VmHWM:").expect("a running process")
    }

    pub(crate) fn wait_for_log(&mut self, expected_text: &str) -> String {
        loop {
            let mut line = String::new();
            let read = self.log.read_line(&mut line).expect("a log");
            assert!(
                read > 0,
                "the process exited before logging {expected_text:?}"
            );
            if line.contains(expected_text) {
                return line;
            }
        }
    }

    /// Sends SIGTERM, expects status 0, and returns the rest of the log.
    #[track_caller]
    pub(crate) fn shut_down(self) -> String {
        let (status, log) = self.signal_and_wait(Signal::TERM);
        assert_eq!(status, Some(0), "{log}");
        log
    }

    pub(crate) fn signal_and_wait(mut self, signal: Signal) -> (Option<i32>, String) {
        self.signal(signal);
        let mut rest = String::new();
        self.log.read_to_string(&mut rest).expect("its log");
        let status = self.child.wait().expect("it ends");
        (status.code(), rest)
    }
}

/// Starts any program, which is killed on drop.
pub(crate) fn spawn(command: &mut Command) -> quorate_harness::Process {
    quorate_harness::Process::spawn(command).expect("the program runs")
}

/// Runs any program to its end, and expects success.
#[track_caller]
pub(crate) fn run(command: &mut Command) {
    let output = command.output().expect("the program runs");
    assert!(output.status.success(), "{command:?}: {output:?}");
}

/// A command that runs quoratectl in `directory` with an empty environment.
pub(crate) fn quoratectl(directory: &Path) -> Command {
    let mut command = Command::new(ctl_program());
    command.env_clear().current_dir(directory);
    command
}

/// A command that runs the server with an empty environment.
pub(crate) fn command(data_dir: &Path, flags: &[&str]) -> Command {
    let mut command = Command::new(server_program());
    command
        .args(SMALL)
        .arg("--data-dir")
        .arg(data_dir)
        .args(flags);
    command.env_clear();
    command
}

/// Checks that startup fails with status 1, and returns the last line of its output.
fn startup_error(data_dir: &Path, flags: &[&str]) -> String {
    let output = command(data_dir, flags).output().expect("the program runs");
    let stderr = String::from_utf8(output.stderr).expect("UTF-8");
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    let lines = stderr.lines().filter(|line| line.starts_with("quorate: "));
    assert_eq!(lines.count(), 1, "{stderr}");
    stderr.lines().last().expect("a line").to_owned()
}

/// Checks that the server refuses to start, with an error that contains all of `expected`.
#[track_caller]
pub(crate) fn check_refused(data_dir: &Path, flags: &[&str], expected: &[&str]) {
    let stderr = startup_error(data_dir, flags);
    for expected_text in expected {
        assert_contains(&stderr, expected_text);
    }
}
