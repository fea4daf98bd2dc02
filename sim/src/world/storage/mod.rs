//! Runs the production storage code of each member on a simulated file system.
//!
//! The event loop runs each step of a worker at once, when its simulated latency has passed. If the
//! process crashes earlier, only some of the step's file operations happen.

mod audit;
mod doubt;
mod faults;
mod history;
mod hits;
mod jobs;
mod key_scan;
mod log;
mod repair;
mod replay;
mod snapshots;
mod space;
mod values;

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Deref, DerefMut};
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};

use quorate_core::replica::ValueRequest;
use quorate_core::space::{MergePolicy, SpaceLimits};
use quorate_core::start::{self, Facts, Stage};
use quorate_core::store::backup::{self, Record};
use quorate_core::store::{HistoryRequest, SliceId, Snapshot};
use quorate_core::wal::WalLimits;
use quorate_core::{BootstrapRecord, Index, LogId, NodeId, RecoveredState, V2Index, Write};
use quorate_storage::backup_log::Cursor;
use quorate_storage::disk::{Disk, Limits};
use quorate_storage::error::StartError;
use quorate_storage::layout::Layout;
use quorate_storage::metrics::{Metrics, Registry};
use quorate_storage::recovery::{self, OpenFiles};
use quorate_storage::replaced;
use quorate_storage::shared::{CheckpointMail, Links, LogMail, Report, Shared};
use quorate_storage::workers::{Policies, Workers};

use crate::check::{Checks, Violation, ensure};
use crate::env::file_system::{AMPLE_BYTES, FileKind, Fullness, SimFileSystem};
use crate::faults::kind::Fault;
use crate::faults::schedule::Place;
use crate::marks::Mark;
use crate::options::Options;
use crate::rng::{Draw, Purpose, Seed};
use crate::world::cluster::transfers::transfer_limits;
use crate::world::event_loop::context::Context;
use crate::world::member::nodes::Nodes;
use faults::{Damage, FileFault};

pub(super) use doubt::image_of;
pub(super) use history::Evaluated;
pub(crate) use jobs::StorageEvent;
pub(super) use jobs::lookup;
pub(super) use log::check_repair_is_due;
pub(super) use snapshots::Receiving;

const STREAM: u64 = 1 << 54;

/// Enough for a few small WAL segments or for most checkpoints.
const RESERVE_BYTES: u64 = 20_000;

#[derive(Debug)]
pub(super) struct Storages {
    volumes: Vec<Storage>,
    /// The node that has lost a file that it needs for a start.
    pub(super) unrepaired: Option<usize>,
    /// The one node that is left to repair lost values with a snapshot. If all had lost some, none
    /// could send one, so the operator restores the files of the others.
    pub(super) victim: Option<usize>,
    pub(super) oracle: values::Oracle,
    bootstrap: BootstrapRecord,
    limits: WalLimits,
    ids: Vec<NodeId>,
}

#[derive(Debug)]
pub(super) struct Storage {
    pub(super) files: SimFileSystem,
    pub(super) limits: Limits,
    /// The injected corruption that the member may not have noticed yet.
    damage: Vec<Damage>,
    hits: hits::Hits,
    /// A fault may have made the member give up the slices that begin up to this v2 index.
    evictable_through: V2Index,
    /// The v2 index at which it last started with lost values in its open slice.
    lost_through: V2Index,
    /// Whether a fault has ever corrupted its log.
    pub(super) had_corrupt_log: bool,
    fault: Option<FileFault>,
    /// A copy of the volume, for a later rollback (P8).
    older_copy: Option<(SimFileSystem, Vec<Damage>)>,
    recovered: Option<OpenFiles>,
    running: Option<Running>,
}

