//! Renders `--help` and `--version`.

use std::fmt::Write as _;

use super::flags::{Flags, Setting};
use super::table::{self, Flag, GROUPS, State};

/// The etcd version that is reported to clients and scripts by default.
pub const ETCD_VERSION: &str = "3.7.1";

/// The version for `--report-etcd-version 3.5`.
pub const ETCD_3_5_VERSION: &str = "3.5.33";

const VERSION_FLAG: &str = "report-etcd-version";

/// The version of etcd that a member reports (`--report-etcd-version`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EtcdVersion {
    /// etcd 3.5.
    V3_5,
    /// etcd 3.7.
    V3_7,
}

impl EtcdVersion {
    pub(super) fn new(flags: &Flags) -> Self {
        flags.one_of(VERSION_FLAG, [Self::V3_7, Self::V3_5])
    }

    /// The full version number.
    pub const fn server(self) -> &'static str {
        match self {
            Self::V3_5 => ETCD_3_5_VERSION,
            Self::V3_7 => ETCD_VERSION,
        }
    }
}

/// The name under which the server was started.
#[derive(Clone, Copy, Debug)]
pub enum Program {
    /// Any name but `etcd`.
    Quorate,
    /// `etcd`, as through a link.
    Etcd,
}

const COLUMNS: usize = 100;

const INDENT: usize = 41;

const INTRODUCTION: &str = "\
quorate: a strongly consistent key-value store that speaks the etcd v2 and v3 APIs

Usage: quorate [--flag value | --flag=value]...
       quorate gateway [start] --endpoints HOST:PORT,... (see quorate gateway --help)

Without flags, runs a single member on 127.0.0.1:2379 with its data in default.quorate. Any flag
can also be set as QUORATE_FLAG_NAME or ETCD_FLAG_NAME, or in --config-file. The command line
overrides the environment, and neither may contradict the file. Flags marked * are specific to
quorate; the others are etcd's. Defaults are in brackets.
";

pub(super) fn help() -> String {
    let mut help = INTRODUCTION.to_owned();
    for (title, flags) in GROUPS {
        let is_listed = |flag: &&Flag| matches!(flag.state, State::Supported | State::Own);
        let mut flags = flags.iter().filter(is_listed).peekable();
        if flags.peek().is_some() {
            let _ = writeln!(help, "\n{title}:");
        }
        for flag in flags {
            let star = if flag.state == State::Own { '*' } else { ' ' };
            let value = if flag.words().is_some() {
                "WORD"
            } else {
                flag.takes
            };
            let head = format!("{star} --{} {value}", flag.name);
            let head = head.trim_end();
            let mut lines = wrap(&describe(flag), COLUMNS - INDENT);
            if head.len() >= INDENT {
                lines.insert(0, String::new());
            }
            let _ = writeln!(
                help,
                "{head:INDENT$}{}",
                lines.join(&format!("\n{:INDENT$}", ""))
            );
        }
    }
    for (title, state) in [
        ("Accepted but ignored", State::Ignored),
        ("Not supported", State::Refused),
    ] {
        let flags: Vec<_> = table::all()
            .filter(|flag| flag.state == state)
            .map(Flag::written)
            .collect();
        let lines = wrap(&flags.join(" "), COLUMNS - 2);
        let _ = writeln!(help, "\n{title}:\n  {}", lines.join("\n  "));
    }
    help
}

fn describe(flag: &Flag) -> String {
    let text = flag.text.trim_end_matches('.');
    let words = flag
        .words()
        .map(|words| words.collect::<Vec<_>>().join(", "));
    let words = words.map_or_else(String::new, |words| format!(": {words}"));
    match flag.default {
        "" => format!("{text}{words}"),
        _ if flag.is_switch() && flag.default == "false" => format!("{text}{words}"),
        default => format!("{text}{words} [{default}]"),
    }
}

/// The output of `--version`. Scripts for etcd read its first line, or all of it as YAML.
pub(super) fn version(program: Program, given: impl Iterator<Item = Setting>) -> String {
    let mut flags = Flags::default();
    let mut given = given.filter(|setting| setting.flag.name == VERSION_FLAG);
    let is_valid = given.all(|setting| flags.add(setting).is_ok()) && flags.validate().is_ok();
    let etcd = if is_valid {
        EtcdVersion::new(&flags).server()
    } else {
        ETCD_VERSION
    };
    let own = env!("CARGO_PKG_VERSION");
    match program {
        Program::Quorate => format!("quorate {own}\netcd Version: {etcd}\n"),
        Program::Etcd => format!("etcd Version: {etcd}\nquorate: {own}\n"),
    }
}

pub(super) fn wrap(text: &str, columns: usize) -> Vec<String> {
    let mut lines = vec![String::new()];
    for word in text.split(' ') {
        let last = lines.last_mut().expect("there is one from the beginning");
        if last.is_empty() {
            last.push_str(word);
        } else if last.chars().count() + 1 + word.chars().count() <= columns {
            last.push(' ');
            last.push_str(word);
        } else {
            lines.push(word.to_owned());
        }
    }
    lines
}
