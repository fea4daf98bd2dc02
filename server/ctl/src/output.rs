//! Terminal output: lines, JSON, tables and progress bars.

use std::fmt::{self, Alignment};
use std::io::{self, IsTerminal as _, Write as _};
use std::process;
use std::sync::LazyLock;

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use serde::Serialize;

use crate::columns;

/// Like `println!`, but exits instead of panicking when stdout is closed.
macro_rules! outln {
    ($($argument:tt)*) => { $crate::output::stdout_line(format_args!($($argument)*)) };
}

/// Like `eprintln!`, but ignores a closed stderr.
macro_rules! errln {
    ($($argument:tt)*) => { $crate::output::stderr_line(format_args!($($argument)*)) };
}

pub(crate) use {errln, outln};

/// The exit status that a shell reports for a process that SIGPIPE ended.
pub(crate) const BROKEN_PIPE: u8 = 141;

static IS_TERMINAL: LazyLock<bool> = LazyLock::new(|| io::stdout().is_terminal());

pub(crate) fn stdout_line(line: fmt::Arguments<'_>) {
    text(format!("{line}\n").as_bytes());
}

/// Prints text that is escaped for a terminal, but reaches a script as etcdctl would print it.
pub(crate) fn text(bytes: &[u8]) {
    if *IS_TERMINAL {
        raw(printable_lines(&escape_invalid(bytes)).as_bytes());
    } else {
        raw(bytes);
    }
}

pub(crate) fn raw(bytes: &[u8]) {
    let mut stdout = io::stdout().lock();
    match stdout.write_all(bytes).and_then(|()| stdout.flush()) {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
            process::exit(BROKEN_PIPE.into())
        }
        Err(error) => {
            errln!("Error:  cannot write to standard output: {error}");
            process::exit(1);
        }
    }
}

pub(crate) fn stderr_line(line: fmt::Arguments<'_>) {
    let _ = writeln!(io::stderr(), "{}", printable_lines(&line.to_string()));
}

pub(crate) fn warn_all(warnings: impl IntoIterator<Item = impl fmt::Display>) {
    for warning in warnings {
        errln!("Warning: {warning}");
    }
}

/// Like [`warn_all`], for texts that quote names or paths, which may have control characters.
pub(crate) fn warn_escaped(warnings: impl IntoIterator<Item = String>) {
    warn_all(warnings.into_iter().map(|warning| printable(&warning)));
}

pub(crate) fn json(value: &impl Serialize) {
    raw((to_json(value) + "\n").as_bytes());
}

/// Encodes JSON, escaped as Go escapes it.
pub(crate) fn to_json(value: &impl Serialize) -> String {
    let mut text = serde_json::to_string(value).expect("maps have string keys");
    // JSON has these characters only inside strings.
    for special in ['<', '>', '&', '\u{2028}', '\u{2029}'] {
        text = text.replace(special, &format!("\\u{:04x}", u32::from(special)));
    }
    text
}

pub(crate) fn table(headings: &[&str], rows: &[Vec<String>]) {
    let escape = |row: &Vec<String>| Vec::from_iter(row.iter().map(|cell| printable(cell)));
    let rows = Vec::from_iter(rows.iter().map(escape));
    let widths = columns::widths(headings, &rows);
    let print = |cells: Vec<String>| outln!("{}", cells.join("  ").trim_end());
    print(columns::align(headings, &widths, Alignment::Left));
    for row in &rows {
        print(columns::align(row, &widths, Alignment::Left));
    }
}

/// Escapes control, bidirectional and invisible characters, so that stored text can neither drive
/// the terminal nor pass for other text.
pub(crate) fn printable(text: &str) -> String {
    escape_except(text, &[])
}

/// Like [`printable`], for a message that has its own line breaks and tabs.
pub(crate) fn printable_lines(text: &str) -> String {
    escape_except(text, &['\n', '\t'])
}

fn escape_except(text: &str, kept: &[char]) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        // The letters and marks that Unicode calls default ignorable: fillers and selectors.
        let is_blank = matches!(
            u32::from(character),
            0x34f | 0x115f | 0x1160 | 0x17b4 | 0x17b5 | 0x180b..=0x180f | 0x3164
                | 0xfe00..=0xfe0f | 0xffa0 | 0xe0100..=0xe01ef
        );
        // Unicode's spaces can mislead only a reader, and a script needs the name as it is.
        let is_piped_space = !*IS_TERMINAL
            && matches!(
                u32::from(character),
                0xa0 | 0x1680 | 0x2000..=0x200a | 0x202f | 0x205f | 0x3000
            );
        if is_printable(character) && !is_blank || is_piped_space || kept.contains(&character) {
            escaped.push(character);
        } else {
            escaped.extend(character.escape_default());
        }
    }
    escaped
}

/// Go's `IsPrint`: a letter, mark, number, punctuation, symbol or the ASCII space.
pub(crate) fn is_printable(character: char) -> bool {
    if character.is_ascii() {
        return !character.is_ascii_control();
    }
    // `escape_debug` escapes the same characters as Go, and also a combining mark at the start of a
    // string. The leading `a` avoids that case, so a count of 2 means that nothing was escaped.
    format!("a{character}").escape_debug().count() == 2
}

pub(crate) fn printable_bytes(bytes: &[u8]) -> String {
    printable(&escape_invalid(bytes))
}

/// Writes bytes that are not UTF-8 as `\xff`.
pub(crate) fn escape_invalid(bytes: &[u8]) -> String {
    let mut escaped = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        escaped += chunk.valid();
        escaped.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    escaped
}

/// Quotes the value of a variable, in the form that both a shell and systemd read from a file.
pub(crate) fn double_quoted(text: &str) -> String {
    let mut text = text.to_owned();
    for special in ['\\', '"', '$', '`'] {
        text = text.replace(special, &format!("\\{special}"));
    }
    format!("\"{text}\"")
}

/// A progress bar that counts bytes. It is drawn only if stderr is a terminal.
pub(crate) fn byte_progress(label: &str, total: Option<u64>) -> ProgressBar {
    let template = match total {
        Some(_) => "{msg} {wide_bar} {bytes}/{total_bytes} ({eta})",
        None => "{spinner} {msg} {bytes} ({bytes_per_sec})",
    };
    progress(label, total, template)
}

/// A progress bar that counts items. It is drawn only if stderr is a terminal.
pub(crate) fn count_progress(label: &str, total: Option<u64>) -> ProgressBar {
    let template = match total {
        Some(_) => "{msg} {wide_bar} {human_pos}/{human_len} ({eta})",
        None => "{spinner} {msg} {human_pos}",
    };
    progress(label, total, template)
}

fn progress(label: &str, total: Option<u64>, template: &str) -> ProgressBar {
    total
        .map_or_else(ProgressBar::new_spinner, ProgressBar::new)
        .with_style(ProgressStyle::with_template(template).expect("a valid template"))
        .with_message(label.to_owned())
        .with_finish(ProgressFinish::AndClear)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_text_is_inert_in_terminals_and_shells() {
        assert_eq!(printable("é\n\x1b[2J"), r"é\n\u{1b}[2J");
        assert_eq!(printable_bytes(b"\xc3\xa9\xff\0"), r"é\xff\u{0}");
        assert_eq!(double_quoted(r#"$(a)`b`"\"#), r#""\$(a)\`b\`\"\\""#);
    }
}
