//! Appends the records of the audit log to a file, on a thread of its own.
//!
//! Requests never wait for the file. Records that do not fit in the queue or cannot be written are
//! dropped, and a later record reports their number.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use quorate_runtime::LogThrottle;
use serde_json::{Value, json};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::sync::oneshot;
use tracing::error;

/// The memory for records that wait for the file.
const QUEUE_BYTES_MAX: usize = 16 << 20;

/// How long a stopping member waits for the queued records to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The sending end of the queue. Dropping it ends the thread.
#[derive(Debug)]
pub(super) struct AuditFile {
    queue: mpsc::Sender<Job>,
    queued_bytes: Arc<AtomicUsize>,
    pub(super) dropped: Counter,
}

enum Job {
    Append(String),
    Flush(oneshot::Sender<()>),
}

struct Writer {
    path: PathBuf,
    file: File,
    queued_bytes: Arc<AtomicUsize>,
    dropped: Counter,
    /// The dropped records that the file already mentions.
    reported: u64,
    /// Whether the file may end with a partial line.
    has_failed: bool,
}

impl AuditFile {
    /// Opens or creates the file, which only its owner may read.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let (this, writer, jobs) = Self::with_writer(path)?;
        std::thread::Builder::new()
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
            queued_bytes: Arc::default(),
            dropped: Counter::default(),
        };
        let writer = Writer {
            path: path.to_owned(),
            file,
            queued_bytes: Arc::clone(&this.queued_bytes),
            dropped: this.dropped.clone(),
            reported: 0,
            has_failed: false,
        };
        Ok((this, writer, jobs))
    }

    /// Queues a JSON object, together with the current time.
    pub(super) fn append(&self, record: Value) {
        let line = line(record);
        let add = |bytes| Some(bytes + line.capacity()).filter(|&sum| sum <= QUEUE_BYTES_MAX);
        let reserved = self
            .queued_bytes
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, add);
        if reserved.is_err() || self.queue.send(Job::Append(line)).is_err() {
            self.dropped.inc();
        }
    }

    /// Waits briefly until the queued records are written.
    pub(super) async fn flush(&self) {
        let (done, flushed) = oneshot::channel();
        let _ = self.queue.send(Job::Flush(done));
        if tokio::time::timeout(FLUSH_TIMEOUT, flushed).await.is_err() {
            error!("the audit log file is too slow; its last records are lost");
        }
    }
}

impl Writer {
    fn run(mut self, jobs: &mpsc::Receiver<Job>) {
        let throttle = LogThrottle::default();
        while let Ok(first) = jobs.recv() {
            let (mut text, mut records, mut bytes, mut flushes) = (String::new(), 0, 0, Vec::new());
            for job in [first].into_iter().chain(jobs.try_iter()) {
                match job {
                    Job::Append(line) => {
                        text.push_str(&line);
                        records += 1;
                        bytes += line.capacity();
                    }
                    Job::Flush(done) => flushes.push(done),
                }
            }
            if let Err(error) = self.write(text) {
                self.dropped.inc_by(records);
                if throttle.allow(()) {
                    let path = self.path.display();
                    error!(%path, %error, "cannot write the audit log; dropping its records");
                }
            }
            self.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
            for done in flushes {
                let _ = done.send(());
            }
        }
    }

    fn write(&mut self, mut text: String) -> io::Result<()> {
        // Log rotation renames or removes the file.
        let identity = |file: fs::Metadata| (file.dev(), file.ino());
        if fs::metadata(&self.path).map(identity).ok() != Some(identity(self.file.metadata()?)) {
            self.file = open(&self.path)?;
        }
        let dropped = self.dropped.get();
        if dropped > self.reported {
            text.push_str(&line(json!({"dropped": dropped - self.reported})));
        }
        if std::mem::replace(&mut self.has_failed, true) {
            text.insert(0, '\n');
        }
        self.file.write_all(text.as_bytes())?;
        (self.reported, self.has_failed) = (dropped, false);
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

fn line(mut record: Value) -> String {
    record["time"] = OffsetDateTime::now_utc().format(&Rfc3339).ok().into();
    format!("{record}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stalled_file_drops_records_and_reports_them() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("audit");
        let (audit, writer, jobs) = AuditFile::with_writer(&path).unwrap();
        for _ in 0..20 {
            audit.append(json!({"key": "k".repeat(1 << 20)}));
            assert!(audit.queued_bytes.load(Ordering::Relaxed) <= QUEUE_BYTES_MAX);
        }
        let dropped = audit.dropped.get();
        assert!((1..20).contains(&dropped), "{dropped}");
        drop(audit);
        writer.run(&jobs);
        let text = fs::read_to_string(path).unwrap();
        let last: Value = serde_json::from_str(text.lines().last().unwrap()).unwrap();
        assert_eq!(last["dropped"], dropped);
        assert_eq!(text.lines().count() as u64, 20 - dropped + 1);
    }

    #[tokio::test]
    async fn a_renamed_file_is_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("audit");
        let audit = AuditFile::open(&path).unwrap();
        fs::rename(&path, directory.path().join("audit.1")).unwrap();
        audit.append(json!({"key": "second"}));
        let (done, flushed) = oneshot::channel();
        audit.queue.send(Job::Flush(done)).unwrap();
        flushed.await.unwrap();
        assert!(fs::read_to_string(&path).unwrap().contains("second"));
        assert_eq!(fs::metadata(path).unwrap().mode() & 0o077, 0);
    }
}
