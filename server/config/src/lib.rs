//! Parses and validates the configuration: etcd's flags and quorate's own.
//!
//! `table` lists every flag. Values come from the command line, the environment and a file, in that
//! order of precedence. `flags` merges them and validates each one; `settings` and `cluster`
//! validate combinations. The server and quoratectl also share [`logging`], [`systemd`] and the SRV
//! lookups of [`dns`].
//!
//! This crate is internal to quorate. Only the items that `quorate` re-exports are stable.

#![forbid(unsafe_code)]

mod access;
mod cluster;
mod command_line;
mod compat;
mod data_dir;
mod discovery;
pub mod dns;
mod document;
pub mod doubts;
mod environment;
mod exposure;
mod file;
mod flags;
pub mod gateway;
mod hash_check;
mod help;
mod hints;
mod jwt_key;
pub mod logging;
mod logs;
pub mod memory;
mod otel;
mod proxy;
pub mod review;
mod settings;
mod shared;
mod sources;
mod spelling;
mod statefulset;
pub mod systemd;
mod table;
mod tls;
mod trace;
mod urls;
mod v3;
mod values;
mod warnings;

use std::ffi::OsString;

pub use access::{Hosts, Origins, origin};
pub use cluster::{BootstrapMethod, Cluster, parse_members};
pub use command_line::mask_secrets;
pub use compat::{Extended, Options};
pub use data_dir::{Bypassed, holds_etcd_data, holds_member};
pub use discovery::DiscoveryOptions;
pub use file::{read_text, yaml_settings};
pub use hash_check::HashCheckOptions;
pub use help::{ETCD_3_5_VERSION, ETCD_VERSION, EtcdVersion, Program};
pub use jwt_key::JwtKey;
pub use logs::{LogOptions, LogOutput, Rotation};
pub use proxy::ProxyOptions;
pub use quorate_client::Trust;
pub use settings::{BODIES_BYTES_MAX, BODY_BYTES_MAX, LocalReads, LogFormat, Settings};
pub use statefulset::StatefulSet;
pub use tls::ClientTls;
pub use trace::TraceOptions;
pub use urls::Listen;
pub use v3::{Http2Options, V3Options};

use flags::{Flags, Setting};
use sources::Sources;
use warnings::Warnings;

/// What the command line asks for.
#[derive(Debug)]
pub enum Invocation {
    /// Run a member or a proxy.
    Serve(Box<Options>),
    /// Run a gateway.
    Gateway(Box<gateway::Options>),
    /// Print this text and exit successfully.
    Print(String),
}

/// A configuration error, as a one-line message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct UsageError(String);

impl UsageError {
    #[doc(hidden)]
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into().replace(char::is_control, " "))
    }
}

/// Parses the arguments after the program's name, the environment, and any configuration file that
/// they name. Fails if a flag is unknown, unsupported or invalid.
pub fn parse(
    args: impl IntoIterator<Item = OsString>,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<Invocation, UsageError> {
    parse_as(Program::Quorate, args, environment)
}

/// Like [`parse`], under either name. For the executable; not a stable interface.
#[doc(hidden)]
pub fn parse_as(
    program: Program,
    args: impl IntoIterator<Item = OsString>,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<Invocation, UsageError> {
    let sources = Sources {
        arguments: args.into_iter().collect(),
        environment: environment.into_iter().collect(),
    };
    let environment = sources.environment.clone();
    let mut args = sources.arguments.iter().cloned().peekable();
    if args.next_if(|first| first == "gateway").is_some() {
        return Ok(match gateway::parse(args)? {
            gateway::Invocation::Start(options) => Invocation::Gateway(options),
            gateway::Invocation::Print(text) => Invocation::Print(text),
        });
    }
    let (from_command_line, mut warnings) = (command_line::read(args)?, Warnings::default());
    match from_command_line
        .iter()
        .map(|given| given.flag.current_name())
        .find(|name| matches!(*name, "help" | "version"))
    {
        Some("help") => return Ok(Invocation::Print(help::help())),
        Some(_) => {
            let variables = environment::read(environment, &mut warnings).unwrap_or_default();
            let given = variables.into_iter().chain(from_command_line);
            return Ok(Invocation::Print(help::version(program, given)));
        }
        None => {}
    }
    let variables = environment::read(environment, &mut warnings)?;
    let (mut flags, given) = (
        Flags::default(),
        variables.into_iter().chain(from_command_line),
    );
    let settings = collect(&mut flags, given, &mut warnings)
        .and_then(|()| Settings::check(&flags, &mut warnings));
    let mut settings = settings.map_err(|error| flags.origins().name(error))?;
    if let Some(trace) = &mut settings.trace {
        trace.variables = otel::OtelVariables::read(&sources.environment, &mut warnings);
    }
    doubts::check_paths(&settings, &mut warnings);
    (settings.warnings, settings.doubts) = (warnings.all, warnings.doubts);
    let is_pipe = flags.path("config-file").is_some_and(|it| !it.is_file());
    settings.sources = (!is_pipe).then_some(sources);
    Ok(Invocation::Serve(Box::new(settings.into())))
}

fn collect(
    flags: &mut Flags,
    given: impl Iterator<Item = Setting>,
    warnings: &mut Warnings,
) -> Result<(), UsageError> {
    // The warnings about variables follow those about flags.
    let about_variables = std::mem::take(&mut warnings.all);
    for given in given {
        flags.add(spelling::normalize(given, warnings))?;
    }
    if let Some(path) = flags.path("config-file") {
        for given in file::read(&path, warnings)? {
            flags.add(spelling::normalize(given, warnings))?;
        }
    }
    warnings.all.extend(flags.warnings());
    let ignored_flags = flags.validate()?;
    exposure::check(flags)?;
    if !ignored_flags.is_empty() {
        let ignored_flags = ignored_flags.join(" --");
        warnings.push(format!(
            "ignoring flags that have no effect in quorate: --{ignored_flags}"
        ));
    }
    warnings.all.extend(about_variables);
    doubts::check_amounts(flags, warnings);
    Ok(())
}

#[cfg(test)]
mod tests;