#[derive(Debug)]
struct Running {
    workers: Workers,
    space: SpaceLimits,
    installed_snapshots: u64,
    shared: Arc<Shared>,
    metrics: Arc<Metrics>,
    reports: Arc<Mutex<Vec<Report>>>,
    log_mail: Vec<LogMail>,
    log_batch: Vec<LogMail>,
    /// The writes that the WAL has been given, and that are not durable yet.
    unsynced: VecDeque<Write>,
    last_logged: Index,
    checkpoint_mail: Vec<CheckpointMail>,
    /// The number of the checkpointer's latest scheduled wake-up. Earlier ones are ignored.
    wake_up: u64,
    is_collection_scheduled: bool,
    backup_cursor: Cursor,
    receiving: Option<Receiving>,
    /// The snapshot that is being written to disk, with the number of its transfer.
    building: Option<(u64, Receiving)>,
    has_snapshot: bool,
    /// Whether a received snapshot has failed verification since the last installation.
    has_refused_snapshot: bool,
    purge: Option<audit::PurgeStart>,
    has_purged: bool,
    /// Whether a write to the log has failed for lack of space.
    was_full: bool,
    history_requests: BTreeMap<SliceId, HistoryRequest>,
    /// The requests in flight, by incarnation and number.
    value_reads: BTreeMap<(u64, u64), ValueRequest>,
    value_read_count: u64,
    has_lost_values: bool,
    /// The view of a client that reads so slowly that several checkpoints pass.
    slow_view: Option<Snapshot>,
}

pub(super) enum Recovery {
    Done(Box<RecoveredState>),
    SyncFailed,
    DiskFull,
    Refused(String),
}

#[derive(Clone, Copy)]
enum Job {
    Log,
    Checkpoint,
    Collection,
    Snapshot,
}

impl Storage {
    fn layout_of(&self, files: &SimFileSystem) -> Layout {
        Layout::new(PathBuf::from("/"), Disk::new(files.clone(), self.limits))
    }

    pub(super) fn layout(&self) -> Layout {
        self.layout_of(&self.files)
    }

    #[track_caller]
    const fn running(&self) -> &Running {
        self.running.as_ref().expect("the node is running")
    }

    #[track_caller]
    const fn running_mut(&mut self) -> &mut Running {
        self.running.as_mut().expect("the node is running")
    }
}

impl Storages {
    pub(super) fn format(
        options: &Options,
        seed: Seed,
        wal: WalLimits,
        bootstrap: &BootstrapRecord,
        ids: &[NodeId],
    ) -> Self {
        let format = |node_index: usize| {
            let mut draw = seed.draw(Purpose::Options, STREAM, node_index as u64);
            let storage = Storage {
                files: SimFileSystem::new(*draw.pick(&[2, 8, 8, 100])),
                limits: limits(options, seed, &mut draw),
                damage: Vec::new(),
                hits: hits::Hits::default(),
                evictable_through: V2Index::ZERO,
                lost_through: V2Index::ZERO,
                had_corrupt_log: false,
                fault: None,
                older_copy: None,
                recovered: None,
                running: None,
            };
            let layout = storage.layout();
            // The runtime writes these. A member recognizes its directory by them.
            for name in ["identity", "birth"] {
                layout
                    .store(name, &ids[node_index])
                    .expect("an empty volume has space");
            }
            let created = layout.create(wal, draw.next_u64());
            let (mut log, tables) = created.expect("an empty volume takes a member");
            if options.has_move {
                let records = [Record::Revision(1), Record::for_move()];
                let store = backup::load(0, records).expect("an empty store is restored");
                let rows = store.encode().map(|(key, row)| (key, Some(row)));
                tables.ingest(None, rows).expect("the volume has space");
                log.reset(backup::RESTORED_AT)
                    .expect("the volume has space");
            }
            drop((log, tables));
            layout.finish_formatting().expect("the volume has space");
            if draw.percent(options.intensities.of(Fault::SMALL_VOLUME) * 2 / 3) {
                let fixed = 5 * wal.segment_bytes + 2 * RESERVE_BYTES;
                storage
                    .files
                    .set_capacity(fixed + draw.between(40_000, 400_000));
            }
            storage.files.set_copy_on_write(draw.one_in(3));
            storage
        };
        Self {
            volumes: (0..ids.len()).map(format).collect(),
            unrepaired: None,
            victim: None,
            oracle: values::Oracle::default(),
            bootstrap: bootstrap.clone(),
            limits: wal,
            ids: ids.to_vec(),
        }
    }

