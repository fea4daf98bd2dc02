//! Compares the store with the reference model on random entries: responses, events, reads, expiry
//! and the history window. Watches lag, read slices from disk and survive reloads. After every
//! entry, the incremental hash is checked against a full recomputation.

mod expected;
mod strategies;

use std::collections::BTreeMap;
use std::num::NonZeroUsize;

use proptest::collection::vec;
use proptest::prelude::*;
use quorate_core::raft::Payload;
use quorate_core::store::{
    Changes, Command, Delete, Event, Filter, HistoryLost, Operation, Path, Scope, SliceId, Store,
    WatchOutput, Watches,
};
use quorate_core::{ClusterTime, Duration, EndReason, Index, LogId, Term, V2Index, WatchId};
use quorate_core_testing::Checkpoint;

use expected::{Expected, Success};
use strategies::{command, names, path};

/// Events scanned per poll. It is low so that watches take turns.
const SCAN_MAX: usize = 3;
const COLD_SLICES_MAX: usize = 2;
const WATCHES_MAX: usize = 6;

#[derive(Clone, Debug)]
enum Action {
    Apply(Command),
    /// Applies a command authorized under either the current or the initial users and roles.
    ApplyAuthorized {
        is_current: bool,
        command: Command,
    },
    /// Expires at most `limit` keys that were due `lag_nanos` before the entry's stamp.
    Expire {
        limit: u32,
        lag_nanos: u64,
    },
    EmptyEntry,
    Get {
        path: Path,
        recursive: bool,
    },
    /// Opens a watch `back` indexes in the past, or in the future if that is negative.
    Watch {
        filter: Filter,
        back: Option<i64>,
        credit: u32,
    },
    /// `nth` selects one of the open watches, here and in the next two actions.
    Credit {
        nth: usize,
        events: u32,
    },
    Progress {
        nth: usize,
    },
    Unwatch {
        nth: usize,
    },
    BeginCheckpoint,
    EndCheckpoint(CheckpointOutcome),
    Reload,
    /// Makes slice reads fail during this action.
    FailSliceReads,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum CheckpointOutcome {
    Succeeded,
    Failed,
    /// The checkpoint is reported as failed, but its rows have reached the disk.
    FailedAfterWriting,
}

const fn entry_id(index: u64) -> LogId {
    LogId {
        term: Term(1),
        index: Index(index),
    }
}

fn filter() -> impl Strategy<Value = Filter> {
    (path(), any::<bool>()).prop_map(|(path, recursive)| Filter { path, recursive })
}

fn action() -> impl Strategy<Value = Action> {
    let checkpoint_outcome = prop_oneof![
        2 => Just(CheckpointOutcome::Succeeded),
        1 => Just(CheckpointOutcome::Failed),
        1 => Just(CheckpointOutcome::FailedAfterWriting),
    ];
    prop_oneof![
        20 => command().prop_map(Action::Apply),
        10 => (prop::bool::weighted(0.8), command())
            .prop_map(|(is_current, command)| Action::ApplyAuthorized { is_current, command }),
        3 => (0..4_u32, 0..3_000_000_000_u64)
            .prop_map(|(limit, lag_nanos)| Action::Expire { limit, lag_nanos }),
        1 => Just(Action::EmptyEntry),
        5 => (path(), any::<bool>()).prop_map(|(path, recursive)| Action::Get { path, recursive }),
        3 => (filter(), proptest::option::of(-3..30_i64), 0..4_u32)
            .prop_map(|(filter, back, credit)| Action::Watch { filter, back, credit }),
        4 => (0..WATCHES_MAX, 1..5_u32).prop_map(|(nth, events)| Action::Credit { nth, events }),
        2 => (0..WATCHES_MAX).prop_map(|nth| Action::Progress { nth }),
        1 => (0..WATCHES_MAX).prop_map(|nth| Action::Unwatch { nth }),
        3 => Just(Action::BeginCheckpoint),
        3 => checkpoint_outcome.prop_map(Action::EndCheckpoint),
        1 => Just(Action::Reload),
        1 => Just(Action::FailSliceReads),
    ]
}

struct Watcher {
    filter: Filter,
    since: V2Index,
    credit: u32,
    received: Vec<Event>,
}

struct Harness {
    store: Store,
    watches: Watches,
    expected: Expected,
    checkpoint: Checkpoint,
    checkpoint_in_flight: Option<Changes>,
    watchers: BTreeMap<WatchId, Watcher>,
    next_watch: u64,
    requested_slices: Vec<SliceId>,
    slice_reads_fail: bool,
}

impl Harness {
    fn new() -> Self {
        let store = Store::new();
        let watches = Watches::new(WATCHES_MAX, SCAN_MAX, COLD_SLICES_MAX, &store);
        let mut harness = Self {
            expected: Expected::default(),
            checkpoint: Checkpoint::default(),
            checkpoint_in_flight: None,
            watchers: BTreeMap::new(),
            next_watch: 0,
            requested_slices: Vec::new(),
            slice_reads_fail: false,
            watches,
            store,
        };
        let changes = harness.store.take_changes();
        harness.write(&changes);
        harness
    }

