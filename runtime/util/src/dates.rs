//! Reads times as users write them, and writes them in RFC 3339.

use std::io::Write as _;
use std::time::Duration;

use time::format_description::BorrowedFormatItem;
use time::format_description::well_known::Rfc3339;
use time::macros::format_description;
use time::parsing::Parsed;
use time::{OffsetDateTime, UtcDateTime};

/// A part of a time, in upper case. White space may follow it.
type Part = &'static [BorrowedFormatItem<'static>];

const WEEKDAY: Part = format_description!(
    version = 2,
    "[optional [[weekday repr:short case_sensitive:false][optional [,]]]]"
);
const DATE: Part = format_description!(version = 2, "[year]-[month]-[day][optional [T]]");
const YEAR: Part = format_description!("[year]");
const MONTH: Part = format_description!("[month repr:short case_sensitive:false]");
const DAY: Part = format_description!(version = 2, "[day padding:none][optional [,]]");
const CLOCK: Part = format_description!(
    version = 2,
    "[first \
       [[hour repr:12 padding:none]:[minute][optional [:[second]]] [period]] \
       [[hour padding:none]:[minute][optional [:[second][optional [[first [.][,]][subsecond]]]]]]]"
);
/// Other names of zones are ambiguous: CST is in America, China and Cuba.
const ZONE: Part = format_description!(
    version = 2,
    "[first [Z] [UTC] [GMT] \
       [[offset_hour sign:mandatory][optional [[optional [:]][offset_minute]]]]]"
);
/// Go repeats the offset as a name, and may append its monotonic clock.
const GO_ZONE: Part =
    format_description!("[offset_hour sign:mandatory][offset_minute] [end trailing_input:discard]");
const UNIX: Part = format_description!(version = 2, "@[unix_timestamp][optional [.[subsecond]]]");

const FORMATS: [&[Part]; 8] = [
    // RFC 3339, ISO 8601 and systemd.
    &[WEEKDAY, DATE, CLOCK, ZONE],
    // `date`, in several locales. The last is also RFC 2822.
    &[WEEKDAY, MONTH, DAY, CLOCK, ZONE, YEAR],
    &[WEEKDAY, DAY, MONTH, CLOCK, ZONE, YEAR],
    &[WEEKDAY, MONTH, DAY, YEAR, CLOCK, ZONE],
    &[WEEKDAY, DAY, MONTH, YEAR, CLOCK, ZONE],
    // git.
    &[WEEKDAY, MONTH, DAY, CLOCK, YEAR, ZONE],
    &[DATE, CLOCK, GO_ZONE],
    &[UNIX],
];

/// Reads a time with its zone as Unix milliseconds. Besides RFC 3339, it takes what `date`, Go,
/// git and systemd print, and `@` before Unix seconds.
#[must_use]
pub fn parse_time(text: &str) -> Option<i64> {
    let text = text.trim().to_ascii_uppercase();
    // A user may mean `@-60` as a minute ago.
    if text.starts_with("@-") {
        return None;
    }
    let time = FORMATS.iter().find_map(|format| parse_as(&text, format))?;
    Some(time.unix_timestamp() * 1000 + i64::from(time.millisecond()))
}

/// Appends a time in UTC, with up to nine fractional digits and no trailing zeros.
pub fn write_rfc3339(out: &mut Vec<u8>, since_epoch: Duration) {
    let time = since_epoch.try_into().ok();
    let time = time.and_then(|it| UtcDateTime::UNIX_EPOCH.checked_add(it));
    // RFC 3339 ends with the year 9999.
    if time.is_none_or(|it| it.format_into(out, &Rfc3339).is_err()) {
        let _ = write!(out, "{} ms after 1970", since_epoch.as_millis());
    }
}

/// The text that [`write_rfc3339`] appends.
#[must_use]
pub fn rfc3339(since_epoch: Duration) -> String {
    let mut text = Vec::new();
    write_rfc3339(&mut text, since_epoch);
    String::from_utf8_lossy(&text).into_owned()
}

