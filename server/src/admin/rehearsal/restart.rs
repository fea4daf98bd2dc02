//! Checks the configuration, files, addresses and inodes that a restart would need. Blocks.

use std::env;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Instant;

use quorate_core::start::{self, Action, Address, Decision, Log};
use quorate_health::status::{Obstacle, ObstacleKind};
use quorate_storage::layout::WAL;
use rustix::fs::{Access, access, statvfs};

use crate::config::{LogOutput, Settings};
use crate::preflight::Plan;
use crate::preflight::resources::{self, check_writable};

/// A start, a checkpoint and a snapshot each create files. A volume needs this many free inodes, or
/// a tenth of its own if that is less.
const FREE_INODES_MIN: u64 = 1000;

/// A decision hashes etcd's database if that has changed, so it pauses for this many times as long
/// as it took.
const DECISION_PAUSE_FACTOR: u32 = 20;

pub(super) struct Restart {
    /// The configuration as it was parsed at the start. A swap or a program changes it afterwards.
    first: Option<Settings>,
    running: Settings,
    /// The path by which the process was started, if that is known.
    program: Option<PathBuf>,
    /// What the last decision has found, and until when that is reused.
    decided: Option<Obstacle>,
    decide_at: Instant,
}

impl Restart {
    pub(super) fn new(running: Settings) -> Self {
        let sources = running.sources.as_ref();
        let program = env::args_os().next().map(PathBuf::from);
        Self {
            program: program.filter(|it| it.is_file() && check_executable(it).is_ok()),
            first: sources.and_then(|it| it.parse().ok()),
            running,
            decided: None,
            decide_at: Instant::now(),
        }
    }

    pub(super) fn obstacles(&mut self) -> Vec<Obstacle> {
        let data_dir = &self.running.data_dir;
        let mut found = Vec::from_iter(inodes(data_dir).or_else(|| inodes(&data_dir.join(WAL))));
        match self.running.sources.as_ref().map(|it| it.parse()) {
            Some(Ok(next)) => {
                found.extend(
                    check_start(&self.running, &next)
                        .err()
                        .map(|it| ObstacleKind::Start.with(it)),
                );
                found.extend(self.first.as_ref().and_then(|first| change(first, &next)));
                let began = Instant::now();
                if began >= self.decide_at {
                    self.decided = decide(&self.running, &next);
                    self.decide_at = began + DECISION_PAUSE_FACTOR * began.elapsed();
                }
                found.extend(self.decided.clone());
            }
            Some(Err(error)) => {
                found.push(ObstacleKind::Start.with(error.to_string().replace('\n', ";")));
            }
            None => {}
        }
        let error = self
            .program
            .as_deref()
            .and_then(|it| check_executable(it).err());
        found.extend(error.map(|it| ObstacleKind::Change.with(it)));
        found
    }
}

/// Makes the decision of a restart. Another data directory, and corrupt or lost files, have
/// findings of their own.
fn decide(running: &Settings, next: &Settings) -> Option<Obstacle> {
    let plan = Plan::gather(next).ok()?;
    if plan.settings.data_dir != running.data_dir {
        return None;
    }
    // The slow facts are those of a sound member that has not moved.
    let mut facts = plan.inspection.facts;
    facts.log = Some(Log::default());
    facts.address = Some(Address::Own);
    facts.peers = Some(Vec::new());
    let decision = start::decide(&facts).ok()?;
    let has_files =
        facts.directory.stage == start::Stage::Initialized && decision != Decision::Unusable;
    if decision.action() == Action::Force {
        Some(ObstacleKind::Change.with("--force-new-cluster would make it leave this cluster"))
    } else if decision.action() == Action::Proxy {
        Some(ObstacleKind::Change.with("it would be a proxy"))
    } else {
        (decision.action() == Action::Refuse && has_files)
            .then(|| ObstacleKind::Start.with(decision.explain(&facts)))
    }
}

fn inodes(path: &Path) -> Option<Obstacle> {
    // A file system without a fixed number of inodes reports a total of zero.
    let (free, total) = statvfs(path).map(|it| (it.f_favail, it.f_files)).ok()?;
    (free < FREE_INODES_MIN.min(total / 10))
        .then(|| ObstacleKind::Inodes.with(format!("{free} of {total} are free")))
}

fn check_start(running: &Settings, next: &Settings) -> Result<(), String> {
    if let Some(problem) = resources::problems(next, Some(running)).into_iter().next() {
        return Err(problem);
    }
    let logs = next.logs.outputs.iter().filter_map(|it| match it {
        LogOutput::File(path) => Some(path),
        LogOutput::Stderr | LogOutput::Stdout => None,
    });
    // With rotation, a start creates a missing directory.
    logs.filter(|it| next.logs.rotation.is_none() || it.exists())
        .try_for_each(|it| check_writable(it))
}

fn check_executable(file: &Path) -> Result<(), String> {
    access(file, Access::EXEC_OK).map_err(|error| format!("cannot run {}: {error}", file.display()))
}

/// An edit after which the other members would not find this one, or not recognize it.
fn change(first: &Settings, next: &Settings) -> Option<Obstacle> {
    let serves = |old: &SocketAddr| {
        let mut all = next.cluster.listen.iter().flat_map(|it| &it.addresses);
        all.any(|new| {
            let is_narrowed = old.ip().is_unspecified() && !new.ip().is_loopback();
            new.port() == old.port()
                && (new.ip() == old.ip() || new.ip().is_unspecified() || is_narrowed)
        })
    };
    let detail = if first.data_dir.canonicalize().ok() != next.data_dir.canonicalize().ok() {
        format!("the data directory would be {}", next.data_dir.display())
    } else if !first
        .cluster
        .listen
        .iter()
        .flat_map(|it| &it.addresses)
        .any(serves)
    {
        format!(
            "it would listen for peers on {}",
            next.cluster.listen_urls.join(", ")
        )
    } else {
        return None;
    };
    Some(ObstacleKind::Change.with(detail))
}