    /// Recovers a node from `files`, which may be a copy of its volume.
    fn recover_from(
        &self,
        node_index: usize,
        files: &SimFileSystem,
        seed: u64,
    ) -> Result<(RecoveredState, OpenFiles), StartError> {
        let layout = self[node_index].layout_of(files);
        layout.check_version()?;
        layout.sync()?;
        let mut facts = Facts::default();
        facts.directory.stage = Stage::Initialized;
        facts.directory.cluster_id = self.bootstrap.cluster_id();
        facts.directory.replacement = replaced::read::<NodeId>(&layout)?;
        let decision = start::decide(&facts).expect("a restart in place needs no further fact");
        if decision.action() != start::Action::Resume {
            let cause = std::io::Error::other(decision.explain(&facts));
            return Err(StartError::io("start on", layout.path(), cause));
        }
        let (bootstrap, id) = (self.bootstrap.clone(), self.ids[node_index]);
        let (mut state, files) = recovery::recover(&layout, self.limits, bootstrap, id, seed)?;
        self.oracle.attach(&mut state.store);
        Ok((state, files))
    }

    pub(super) fn recovered_log_bytes(&self, node_index: usize) -> u64 {
        let recovered = self[node_index].recovered.as_ref();
        recovered.expect("the node has recovered").log.disk_bytes()
    }

    pub(super) fn snapshot_in_build(&self, node_index: usize) -> Option<(u64, LogId)> {
        let (number, snapshot) = self[node_index].running.as_ref()?.building.as_ref()?;
        Some((*number, snapshot.header.last))
    }

    /// Brings a node's volume up to date with the time and the injected faults.
    pub(super) fn current(&mut self, ctx: &Context, node_index: usize) -> &mut Storage {
        let storage = &mut self.volumes[node_index];
        storage.files.set_time(ctx.now);
        if storage.fault.is_some_and(|fault| fault.until <= ctx.now) {
            storage.fault = None;
            storage.files.set_failure(None);
        }
        storage
    }

    /// Recovers a starting node, sometimes after a first attempt that crashes.
    pub(super) fn recover(
        &mut self,
        ctx: &mut Context,
        nodes: &mut Nodes,
        checks: &mut Checks,
        node_index: usize,
        draw: &mut Draw,
        seed: u64,
    ) -> Result<Recovery, Violation> {
        if ctx.faults.intensity(Fault::SMALL_VOLUME) > 0 {
            ctx.faults.counters.count(Fault::SMALL_VOLUME);
        }
        self.current(ctx, node_index);
        if draw.percent(ctx.faults.scale(Fault::CRASH_IN_RECOVERY, 60)) {
            self[node_index].files.die_after(draw.skewed(5));
            drop(self.recover_from(node_index, &self[node_index].files, seed));
            let loses_power = draw.percent(50);
            (self[node_index].files).end_process(loses_power.then_some(draw));
        }
        if !self[node_index].damage.is_empty() {
            let storage = &self[node_index];
            let may_lack_values = self.victim == Some(node_index) && ctx.is_fault_phase();
            let has_lost = self.undo_fatal_damage(
                node_index,
                &storage.files,
                &storage.damage,
                may_lack_values,
            )?;
            checks.cover_if(has_lost, Mark::StartedWithoutHistory);
        }
        let full = std::io::ErrorKind::StorageFull;
        let (storage, count) = (
            &self[node_index],
            log::RECOVERY_BIT | nodes[node_index].incarnation,
        );
        storage.arm_sync_error(ctx, node_index, count);
        let recovered = self.recover_from(node_index, &storage.files, seed);
        if storage.has_sync_failed(ctx, node_index, count, recovered.is_err())? {
            return Ok(Recovery::SyncFailed);
        }
        let (state, files) = match recovered {
            Ok(recovered) => recovered,
            Err(error) if error.to_string().ends_with(&full.to_string()) => {
                let is_released = self[node_index]
                    .files
                    .contents(FileKind::Reserve)
                    .is_empty();
                ensure(is_released, "D12", &[node_index], || {
                    format!("n{node_index} keeps its reserve, and does not start: {error}")
                })?;
                self[node_index].files.set_capacity(AMPLE_BYTES);
                return Ok(Recovery::DiskFull);
            }
            Err(error) => return Ok(Recovery::Refused(error.to_string())),
        };
        self.check_losses(node_index, &self[node_index].files, &state.store, &files)?;
        if state.store.lost_slice().is_some() {
            self[node_index].lost_through = state.store.revision();
            self[node_index].excuse_eviction(state.store.revision());
            checks.on_open_slice_lost(node_index, &state.store)?;
        }
        let (storage, node) = (&mut self[node_index], &mut nodes[node_index]);
        storage.recovered = Some(files);
        storage.had_corrupt_log |= node.impaired;
        check_repair_is_due(node_index, node, &state)?;
        node.tables.applied = state.store.applied();
        node.tables.slices = state.store.slices().map(|slice| slice.id).collect();
        Ok(Recovery::Done(Box::new(state)))
    }

