//! Reads dates as users write them.

use time::OffsetDateTime;
use time::format_description::well_known::{Rfc2822, Rfc3339};

/// Reads a time with its zone as Unix milliseconds. Besides RFC 3339, it takes what `date` and Go
/// print. Of the names of zones it takes only UTC and GMT, because others are ambiguous.
#[must_use]
pub fn parse_time(text: &str) -> Option<i64> {
    let words: Vec<_> = text.split_whitespace().collect();
    let rfc_2822 = |weekday: &str, day: &str, month: &str, year: &str, clock: &str, zone: &str| {
        let (weekday, zone) = (
            weekday.trim_end_matches(','),
            offset(zone)?.replace(':', ""),
        );
        let text = format!("{weekday}, {day:0>2} {month} {year} {clock} {zone}");
        OffsetDateTime::parse(&text, &Rfc2822).ok()
    };
    let time = match words[..] {
        [weekday, day, month, year, clock, zone] if weekday.ends_with(',') => {
            rfc_2822(weekday, day, month, year, clock, zone)?
        }
        [weekday, month, day, clock, zone, year] => {
            rfc_2822(weekday, day, month, year, clock, zone)?
        }
        // Go repeats the offset as a name.
        [day, clock, zone, _] if zone.starts_with(['+', '-']) => {
            iso_8601(&[day, clock, zone].join(" "))?
        }
        _ => iso_8601(&words.join(" "))?,
    };
    Some(time.unix_timestamp() * 1000 + i64::from(time.millisecond()))
}

fn iso_8601(text: &str) -> Option<OffsetDateTime> {
    let (day, rest) = text.split_once(['T', 't', ' '])?;
    let is_clock = |c: char| c.is_ascii_digit() || ":.,".contains(c);
    let (clock, zone) = rest.split_at(rest.find(|c| !is_clock(c))?);
    let seconds = if clock.len() == 5 { ":00" } else { "" };
    let (clock, zone) = (clock.replace(',', "."), offset(zone.trim_start())?);
    OffsetDateTime::parse(&format!("{day}T{clock}{seconds}{zone}"), &Rfc3339).ok()
}

/// A zone as `+HH:MM`.
fn offset(zone: &str) -> Option<String> {
    if ["Z", "UTC", "GMT"].contains(&zone.to_ascii_uppercase().as_str()) {
        return Some("+00:00".to_owned());
    }
    let (hours, minutes) = zone.split_at_checked(3)?;
    let minutes = match minutes {
        "" => "00",
        _ => minutes.strip_prefix(':').unwrap_or(minutes),
    };
    let is_offset = hours.starts_with(['+', '-']);
    is_offset.then(|| format!("{hours}:{minutes}"))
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
        ] {
            assert_eq!(parse_time(text), Some(86_460_000), "{text}");
        }
        for text in [
            "",
            "1970-01-02",
            "1970-01-02T00:01:00",
            "1970-01-02 00:01:00 CST",
            "Fri Jan  2 00:01:00 CST 1970",
            "1970-02-30T00:01:00Z",
            "1970-01-02T00:01:00+1",
            "1970-01-02T00:01:00+\u{e9}\u{e9}",
        ] {
            assert_eq!(parse_time(text), None, "{text}");
        }
    }
}
