//! Writes the WAL. Writes that arrive during one sync form the next batch.
//!
//! When the disk is full, this worker releases the reserve, so that the writes in flight can
//! finish, and the member refuses new data. It accepts that again once the next WAL segment and the
//! reserve can both be allocated.
//!
//! This worker also scrubs the WAL, whose end only it knows, and notices a lost directory. It looks
//! for that after every sync, so that it acknowledges no write to a directory that is gone.

mod loss;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use quorate_core::replica::Input;
use quorate_core::space::FullDisk;
use quorate_core::store::Store;
use quorate_core::wal::{LogPurge, Scrub, Wal, WalError, WalLimits};
use quorate_core::{Index, LogId, Write};
use tracing::{error, info, warn};

use super::Checkpointer;
use crate::files::Directory;
use crate::metrics::gauge;
use crate::reserve::Reserve;
use crate::shared::{CheckpointMail, LogMail, Part, Report, Shared};
use crate::snapshot::Incoming;
use loss::Loss;

const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Writes wait while a piece of the WAL is scrubbed, so it is this fraction of a usual step.
const SCRUB_STEP_DIVISOR: u64 = 4;

/// Owns the WAL.
#[derive(Debug)]
pub struct WalWriter {
    log: Wal<Directory>,
    limits: WalLimits,
    shared: Arc<Shared>,
    reserve: Reserve,
    incoming: Arc<Incoming>,
    /// The last installed snapshot, so that a retried write does not install it twice.
    installed: Option<LogId>,
    /// Writes that are not durable yet. There is more than one batch only while the disk is full.
    waiting: Vec<Write>,
    /// The requested trim and purge, as in [`LogMail`]. They wait only while a directory is lost.
    trim_below: Option<Index>,
    purge: Option<(Index, Index)>,
    loss: Option<Loss>,
    /// Whether an operation has failed during a loss, so that the log must be recovered.
    needs_recovery: bool,
    disk: FullDisk,
    scrub: Option<Scrub>,
    next_check: quorate_core::Instant,
}

impl WalWriter {
    pub(super) fn new(
        mut log: Wal<Directory>,
        limits: WalLimits,
        shared: &Arc<Shared>,
        incoming: &Arc<Incoming>,
        reserve_bytes: u64,
    ) -> Self {
        let layout = &shared.layout;
        log.files_mut().open_log_files();
        Self {
            log,
            limits,
            shared: Arc::clone(shared),
            reserve: Reserve::new(layout.reserve(), reserve_bytes, layout.disk().clone()),
            incoming: Arc::clone(incoming),
            installed: None,
            waiting: Vec::new(),
            trim_below: None,
            purge: None,
            loss: None,
            needs_recovery: false,
            disk: FullDisk::default(),
            scrub: None,
            next_check: quorate_core::Instant::default(),
        }
    }

    /// Allocates the disk space that is released when the disk is full. Call it before `step`.
    pub fn start(&mut self) {
        if let Err(error) = self.reserve.hold() {
            error!(%error, "cannot allocate the disk space reserve");
            self.enter_full_disk_mode();
        }
    }

    /// When to call [`step`](Self::step) and [`verify`](Self::verify) even if there is no mail.
    #[must_use]
    pub fn check_interval(&self) -> Duration {
        if self.disk.is_full() {
            return RETRY_INTERVAL;
        }
        self.shared.layout.disk().limits().check_interval
    }

    /// The disk space that the WAL uses.
    #[must_use]
    pub fn disk_bytes(&self) -> u64 {
        self.log.disk_bytes()
    }

    /// Handles a batch of mail.
    ///
    /// # Errors
    ///
    /// A write or a sync failed. Nothing more may be written or acknowledged.
    pub fn step(&mut self, batch: &mut Vec<LogMail>) -> Result<(), String> {
        self.take_mail(batch);
        if self.loss.is_some() {
            return Ok(());
        }
        match self.work() {
            // The member keeps running, because its memory may be the only copy of the data.
            Err(_) if self.has_lost_directory() => {
                self.needs_recovery = true;
                Ok(())
            }
            // A sync can fail for lack of space too, which the next start must not run into.
            result => result.inspect_err(|_| self.reserve.release()),
        }
    }

    /// Checks that the WAL's files are in place and scrubs a piece of them, if that is due.
    pub fn verify(&mut self, now: quorate_core::Instant) {
        if now < self.next_check {
            return;
        }
        // Half, so that a caller that wakes a little early does not skip a turn.
        self.next_check = now + self.shared.layout.disk().limits().check_interval / 2;
        self.look_for_returned_files();
        if self.has_lost_directory() || self.needs_recovery || self.shared.is_corrupt(Part::Log) {
            return;
        }
        if !self.disk.is_full() {
            self.reserve.renew(self.log.files().path());
        }
        let present = self.log.files().check_presence();
        let verified = present.and_then(|()| self.scrub());
        if let Err(error) = verified
            && !self.has_lost_directory()
        {
            self.on_corruption(&error);
        }
    }

