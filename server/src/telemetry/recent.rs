//! What has gone wrong in the last ten minutes: the errors that this process has logged, and
//! earlier values of its counters, from which the health checks compute their increase.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::{Debug, Write as _};
use std::sync::{LazyLock, Mutex};
use std::time::{Duration, Instant};

use prometheus_client::metrics::counter::Counter;
use serde::{Deserialize, Serialize};
use tracing::field::Field;
use tracing::{Event, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

use super::security::shorten;
use crate::admission::lock;

pub(crate) const WINDOW: Duration = Duration::from_secs(600);

pub(super) static ERROR_COUNT: LazyLock<Counter> = LazyLock::new(Counter::default);

/// The last error of each logging statement, and its time. The program has a fixed number of
/// statements and texts are cut, so this is bounded, and a flood of one error hides no other.
static ERRORS: Mutex<BTreeMap<&str, (Instant, LoggedError)>> = Mutex::new(BTreeMap::new());

/// The errors of one logging statement.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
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
    pub(crate) fn mark_repaired(&mut self) {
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

pub(crate) fn errors() -> Vec<LoggedError> {
    let errors = lock(&ERRORS);
    let recent = errors.values().filter(|(time, _)| time.elapsed() < WINDOW);
    Vec::from_iter(recent.map(|(time, error)| LoggedError {
        seconds_ago: time.elapsed().as_secs(),
        ..error.clone()
    }))
}

/// Samples of the counters in the format of `/metrics`, oldest first.
#[derive(Debug, Default)]
pub(crate) struct CounterHistory(Mutex<VecDeque<(Instant, String)>>);

impl CounterHistory {
    pub(crate) fn push(&self, now: Instant, counters: String) {
        let mut samples = lock(&self.0);
        samples.push_back((now, counters));
        while samples.get(1).is_some_and(|(at, _)| now - *at >= WINDOW) {
            samples.pop_front();
        }
    }

    /// The newest sample that is at least `age` old. Without one, all counters were zero.
    pub(crate) fn before(&self, now: Instant, age: Duration) -> String {
        let samples = lock(&self.0);
        let found = samples.iter().rfind(|(at, _)| now - *at >= age);
        found.map(|(_, text)| text.clone()).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_history_reaches_back_ten_minutes_and_no_further() {
        let (history, start) = (CounterHistory::default(), Instant::now());
        let at = |minute: u64| start + Duration::from_secs(60 * minute);
        for minute in 0..30_u64 {
            history.push(at(minute), minute.to_string());
            let expected = minute.checked_sub(10).map(|it| it.to_string());
            let found = history.before(at(minute), WINDOW);
            assert_eq!(found, expected.unwrap_or_default());
        }
        assert_eq!(lock(&history.0).len(), 11);
    }
}
