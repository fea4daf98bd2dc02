//! Rewrites Go-style flags (`-ttl 5`, `--sort=true`) into the form that clap parses.

use std::ffi::OsString;

use clap::{Arg, Command};
use quorate_client::parse_bool;

/// Rewrites the flags that `root` and its subcommands define, and leaves other arguments alone.
pub(crate) fn normalize(
    mut root: Command,
    mut arguments: impl Iterator<Item = OsString>,
) -> Vec<OsString> {
    root.build();
    let mut command = &root;
    let mut result = Vec::from_iter(arguments.next());
    while let Some(argument) = arguments.next() {
        if argument == "--" {
            result.push(argument);
            break;
        }
        let text = argument.to_str().unwrap_or_default();
        let (name, value) = match text.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (text, None),
        };
        let Some((flag, long)) = find_flag(command, name) else {
            command = command.find_subcommand(text).unwrap_or(command);
            result.push(argument);
            continue;
        };
        let mut rewritten = OsString::from(format!("--{long}"));
        if flag.get_action().takes_values() {
            // A switch that is on by default takes its value only after `=`.
            let next = || (!flag.is_require_equals_set()).then(|| arguments.next())?;
            if let Some(value) = value.map(OsString::from).or_else(next) {
                rewritten.push("=");
                rewritten.push(value);
            }
            result.push(rewritten);
            continue;
        }
        match value.map_or(Ok(true), parse_bool) {
            Ok(true) => result.push(rewritten),
            Ok(false) => {}
            // clap reports it.
            Err(_) => result.push(argument),
        }
    }
    result.extend(arguments);
    result
}

/// Finds a flag and its long name. Go does not distinguish one dash from two.
fn find_flag<'a>(command: &'a Command, word: &str) -> Option<(&'a Arg, &'a str)> {
    let name = word.strip_prefix("--").or_else(|| word.strip_prefix('-'))?;
    let flag = command.get_arguments().find(|flag| {
        flag.get_long() == Some(name)
            || flag
                .get_short()
                .is_some_and(|short| name.chars().eq([short]))
            || flag
                .get_all_aliases()
                .is_some_and(|all| all.contains(&name))
    })?;
    Some((flag, flag.get_long()?))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn only_known_flags_are_rewritten() {
        for (given, expected) in [
            (
                "c -no-sync set -ttl 5 /a -5",
                "c --no-sync set --ttl=5 /a -5",
            ),
            ("c ls --sort=true -r=false", "c ls --sort"),
            (
                "c -u ls rm --with-value -r /a",
                "c --username=ls rm --with-value=-r /a",
            ),
            ("c lock a -- run -ttl 5", "c lock a -- run -ttl 5"),
        ] {
            let words = given.split(' ').map(OsString::from);
            let expected: Vec<_> = expected.split(' ').collect();
            assert_eq!(normalize(crate::cli::Cli::command(), words), expected);
        }
    }
}