    fn step(&mut self, seconds: u64, action: Action) {
        let stamp = self.store.clock() + Duration::from_secs(seconds);
        let id = entry_id(self.store.applied().index.0 + 1);
        match action {
            Action::Apply(command) => self.apply(id, stamp, &command),
            Action::ApplyAuthorized {
                is_current,
                mut command,
            } => {
                let current = self.store.auth().changed();
                command.admitted = Some(if is_current { current } else { Index(0) });
                self.apply(id, stamp, &command);
            }
            Action::Expire { limit, lag_nanos } => {
                let until = ClusterTime(stamp.0.saturating_sub(lag_nanos));
                let expired = self.store.expire(id, stamp, limit, until);
                let payload = Payload::Expire { limit, until };
                assert_eq!(expired as usize, self.expected.apply(stamp, &payload));
            }
            Action::EmptyEntry => {
                self.store.skip(id, stamp);
                self.expected.apply(stamp, &Payload::Empty);
            }
            Action::Get { path, recursive } => {
                let expected = self.expected.get(&path, recursive);
                assert_eq!(self.store.get(&path, recursive), expected);
            }
            Action::Watch {
                filter,
                back,
                credit,
            } => self.open_watch(filter, back, credit),
            Action::Credit { nth, events } => {
                if let Some((&watch, watcher)) = self.watchers.iter_mut().nth(nth) {
                    watcher.credit += events;
                    self.watches.credit(&self.store, watch, events);
                }
            }
            Action::Progress { nth } => {
                if let Some((&watch, _)) = self.watchers.iter().nth(nth) {
                    self.watches.progress(&self.store, watch);
                }
            }
            Action::Unwatch { nth } => {
                if let Some((&watch, _)) = self.watchers.iter().nth(nth) {
                    self.watchers.remove(&watch);
                    self.watches.unwatch(watch);
                }
            }
            Action::BeginCheckpoint => self.begin_checkpoint(),
            Action::EndCheckpoint(outcome) => self.end_checkpoint(outcome),
            Action::Reload => self.reload(),
            Action::FailSliceReads => self.slice_reads_fail = true,
        }
        self.check_against_model();
        self.poll_watches();
        self.slice_reads_fail = false;
    }

    fn apply(&mut self, id: LogId, stamp: ClusterTime, command: &Command) {
        let expected = self.expected.execute(stamp, command);
        let found = self.store.apply(id, stamp, command);
        let found = found.map(|applied| Success {
            event: applied.event.as_deref().cloned(),
            index: applied.revision,
            is_retry: applied.replay,
        });
        assert_eq!(found, expected, "{command:?}");
    }

    fn open_watch(&mut self, filter: Filter, back: Option<i64>, credit: u32) {
        self.next_watch += 1;
        let watch = WatchId(self.next_watch);
        let now = self.store.revision();
        let since = back.map(|back| V2Index(now.0.saturating_add_signed(1 - back)));
        let start = since.unwrap_or(now.next());
        self.watches
            .open(&self.store, watch, filter.clone(), since, credit);
        let watcher = Watcher {
            filter,
            since: start,
            credit,
            received: Vec::new(),
        };
        self.watchers.insert(watch, watcher);
    }

    fn begin_checkpoint(&mut self) {
        if self.checkpoint_in_flight.is_none() {
            self.checkpoint_in_flight = Some(self.store.take_changes());
        }
    }

