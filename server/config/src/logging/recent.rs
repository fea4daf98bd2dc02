//! The errors that this process has logged in the last ten minutes.

use std::collections::BTreeMap;
use std::fmt::{Debug, Write as _};
use std::sync::{LazyLock, Mutex};
use std::time::{Duration, Instant};

use prometheus_client::metrics::counter::Counter;
use quorate_util::sync::lock;
use quorate_util::text::shorten;
use serde::{Deserialize, Serialize};
use tracing::field::Field;
use tracing::{Event, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

/// For how long the health checks count an event as recent.
pub const WINDOW: Duration = Duration::from_secs(600);

/// The number of all logged errors.
pub static ERROR_COUNT: LazyLock<Counter> = LazyLock::new(Counter::default);

/// The last error of each logging statement, and its time. The program has a fixed number of
/// statements and texts are cut, so this is bounded, and a flood of one error hides no other.
static ERRORS: Mutex<BTreeMap<&str, (Instant, LoggedError)>> = Mutex::new(BTreeMap::new());

/// The errors of one logging statement.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct LoggedError {
    /// The message and the fields of the last one.
    pub text: String,
    /// How many there were since the last pause of ten minutes.
    pub count: u64,
    /// The age of the last one.
    pub seconds_ago: u64,
}

impl LoggedError {
    /// Once a member has no corruption left, replaces what its storage has advised for the time
    /// until then, such as not to restart it. The fields that follow the message remain.
    pub fn mark_repaired(&mut self) {
        const SUBJECTS: [&str; 2] = ["found corrupt or missing files", "WAL corruption found"];
        if let Some((subject, rest)) = self.text.split_once(": ")
            && SUBJECTS.contains(&subject)
            && let Some(end) = rest.find(" file=").or_else(|| rest.find(" what="))
            && let (advice, fields) = rest.split_at(end)
            && advice.contains(" until ")
        {
            self.text = format!("{subject}: that has been repaired; check the disk{fields}");
        }
    }
}

/// Remembers the events that it gets as errors.
pub(super) struct ErrorRecorder;

impl<S: Subscriber> Layer<S> for ErrorRecorder {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let (mut message, mut fields) = (String::new(), String::new());
        event.record(&mut |field: &Field, value: &dyn Debug| {
            let _ = match field.name() {
                "message" => write!(message, "{value:?}"),
                name => write!(fields, " {name}={value:?}"),
            };
        });
        ERROR_COUNT.inc();
        let statement = event.metadata().name();
        let mut errors = lock(&ERRORS);
        errors.retain(|_, (time, _)| time.elapsed() < WINDOW);
        let error = LoggedError {
            text: shorten(&(message + &fields)).to_owned(),
            count: errors.get(statement).map_or(1, |(_, last)| last.count + 1),
            seconds_ago: 0,
        };
        errors.insert(statement, (Instant::now(), error));
    }
}

/// The recent errors, one for each logging statement.
pub fn errors() -> Vec<LoggedError> {
    let errors = lock(&ERRORS);
    let recent = errors.values().filter(|(time, _)| time.elapsed() < WINDOW);
    Vec::from_iter(recent.map(|(time, error)| LoggedError {
        seconds_ago: time.elapsed().as_secs(),
        ..error.clone()
    }))
}
