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

/// The limit on buffered log lines. Further lines are dropped, so that a suspended terminal or a
/// hung log collector never blocks the server.
const LINES_MAX: usize = 10_000;

/// Flushes buffered log lines when dropped, for at most a second. Keep it until the process exits.
#[derive(Debug)]
#[must_use]
pub struct FlushGuard {
    _guard: WorkerGuard,
}

/// Starts logging to standard error. Must be called only once.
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
        // The default panic message is several lines of text, which would break the JSON log.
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

/// Caps dependencies at the info level, because their debug output would drown quorate's.
fn targets(level: LevelFilter) -> Targets {
    let others = level.min(LevelFilter::INFO);
    Targets::new()
        .with_default(others)
        // The table store reports routine work at the info level.
        .with_targets(["fjall", "lsm_tree", "sfa"].map(|name| (name, level.min(LevelFilter::WARN))))
        .with_target("quorate", level)
}

/// Parses any of the level names in etcd's flags and logs, ignoring case.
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
