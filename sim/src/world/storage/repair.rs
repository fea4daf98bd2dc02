//! Observes a member's scrub and its repairs.

use std::time::Duration;

use super::{Storage, Storages};
use crate::check::{Verdict, ensure};
use crate::env::file_system::FileKind;
use crate::faults::kind::Fault;
use crate::world::event_loop::context::Context;

/// The faults after which a file may be corrupt or unreadable.
const CORRUPTING: [Fault; 8] = [
    Fault::BIT_ROT,
    Fault::ZEROED_RECORDS,
    Fault::MISDIRECTED_WRITE,
    Fault::LOST_WRITE,
    Fault::READ_ERROR,
    Fault::CORRUPT_SNAPSHOT,
    Fault::FAILING_FILES,
    Fault::CORRUPT_FILE,
];

impl Storage {
    pub(in crate::world) fn scrub_time(&self) -> Duration {
        let files = FileKind::ALL.map(|kind| self.files.contents(kind));
        // The WAL is verified in the smallest pieces, of which a step takes one.
        let piece_bytes = (self.limits.scrub_step_bytes / 4).max(1);
        let steps = files
            .iter()
            .flatten()
            .map(|(_, it)| 1 + it.len() as u64 / piece_bytes);
        let steps = u32::try_from(steps.sum::<u64>()).expect("simulated files are small");
        self.limits.scrub_interval + self.limits.check_interval * 2 * steps
    }

    /// F6: a member reports no corruption without a cause. The heal phase has causes of its own.
    pub(super) fn check_no_false_alarm(&self, ctx: &Context, node_index: usize) -> Verdict {
        let (running, injected) = (self.running(), &ctx.faults.counters);
        let has_cause = !ctx.is_fault_phase() || CORRUPTING.iter().any(|&it| injected.of(it) > 0);
        let is_silent = running.metrics.files.corruptions.get() == 0;
        ensure(has_cause || is_silent, "F6", &[node_index], || {
            let report = running.shared.corruption();
            format!(
                "n{node_index} reports corruption, although no fault has caused any: {report:?}"
            )
        })
    }

    pub(in crate::world) fn repairs(&self) -> u64 {
        self.running().metrics.files.repairs.get()
    }

    /// Whether a defragmentation has ended since the member started.
    pub(in crate::world) fn has_defragmented(&self) -> bool {
        self.running().shared.defragmented.load().0 > 0
    }

    pub(in crate::world) fn is_repairing(&self) -> bool {
        self.running().shared.corruption().is_some()
    }
}

impl Storages {
    /// Why a running node is unhealthy, or could not restart with all that it has stored.
    pub(in crate::world) fn find_start_problem(&self, node_index: usize) -> Option<String> {
        let storage = &self[node_index];
        let generation = storage.layout().generation().ok();
        let problem = match self.recover_from(node_index, &storage.files.copy(), 0) {
            Err(error) => Some(error.to_string()),
            Ok((state, _)) if state.held.is_some() => Some("its log is corrupt".to_owned()),
            Ok((_, files)) => {
                (Some(files.generation) != generation).then(|| "its tables are corrupt".to_owned())
            }
        };
        storage.running().shared.corruption().or(problem)
    }
}
