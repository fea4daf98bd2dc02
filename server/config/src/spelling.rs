//! Rewrites the spellings that etcd's Go parsers accept into those that quorate's parsers read.

use super::flags::Setting;
use super::table::{self, State};
use super::values;
use super::warnings::Warnings;

pub(super) fn normalize(mut setting: Setting, warnings: &mut Warnings) -> Setting {
    let flag = table::find(setting.flag.current_name()).unwrap_or(setting.flag);
    let Some(text) = setting.value.to_str().filter(|text| !text.is_empty()) else {
        return setting;
    };
    let normalized = match (flag.name, flag.takes, &*text.to_ascii_lowercase()) {
        ("log-level", _, "dpanic") => Some("panic".to_owned()),
        ("log-level", _, "warning") => Some("warn".to_owned()),
        ("log-level", _, word) | ("metrics", _, word @ ("basic" | "extensive")) => {
            Some(word.to_owned())
        }
        ("metrics", ..) => {
            warnings.push(format!("--metrics={text:?} means basic, as in etcd"));
            Some("basic".to_owned())
        }
        (_, "MS" | "BYTES" | "COUNT" | "SECONDS", lowercase) => integer(lowercase),
        (_, "TIME" | "AMOUNT", _) if flag.state != State::Own => signed_duration(text),
        _ => None,
    };
    if let Some(normalized) = normalized {
        setting.value = normalized.into();
    }
    setting
}

/// A Go integer literal such as `+8`, `0x400` or `1_000`, in decimal. Unlike in Go, a leading zero
/// does not mean octal, because releases have read it as decimal.
fn integer(text: &str) -> Option<String> {
    let sign = if text.starts_with('-') { "-" } else { "" };
    let digits = text.strip_prefix(['+', '-']).unwrap_or(text);
    let (radix, digits) = match digits.split_at_checked(2) {
        Some(("0x", rest)) => (16, rest),
        Some(("0o", rest)) => (8, rest),
        Some(("0b", rest)) => (2, rest),
        _ => (10, digits),
    };
    let number = u64::from_str_radix(&digits.replace('_', ""), radix).ok()?;
    Some(format!("{}{number}", if number == 0 { "" } else { sign }))
}

/// A Go duration with a sign. etcd's flags treat a negative one like zero.
fn signed_duration(text: &str) -> Option<String> {
    let magnitude = text.strip_prefix(['+', '-'])?;
    values::duration(magnitude).ok()?;
    let is_negative = text.starts_with('-');
    Some(if is_negative { "0" } else { magnitude }.to_owned())
}
