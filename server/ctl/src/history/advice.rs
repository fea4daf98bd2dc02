//! Builds a command line that works, for the error of one whose time precedes the history.

use std::env;

use quorate_util::text::shell_word;

use super::filter::KeyFilter;
use super::pages::{Next, Pages};
use crate::client::Client;
use crate::output::printable;

/// Limits the search for the last change.
const PAGES_MAX: usize = 16;

/// The command that undoes the last change to `keys`, up to the revision `until`. The oldest point
/// would be closer to the time that was asked for, but in a new cluster it has no keys, so an undo
/// to it deletes all.
pub(crate) async fn undo_last_change(
    client: &Client,
    keys: &KeyFilter,
    until: Option<i64>,
) -> Option<String> {
    let (mut pages, mut last) = (Pages::new(client, keys.range(), None), None);
    pages.has_values = false;
    for _ in 0..PAGES_MAX {
        match pages.next().await.ok()? {
            Next::Changes(changes) => {
                let mut matching = changes.iter().filter(|it| keys.contains(&it.kv.key));
                let found = matching.rfind(|it| until.is_none_or(|end| it.revision <= end));
                last = found.map(|it| it.revision - 1).or(last);
            }
            Next::Gap(_) => last = None,
            Next::End => {
                let until = until.map(|it| format!(" --until {it}")).unwrap_or_default();
                return Some(command_line(&format!("--to {}{until}", last?.max(1))));
            }
        }
    }
    None
}

/// The running command, with `points` in place of its `--to`. It lacks its own `--until`, and
/// prompts for the password instead of showing it.
pub(super) fn command_line(points: &str) -> String {
    let (mut arguments, mut words) = (env::args_os(), Vec::new());
    let without_password = |text: &str| quote(text.split(':').next().unwrap_or(text).as_bytes());
    while let Some(argument) = arguments.next() {
        let text = argument.to_string_lossy();
        let has_value = text.contains('=');
        let name = text.strip_prefix('-').map(|it| it.trim_start_matches('-'));
        match name.and_then(|it| it.split('=').next()).unwrap_or_default() {
            name @ ("to" | "until" | "password") => {
                if !has_value {
                    arguments.next();
                }
                words.extend((name == "to").then(|| points.to_owned()));
            }
            "u" | "yu" | "user" | "username" if !has_value => {
                let user = arguments.next().unwrap_or_default();
                words.extend([text.into_owned(), without_password(&user.to_string_lossy())]);
            }
            // The value is attached, as in `--user=a:b` and `-ua:b`.
            name if name.starts_with('u') || name.starts_with("yu") => {
                words.push(without_password(&text));
            }
            _ => words.push(quote(argument.as_encoded_bytes())),
        }
    }
    words.join(" ")
}

/// Quotes a word for a shell. The result has only visible characters.
fn quote(word: &[u8]) -> String {
    match str::from_utf8(word) {
        Ok(text) if printable(text) == text => shell_word(text),
        Ok(_) | Err(_) => {
            // A shell that lacks this form would take `\'` for its end.
            let escaped = word.escape_ascii().to_string().replace(r"\'", r"\x27");
            format!("$'{escaped}'")
        }
    }
}
