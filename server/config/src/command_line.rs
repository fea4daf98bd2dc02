//! Parses the command line as Go does: one dash or two, `--flag=value` or `--flag value`. A boolean
//! flag takes a value only after `=`.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;

use super::flags::{Layer, Setting};
use super::{UsageError, hints, table, values};

/// Unicode dashes that word processors and web pages substitute for hyphens.
const LONG_DASHES: [char; 4] = ['\u{2010}', '\u{2013}', '\u{2014}', '\u{2212}'];

/// Returns each setting, or the error in its place.
pub(super) fn read(args: impl IntoIterator<Item = OsString>) -> Vec<Result<Setting, UsageError>> {
    let mut given: Vec<Result<Setting, UsageError>> = Vec::new();
    let mut args = args.into_iter().peekable();
    while let Some(arg) = args.next() {
        // A quoted empty variable leaves an empty argument, and `--` ends the flags in Go.
        if arg.is_empty() || arg == "--" && args.peek().is_none() {
            continue;
        }
        let Some((name, value)) = split(&arg) else {
            // After an error, this is probably the value of a mistyped flag.
            if let Ok(previous) = given.last().map(Result::as_ref).transpose() {
                let error = unexpected_argument(&arg.to_string_lossy(), previous);
                given.push(Err(error));
            }
            continue;
        };
        let Some(flag) = table::find(&name) else {
            given.push(Err(unknown_flag(&arg.to_string_lossy(), &name)));
            continue;
        };
        let value = match value {
            Some(value) => Ok(value.to_owned()),
            None if flag.is_switch() => Ok(OsString::from("true")),
            None => args
                .next_if(|next| split(next).is_none_or(|(name, _)| table::find(&name).is_none()))
                .ok_or_else(|| UsageError::new(format!("--{name} needs a value"))),
        };
        given.push(value.map(|value| Setting {
            flag,
            value,
            layer: Layer::CommandLine,
            origin: String::new(),
        }));
    }
    given
}

/// The arguments as text, without the values of flags that hold a secret.
pub fn mask_secrets(args: impl IntoIterator<Item = OsString>) -> Vec<String> {
    let mut masked = Vec::new();
    let mut args = args.into_iter();
    while let Some(arg) = args.next() {
        let text = arg.to_string_lossy().into_owned();
        let flag = split(&arg).and_then(|(name, _)| table::find(&name));
        if !flag.is_some_and(table::Flag::is_secret) {
            masked.push(text);
        } else if let Some((name, _)) = text.split_once('=') {
            masked.push(format!("{name}=***"));
        } else {
            masked.push(text);
            masked.extend(args.next().map(|_| "***".to_owned()));
        }
    }
    masked
}

fn split(arg: &OsStr) -> Option<(String, Option<&OsStr>)> {
    let bytes = arg.as_bytes().strip_prefix(b"-")?;
    let bytes = bytes.strip_prefix(b"-").unwrap_or(bytes);
    let end = bytes.iter().position(|&byte| byte == b'=');
    let (name, value) = match end {
        Some(end) => (&bytes[..end], Some(OsStr::from_bytes(&bytes[end + 1..]))),
        None => (bytes, None),
    };
    Some((String::from_utf8_lossy(name).into_owned(), value))
}

fn unknown_flag(arg: &str, name: &str) -> UsageError {
    if name.contains(char::is_whitespace) {
        return UsageError::new(format!(
            "{arg:?} was passed as one argument; in a systemd unit, write $FLAGS instead of \
             ${{FLAGS}} or \"$FLAGS\""
        ));
    }
    UsageError::new(match hints::near(name) {
        Some(flag) => format!("unknown flag --{name}: did you mean --{}?", flag.name),
        None => format!("unknown flag --{name}: see quorate --help"),
    })
}

fn unexpected_argument(arg: &str, previous: Option<&Setting>) -> UsageError {
    let name = arg.split('=').next().unwrap_or_default();
    if let Some(flag) = arg.strip_prefix(LONG_DASHES) {
        let flag = flag.trim_start_matches(LONG_DASHES).trim_start_matches('-');
        return UsageError::new(format!(
            "{arg:?} begins with a typographic dash; type --{flag}"
        ));
    }
    if arg.trim().is_empty() {
        return UsageError::new(
            "an argument is only whitespace; remove any space after a line-continuation \\",
        );
    }
    if name == "gateway" {
        return UsageError::new(
            "\"gateway\" must come first: quorate gateway start --endpoints=...",
        );
    }
    if name == "grpc-proxy" {
        return UsageError::new("\"grpc-proxy\" is not supported; use quorate gateway");
    }
    if let Some(Setting { flag, value, .. }) = previous {
        if flag.is_switch() && values::boolean(arg).is_ok() {
            return UsageError::new(format!(
                "unexpected argument {arg:?}: a boolean flag takes its value after \"=\", as in \
                 --{}={arg}",
                flag.name
            ));
        }
        if value.as_bytes().ends_with(b",") || arg.starts_with(',') {
            return UsageError::new(format!(
                "unexpected argument {arg:?}: remove the space from the value of --{}",
                flag.name
            ));
        }
    }
    UsageError::new(match table::find(name) {
        Some(_) => format!("unexpected argument {arg:?}: did you mean --{arg}?"),
        None => format!("unexpected argument {arg:?}: see quorate --help"),
    })
}
