//! Selects keys by a prefix and by glob patterns.

use std::ffi::OsString;

use clap::Args;
use quorate_client::v3::KeyRange;

use crate::error::{Error, Result};
use crate::output::{printable_bytes, warn_escaped};

#[derive(Args)]
pub(crate) struct KeyFilter {
    /// The keys that start with these bytes; "" for all keys
    prefix: OsString,
    /// Only the keys that match this pattern in full. `*` stands for any bytes but a slash, and
    /// `**` for any bytes (repeatable)
    #[arg(long = "match", value_name = "GLOB")]
    matches: Vec<OsString>,
    /// Leave out the keys that match this pattern (repeatable)
    #[arg(long, value_name = "GLOB")]
    exclude: Vec<OsString>,
}

impl KeyFilter {
    pub(crate) fn range(&self) -> KeyRange {
        KeyRange::prefix(self.prefix.as_encoded_bytes())
    }

    pub(crate) fn describe(&self) -> String {
        format!("\"{}\"", printable_bytes(self.prefix.as_encoded_bytes()))
    }

    /// Refuses a pattern that no key with the prefix can match. As `--exclude`, it would silently
    /// protect nothing.
    pub(crate) fn check(&self) -> Result<()> {
        let prefix = self.prefix.as_encoded_bytes();
        for pattern in self.matches.iter().chain(&self.exclude) {
            let pattern = pattern.as_encoded_bytes();
            if !states_after(pattern, prefix).contains(&true) {
                return Err(Error::new(format!(
                    "no key that starts with {} can match \"{}\"; a pattern covers the whole key, \
                     so begin it with the prefix or with **",
                    self.describe(),
                    printable_bytes(pattern)
                )));
            }
            if pattern.ends_with(b"/") || !pattern.contains(&b'*') && pattern.contains(&b'?') {
                let pattern = printable_bytes(pattern);
                warn_escaped([format!(
                    "\"{pattern}\" must match a whole key, and only * and ** are wildcards; end it \
                     with /** for the keys below a directory"
                )]);
            }
        }
        Ok(())
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        let matches = |pattern: &OsString| is_match(pattern.as_encoded_bytes(), key);
        key.starts_with(self.prefix.as_encoded_bytes())
            && (self.matches.is_empty() || self.matches.iter().any(matches))
            && !self.exclude.iter().any(matches)
    }
}

fn is_match(pattern: &[u8], key: &[u8]) -> bool {
    states_after(pattern, key)[pattern.len()]
}

/// Runs `pattern` on `text` as a nondeterministic automaton, because backtracking can take
/// exponential time. Element `i` of the result tells whether `pattern[i..]` can be what is left to
/// match after `text`, so the last element means a full match.
fn states_after(pattern: &[u8], text: &[u8]) -> Vec<bool> {
    // A star may match nothing, so the position after a reachable star is reachable too.
    let skip_stars = |states: &mut [bool]| {
        for (position, &byte) in pattern.iter().enumerate() {
            states[position + 1] |= states[position] && byte == b'*';
        }
    };
    let mut states = vec![false; pattern.len() + 1];
    states[0] = true;
    skip_stars(&mut states);
    for &byte in text {
        for position in (0..=pattern.len()).rev() {
            // A star consumes `byte` and stays at its position. A literal consumes it and advances.
            let stays = match pattern[position..] {
                [b'*', b'*', ..] => true,
                [b'*', ..] => byte != b'/',
                _ => false,
            };
            let arrives = position > 0 && byte != b'*' && pattern[position - 1] == byte;
            states[position] = states[position] && stays || arrives && states[position - 1];
        }
        skip_stars(&mut states);
    }
    states
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_double_star_crosses_slashes() {
        for (pattern, key, expected) in [
            ("/r/**/shop/*", "/r/pods/shop/a", true),
            ("/r/**/shop/*", "/r/services/specs/shop/a", true),
            ("/r/**/shop/*", "/r/pods/workshop/a", false),
            ("/r/**/shop/*", "/r/pods/other/shop", false),
            ("/r/**/shop/*", "/r/example.com/shop/other/a", false),
            ("/a*", "/a", true),
            ("/a*", "/a*b", true),
            ("/a*", "/a/b", false),
            ("/a", "/ab", false),
            ("**b", "/a/b", true),
            ("", "a", false),
        ] {
            let found = is_match(pattern.as_bytes(), key.as_bytes());
            assert_eq!(found, expected, "{pattern} {key}");
        }
        assert!(!is_match(&b"**a".repeat(50), &[b'a'; 49]));
    }
}
