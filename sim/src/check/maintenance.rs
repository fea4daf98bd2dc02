//! B2, B3, W6, D9: members take checkpoints and seal an idle WAL in time.

use std::time::Duration;

use quorate_core::store::{ClosedSlice, Row, RowKey};
use quorate_core::{Config, HardState, Index, Write};

use super::rule::{Apply, Rest, Rules};
use super::state::Origin;
use super::{Checks, Verdict, ensure};
use crate::env::clock::Time;

pub(super) const RULES: Rules = Rules {
    apply: &[unsaved_entries_are_noted],
    rest: &[nothing_is_put_off],
    ..Rules::NONE
};

/// The delay before retrying a failed checkpoint doubles at most this many times.
const DOUBLINGS_MAX: u32 = 5;

/// The longest allowed delay before the first retry.
const RETRY: Duration = Duration::from_secs(20);

/// The shortest allowed delay before a retry.
const PAUSE_MIN: Duration = Duration::from_millis(100);

/// A checkpoint is early if it comes before this fraction (1/n) of its size or time threshold.
const EARLIEST: u32 = 64;

/// Limit on consecutive early checkpoints.
const EARLY_CHECKPOINTS_MAX: u32 = 3;

/// Tolerance for coarse clocks and late timers.
const SLACK: Duration = Duration::from_secs(2);

/// A member's outstanding checkpoint and WAL seal work.
#[derive(Clone, Debug, Default)]
pub struct Maintenance {
    /// Applied entries that no checkpoint covers yet.
    unsaved: Option<Unsaved>,
    /// The entries covered by the checkpoint in progress.
    saving: Option<Unsaved>,
    /// When the last checkpoint failed, if it did.
    failed: Option<Time>,
    /// The number of consecutive failures.
    failures: u32,
    /// The number of consecutive early checkpoints.
    early_checkpoints: u32,
    /// Whether it is shutting down, when early checkpoints are allowed.
    stopping: bool,
    /// Term and vote on its disk.
    hard_state: HardState,
    /// Whether the WAL's last record is not a seal.
    unsealed: bool,
    /// Since when the member has been idle.
    idle: Option<Time>,
}

/// The size of unsaved entries, and when the first was applied.
#[derive(Clone, Copy, Debug)]
struct Unsaved {
    bytes: usize,
    since: Time,
}

impl Maintenance {
    /// The state after a restart that recovered `hard_state`.
    #[must_use]
    pub fn restarted(&self, hard_state: HardState) -> Self {
        Self {
            hard_state,
            unsealed: self.unsealed && self.hard_state == hard_state,
            ..Self::default()
        }
    }

    /// Records an applied entry of size `bytes`.
    pub fn applies(&mut self, now: Time, bytes: usize) {
        let unsaved = self.unsaved.get_or_insert(Unsaved {
            bytes: 0,
            since: now,
        });
        unsaved.bytes += bytes;
    }

    /// Records that a snapshot replaced all applied state.
    pub const fn installs(&mut self) {
        self.unsaved = None;
    }

    /// Records that `node_index` starts a checkpoint.
    ///
    /// # Errors
    /// Fails with B3 if it repeatedly starts one that is nearly empty or right after a failure.
    pub fn saves(&mut self, node_index: usize, now: Time, config: &Config) -> Verdict {
        self.saving = self.unsaved.take();
        let is_due = self.saving.is_some_and(|Unsaved { bytes, since }| {
            let share = now.since(since) * EARLIEST;
            bytes * EARLIEST as usize > config.checkpoint_bytes
                || share > config.checkpoint_interval
        });
        let is_hasty = match self.failed.take() {
            Some(failed) => now.since(failed) < PAUSE_MIN,
            None => !is_due,
        };
        let is_hasty = is_hasty && !self.stopping;
        self.early_checkpoints = if is_hasty {
            self.early_checkpoints + 1
        } else {
            0
        };
        ensure(
            self.early_checkpoints <= EARLY_CHECKPOINTS_MAX,
            "B3",
            &[node_index],
            || format!("n{node_index} repeatedly takes checkpoints too early"),
        )
    }

    /// Allows the next checkpoint to be early.
    pub(super) const fn expects_checkpoint(&mut self) {
        self.early_checkpoints = 0;
    }

    /// Whether the last checkpoint has failed.
    pub(super) const fn is_failing(&self) -> bool {
        self.failures > 0
    }

    /// Records that the checkpoint is durable.
    pub const fn saved(&mut self) {
        self.failures = 0;
        self.saving = None;
    }

    /// Records that the checkpoint failed.
    pub fn fails(&mut self, now: Time) {
        self.failed = Some(now);
        self.failures += 1;
        if let Some(taken) = self.saving.take() {
            let later = self.unsaved.map_or(0, |unsaved| unsaved.bytes);
            self.unsaved = Some(Unsaved {
                bytes: taken.bytes + later,
                ..taken
            });
        }
    }

