//! Simulates purges, with which members erase the old values that remain in their log and
//! checkpoint tables.
//!
//! A purge needs cluster format 4, which this module activates in a cluster of format 3. The
//! simulated tables keep no overwritten rows, so they need no merge.

use quorate_core::membership::{ClusterFormat, MembershipChange};
use quorate_core::replica::{Input, PurgeStage};
use quorate_core::wal::{Files, LogPurge};
use quorate_core::{Index, Instant, Replica};

use super::Simulation;
use crate::check::Verdict;
use crate::env::disk::{SimFiles, is_segment};
use crate::marks::CoverageMark;

/// Separates these draws from the operator's others.
const TOPIC: u64 = 0x70;

/// The state of a purge in the WAL thread.
#[derive(Debug, Default)]
pub(crate) struct LogPurging {
    /// The arguments of the pending `Output::PurgeLog`, `index` and `below`, for the next WAL job.
    pub(super) request: Option<(Index, Index)>,
    /// The result to report at the end of the current job.
    pub(super) result: Option<(Index, LogPurge)>,
}

impl Simulation {
    /// In runs that purge, requests format 4 once format 3 is active.
    pub(super) fn request_purge_format(&mut self) -> Verdict {
        let is_next = self.roster.committed.format() == ClusterFormat::V3;
        if !(is_next && self.is_fault_phase() && self.options.purges()) {
            return Ok(());
        }
        let format = ClusterFormat::V4;
        let mut draw = self.operator_draw(TOPIC);
        self.submit(MembershipChange::RaiseFormat { format }, &mut draw)
    }

    pub(super) fn purge_log(&mut self, node_index: usize, index: Index, below: Index) -> Verdict {
        self.hosts[node_index].log_purge.request = Some((index, below));
        self.start_wal_job(node_index)
    }

    /// Checks that the purged data is gone, and reports the purge as finished.
    pub(super) fn purge_tables(&mut self, node_index: usize, index: Index) -> Verdict {
        let node = &self.nodes[node_index];
        let process = node.running();
        if self.checks.is_enabled() {
            // Reading a copy has no effect on the run.
            let disk = std::cell::RefCell::new(node.disk.borrow().clone());
            let segments = read_segments(&SimFiles::new(disk.into()));
            (self.checks).check_purged(
                node_index,
                index,
                &process.replica,
                &node.tables,
                &segments,
            )?;
        }
        self.markers[node_index].purged = Some(index);
        self.feed_input(node_index, Input::Purged { index });
        Ok(())
    }

    /// Tells a starting replica which purge it has finished.
    pub(super) fn restore_purge_marker(
        &mut self,
        node_index: usize,
        replica: &mut Replica,
        now: Instant,
    ) {
        if let Some(index) = self.markers[node_index].purged {
            replica.handle_input(now, Input::Purged { index });
        }
        let is_unfinished = replica.purge_stage() != PurgeStage::Done;
        let marks = &mut self.checks.model.marks;
        marks.add_if(is_unfinished, CoverageMark::PurgeResumed);
    }

    pub(super) fn check_purges_finished(&self, node_indexes: &[usize]) -> Verdict {
        for &node_index in node_indexes {
            if let Some(process) = self.nodes[node_index].process() {
                self.checks
                    .check_purge_finished(node_index, &process.replica)?;
            }
        }
        Ok(())
    }
}

/// All WAL segments, listed or not. An unreadable one counts as empty.
fn read_segments(files: &SimFiles) -> Vec<(String, Vec<u8>)> {
    let names = files.list().unwrap_or_default().into_iter();
    let read = |name: String| {
        let mut bytes = vec![0; usize::try_from(files.len(&name).ok()?).ok()?];
        files.read_at(&name, 0, &mut bytes).ok()?;
        Some((name, bytes))
    };
    names
        .filter(|name| is_segment(name))
        .filter_map(read)
        .collect()
}
