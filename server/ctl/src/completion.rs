//! `completion`: the shell script that completes a tree of commands.

use clap::Command;
use clap_complete::Shell;

use crate::output::outln;
use crate::program::program_name;

pub(crate) fn print(shell: Shell, mut root: Command) {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut root, program_name(), &mut script);
    outln!("{}", String::from_utf8_lossy(&script).trim_end());
}
