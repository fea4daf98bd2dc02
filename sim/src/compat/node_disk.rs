//! The released methods with which a [`Node`] uses the released `Disk` and `Tables`.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use quorate_core::space::FullDisk;
use quorate_core::store::SliceId;
use quorate_core::wal::{Wal, WalError, WalLimits};
use quorate_core::{NodeId, Write};

use crate::env::clock::Clock;
use crate::env::disk::{Disk, Job, LatencyModel, SimFiles};
use crate::env::snapshot::Incoming;
use crate::env::tables::Tables;
use crate::faults::schedule::FaultSite;
use crate::rng::Draw;
use crate::world::member::node::{LogTask, Node, Process, ProcessState, Retry, Waiting, WalJob};

#[doc(hidden)]
impl Node {
    #[must_use]
    pub fn formatted(id: NodeId, clock: Clock, pace: LatencyModel, limits: WalLimits) -> Self {
        let node = Self::new(id, clock, pace);
        let created = Wal::create(SimFiles::new(node.disk.clone()), limits, 0);
        created.expect("an empty disk takes a new log");
        let job = node.disk.borrow_mut().take_job();
        node.disk.borrow_mut().complete(job);
        node
    }

    pub fn crash(&mut self, loses_power: bool, site: FaultSite<'_>, draw: &mut Draw) -> Waiting {
        // A checkpoint may have completed without being acknowledged.
        let is_written = draw.percent(50);
        let checkpoint = self.process_mut().map(|it| &mut it.checkpoint);
        if let Some(written) = checkpoint.and_then(|it| it.take_if(|it| is_written && !it.fails)) {
            self.disk.borrow_mut().complete(written.job);
            self.tables.put(&written.changes);
        }
        let jobs;
        (jobs, self.tables) = self.interrupted(draw);
        self.disk.borrow_mut().set_full(false);
        self.disk.borrow_mut().crash(jobs, loses_power, site, draw);
        self.stop()
    }

    #[must_use]
    pub fn after_power_cut(
        &self,
        site: FaultSite<'_>,
        draw: &mut Draw,
    ) -> (Rc<RefCell<Disk>>, Tables) {
        let (jobs, tables) = self.interrupted(draw);
        let disk = self.disk.borrow().after_power_cut(jobs, site, draw);
        (Rc::new(RefCell::new(disk)), tables)
    }

    fn interrupted(&self, draw: &mut Draw) -> (Vec<Job>, Tables) {
        let (mut jobs, mut tables) = (Vec::new(), &self.tables);
        match &self.life {
            ProcessState::Down => {}
            ProcessState::Starting { job, .. } => jobs.push(job.clone()),
            ProcessState::Up(process) => {
                jobs.extend(process.writing.iter().map(|it| it.job.clone()));
                jobs.extend(process.checkpoint.iter().map(|it| it.job.clone()));
                jobs.extend(process.storing.iter().map(|it| it.job.clone()));
                let switched = process.switching.as_ref().filter(|_| draw.percent(50));
                tables = switched.map_or(tables, |(snapshot, _)| &snapshot.tables);
            }
        }
        (jobs, tables.clone())
    }

    #[must_use]
    pub fn kept_slices(&self) -> BTreeSet<SliceId> {
        let mut kept = self.tables.slices.clone();
        if let Some(process) = self.process() {
            let storing = process.storing.iter().map(|storing| &storing.parcel);
            let switching = process.switching.iter().map(|(snapshot, _)| snapshot);
            for snapshot in storing.chain(&process.received).chain(switching) {
                kept.extend(&snapshot.tables.slices);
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

#[doc(hidden)]
impl Process {
    pub fn take_log_tasks(&mut self, disk: &RefCell<Disk>, number: u64) -> Result<bool, WalError> {
        if self.backlog.is_empty() && self.retry != Retry::Now {
            return Ok(false);
        }
        if self.retry == Retry::Now {
            self.retry = Retry::Never;
        }
        let mut full_disk = FullDisk::default();
        if self.disk_full {
            full_disk.on_no_space();
        }
        // Returns whether the reserve was released, so that a failed write is worth another try.
        let mut on_no_space = || {
            let releases = full_disk.on_no_space();
            if releases {
                disk.borrow_mut().release_reserve();
            }
            releases
        };
        let (mut writes, mut trims) = (Vec::<Write>::new(), Vec::new());
        for task in std::mem::take(&mut self.backlog) {
            match task {
                LogTask::Append(write) => writes.push(write),
                LogTask::Trim(index) => trims.push(index),
                LogTask::NoRoom => _ = on_no_space(),
            }
        }
        let trimmed = trims.iter().max().map(|&below| self.wal.trim(below));
        let has_space = or_full(trimmed.unwrap_or(Ok(())))?;
        let mut firsts = writes.iter().filter_map(|write| write.entries.first());
        let replaces = firsts.any(|first| first.id.index <= self.wal.last().index);
        if !or_full(self.wal.append_all(&writes))? && on_no_space() {
            or_full(self.wal.append_all(&writes))?;
        }
        let persisted = self.wal.persisted();
        let unwritten = writes.split_off(writes.partition_point(|write| write.seq <= persisted));
        let lacks_segment = unwritten.is_empty() && !or_full(self.wal.prepare())?;
        if lacks_segment {
            on_no_space();
        }
        // A full disk may recover only after the replica has learned of it.
        if self.disk_full || !full_disk.is_full() {
            let allocate = || Ok::<_, WalError>(!lacks_segment && disk.borrow_mut().hold_reserve());
            full_disk.try_recover(!unwritten.is_empty(), allocate)?;
        }
        self.backlog
            .extend(unwritten.into_iter().map(LogTask::Append));
        self.writing = Some(WalJob {
            number,
            job: disk.borrow_mut().take_job(),
            writes,
            trims: (trims.len(), has_space),
            full: full_disk.is_full(),
            replaces,
            fails: false,
        });
        Ok(true)
    }
}

fn or_full(outcome: Result<(), WalError>) -> Result<bool, WalError> {
    match outcome {
        Ok(()) => Ok(true),
        Err(WalError::Full) => Ok(false),
        Err(error) => Err(error),
    }
}
