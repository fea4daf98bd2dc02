//! The protocol between a member and the writer: the bodies, headers and parameters of
//! `/admin/backup/image` and `/admin/log`. Constants name response headers unless they say
//! otherwise.

pub mod image;
mod mark;

use std::time::UNIX_EPOCH;

use quorate_storage::log_batch::LogPosition;

pub use mark::{Mark, time_text};

/// The cluster's ID in hexadecimal.
pub const CLUSTER_ID: &str = "x-etcd-cluster-id";

/// The [`Mark`] of an image.
pub const MARK: &str = "x-quorate-mark";

/// The position of the last entry that the member has applied.
pub const APPLIED: &str = "x-quorate-applied";

/// Present if a quorum has confirmed that [`APPLIED`] covers every write that was acknowledged
/// before this Unix time, in milliseconds.
pub const CURRENT_AT: &str = "x-quorate-current-at-ms";

/// The same moment as [`CURRENT_AT`] or an earlier one, by the leader's clock, which gives log
/// entries their Unix times. Absent if the member has no reading of that clock.
pub const DATED_AT: &str = "x-quorate-dated-at-ms";

/// The parameter of `PUT /admin/log` that reports the seconds since the newest restorable state,
/// or `none`.
pub const RESTORABLE_AGE: &str = "restorable-age";

/// The current Unix time in milliseconds.
#[must_use]
pub fn now_ms() -> u64 {
    let since = UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Formats a position as `INDEX-TERM-STAMP`. The texts sort by index.
#[must_use]
pub fn position_text(position: LogPosition) -> String {
    let (index, term, stamp) = (position.index, position.term, position.stamp);
    format!("{index:020}-{term}-{stamp}")
}

/// The reverse of [`position_text`].
#[must_use]
pub fn parse_position(text: &str) -> Option<LogPosition> {
    let [index, term, stamp] = numbers(text)?;
    Some(LogPosition::new(index, term, stamp))
}

fn numbers<const N: usize>(text: &str) -> Option<[u64; N]> {
    let numbers = text.splitn(N, '-').map(|number| number.parse().ok());
    numbers.collect::<Option<Vec<u64>>>()?.try_into().ok()
}
