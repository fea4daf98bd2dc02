//! Parses and validates the configuration: etcd's flags and quorate's own.
//!
//! `table` lists every flag. Values come from the command line, the environment and a file. `flags`
//! merges them and validates each one; `settings` and `cluster` validate combinations, and
//! `exposure` what may be set beside a file. A setting that is misspelled, ambiguous, or would be
//! ignored although it restricts access, is refused. The server and quoratectl also share
//! [`logging`], [`systemd`] and the SRV lookups of [`dns`].
//!
//! This crate is internal to quorate. Only the items that `quorate` re-exports are stable.

#![forbid(unsafe_code)]

mod access;
pub mod ambiguous;
mod cluster;
mod command_line;
mod data_dir;
mod discovery;
pub mod dns;
mod document;
mod environment;
mod exposure;
mod file;
mod flags;
pub mod gateway;
mod help;
mod hints;
mod jwt_key;
pub mod logging;
mod logs;
mod memory;
mod optional_file;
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
pub use data_dir::{Bypassed, holds_etcd_data, holds_member};
pub use discovery::DiscoveryOptions;
pub use environment::assignments;
pub use file::{read_text, yaml_settings};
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
pub use warnings::Refusals;

use flags::{Flags, Setting};
use sources::Sources;
use table::Flag;
use warnings::Warnings;

/// What the command line asks for.
#[derive(Debug)]
pub enum Invocation {
    /// Run a member or a proxy.
    Serve(Box<Settings>),
    /// Run a gateway.
    Gateway(Box<gateway::Options>),
    /// Print this text and exit successfully.
    Print(String),
}

/// A configuration error. Its message has one line for each refused setting.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct UsageError(String);

impl UsageError {
    /// Creates an error of one line, by replacing any control characters in `text`.
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into().replace(char::is_control, " "))
    }

    /// The flags that the message names, in its order.
    fn flags(&self) -> impl Iterator<Item = &'static Flag> {
        let words = (self.0).split(|c: char| c != '-' && !c.is_ascii_alphanumeric());
        words.filter_map(|word| table::find(word.strip_prefix("--")?))
    }
}

