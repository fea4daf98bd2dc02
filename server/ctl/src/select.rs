//! Decides whether a command line is meant for the v2 or the v3 commands.
//!
//! The two command sets share names but not flags, so a line is tried with the parser of each.
//! Unless v3 is selected, a line that version 0.1.0 could run keeps its meaning.

use std::ffi::OsString;

use clap::error::{ContextKind, ErrorKind};
use clap::{CommandFactory as _, Parser};

use crate::cli::{Cli, Command};
use crate::error::{Error, Result, exit};
use crate::options::{Selection, variable};
use crate::output::outln;
use crate::program::{is_drop_in, program_name};
use crate::v3_flags::V3Flags;
use crate::{go_flags, help, output_flags, v3};

type Parsed<T> = std::result::Result<T, clap::Error>;

pub(crate) struct Invocation {
    pub(crate) selection: Selection,
    pub(crate) v2: Option<Cli>,
    pub(crate) v3: Option<v3::Cli>,
}

/// Parses the arguments. Prints any help, in which case there is nothing to run.
pub(crate) fn parse(mut arguments: Vec<OsString>) -> Result<Invocation> {
    if program_name() == "etcdutl" {
        return parse_etcdutl(&arguments);
    }
    // A valid v2 line is left alone: in `set /args --api=v2`, the last word is a value.
    let is_valid_v2_line = try_parse::<Cli>(Cli::command(), &arguments)
        .is_ok_and(|cli| !matches!(cli.command, Some(Command::Bench(_))));
    let flag = match is_valid_v2_line {
        true => None,
        false => take_api_flag(&mut arguments),
    };
    keep_flag_as_value(&mut arguments);
    let selection = match (flag, variable("API").as_deref()) {
        (Some("v3"), _) => Selection::V3ByFlag,
        (Some(_), _) | (None, Some("2" | "v2")) => Selection::V2,
        (None, Some("3" | "v3")) => Selection::V3ByVariable,
        (None, _) if is_drop_in() => Selection::V3ByVariable,
        (None, _) => Selection::None,
    };
    let v3_command = match selection.has_strict_output() {
        true => output_flags::added_to_v3(v3::Cli::command()),
        false => v3::Cli::command(),
    };
    let v3 = try_parse_v3::<v3::Cli>(v3_command, &arguments);
    let runs_in_v3 = v3.is_ok() && selection != Selection::V2;
    let mut v2 = try_parse_v2(&arguments, selection, runs_in_v3);
    if let (Some(api), Ok(Some(Command::Bench(_)))) = (flag, v2.as_ref().map(|it| &it.command)) {
        // `bench` has an `--api` flag of its own, so give back the one that was removed.
        arguments.push(format!("--api={api}").into());
        v2 = try_parse_v2(&arguments, selection, runs_in_v3);
    }
    let invocation = |v2: Option<Cli>, v3| {
        if let Some(v2) = &v2 {
            output_flags::check_in_v2(&v2.options)?;
        }
        Ok(Invocation { selection, v2, v3 })
    };
    // Return what can run. Otherwise choose the error or help to show, and note its parser.
    let (error, is_v3) = match (v2, v3) {
        (Ok(v2), _) if selection == Selection::V2 => return invocation(Some(v2), None),
        (Ok(v2), _) if matches!(v2.command, Some(Command::Move(_))) => {
            return invocation(Some(v2), None);
        }
        (Ok(v2), Ok(v3)) => {
            let v2 = keeps_v2(&v2, selection, &arguments).then_some(v2);
            return invocation(v2, Some(v3));
        }
        (Ok(v2), Err(error)) if is_v3_mistake(&v2, &error, selection) => (error, true),
        (Ok(v2), Err(_)) => return invocation(Some(v2), None),
        (Err(error), Ok(_)) if selection == Selection::V2 => {
            let code = exit_code(&error, false);
            let message = "this is a v3 command line, but ETCDCTL_API or --api selects v2";
            return Err(Error::new(message).with_exit(code));
        }
        (Err(_), Ok(v3)) => return invocation(None, Some(v3)),
        (Err(v2), Err(_)) if selection == Selection::V2 => (v2, false),
        // Report the error of the parser that got further. v3 wins a tie only if it is selected.
        (Err(v2), Err(v3)) => match (progress(&v3), selection.is_v3()) > (progress(&v2), false) {
            true => (v3, true),
            false => (v2, false),
        },
    };
    if !is_help(&error) {
        return Err(usage_error(&error, is_v3));
    }
    // Show the combined help of both sets if no API is selected. Also show it at the top level with
    // v3, where quorate's own commands are still available.
    let is_combined = selection == Selection::None && !is_v3
        || selection.is_v3() && program_name() == "quoratectl" && !names_command(&arguments);
    let combined = is_combined.then(|| {
        let arguments = go_flags::normalize(help::command(), arguments.into_iter());
        help::command().try_get_matches_from(arguments).err()
    });
    let help = combined.flatten().filter(is_help).unwrap_or(error);
    outln!("{}", help.to_string().trim_end());
    invocation(None, None)
}

