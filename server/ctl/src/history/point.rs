//! A point in history as the user names it: a revision, a time, or a duration before now.

use quorate_util::dates::parse_time;
use quorate_util::values;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Point {
    Revision(i64),
    /// Unix time in milliseconds.
    Time(i64),
    /// Milliseconds before now.
    Ago(i64),
}

impl Point {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let text = text.trim();
        if let Ok(number) = text.parse::<i128>() {
            let revision = i64::try_from(number).ok().filter(|&it| it > 0);
            let invalid = || format!("a revision is from 1 to {}", i64::MAX);
            return revision.map(Self::Revision).ok_or_else(invalid);
        }
        match (parse_time(text), values::duration(text)) {
            (Some(unix_ms), _) => Ok(Self::Time(unix_ms.max(0))),
            (_, Ok(age)) => Ok(Self::Ago(age.as_millis().try_into().unwrap_or(i64::MAX))),
            (None, Err(_)) => Err(
                "expected a revision, a duration such as 10m, or a time with \
                                   its zone such as 2026-01-31T14:05:00Z"
                    .to_owned(),
            ),
        }
    }

    pub(crate) fn time(self, now_ms: i64) -> Option<i64> {
        match self {
            Self::Revision(_) => None,
            Self::Time(unix_ms) => Some(unix_ms),
            Self::Ago(age) => Some(now_ms.saturating_sub(age).max(0)),
        }
    }
}

pub(crate) fn now_ms() -> i64 {
    let time = OffsetDateTime::now_utc();
    time.unix_timestamp() * 1000 + i64::from(time.millisecond())
}

/// RFC 3339 in UTC, always with three decimals so that columns line up.
pub(crate) fn format_time(unix_ms: i64) -> Option<String> {
    let second = OffsetDateTime::from_unix_timestamp(unix_ms.div_euclid(1000)).ok()?;
    let second = second.format(&Rfc3339).ok()?;
    let fraction = unix_ms.rem_euclid(1000);
    Some(format!("{}.{fraction:03}Z", second.trim_end_matches('Z')))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_point_is_a_revision_a_time_or_an_age() {
        let parse = |text| Point::parse(text).ok();
        assert_eq!(parse("10"), Some(Point::Revision(10)));
        assert_eq!(parse("10m"), Some(Point::Ago(600_000)));
        assert_eq!(parse("7d").and_then(|it| it.time(1000)), Some(0));
        let zoned = parse("1970-01-01T01:00:01.05+01:00");
        assert_eq!(zoned, Some(Point::Time(1050)));
        for invalid in ["", "0", "-3", "-3m", "yesterday", "2026-01-31T14:05:00"] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
        let formatted = format_time(1050);
        assert_eq!(formatted.as_deref(), Some("1970-01-01T00:00:01.050Z"));
    }
}
