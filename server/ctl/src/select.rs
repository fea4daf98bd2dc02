//! Parses a command line with the command set that it belongs to.
//!
//! There are two sets: `v3`, and `cli`, which has v2's commands and quorate's own. A command that
//! only one set has goes there. For one that both have, the API decides: `--api`, else
//! `ETCDCTL_API`, else v3. No other flag, and nothing about the server, has a say.

use std::ffi::OsString;

use clap::error::{ContextKind, ErrorKind};
use clap::{CommandFactory as _, Parser, ValueEnum as _};

use crate::cli::Cli;
use crate::error::{Error, Result, exit};
use crate::options::{Api, variable};
use crate::output::outln;
use crate::program::program_name;
use crate::{go_flags, help, v3};

type Parsed<T> = std::result::Result<T, clap::Error>;

pub(crate) enum Invocation {
    /// A v2 command or one of quorate's own, with the selected API in its options.
    Own(Box<Cli>),
    V3(Box<v3::Cli>),
    /// The help has been printed.
    Done,
}

pub(crate) fn parse(arguments: &[OsString]) -> Result<Invocation> {
    if program_name() == "etcdutl" {
        return parse_etcdutl(arguments);
    }
    let (own_set, v3_set) = (Cli::command(), v3::Cli::command());
    let both = help::merge(own_set.clone(), &v3_set);
    let flag = api_flag(&both, arguments);
    let api = flag.map_or_else(api_of_environment, Ok)?;
    let path = go_flags::command_path(&both, arguments);
    let [in_own, in_v3] = [&own_set, &v3_set].map(|it| find(it, &path).is_some());
    // Backup files belong to neither API. Each program keeps the flags and messages of its name.
    let is_snapshot = path.first().is_some_and(|it| it == "snapshot");
    let uses_v3 = match (in_own, in_v3) {
        (true, true) if is_snapshot => program_name() == "etcdctl",
        (true, true) => api == Api::V3,
        (_, in_v3) => in_v3,
    };
    let own = || {
        let mut cli: Cli = try_parse(&own_set, arguments)?;
        cli.options.api = api;
        Parsed::Ok(cli)
    };
    let v3 = || try_parse_v3::<v3::Cli>(&v3_set, arguments);
    let parsed = if uses_v3 {
        // A line without a command asks for the version or the help.
        let bare = || own().ok().filter(|it| it.command.is_none());
        v3().map(Invocation::from)
            .or_else(|error| bare().map(Invocation::from).ok_or(error))
    } else {
        own().map(Invocation::from).or_else(|error| {
            // In v3, `user grant` is short for `user grant-role`, and flags may precede a command.
            let is_open = !is_help(&error) && (api == Api::V3 || is_snapshot);
            let shortened = is_open.then(v3).and_then(Parsed::ok);
            shortened.map(Invocation::from).ok_or(error)
        })
    };
    let name = path.join(" ");
    let is_shared = in_own && in_v3 && !is_snapshot && !path.is_empty();
    let other = if uses_v3 { "v2" } else { "v3" };
    match parsed {
        Ok(Invocation::V3(_)) if flag == Some(Api::V2) && !is_snapshot => {
            let message = format!("`{name}` is a v3 command, but --api selects v2; remove --api");
            Err(Error::new(message).with_exit(exit::UNKNOWN_COMMAND))
        }
        Ok(Invocation::Own(cli)) if flag == Some(Api::V3) && cli.needs_v2() => Err(Error::new(
            format!("`{name}` is a v2 command, but --api selects v3; remove --api"),
        )),
        Ok(invocation) => Ok(invocation),
        Err(error) if is_help(&error) => {
            // A list of commands includes those of the other set, since they work too.
            let is_list = find(&both, &path).is_some_and(|it| it.has_subcommands());
            let combined = is_list.then(|| combined_error(arguments)).flatten();
            let help = combined.filter(is_help).unwrap_or(error);
            outln!("{}", help.to_string().trim_end());
            if is_shared && !is_list {
                outln!("\n`quoratectl --api {other} {name} --help` describes the {other} form.");
            }
            Ok(Invocation::Done)
        }
        Err(error) if error.kind() == ErrorKind::InvalidSubcommand => {
            // This suggests similar commands of both sets.
            let combined = combined_error(arguments).filter(|it| it.kind() == error.kind());
            Err(usage_error(&combined.unwrap_or(error), None, uses_v3))
        }
        Err(error) => {
            let fits_other = is_shared && if uses_v3 { own().is_ok() } else { v3().is_ok() };
            let hint = if fits_other {
                Some(format!(
                    "this is the {other} form of `{name}`, which needs --api {other}"
                ))
            } else {
                is_surplus(&error).then(|| "put quotes around a value with spaces".to_owned())
            };
            Err(usage_error(&error, hint, uses_v3))
        }
    }
}

