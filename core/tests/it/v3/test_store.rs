//! A store with its watches and an in-memory disk, for tests that need no replica.

use std::fmt::Write as _;
use std::iter::from_fn;
use std::sync::Arc;

use quorate_core::membership::ClusterFormat;
use quorate_core::raft::{Entry, Payload};
use quorate_core::store::v3::{
    Error, KeyRange, KeyValue, Notification, Op, OpResult, Outcome, Range, Reply, Request, Watch,
    WatchUpdate,
};
use quorate_core::store::{
    Command, Event, Filter, HistoryLost, Operation, Path, Settings, SliceEvents, SliceId,
    SliceReader, Store, WatchOutput, Watches,
};
use quorate_core::{ClusterTime, WatchId};
use quorate_core_testing::Checkpoint;

use super::requests::{format_kvs, format_reply, keys, read_all_at, v3_command};
use crate::fixtures::{command, next_id};
use crate::harness::Cluster;

/// The stream of all v3 watches.
pub(super) const STREAM: u64 = 0;

/// etcd's default limit on the operations in a transaction.
const TXN_OPS_MAX: usize = 128;

pub(super) struct TestStore {
    pub(super) store: Store,
    pub(super) watches: Watches,
    pub(super) now: ClusterTime,
    /// The last checkpoint, with the closed slices.
    pub(super) tables: Checkpoint,
    /// What the watch of [`watch_v2`](Self::watch_v2) has received.
    pub(super) v2_events: Vec<Arc<Event>>,
}

/// Reads slices as storage does, which has an index of their keys, and counts those that it loads.
struct IndexedSlices<'a>(&'a TestStore, usize);

impl SliceReader for IndexedSlices<'_> {
    fn may_change(&mut self, slice: SliceId, keys: &KeyRange) -> bool {
        let events = &self.0.tables.slices[&slice];
        events.iter().any(|event| keys.contains(event.path()))
    }

    fn may_change_wanted(
        &mut self,
        slice: SliceId,
        keys: &KeyRange,
        is_wanted: &dyn Fn(&[u8]) -> bool,
    ) -> bool {
        let mut events = self.0.tables.slices[&slice].iter();
        events.any(|event| keys.contains(event.path()) && is_wanted(event.path()))
    }

    fn events(&mut self, slice: SliceId) -> Result<SliceEvents, HistoryLost> {
        self.1 += 1;
        Ok(self.0.tables.slices[&slice].clone())
    }
}

impl TestStore {
    pub(super) fn new() -> Self {
        let mut db = Self::from_store(Store::new());
        db.activate_v3();
        db
    }

    pub(super) fn from_store(store: Store) -> Self {
        let (watches_max, scan_max, cold_slices_max) = (64, 4, 2);
        Self {
            watches: Watches::new(watches_max, scan_max, cold_slices_max, &store),
            now: store.clock(),
            tables: Checkpoint::of(&store),
            v2_events: Vec::new(),
            store,
        }
    }

    /// Applies the membership entry that raises the cluster format to one with v3.
    pub(super) fn activate_v3(&mut self) {
        let mut cluster = Cluster::with_format(1, ClusterFormat::V3);
        let leader = cluster.leader();
        self.apply(Payload::Membership(
            cluster.replica(leader).membership().clone(),
        ));
    }

    pub(super) fn next_entry(&self, payload: Payload) -> Entry {
        Entry {
            id: next_id(self.store.applied()),
            stamp: self.now,
            payload,
        }
    }

    /// Applies a log entry. Returns its result if it is a v3 write.
    pub(super) fn apply(&mut self, payload: Payload) -> Option<Result<Reply, Error>> {
        let (last, entry) = (self.store.applied(), self.next_entry(payload));
        while !self.store.prepare(&entry) {
            assert_eq!(
                self.store.applied(),
                last,
                "a partly applied entry does not count"
            );
            self.store
                .work_off_backlog(|store| self.watches.applied(store));
        }
        let outcome = self.store.replay(&entry);
        self.watches.applied(&self.store);
        outcome.map(|outcome| self.evaluate(outcome))
    }

    pub(super) fn write(&mut self, command: Command) -> Option<Result<Reply, Error>> {
        self.apply(Payload::Command(command.into()))
    }

    /// Applies settings that differ from the default as `change` says.
    pub(super) fn configure(&mut self, change: impl FnOnce(&mut Settings)) {
        let mut settings = Settings::default();
        change(&mut settings);
        self.write(command(Operation::Configure(settings)));
    }

    pub(super) fn call(&mut self, request: Request) -> Result<Reply, Error> {
        request.validate(TXN_OPS_MAX)?;
        if request.is_write() {
            self.write(v3_command(request))
                .expect("a v3 write has a result")
        } else {
            self.evaluate(self.store.read_v3(&request.into()))
        }
    }

