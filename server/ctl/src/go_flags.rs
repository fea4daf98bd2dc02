//! Rewrites Go-style command lines (`-ttl 5`, `--sort=true`, shortened commands, a command's flag
//! before the command) into the form that clap parses.

use std::ffi::OsString;

use clap::{Arg, ArgAction, Command};
use quorate_util::values;

/// The command that a line has named so far, with the flags that it takes.
///
/// Building the tree would copy the global flags to every command, which takes longer than most
/// commands run. So this looks for them in the ancestors, and knows the help that clap would add.
struct Scope<'a> {
    command: &'a Command,
    ancestors: Vec<&'a Command>,
    help: Arg,
}

impl<'a> Scope<'a> {
    fn new(root: &'a Command) -> Self {
        let help = Arg::new("help").short('h').long("help");
        Self {
            command: root,
            ancestors: Vec::new(),
            help: help.action(ArgAction::Help),
        }
    }

    fn enter(&mut self, subcommand: &'a Command) {
        self.ancestors
            .push(std::mem::replace(&mut self.command, subcommand));
    }

    fn find_flag(&self, word: &str) -> Option<(&Arg, &str)> {
        let name = word.strip_prefix("--").or_else(|| word.strip_prefix('-'))?;
        let own = || self.command.get_arguments();
        let inherited = self
            .ancestors
            .iter()
            .rev()
            .flat_map(|it| it.get_arguments());
        let global = inherited
            .filter(|flag| flag.is_global_set() && own().all(|it| it.get_id() != flag.get_id()));
        let flag = own().chain(global).chain([&self.help]).find(|flag| {
            let aliases = flag.get_all_short_aliases().unwrap_or_default();
            let mut shorts = aliases.into_iter().chain(flag.get_short());
            flag.get_long() == Some(name)
                || shorts.any(|short| name.chars().eq([short]))
                || flag
                    .get_all_aliases()
                    .is_some_and(|all| all.contains(&name))
        })?;
        Some((flag, flag.get_long()?))
    }
}

pub(crate) fn normalize(
    root: &Command,
    mut arguments: impl Iterator<Item = OsString>,
) -> Vec<OsString> {
    let mut scope = Scope::new(root);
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
        let Some((flag, long)) = scope.find_flag(name) else {
            if let Some(subcommand) = scope.command.find_subcommand(text) {
                scope.enter(subcommand);
            }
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
        match value.map_or(Ok(true), values::boolean) {
            Ok(true) => result.push(rewritten),
            Ok(false) => {}
            // clap reports it.
            Err(_) => result.push(argument),
        }
    }
    result.extend(arguments);
    result
}

/// Spells out the names of the commands, and moves them in front of all flags.
pub(crate) fn commands_first(root: &Command, arguments: &[OsString]) -> Vec<OsString> {
    let (names, others) = split(root, arguments, find_command);
    let (program, names) = (
        arguments.first().cloned(),
        names.into_iter().map(OsString::from),
    );
    program.into_iter().chain(names).chain(others).collect()
}

/// The command and subcommands that a line names in full, or asks `help` about.
pub(crate) fn command_path(root: &Command, arguments: &[OsString]) -> Vec<String> {
    let (mut names, _) = split(root, arguments, |parent, word| parent.find_subcommand(word));
    names.retain(|name| name != "help");
    names
}

/// Separates the names of the commands from the other arguments. Like etcdctl v3, this assumes that
/// a flag which is unknown so far takes a value.
fn split(
    root: &Command,
    arguments: &[OsString],
    find: for<'a> fn(&'a Command, &str) -> Option<&'a Command>,
) -> (Vec<String>, Vec<OsString>) {
    let mut scope = Scope::new(root);
    let mut arguments = arguments.iter().skip(1).cloned();
    let (mut names, mut others) = (Vec::new(), Vec::new());
    while let Some(argument) = arguments.next() {
        let text = argument.to_string_lossy().into_owned();
        if let Some(subcommand) = find(scope.command, &text) {
            scope.enter(subcommand);
            names.push(subcommand.get_name().into());
            continue;
        } else if text == "help" && scope.command.has_subcommands() {
            names.push(text);
            continue;
        }
        others.push(argument);
        if text == "--" || !text.starts_with('-') {
            break;
        }
        let takes_next = match scope.find_flag(&text) {
            Some((flag, _)) => flag.get_action().takes_values() && !flag.is_require_equals_set(),
            None => !text.contains('=') && (text.starts_with("--") || text.len() == 2),
        };
        if takes_next {
            others.extend(arguments.next());
        }
    }
    others.extend(arguments);
    (names, others)
}

fn find_command<'a>(parent: &'a Command, word: &str) -> Option<&'a Command> {
    let mut matches = parent
        .get_subcommands()
        .filter(|it| !word.is_empty() && it.get_name().starts_with(word));
    let only = match (matches.next(), matches.next()) {
        (first, None) => first,
        (_, Some(_)) => None,
    };
    parent.find_subcommand(word).or(only)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn commands_are_completed_and_moved_before_their_flags() {
        for (given, expected) in [
            ("c compact 2", "c compaction 2"),
            ("c u grant u r", "c user grant-role u r"),
            ("c end --cluster he", "c endpoint health --cluster"),
            ("c lease l", "c lease list"),
            ("c de a", "c de a"),
            ("c --user put -wjson g put", "c get --user put -wjson put"),
            ("c --prefix=true --hex get a", "c get --prefix=true --hex a"),
            ("c --insecure-transport get", "c get --insecure-transport"),
            (
                "c --data-dir d snap --name status restore f",
                "c snapshot restore --data-dir d --name status f",
            ),
            ("c -- get", "c -- get"),
        ] {
            let words: Vec<_> = given.split(' ').map(OsString::from).collect();
            let expected: Vec<_> = expected.split(' ').collect();
            assert_eq!(commands_first(&crate::v3::Cli::command(), &words), expected);
        }
    }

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
            assert_eq!(normalize(&crate::cli::Cli::command(), words), expected);
        }
    }
}
