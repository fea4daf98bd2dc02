//! Fuzzes the store and its watches. A second store applies the same entries, but is sometimes
//! reloaded from a checkpoint.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arbitrary::{Arbitrary, Result, Unstructured};
use quorate_core::raft::Configuration;
use quorate_core::store::{
    Changes, Command, Event, Filter, HistoryLost, Path, SliceId, Store, WatchOutput, Watches,
};
use quorate_core::{ClusterTime, LogId, Term, V2Index, WatchId};
use quorate_core_testing::Checkpoint;

use crate::narrow::{narrow_command, small_number};

const ACTIONS_MAX: usize = 400;

const WATCHES_MAX: usize = 8;

/// Applies arbitrary commands at arbitrary times. Checks that the incremental hash matches the
/// rows, that a store loaded from a checkpoint behaves identically, and that each watch gets its
/// events in order and within its credit.
pub fn store(data: &[u8]) {
    let mut input = Unstructured::new(data);
    let _ = Harness::new().run(&mut input);
}

#[derive(Debug, Arbitrary)]
enum Action {
    Apply {
        millis: u16,
        entry: Entry,
    },
    /// A checkpoint is taken. A failure is reported only when the next checkpoint starts.
    Checkpoint {
        succeeds: bool,
        hot_bytes: u16,
    },
    Load,
    Get {
        path: Path,
        recursive: bool,
    },
    Watch {
        filter: Filter,
        since: Option<u64>,
        credit: u8,
    },
    Credit {
        watch: u8,
        events: u8,
    },
    Progress {
        watch: u8,
    },
    Unwatch {
        watch: u8,
    },
    ReadHistory {
        succeeds: bool,
    },
}

#[derive(Debug, Arbitrary)]
enum Entry {
    Command(Command),
    Retry,
    /// Expires keys that were due `lag_nanos` before the entry's stamp.
    Expire {
        limit: u8,
        lag_nanos: u32,
    },
    Reconfigure(Configuration),
    Skip {
        terms: u8,
    },
}

struct LogEntry {
    id: LogId,
    stamp: ClusterTime,
    entry: Entry,
}

struct Harness {
    store: Store,
    /// A store with the same entries applied, but loaded from a checkpoint along the way.
    reloaded: Store,
    /// The entries since the last checkpoint that succeeded.
    log: Vec<LogEntry>,
    checkpoint: Checkpoint,
    failed_checkpoint: Option<Changes>,
    watches: Watches,
    watchers: BTreeMap<WatchId, Watcher>,
    next_watch: WatchId,
    requested_slices: Vec<SliceId>,
    last_command: Option<Command>,
}

#[derive(Debug)]
struct Watcher {
    filter: Filter,
    /// How many more events the store may send to this watch.
    credit: u64,
    /// The lowest index that the next event may have.
    next: V2Index,
}

impl Harness {
    fn new() -> Self {
        let store = Store::new();
        Self {
            reloaded: store.clone(),
            log: Vec::new(),
            checkpoint: Checkpoint::default(),
            failed_checkpoint: None,
            watches: Watches::new(WATCHES_MAX, 3, 2, &store),
            watchers: BTreeMap::new(),
            next_watch: WatchId(1),
            requested_slices: Vec::new(),
            last_command: None,
            store,
        }
    }

    fn run(&mut self, input: &mut Unstructured<'_>) -> Result<()> {
        for _ in 0..ACTIONS_MAX {
            if input.is_empty() {
                break;
            }
            self.perform(input.arbitrary()?);
            self.check_invariants();
        }
        Ok(())
    }

    fn perform(&mut self, action: Action) {
        match action {
            Action::Apply { millis, entry } => self.apply(millis, entry),
            Action::Checkpoint {
                succeeds,
                hot_bytes,
            } => self.checkpoint(succeeds, hot_bytes.into()),
            Action::Load => self.load(),
            Action::Get { path, recursive } => {
                let found = self.store.get(&path, recursive);
                assert_eq!(found, self.reloaded.get(&path, recursive), "{path}");
            }
            Action::Watch {
                filter,
                since,
                credit,
            } => self.watch(filter, since, credit % 8),
            Action::Credit { watch, events } => {
                let watch = WatchId(u64::from(watch) % self.next_watch.0);
                if let Some(watcher) = self.watchers.get_mut(&watch) {
                    watcher.credit += u64::from(events % 8);
                }
                let events = u32::from(events % 8);
                self.watches.credit(&self.store, watch, events);
            }
            Action::Progress { watch } => {
                let watch = WatchId(u64::from(watch) % self.next_watch.0);
                self.watches.progress(&self.store, watch);
            }
            Action::Unwatch { watch } => {
                let watch = WatchId(u64::from(watch) % self.next_watch.0);
                self.watchers.remove(&watch);
                self.watches.unwatch(watch);
            }
            Action::ReadHistory { succeeds } => {
                for slice in std::mem::take(&mut self.requested_slices) {
                    let events = self.checkpoint.slices.get(&slice).cloned();
                    let events = events.filter(|_| succeeds).ok_or(HistoryLost);
                    self.watches.history_read(&self.store, slice, events);
                }
            }
        }
        self.poll_watches();
    }