    pub(super) fn start(&mut self, ctx: &Context, nodes: &Nodes, node_index: usize) {
        let mut draw = ctx.draw(Purpose::Options, STREAM | 1, node_index as u64);
        let (config, transfer) = (&ctx.options.config, transfer_limits(ctx));
        let mut space = SpaceLimits::new(config, &ctx.limits, RESERVE_BYTES);
        space.compaction_bytes_max = *draw.pick(&[5_000, space.compaction_bytes_max]);
        let policies = Policies {
            space,
            merges: MergePolicy::new(config).with_scaled_checkpoints(true),
            transfer,
        };
        let storage = &mut self[node_index];
        let files = storage.recovered.take().expect("the node has recovered");
        let reports = Arc::<Mutex<Vec<Report>>>::default();
        let (sent, metrics) = (
            Arc::clone(&reports),
            Metrics::registered(&mut Registry::default()),
        );
        let metrics = Arc::new(metrics);
        let links = Links {
            send: Box::new(move |it| sent.lock().unwrap_or_else(PoisonError::into_inner).push(it)),
            metrics: Arc::clone(&metrics),
        };
        let (cluster, retained) = (ctx.bootstrap.cluster_id(), *draw.pick(&[8_000, 1 << 30]));
        let shared = Arc::new(Shared::new(
            storage.layout(),
            &files.tables,
            cluster,
            retained,
            links,
        ));
        if draw.percent(50) {
            // As if a backup had asked. Failing on a full disk is harmless: a later start may ask.
            let _ = shared.backup_log.request();
        }
        let replica = nodes.replica(node_index);
        shared
            .row_bytes
            .store(replica.store().row_bytes(), Ordering::Relaxed);
        let last_logged = files.log.last().index;
        let mut workers = Workers::new(files, replica.store(), &shared, policies);
        workers.log.start();
        storage.running = Some(Running {
            workers,
            space,
            installed_snapshots: 0,
            shared,
            metrics,
            reports,
            log_mail: Vec::new(),
            log_batch: Vec::new(),
            unsynced: VecDeque::new(),
            last_logged,
            checkpoint_mail: Vec::new(),
            wake_up: 0,
            is_collection_scheduled: false,
            backup_cursor: Cursor::new(replica),
            receiving: None,
            building: None,
            has_snapshot: false,
            has_refused_snapshot: false,
            purge: None,
            has_purged: false,
            was_full: false,
            history_requests: BTreeMap::new(),
            value_reads: BTreeMap::new(),
            value_read_count: 0,
            has_lost_values: false,
            slow_view: None,
        });
    }

    /// Ends a node's process in the middle of one of its jobs, if it has any. Returns whether that
    /// has left it with the tables of a snapshot, and the log from before.
    pub(super) fn end_process(
        &mut self,
        ctx: &mut Context,
        nodes: &mut Nodes,
        node_index: usize,
        loses_power: bool,
        draw: &mut Draw,
    ) -> bool {
        // Most WAL jobs are one write and one sync, so often die between the two.
        let changes = draw.skewed(8);
        let files = &self.current(ctx, node_index).files;
        files.die_after(*draw.pick(&[1, changes, changes]));
        if let Some(process) = nodes[node_index].process() {
            self[node_index].note_shortage(process.replica.store().revision());
        }
        self.run_unfinished_job(ctx, nodes, node_index, draw);
        let storage = &mut self[node_index];
        let is_installing = storage.running.as_ref().is_some_and(Running::is_installing);
        // The workers' destructors must change no file, since a crashed process runs none.
        storage.files.die_after(0);
        (storage.running, storage.recovered, storage.fault) = (None, None, None);
        if loses_power {
            let (place, incarnation) = (Place::Node(node_index), nodes[node_index].incarnation);
            storage
                .files
                .cut_power(ctx.faults.site(place, incarnation), draw);
        }
        storage.files.end_process(None);
        // Assume that the operator frees space before the restart.
        storage.files.set_fullness(Fullness::None);
        is_installing
    }

