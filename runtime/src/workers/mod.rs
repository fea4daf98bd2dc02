//! The threads that do the driver's disk I/O, and the queues into them.

pub(crate) mod history;
pub(crate) mod times;

use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use quorate_core::store::HistoryRequest;
use quorate_storage::metrics::Metrics;
use quorate_storage::rows::Bytes;
use quorate_storage::shared::{CheckpointMail, Links, LogMail, Report};
use quorate_storage::snapshot::SharedLookup;
use quorate_storage::workers::{Checkpointer, WalWriter};

use crate::error::StopError;
use crate::mailbox::Mail;
use crate::mailbox::inbox::Inbox;
use crate::util::background;
use crate::util::clock::Clock;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// Added to the checkpoint thread's nice value. Requests go first, but checkpoints must keep up.
const CHECKPOINT_NICE_STEPS: i32 = 5;

#[derive(Clone)]
pub(crate) struct Workers {
    pub(crate) log: Arc<Inbox<LogMail>>,
    pub(crate) checkpoints: Arc<Inbox<CheckpointMail>>,
    pub(crate) history: Arc<Inbox<HistoryRequest>>,
}

/// A send fails only if the worker has died, and then its error is in the driver's inbox.
impl Workers {
    pub(crate) fn new() -> Self {
        // Core bounds these queues: one write, one checkpoint and one read per slice are in flight.
        Self {
            log: Arc::new(Inbox::new(usize::MAX)),
            checkpoints: Arc::new(Inbox::new(usize::MAX)),
            history: Arc::new(Inbox::new(usize::MAX)),
        }
    }

    pub(crate) fn links(&self, driver: &Arc<Inbox<Mail>>, metrics: Arc<Metrics>) -> Links {
        let (workers, inbox) = (self.clone(), Arc::clone(driver));
        let send = move |report| {
            let _ = match report {
                Report::Input(input) => inbox.send(Mail::Input(input)),
                Report::SnapshotPinned(to, source) => {
                    inbox.send(Mail::SnapshotPinned { to, source })
                }
                Report::Log(mail) => workers.log.send(mail),
                Report::Checkpoint(mail) => workers.checkpoints.send(mail),
            };
        };
        Links {
            send: Box::new(send),
            metrics,
        }
    }

    pub(crate) fn write(&self, mail: LogMail) {
        let _ = self.log.send(mail);
    }

    pub(crate) fn send(&self, mail: CheckpointMail) {
        let _ = self.checkpoints.send(mail);
    }

    pub(crate) fn read(&self, request: HistoryRequest) {
        let _ = self.history.send(request);
    }
}

pub(crate) fn lookup(driver: &Arc<Inbox<Mail>>) -> Arc<SharedLookup> {
    let inbox = Arc::downgrade(driver);
    Arc::new(move |keys: Vec<Bytes>| {
        let (reply, response) = mpsc::channel();
        let read = Mail::Inspect(Box::new(move |replica, _| {
            let values = keys.iter().map(|key| replica.store().values_of_row(key));
            let _ = reply.send(values.collect());
        }));
        inbox.upgrade()?.send(read).ok()?;
        response.recv_timeout(LOOKUP_TIMEOUT).ok()
    })
}

pub(crate) fn run_log(writer: &mut WalWriter, inbox: &Inbox<LogMail>) -> Result<(), StopError> {
    writer.start();
    let (clock, mut batch) = (Clock::start(), Vec::new());
    while inbox.receive(&mut batch, Some(Instant::now() + writer.check_interval())) {
        let written = writer.step(&mut batch);
        written.map_err(|what| StopError::Storage(format!("cannot write the WAL: {what}")))?;
        writer.verify(clock.now());
    }
    Ok(())
}

pub(crate) fn run_checkpoints(checkpointer: &mut Checkpointer, inbox: &Inbox<CheckpointMail>) {
    background::lower_priority(CHECKPOINT_NICE_STEPS);
    let (clock, mut batch) = (Clock::start(), Vec::new());
    while inbox.receive(
        &mut batch,
        Some(Instant::now() + checkpointer.check_interval()),
    ) {
        checkpointer.step(clock.now(), &mut batch);
    }
}