/// Parses the arguments after the program's name, the environment, and any configuration file that
/// they name. Fails with every setting that is unknown, unsupported or invalid. With `--dry-run`,
/// the settings carry those errors instead, for the dry run to report.
pub fn parse(
    args: impl IntoIterator<Item = OsString>,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<Invocation, UsageError> {
    parse_as(Program::Quorate, args, environment)
}

/// Like [`parse`], but `--version` prints what suits the name of `program`.
pub fn parse_as(
    program: Program,
    args: impl IntoIterator<Item = OsString>,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<Invocation, UsageError> {
    let sources = Sources {
        arguments: args.into_iter().collect(),
        environment: environment.into_iter().collect(),
    };
    let mut args = sources.arguments.iter().cloned().peekable();
    if args.next_if(|first| first == "gateway").is_some() {
        return gateway::parse(args);
    }
    let (mut warnings, mut about_variables) = (Warnings::default(), Warnings::default());
    let from_command_line = keep_valid(command_line::read(args), &mut warnings);
    let mut given = environment::read(&sources.environment, &mut about_variables);
    let mut names = from_command_line.iter().map(|it| it.flag.current_name());
    let request = names.find(|name| matches!(*name, "help" | "version"));
    given.extend(from_command_line);
    if let Some(request) = request {
        warnings.refusals.check()?;
        return Ok(Invocation::Print(match request {
            "help" => help::help(),
            _ => help::version(program, given.into_iter()),
        }));
    }
    let (flags, for_etcd) = collect(given, &mut warnings);
    exposure::check(&flags, &mut warnings);
    ambiguous::check_amounts(&flags, &mut warnings);
    ambiguous::check_paths(&flags, &mut warnings);
    let mut settings = check_all(flags.clone(), &mut warnings)?;
    exposure::check_ignored(&for_etcd, &flags, &settings.data_dir, &mut warnings);
    settings.lacks_listen_urls |= exposure::loses_listeners(&for_etcd, &flags);
    ambiguous::check_one_cluster(&settings.data_dir, &mut warnings);
    if let Some(trace) = &mut settings.trace {
        trace.variables = otel::OtelVariables::read(&sources.environment, &mut warnings);
    }
    warnings.append(about_variables);
    settings.is_dry_run = flags.is_on("dry-run");
    if !settings.is_dry_run {
        warnings.refusals.check()?;
    }
    (settings.warnings, settings.refusals) = (warnings.all, warnings.refusals);
    settings.root_password_variable = environment::root_password(&sources.environment);
    let is_pipe = flags.path("config-file").is_some_and(|it| !it.is_file());
    settings.sources = (!is_pipe).then_some(sources);
    Ok(Invocation::Serve(Box::new(settings)))
}

fn keep_valid(read: Vec<Result<Setting, UsageError>>, warnings: &mut Warnings) -> Vec<Setting> {
    let each = read.into_iter();
    let valid = each.filter_map(|it| it.map_err(|error| warnings.refuse_input(error)).ok());
    valid.collect()
}

/// Merges the settings with those of their configuration file. Also returns etcd's variables, if
/// there is such a file, because they are then ignored.
fn collect(mut given: Vec<Setting>, warnings: &mut Warnings) -> (Flags, Vec<Setting>) {
    optional_file::resolve(&mut given, warnings);
    let names_file = |it: &&Setting| it.flag.name == "config-file" && !it.value.is_empty();
    let file = given.iter().filter(names_file).max_by_key(|it| it.layer);
    let has_file = file.is_some();
    if let Some(file) = file {
        let read = file::read_each(file.value.as_ref(), warnings);
        let read = read.unwrap_or_else(|error| vec![Err(error)]);
        given.extend(keep_valid(read, warnings));
    }
    let (mut flags, mut for_etcd) = (Flags::default(), Vec::new());
    for setting in given {
        let setting = spelling::normalize(setting, warnings);
        let flag = setting.flag;
        if has_file && setting.is_etcds_variable() && flag.name != "config-file" {
            for_etcd.push(setting);
        } else if let Err(error) = flags.add(setting) {
            warnings.refuse(flag, error.0);
        }
    }
    warnings.all.extend(flags.warning());
    (flags, for_etcd)
}

/// Finds every error, although each check ends at its first: removes the flag that an error names,
/// and checks again. Returns the settings of the remaining flags.
fn check_all(mut flags: Flags, warnings: &mut Warnings) -> Result<Settings, UsageError> {
    let mut removed = Vec::new();
    loop {
        let mut found = Warnings::default();
        let error = match check(flags.clone(), &mut found) {
            Ok(settings) => {
                warnings.append(found);
                return Ok(settings);
            }
            Err(error) if flags.given().next().is_none() => return Err(error),
            Err(error) => flags.origins().name(error),
        };
        let Some(flag) = error.flags().find(|it| flags.is_given(it.name)) else {
            warnings.refuse_input(error);
            flags = Flags::default();
            continue;
        };
        // An error that names a removed flag only follows from its removal.
        if error.flags().any(|it| removed.contains(&it.name)) {
            warnings.refusals.hides_decision |= table::decides_start(flag);
        } else {
            warnings.refuse(flag, error.0);
        }
        flags.remove(flag.name);
        removed.push(flag.name);
    }
}

fn check(mut flags: Flags, warnings: &mut Warnings) -> Result<Settings, UsageError> {
    let ignored_flags = flags.validate()?;
    if !ignored_flags.is_empty() {
        let ignored_flags = ignored_flags.join(" --");
        warnings.push(format!(
            "ignoring flags that have no effect in quorate: --{ignored_flags}"
        ));
    }
    Settings::check(&flags, warnings)
}

#[cfg(test)]
mod tests;