fn names_command(arguments: &[OsString]) -> bool {
    let root = help::command();
    let mut words = arguments.iter().skip(1);
    words.any(|word| root.find_subcommand(word).is_some())
}

fn parse_etcdutl(arguments: &[OsString]) -> Result<Invocation> {
    let v3 = match try_parse_v3::<v3::Etcdutl>(v3::Etcdutl::command(), arguments) {
        Ok(etcdutl) => etcdutl.into_cli().map_err(Error::in_v3_form)?,
        Err(help) if is_help(&help) => {
            outln!("{}", help.to_string().trim_end());
            None
        }
        Err(error) => return Err(usage_error(&error, true)),
    };
    Ok(Invocation {
        selection: Selection::V3ByFlag,
        v2: None,
        v3,
    })
}

fn try_parse<T: Parser>(command: clap::Command, arguments: &[OsString]) -> Parsed<T> {
    let arguments = go_flags::normalize(command.clone(), arguments.iter().cloned());
    let mut matches = help::grouped(command).try_get_matches_from(arguments)?;
    T::from_arg_matches_mut(&mut matches)
}

/// Also accepts `-w` after any command: with strict output, or if the line could not run otherwise.
fn try_parse_v2(arguments: &[OsString], selection: Selection, runs_in_v3: bool) -> Parsed<Cli> {
    let plain = try_parse(Cli::command(), arguments);
    if !selection.has_strict_output() && (plain.is_ok() || runs_in_v3) {
        return plain;
    }
    let mut cli: Cli = match try_parse(output_flags::added_to_v2(Cli::command()), arguments) {
        Ok(cli) => cli,
        // The other error would blame `-w`.
        Err(error) if !is_help(&error) && plain.as_ref().is_err_and(|it| !is_help(it)) => {
            return Err(error);
        }
        Err(_) => return plain,
    };
    let options = &mut cli.options;
    options.json |= options.is_json() || options.write_out.as_deref() == Some("json");
    Ok(cli)
}

