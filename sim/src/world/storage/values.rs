//! Reads cold values, and checks that this fails only for a reason.
//!
//! * **F8.** A cold value can be read, unless a fault has hit it, or a snapshot, a purge or a lack
//!   of space has ended the view that refers to it.
//!
//! The checkers read every store too, and must neither fail nor reveal corruption to its member. So
//! a store's reads go to the *oracle*, which has every value that any member has saved. Only those
//! that the product would make go [to the disk](Oracle::on_disk).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use quorate_core::replica::{Input, ValueRequest};
use quorate_core::store::v3::{Notification, WatchUpdate};
use quorate_core::store::{
    Changes, RowKind, Snapshot, Store, Unreadable, Value, ValueFiles, ValueRef, ValueSource,
};
use quorate_storage::sync::lock;
use xxhash_rust::xxh3::xxh3_64;

use super::Storages;
use crate::check::{Verdict, Violation, ensure};
use crate::env::disk::LatencyModel;
use crate::env::file_system::FileKind;
use crate::faults::kind::Fault;
use crate::faults::schedule::Place;
use crate::marks::Mark;
use crate::rng::Purpose;
use crate::world::Simulation;
use crate::world::event_loop::agenda::Scheduled;

const VALUE_READ_BIT: u64 = 1 << 43;
const SLOW_VIEW_STREAM: u64 = 1 << 44;

#[derive(Clone, Debug, Default)]
pub(in crate::world) struct Oracle(Arc<Mutex<OracleState>>);

#[derive(Debug, Default)]
struct OracleState {
    /// By digest.
    values: BTreeMap<u64, Value>,
    /// Set while reads go to the disk.
    reads: Option<DiskReads>,
}

/// What has been read from the disk.
#[derive(Debug, Default)]
pub(in crate::world) struct DiskReads {
    pub(in crate::world) count: usize,
    /// Whether all reads fail (D10).
    is_failing: bool,
    /// The v2 index of each value that was unreadable, and why.
    failures: Vec<(u64, Unreadable)>,
    is_replaced: bool,
}

/// The value files of one store.
struct Files {
    disk: Arc<dyn ValueFiles>,
    oracle: Oracle,
    is_replaced: Mutex<bool>,
}

impl DiskReads {
    pub(in crate::world) const fn has_failed(&self) -> bool {
        !self.failures.is_empty()
    }
}

impl Oracle {
    /// Puts the oracle between a store that was just loaded and its value files.
    pub(super) fn attach(&self, store: &mut Store) {
        let disk = store.source().files().expect("it was loaded from tables");
        store.set_source(ValueSource::new(Arc::new(Files {
            disk: Arc::clone(disk),
            oracle: self.clone(),
            is_replaced: Mutex::default(),
        })));
    }

    pub(super) fn learn(&self, changes: &Changes) {
        let closed = changes.closed.iter().flat_map(|it| it.events.iter());
        let events = closed.map(|record| (RowKind::Event, record.split()));
        let rows = (changes.split()).filter_map(|(key, row)| RowKind::of(&key).zip(row));
        let known = &mut lock(&self.0).values;
        for (kind, mut row) in events.chain(rows) {
            // Storage may file values that are small to the store. Those are found in a whole row.
            let large = std::mem::take(&mut row.values);
            let small = large
                .is_empty()
                .then(|| kind.values(&row.rest))
                .into_iter()
                .flatten();
            for value in large
                .iter()
                .filter_map(|it| it.1.bytes())
                .chain(small.map(|it| it.bytes))
            {
                known
                    .entry(xxh3_64(value))
                    .or_insert_with(|| Value::new(value));
            }
        }
    }

    /// Runs `work`, whose cold values come from the value files.
    pub(in crate::world) fn on_disk<T>(&self, work: impl FnOnce() -> T) -> (T, DiskReads) {
        self.with_reads(DiskReads::default(), work)
    }

    fn with_reads<T>(&self, reads: DiskReads, work: impl FnOnce() -> T) -> (T, DiskReads) {
        lock(&self.0).reads = Some(reads);
        let result = work();
        (result, lock(&self.0).reads.take().unwrap_or_default())
    }
}

