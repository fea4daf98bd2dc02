//! A node's persistent state and its running process.
//!
//! The process runs the production `Replica` and WAL, and stands in for the runtime's threads.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

use quorate_core::space::FullDisk;
use quorate_core::store::{Changes, SliceId};
use quorate_core::wal::{Wal, WalError, WalLimits};
use quorate_core::{
    BirthRecord, DiskId, Founder, Index, NodeId, Opening, Replica, RequestId, WatchId, Write,
};
use xxhash_rust::xxh3::xxh3_64;

use crate::check::reclaim::LogJob;
use crate::check::session::lease_checked;
use crate::check::v3::request::Access;
use crate::env::clock::{Clock, Time};
use crate::env::disk::{Disk, Job, LatencyModel, SimFiles};
use crate::env::snapshot::{Incoming, SnapshotData};
use crate::env::tables::Tables;
use crate::faults::schedule::FaultSite;
use crate::options::Options;
use crate::rng::Draw;
use crate::workload::client::Attempt;
use crate::world::event::Event;

/// A member of the cluster.
#[derive(Debug)]
pub struct Node {
    /// Its id.
    pub id: NodeId,
    /// Its disk, which outlives it.
    pub disk: Rc<RefCell<Disk>>,
    /// Its tables, which outlive it.
    pub tables: Tables,
    /// Its clocks.
    pub clock: Clock,
    /// How fast its disk is.
    pub pace: LatencyModel,
    /// Counts its processes: what was meant for an earlier one never reaches a later one.
    pub incarnation: u64,
    /// Counts its jobs: names the stream that tells how long each takes.
    pub jobs: u64,
    /// P5: nothing reaches it before.
    pub paused_until: Time,
    /// P5: what waits for the end of that, in order.
    pub held_back: Vec<Event>,
    /// D6 to D10: its log was damaged, and may not be whole again.
    pub impaired: bool,
    /// Nobody starts it, for now.
    pub dead: bool,
    /// Its process.
    pub life: ProcessState,
}

/// Whether a process runs.
#[derive(Debug)]
pub enum ProcessState {
    /// None.
    Down,
    /// Recovery has read the disk, and what it repairs is on its way there.
    Starting {
        /// What it writes.
        job: Job,
        /// What it found.
        opening: Box<Opening>,
        /// The log.
        wal: Box<Wal<SimFiles>>,
    },
    /// It runs.
    Up(Box<Process>),
}

/// A running member.
#[derive(Debug)]
pub struct Process {
    /// What decides.
    pub replica: Replica,
    /// The log, on a thread of its own.
    pub wal: Wal<SimFiles>,
    /// What waits for that thread.
    pub backlog: VecDeque<LogTask>,
    /// What that thread is doing.
    pub writing: Option<Writing>,
    /// The replica was told that there is no room.
    pub disk_full: bool,
    /// When the log's thread looks for room on a full disk again.
    pub retry: Retry,
    /// What the checkpoint thread is doing.
    pub checkpoint: Option<Checkpointing>,
    /// Slices of checkpoints that failed: there until the next one succeeds.
    pub abandoned: BTreeSet<SliceId>,
    /// Slices of history that are being read back.
    pub reading: BTreeSet<SliceId>,
    /// The snapshot that arrives, or whose stream broke off.
    pub incoming: Option<Incoming>,
    /// Snapshots that are being put on disk, each with what that does to it.
    pub storing: Vec<Storing>,
    /// Snapshots in tables of their own, beside the current ones.
    pub received: Vec<Rc<SnapshotData>>,
    /// A received snapshot is taking the place of the tables; what the log is told then.
    pub switching: Option<(Rc<SnapshotData>, Write)>,
    /// When it will be woken, and a number that makes earlier alarms void.
    pub alarm: (Option<Time>, u64),
    /// It will poll soon (see `Options::turn`).
    pub turn_pending: bool,
    /// P2: so many effects from now, it crashes.
    pub fuse: Option<u64>,
    /// P2: it crashes in the midst of its next write to the log.
    pub log_fuse: bool,
    /// P10: it was asked to stop.
    pub stopping: bool,
    /// Requests taken in: they are numbered anew in each process.
    pub taken: u64,
    /// Requests whose callers have lost patience: the next time it is polled they are answered.
    pub cancelled: BTreeSet<RequestId>,
    /// Requests taken in before a snapshot was installed, which may hide what became of them.
    pub hidden: u64,
    /// What it last asked its leader under.
    pub nonce: u64,
    /// P7: so many messages it was given are to be complained about.
    pub strangers: u32,
    /// Whose answers are due, by request.
    pub requests: BTreeMap<RequestId, Caller>,
    /// Whose events these are: client and stream, by watch.
    pub watches: BTreeMap<WatchId, (usize, u64)>,
}

