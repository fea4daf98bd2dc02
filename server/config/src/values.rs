//! Parses the values of flags.

use std::time::Duration;

pub(super) use quorate_util::values::{boolean, bytes, duration};

/// A quota in bytes. As in etcd, a negative number disables it. Zero stands for the default.
pub(super) fn quota(text: &str) -> Result<Option<u64>, String> {
    if text.parse::<i64>().is_ok_and(i64::is_negative) {
        return Ok(None);
    }
    bytes(text).map(Some)
}

/// The items of a comma-separated list, without spaces and empty ones.
pub(super) fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|it| !it.is_empty())
}

pub(super) fn cluster_id(text: &str) -> Result<u64, String> {
    u64::from_str_radix(text, 16)
        .map_err(|_| "expected up to 16 hexadecimal digits, as `quoratectl doctor` prints".into())
}

pub(super) fn count(text: &str) -> Result<u64, String> {
    text.parse().map_err(|_| "expected a number".to_owned())
}

/// Parses a bare integer as milliseconds, as etcd does, or else a Go duration.
pub(super) fn millis(text: &str) -> Result<Duration, String> {
    match text.parse::<u64>() {
        Ok(millis) => Ok(Duration::from_millis(millis)),
        Err(_) => duration(text).map_err(|_| "expected a number of milliseconds".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bare_number_is_milliseconds() {
        assert_eq!(millis("100"), Ok(Duration::from_millis(100)));
        assert_eq!(millis("1s"), Ok(Duration::from_secs(1)));
    }
}