impl ValueFiles for Files {
    fn read(&self, references: &[ValueRef]) -> Vec<Result<Value, Unreadable>> {
        let OracleState { values, reads } = &mut *lock(&self.oracle.0);
        let Some(reads) = reads else {
            let value = |it: &ValueRef| values.get(&it.id.hash).expect("it was saved").clone();
            return references.iter().map(value).map(Ok).collect();
        };
        let values = match reads.is_failing {
            true => vec![Err(Unreadable("too many open files".to_owned())); references.len()],
            false => self.disk.read(references),
        };
        let results = references.iter().zip(&values);
        let failures = results.filter_map(|(it, value)| Some((it.index(), value.clone().err()?)));
        reads.failures.extend(failures);
        reads.count += references.len();
        reads.is_replaced |= *lock(&self.is_replaced);
        values
    }

    fn on_replaced(&self) {
        *lock(&self.is_replaced) = true;
        self.disk.on_replaced();
    }
}

impl Storages {
    /// Whether each read that has failed had a reason to.
    pub(in crate::world) fn excuses(&self, node_index: usize, reads: &DiskReads) -> bool {
        if !reads.has_failed() || reads.is_failing || reads.is_replaced {
            return true;
        }
        let (storage, hit) = (&self[node_index], self[node_index].hits().values);
        let may_have_ended_views = storage.running().has_purged || storage.has_lacked_space();
        may_have_ended_views
            || self.unrepaired == Some(node_index)
            || reads.failures.iter().all(|(index, _)| hit.contains(index))
    }

    /// F8, for the reads of a running member.
    pub(in crate::world) fn check_reads(&self, node_index: usize, reads: &DiskReads) -> Verdict {
        ensure(self.excuses(node_index, reads), "F8", &[node_index], || {
            format!(
                "n{node_index} cannot read {:?}, which no fault has hit",
                reads.failures
            )
        })
    }

    /// F8, for all values of a running member's view.
    pub(in crate::world) fn check_view(&self, node_index: usize, view: &Snapshot) -> Verdict {
        let (_, reads) = self.oracle.on_disk(|| view.clone().into_backup().count());
        self.check_reads(node_index, &reads)
    }

    /// F8, for the slow client's view.
    pub(in crate::world) fn check_slow_view(&self, node_index: usize) -> Verdict {
        let view = self[node_index].running().slow_view.as_ref();
        view.map_or(Ok(()), |view| self.check_view(node_index, view))
    }

    /// F8, for a store that was just loaded. Returns whether a fault has destroyed a value of it.
    pub(super) fn lacks_values(&self, node_index: usize, store: &Store) -> Result<bool, Violation> {
        let (_, reads) = self.oracle.on_disk(|| store.verify_values());
        let hit = reads.has_failed().then(|| self[node_index].hits().values);
        let mut failures = reads.failures.iter();
        let unexpected = failures.find(|it| hit.as_ref().is_some_and(|hit| !hit.contains(&it.0)));
        ensure(unexpected.is_none(), "F8", &[node_index], || {
            format!("the checkpoint of n{node_index} lacks {unexpected:?}, which no fault has hit")
        })?;
        Ok(reads.has_failed())
    }
}

impl Simulation {
    pub(super) fn start_value_read(&mut self, node_index: usize, request: ValueRequest) {
        let delay =
            (self.nodes).disk_latency(&mut self.ctx, node_index, LatencyModel::slice_latency)
                + (self.storages).hang_left(self.ctx.now, node_index, &[FileKind::Values]);
        let running = self.storages[node_index].running_mut();
        running.value_read_count += 1;
        let key = (self.nodes[node_index].incarnation, running.value_read_count);
        running.value_reads.insert(key, request);
        self.ctx
            .schedule(delay, Scheduled::ValueRead(node_index, key));
    }

