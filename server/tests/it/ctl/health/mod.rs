//! Checks the health reports against what really works, and follows their advice.
//!
//! [`table`] lists the states of a cluster, and [`scenarios`] lead real clusters through them. In
//! each state, [`Lab::expect`] compares `doctor`, `status`, `/admin/health` and the metric
//! `quorate_health` with the table, and the table with the results of real writes, reads and
//! restores. [`errors`] follows the advice in error messages, and [`signals`] matches the alerts
//! with findings. The `health` gate runs the ignored tests.

mod errors;
mod events;
mod incidents;
mod outdated;
mod outlook;
mod production;
mod recent;
mod scenarios;
mod signals;
mod survivors;
mod table;
mod tls;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::fs;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use quorate_health::findings::{Advice, Severity};
use serde::Deserialize;
use serde_json::Value;

use super::{Ctl, Finished, TIMEOUT};
use crate::support::backup::Runner;
use crate::support::cluster::Cluster;
use crate::support::exit;
use table::{Backup, STATES, Service, State};

/// The value of the key `/data`, which every recovery must keep.
const DATA: &str = "precious";

/// The checks that report a problem for ten minutes after it has ended. Which of them another
/// problem sets off depends on timing.
const LINGERING: [&str; 4] = ["errors", "links", "refusals", "requests"];

/// One check's result in a JSON health report. `advice` is the kind of remedy, and `fix` its text.
#[derive(Clone, Debug, Deserialize)]
struct Finding {
    check: String,
    severity: Severity,
    message: String,
    advice: Option<Advice>,
    #[serde(default)]
    fix: String,
    member: Option<String>,
    unhealthy: bool,
}

struct Findings(Vec<Finding>);

impl Findings {
    fn of(document: &Value) -> Self {
        Self(Vec::deserialize(&document["findings"]).expect("findings"))
    }

    /// The finding that gives this advice.
    fn with(&self, advice: Advice) -> &Finding {
        let found = self.0.iter().find(|it| it.advice == Some(advice));
        found.unwrap_or_else(|| panic!("no {advice:?} in {:?}", self.0))
    }

    /// The word that follows `word` in the advice.
    fn argument(&self, advice: Advice, word: &str) -> String {
        let mut rest = self
            .with(advice)
            .fix
            .split(' ')
            .skip_while(|it| *it != word);
        let argument = rest.nth(1).expect("an argument");
        argument.trim_end_matches('.').to_owned()
    }
}

/// A cluster, its continuous backup, and the flags with which its operator runs quoratectl.
struct Lab {
    cluster: Cluster,
    /// The members that run and are not paused.
    running: BTreeSet<usize>,
    /// The members that `--endpoints` lists.
    endpoints: Vec<usize>,
    scheme: &'static str,
    /// The flags for TLS and authentication, each followed by a space.
    credentials: String,
    /// More flags for `doctor`, each preceded by a space.
    doctor_flags: String,
    /// The checks whose problems this scenario does not solve.
    ignored: &'static [&'static str],
    /// Whether a state so far had a problem. Until then, [`LINGERING`] must report none.
    has_had_problem: Cell<bool>,
    runner: Option<Runner>,
}

