//! Scenario: a running member loses files that it needs for a start (F6).
//!
//! If that is one file of its log, its tables or its metadata, it must notice, repair the file from
//! memory, and then survive a restart.
//!
//! If it is the whole data directory or the log's, the member must acknowledge nothing more and
//! create no file there, while the others go on without it. Without a log, it must write a
//! checkpoint. If the files then return, it must catch up, write to its log and its tables again,
//! and survive a restart too.
//!
//! The files go at any moment of a write, and perhaps of a checkpoint.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quorate_core::Index;
use quorate_core::replica::Impairment;
use quorate_core::replica::Input;

use super::{Choice, Cluster};
use crate::check::{Verdict, Violation, ensure};
use crate::env::clock::Time;
use crate::env::file_system::{FileKind, Moved};
use crate::marks::Mark;
use crate::rng::Draw;

/// The longest pause after a checkpoint that has failed.
const BACKOFF_MAX: Duration = Duration::from_secs(32);

#[derive(Clone, Debug)]
pub(super) struct LostFiles {
    victim: usize,
    phase: Phase,
    since: Time,
}

#[derive(Clone, Debug)]
enum Phase {
    Write,
    Inject,
    /// The member has yet to repair this file. Before, it had made `repairs` repairs.
    Repair {
        path: PathBuf,
        repairs: u64,
    },
    Restarted,
    Emptied(Emptied),
    Returned,
    /// The member has yet to save the entries through this index.
    Saving(Index),
}

#[derive(Clone, Debug)]
struct Emptied {
    /// The kinds of files that are gone.
    kinds: &'static [FileKind],
    /// The member's log was durable through this index.
    persisted: Index,
    /// The files, unless they were deleted.
    moved: Option<Moved>,
}

impl LostFiles {
    pub(super) fn plan(cluster: &Cluster<'_>, draw: &mut Draw) -> Self {
        Self {
            victim: *draw.pick(&cluster.roster.voters()),
            phase: Phase::Write,
            since: cluster.ctx.now,
        }
    }

    pub(super) fn step(&mut self, cluster: &mut Cluster<'_>) -> Verdict {
        let (victim, voters) = (self.victim, cluster.roster.voters());
        let waited = cluster.ctx.now.since(self.since);
        let timeout = cluster.ctx.timeout_max() * 20 + cluster.backlog_time(&voters);
        let next = match &self.phase {
            Phase::Write => self.write(cluster)?,
            Phase::Inject => self.inject(cluster),
            Phase::Repair { path, repairs } => {
                let storage = &cluster.storages[victim];
                let is_late = waited > storage.scrub_time() + timeout;
                // The file may also have been trimmed or replaced before the scrub reached it.
                if !is_late && (storage.repairs() == *repairs || storage.is_repairing()) {
                    return Ok(());
                }
                let problem = cluster.storages.find_start_problem(victim);
                if problem.is_some() && !is_late {
                    return Ok(());
                }
                ensure(problem.is_none(), "F6", &[victim], || {
                    format!("n{victim} has not repaired {}: {problem:?}", path.display())
                })?;
                cluster.mark_if(!is_late, Mark::FilesRewritten);
                cluster.suspend_audits(None);
                cluster.restart(victim);
                Phase::Restarted
            }
            Phase::Restarted => {
                if cluster.nodes.have_converged(&voters) {
                    cluster.finish();
                }
                return cluster.check_converged(
                    "V9",
                    &voters,
                    cluster.finished || waited <= timeout,
                );
            }
            Phase::Returned => {
                let is_healthy = cluster.nodes.have_converged(&voters)
                    && cluster.nodes.leader_of(&voters).is_some()
                    && cluster.nodes.replica(victim).impairment().is_none()
                    && !cluster.storages[victim].is_repairing();
                if !is_healthy {
                    return cluster.check_converged("F6", &voters, waited <= timeout);
                }
                cluster.step_replica(victim, Input::CheckpointNow)?;
                Phase::Saving(cluster.nodes.replica(victim).store().applied().index)
            }
            &Phase::Saving(index) => {
                let persisted = cluster.nodes.replica(victim).raft().persisted_index();
                let saved = persisted.min(cluster.nodes[victim].tables.applied.index);
                if saved < index {
                    return ensure(waited <= timeout + BACKOFF_MAX, "F6", &[victim], || {
                        format!("n{victim} has its files back, but saves only {saved} of {index}")
                    });
                }
                cluster.mark_if(true, Mark::DirectoryReturned);
                cluster.suspend_audits(None);
                cluster.restart(victim);
                Phase::Restarted
            }
            Phase::Emptied(emptied) => {
                check_emptied(cluster, victim, emptied)?;
                let others = Vec::from_iter(voters.iter().copied().filter(|&it| it != victim));
                let replica = cluster.nodes.replica(victim);
                let has_withdrawn = replica.impairment() == Some(Impairment::DirectoryLost)
                    && replica.raft().leader().is_none();
                let is_led = cluster.nodes.leader_of(&others).is_some();
                if waited < timeout {
                    return Ok(());
                }
                let is_right = has_withdrawn && is_led == (voters.len() > 2);
                cluster.check_converged("F6", &voters, is_right)?;
                if emptied.kinds == [FileKind::Log] {
                    check_saved(cluster, victim)?;
                }
                cluster.mark_if(true, Mark::DirectoryLost);
                let Some(moved) = &emptied.moved else {
                    cluster.finish();
                    return Ok(());
                };
                cluster.storages[victim].files.move_back(moved);
                cluster.abandon(cluster.ctx.probe_client())?;
                cluster.send_write_probe(others.first().copied().unwrap_or(victim));
                Phase::Returned
            }
        };
        (self.phase, self.since) = (next, cluster.ctx.now);
        Ok(())
    }