    fn on_corruption(&mut self, error: &WalError) {
        let what = format!("{}/{error}", self.log.files().path().display());
        self.shared.note_corruption(Part::Log, &what);
        self.log.on_corruption();
        self.shared.notify(Input::LogCorrupt);
    }

    /// For a stopping member: finds deleted and truncated files, and repairs those that a start
    /// needs from `store`, which may have the only intact copy.
    ///
    /// # Errors
    ///
    /// The member may not start again.
    pub fn finish(&mut self, checkpoints: &mut Checkpointer, store: &Store) -> Result<(), String> {
        self.look_for_returned_files();
        if self.has_lost_directory() && self.loss == Some(Loss::DataDirectory) {
            return Err("its directory was deleted or replaced".to_owned());
        }
        let saved = checkpoints.finish(store)?;
        if self.loss.is_some() {
            let applied = store.applied().index;
            return Err(format!(
                "its log was deleted or replaced; its data directory has {saved} of its {applied} \
                 entries, which `quoratectl snapshot save --data-dir` can save"
            ));
        }
        let present = self.log.files().check_presence();
        if let Err(error) = present.and_then(|()| self.verify_records()) {
            self.on_corruption(&error);
        }
        if self.shared.is_corrupt(Part::Log) {
            // As in the replica's repair, the index is that of no entry.
            self.purge(Index::ZERO, saved.next())?;
        }
        if self.shared.is_corrupt(Part::Log) {
            return Err("its log is corrupt, and cannot be replaced by a checkpoint".to_owned());
        }
        Ok(())
    }

    /// Reads the whole log, as the next start will. That finds files that were overwritten in
    /// place. The page cache shows those too, so it stays.
    fn verify_records(&self) -> Result<(), WalError> {
        if self.needs_recovery || self.shared.is_corrupt(Part::Log) {
            return Ok(());
        }
        self.log.files().take_inconclusive();
        let bytes = self.shared.layout.disk().limits().scrub_step_bytes;
        let verified = self.log.begin_scrub(bytes).and_then(|mut scrub| {
            while self.log.scrub(&mut scrub)? {}
            Ok(())
        });
        if self.log.files().take_inconclusive() {
            return Ok(());
        }
        verified
    }

    /// Scrubs a piece, and fails only for corruption. Another error ends the pass over the log.
    fn scrub(&mut self) -> Result<(), WalError> {
        self.log.files().take_inconclusive();
        match self.scrub_piece() {
            Err(error) if self.log.files().take_inconclusive() => {
                warn!(%error, "cannot verify the WAL; will retry in the next pass");
                self.shared.is_log_scrub_due.store(false, Ordering::Relaxed);
                Ok(())
            }
            result => result,
        }
    }

    /// Verifies the piece that the last call has requested from the disk, and requests the next.
    /// Writes thus seldom wait for the disk to read.
    fn scrub_piece(&mut self) -> Result<(), WalError> {
        if !self.shared.is_log_scrub_due.load(Ordering::Relaxed) {
            return Ok(());
        }
        let bytes = self.shared.layout.disk().limits().scrub_step_bytes / SCRUB_STEP_DIVISOR;
        let mut scrub = match self.scrub.take() {
            Some(scrub) => scrub,
            None => {
                if !self.disk.is_full() {
                    // It may have been deleted. If it does not fit, a write soon finds out.
                    let _ = self.reserve.hold();
                }
                for name in ["wal.segments", "wal.seals"] {
                    self.log.files().reload(name, 0..bytes);
                }
                self.log.begin_scrub(bytes)?
            }
        };
        let (_, piece) = scrub.next_piece();
        let has_more = self.log.scrub(&mut scrub)?;
        (self.shared.metrics().files.scrubbed_bytes).inc_by(piece.end - piece.start);
        self.shared
            .is_log_scrub_due
            .store(has_more, Ordering::Relaxed);
        if has_more {
            let (name, piece) = scrub.next_piece();
            self.log.files().reload(&name, piece);
            self.scrub = Some(scrub);
        }
        Ok(())
    }

    fn take_mail(&mut self, batch: &mut Vec<LogMail>) {
        for mail in batch.drain(..) {
            match mail {
                LogMail::Write(write) => self.waiting.push(write),
                LogMail::Trim(below) => self.trim_below = self.trim_below.max(Some(below)),
                LogMail::Purge { index, below } => self.purge = Some((index, below)),
                LogMail::Resume => {}
                LogMail::CheckpointOutOfSpace => {
                    self.disk.set_checkpoint_waiting(true);
                    self.enter_full_disk_mode();
                }
                LogMail::CheckpointSucceeded => self.disk.set_checkpoint_waiting(false),
            }
        }
    }

    fn work(&mut self) -> Result<(), String> {
        // These create files, which would hide that the directory was emptied.
        let creates_files =
            self.needs_recovery || self.trim_below.is_some() || self.purge.is_some();
        if creates_files && self.has_lost_directory() {
            return Ok(());
        }
        if self.needs_recovery {
            self.recover_log()?;
        }
        // Trim first, because that may free the space that the writes need.
        if let Some(below) = self.trim_below {
            self.trim(below)?;
            self.trim_below = None;
        }
        self.write()?;
        if self.loss.is_some() {
            return Ok(());
        }
        if let Some((index, below)) = self.purge {
            self.purge(index, below)?;
        }
        self.try_recover_from_full_disk()
    }