    /// Records the start of a graceful shutdown.
    pub const fn stops(&mut self) {
        self.stopping = true;
    }

    /// Records that a WAL write was submitted.
    pub const fn writes(&mut self) {
        (self.unsealed, self.idle) = (false, None);
    }

    /// Records that `write` is durable.
    pub fn written(&mut self, write: &Write) {
        let before = std::mem::replace(&mut self.hard_state, write.hard_state);
        let is_seal =
            write.entries.is_empty() && write.install.is_none() && before == write.hard_state;
        self.unsealed = !is_seal;
    }

    /// Checks an idle `node_index`. No clock has been suspended since `steady`, and `blocks` says
    /// that checkpoints cannot run now.
    ///
    /// # Errors
    /// Fails with B2 if a checkpoint is overdue, and with D9 if an idle WAL stays unsealed.
    pub fn rests(
        &mut self,
        node_index: usize,
        now: Time,
        steady: Time,
        blocks: bool,
        config: &Config,
    ) -> Verdict {
        let lasts = |since: Time, limit: Duration| now.since(since.max(steady)) > limit + SLACK;
        if self.unsealed {
            let since = *self.idle.get_or_insert(now);
            ensure(
                !lasts(since, 4 * config.seal_after),
                "D9",
                &[node_index],
                || format!("the WAL of n{node_index} is idle since {since} but not sealed"),
            )?;
        }
        // One checkpoint at a time.
        let waits = blocks || self.saving.is_some();
        let Some(Unsaved { bytes, since }) = self.unsaved.filter(|_| !waits) else {
            return Ok(());
        };
        let (most, interval) = (2 * config.checkpoint_bytes, 2 * config.checkpoint_interval);
        let is_late = match self.failed {
            Some(failed) => {
                let doublings = (self.failures - 1).min(DOUBLINGS_MAX);
                lasts(failed, RETRY.max(Duration::from_secs(2 << doublings)))
            }
            None => lasts(since, interval) || bytes > most && lasts(since, Duration::ZERO),
        };
        ensure(!is_late, "B2", &[node_index], || {
            format!("n{node_index} has {bytes} bytes waiting for a checkpoint since {since}")
        })
    }
}

/// Checks a history slice that `node_index` has closed.
///
/// # Errors
/// Fails with W6 if its metadata is wrong, which would make it be evicted at the wrong time.
pub fn closes(node_index: usize, closed: &ClosedSlice) -> Verdict {
    ensure(is_itself(closed), "W6", &[node_index], || {
        format!("n{node_index} closed a slice whose metadata is wrong: {closed:?}")
    })
}

fn is_itself(closed: &ClosedSlice) -> bool {
    let (info, events) = (&closed.info, &closed.events);
    let bytes = events.iter().map(|event| {
        let row = Row::Event(event.clone()).encode();
        (RowKey::Event(event.id).encode().len() + row.len()) as u64
    });
    info.describes(events)
        && info.bytes == bytes.sum::<u64>()
        && events.last().is_some_and(|last| last.at == info.at)
}

fn unsaved_entries_are_noted(checks: &mut Checks, apply: &Apply<'_>) -> Verdict {
    let upkeep = &mut checks.records[apply.node_index].upkeep;
    if apply.origin != Origin::Log {
        upkeep.installs();
        return Ok(());
    }
    for index in (apply.since.0 + 1..=apply.index.0).map(Index) {
        let entry = checks.ledger.get(index).expect("what is applied is in it");
        upkeep.applies(apply.now, entry.entry().weight());
    }
    Ok(())
}

