//! One tree of all v2 and v3 commands, for help, completion scripts and man pages.

use clap::{Arg, Command, CommandFactory as _};

use crate::cli::Cli;
use crate::v3;

/// The headings in the top-level help, and their commands. Each heading must end in "commands", by
/// which the man page generator recognizes it.
const GROUPS: [(&str, &str); 7] = [
    ("Common commands", "put get del watch txn lease lock elect"),
    (
        "Cluster commands",
        "status doctor events top du limit endpoint member move-leader alarm compaction defrag",
    ),
    ("Access control commands", "init cert access user role auth"),
    (
        "Backup and migration commands",
        "snapshot backup move import export make-mirror",
    ),
    ("Browsing and history commands", "tree history undo purge"),
    (
        "v2 commands",
        "set mk update rm ls mkdir setdir updatedir rmdir exec-watch cluster-health",
    ),
    ("Other commands", "bench check dev completion version"),
];

/// Makes the help of `root` list its commands in groups, which clap cannot do by itself.
pub(crate) fn grouped(root: Command) -> Command {
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    for (heading, names) in GROUPS {
        let line = |name: &str| {
            let about = root.find_subcommand(name)?.get_about()?;
            Some(format!("  {name:16}{about}\n"))
        };
        let lines: String = names.split(' ').filter_map(line).collect();
        if !lines.is_empty() {
            template += &format!("{heading}:\n{lines}\n");
        }
    }
    root.help_template(template + "Options:\n{options}{after-help}")
}

/// Describes every command. It is not for parsing: a shared command has the flags of both APIs.
pub(crate) fn command() -> Command {
    grouped(merge(Cli::command(), &v3::Cli::command()))
}

/// Adds the flags and subcommands that only `v3` has.
pub(crate) fn merge(mut merged: Command, v3: &Command) -> Command {
    for flag in v3.get_arguments().filter(|it| !it.is_positional()) {
        let is_same =
            |other: &&Arg| other.get_id() == flag.get_id() || other.get_long() == flag.get_long();
        let existing = merged.get_arguments().find(is_same).cloned();
        merged = match existing {
            None if flag.is_global_set() => merged.arg(flag),
            None => merged.arg(flag.clone().required(false).help_heading("v3 options")),
            Some(hidden) if hidden.is_hide_set() => {
                merged.mut_arg(hidden.get_id(), |_| flag.clone())
            }
            Some(_) => merged,
        };
    }
    for command in v3.get_subcommands() {
        let name = command.get_name();
        let order = 100 + command.get_display_order();
        merged = match merged.find_subcommand(name) {
            Some(_) => merged.mut_subcommand(name, |it| {
                merge(it, command).about(command.get_about().cloned().unwrap_or_default())
            }),
            None => merged.subcommand(command.clone().display_order(order)),
        };
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_help_lists_every_command_once() {
        let help = command().render_help().to_string();
        for command in command().get_subcommands().filter(|it| !it.is_hide_set()) {
            let start = format!("\n  {} ", command.get_name());
            assert_eq!(help.matches(&start).count(), 1, "{start}");
        }
    }

    #[test]
    fn the_trees_are_consistent() {
        for tree in [
            Cli::command(),
            v3::Cli::command(),
            v3::Etcdutl::command(),
            command(),
        ] {
            tree.debug_assert();
        }
    }
}
