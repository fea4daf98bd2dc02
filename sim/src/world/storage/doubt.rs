//! Checks that a member whose log may be incomplete knows so, and still does after a restart (R11).

use quorate_core::RecoveredState;
use quorate_core::membership::Membership;
use quorate_core::wal::Wal;
use quorate_storage::error::StartError;

use super::{Storage, Storages};
use crate::check::raft::durability::Image;
use crate::check::{Verdict, Violation, ensure};
use crate::env::file_system::SimFileSystem;
use crate::rng::Draw;

const SEGMENT_LIST: &str = "/wal/wal.segments";

impl Storage {
    pub(in crate::world) fn lose_segment_list(&self) {
        self.files.overwrite(SEGMENT_LIST.as_ref(), None);
    }
}

impl Storages {
    /// Starts a member twice on a copy of its volume, perhaps after an attempt that loses power.
    /// Returns what the first start finds, or why the member refuses it.
    pub(super) fn start_twice(
        &self,
        node_index: usize,
        mut volume: SimFileSystem,
        draw: &mut Draw,
    ) -> Result<Result<RecoveredState, StartError>, Violation> {
        let log = Wal::salvage(self[node_index].layout_of(&volume).wal(), self.limits);
        let has_doubt = log.is_ok_and(|(log, _)| log.doubt().is_some());
        if draw.percent(50) {
            volume.die_after(draw.skewed(5));
            drop(self.recover_from(node_index, &volume, 0));
            volume.end_process(Some(draw));
        }
        let first = match self.recover_from(node_index, &volume, 0) {
            Ok((first, _)) => first,
            Err(error) => return Ok(Err(error)),
        };
        let membership = Membership::recovered(&self.bootstrap, &first.store, &first.entries);
        let target = image_of(&first).repair_through();
        // A sole voter has no leader that could repair its log.
        let is_excused = !has_doubt || membership.is_sole_voter(first.node);
        ensure(is_excused || target.is_some(), "R11", &[node_index], || {
            format!("n{node_index} would vote, although nothing proves its log to be complete")
        })?;
        if target.is_some() {
            volume.end_process(Some(draw));
            let second = self.recover_from(node_index, &volume, 0);
            let kept = second.map(|(state, _)| image_of(&state).repair_through());
            let is_kept = kept.as_ref().is_ok_and(|it| *it >= target);
            ensure(is_kept, "R11", &[node_index], || {
                format!("n{node_index} needs a repair through {target:?}, but next finds {kept:?}")
            })?;
        }
        Ok(Ok(first))
    }

    /// A member starts without its segment list, unless the segments do not show where the log ends
    /// (F6). A sole voter must not wait for a repair, which no one could make.
    pub(super) fn check_start_without_list(
        &self,
        node_index: usize,
        intact: &RecoveredState,
        started: Result<&RecoveredState, &StartError>,
    ) -> Verdict {
        let needs_list =
            matches!(started, Err(StartError::Damaged(it)) if it.path.ends_with(SEGMENT_LIST));
        // Only the list tells where a segment with older corruption ends.
        if needs_list || self[node_index].had_corrupt_log {
            return Ok(());
        }
        let membership = Membership::recovered(&self.bootstrap, &intact.store, &intact.entries);
        let is_alone = membership.is_sole_voter(intact.node);
        let held = started.map(|state| state.held);
        let is_usable = held.is_ok_and(|held| !is_alone || held == intact.held);
        ensure(is_usable, "F6", &[node_index], || {
            format!("without its list, n{node_index} refuses to start or needs a repair: {held:?}")
        })
    }
}

pub(in crate::world) fn image_of(state: &RecoveredState) -> Image {
    let (hard_state, applied) = (state.hard_state, state.store.applied());
    let image = Image::recovered(hard_state, applied, state.log_start, &state.entries);
    image.needing_repair(state.held)
}
