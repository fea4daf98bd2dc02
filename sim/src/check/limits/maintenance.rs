//! Checks a member's background work: checkpoints do not come too late (B2), an idle WAL is sealed
//! (D9), and history slices are described correctly (W6).
//!
//! The checks leave wide margins, so that retuning core does not fail them.

use std::time::Duration;

use quorate_core::replica::Impairment;
use quorate_core::store::{ClosedSlice, RowKey};
use quorate_core::{Config, HardState, Index, Write};

use crate::check::consistency::state::Origin;
use crate::check::hooks::rule::{Apply, Idle, Rules};
use crate::check::{Checks, Verdict, ensure};
use crate::env::clock::Time;

pub(in crate::check) const RULES: Rules = Rules {
    apply: &[track_applied_entries],
    idle: &[maintenance_is_not_overdue],
    ..Rules::NONE
};

/// The longest pause before a failed checkpoint is tried again.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(64);

/// Tolerance for coarse clocks and late timers.
const SLACK: Duration = Duration::from_secs(2);

/// The checkpoints and WAL seals that a member still has to write.
#[derive(Clone, Debug, Default)]
pub(crate) struct Maintenance {
    /// Applied entries that no checkpoint covers yet.
    unsaved: Option<Unsaved>,
    saving: Option<Unsaved>,
    failed_at: Option<Time>,
    is_failing: bool,
    hard_state: HardState,
    /// Whether the WAL's last record is not a seal.
    is_unsealed: bool,
    idle_since: Option<Time>,
}

#[derive(Clone, Copy, Debug)]
struct Unsaved {
    bytes: usize,
    since: Time,
}

impl Maintenance {
    /// The state after a restart that recovered `hard_state`.
    #[must_use]
    pub(crate) fn after_restart(&self, hard_state: HardState) -> Self {
        Self {
            hard_state,
            is_unsealed: self.is_unsealed && self.hard_state == hard_state,
            ..Self::default()
        }
    }

    /// Records an applied entry of size `bytes`.
    pub(crate) fn on_apply(&mut self, now: Time, bytes: usize) {
        let unsaved = self.unsaved.get_or_insert(Unsaved {
            bytes: 0,
            since: now,
        });
        unsaved.bytes += bytes;
    }

    /// Records that a snapshot replaced all applied state.
    pub(crate) const fn on_snapshot_installed(&mut self) {
        self.unsaved = None;
    }

    /// Records that a checkpoint starts.
    pub(crate) const fn on_checkpoint_start(&mut self) {
        (self.saving, self.failed_at) = (self.unsaved.take(), None);
    }

    pub(in crate::check) const fn is_failing(&self) -> bool {
        self.is_failing
    }

    /// Records that the checkpoint is durable.
    pub(crate) const fn on_checkpoint_durable(&mut self) {
        self.is_failing = false;
        self.saving = None;
    }

    /// Records that the checkpoint failed.
    pub(crate) fn on_checkpoint_failed(&mut self, now: Time) {
        self.failed_at = Some(now);
        self.is_failing = true;
        if let Some(attempted) = self.saving.take() {
            let later = self.unsaved.map_or(0, |unsaved| unsaved.bytes);
            self.unsaved = Some(Unsaved {
                bytes: attempted.bytes + later,
                ..attempted
            });
        }
    }

    /// Records that a WAL write was submitted. No seal is due while a write is in flight.
    pub(crate) const fn on_write_submitted(&mut self) {
        (self.is_unsealed, self.idle_since) = (false, None);
    }

    /// Records that `write` is durable.
    pub(crate) fn on_write_durable(&mut self, write: &Write) {
        let before = std::mem::replace(&mut self.hard_state, write.hard_state);
        let is_seal =
            write.entries.is_empty() && write.install.is_none() && before == write.hard_state;
        self.is_unsealed = !is_seal;
    }

    /// An idle `node_index` has no overdue checkpoint (B2), and seals its WAL (D9). Time before
    /// `suspended_until` does not count, and `is_blocked` says that checkpoints cannot run now.
    pub(crate) fn check_idle(
        &mut self,
        node_index: usize,
        now: Time,
        suspended_until: Time,
        is_blocked: bool,
        config: &Config,
    ) -> Verdict {
        let has_exceeded =
            |since: Time, delay: Duration| now.since(since.max(suspended_until)) > delay + SLACK;
        if self.is_unsealed {
            let since = *self.idle_since.get_or_insert(now);
            let is_overdue = has_exceeded(since, 4 * config.seal_after);
            ensure(!is_overdue, "D9", &[node_index], || {
                format!("the WAL of n{node_index} is idle since {since} but not sealed")
            })?;
        }
        let must_wait = is_blocked || self.saving.is_some();
        if must_wait {
            return Ok(());
        }
        let Some(Unsaved { bytes, since }) = self.unsaved else {
            return Ok(());
        };
        // A member may scale its threshold to four times the setting.
        let (limit, interval) = (8 * config.checkpoint_bytes, 2 * config.checkpoint_interval);
        let is_late = match self.failed_at {
            Some(failed_at) => has_exceeded(failed_at, RETRY_DELAY_MAX),
            None => {
                has_exceeded(since, interval)
                    || bytes > limit && has_exceeded(since, Duration::ZERO)
            }
        };
        ensure(!is_late, "B2", &[node_index], || {
            format!("n{node_index} has {bytes} bytes waiting for a checkpoint since {since}")
        })
    }
}

/// W6: a slice that `node_index` has closed has correct metadata, on which eviction relies.
pub(crate) fn check_closed_slice(node_index: usize, closed: &ClosedSlice) -> Verdict {
    ensure(has_correct_metadata(closed), "W6", &[node_index], || {
        format!("n{node_index} closed a slice whose metadata is wrong: {closed:?}")
    })
}

