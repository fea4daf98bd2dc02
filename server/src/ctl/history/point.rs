//! A point in history as the user names it: a revision, a time, or a duration before now.

use quorate::client::parse_duration;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Point {
    Revision(i64),
    /// Unix time in milliseconds.
    Time(i64),
}

impl Point {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        Self::parse_at(text, now_ms())
    }

    fn parse_at(text: &str, now_ms: i64) -> Result<Self, String> {
        if let Ok(revision) = text.parse::<i64>() {
            let point = (revision > 0).then_some(Self::Revision(revision));
            return point.ok_or_else(|| "revisions start at 1".to_owned());
        }
        let unix_ms = match (OffsetDateTime::parse(text, &Rfc3339), parse_duration(text)) {
            (Ok(time), _) => milliseconds(time),
            (_, Ok(age)) => now_ms.saturating_sub(age.as_millis().try_into().unwrap_or(i64::MAX)),
            (Err(_), Err(_)) => {
                return Err(
                    "expected a revision, a duration such as 10m, or a time with its \
                            zone such as 2026-01-31T14:05:00Z"
                        .to_owned(),
                );
            }
        };
        Ok(Self::Time(unix_ms.max(0)))
    }
}

pub(crate) fn now_ms() -> i64 {
    milliseconds(OffsetDateTime::now_utc())
}

fn milliseconds(time: OffsetDateTime) -> i64 {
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
        let parse = |text| Point::parse_at(text, 1_000_000).ok();
        assert_eq!(parse("10"), Some(Point::Revision(10)));
        assert_eq!(parse("10m"), Some(Point::Time(400_000)));
        assert_eq!(parse("1000h"), Some(Point::Time(0)));
        let zoned = parse("1970-01-01T01:00:01.05+01:00");
        assert_eq!(zoned, Some(Point::Time(1050)));
        for invalid in ["", "0", "-3", "-3m", "yesterday", "2026-01-31T14:05:00"] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
        let formatted = format_time(1050);
        assert_eq!(formatted.as_deref(), Some("1970-01-01T00:00:01.050Z"));
    }
}