    /// Sometimes opens or closes the slow client's view, as a checkpoint begins.
    pub(super) fn vary_slow_view(&mut self, node_index: usize) {
        let stream = SLOW_VIEW_STREAM | node_index as u64;
        let mut draw = self.ctx.draw(Purpose::Checkpoint, stream, self.ctx.now.0);
        let view = &mut self.storages[node_index].running_mut().slow_view;
        if self.ctx.is_fault_phase() && draw.one_in(8) && view.take().is_none() {
            self.open_slow_view(node_index);
        }
    }

    pub(in crate::world) fn open_slow_view(&mut self, node_index: usize) {
        let store = self.nodes.replica(node_index).store();
        let view = (store.has_cold_values() && !store.is_mid_entry()).then(|| store.snapshot());
        self.storages[node_index].running_mut().slow_view = view;
    }

    /// Reads the cold values of a v3 watch's events. The server would end the stream at an
    /// unreadable one, but here it goes on.
    pub(in crate::world) fn load_events(
        &mut self,
        node_index: usize,
        notification: &mut Notification,
    ) -> Verdict {
        if let WatchUpdate::Events(batch) = &mut notification.update
            && batch.may_read_disk()
        {
            let (_, reads) = self.storages.oracle.on_disk(|| batch.load(u64::MAX));
            self.storages.check_reads(node_index, &reads)?;
            self.checks.cover_if(reads.count > 0, Mark::ColdEvent);
            batch.load(u64::MAX).expect("the oracle has every value");
        }
        Ok(())
    }

    /// Restarts a node that may have lost values, unless a snapshot is to repair it. The operator
    /// then puts its files back.
    pub(in crate::world) fn restore_lost_values(&mut self, node_index: usize) {
        let storage = &self.storages[node_index];
        let Some(process) = self.nodes[node_index].process() else {
            return;
        };
        let (replica, has_lost_values) = (&process.replica, storage.running().has_lost_values);
        let voters = &replica.raft().configuration().voters;
        let has_help = voters.iter().any(|&voter| voter != replica.raft().id());
        let is_victim = self.storages.victim == Some(node_index);
        if storage.damage.is_empty() || has_lost_values && is_victim && has_help {
            return;
        }
        let evicts = replica
            .policy()
            .memory
            .is_some_and(|it| it.cache_bytes_max.is_some());
        if has_lost_values || evicts || replica.store().has_cold_values() {
            self.storages.victim.take_if(|_| is_victim);
            self.restart(node_index);
        }
    }

    /// Completes the reads of a node at once, because its faults have ended.
    pub(in crate::world) fn hasten_value_reads(&mut self, node_index: usize) {
        let Some(running) = &mut self.storages[node_index].running else {
            return;
        };
        running.slow_view = None;
        for &key in running.value_reads.keys() {
            self.ctx.schedule_now(Scheduled::ValueRead(node_index, key));
        }
    }

    /// Completes a read, which may fail (D10).
    pub(in crate::world) fn finish_value_read(
        &mut self,
        node_index: usize,
        key: (u64, u64),
    ) -> Verdict {
        if self.nodes.is_running(node_index) && !self.is_unpaused(node_index) {
            let delay = self.ctx.timeout_max() / 4;
            self.ctx
                .schedule(delay, Scheduled::ValueRead(node_index, key));
            return Ok(());
        }
        let running = self
            .storages
            .current(&self.ctx, node_index)
            .running
            .as_mut();
        let Some(request) = running.and_then(|it| it.value_reads.remove(&key)) else {
            return Ok(());
        };
        let count = VALUE_READ_BIT | key.0 << 24 | key.1;
        let mut draw = self.ctx.draw_at(Purpose::DiskCorruption, node_index, count);
        let site = (Place::Node(node_index), count);
        let reads = DiskReads {
            is_failing: self.ctx.injects(Fault::READ_ERROR, 30, site, &mut draw),
            ..DiskReads::default()
        };
        let (response, reads) = self.storages.oracle.with_reads(reads, || request.serve());
        self.storages.check_reads(node_index, &reads)?;
        if reads.has_failed() {
            self.checks.on_history_unreadable(node_index);
        }
        self.checks
            .cover_if(reads.has_failed(), Mark::ValueUnreadable);
        self.step_replica(node_index, Input::ValuesRead(response))
    }
}