fn parse_as(text: &str, format: &[Part]) -> Option<OffsetDateTime> {
    // This is the offset of the zones that have a name.
    let mut parsed = Parsed::new().with_offset_hour(0)?;
    let mut rest = text.as_bytes();
    for part in format {
        rest = parsed.parse_items(rest, part).ok()?.trim_ascii_start();
    }
    let time = OffsetDateTime::try_from(parsed).ok()?;
    // The library allows offsets up to 25 hours.
    (rest.is_empty() && time.offset().whole_hours().abs() < 24).then_some(time)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_read_as_people_write_it_but_needs_a_zone() {
        for text in [
            "1970-01-02T00:01:00Z",
            "1970-01-02t00:01:00.000z",
            "1970-01-02T00:01Z",
            " 1970-01-02 00:01:00 UTC\n",
            "1970-01-02T00:01:00UTC",
            "1970-01-02T00:01:00+0000",
            "1970-01-02T05:31:00,000000000+05:30",
            "1970-01-01 19:01:00-05",
            "1970-01-02 01:01:00 +0100 CET",
            "Fri Jan  2 00:01:00 UTC 1970",
            "Fri, 02 Jan 1970 01:01:00 +0100",
            "Fri, 02 Jan 1970 00:01:00 GMT",
            "Fri Jan  2 12:01:00 AM UTC 1970",
            "Thu 01 Jan 1970 07:01:00 PM -05",
            "Fri  2 Jan 00:01:00 UTC 1970",
            "Fri 2 Jan 1970 00:01:00 UTC",
            "Jan 2, 1970 12:01 AM UTC",
            "1970-01-01T23:31:00-00:30",
            "1970-01-02T01:01+0100",
            "Fri Jan 2 05:31:00 1970 +0530",
            "Fri 1970-01-02 00:01:00 UTC",
            "1970-01-02 00:01:00 +0000 UTC m=+0.25",
            "@86460",
            "@86460.000900",
        ] {
            assert_eq!(parse_time(text), Some(86_460_000), "{text}");
        }
        for text in [
            "",
            "1970-01-02",
            "1970-01-02T00:01:00",
            "1970-01-02 00:01:00 CST",
            "1970-01-03T00:01:00+25:00",
            "Fri Jan  2 00:01:00 CST 1970",
            "Fri Jan  2 00:01:00 1970",
            "Fri Jan  2 13:01:00 PM UTC 1970",
            "86460",
            "@",
            "@-60",
            "@1772374800000",
            "01/02/1970 00:01:00 UTC",
            "1970-01-02 00:01:00 UTC+1",
            "1970-01-02 00:01:00 GMT +0100",
            "@1.5s",
            "1970-02-30T00:01:00Z",
            "1970-01-02T00:01:00+1",
            "1970-01-02T00:01:00+\u{e9}\u{e9}",
        ] {
            assert_eq!(parse_time(text), None, "{text}");
        }
    }

    #[test]
    fn a_fraction_is_cut_to_milliseconds() {
        for text in ["@1.0509", "1970-01-01T01:00:01.0509+01:00"] {
            assert_eq!(parse_time(text), Some(1050), "{text}");
        }
    }

    #[test]
    fn a_time_is_written_with_a_trimmed_fraction() {
        for (seconds, nanos, expected) in [
            (0, 0, "1970-01-01T00:00:00Z"),
            (951_782_399, 500_000_000, "2000-02-28T23:59:59.5Z"),
            (951_825_600, 1, "2000-02-29T12:00:00.000000001Z"),
            (1_709_164_800, 120_000_000, "2024-02-29T00:00:00.12Z"),
            (4_107_542_400, 0, "2100-03-01T00:00:00Z"),
            (
                18_446_744_073,
                709_551_615,
                "2554-07-21T23:34:33.709551615Z",
            ),
            (253_402_300_800, 0, "253402300800000 ms after 1970"),
            (u64::MAX, 0, "18446744073709551615000 ms after 1970"),
        ] {
            assert_eq!(rfc3339(Duration::new(seconds, nanos)), expected);
        }
    }
}
