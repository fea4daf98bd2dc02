//! Log output: readable text on a terminal, otherwise one JSON object per line.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, IsTerminal as _};
use std::sync::Arc;
use std::{fmt, panic, thread};

use tracing::error;
use tracing_appender::non_blocking::{NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{Layer as _, fmt as lines, registry, reload};

use crate::config::LogFormat;

/// Changes how much is logged while the server runs.
#[derive(Clone)]
pub struct LogLevel(Arc<dyn Fn(LevelFilter) -> bool + Send + Sync>);

impl LogLevel {
    /// For a server that does not log.
    #[must_use]
    pub fn fixed() -> Self {
        Self(Arc::new(|_| true))
    }

    /// Logs from now on what is at least as grave as `level`, in etcd's words. False where that is
    /// no level.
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

/// Lines that wait for whoever reads them. Reached: those that come are lost, and nothing waits for
/// a terminal that was stopped, or for a collector of logs that hangs.
const LINES_MAX: usize = 10_000;

/// Dropped at the end of the process: what was logged is written until then, for a second at most.
#[derive(Debug)]
#[must_use]
pub struct FlushGuard {
    _guard: WorkerGuard,
}

/// Begins to log to standard error. To be called once.
pub fn start(level: &str, format: LogFormat) -> (LogLevel, FlushGuard) {
    let level = parse(level).unwrap_or(LevelFilter::INFO);
    let (filter, handle) = reload::Layer::new(targets(level));
    let terminal = io::stderr().is_terminal();
    let human = match format {
        LogFormat::Human => true,
        LogFormat::Json => false,
        LogFormat::Auto => terminal,
    };
    let writer = NonBlockingBuilder::default().buffered_lines_limit(LINES_MAX);
    let (writer, guard) = writer.thread_name("quorate-logs").finish(io::stderr());
    let layer = lines::layer().with_writer(writer).with_ansi(terminal);
    let layer = if human {
        layer.with_target(false).boxed()
    } else {
        layer.json().flatten_event(true).boxed()
    };
    registry().with(layer.with_filter(filter)).init();
    if !human {
        // The usual words about a panic are several lines, and none of them is JSON.
        panic::set_hook(Box::new(|panic| {
            let backtrace = Backtrace::capture();
            let known = backtrace.status() == BacktraceStatus::Captured;
            let backtrace = known.then(|| backtrace.to_string());
            let thread = thread::current();
            error!(thread = thread.name(), backtrace, "{panic}");
        }));
    }
    let level = LogLevel(Arc::new(move |level| handle.reload(targets(level)).is_ok()));
    (level, FlushGuard { _guard: guard })
}

/// What others that are built in say in detail would drown what quorate says.
fn targets(level: LevelFilter) -> Targets {
    let others = level.min(LevelFilter::INFO);
    Targets::new()
        .with_default(others)
        // The table store reports routine work at the info level.
        .with_targets(["fjall", "lsm_tree", "sfa"].map(|name| (name, level.min(LevelFilter::WARN))))
        .with_target("quorate", level)
}

/// A level in etcd's words, of its flag and of its log; its case does not matter.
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
