//! Formats the durations in findings, rounded down to one unit.

use quorate_util::text::counted;

pub(super) fn duration(seconds: u64) -> String {
    match seconds {
        ..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        _ => format!("{} h", seconds / 3600),
    }
}

pub(super) fn time_left(seconds: u64) -> String {
    match seconds / (24 * 3600) {
        0 => duration(seconds),
        days => counted(days, "day"),
    }
}