    fn write(&self, cluster: &mut Cluster<'_>) -> Result<Phase, Violation> {
        let draw = &mut cluster.draw(Choice::TimeOfLoss);
        if !cluster.is_probe_pending() {
            cluster.send_write_probe(self.victim);
        }
        if draw.percent(50) {
            cluster.step_replica(self.victim, Input::CheckpointNow)?;
        }
        let delay_max = Duration::from_millis(*draw.pick(&[1, 10]));
        cluster.schedule_step(draw.duration_below(delay_max));
        Ok(Phase::Inject)
    }

    fn inject(&self, cluster: &mut Cluster<'_>) -> Phase {
        let (victim, draw) = (self.victim, &mut cluster.draw(Choice::LostFile));
        cluster.suspend_audits(Some(victim));
        // Otherwise the next write usually meets the loss before the scrub does.
        if draw.percent(60) {
            cluster.wake_checkpointer(victim);
        }
        let storage = &cluster.storages[victim];
        if draw.percent(60) {
            let choices: [(&str, &[FileKind]); 2] =
                [("/", &FileKind::ALL), ("/wal", &[FileKind::Log])];
            let (directory, kinds) = *draw.pick(&choices);
            let moved = draw
                .percent(70)
                .then(|| storage.files.move_away(directory.as_ref()));
            for (path, _) in kinds.iter().flat_map(|&kind| storage.files.contents(kind)) {
                storage.files.overwrite(&path, None);
            }
            return Phase::Emptied(Emptied {
                kinds,
                persisted: cluster.nodes.replica(victim).raft().persisted_index(),
                moved,
            });
        }
        let kind = *draw.pick(&[FileKind::Log, FileKind::Tables, FileKind::Metadata]);
        let mut files = storage.files.contents(kind);
        files.retain(|(path, _)| path.extension().is_none_or(|it| it != "new"));
        let (path, bytes) = draw.pick(&files).clone();
        // A flip is found only by a pass of the scrub, for which most runs would wait too long.
        let is_flipped = storage.scrub_time() < cluster.ctx.timeout_max() * 100 && draw.percent(70);
        let corrupt = if !bytes.is_empty() && draw.one_in(3) {
            Some(bytes[..draw.index(bytes.len())].to_vec())
        } else {
            is_flipped.then(|| flip(&bytes, draw))
        };
        storage.files.overwrite(&path, corrupt.map(Arc::new));
        let repairs = storage.repairs();
        Phase::Repair { path, repairs }
    }
}

/// A member without a log has all its writes in a checkpoint, unless it waits to retry one.
fn check_saved(cluster: &Cluster<'_>, victim: usize) -> Verdict {
    let applied = cluster.nodes.replica(victim).store().applied();
    let saved = cluster.nodes[victim].tables.applied;
    ensure(
        saved == applied || !cluster.checks.has_checkpoints(victim),
        "F6",
        &[victim],
        || format!("n{victim} has lost its log at {applied}, but its checkpoint is at {saved}"),
    )
}

fn check_emptied(cluster: &Cluster<'_>, victim: usize, emptied: &Emptied) -> Verdict {
    let persisted = emptied.persisted;
    let now_persisted = cluster.nodes.replica(victim).raft().persisted_index();
    let volume = &cluster.storages[victim].files;
    let mut files = emptied.kinds.iter().flat_map(|&kind| volume.contents(kind));
    let file = files.next().map(|(path, _)| path);
    ensure(
        now_persisted <= persisted && file.is_none(),
        "F6",
        &[victim],
        || {
            format!(
                "n{victim} lost its directory at {persisted}, but has stored {now_persisted} or \
             created {file:?}"
            )
        },
    )
}

/// Flips a bit before the file's trailing zeros, or adds a byte to an empty file.
fn flip(bytes: &[u8], draw: &mut Draw) -> Vec<u8> {
    let used = bytes.iter().rposition(|&byte| byte != 0).unwrap_or(0) + 1;
    let mut bytes = bytes.to_vec();
    bytes.resize(bytes.len().max(used), 0);
    bytes[draw.index(used)] ^= 1;
    bytes
}
