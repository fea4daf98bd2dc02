//! The thread that writes the WAL. Writes that arrive during one sync form the next batch.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use quorate_core::replica::Input;
use quorate_core::space::FullDisk;
use quorate_core::wal::{Wal, WalError};
use quorate_core::{Index, LogId, Write};
use tracing::{error, info, warn};

use crate::error::Fatal;
use crate::mailbox::inbox::Inbox;
use crate::mailbox::{Mail, Shared};
use crate::metrics::gauge;
use crate::snapshot::Incoming;
use crate::storage::files::Directory;
use crate::storage::reserve::Reserve;
use crate::workers::checkpoint::CheckpointMail;

/// The retry interval while the disk is full.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// A request to the WAL thread.
#[derive(Debug)]
pub(crate) enum LogMail {
    /// Make this write durable.
    Write(Write),
    /// Entries below this index are no longer needed.
    Trim(Index),
    /// Delete the entries through `index`: see [`Wal::purge`].
    Purge { index: Index, below: Index },
    /// A checkpoint failed because the disk is full.
    CheckpointOutOfSpace,
    /// A checkpoint has succeeded since then.
    CheckpointSucceeded,
}

/// Owns the WAL.
pub(crate) struct WalWriter {
    log: Wal<Directory>,
    inbox: Arc<Inbox<LogMail>>,
    driver: Arc<Shared>,
    reserve: Reserve,
    incoming: Arc<Incoming>,
    checkpoints: Arc<Inbox<CheckpointMail>>,
    /// The last installed snapshot, so that a retried write does not install it twice.
    installed: Option<LogId>,
    /// Writes that are not durable yet. There is more than one batch only while the disk is full.
    waiting: Vec<Write>,
    disk: FullDisk,
}

impl WalWriter {
    pub(crate) fn new(
        log: Wal<Directory>,
        inbox: Arc<Inbox<LogMail>>,
        driver: Arc<Shared>,
        reserve: Reserve,
        incoming: Arc<Incoming>,
        checkpoints: Arc<Inbox<CheckpointMail>>,
    ) -> Self {
        Self {
            log,
            inbox,
            driver,
            reserve,
            incoming,
            checkpoints,
            installed: None,
            waiting: Vec::new(),
            disk: FullDisk::default(),
        }
    }

    /// Runs until the inbox is closed and drained.
    ///
    /// # Errors
    ///
    /// A write or a sync failed. Nothing more may be written or acknowledged.
    pub(crate) fn run(mut self) -> Result<(), Fatal> {
        if let Err(error) = self.reserve.hold() {
            warn!(%error, "cannot allocate the disk space reserve");
            self.enter_full_disk_mode();
        }
        let mut batch = Vec::new();
        while self.receive(&mut batch) {
            let (mut trim, mut purge) = (None, None);
            for mail in batch.drain(..) {
                match mail {
                    LogMail::Write(write) => self.waiting.push(write),
                    LogMail::Trim(below) => trim = trim.max(Some(below)),
                    LogMail::Purge { index, below } => purge = Some((index, below)),
                    LogMail::CheckpointOutOfSpace => {
                        self.disk.set_checkpoint_waiting(true);
                        self.enter_full_disk_mode();
                    }
                    LogMail::CheckpointSucceeded => self.disk.set_checkpoint_waiting(false),
                }
            }
            // Trim first, because that may free the space that the writes need.
            if let Some(below) = trim {
                self.trim(below)?;
            }
            self.write()?;
            if let Some((index, below)) = purge {
                self.purge(index, below)?;
            }
            self.try_recover_from_full_disk()?;
        }
        Ok(())
    }

    fn receive(&self, batch: &mut Vec<LogMail>) -> bool {
        let until = self.disk.is_full().then(|| Instant::now() + RETRY_INTERVAL);
        self.inbox.receive(batch, until)
    }

    fn write(&mut self) -> Result<(), Fatal> {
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
            Ok(()) => {
                self.record_metrics(begun.elapsed());
                self.waiting.clear();
                self.notify_driver(Input::Persisted { through });
                self.prepare()
            }
            Err(WalError::Full) => Ok(()),
            Err(error) => Err(fatal(&error)),
        }
    }

    /// Appends the waiting writes. A snapshot is installed before the WAL records it.
    fn append(&mut self) -> Result<Result<(), WalError>, Fatal> {
        match self.driver.format_gate.ensure() {
            Ok(()) => {}
            Err(error) if error.is_full() => return Ok(Err(WalError::Full)),
            Err(error) => return Err(Fatal::Log(error.to_string())),
        }
        let last = self.waiting.iter().find_map(|write| write.install);
        if let Some(last) = last
            && self.installed != Some(last)
        {
            match self.incoming.install(last) {
                Ok(installed) => {
                    let mail = CheckpointMail::Replace(Box::new(installed));
                    let _ = self.checkpoints.send(mail);
                    self.installed = Some(last);
                }
                Err(error) if error.is_full() => return Ok(Err(WalError::Full)),
                Err(error) => return Err(Fatal::Log(error.to_string())),
            }
        }
        Ok(self.log.append_all(&self.waiting))
    }

    /// Readies the next segment between writes, so that a full disk is noticed before a write needs
    /// the space. While the segment is being filled in the background, a later call finishes this.
    fn prepare(&mut self) -> Result<(), Fatal> {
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
            Err(error) => Err(fatal(&error)),
        }
    }

    fn trim(&mut self, below: Index) -> Result<(), Fatal> {
        match self.log.trim(below) {
            // Without space for a new segment list, the segments stay until the next trim.
            Ok(()) | Err(WalError::Full) => Ok(()),
            Err(error) => Err(fatal(&error)),
        }
    }

    fn purge(&mut self, index: Index, below: Index) -> Result<(), Fatal> {
        let result = self.log.purge(index, below).map_err(|e| fatal(&e))?;
        self.notify_driver(Input::LogPurged { index, result });
        let metrics = &self.driver.metrics.log;
        metrics.disk_bytes.set(gauge(self.log.disk_bytes()));
        self.prepare()
    }

    /// Handles a failed allocation. Returns whether that released the reserve, the disk space that
    /// is set aside for this case.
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

    fn try_recover_from_full_disk(&mut self) -> Result<(), Fatal> {
        let allocate = || match self.log.prepare() {
            Ok(()) => Ok(self.reserve.hold().is_ok()),
            Err(WalError::Full) => Ok(false),
            Err(error) => Err(fatal(&error)),
        };
        if self.disk.try_recover(!self.waiting.is_empty(), allocate)? {
            info!("disk space is available again: accepting writes");
            self.report_full(false);
        }
        Ok(())
    }

    fn report_full(&self, is_full: bool) {
        self.driver.space.is_full.store(is_full, Ordering::Relaxed);
        self.driver.metrics.log.full.set(is_full.into());
        self.notify_driver(Input::DiskFull(is_full));
    }

    fn notify_driver(&self, input: Input) {
        // The driver may already have stopped.
        let _ = self.driver.inbox.send(Mail::Input(input));
    }

    fn record_metrics(&self, took: Duration) {
        let metrics = &self.driver.metrics.log;
        metrics.disk_bytes.set(gauge(self.log.disk_bytes()));
        metrics.written_bytes.set(gauge(self.log.files().written()));
        metrics.sync_seconds.observe(took.as_secs_f64());
        let entries: usize = self.waiting.iter().map(|write| write.entries.len()).sum();
        metrics
            .batch_entries
            .observe(f64::from(u32::try_from(entries).unwrap_or(u32::MAX)));
    }
}

fn fatal(error: &WalError) -> Fatal {
    Fatal::Log(error.to_string())
}