    fn write(&mut self) -> Result<(), String> {
        let Some(last) = self.waiting.last() else {
            return Ok(());
        };
        let through = last.seq;
        let begun = Instant::now();
        let mut outcome = self.append()?;
        if outcome == Err(WalError::Full) && self.enter_full_disk_mode() {
            // Retry this batch in the space that the reserve released. Core refuses further writes.
            outcome = self.append()?;
        }
        match outcome {
            Ok(()) if self.has_lost_directory() => Ok(()),
            Ok(()) => {
                self.record_metrics(begun.elapsed());
                self.waiting.clear();
                self.shared.notify(Input::Persisted { through });
                self.prepare()
            }
            // The writes stay in `waiting`, and the next step retries them.
            Err(WalError::Full) => Ok(()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Appends the waiting writes. A snapshot is installed before the WAL records it. The outer
    /// error is fatal; the inner one may be a full disk, after which the writes are retried.
    fn append(&mut self) -> Result<Result<(), WalError>, String> {
        // If these writes need a newer data format, record that in the directory first.
        match self.shared.format_gate.ensure() {
            Ok(()) => {}
            Err(error) if error.is_full() => return Ok(Err(WalError::Full)),
            Err(error) => return Err(error.to_string()),
        }
        let last = self.waiting.iter().find_map(|write| write.install);
        if let Some(last) = last
            && self.installed != Some(last)
        {
            match self.incoming.install(last) {
                Ok(installed) => {
                    let mail = CheckpointMail::Replace(Box::new(installed));
                    self.shared.send(Report::Checkpoint(mail));
                    self.installed = Some(last);
                }
                Err(error) if error.is_full() => return Ok(Err(WalError::Full)),
                Err(error) => return Err(error.to_string()),
            }
        }
        self.shared.log_writes.fetch_add(1, Ordering::Relaxed);
        Ok(self.log.append_all(&self.waiting))
    }

    /// Readies the next segment between writes, so that a full disk is noticed before a write needs
    /// the space. While the segment is being filled in the background, a later call finishes this.
    fn prepare(&mut self) -> Result<(), String> {
        if let Some(bytes) = self.log.next_allocation()
            && self.log.files_mut().prefill(bytes)
        {
            return Ok(());
        }
        match self.log.prepare() {
            Ok(()) => Ok(()),
            Err(WalError::Full) => {
                self.enter_full_disk_mode();
                Ok(())
            }
            Err(error) => Err(error.to_string()),
        }
    }

    fn trim(&mut self, below: Index) -> Result<(), String> {
        match self.log.trim(below) {
            // Without space for a new segment list, the segments stay until the next trim.
            Ok(()) | Err(WalError::Full) => Ok(()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// The WAL's part in a purge: see [`Wal::purge`].
    fn purge(&mut self, index: Index, below: Index) -> Result<(), String> {
        let result = self.log.purge(index, below).map_err(|e| e.to_string())?;
        if result == LogPurge::Done {
            self.shared.note_repair(Part::Log);
        }
        self.purge = None;
        self.shared.notify(Input::LogPurged { index, result });
        let metrics = &self.shared.metrics().log;
        metrics.disk_bytes.set(gauge(self.log.disk_bytes()));
        self.prepare()
    }

    /// Handles a failed allocation. Returns whether that released the reserve.
    fn enter_full_disk_mode(&mut self) -> bool {
        let releases_reserve = self.disk.on_no_space();
        if releases_reserve {
            error!("disk is full: refusing writes, still serving reads");
            self.reserve.release();
            self.log.files_mut().discard_prefill();
            self.report_full(true);
        }
        releases_reserve
    }

    fn try_recover_from_full_disk(&mut self) -> Result<(), String> {
        let allocate = || match self.log.prepare() {
            Ok(()) => Ok(self.reserve.hold().is_ok()),
            Err(WalError::Full) => Ok(false),
            Err(error) => Err(error.to_string()),
        };
        if self.disk.try_recover(!self.waiting.is_empty(), allocate)? {
            info!("disk space is available again: accepting writes");
            self.report_full(false);
        }
        Ok(())
    }

    fn report_full(&self, is_full: bool) {
        self.shared.is_full.store(is_full, Ordering::Relaxed);
        self.shared.metrics().log.full.set(is_full.into());
        self.shared.notify(Input::DiskFull(is_full));
    }

    fn record_metrics(&self, took: Duration) {
        let metrics = &self.shared.metrics().log;
        metrics.disk_bytes.set(gauge(self.log.disk_bytes()));
        metrics.written_bytes.set(gauge(self.log.files().written()));
        metrics.sync_seconds.observe(took.as_secs_f64());
        metrics.syncs.inc();
        metrics.sync_time.inc_by(took.as_secs_f64());
        let entries: usize = self.waiting.iter().map(|write| write.entries.len()).sum();
        metrics.batch_entries.observe(entries as f64);
    }
}
