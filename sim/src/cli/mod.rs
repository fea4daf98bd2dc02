//! The command-line interface.

mod args;
mod commands;
mod progress;

pub(crate) use args::Arguments;
pub(crate) use commands::execute;
