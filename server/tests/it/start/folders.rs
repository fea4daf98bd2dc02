//! Runs members from the folders of `quoratectl init`, as an operator would.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Command, Output};

use quorate_harness::{Process, Wait};
use serde_json::Value;

use crate::support::cluster::{TIMEOUT, free_port};
use crate::support::files::files;
use crate::support::harness::Scratch;
use crate::support::process::run;
use crate::support::programs::{ctl_program, server_program};

const FLAGS: &str = "--wal-segment-bytes=1MiB --disk-reserve-bytes=0 --log-format=console";

/// Keys of the configuration from `init` that tests change.
const IN_FILE: [&str; 5] = [
    "name",
    "listen-client-urls",
    "listen-peer-urls",
    "initial-advertise-peer-urls",
    "initial-cluster",
];

/// Each letter of a `names` argument is a member. Paths are relative to the directory of `init`.
pub(super) struct Folders {
    running: BTreeMap<char, Process>,
    pub(super) clients: BTreeMap<char, SocketAddr>,
    pub(super) peers: BTreeMap<char, SocketAddr>,
    scratch: Scratch,
}

impl Folders {
    pub(super) fn init(names: &str) -> Self {
        let ports = || names.chars().map(|it| (it, free_port())).collect();
        let folders = Self {
            running: BTreeMap::new(),
            clients: ports(),
            peers: ports(),
            scratch: Scratch::new(),
        };
        // `init` assigns adjacent ports, which may be taken, so these are only placeholders.
        let members = names.chars().zip((101..).step_by(2));
        let arguments = members
            .clone()
            .map(|(name, port)| format!("{name}=127.0.0.1:{port}"));
        run(Command::new(ctl_program())
            .arg("init")
            .arg(folders.path(""))
            .args(arguments));
        for (name, port) in members {
            for (old, new) in [
                (port, folders.clients[&name]),
                (port + 1, folders.peers[&name]),
            ] {
                for end in [",", "\n"] {
                    folders.edit(
                        names,
                        &format!("127.0.0.1:{old}{end}"),
                        &format!("{new}{end}"),
                    );
                }
            }
        }
        folders
    }

    /// A running cluster with authentication, and the key `/kept`.
    pub(super) fn with_data(names: &str) -> Self {
        let mut folders = Self::init(names);
        folders.start(names, "");
        folders.wait_for_health(names);
        for line in [
            "put /kept yes",
            "user add root --no-password",
            "auth enable",
        ] {
            folders.ok(names, line);
        }
        folders.expect_data(names);
        folders
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.scratch.join("cluster").join(name)
    }

    pub(super) fn shell(&self, script: &str) {
        run(Command::new("sh")
            .args(["-ec", script])
            .current_dir(self.path("")));
    }

    /// Replaces text in the members' configuration files.
    pub(super) fn edit(&self, names: &str, old: &str, new: &str) {
        for name in names.chars() {
            let path = self.path(&format!("{name}/quorate.yaml"));
            let text = fs::read_to_string(&path).expect("a file");
            fs::write(path, text.replace(old, new)).expect("written");
        }
    }

    /// The command that starts a member in its folder. Flags that would contradict its
    /// configuration file go into a copy of that file.
    pub(super) fn command(&self, name: char, flags: &str) -> Command {
        let (mut command, folder) = (Command::new(server_program()), self.path(&name.to_string()));
        command.env_clear().args(FLAGS.split(' '));
        let (mut words, mut edits) = (flags.split_whitespace(), String::new());
        while let Some(word) = words.next() {
            match word.strip_prefix("--").filter(|it| IN_FILE.contains(it)) {
                Some(key) => edits += &format!("{key}: {}\n", words.next().expect("a value")),
                None => _ = command.arg(word),
            }
        }
        let mut file = folder.join("quorate.yaml");
        if !edits.is_empty() {
            let text = fs::read_to_string(&file).expect("a configuration") + &edits;
            file = self.scratch.join(&format!("{name}.yaml"));
            fs::write(&file, text).expect("written");
        }
        command.arg("--config-file").arg(file).current_dir(folder);
        command
    }

    /// Kills the process of that name, if any, and runs `command` instead.
    pub(super) fn spawn(&mut self, name: char, command: &mut Command) {
        self.running.remove(&name);
        let log = File::create(self.scratch.join(&name.to_string())).expect("a log");
        let process = Process::spawn(command.stderr(log)).expect("a process");
        self.running.insert(name, process);
    }

    pub(super) fn start(&mut self, names: &str, flags: &str) {
        for name in names.chars() {
            self.spawn(name, &mut self.command(name, flags));
        }
    }

    pub(super) fn kill(&mut self, names: &str) {
        self.running.retain(|&name, _| !names.contains(name));
    }

    /// The log of the latest start.
    pub(super) fn log(&self, name: char) -> String {
        fs::read_to_string(self.scratch.join(&name.to_string())).unwrap_or_default()
    }

