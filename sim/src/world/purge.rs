//! Simulates purges, with which members erase the old values that remain in their log and
//! checkpoint tables.
//!
//! A purge needs cluster format 4, which the operator activates in a cluster of format 3. The
//! simulated tables keep no overwritten rows, so they need no merge.

use quorate_core::replica::{Input, PurgeStage};
use quorate_core::wal::{Files, LogPurge};
use quorate_core::{Index, Instant, Replica};

use super::host::Hosts;
use super::nodes::Nodes;
use crate::check::{Checks, Verdict};
use crate::env::disk::{SimFiles, is_segment};
use crate::marks::CoverageMark;

/// The state of a purge in the WAL thread.
#[derive(Debug, Default)]
pub(crate) struct LogPurging {
    /// The arguments of the pending `Output::PurgeLog`, `index` and `below`, for the next WAL job.
    pub(super) request: Option<(Index, Index)>,
    /// The result to report at the end of the current job.
    pub(super) result: Option<(Index, LogPurge)>,
}

impl Hosts {
    /// Checks that the purged data is gone, and marks the purge as finished.
    pub(super) fn purge_tables(
        &mut self,
        nodes: &Nodes,
        checks: &mut Checks,
        node_index: usize,
        index: Index,
    ) -> Verdict {
        let node = &nodes[node_index];
        let process = node.running();
        if checks.is_enabled() {
            // Reading a copy has no effect on the run.
            let disk = std::cell::RefCell::new(node.disk.borrow().clone());
            let segments = read_segments(&SimFiles::new(disk.into()));
            checks.check_purged(node_index, index, &process.replica, &node.tables, &segments)?;
        }
        self.markers[node_index].purged = Some(index);
        Ok(())
    }

    /// Tells a starting replica which purge it has finished.
    pub(super) fn restore_purge_marker(
        &self,
        checks: &mut Checks,
        node_index: usize,
        replica: &mut Replica,
        now: Instant,
    ) {
        if let Some(index) = self.markers[node_index].purged {
            replica.handle_input(now, Input::Purged { index });
        }
        let is_unfinished = replica.purge_stage() != PurgeStage::Done;
        checks.cover_if(is_unfinished, CoverageMark::PurgeResumed);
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
