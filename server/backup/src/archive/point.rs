//! Parses and formats the target of a point-in-time restore.

use std::cmp::Ordering;
use std::fmt;
use std::str::FromStr;

use quorate_util::dates::parse_time;
use quorate_util::values;

use crate::feed::{Mark, now_ms, time_text};

/// The value of `--at`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Point {
    /// The end of the archive.
    Latest,
    /// Just after the write that created this v3 revision.
    Revision(i64),
    /// Just after the write that got this v2 index.
    Index(u64),
    /// The state at this Unix time, in milliseconds.
    Time(u64),
    /// Just after the log entry with this index.
    Entry(u64),
}

impl Point {
    pub(super) fn locate(self, mark: &Mark) -> Ordering {
        match self {
            Self::Latest => Ordering::Less,
            Self::Revision(revision) => mark.revision.cmp(&revision),
            Self::Index(index) => mark.v2_index.cmp(&index),
            Self::Entry(index) => mark.position.index.cmp(&index),
            Self::Time(time_ms) => mark.time_ms.cmp(&time_ms),
        }
    }
}

impl FromStr for Point {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let index = || text.strip_prefix("index:")?.parse().ok().map(Self::Index);
        let time = || parse_time(text)?.try_into().ok().map(Self::Time);
        let ago = || {
            let ago = u64::try_from(values::duration(text).ok()?.as_millis()).ok()?;
            Some(Self::Time(now_ms().saturating_sub(ago)))
        };
        let point = match text.parse::<i128>() {
            Ok(number) => i64::try_from(number)
                .ok()
                .filter(|&it| it > 0)
                .map(Self::Revision),
            Err(_) if text == "latest" => Some(Self::Latest),
            Err(_) => index().or_else(time).or_else(ago),
        };
        point.ok_or_else(|| {
            "expected a revision, a time with its zone such as 2026-03-01T14:30:00Z, a duration \
             before now such as 10m, index:N or latest"
                .into()
        })
    }
}

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Latest => f.write_str("the latest state"),
            Self::Revision(revision) => write!(f, "revision {revision}"),
            Self::Index(index) => write!(f, "v2 index {index}"),
            Self::Entry(index) => write!(f, "log entry {index}"),
            Self::Time(time_ms) => f.write_str(&time_text(*time_ms)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_point_is_a_revision_an_index_an_age_or_a_time_with_a_zone() {
        assert_eq!("7".parse(), Ok(Point::Revision(7)));
        assert_eq!("index:7".parse(), Ok(Point::Index(7)));
        assert_eq!("1970-01-01T01:00:01.5+01:00".parse(), Ok(Point::Time(1500)));
        assert_eq!(time_text(1500), "1970-01-01T00:00:01.5Z");
        let (earliest, ago) = (now_ms() - 600_000, "10m".parse());
        assert!(matches!(ago, Ok(Point::Time(it)) if (earliest..now_ms()).contains(&it)));
        for wrong in ["", "0", "-1", "-10m", "2026-03-01T14:30:00", "index:"] {
            assert!(wrong.parse::<Point>().is_err(), "{wrong}");
        }
    }
}
