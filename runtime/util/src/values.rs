//! Parses booleans, durations and sizes in Go's notation.

use std::time::Duration;

/// Parses a boolean as Go does.
///
/// # Errors
///
/// The text is not one of Go's spellings.
pub fn boolean(text: &str) -> Result<bool, String> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err("expected true or false".to_owned()),
    }
}

/// Parses a Go duration such as `72h`, `1h30m`, `1.5s` or `100ms`, which may also have days
/// (`7d`), weeks (`2w`), and units as words (`1 hour 30 min`). A bare integer is seconds.
///
/// # Errors
///
/// The text is not a valid duration.
pub fn duration(text: &str) -> Result<Duration, String> {
    let wrong = || "expected a length of time like 7d, 72h, 90s or 100ms".to_owned();
    if let Ok(seconds) = text.parse::<u64>() {
        return Ok(Duration::from_secs(seconds));
    }
    // A padded bare integer stays invalid: some callers read integers in another unit first.
    let text = text.trim();
    let mut total = 0.0_f64;
    let mut rest = text;
    while !rest.is_empty() {
        let digits = rest.find(|c: char| c != '.' && !c.is_ascii_digit());
        let (number, after) = rest.split_at(digits.ok_or_else(wrong)?);
        let unit = after.find(|c: char| c == '.' || c.is_ascii_digit());
        let (unit, after) = after.split_at(unit.unwrap_or(after.len()));
        let scale = match unit.trim() {
            "w" | "week" | "weeks" => 604_800.0,
            "d" | "day" | "days" => 86_400.0,
            "h" | "hour" | "hours" => 3600.0,
            "m" | "min" | "minute" | "minutes" => 60.0,
            "s" | "sec" | "second" | "seconds" => 1.0,
            "ms" => 1e-3,
            "us" | "\u{b5}s" | "\u{3bc}s" => 1e-6,
            "ns" => 1e-9,
            _ => return Err(wrong()),
        };
        total += number.parse::<f64>().map_err(|_| wrong())? * scale;
        rest = after;
    }
    match Duration::try_from_secs_f64(total) {
        Ok(duration) if !text.is_empty() => Ok(duration),
        _ => Err(wrong()),
    }
}

/// Parses a size in bytes, with an optional decimal (`MB`) or binary (`MiB`, `Mi`, `M`) unit in
/// any case. A number with a unit may have a fraction, and the size is then rounded down.
///
/// # Errors
///
/// The text is malformed, or the size overflows.
pub fn bytes(text: &str) -> Result<u64, String> {
    let wrong = || "expected a number of bytes like 1572864, 512MiB or 1GB".to_owned();
    let text = text.trim();
    let unit = text.find(|c: char| c != '.' && !c.is_ascii_digit());
    let (number, unit) = text.split_at(unit.unwrap_or(text.len()));
    let scale: u128 = match unit.trim_start().to_ascii_lowercase().as_str() {
        "" | "b" if !number.contains('.') => 1,
        "k" | "ki" | "kib" => 1 << 10,
        "m" | "mi" | "mib" => 1 << 20,
        "g" | "gi" | "gib" => 1 << 30,
        "t" | "ti" | "tib" => 1 << 40,
        "kb" => 1000,
        "mb" => 1_000_000,
        "gb" => 1_000_000_000,
        "tb" => 1_000_000_000_000,
        _ => return Err(wrong()),
    };
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let size = || {
        let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
        let divisor = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
        u64::try_from(digits.checked_mul(scale)? / divisor).ok()
    };
    size().ok_or_else(wrong)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_use_go_syntax() {
        let good = [
            ("72h", 259_200_000),
            ("1w1d12h", 734_400_000),
            ("1h30m", 5_400_000),
            (" 1 hour 30min\n", 5_400_000),
            ("1.5s", 1500),
            ("100ms", 100),
            ("90", 90_000),
            ("0", 0),
        ];
        for (text, millis) in good {
            assert_eq!(duration(text), Ok(Duration::from_millis(millis)), "{text}");
        }
        for text in [
            "", "h", "1", "1x", "-1s", "1h-", "1..2s", "1 5s", " 5", "1M",
        ] {
            assert_eq!(duration(text).is_err(), text != "1", "{text}");
        }
    }

    #[test]
    fn bytes_have_units() {
        assert_eq!(bytes("1572864"), Ok(1_572_864));
        assert_eq!(bytes("512MiB"), Ok(512 << 20));
        assert_eq!(bytes("4Gi"), Ok(4 << 30));
        assert_eq!(bytes("1 GB"), Ok(1_000_000_000));
        assert_eq!(bytes("1.5Gi"), Ok(3 << 29));
        assert_eq!(bytes(" 512m\n"), Ok(512 << 20));
        assert_eq!(bytes("0.25gb"), Ok(250_000_000));
        for text in [
            "",
            "MiB",
            "1.5",
            "1.2.3M",
            ".M",
            "-1",
            "1XB",
            "18446744073709551615K",
        ] {
            assert!(bytes(text).is_err(), "{text}");
        }
    }
}