impl From<Cli> for Invocation {
    fn from(cli: Cli) -> Self {
        Self::Own(Box::new(cli))
    }
}

impl From<v3::Cli> for Invocation {
    fn from(cli: v3::Cli) -> Self {
        Self::V3(Box::new(cli))
    }
}

/// The last `--api` before `--`. The parsers report an invalid one.
fn api_flag(root: &clap::Command, arguments: &[OsString]) -> Option<Api> {
    let words = go_flags::normalize(root, arguments.iter().cloned());
    let flags = words.iter().take_while(|it| *it != "--");
    let value = flags.filter_map(|it| it.to_str()?.strip_prefix("--api="));
    Api::from_str(value.last()?, false).ok()
}

fn api_of_environment() -> Result<Api> {
    variable("API").map_or(Ok(Api::V3), |text| {
        Api::from_str(&text, false).map_err(|_| {
            Error::new(format!(
                "unsupported API version {text:?} in ETCDCTL_API or QUORATECTL_API: use 2 or 3"
            ))
        })
    })
}

/// The help or the error that the tree of all commands has for a line.
fn combined_error(arguments: &[OsString]) -> Option<clap::Error> {
    let root = help::command();
    let arguments = go_flags::normalize(&root, arguments.iter().cloned());
    root.try_get_matches_from(arguments).err()
}

fn find<'a>(root: &'a clap::Command, path: &[String]) -> Option<&'a clap::Command> {
    path.iter().try_fold(root, clap::Command::find_subcommand)
}

fn parse_etcdutl(arguments: &[OsString]) -> Result<Invocation> {
    match try_parse_v3::<v3::Etcdutl>(&v3::Etcdutl::command(), arguments) {
        Ok(etcdutl) => {
            let cli = etcdutl.into_cli().map_err(Error::in_v3_form)?;
            Ok(cli.map_or(Invocation::Done, Invocation::from))
        }
        Err(help) if is_help(&help) => {
            outln!("{}", help.to_string().trim_end());
            Ok(Invocation::Done)
        }
        Err(error) => Err(usage_error(&error, None, true)),
    }
}

fn try_parse<T: Parser>(command: &clap::Command, arguments: &[OsString]) -> Parsed<T> {
    let arguments = go_flags::normalize(command, arguments.iter().cloned());
    let mut matches = help::grouped(command.clone()).try_get_matches_from(arguments)?;
    T::from_arg_matches_mut(&mut matches)
}

/// Also accepts shortened commands, and a command's flags before it. A line that parses as it is
/// stays unchanged, because moving a repeated `--endpoints` would join its values.
fn try_parse_v3<T: Parser>(command: &clap::Command, arguments: &[OsString]) -> Parsed<T> {
    try_parse(command, arguments).or_else(|error| {
        if is_help(&error) {
            return Err(error);
        }
        let reordered = go_flags::commands_first(command, arguments);
        // `move` is short for `move-leader` only with a member ID. Otherwise it is our own command.
        let is_id = |it: &OsString| u64::from_str_radix(&it.to_string_lossy(), 16).is_ok();
        if arguments.contains(&"move".into())
            && reordered.get(1).is_some_and(|it| it == "move-leader")
            && !arguments.iter().skip(1).any(is_id)
        {
            return Err(error);
        }
        try_parse(command, &reordered)
    })
}

