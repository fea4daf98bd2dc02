//! The queue and thread in front of each log output.
//!
//! Logging never waits for an output. Lines that do not fit in the queue or cannot be written are
//! dropped and counted, so a hung collector or a full disk stalls neither the server nor the other
//! outputs.

use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, mpsc};

use prometheus_client::metrics::counter::Counter;
use tracing::{error, warn};

const QUEUE_BYTES_MAX: usize = 4 << 20;

const BATCH_BYTES: usize = 64 << 10;

/// The lines dropped by all outputs. Like the log, it belongs to the process.
pub static DROPPED: LazyLock<Counter> = LazyLock::new(Counter::default);

/// The sending end of a queue. Each write is one line.
#[derive(Clone, Debug)]
pub(super) struct LogQueue {
    jobs: mpsc::Sender<Job>,
    counts: Arc<Counts>,
}

#[derive(Debug, Default)]
struct Counts {
    queued_bytes: AtomicUsize,
    /// Dropped lines that the log does not mention yet.
    unreported: AtomicU64,
}

enum Job {
    Line(Vec<u8>),
    Flush(mpsc::Sender<()>),
}

impl LogQueue {
    pub(super) fn start(name: String, output: impl Write + Send + 'static) -> io::Result<Self> {
        let (jobs, receiver) = mpsc::channel();
        let counts = Arc::<Counts>::default();
        let shared = Arc::clone(&counts);
        std::thread::Builder::new()
            .name("quorate-logs".to_owned())
            .spawn(move || drain(&name, output, &receiver, &shared))?;
        Ok(Self { jobs, counts })
    }

    pub(super) fn flushed(&self) -> mpsc::Receiver<()> {
        let (done, flushed) = mpsc::channel();
        let _ = self.jobs.send(Job::Flush(done));
        flushed
    }
}

impl Write for LogQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let add = |bytes| Some(bytes + line.len()).filter(|&sum| sum <= QUEUE_BYTES_MAX);
        let queued = &self.counts.queued_bytes;
        let reserved = queued.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add);
        if reserved.is_err() || self.jobs.send(Job::Line(line.to_vec())).is_err() {
            self.counts.count_dropped(1);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Counts {
    fn count_dropped(&self, lines: u64) {
        self.unreported.fetch_add(lines, Ordering::Relaxed);
        DROPPED.inc_by(lines);
    }
}

fn drain(name: &str, mut output: impl Write, jobs: &mpsc::Receiver<Job>, counts: &Counts) {
    let mut has_failed = false;
    while let Ok(first) = jobs.recv() {
        let (mut batch, mut lines, mut flushes) = (Vec::new(), 0, Vec::new());
        for job in [first].into_iter().chain(jobs.try_iter()) {
            match job {
                Job::Line(line) => {
                    batch.extend(line);
                    lines += 1;
                }
                Job::Flush(done) => flushes.push(done),
            }
            if batch.len() >= BATCH_BYTES {
                break;
            }
        }
        if lines > 0 {
            let bytes = batch.len();
            if has_failed {
                // The output may end with a partial line.
                batch.insert(0, b'\n');
            }
            let result = output.write_all(&batch).and_then(|()| output.flush());
            let queued = counts.queued_bytes.fetch_sub(bytes, Ordering::Relaxed) - bytes;
            match &result {
                // Report drops only once the queue has space, or the report could be dropped too.
                Ok(()) if queued < QUEUE_BYTES_MAX / 2 => {
                    let lines = counts.unreported.swap(0, Ordering::Relaxed);
                    if lines > 0 {
                        warn!(output = name, lines, "dropped log lines");
                    }
                }
                Ok(()) => {}
                Err(error) => {
                    counts.count_dropped(lines);
                    // Only once, because this line goes to the failed output too.
                    if !has_failed {
                        error!(output = name, %error, "cannot write the log; dropping its lines");
                    }
                }
            }
            has_failed = result.is_err();
        }
        for done in flushes {
            let _ = done.send(());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    #[test]
    fn a_blocked_output_drops_whole_lines_beyond_the_limit() {
        let (mut reader, writer) = io::pipe().unwrap();
        let mut queue = LogQueue::start("pipe".to_owned(), writer).unwrap();
        let line = "x".repeat(1023) + "\n";
        let before = DROPPED.get();
        for _ in 0..8192 {
            queue.write_all(line.as_bytes()).unwrap();
            assert!(queue.counts.queued_bytes.load(Ordering::Relaxed) <= QUEUE_BYTES_MAX);
        }
        let dropped = usize::try_from(DROPPED.get() - before).unwrap();
        assert!((1..=4096).contains(&dropped), "{dropped}");
        drop(queue);
        let mut text = String::new();
        reader.read_to_string(&mut text).unwrap();
        assert!(text == line.repeat(8192 - dropped));
    }
}