fn has_correct_metadata(closed: &ClosedSlice) -> bool {
    let (info, events) = (&closed.info, &closed.events);
    let bytes = events.iter().map(|event| {
        (RowKey::Event(event.id()).encode().len() + event.split().joined_bytes()) as u64
    });
    info.describes(events)
        && info.bytes == bytes.sum::<u64>()
        && events.last().is_some_and(|last| last.event().at == info.at)
}

fn track_applied_entries(checks: &mut Checks, apply: &Apply<'_>) -> Verdict {
    let maintenance = &mut checks.records[apply.node_index].maintenance;
    if apply.origin != Origin::Log {
        maintenance.on_snapshot_installed();
        return Ok(());
    }
    for index in (apply.since.0 + 1..=apply.index.0).map(Index) {
        let entry = checks
            .ledger
            .get(index)
            .expect("applied entries are committed");
        maintenance.on_apply(apply.now, entry.entry().weight());
    }
    Ok(())
}

fn maintenance_is_not_overdue(checks: &mut Checks, idle: &Idle<'_>) -> Verdict {
    // A member without a directory must write nothing (F6).
    if checks.clocks_drift || idle.replica.impairment() == Some(Impairment::DirectoryLost) {
        return Ok(());
    }
    // A member that knows of its removal writes no more checkpoints.
    let is_blocked = idle.received_snapshots > 0
        || idle.replica.is_removed()
        || idle.replica.raft().is_installing()
        || idle.replica.store().has_backlog();
    let maintenance = &mut checks.records[idle.node_index].maintenance;
    let suspended_until = checks.suspended_until;
    maintenance.check_idle(
        idle.node_index,
        idle.now,
        suspended_until,
        is_blocked,
        &checks.config,
    )
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorate_core::ClusterTime;
    use quorate_core::store::{Operation, Settings, SliceInfo, Store};

    use super::*;
    use crate::check::testing::{command, entries, id_of, log_id, set, wal_write as write};

    fn config() -> Config {
        Config {
            seal_after: Duration::from_millis(100),
            checkpoint_bytes: 250,
            checkpoint_interval: Duration::from_secs(10),
            ..Config::default()
        }
    }

    fn seconds(seconds: u64) -> Time {
        Time(seconds * 1_000_000_000)
    }

    fn verdict_at(maintenance: &mut Maintenance, now: u64) -> &'static str {
        id_of(&maintenance.check_idle(0, seconds(now), Time(0), false, &config()))
    }

    #[test]
    fn b2_applied_entries_are_checkpointed_in_time() {
        let mut maintenance = Maintenance::default();
        maintenance.on_apply(seconds(1), 2_000);
        assert_eq!(verdict_at(&mut maintenance, 23), "holds");
        let result = verdict_at(&mut maintenance, 24);
        assert_eq!(result, "B2", "past the time limit");
        maintenance.on_apply(seconds(2), 1);
        assert_eq!(verdict_at(&mut maintenance, 4), "B2", "past the size limit");
        let blocked = maintenance.check_idle(0, seconds(99), Time(0), true, &config());
        assert_eq!(blocked, Ok(()));
        maintenance.on_checkpoint_start();
        maintenance.on_apply(seconds(24), 2_001);
        let result = verdict_at(&mut maintenance, 99);
        assert_eq!(result, "holds", "a checkpoint is in progress");
        maintenance.on_checkpoint_failed(seconds(99));
        assert_eq!(verdict_at(&mut maintenance, 165), "holds");
        let result = verdict_at(&mut maintenance, 166);
        assert_eq!(result, "B2", "the retry is overdue");
    }

    #[test]
    fn d9_an_idle_wal_is_sealed() {
        for last_write in [write(1, &entries(1..=1)), write(2, &[])] {
            let mut maintenance = Maintenance::default().after_restart(write(1, &[]).hard_state);
            maintenance.on_write_durable(&last_write);
            let mut restarted = maintenance.after_restart(last_write.hard_state);
            for maintenance in [&mut maintenance, &mut restarted] {
                assert_eq!(verdict_at(maintenance, 1), "holds");
            }
            let result = verdict_at(&mut restarted, 4);
            assert_eq!(result, "D9", "a restart does not seal it");
            assert_eq!(verdict_at(&mut maintenance, 3), "holds");
            assert_eq!(verdict_at(&mut maintenance, 4), "D9");
            let verdict = maintenance.check_idle(0, seconds(4), seconds(2), false, &config());
            assert_eq!(verdict, Ok(()), "its clock was suspended");
            let seal = write(last_write.hard_state.term.0, &[]);
            maintenance.on_write_durable(&seal);
            assert_eq!(verdict_at(&mut maintenance, 9), "holds");
        }
    }

    #[test]
    fn w6_slice_metadata_describes_its_events() {
        let mut store = Store::new();
        let settings = Settings {
            slice_bytes: 1,
            ..Settings::default()
        };
        let put = set("/a", None);
        for (index, operation) in (1..).zip([Operation::Configure(settings), put]) {
            let applied = store.apply(log_id(1, index), ClusterTime(index), &command(operation));
            applied.expect("the command succeeds");
        }
        let closed = store.take_changes().closed.remove(0);
        assert_eq!(check_closed_slice(0, &closed), Ok(()));
        let verdict = |change: fn(&mut SliceInfo)| {
            let mut closed = closed.clone();
            change(Arc::make_mut(&mut closed.info));
            id_of(&check_closed_slice(0, &closed))
        };
        assert_eq!(verdict(|info| info.bytes -= 1), "W6");
        assert_eq!(verdict(|info| info.at = ClusterTime(1)), "W6");
        assert_eq!(verdict(|info| info.rows += 1), "W6");
    }
}