fn is_help(error: &clap::Error) -> bool {
    !error.use_stderr() || error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
}

fn usage_error(error: &clap::Error, hint: Option<String>, is_v3: bool) -> Error {
    let code = match (error.kind(), is_v3) {
        (ErrorKind::InvalidSubcommand, false) => exit::UNKNOWN_COMMAND,
        (ErrorKind::MissingRequiredArgument, true) => exit::v3::BAD_ARGUMENTS,
        (_, true) if is_surplus(error) => exit::v3::BAD_ARGUMENTS,
        _ => exit::FAILURE,
    };
    let mut message = error.to_string().trim_end().to_owned();
    message.extend(hint.map(|hint| format!("\nHint: {hint}")));
    Error::plain(message).with_exit(code)
}

/// Whether the line has an argument too many, rather than an unknown flag.
fn is_surplus(error: &clap::Error) -> bool {
    let argument = error.get(ContextKind::InvalidArg);
    error.kind() == ErrorKind::UnknownArgument
        && !argument.is_some_and(|argument| argument.to_string().starts_with('-'))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The shortest line of each command in the help, with `1` for every required value.
    fn lines(command: &clap::Command) -> Vec<String> {
        // Building fills the groups, and adds `help`.
        let mut command = command.clone();
        command.build();
        let mut line = command.get_name().to_owned();
        let groups = command.get_groups().filter(|it| it.is_required_set());
        let chosen = Vec::from_iter(groups.filter_map(|it| it.get_args().next()));
        let is_needed = |it: &&clap::Arg| it.is_required_set() || chosen.contains(&it.get_id());
        for argument in command.get_arguments().filter(is_needed) {
            let values = argument.get_possible_values();
            line.extend(argument.get_long().map(|long| format!(" --{long}")));
            line += " ";
            line += values.first().map_or("1", |it| it.get_name());
        }
        if !command.has_subcommands() {
            return vec![line];
        }
        let own = command
            .get_subcommands()
            .filter(|it| it.get_name() != "help" && !it.is_hide_set());
        let rests = own.flat_map(lines);
        rests.map(|rest| format!("{line} {rest}")).collect()
    }

    /// Adds what `lines` cannot derive.
    fn completed(mut line: String) -> String {
        line += match line.trim_start_matches("quoratectl ") {
            // Without a value, these would store `-w`.
            "set" | "mk" | "update" => " key value",
            // These need an argument unless they have a certain flag.
            "elect 1" | "purge" | "snapshot restore" => " 1",
            "init 1 1" => "=host",
            _ => "",
        };
        line
    }

    fn words(line: &str) -> Vec<OsString> {
        line.split(' ').map(OsString::from).collect()
    }

    #[test]
    fn every_command_takes_every_output_flag() {
        for flag in ["-w json", "-o json", "--json"] {
            for line in lines(&Cli::command()).into_iter().map(completed) {
                let cli = try_parse::<Cli>(&Cli::command(), &words(&format!("{line} {flag}")));
                let options = cli.expect(&line).options.with_environment(false);
                assert!(options.is_json(), "{line}");
            }
            for line in lines(&v3::Cli::command()).into_iter().map(completed) {
                let words = words(&format!("{line} {flag}"));
                try_parse_v3::<v3::Cli>(&v3::Cli::command(), &words).expect(&line);
            }
        }
    }

    #[test]
    fn the_api_flag_may_be_anywhere_before_a_command_to_run() {
        let arguments = words("c --api v2 lock -api=v3 a -- run --api v2");
        assert_eq!(api_flag(&help::command(), &arguments), Some(Api::V3));
    }
}