    fn end_checkpoint(&mut self, outcome: CheckpointOutcome) {
        let Some(changes) = self.checkpoint_in_flight.take() else {
            return;
        };
        if outcome != CheckpointOutcome::Failed {
            self.write(&changes);
        }
        if outcome == CheckpointOutcome::Succeeded {
            self.store.checkpointed(changes.applied, 0);
            self.checkpoint.remove_old_slices(&changes);
        } else {
            self.store.merge_back(changes);
        }
    }

    fn write(&mut self, changes: &Changes) {
        self.checkpoint.write(changes);
        self.checkpoint.verify(changes.hash);
    }

    /// Restarts without losing anything, as if the log were replayed after the checkpoint.
    fn reload(&mut self) {
        self.end_checkpoint(CheckpointOutcome::Failed);
        self.begin_checkpoint();
        self.end_checkpoint(CheckpointOutcome::Succeeded);
        self.store = self.checkpoint.load().expect("the checkpoint loads");
        self.watches.replaced(&self.store);
    }

    fn check_against_model(&self) {
        let (store, model) = (&self.store, &self.expected.model);
        assert_eq!(store.hash(), store.recompute_hash());
        assert_eq!(store.revision().0, model.revision());
        let oldest = model.oldest_by_count(model.applied());
        assert_eq!(Some(store.oldest().0), oldest.max(Some(1)));
        let deadlines = model.leased().map(|(_, _, lease)| lease.deadline);
        assert_eq!(store.next_deadline(), deadlines.min());
        self.check_auth();
        if let Some(newest) = store.event(store.revision()) {
            assert_eq!(
                *newest.to_v2().expect("no value is cold"),
                self.expected.event(store.revision())
            );
        }
    }

    fn check_auth(&self) {
        let model = &self.expected.model;
        let (auth, expected) = (self.store.auth(), model.users(model.applied()));
        assert_eq!(auth.changed(), expected.changed);
        assert_eq!(auth.is_enabled(), expected.enabled);
        let users = auth.users().iter();
        assert!(
            users
                .map(|(name, user)| (name, &**user))
                .eq(&expected.users)
        );
        let roles = auth.roles().iter();
        assert!(
            roles
                .map(|(name, role)| (name, &**role))
                .eq(&expected.roles)
        );
    }

    fn poll_watches(&mut self) {
        loop {
            match self.watches.poll(&self.store) {
                Some(output) => self.check_watch_output(output),
                None if self.watches.has_work() => {}
                None if self.requested_slices.is_empty() => break,
                None => {
                    let slice = self.requested_slices.remove(0);
                    let events = self.checkpoint.slices.get(&slice).cloned();
                    let events = events.filter(|_| !self.slice_reads_fail).ok_or(HistoryLost);
                    self.watches.history_read(&self.store, slice, events);
                }
            }
        }
        for (watch, watcher) in &self.watchers {
            let all = self.expected_events(watcher, V2Index(u64::MAX));
            // A watch with credit left must have received everything.
            assert!(
                watcher.credit == 0 || watcher.received.len() == all.len(),
                "{watch} has credit, so it must have all its events"
            );
            assert_eq!(
                watcher.received,
                all[..watcher.received.len()],
                "{watch} must get the model's events"
            );
        }
        assert_eq!(self.watches.len(), self.watchers.len());
    }

    fn check_watch_output(&mut self, output: WatchOutput) {
        match output {
            WatchOutput::Watching { watch } => assert!(self.watchers.contains_key(&watch)),
            WatchOutput::Notify { watches, event } => {
                assert_eq!(self.expected.event(event.id.index()), *event);
                for watch in watches {
                    let watcher = self
                        .watchers
                        .get_mut(&watch)
                        .expect("events go to an open watch");
                    assert!(watcher.credit > 0, "{watch} needs credit for an event");
                    watcher.credit -= 1;
                    watcher.received.push((*event).clone());
                }
            }
            WatchOutput::Progress { watch, next } => {
                let watcher = &self.watchers[&watch];
                let expected = self.expected_events(watcher, next);
                assert_eq!(
                    watcher.received, expected,
                    "{watch} must have all events below {next}"
                );
            }
            WatchOutput::End {
                watch,
                reason,
                resume,
            } => {
                let watcher = self
                    .watchers
                    .remove(&watch)
                    .expect("only an open watch ends");
                let expected = self.expected_events(&watcher, resume);
                match reason {
                    EndReason::Cleared { oldest } => {
                        assert_eq!(oldest, self.store.oldest());
                        assert!(
                            resume < oldest,
                            "{watch} is cleared only if history lacks its events"
                        );
                    }
                    EndReason::HistoryLost => assert!(self.slice_reads_fail),
                    EndReason::Busy => assert!(self.watchers.len() >= WATCHES_MAX),
                    EndReason::Stopping => panic!("this test never shuts down"),
                }
                if reason != EndReason::Busy {
                    assert_eq!(
                        watcher.received, expected,
                        "{watch} must resume after its last event"
                    );
                }
            }
            WatchOutput::ReadHistory { slice } => {
                assert!(
                    !self.requested_slices.contains(&slice),
                    "{slice} must be requested only once"
                );
                self.requested_slices.push(slice);
            }
        }
    }

