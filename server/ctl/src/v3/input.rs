//! Parses numbers, ranges and the lines that `txn` and `watch -i` read.

use std::ffi::{OsStr, OsString};
use std::io::{self, BufRead as _, Read as _, StdinLock, Take};
use std::num::{IntErrorKind, ParseIntError};
use std::os::unix::ffi::OsStringExt as _;

use clap::{Args, Parser};
use quorate_client::v3::KeyRange;

use super::print::go;
use crate::error::{Error, Result};
use crate::{go_flags, input};

/// Parses a signed number. The error is worded as in etcdctl.
pub(super) fn integer(text: &str, radix: u32) -> std::result::Result<i64, String> {
    i64::from_str_radix(text, radix).map_err(|error| number_error("ParseInt", text, &error))
}

pub(super) fn number_error(function: &str, text: &str, error: &ParseIntError) -> String {
    let overflows = [IntErrorKind::PosOverflow, IntErrorKind::NegOverflow];
    let reason = match overflows.contains(error.kind()) {
        true => "value out of range",
        false => "invalid syntax",
    };
    let text = go::quote(text.as_bytes());
    format!("strconv.{function}: parsing {text}: {reason}")
}

/// The arguments that select keys.
#[derive(Args)]
pub(super) struct Keys {
    /// The key, or the first key of the range
    pub(super) key: OsString,
    /// The end of the range, which is not part of it
    pub(super) range_end: Option<OsString>,
    /// Select the keys that start with KEY
    #[arg(long)]
    pub(super) prefix: bool,
    /// Select KEY and all greater keys
    #[arg(long)]
    from_key: bool,
}

impl Keys {
    pub(super) fn range(&self) -> Result<KeyRange> {
        let key = self.key.as_encoded_bytes();
        let end = self.range_end.as_deref().map(OsStr::as_encoded_bytes);
        match (self.prefix, self.from_key, end) {
            (false, false, end) => Ok(KeyRange::new(key, end.unwrap_or_default())),
            (true, false, None) => Ok(KeyRange::prefix(key)),
            (false, true, None) => Ok(KeyRange::starting_at(key)),
            (true, true, _) => Err(Error::bad_arguments(
                "`--prefix` and `--from-key` cannot be set at the same time, choose one",
            )),
            (.., Some(_)) => Err(Error::bad_arguments(
                "too many arguments, only accept one argument when `--prefix` or `--from-key` is \
                 set",
            )),
        }
    }
}

/// Standard input, limited to the text of one request.
pub(super) struct RequestText {
    input: Take<StdinLock<'static>>,
    bytes_max: u64,
}

impl RequestText {
    pub(super) fn new(request_bytes_max: u64) -> Self {
        // A quoted byte can take four characters, as in `\xff`.
        let bytes_max = request_bytes_max.saturating_mul(4);
        let input = io::stdin().lock().take(bytes_max);
        Self { input, bytes_max }
    }

    /// Appends a line to `text`. Returns false at the end of the input, also in the middle of a
    /// line, which may have been cut off and is left out.
    pub(super) fn read_line(&mut self, text: &mut Vec<u8>) -> Result<bool> {
        let start = text.len();
        if self.input.read_until(b'\n', text)? > 0 && text.last() == Some(&b'\n') {
            return Ok(true);
        }
        text.truncate(start);
        match self.input.limit() {
            0 => Err(input::too_large(self.bytes_max)),
            _ => Ok(false),
        }
    }
}

/// Parses a line as a command. Words may be Go string literals, or in single quotes.
pub(super) fn parse_line<T: Parser>(line: &[u8]) -> std::result::Result<T, String> {
    let words = split(line).ok_or("a quoted word is malformed")?;
    let words = std::iter::once(OsString::new()).chain(words);
    T::try_parse_from(go_flags::normalize(&T::command(), words)).map_err(|error| {
        let text = error.to_string();
        let summary = text.split("\n\n").next().unwrap_or_default();
        let words: Vec<_> = summary
            .trim_start_matches("error:")
            .split_whitespace()
            .collect();
        words.join(" ")
    })
}

fn split(mut line: &[u8]) -> Option<Vec<OsString>> {
    let mut words = Vec::new();
    loop {
        line = line.trim_ascii_start();
        let (word, rest) = match line {
            [] => return Some(words),
            [b'"', ..] => go::unquote(line)?,
            [b'\'', quoted @ ..] => {
                let end = quoted.iter().position(|&byte| byte == b'\'')?;
                (quoted[..end].to_vec(), &quoted[end + 1..])
            }
            _ => {
                let end = line.iter().position(u8::is_ascii_whitespace);
                let (word, rest) = line.split_at(end.unwrap_or(line.len()));
                (word.to_vec(), rest)
            }
        };
        words.push(OsString::from_vec(word));
        line = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_may_be_quoted() {
        let words = split(br#" put "a\tb" 'c \d' {"e":1} """#).expect("valid");
        assert_eq!(words, ["put", "a\tb", r"c \d", r#"{"e":1}"#, ""]);
        assert_eq!(split(b"put 'a"), None);
    }
}
