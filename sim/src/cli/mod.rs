//! The command-line interface.

mod args;
mod commands;

pub(crate) use args::Arguments;
pub(crate) use commands::execute;