    fn apply(&mut self, millis: u16, mut entry: Entry) {
        let mut id = self.store.applied();
        id.index = id.index.next();
        id.term = id.term.max(Term(1));
        match &mut entry {
            Entry::Command(command) => {
                narrow_command(command);
                self.last_command = Some(command.clone());
            }
            Entry::Retry => {
                let Some(command) = self.last_command.clone() else {
                    return;
                };
                entry = Entry::Command(command);
            }
            Entry::Skip { terms } => id.term.0 += u64::from(*terms % 4),
            Entry::Expire { .. } | Entry::Reconfigure(_) => {}
        }
        let stamp = self.store.clock() + Duration::from_millis(u64::from(millis % 2048));
        let outcome = apply(&mut self.store, id, stamp, &entry);
        assert_eq!(apply(&mut self.reloaded, id, stamp, &entry), outcome);
        self.watches.applied(&self.store);
        self.log.push(LogEntry { id, stamp, entry });
    }

    fn checkpoint(&mut self, succeeds: bool, hot_bytes: usize) {
        if let Some(changes) = self.failed_checkpoint.take() {
            self.store.merge_back(changes);
        }
        let changes = self.store.take_changes();
        let rows = changes.encode().count();
        assert_eq!(changes.len(), rows, "`len` counts the encoded rows");
        if !succeeds {
            self.failed_checkpoint = Some(changes);
            return;
        }
        self.checkpoint.write(&changes);
        self.checkpoint.remove_old_slices(&changes);
        self.checkpoint.verify(changes.hash);
        assert_eq!(changes.hash, self.store.hash());
        self.store.checkpointed(changes.applied, hot_bytes);
        self.log.clear();
    }

    fn load(&mut self) {
        let Some(mut reloaded) = self.checkpoint.load() else {
            return;
        };
        for LogEntry { id, stamp, entry } in &self.log {
            // The result was compared when the entry was first applied.
            let _ = apply(&mut reloaded, *id, *stamp, entry);
        }
        self.reloaded = reloaded;
    }

    fn watch(&mut self, filter: Filter, since: Option<u64>, credit: u8) {
        let watch = self.next_watch;
        self.next_watch = watch.next();
        let since = since.map(|index| V2Index(small_number(index)));
        let watcher = Watcher {
            filter: filter.clone(),
            credit: credit.into(),
            next: since.unwrap_or(self.store.revision().next()),
        };
        self.watchers.insert(watch, watcher);
        self.watches
            .open(&self.store, watch, filter, since, credit.into());
    }

    fn poll_watches(&mut self) {
        loop {
            match self.watches.poll(&self.store) {
                Some(WatchOutput::Watching { watch }) => {
                    assert!(self.watchers.contains_key(&watch), "{watch} must be open");
                }
                Some(WatchOutput::Notify { watches, event }) => {
                    assert!(!watches.is_empty(), "an event has at least one watch");
                    for watch in watches {
                        let watcher = self.watchers.get_mut(&watch).expect("the watch is open");
                        assert!(watcher.credit > 0, "{watch} needs credit for an event");
                        assert!(
                            watcher.next <= event.id.index(),
                            "{watch} must get its events in order"
                        );
                        let path = &watcher.filter.path;
                        let is_related = event.path == *path
                            || event.path.below(path).is_some()
                            || path.below(&event.path).is_some();
                        assert!(
                            is_related,
                            "{watch} on {path} must not get an event for {}",
                            event.path
                        );
                        watcher.credit -= 1;
                        watcher.next = event.id.index().next();
                    }
                }
                Some(WatchOutput::Progress { watch, next }) => {
                    let watcher = self.watchers.get_mut(&watch).expect("the watch is open");
                    assert!(
                        watcher.next <= next,
                        "the progress of {watch} must not fall to {next}"
                    );
                    watcher.next = next;
                }
                Some(WatchOutput::End { watch, .. }) => {
                    assert!(
                        self.watchers.remove(&watch).is_some(),
                        "{watch} must end only once"
                    );
                }
                Some(WatchOutput::ReadHistory { slice }) => self.requested_slices.push(slice),
                None if self.watches.has_work() => {}
                None => return,
            }
        }
    }

    fn check_invariants(&self) {
        let hash = self.store.hash();
        assert_eq!(
            hash,
            self.store.recompute_hash(),
            "the incremental hash matches the rows"
        );
        assert_eq!(
            hash,
            self.reloaded.hash(),
            "the reloaded store has the same state"
        );
        assert_eq!(
            self.watches.len(),
            self.watchers.len(),
            "every watch stays open until it ends"
        );
        let (oldest, revision) = (self.store.oldest(), self.store.revision());
        assert!(
            oldest <= revision.next(),
            "history starts at the next index at the latest"
        );
        assert_eq!(self.store.next_deadline(), self.reloaded.next_deadline());
    }
}

/// For a command: its event, the v2 index after it, and whether it was a retry.
type Outcome = std::result::Result<Option<(Option<Arc<Event>>, V2Index, bool)>, String>;

fn apply(store: &mut Store, id: LogId, stamp: ClusterTime, entry: &Entry) -> Outcome {
    match entry {
        Entry::Command(command) => {
            let applied = store.apply(id, stamp, command);
            return applied
                .map(|it| Some((it.event, it.revision, it.replay)))
                .map_err(|error| format!("{error:?}"));
        }
        Entry::Retry => unreachable!("a retry is replaced by its command"),
        Entry::Expire { limit, lag_nanos } => {
            let until = ClusterTime(stamp.0.saturating_sub(u64::from(*lag_nanos)));
            let expired = store.expire(id, stamp, u32::from(*limit), until);
            assert!(
                expired <= u32::from(*limit),
                "{expired} keys exceed the limit of {limit}"
            );
        }
        Entry::Reconfigure(configuration) => {
            store.reconfigure(id, stamp, &Arc::new(configuration.clone()));
        }
        Entry::Skip { .. } => store.skip(id, stamp),
    }
    Ok(None)
}