    fn expected_events(&self, watcher: &Watcher, end: V2Index) -> Vec<Event> {
        self.expected.events(&watcher.filter, watcher.since..end)
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn the_store_matches_the_model(actions in vec((0..3_u64, action()), 1..80)) {
        let mut harness = Harness::new();
        for (seconds, action) in actions {
            harness.step(seconds, action);
        }
    }
}

#[derive(Clone, Debug)]
enum RemovalEntry {
    Command(Command),
    CommandThenWatch(Command, Filter),
    Expire,
    RenewTtls,
}

fn removal_entry() -> impl Strategy<Value = RemovalEntry> {
    let delete_tree = (command(), names()).prop_map(|(mut command, name)| {
        let (path, scope) = (Path::root().child(name.as_bytes()), Scope::Tree);
        command.operation = Operation::Delete(Delete { path, scope });
        command
    });
    prop_oneof![
        8 => command().prop_map(RemovalEntry::Command),
        1 => delete_tree.prop_map(RemovalEntry::Command),
        1 => (command(), filter())
            .prop_map(|(command, filter)| RemovalEntry::CommandThenWatch(command, filter)),
        1 => Just(RemovalEntry::Expire),
        1 => Just(RemovalEntry::RenewTtls),
    ]
}

/// What clients or the disk can observe of `entries`, each with its delay in seconds.
fn observe(
    entries: &[(u64, RemovalEntry)],
    removal_batch: Option<NonZeroUsize>,
) -> impl PartialEq + std::fmt::Debug {
    let mut store = Store::new();
    store.defer_removals(removal_batch);
    let mut watches = Watches::new(WATCHES_MAX, SCAN_MAX, COLD_SLICES_MAX, &store);
    let mut after_each_entry = Vec::new();
    for (index, (seconds, entry)) in (1..).zip(entries) {
        let (id, stamp) = (
            entry_id(index),
            store.clock() + Duration::from_secs(*seconds),
        );
        let mut response = None;
        match entry {
            RemovalEntry::Command(command) | RemovalEntry::CommandThenWatch(command, _) => {
                let applied = store.apply(id, stamp, command);
                response = Some(applied.map(|it| (it.event, it.revision, it.replay)));
            }
            RemovalEntry::Expire => _ = store.expire(id, stamp, 3, stamp),
            RemovalEntry::RenewTtls => store.grant_anew(id, stamp, ClusterTime::ZERO),
        }
        watches.applied(&store);
        if let RemovalEntry::CommandThenWatch(_, filter) = entry
            && watches.len() < WATCHES_MAX
        {
            watches.open(&store, WatchId(index), filter.clone(), None, u32::MAX);
        }
        let records: Vec<_> = store.snapshot().into_backup().collect();
        after_each_entry.push((response, records, store.live_bytes()));
    }
    while store.has_backlog() {
        store.work_off_backlog(|store| watches.applied(store));
    }
    let events: Vec<_> = std::iter::from_fn(|| watches.poll(&store))
        .filter(|output| !matches!(output, WatchOutput::Watching { .. }))
        .collect();
    let checkpoint: Vec<_> = store.take_changes().encode().collect();
    (after_each_entry, events, checkpoint)
}

proptest! {
    /// However far history lags behind large removals, responses, watch events and checkpoints are
    /// those of a store that finishes every entry at once.
    #[test]
    fn deferring_removals_changes_no_result(entries in vec((0..2_u64, removal_entry()), 1..150)) {
        assert_eq!(observe(&entries, NonZeroUsize::new(1)), observe(&entries, None));
    }
}