fn nothing_is_put_off(checks: &mut Checks, rest: &Rest<'_>) -> Verdict {
    if checks.drifts {
        return Ok(());
    }
    // A member that knows of its removal writes no more checkpoints.
    let blocks = rest.snapshots > 0
        || rest.replica.is_removed()
        || rest.replica.raft().is_installing()
        || rest.replica.store().has_backlog();
    let (upkeep, steady) = (
        &mut checks.records[rest.node_index].upkeep,
        checks.suspended,
    );
    upkeep.rests(rest.node_index, rest.now, steady, blocks, &checks.config)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorate_core::raft::{Entry, Payload};
    use quorate_core::store::{
        Command, Content, Operation, Path, Put, Settings, SliceInfo, Store, When,
    };
    use quorate_core::{ClusterTime, Index, LogId, Term, WriteSeq};

    use super::super::id_of;
    use super::*;

    fn config() -> Config {
        Config {
            seal_after: Duration::from_millis(100),
            checkpoint_bytes: 1_000,
            checkpoint_interval: Duration::from_secs(10),
            ..Config::default()
        }
    }

    fn seconds(seconds: u64) -> Time {
        Time(seconds * 1_000_000_000)
    }

    fn rests(upkeep: &mut Maintenance, now: u64) -> &'static str {
        id_of(&upkeep.rests(0, seconds(now), Time(0), false, &config()))
    }

    #[test]
    fn b2_entries_that_await_a_checkpoint() {
        let mut upkeep = Maintenance::default();
        upkeep.applies(seconds(1), 2_000);
        assert_eq!(rests(&mut upkeep, 23), "holds");
        assert_eq!(rests(&mut upkeep, 24), "B2", "for too long");
        upkeep.applies(seconds(2), 1);
        assert_eq!(rests(&mut upkeep, 4), "B2", "too much");
        let blocked = upkeep.rests(0, seconds(99), Time(0), true, &config());
        assert_eq!(blocked, Ok(()));
        assert_eq!(upkeep.saves(0, seconds(24), &config()), Ok(()));
        upkeep.applies(seconds(24), 2_001);
        assert_eq!(rests(&mut upkeep, 99), "holds", "one is under way");
        upkeep.fails(seconds(99));
        assert_eq!(rests(&mut upkeep, 121), "holds");
        assert_eq!(rests(&mut upkeep, 122), "B2", "it is not tried again");
    }

    #[test]
    fn b3_checkpoints_of_next_to_nothing() {
        let takes = |bytes| {
            let mut upkeep = Maintenance::default();
            let mut last = Ok(());
            for time in 1..=u64::from(EARLY_CHECKPOINTS_MAX) + 1 {
                upkeep.applies(seconds(time), bytes);
                last = upkeep.saves(0, seconds(time), &config());
                upkeep.saved();
            }
            id_of(&last)
        };
        assert_eq!(takes(16), "holds");
        assert_eq!(takes(15), "B3");
    }

    #[test]
    fn b3_checkpoints_that_fail_again_and_again_without_a_pause() {
        let retries = |pause: Duration| {
            let (mut upkeep, mut now) = (Maintenance::default(), seconds(1));
            let mut last = Ok(());
            upkeep.applies(now, 2_000);
            for _ in 0..=EARLY_CHECKPOINTS_MAX + 1 {
                last = upkeep.saves(0, now, &config());
                upkeep.fails(now);
                now = now + pause;
            }
            id_of(&last)
        };
        assert_eq!(retries(PAUSE_MIN), "holds");
        assert_eq!(retries(PAUSE_MIN / 2), "B3");
    }

    #[test]
    fn d9_an_idle_log_without_a_seal() {
        let write = |term, entries: &[Entry]| Write {
            seq: WriteSeq(1),
            hard_state: HardState {
                term: Term(term),
                vote: None,
            },
            entries: entries.into(),
            install: None,
        };
        let entry = Entry {
            id: LogId {
                term: Term(1),
                index: Index(1),
            },
            stamp: ClusterTime::ZERO,
            payload: Payload::Empty,
        };
        for says_something in [write(1, &[entry]), write(2, &[])] {
            let mut upkeep = Maintenance::default().restarted(write(1, &[]).hard_state);
            upkeep.written(&says_something);
            let mut again = upkeep.restarted(says_something.hard_state);
            for upkeep in [&mut upkeep, &mut again] {
                assert_eq!(rests(upkeep, 1), "holds");
            }
            assert_eq!(rests(&mut again, 4), "D9", "nor is it after a restart");
            assert_eq!(rests(&mut upkeep, 3), "holds");
            assert_eq!(rests(&mut upkeep, 4), "D9");
            let steady = upkeep.rests(0, seconds(4), seconds(2), false, &config());
            assert_eq!(steady, Ok(()), "its clock stood still");
            let seal = write(says_something.hard_state.term.0, &[]);
            upkeep.written(&seal);
            assert_eq!(rests(&mut upkeep, 9), "holds");
        }
    }

    #[test]
    fn w6_a_slice_that_differs_from_its_header() {
        let mut store = Store::new();
        let settings = Settings {
            slice_bytes: 1,
            ..Settings::default()
        };
        let put = Operation::Put(Put {
            path: Path::root().child(b"a"),
            content: Content::Value("v".into()),
            when: When::Always,
            ttl: None,
        });
        for (index, operation) in (1..).zip([Operation::Configure(settings), put]) {
            let (term, index) = (Term(1), Index(index));
            let client = None;
            let applied = store.apply(
                LogId { term, index },
                ClusterTime(index.0),
                &Command {
                    client,
                    admitted: None,
                    operation,
                },
            );
            applied.expect("nothing is in its way");
        }
        let closed = store.take_changes().closed.remove(0);
        assert_eq!(closes(0, &closed), Ok(()));
        let verdict = |change: fn(&mut SliceInfo)| {
            let mut closed = closed.clone();
            change(Arc::make_mut(&mut closed.info));
            id_of(&closes(0, &closed))
        };
        assert_eq!(verdict(|info| info.bytes -= 1), "W6");
        assert_eq!(verdict(|info| info.at = ClusterTime(1)), "W6");
        assert_eq!(verdict(|info| info.rows += 1), "W6");
    }
}
