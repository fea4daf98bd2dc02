//! Lets the parser of each API accept the output flags of the other.
//!
//! `select` judges a line by which parsers accept it, so a flag that only one of them knows also
//! chooses the API. Released scripts depend on that, which is why these flags are not always there.

use clap::{Arg, ArgAction, Command};

use crate::error::{Error, Result};
use crate::options::{Options, WRITE_OUT};

/// The shell lines that select v3, whatever a command's output flags are. etcd's etcdctl warns of
/// unknown variables with its prefix, so the second has ours.
pub(crate) const V3_EXPORTS: &str = "export ETCDCTL_API=3\nexport QUORATECTL_STRICT_OUTPUT=true";

/// Accepts `-w` after any command, with any format: see [`check_in_v2`]. Also accepts `--hex`,
/// which `snapshot` ignores in v3 too, but which would choose etcd's file format.
pub(crate) fn added_to_v2(command: Command) -> Command {
    let hex = Arg::new("hex").long("hex").action(ArgAction::SetTrue);
    with_any_write_out(command)
        .arg(&hex)
        .mut_subcommand("snapshot", |snapshot| snapshot.arg(hex.global(true)))
}

fn with_any_write_out(command: Command) -> Command {
    command
        .mut_args(|flag| match flag.get_id() == "write_out" {
            true => flag.global(true).value_parser(clap::value_parser!(String)),
            false => flag,
        })
        .mut_subcommands(with_any_write_out)
}

/// Accepts `-o` for `-w`.
pub(crate) fn added_to_v3(command: Command) -> Command {
    command.mut_arg("write_out", |flag| flag.short_alias('o').alias("output"))
}

/// Refuses a format that v2 lacks. If the parser did, the line would go to v3 instead.
pub(crate) fn check_in_v2(options: &Options) -> Result<()> {
    let format = options.write_out.as_deref().unwrap_or("simple");
    if !WRITE_OUT.contains(&format) {
        return Err(Error::new(format!(
            "this command has no output format {format:?}; use one of {}",
            WRITE_OUT.join(", ")
        )));
    }
    Ok(())
}