impl Lab {
    fn new(cluster: Cluster, ignored: &'static [&'static str]) -> Self {
        Self {
            endpoints: (0..cluster.addresses().len()).collect(),
            cluster,
            running: BTreeSet::new(),
            scheme: "http",
            credentials: String::new(),
            doctor_flags: String::new(),
            ignored,
            has_had_problem: Cell::new(false),
            runner: None,
        }
    }

    /// Starts a cluster, and stores the data.
    async fn start(size: usize, ignored: &'static [&'static str]) -> Self {
        let mut lab = Self::new(Cluster::new(size, &[]), ignored);
        (0..size).for_each(|member| lab.run(member, &[]));
        lab.store_data().await;
        lab
    }

    async fn store_data(&self) {
        self.eventually_ok(&format!("set /data {DATA}")).await;
    }

    fn run(&mut self, member: usize, flags: &[&str]) {
        self.cluster.run_with(member, flags);
        self.running.insert(member);
    }

    fn kill(&mut self, member: usize) {
        self.cluster.kill(member);
        self.running.remove(&member);
    }

    async fn stop(&mut self, member: usize) {
        self.cluster.shut_down(member).await;
        self.running.remove(&member);
    }

    async fn restart(&mut self, member: usize, flags: &[&str]) {
        self.stop(member).await;
        self.run(member, flags);
    }

    fn destroy(&mut self, member: usize) {
        self.cluster.wipe(member);
        self.running.remove(&member);
    }

    fn path(&self, name: &str) -> String {
        self.cluster.path(name).display().to_string()
    }

    fn start_backup(&mut self) {
        self.runner = Some(Runner::start(&self.cluster, "--to archive"));
    }

    fn pass_backup_to_doctor(&mut self) {
        self.doctor_flags = format!(" --from {}", self.path("archive"));
    }

    fn runner(&self) -> &Runner {
        self.runner.as_ref().expect("a backup process")
    }

    /// Runs quoratectl with these members as its endpoints.
    async fn ctl_at(&self, members: &[usize], line: &str) -> Finished {
        let addresses = self.cluster.addresses();
        let url = |&member: &usize| format!("{}://{}", self.scheme, addresses[member]);
        let ctl = Ctl(members.iter().map(url).collect::<Vec<_>>().join(","));
        let line = format!("{}{line}", self.credentials);
        ctl.spawn(&line).finish().await
    }

    async fn ok(&self, line: &str) -> String {
        let finished = self.ctl_at(&self.endpoints, line).await;
        assert_eq!(finished.code, Some(0), "{line}: {finished:?}");
        finished.stdout
    }

    /// Waits until a member responds, and runs a command. quoratectl retries other errors itself.
    async fn eventually_ok(&self, line: &str) -> String {
        let responds = || async {
            let finished = self.ctl_at(&self.endpoints, "--api v2 member list").await;
            (finished.code == Some(0)).then_some(())
        };
        self.cluster.until("a member responds", responds).await;
        self.ok(line).await
    }

    /// Runs the commands that a piece of advice quotes.
    async fn follow(&self, finding: &Finding) {
        let quoted = finding.fix.split('`').skip(1).step_by(2);
        let commands: Vec<_> = quoted
            .filter_map(|it| it.strip_prefix("quoratectl "))
            .collect();
        assert!(!commands.is_empty(), "{finding:?}");
        for command in commands {
            self.ok(&command.replace('\'', "")).await;
        }
    }

    /// Follows the runbook "From the backup" with the timeline that `doctor` has named.
    async fn restore(&mut self, findings: &Findings) {
        let timeline = findings.argument(Advice::RestoreBackup, "--timeline");
        for member in self.running.clone() {
            self.kill(member);
        }
        let (file, archive) = (self.path("latest"), self.path("archive"));
        let source = format!("--from {archive} --timeline {timeline} --at latest");
        self.ok(&format!("backup extract {file} {source}")).await;
        for member in self.endpoints.clone() {
            let directory = self.cluster.data_dir(member);
            fs::remove_dir_all(directory).expect("a data directory");
            let line = format!("snapshot restore {file} --data-dir {}", directory.display());
            self.ok(&line).await;
            self.run(member, &[]);
        }
    }

    /// Waits until all reports match the table's state `name`, and checks that the state is real.
    async fn expect(&self, name: &str) -> Findings {
        let state = STATES.iter().find(|state| state.name == name);
        let state = state.expect("a state of the table");
        if state.expected().next().is_some() {
            self.has_had_problem.set(true);
        }
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let mismatch = match self.compare_reports(state).await {
                Ok(findings) => match self.compare_reality(state).await {
                    Ok(()) => return findings,
                    Err(mismatch) => mismatch,
                },
                Err(mismatch) => mismatch,
            };
            assert!(Instant::now() < deadline, "{name}: {mismatch}");
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
    }

    /// Compares the output and exit codes of `doctor` and `status` with the table.
    async fn compare_reports(&self, state: &State) -> Result<Findings, String> {
        let report = |command: String| async move {
            let line = format!("--total-timeout=5s --json {command}");
            self.ctl_at(&self.endpoints, &line).await
        };
        let doctor = format!("doctor --min-free-disk=0{}", self.doctor_flags);
        let (doctor, status) = tokio::join!(report(doctor), report("status".to_owned()));
        let is_serving = state.service == Service::Full;
        // A report may take a while to name the cause, but must never claim health meanwhile.
        if !is_serving && state.service != Service::Reverted {
            assert_ne!(status.code, Some(0), "{}: {status:?}", state.name);
        }
        let document = serde_json::from_str(&doctor.stdout);
        let findings = Findings::of(&document.map_err(|_| format!("{doctor:?}"))?);
        // The speed of the test machine is not part of any state.
        let is_ignored = |check: &str| {
            let is_optional = matches!(check, "fsync" | "elections")
                || LINGERING.contains(&check) && self.has_had_problem.get();
            check == "bottleneck"
                || is_optional && state.expected().all(|it| it.0 != check)
                || self.ignored.contains(&check)
        };
        let problems = findings.0.iter().filter(|it| !is_ignored(&it.check));
        let problems = problems.filter_map(|it| Some((&*it.check, it.severity, it.advice?)));
        let expected = BTreeSet::from_iter(state.expected());
        let has_failure = expected
            .iter()
            .any(|&(_, severity, _)| severity == Severity::Failure);
        if BTreeSet::from_iter(problems) != expected
            || doctor.code != Some(if has_failure { exit::UNHEALTHY } else { 0 })
            || (status.code == Some(0)) != is_serving
        {
            return Err(format!("{doctor:?}\n{status:?}"));
        }
        if self.scheme == "http" && self.credentials.is_empty() {
            self.compare_own_views(state).await?;
        }
        Ok(findings)
    }

    /// Compares the failures in the members' own `/admin/health` and metrics with the table.
    async fn compare_own_views(&self, state: &State) -> Result<(), String> {
        let Some(expected) = state.seen_by_members else {
            return Ok(());
        };
        let (mut in_reports, mut in_metrics) = (BTreeSet::new(), BTreeSet::new());
        for &member in &self.running {
            let health = self.cluster.get(member, "/admin/health").await;
            let findings = Findings::of(&health.document()).0.into_iter();
            let failed = findings.filter(|it| it.severity == Severity::Failure);
            in_reports.extend(failed.map(|it| it.check));
            let metrics = self.cluster.get(member, "/metrics").await.body;
            // The value 3 means a failure.
            let checks = metrics.lines().filter_map(|line| {
                (line.strip_prefix("quorate_health{check=\""))?.strip_suffix("\"} 3")
            });
            in_metrics.extend(checks.map(str::to_owned));
        }
        for found in [&mut in_reports, &mut in_metrics] {
            // Members cannot be given `--min-free-disk`.
            found.remove("disk");
            if !found.iter().eq(expected) {
                return Err(format!("the members report failures of {found:?}"));
            }
        }
        Ok(())
    }

    /// Compares the results of real writes, reads and restores with the table.
    async fn compare_reality(&self, state: &State) -> Result<(), String> {
        let (service, backup) = (self.measure_service().await, self.measure_backup().await);
        // A missing member and a refusing one look the same to a client.
        let expected = if state.service == Service::Unjoined {
            Service::Full
        } else {
            state.service
        };
        if service != expected || state.backup.is_some_and(|it| it != backup) {
            return Err(format!("in reality: {service:?}, {backup:?}"));
        }
        Ok(())
    }

    /// Writes through each member, and reads the result through the others.
    async fn measure_service(&self) -> Service {
        let value = format!("{:?}", Instant::now()).replace(' ', "");
        let write = |&member: &usize| {
            // Large enough for an exhausted quota to refuse it.
            let padding = "x".repeat(2000);
            let line = format!("--no-sync --total-timeout=3s set /probe/{member} {value}{padding}");
            async move { (self.ctl_at(&[member], &line).await.code == Some(0)).then_some(member) }
        };
        let members = BTreeSet::from_iter(self.endpoints.iter().chain(&self.running).copied());
        let writable = join_all(members.iter().map(write)).await;
        let writable: Vec<usize> = writable.into_iter().flatten().collect();
        let Some(&first) = writable.first() else {
            return Service::None;
        };
        let mut has_data = Vec::new();
        for &member in &writable {
            let get = async |key: &str| {
                let line = format!("--api v2 --no-sync get {key}");
                self.ctl_at(&[member], &line).await.stdout
            };
            if !get(&format!("/probe/{first}")).await.starts_with(&value) {
                return Service::Split;
            }
            has_data.push(get("/data").await.trim() == DATA);
        }
        self.ctl_at(&[first], "--no-sync rm -r /probe").await;
        let is_complete = self.running.iter().all(|it| writable.contains(it));
        let lacks_member = self.endpoints.iter().any(|it| !writable.contains(it))
            && self.ok("--api v2 member list").await.lines().count() > writable.len();
        if !has_data.contains(&true) {
            Service::Reverted
        } else if has_data.contains(&false) {
            Service::Split
        } else if !is_complete || lacks_member {
            Service::Partial
        } else {
            Service::Full
        }
    }

    /// Whether the snapshot, or else the newest timeline, holds the data.
    async fn measure_backup(&self) -> Backup {
        let has_data = |file| {
            let bytes = fs::read(self.cluster.path(file)).unwrap_or_default();
            String::from_utf8_lossy(&bytes).contains(DATA)
        };
        let (file, archive) = (self.path("extracted"), self.path("archive"));
        let line = format!("--json backup list --from {archive}");
        let list = self.ctl_at(&self.endpoints, &line).await.stdout;
        let list: Value = serde_json::from_str(&list).unwrap_or_default();
        let newest = list["timelines"].as_array().and_then(|all| all.last());
        let Some(timeline) = newest.and_then(|it| it["timeline"].as_str()) else {
            return if has_data("snapshot") {
                Backup::Snapshot
            } else {
                Backup::Useless
            };
        };
        let source = format!("--from {archive} --timeline {timeline} --at latest");
        let line = format!("backup extract {file} {source}");
        if self.ctl_at(&self.endpoints, &line).await.code == Some(0) && has_data("extracted") {
            Backup::Continuous
        } else {
            Backup::Useless
        }
    }
}
