//! Log output: readable text on a terminal, otherwise one JSON object per line.

mod file;
mod queue;
mod recent;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, IsTerminal as _};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, panic, thread};

use tracing::{Level, Metadata, error};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{Layer as _, fmt as lines, registry, reload};

use crate::systemd::{is_journal, with_priority};
use crate::{LogFormat, LogOptions, LogOutput, Rotation};
use file::LogFile;
pub use queue::DROPPED;
use queue::LogQueue;
use recent::ErrorRecorder;
pub use recent::{ERROR_COUNT, LoggedError, WINDOW, errors};

/// A handle for changing the log level at run time.
#[derive(Clone)]
pub struct LogLevel(Arc<dyn Fn(LevelFilter) -> bool + Send + Sync>);

impl LogLevel {
    /// A handle that changes nothing, for a server without its own log output.
    #[must_use]
    pub fn fixed() -> Self {
        Self(Arc::new(|_| true))
    }

    /// Sets the minimum level by etcd's name for it. Returns `false` for an unknown name.
    #[must_use]
    pub fn set(&self, level: &str) -> bool {
        parse(level).is_some_and(|level| (self.0)(level))
    }
}

impl fmt::Debug for LogLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LogLevel")
    }
}

const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Flushes buffered log lines when dropped, for at most a second. Keep it until the process exits.
#[derive(Debug)]
#[must_use]
pub struct FlushGuard {
    queues: Vec<LogQueue>,
    has_stderr: bool,
}

impl FlushGuard {
    /// Logs the error that ends the process, unless the log includes standard error, where the
    /// caller prints it.
    pub fn log_exit(&self, error: &dyn fmt::Display) {
        if !self.has_stderr {
            error!(%error, "exiting");
        }
    }
}

impl Drop for FlushGuard {
    fn drop(&mut self) {
        let deadline = Instant::now() + FLUSH_TIMEOUT;
        for flushed in Vec::from_iter(self.queues.iter().map(LogQueue::flushed)) {
            let _ = flushed.recv_timeout(deadline.saturating_duration_since(Instant::now()));
        }
    }
}

/// Starts logging, which a process must do only once. Fails if the thread of an output cannot be
/// started.
pub fn start(
    level: &str,
    format: LogFormat,
    options: &LogOptions,
) -> io::Result<(LogLevel, FlushGuard)> {
    let level = parse(level).unwrap_or(LevelFilter::INFO);
    let (filter, handle) = reload::Layer::new(targets(level));
    let (mut layers, mut queues, mut logs_panics) = (Vec::new(), Vec::new(), false);
    let (mut has_stderr, mut failures) = (options.outputs.contains(&LogOutput::Stderr), Vec::new());
    for output in &options.outputs {
        let opened = open(output, options.rotation);
        let is_fallback = opened.is_err();
        let (queue, terminal) = match opened {
            // A log file that cannot be opened is no reason for an outage.
            Err(error) if matches!(output, LogOutput::File(_)) => {
                failures.push(error);
                if has_stderr {
                    continue;
                }
                has_stderr = true;
                open(&LogOutput::Stderr, None)?
            }
            opened => opened?,
        };
        queues.push(queue.clone());
        let human = match format {
            LogFormat::Human => true,
            LogFormat::Json => false,
            LogFormat::Auto => terminal,
        };
        let journal = match output {
            LogOutput::Stdout => is_journal(io::stdout()),
            LogOutput::File(_) if !is_fallback => false,
            LogOutput::File(_) | LogOutput::Stderr => is_journal(io::stderr()),
        };
        // Rust's own panic message suits only readable text on stderr, without priorities.
        logs_panics |= !human || journal || *output != LogOutput::Stderr;
        let writer = if journal {
            BoxMakeWriter::new(JournalWriter(queue, Level::INFO))
        } else {
            BoxMakeWriter::new(move || queue.clone())
        };
        let layer = lines::layer().with_writer(writer).with_ansi(terminal);
        layers.push(if human {
            layer.with_target(false).boxed()
        } else {
            layer.json().flatten_event(true).boxed()
        });
    }
    let errors = ErrorRecorder.with_filter(LevelFilter::ERROR);
    let subscriber = registry().with(layers.with_filter(filter));
    subscriber.with(errors).init();
    for failure in failures {
        error!("{failure}");
    }
    if logs_panics {
        // The default panic message would miss a log file, and its lines would break a JSON log.
        panic::set_hook(Box::new(|panic| {
            let backtrace = Backtrace::capture();
            let is_captured = backtrace.status() == BacktraceStatus::Captured;
            let backtrace = is_captured.then(|| backtrace.to_string());
            let thread = thread::current();
            error!(thread = thread.name(), backtrace, "{panic}");
        }));
    }
    let level = LogLevel(Arc::new(move |level| handle.reload(targets(level)).is_ok()));
    Ok((level, FlushGuard { queues, has_stderr }))
}

fn open(output: &LogOutput, rotation: Option<Rotation>) -> io::Result<(LogQueue, bool)> {
    Ok(match output {
        LogOutput::Stderr => (
            LogQueue::start("stderr".to_owned(), io::stderr())?,
            io::stderr().is_terminal(),
        ),
        LogOutput::Stdout => (
            LogQueue::start("stdout".to_owned(), io::stdout())?,
            io::stdout().is_terminal(),
        ),
        LogOutput::File(path) => {
            let name = path.display().to_string();
            let file = LogFile::open(path, rotation).map_err(|error| {
                let message = format!(
                    "cannot open the log file {name}: {error}; make its directory exist and be \
                     writable, or change --log-outputs. Logging to stderr instead"
                );
                io::Error::new(error.kind(), message)
            })?;
            (LogQueue::start(name, file)?, false)
        }
    })
}

struct JournalWriter(LogQueue, Level);

impl MakeWriter<'_> for JournalWriter {
    type Writer = Self;

    fn make_writer(&self) -> Self {
        Self(self.0.clone(), self.1)
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> Self {
        Self(self.0.clone(), *event.level())
    }
}

impl io::Write for JournalWriter {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        self.0.write_all(&with_priority(self.1, lines))?;
        Ok(lines.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Caps dependencies at the info level, because their debug output would drown quorate's.
fn targets(level: LevelFilter) -> Targets {
    let others = level.min(LevelFilter::INFO);
    Targets::new()
        .with_default(others)
        // The storage engine reports routine work at the info level.
        .with_targets(["fjall", "lsm_tree", "sfa"].map(|name| (name, level.min(LevelFilter::WARN))))
        .with_target("quorate", level)
}

fn parse(level: &str) -> Option<LevelFilter> {
    Some(match level.to_ascii_lowercase().as_str() {
        "trace" | "t" | "5" => LevelFilter::TRACE,
        "debug" | "d" | "4" => LevelFilter::DEBUG,
        "info" | "i" | "3" | "notice" | "n" | "2" => LevelFilter::INFO,
        "warn" | "warning" | "w" | "1" => LevelFilter::WARN,
        "error" | "e" | "0" => LevelFilter::ERROR,
        "dpanic" | "panic" | "fatal" | "critical" | "c" => LevelFilter::ERROR,
        _ => return None,
    })
}