/// Also accepts shortened commands, and a command's flags before it. A line that parses as it is
/// stays unchanged, because moving a repeated `--endpoints` would join its values.
fn try_parse_v3<T: Parser>(command: clap::Command, arguments: &[OsString]) -> Parsed<T> {
    try_parse(command.clone(), arguments).or_else(|error| {
        if is_help(&error) {
            return Err(error);
        }
        let reordered = go_flags::commands_first(command.clone(), arguments);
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

fn take_api_flag(arguments: &mut Vec<OsString>) -> Option<&'static str> {
    let (mut position, mut found) = (1, None);
    while let Some(argument) = arguments.get(position).filter(|it| *it != "--") {
        let (value, words) = match argument.to_str().unwrap_or_default() {
            "--api" | "-api" => (arguments.get(position + 1).and_then(|it| it.to_str()), 2),
            text => (
                text.strip_prefix("--api=").or(text.strip_prefix("-api=")),
                1,
            ),
        };
        match ["v2", "v3"].into_iter().find(|&api| Some(api) == value) {
            Some(api) => {
                found = Some(api);
                arguments.drain(position..position + words);
            }
            None => position += 1,
        }
    }
    found
}

/// Moves one of the [`V3Flags`] behind `--` if it stands where a v2 write has its value, and no
/// other value follows. Releases up to 0.4.0 did not know these flags, and stored such a word.
fn keep_flag_as_value(arguments: &mut Vec<OsString>) {
    /// No real argument can contain this.
    const MARK: &str = "\0";

    let is_value = |&position: &usize| {
        let mut marked = arguments.clone();
        marked[position] = MARK.into();
        let marked = go_flags::normalize(Cli::command(), marked.into_iter());
        let matches = Cli::command()
            .try_get_matches_from(marked)
            .unwrap_or_default();
        matches.subcommand().is_some_and(|(_, command)| {
            let words = |id| command.try_get_raw(id).ok().flatten().into_iter().flatten();
            words("value").chain(words("_surplus")).eq([MARK])
        })
    };
    let end = arguments.iter().take_while(|it| *it != "--").count();
    if V3Flags::are_among(arguments)
        && let Some(position) = (1..end)
            .filter(|&it| V3Flags::are_among(&arguments[it..=it]))
            .find(is_value)
    {
        arguments.truncate(end);
        let value = arguments.remove(position);
        arguments.extend(["--".into(), value]);
    }
}

/// Whether a line that is valid in both sets goes to v2 first.
fn keeps_v2(v2: &Cli, selection: Selection, arguments: &[OsString]) -> bool {
    match selection {
        _ if V3Flags::are_among(arguments) => false,
        Selection::None | Selection::V2 => true,
        // Backup jobs that run `quoratectl snapshot` with `ETCDCTL_API=3` must keep getting
        // quorate's file format, which the v2 form writes. Only a program named `etcdctl` switches
        // to etcd's. A line with `--json`, or `-` for standard output, was not written for etcdctl,
        // which has neither, so it stays with v2 too. Strict output exempts `--json`.
        Selection::V3ByVariable => {
            let is_snapshot = matches!(v2.command, Some(Command::Snapshot(_)));
            let replaces_etcdctl = program_name() == "etcdctl"
                && variable("SNAPSHOT_FORMAT").is_none_or(|it| it == "etcd")
                && !arguments.iter().any(|it| it == "-");
            is_snapshot && !replaces_etcdctl || v2.options.json && !selection.has_strict_output()
        }
        Selection::V3ByFlag => false,
    }
}

/// Whether a line that only v2 accepts is still to be reported as a wrong v3 line.
fn is_v3_mistake(v2: &Cli, v3: &clap::Error, selection: Selection) -> bool {
    let Some(command) = v2.command.as_ref().filter(|_| selection.is_v3()) else {
        return false;
    };
    let is_refused = match selection {
        Selection::V3ByFlag => command.needs_v2(),
        Selection::None | Selection::V2 | Selection::V3ByVariable => {
            // v3 has no `--http3`, which must not choose the API any more than an output flag.
            let is_strict = selection.has_strict_output() && v2.options.http3;
            (program_name() == "etcdctl" || is_strict)
                && command.is_from_etcdctl()
                && command.needs_v2()
        }
    };
    // v2's parser leaves it to the commands to report missing arguments.
    is_refused || v3.kind() == ErrorKind::MissingRequiredArgument
}

fn is_help(error: &clap::Error) -> bool {
    !error.use_stderr() || error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
}

/// Ranks an error by how far parsing got: an unknown subcommand, an unknown argument, or further.
fn progress(error: &clap::Error) -> usize {
    let early = [ErrorKind::InvalidSubcommand, ErrorKind::UnknownArgument];
    let position = early.iter().position(|&kind| kind == error.kind());
    position.unwrap_or(early.len())
}

fn usage_error(error: &clap::Error, is_v3: bool) -> Error {
    Error::plain(error.to_string().trim_end()).with_exit(exit_code(error, is_v3))
}

fn exit_code(error: &clap::Error, is_v3: bool) -> u8 {
    match (error.kind(), is_v3) {
        (ErrorKind::InvalidSubcommand, false) => exit::UNKNOWN_COMMAND,
        (ErrorKind::MissingRequiredArgument, true) => exit::v3::BAD_ARGUMENTS,
        (ErrorKind::UnknownArgument, true) if !is_about_flag(error) => exit::v3::BAD_ARGUMENTS,
        _ => exit::FAILURE,
    }
}

fn is_about_flag(error: &clap::Error) -> bool {
    let argument = error.get(ContextKind::InvalidArg);
    argument.is_some_and(|argument| argument.to_string().starts_with('-'))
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

    #[test]
    fn every_command_takes_w_json() {
        let words = |line: &str| line.split(' ').map(OsString::from).collect::<Vec<_>>();
        for line in lines(&Cli::command()).into_iter().map(completed) {
            let cli = try_parse_v2(&words(&format!("{line} -w json")), Selection::V2, false);
            let options = cli.expect(&line).options.with_environment(false);
            let has_own_flag = line.contains("snapshot status");
            assert!(options.is_json() || has_own_flag, "{line}");
        }
        for line in lines(&v3::Cli::command()).into_iter().map(completed) {
            for flag in ["-w json", "-o json", "--json"] {
                let command = output_flags::added_to_v3(v3::Cli::command());
                try_parse_v3::<v3::Cli>(command, &words(&format!("{line} {flag}"))).expect(&line);
            }
        }
    }

    #[test]
    fn the_api_flag_may_be_anywhere_before_a_command_to_run() {
        let words = |line: &str| line.split(' ').map(OsString::from).collect::<Vec<_>>();
        let mut arguments = words("c --api v2 lock --api=v3 --api x -- run --api v2");
        assert_eq!(take_api_flag(&mut arguments), Some("v3"));
        assert_eq!(arguments, words("c lock --api x -- run --api v2"));
    }
}
