//! Appends the records of the audit log to a file, on a thread of its own.
//!
//! The record of a request that may have taken effect is never dropped, whatever its size, and a
//! failed write is retried. Backpressure bounds the queue instead: while the queue is full or the
//! file cannot be written, no new request that needs a record starts.
//!
//! *Optional* records, of logins and refused requests, are dropped when the queue is half full.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, UNIX_EPOCH};
use std::{iter, thread};

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use quorate_util::LogThrottle;
use quorate_util::dates::rfc3339;
use serde_json::json;
use tokio::sync::{Notify, oneshot};
use tokio::time::timeout;
use tracing::error;

use crate::admission::{Charge, Record};

/// Requests that need a record wait while this much is queued.
const QUEUE_BYTES_MAX: usize = 4 << 20;

/// Optional records are dropped beyond this, so that refused requests cannot block writes.
const OPTIONAL_BYTES_MAX: usize = QUEUE_BYTES_MAX / 2;

const BATCH_BYTES: usize = 64 << 10;

/// How long a request waits for a full queue, and a stopping member for the queued records.
const WAIT_TIMEOUT: Duration = Duration::from_secs(2);

const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The sending end of the queue. Dropping it ends the thread.
#[derive(Debug)]
pub(super) struct AuditFile {
    queue: mpsc::Sender<Job>,
    backlog: Arc<Backlog>,
    pub(super) dropped: Counter,
    pub(super) refused: Counter,
}

/// The audit log cannot take a request's record, so the request must not start.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error(
    "quorate: the request was not executed, because this member's --audit-log-file is too slow or \
     cannot be written; see its log"
)]
pub(crate) struct Stalled;

/// How far the writer thread is behind. Requests read this to decide whether they may start.
#[derive(Debug, Default)]
struct Backlog {
    bytes: AtomicUsize,
    is_failing: AtomicBool,
    has_shrunk: Notify,
    /// [`Backlog::is_stalled`], as of the last write or refusal.
    stalled: Gauge,
}

impl Backlog {
    fn is_stalled(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) >= QUEUE_BYTES_MAX
            || self.is_failing.load(Ordering::Relaxed)
    }

    fn publish(&self) {
        self.stalled.set(self.is_stalled().into());
    }
}

enum Job {
    Append(String, Option<Charge>),
    Flush(oneshot::Sender<()>),
}

struct Writer {
    path: PathBuf,
    file: File,
    backlog: Arc<Backlog>,
    dropped: Counter,
    /// The dropped records that the file already mentions.
    reported: u64,
    errors: LogThrottle,
}

impl AuditFile {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let (this, writer, jobs) = Self::with_writer(path)?;
        thread::Builder::new()
            .name("quorate-audit".to_owned())
            .spawn(move || writer.run(&jobs))?;
        Ok(this)
    }

    fn with_writer(path: &Path) -> io::Result<(Self, Writer, mpsc::Receiver<Job>)> {
        let file = open(path).map_err(|error| {
            let message = format!("cannot open --audit-log-file {}: {error}", path.display());
            io::Error::new(error.kind(), message)
        })?;
        let (queue, jobs) = mpsc::channel();
        let this = Self {
            queue,
            backlog: Arc::default(),
            dropped: Counter::default(),
            refused: Counter::default(),
        };
        let writer = Writer {
            path: path.to_owned(),
            file,
            backlog: Arc::clone(&this.backlog),
            dropped: this.dropped.clone(),
            reported: 0,
            errors: LogThrottle::default(),
        };
        Ok((this, writer, jobs))
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.backlog.is_stalled()
    }

    pub(super) fn stalled(&self) -> Gauge {
        self.backlog.stalled.clone()
    }

    pub(super) async fn admit(&self) -> Result<(), Stalled> {
        let has_space = async {
            loop {
                let has_shrunk = self.backlog.has_shrunk.notified();
                if !self.is_stalled() {
                    return;
                }
                has_shrunk.await;
            }
        };
        timeout(WAIT_TIMEOUT, has_space).await.map_err(|_| {
            self.refused.inc();
            self.backlog.publish();
            Stalled
        })
    }

    /// Queues a line, which is charged to `record` until it is written.
    pub(super) fn append(&self, mut line: String, record: Option<&Record>) {
        line.shrink_to_fit();
        let charge = record.map(|record| record.charge(line.len()));
        self.backlog.bytes.fetch_add(line.len(), Ordering::Relaxed);
        if self.queue.send(Job::Append(line, charge)).is_err() {
            self.dropped.inc();
        }
    }

    pub(super) fn append_optional(&self, line: String, record: Option<&Record>) {
        if self.backlog.bytes.load(Ordering::Relaxed) < OPTIONAL_BYTES_MAX {
            self.append(line, record);
        } else {
            self.dropped.inc();
        }
    }

    pub(super) async fn flush(&self) {
        let (done, flushed) = oneshot::channel();
        let _ = self.queue.send(Job::Flush(done));
        if timeout(WAIT_TIMEOUT, flushed).await.is_err() {
            let bytes = self.backlog.bytes.load(Ordering::Relaxed);
            error!(
                bytes,
                "cannot write the audit log; its last records are lost"
            );
        }
    }
}