/// Who waits for an answer.
#[derive(Clone, Debug)]
pub struct Caller {
    /// What it asked.
    pub letter: Rc<Attempt>,
    /// Of a change: how it was handed in.
    pub handed: Option<u64>,
}

/// Who waited for a process that is gone.
#[derive(Clone, Debug, Default)]
pub struct Waiting {
    /// For answers.
    pub callers: Vec<Caller>,
    /// For events: watch, client and stream.
    pub watchers: Vec<(WatchId, (usize, u64))>,
}

/// When the log's thread looks for room again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    /// There is room.
    Never,
    /// Before long.
    Soon,
    /// It is time to.
    Now,
}

/// Something for the log's thread to do.
#[derive(Debug)]
pub enum LogTask {
    /// Make it durable.
    Append(Write),
    /// Give up what is below.
    Trim(Index),
    /// A checkpoint met a full disk.
    NoRoom,
}

/// The job of the log's thread.
#[derive(Debug)]
pub struct Writing {
    /// Its number.
    pub number: u64,
    /// What it does to the disk.
    pub job: Job,
    /// What is durable afterwards.
    pub writes: Vec<Write>,
    /// So often it was told what to give up, and whether there was room to.
    pub trims: (usize, bool),
    /// The disk is full: that is said until room is held in reserve again.
    pub full: bool,
    /// Entries of the log are written over.
    pub replaces: bool,
    /// D11: its sync will fail.
    pub fails: bool,
}

/// A snapshot that arrived, on its way to the disk.
#[derive(Debug)]
pub struct Storing {
    /// Which transfer it came by.
    pub number: u64,
    /// What it does to the disk: slices of history.
    pub job: Job,
    /// What came.
    pub parcel: Rc<SnapshotData>,
    /// What was sent.
    pub sent: Rc<SnapshotData>,
    /// D14: that is something else.
    pub is_damaged: bool,
    /// The disk was full before all of it was written.
    pub full: bool,
}

/// The job of the checkpoint thread.
#[derive(Debug)]
pub struct Checkpointing {
    /// What it does to the disk: slices of history.
    pub job: Job,
    /// What it puts into the tables.
    pub changes: Changes,
    /// It will fail.
    pub fails: bool,
}

impl Node {
    /// A member with a formatted, empty disk.
    #[must_use]
    pub fn formatted(id: NodeId, clock: Clock, pace: LatencyModel, limits: WalLimits) -> Self {
        let disk = Rc::new(RefCell::new(Disk::default()));
        let created = Wal::create(SimFiles::new(disk.clone()), limits, 0);
        created.expect("an empty disk takes a new log");
        let job = disk.borrow_mut().take_job();
        disk.borrow_mut().complete(job);
        Self {
            id,
            disk,
            tables: Tables::default(),
            clock,
            pace,
            incarnation: 0,
            jobs: 0,
            paused_until: Time(0),
            held_back: Vec::new(),
            impaired: false,
            dead: false,
            life: ProcessState::Down,
        }
    }

    /// The process, if it runs.
    #[must_use]
    pub fn process(&self) -> Option<&Process> {
        match &self.life {
            ProcessState::Up(process) => Some(process),
            ProcessState::Down | ProcessState::Starting { .. } => None,
        }
    }

    /// Whether it runs and has all of its log: who lost some of it neither leads nor votes.
    #[must_use]
    pub fn may_lead(&self) -> bool {
        let process = self.process();
        process.is_some_and(|process| process.replica.raft().repairing().is_none())
    }

    /// The process, if it runs, to change it.
    pub fn process_mut(&mut self) -> Option<&mut Process> {
        match &mut self.life {
            ProcessState::Up(process) => Some(process),
            ProcessState::Down | ProcessState::Starting { .. } => None,
        }
    }

    /// Whether its log was damaged and is not whole again: it neither votes nor counts.
    #[must_use]
    pub fn is_impaired(&self) -> bool {
        let whole = |process: &Process| process.replica.raft().repairing().is_none();
        self.impaired && !self.process().is_some_and(whole)
    }

