//! Reads dates as users write them.

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

const WEEKDAYS: [&str; 7] = ["Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun"];
const MONTHS: [&str; 12] = [
    "Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec",
];

/// Reads a time with its zone as Unix milliseconds. Besides RFC 3339, it takes what `date`, Go,
/// git and systemd print, and `@` before Unix seconds. Of the names of zones it takes only UTC and
/// GMT, because others are ambiguous.
#[must_use]
pub fn parse_time(text: &str) -> Option<i64> {
    if let Some(unix) = text.trim().strip_prefix('@') {
        let (seconds, fraction) = unix.split_once('.').unwrap_or((unix, ""));
        let seconds: u32 = seconds.parse().ok()?;
        // Append the fraction, padded or cut to three digits.
        let millis = is_digits(fraction).then(|| format!("{seconds}{fraction:0<3.3}"))?;
        return millis.parse().ok();
    }
    // Go appends its monotonic clock as `m=+0.1`.
    let words: Vec<_> = (text.split_whitespace())
        .map(|word| word.trim_end_matches(','))
        .filter(|word| !WEEKDAYS.contains(word) && !word.starts_with("m="))
        .collect();
    let time = match words[..] {
        _ if words.iter().any(|word| MONTHS.contains(word)) => with_month_name(&words)?,
        // Go repeats the offset as a name.
        [day, clock, zone, _] if zone.starts_with(['+', '-']) => {
            iso_8601(&[day, clock, zone].join(" "))?
        }
        _ => iso_8601(&words.join(" "))?,
    };
    Some(time.unix_timestamp() * 1000 + i64::from(time.millisecond()))
}

/// Reads a date such as `Fri Jan 2 00:01:00 UTC 1970`. The order of the words depends on the
/// program and the locale, so each is found by its form.
fn with_month_name(words: &[&str]) -> Option<OffsetDateTime> {
    let mut words = words.to_vec();
    let mut take = |accepts: fn(&str) -> bool| {
        let position = words.iter().position(|word| accepts(word))?;
        Some(words.remove(position))
    };
    let month = take(|word| MONTHS.contains(&word))?;
    let month = MONTHS.iter().position(|&name| name == month)? + 1;
    let year = take(|word| word.len() == 4 && is_digits(word))?;
    let day = take(is_digits)?;
    let clock = take(|word| word.contains(':') && !word.starts_with(['+', '-']))?;
    let (hour, minutes) = clock.split_once(':')?;
    let half = take(|word| matches!(word, "AM" | "PM"));
    let hour = match (hour.parse::<u8>().ok()?, half) {
        (hour, None) => hour,
        (hour @ 1..=12, Some("AM")) => hour % 12,
        (hour @ 1..=12, Some(_)) => hour % 12 + 12,
        (_, Some(_)) => return None,
    };
    let zone = words.join(" ");
    iso_8601(&format!(
        "{year}-{month:02}-{day:0>2}T{hour:02}:{minutes} {zone}"
    ))
}

fn is_digits(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit())
}

fn iso_8601(text: &str) -> Option<OffsetDateTime> {
    let (day, rest) = text.split_once(['T', 't', ' '])?;
    let is_clock = |c: char| c.is_ascii_digit() || ":.,".contains(c);
    let (clock, zone) = rest.split_at(rest.find(|c| !is_clock(c))?);
    let seconds = if clock.len() == "HH:MM".len() {
        ":00"
    } else {
        ""
    };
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
            "Fri Jan  2 12:01:00 AM UTC 1970",
            "Thu 01 Jan 1970 07:01:00 PM -05",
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
            "Fri Jan  2 00:01:00 CST 1970",
            "Fri Jan  2 00:01:00 1970",
            "Fri Jan  2 13:01:00 PM UTC 1970",
            "86460",
            "@",
            "@1.5s",
            "1970-02-30T00:01:00Z",
            "1970-01-02T00:01:00+1",
            "1970-01-02T00:01:00+\u{e9}\u{e9}",
        ] {
            assert_eq!(parse_time(text), None, "{text}");
        }
    }
}
