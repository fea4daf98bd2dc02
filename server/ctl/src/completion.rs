//! `completion`: the shell script that completes a tree of commands.

use clap::builder::PossibleValuesParser;
use clap::{Arg, Command};
use clap_complete::Shell;

use crate::output::outln;
use crate::program::program_name;

/// The values of arguments that are parsed as text, so that a wrong one gets etcdctl's error.
const VALUES: [(&str, &[&str]); 6] = [
    (
        "write_out",
        &["simple", "json", "table", "fields", "protobuf", "extended"],
    ),
    ("consistency", &["l", "s"]),
    ("order", &["ASCEND", "DESCEND"]),
    ("sort_by", &["KEY", "CREATE", "MODIFY", "VALUE", "VERSION"]),
    ("load", &["s", "m", "l", "xl"]),
    ("access", &["read", "write", "readwrite"]),
];

pub(crate) fn print(shell: Shell, root: Command) {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut with_values(root), program_name(), &mut script);
    outln!("{}", String::from_utf8_lossy(&script).trim_end());
}

fn with_values(command: Command) -> Command {
    let add = |argument: Arg| match VALUES.iter().find(|it| argument.get_id() == it.0) {
        Some((_, values)) => argument.value_parser(PossibleValuesParser::new(*values)),
        None => argument,
    };
    command.mut_args(add).mut_subcommands(with_values)
}