    /// The process is gone, at once; of what it had not synced the disk keeps what it likes.
    /// Returns who waited for answers and for events.
    pub fn crash(&mut self, power: bool, here: FaultSite<'_>, draw: &mut Draw) -> Waiting {
        self.impaired = self.is_impaired();
        let mut jobs = Vec::new();
        let mut waiting = Waiting::default();
        match std::mem::replace(&mut self.life, ProcessState::Down) {
            ProcessState::Down => {}
            ProcessState::Starting { job, .. } => jobs.push(job),
            ProcessState::Up(process) => {
                jobs.extend(process.writing.map(|writing| writing.job));
                if let Some(checkpoint) = process.checkpoint {
                    let written = draw.percent(50) && !checkpoint.fails;
                    if written {
                        // It was done, and had not said so yet.
                        self.disk.borrow_mut().complete(checkpoint.job);
                        self.tables.put(&checkpoint.changes);
                    } else {
                        jobs.push(checkpoint.job);
                    }
                }
                jobs.extend(process.storing.into_iter().map(|storing| storing.job));
                if let Some((parcel, _)) = process.switching
                    && draw.percent(50)
                {
                    self.tables = parcel.tables.clone();
                }
                waiting.callers.extend(process.requests.into_values());
                waiting.watchers.extend(process.watches);
            }
        }
        self.incarnation += 1;
        // Whoever starts it again has made room first.
        self.disk.borrow_mut().set_full(false);
        self.disk.borrow_mut().crash(jobs, power, here, draw);
        waiting
    }

    /// What a power cut at this moment would leave: a disk of its own, and tables.
    #[must_use]
    pub fn fork(&self, here: FaultSite<'_>, draw: &mut Draw) -> (Rc<RefCell<Disk>>, Tables) {
        let mut jobs = Vec::new();
        let mut tables = self.tables.clone();
        match &self.life {
            ProcessState::Down => {}
            ProcessState::Starting { job, .. } => jobs.push(job.clone()),
            ProcessState::Up(process) => {
                jobs.extend(process.writing.as_ref().map(|writing| writing.job.clone()));
                jobs.extend(process.checkpoint.as_ref().map(|c| c.job.clone()));
                jobs.extend(process.storing.iter().map(|storing| storing.job.clone()));
                if let Some((parcel, _)) = &process.switching
                    && draw.percent(50)
                {
                    tables = parcel.tables.clone();
                }
            }
        }
        let disk = self.disk.borrow().after_power_cut(jobs, here, draw);
        (Rc::new(RefCell::new(disk)), tables)
    }

    /// The slices of history that must stay on disk: those of the tables as they are, and as they
    /// may be soon.
    #[must_use]
    pub fn kept_slices(&self) -> BTreeSet<SliceId> {
        let mut kept = self.tables.slices.clone();
        if let Some(process) = self.process() {
            let storing = process.storing.iter().map(|storing| &storing.parcel);
            let switching = process.switching.iter().map(|(parcel, _)| parcel);
            for parcel in storing.chain(&process.received).chain(switching) {
                kept.extend(&parcel.tables.slices);
            }
            kept.extend(process.incoming.iter().flat_map(Incoming::slices));
            kept.extend(&process.abandoned);
            if let Some(checkpoint) = &process.checkpoint {
                kept.extend(checkpoint.changes.slices.iter().map(|info| info.id));
            }
        }
        kept
    }
}

impl Process {
    /// A member that was just opened.
    #[must_use]
    pub fn new(replica: Replica, wal: Wal<SimFiles>) -> Self {
        Self {
            replica,
            wal,
            backlog: VecDeque::new(),
            writing: None,
            disk_full: false,
            retry: Retry::Never,
            checkpoint: None,
            abandoned: BTreeSet::new(),
            reading: BTreeSet::new(),
            incoming: None,
            storing: Vec::new(),
            received: Vec::new(),
            switching: None,
            alarm: (None, 0),
            turn_pending: false,
            fuse: None,
            log_fuse: false,
            stopping: false,
            taken: 0,
            cancelled: BTreeSet::new(),
            hidden: 0,
            nonce: 0,
            strangers: 0,
            requests: BTreeMap::new(),
            watches: BTreeMap::new(),
        }
    }

    /// The number of unanswered reads of either API.
    pub(super) fn pending_reads(&self) -> usize {
        self.requests
            .values()
            .filter(|it| it.handed.is_none() && Access::of(&it.letter.asked).is_read())
            .count()
    }

    /// The same, with the transactions whose leases may still be being checked.
    pub(super) fn queued_reads(&self) -> usize {
        let requests = self.requests.values();
        self.pending_reads()
            + requests
                .filter_map(|it| lease_checked(&it.letter.asked))
                .count()
    }

    /// Whether it reads history back, or may ask for some in the turn that it is about to take.
    #[must_use]
    pub fn reads_history(&self) -> bool {
        self.turn_pending || !self.reading.is_empty()
    }

