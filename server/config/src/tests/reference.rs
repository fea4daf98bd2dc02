//! Generates the flag reference in docs/configuration.md and checks that it is current.

use std::fmt::Write as _;

use crate::table::{self, Flag, GROUPS, State};

/// Everything after this line of the page is generated.
const MARKER: &str = "<!-- Generated below: UPDATE_EXPECT=1 cargo test reference_is_current -->\n";

fn row(flag: &Flag) -> String {
    let star = if flag.state == State::Own { " \\*" } else { "" };
    let usage = format!("--{} {}", flag.name, flag.takes.replace('|', "\\|"));
    // A computed default is described in brackets at the end of the text.
    let (text, default) = match flag.text.split_once(" [") {
        Some((text, default)) => (text, default.trim_end_matches("].").to_owned()),
        None if flag.default.is_empty() => (flag.text, String::new()),
        None => (flag.text, format!("`{}`", flag.default)),
    };
    let (usage, text) = (usage.trim_end(), text.trim_end_matches('.'));
    format!("| `{usage}`{star} | {default} | {text}. |\n")
}

fn reference() -> String {
    let mut page = String::new();
    for (title, flags) in GROUPS {
        let is_listed = |flag: &&Flag| matches!(flag.state, State::Supported | State::Own);
        let rows: String = flags.iter().filter(is_listed).map(row).collect();
        if !rows.is_empty() {
            let _ = write!(page, "\n### {title}\n\n| Flag | Default | Description |\n");
            let _ = write!(page, "|---|---|---|\n{rows}");
        }
    }
    page += "\n### Aliases and refused flags\n\n| Flag | Treatment |\n|---|---|\n";
    for flag in table::all() {
        let treatment = match flag.state {
            State::Refused => format!("Refused: {}", flag.text),
            State::Renamed(name) => format!("Alias of `--{name}`"),
            State::Address(name) => format!("Alias of `--{name}` that takes `HOST:PORT`"),
            State::Supported | State::Own | State::Ignored => continue,
        };
        let _ = writeln!(page, "| `{}` | {treatment}. |", flag.written());
    }
    let ignored = table::all().filter(|flag| flag.state == State::Ignored);
    let ignored: Vec<_> = ignored.map(|flag| format!("`--{}`", flag.name)).collect();
    page += "\n### Ignored flags\n\nThese are accepted and listed in one warning at startup:\n\n";
    page + &crate::help::wrap(&ignored.join(", "), 100).join("\n") + ".\n"
}

#[test]
fn reference_is_current() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/configuration.md");
    let page = std::fs::read_to_string(path).expect("the page exists");
    let (introduction, found) = page.split_once(MARKER).expect("the page has the marker");
    let expected = reference();
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        std::fs::write(path, [introduction, MARKER, &expected].concat()).expect("a writable page");
    } else {
        assert!(
            found == expected,
            "{path} is out of date; rerun this test with UPDATE_EXPECT=1"
        );
    }
}