    pub(super) fn run(&mut self, op: Op) -> Result<String, Error> {
        self.call(Request::Kv(op)).map(|reply| format_reply(&reply))
    }

    /// All keys at `revision`, where 0 means the current one.
    pub(super) fn kvs_at(&mut self, revision: i64) -> Vec<KeyValue> {
        let reply = self.call(Request::Kv(read_all_at(revision)));
        let Ok(Reply::Kv(OpResult::Range { kvs, count, .. })) = reply else {
            panic!("revision {revision} must be readable: {reply:?}")
        };
        assert_eq!(count, kvs.len() as i64);
        kvs
    }

    /// Also returns the number of slices that the read has loaded.
    pub(super) fn read_key_at(&self, key: &str, revision: i64) -> (Option<KeyValue>, usize) {
        let (mut kvs, slices_loaded) = self.list_at(keys(key, ""), revision);
        assert!(kvs.len() <= 1, "the range has only one key");
        (kvs.pop(), slices_loaded)
    }

    /// Returns the keys, and the number of slices that were loaded for them.
    pub(super) fn list_at(&self, keys: KeyRange, revision: i64) -> (Vec<KeyValue>, usize) {
        let range = Range {
            revision,
            ..keys.into()
        };
        let outcome = self.store.read_v3(&Request::Kv(Op::Range(range)).into());
        let mut reader = IndexedSlices(self, 0);
        let (reply, _) = outcome.evaluate_from(&|| true, &mut reader);
        let IndexedSlices(_, slices_loaded) = reader;
        let Ok(Reply::Kv(OpResult::Range { kvs, .. })) = reply else {
            panic!("revision {revision} must be readable: {reply:?}")
        };
        (kvs, slices_loaded)
    }

    fn evaluate(&self, outcome: Outcome) -> Result<Reply, Error> {
        let (result, _view) = outcome.evaluate(|id| Ok(self.tables.slices[&id].clone()));
        result
    }

    pub(super) fn checkpoint(&mut self) {
        let changes = self.store.take_changes();
        self.tables.write(&changes);
        assert_eq!(self.store.hash(), self.store.recompute_hash());
        self.store.checkpointed(changes.applied, 0);
    }

    /// Writes a checkpoint, and replaces the store with one that is loaded from it.
    pub(super) fn restart(&mut self) {
        self.checkpoint();
        self.store = self.tables.load().unwrap();
        self.watches.replaced(&self.store);
    }

    pub(super) fn format_rows(&self) -> String {
        let mut text = String::new();
        for (key, row) in self.store.encode() {
            writeln!(text, "row {} {}", key.escape_ascii(), row.escape_ascii()).unwrap();
        }
        text
    }

    /// Opens a v3 watch. Any positive credit suffices for one revision.
    pub(super) fn watch(
        &mut self,
        watch: WatchId,
        keys: KeyRange,
        start_revision: i64,
        credit_bytes: u32,
    ) {
        let filter = Watch {
            keys,
            start_revision,
            ..Watch::default()
        };
        self.watches
            .open_v3(&self.store, STREAM, watch, filter, credit_bytes);
    }

    pub(super) fn watch_v2(&mut self) {
        let filter = Filter {
            path: Path::root(),
            recursive: true,
        };
        self.watches
            .open(&self.store, WatchId(99), filter, None, u32::MAX);
    }

    /// Runs the watches until they are idle. Collects v2 events, and returns the v3 notifications.
    pub(super) fn poll_watches(&mut self) -> Vec<Notification> {
        let mut notifications = Vec::new();
        loop {
            let output = self.watches.poll(&self.store);
            notifications.extend(from_fn(|| self.watches.poll_v3(&self.store)));
            match output {
                Some(WatchOutput::ReadHistory { slice }) => {
                    let events = self.tables.slices[&slice].clone();
                    self.watches.history_read(&self.store, slice, Ok(events));
                }
                Some(WatchOutput::Notify { event, .. }) => self.v2_events.push(event),
                None if !self.watches.has_work() => return notifications,
                _ => {}
            }
        }
    }

    /// Like [`poll_watches`](Self::poll_watches), but returns each notification as text.
    pub(super) fn watch_updates(&mut self) -> Vec<String> {
        let format = |notification: Notification| match notification.update {
            WatchUpdate::Created { revision } => format!("created {revision}"),
            WatchUpdate::Events(batch) => {
                format_kvs(&Vec::from_iter(batch.events().map(|event| event.kv)))
            }
            WatchUpdate::Progress { revision } => format!("progress {revision}"),
            WatchUpdate::Compacted { compact_revision } => format!("compacted {compact_revision}"),
            WatchUpdate::Ended(reason) => format!("{reason:?}"),
        };
        self.poll_watches().into_iter().map(format).collect()
    }
}