    /// Steps the workers in random order, in a process that dies after a few file operations.
    fn run_unfinished_job(
        &mut self,
        ctx: &Context,
        nodes: &mut Nodes,
        node_index: usize,
        draw: &mut Draw,
    ) {
        let node = &mut nodes[node_index];
        let now = node.clock.read(ctx.now);
        let (Some(process), Some(running)) = (node.process_mut(), &mut self[node_index].running)
        else {
            return;
        };
        process.checkpoint = None;
        let mut jobs = [Job::Log, Job::Checkpoint, Job::Collection, Job::Snapshot];
        draw.shuffle(&mut jobs);
        for job in jobs {
            let workers = &mut running.workers;
            match job {
                Job::Log if process.writing.is_none() => {}
                Job::Log => drop(workers.log.step(&mut running.log_batch)),
                Job::Checkpoint => workers.checkpoints.step(now, &mut running.checkpoint_mail),
                Job::Collection => workers.checkpoints.step_collection(),
                Job::Snapshot => running.build_unfinished(),
            }
        }
    }

    pub(super) fn retain_applied(&mut self, ctx: &Context, nodes: &Nodes, node_index: usize) {
        let running = self[node_index].running.as_mut();
        let node = &nodes[node_index];
        if let (Some(running), Some(process)) = (running, node.process()) {
            let (log, now) = (&running.shared.backup_log, node.clock.read(ctx.now));
            if let Some(batch) = running.backup_cursor.advance(log, &process.replica, now) {
                log.push(batch);
            }
        }
    }

    pub(super) fn held_snapshots(&self, node_index: usize) -> usize {
        self[node_index].running().has_snapshot.into()
    }
}

impl Deref for Storages {
    type Target = [Storage];

    fn deref(&self) -> &Self::Target {
        &self.volumes
    }
}

impl DerefMut for Storages {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.volumes
    }
}

/// Production's limits, lowered so that short runs with small values reach all paths.
fn limits(options: &Options, seed: Seed, draw: &mut Draw) -> Limits {
    let (usual, timeout_max) = (Limits::default(), options.election_timeout_max());
    let has_damage = options.intensities.of(Fault::CORRUPT_FILE) > 0;
    // `draw` differs between the nodes, whereas this gives all of them the same numbers.
    let mut shared = seed.draw(Purpose::Options, STREAM, u64::MAX);
    Limits {
        uses_threads: false,
        value_bytes_min: *shared.pick(&[1, 1, 8, usual.value_bytes_min]),
        value_file_bytes: *draw.pick(&[200, 4_000, usual.value_file_bytes]),
        piece_bytes: *draw.pick(&[64, usual.piece_bytes]),
        run_values_max: *draw.pick(&[1, 4, 32, usual.run_values_max]),
        cached_runs_max: *draw.pick(&[1, usual.cached_runs_max]),
        collection_batch_bytes: *draw.pick(&[1, 2_000, usual.collection_batch_bytes]),
        step_rows: *draw.pick(&[4, 16, 64, usual.step_rows]),
        backup_page_bytes: *draw.pick(&[2_000, usual.backup_page_bytes]),
        pack_step_bytes: *draw.pick(&[2_000, usual.pack_step_bytes]),
        prefill_bytes_min: *draw.pick(&[1, usual.prefill_bytes_min]),
        surveyed_bytes_max: *draw.pick(&[200_000, usual.surveyed_bytes_max]),
        check_interval: usual.check_interval.min(timeout_max / 2),
        idle_pause: *draw.pick(&[timeout_max, usual.idle_pause]),
        retry_interval: usual.retry_interval.min(timeout_max),
        purge_grace: usual.purge_grace.min(timeout_max),
        index_page_keys: *draw.pick(&[2, 3, usual.index_page_keys]),
        cached_history_bytes: *draw.pick(&[0, 8_000, usual.cached_history_bytes]),
        scrub_step_bytes: *draw.pick(&[200_000, usual.scrub_step_bytes]),
        key_scan_bytes: *shared.pick(&[0, 2_000, usual.key_scan_bytes]),
        scrub_interval: timeout_max * if has_damage { 6 } else { 100 },
        // A run is too short to wait for the turn of a corrupt file.
        scrub_pass_bytes: if has_damage {
            usual.scrub_pass_bytes
        } else {
            2_000
        },
    }
}