    pub(super) fn until<T>(
        &mut self,
        what: &str,
        mut probe: impl FnMut(&mut Self) -> Option<T>,
    ) -> T {
        Wait::up_to(TIMEOUT)
            .blocking(what, || probe(self))
            .unwrap_or_else(|error| {
                let logs = Vec::from_iter(self.clients.keys().map(|&it| self.log(it)));
                panic!("{error}\n{}", logs.join("\n"))
            })
    }

    pub(super) fn wait_for_log(&mut self, name: char, text: &str) {
        self.until(text, |it| it.log(name).contains(text).then_some(()));
    }

    /// Waits until one of these exits with status 1, and returns its name.
    pub(super) fn wait_for_failure(&mut self, names: &str) -> char {
        let (name, status) = self.until("an exit", |it| {
            let exit = |name| Some((name, it.running.get_mut(&name)?.try_wait().ok()??));
            names.chars().find_map(exit)
        });
        assert_eq!(status.code(), Some(1), "{}", self.log(name));
        name
    }

    /// The start and its dry run must both refuse with `reason`, and change no file in `watched`.
    pub(super) fn expect_refusal(&mut self, command: &mut Command, watched: &str, reason: &str) {
        let before = files(&self.path(watched));
        self.spawn('x', command);
        self.wait_for_failure("x");
        assert!(self.log('x').contains(reason), "{}", self.log('x'));
        let printed = dry_run(command, "refuse");
        assert!(printed.contains(reason), "{printed}");
        assert!(files(&self.path(watched)) == before, "files have changed");
    }

    /// The same for a stopped member in its folder.
    pub(super) fn refuses(&mut self, name: char, flags: &str, reason: &str) {
        self.expect_refusal(&mut self.command(name, flags), &name.to_string(), reason);
    }

    /// Runs quoratectl as root, with these members as its endpoints.
    pub(super) fn ctl(&self, names: &str, line: &str) -> Output {
        let urls = Vec::from_iter(
            names
                .chars()
                .map(|it| format!("https://{}", self.clients[&it])),
        );
        Command::new(ctl_program())
            .env_clear()
            .env("ETCDCTL_API", "3")
            .env("ETCDCTL_ENDPOINTS", urls.join(","))
            .env("ETCDCTL_CACERT", "root/client-ca.crt")
            .env("ETCDCTL_CERT", "root/client.crt")
            .env("ETCDCTL_KEY", "root/client.key")
            .args(line.split(' '))
            .current_dir(self.path(""))
            .output()
            .expect("quoratectl runs")
    }

    pub(super) fn ok(&self, names: &str, line: &str) -> String {
        let output = self.ctl(names, line);
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).expect("text")
    }

    /// Waits until the output of a command contains `text`, and returns it.
    pub(super) fn wait_for_output(&mut self, names: &str, line: &str, text: &str) -> String {
        self.until(text, |it| {
            let output = String::from_utf8(it.ctl(names, line).stdout).ok();
            output.filter(|it| it.contains(text))
        })
    }

    pub(super) fn wait_for_health(&mut self, names: &str) {
        let is_healthy = |it: &mut Self| it.ctl(names, "endpoint health").status.success();
        self.until("health", |it| is_healthy(it).then_some(()));
    }

    pub(super) fn expect_data(&mut self, names: &str) {
        self.wait_for_health(names);
        assert_eq!(self.ok(names, "get /kept"), "/kept\nyes\n");
    }

    /// A field of the v3 response header.
    pub(super) fn header(&self, name: &str, field: &str) -> u64 {
        let response: Value =
            serde_json::from_str(&self.ok(name, "get /kept -w json")).expect("JSON");
        response["header"][field].as_u64().expect("a number")
    }

    /// The flags with which a survivor replaces the cluster of this member.
    pub(super) fn emergency_flags(&self, name: &str) -> String {
        format!(
            "--force-new-cluster --replaces-cluster {:x}",
            self.header(name, "cluster_id")
        )
    }

    /// Erases a member, and adds it to the cluster of `via` as a learner.
    pub(super) fn rejoin(&mut self, name: char, via: &str, flags: &str) {
        self.running.remove(&name);
        self.shell(&format!("rm -rf {name}/{name}.quorate"));
        let url = format!("https://{}", self.peers[&name]);
        self.ok(
            via,
            &format!("member add {name} --learner --peer-urls {url}"),
        );
        let name = name.to_string();
        self.start(&name, &format!("--initial-cluster-state existing {flags}"));
        self.expect_data(&name);
    }
}

/// Checks the decision and the exit status, and returns the output.
pub(super) fn dry_run(command: &mut Command, decision: &str) -> String {
    let output = command.arg("--dry-run").output().expect("quorate runs");
    let text = String::from_utf8(output.stdout).expect("text");
    assert!(
        text.starts_with(&format!("decision: {decision}\n")),
        "{text}"
    );
    assert_eq!(output.status.code(), Some((decision == "refuse").into()));
    text
}