impl Writer {
    fn run(mut self, jobs: &mpsc::Receiver<Job>) {
        while let Ok(first) = jobs.recv() {
            let (mut text, mut charges, mut flushes) = (String::new(), Vec::new(), Vec::new());
            for job in iter::once(first).chain(jobs.try_iter()) {
                match job {
                    Job::Append(mut line, charge) => {
                        // A large line is extended in place instead of being copied.
                        if line.len() > BATCH_BYTES {
                            line.insert_str(0, &text);
                            text = line;
                        } else {
                            text.push_str(&line);
                        }
                        charges.push(charge);
                    }
                    Job::Flush(done) => flushes.push(done),
                }
                if text.len() >= BATCH_BYTES {
                    break;
                }
            }
            self.write(&text);
            self.backlog.bytes.fetch_sub(text.len(), Ordering::Relaxed);
            drop((text, charges));
            self.report_dropped();
            self.backlog.publish();
            self.backlog.has_shrunk.notify_waiters();
            for done in flushes {
                let _ = done.send(());
            }
        }
    }

    fn report_dropped(&mut self) {
        let dropped = self.dropped.get();
        if dropped > self.reported {
            let record = json!({"dropped": dropped - self.reported, "time": now()});
            self.write(&format!("{record}\n"));
            self.reported = dropped;
        }
    }

    /// Retries until the lines are written, or the member has stopped.
    fn write(&mut self, lines: &str) {
        let mut written = 0;
        while let Err(error) = self.try_write(lines.as_bytes(), &mut written) {
            self.backlog.is_failing.store(true, Ordering::Relaxed);
            self.backlog.publish();
            if self.errors.allow(()) {
                let path = self.path.display();
                error!(%path, %error, "cannot write the audit log; refusing writes");
            }
            // The `AuditFile` has been dropped, so the member has stopped.
            if Arc::strong_count(&self.backlog) == 1 {
                return;
            }
            thread::sleep(RETRY_INTERVAL);
        }
        self.backlog.is_failing.store(false, Ordering::Relaxed);
    }

    fn try_write(&mut self, lines: &[u8], written: &mut usize) -> io::Result<()> {
        // Log rotation renames or removes the file.
        let identity = |file: fs::Metadata| (file.dev(), file.ino());
        if fs::metadata(&self.path).map(identity).ok() != Some(identity(self.file.metadata()?)) {
            self.file = open(&self.path)?;
            // If the old file got only part of a line, write that whole line to the new file.
            *written = memchr::memrchr(b'\n', &lines[..*written]).map_or(0, |end| end + 1);
        }
        while *written < lines.len() {
            match self.file.write(&lines[*written..])? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                count => *written += count,
            }
        }
        Ok(())
    }
}

fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(path)
}

pub(super) fn now() -> String {
    rfc3339(UNIX_EPOCH.elapsed().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stalled_file_refuses_requests_and_drops_only_optional_records() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("audit");
        let (audit, writer, jobs) = AuditFile::with_writer(&path).unwrap();
        let large = format!("{}\n", "k".repeat(2 * QUEUE_BYTES_MAX));
        audit.admit().await.unwrap();
        audit.append_optional("early\n".to_owned(), None);
        audit.append(large.clone(), None);
        audit.append("admitted before\n".to_owned(), None);
        audit.append_optional("late\n".to_owned(), None);
        assert!(audit.admit().await.is_err());
        assert_eq!((audit.dropped.get(), audit.refused.get()), (1, 1));
        let backlog = Arc::clone(&audit.backlog);
        drop(audit);
        writer.run(&jobs);
        assert_eq!(backlog.bytes.load(Ordering::Relaxed), 0);
        let text = fs::read_to_string(path).unwrap();
        let rest = text.strip_prefix(&format!("early\n{large}")).unwrap();
        assert!(rest.starts_with("{\"dropped\":1,"), "{rest}");
        assert!(rest.ends_with("}\nadmitted before\n"), "{rest}");
    }

    #[test]
    fn a_renamed_file_is_replaced_and_gets_whole_lines() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("audit");
        let (_audit, mut writer, _jobs) = AuditFile::with_writer(&path).unwrap();
        fs::rename(&path, directory.path().join("audit.1")).unwrap();
        let mut written = "first\nsec".len();
        writer.try_write(b"first\nsecond\n", &mut written).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "second\n");
        assert_eq!(fs::metadata(path).unwrap().mode() & 0o077, 0);
    }
}