    /// The log's thread takes all that waits for it, as that of the runtime does; what it has to do
    /// on the disk is left there as a job. `None` if there was nothing.
    pub(crate) fn begin_log_job(
        &mut self,
        state: &mut FullDisk,
        disk: &RefCell<Disk>,
        number: u64,
    ) -> Result<Option<LogJob>, WalError> {
        if self.backlog.is_empty() && self.retry != Retry::Now {
            return Ok(None);
        }
        if self.retry == Retry::Now {
            self.retry = Retry::Never;
        }
        let mut facts = LogJob {
            was_full: self.disk_full,
            ..LogJob::default()
        };
        let mut on_no_space = || {
            let releases = state.on_no_space();
            if releases {
                disk.borrow_mut().release_reserve();
            }
            facts.lacked_space = true;
            facts.releases += u32::from(releases);
            releases
        };
        let (mut writes, mut below) = (Vec::new(), Vec::new());
        for task in std::mem::take(&mut self.backlog) {
            match task {
                LogTask::Append(write) => writes.push(write),
                LogTask::Trim(index) => below.push(index),
                LogTask::NoRoom => _ = on_no_space(),
            }
        }
        // First, since it may make the room that the writes need.
        let mut has_room = true;
        if let Some(&below) = below.iter().max() {
            // On a full disk they stay: the next checkpoint asks again.
            has_room = or_full(self.wal.trim(below))?;
        }
        let replaces = self.replaces(&writes);
        if !or_full(self.wal.append_all(&writes))? && on_no_space() {
            or_full(self.wal.append_all(&writes))?;
        }
        let done = self.wal.persisted();
        let left = writes.split_off(writes.partition_point(|write| write.seq <= done));
        let lacks_segment = left.is_empty() && !or_full(self.wal.prepare())?;
        if lacks_segment {
            on_no_space();
        }
        facts.is_waiting = !left.is_empty();
        facts.has_space = !lacks_segment && disk.borrow().can_hold_reserve();
        // A job has one result, so the replica hears of a full disk before the disk may recover.
        if self.disk_full || !state.is_full() {
            let allocate = || Ok::<_, WalError>(!lacks_segment && disk.borrow_mut().hold_reserve());
            facts.recovered = state.try_recover(facts.is_waiting, allocate)?;
        }
        let full = state.is_full();
        facts.is_full = full;
        self.backlog.extend(left.into_iter().map(LogTask::Append));
        let job = disk.borrow_mut().take_job();
        self.writing = Some(Writing {
            number,
            job,
            writes,
            trims: (below.len(), has_room),
            full,
            replaces,
            fails: false,
        });
        Ok(Some(facts))
    }

    /// Whether some of `writes` write over entries of the log on disk.
    fn replaces(&self, writes: &[Write]) -> bool {
        let last = self.wal.last().index;
        let first = writes.iter().filter_map(|write| write.entries.first());
        first.map(|entry| entry.id.index).any(|index| index <= last)
    }

    /// P10: everything begun is finished.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.stopping
            && self.replica.is_finished()
            && self.writing.is_none()
            && self.checkpoint.is_none()
            && self.switching.is_none()
            && (self.backlog.is_empty() || self.disk_full)
    }
}

/// Whether there was room.
///
/// # Errors
/// Anything else that went wrong.
fn or_full(outcome: Result<(), WalError>) -> Result<bool, WalError> {
    match outcome {
        Ok(()) => Ok(true),
        Err(WalError::Full) => Ok(false),
        Err(error) => Err(error),
    }
}

/// The member ID of the node at each seat.
pub(crate) fn node_ids(options: &Options) -> Vec<NodeId> {
    let spares = (options.members..options.nodes())
        .map(|seat| NodeId(xxh3_64(&(seat as u64).to_le_bytes())));
    birth(options.members)
        .nodes()
        .map(|(id, _)| id)
        .chain(spares)
        .collect()
}

/// The ID of the data directory at `seat`.
pub(super) const fn disk_id(seat: usize) -> DiskId {
    DiskId(seat as u128 + 1)
}

/// The name, first peer URL, disk ID and key of the machine at `seat`.
pub(super) fn identity(seat: usize) -> Founder {
    let number = u8::try_from(seat + 1).expect("a handful of members");
    Founder {
        name: format!("n{number}"),
        peer_urls: vec![format!("http://n{number}:2380")],
        disk: disk_id(seat),
        key: [number; 32],
    }
}

/// The record of a cluster of so many members. Their disks are numbered from 1.
#[must_use]
pub fn birth(members: usize) -> BirthRecord {
    BirthRecord::new("sim".to_owned(), (0..members).map(identity).collect())
}
