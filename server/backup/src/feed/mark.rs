//! Defines [`Mark`], which identifies one state of the cluster in a continuous backup.

use std::fmt;
use std::time::Duration;

use quorate_core::store::Store;
use quorate_storage::log_batch::LogPosition;
use quorate_util::dates::rfc3339;

use super::{numbers, position_text};

/// Identifies a state of the cluster by its log position, v2 index, v3 revision and time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mark {
    /// The last log entry.
    pub position: LogPosition,
    /// The v2 index.
    pub v2_index: u64,
    /// The v3 revision, or 0 before cluster format 3.
    pub revision: i64,
    /// A Unix time in milliseconds at which this was the current state.
    pub time_ms: u64,
}

impl Mark {
    /// The state of `store`.
    #[must_use]
    pub const fn of(store: &Store, time_ms: u64) -> Self {
        Self {
            position: LogPosition::applied(store),
            v2_index: store.revision().0,
            revision: store.v3_revision(),
            time_ms,
        }
    }

    /// The reverse of `to_string`.
    #[must_use]
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let [index, term, stamp, v2_index, revision, time_ms] = numbers(text)?;
        Some(Self {
            position: LogPosition::new(index, term, stamp),
            v2_index,
            revision: revision.try_into().ok()?,
            time_ms,
        })
    }

    /// The text for an operator.
    #[must_use]
    pub fn describe(&self) -> String {
        let (revision, index, time) = (self.revision, self.v2_index, time_text(self.time_ms));
        format!("revision {revision} (v2 index {index}, {time})")
    }
}

impl fmt::Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (position, time) = (position_text(self.position), self.time_ms);
        write!(f, "{position}-{}-{}-{time}", self.v2_index, self.revision)
    }
}

/// Formats a Unix time in milliseconds as RFC 3339.
#[must_use]
pub fn time_text(time_ms: u64) -> String {
    rfc3339(Duration::from_millis(time_ms))
}
