//! Reviews the configuration of an etcd member for `quoratectl move check`. Unlike a start, it goes
//! on after an error, and opens no file that a flag names.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::Path;

use quorate_util::memory;

use super::flags::{Flags, Setting};
use super::warnings::Warnings;
use super::{UsageError, command_line, environment, file, spelling, table};

/// The variable whose words Debian's unit passes to etcd.
const ARGUMENTS: &str = "DAEMON_ARGS";

const QUOTES: [char; 2] = ['"', '\''];

/// What quorate would make of etcd's settings.
#[derive(Debug, Default)]
pub struct Review {
    /// The errors with which quorate would refuse to start.
    pub refused: BTreeSet<String>,
    /// The flags that have no effect in quorate.
    pub ignored: BTreeSet<&'static str>,
    /// The flags that differ from their defaults, except for secrets.
    pub changed: BTreeMap<&'static str, String>,
}

impl Review {
    /// Adds the arguments after the program's name.
    pub fn add_arguments(&mut self, arguments: &[String]) {
        // A negative number is a value.
        let is_value = |it: &String| !it.starts_with('-') || it.parse::<i64>().is_ok();
        for flag in arguments.chunk_by(|_, next| is_value(next)) {
            let settings = command_line::read(flag.iter().map(OsString::from));
            settings.into_iter().for_each(|it| self.add(it));
        }
    }

    /// Adds a configuration file, or a file of variables. Fails if it cannot be read or parsed.
    pub fn add_file(&mut self, path: &Path) -> Result<(), UsageError> {
        // Reading it as a configuration file reports the error.
        let variables = variables(&file::read_text(path).unwrap_or_default());
        if !variables.is_empty() {
            self.add_variables(&variables);
            return Ok(());
        }
        let settings = file::read_each(path, &mut Warnings::default())?;
        settings.into_iter().for_each(|it| self.add(it));
        // That flag named this file.
        self.changed.remove("config-file");
        Ok(())
    }

    fn add_variables(&mut self, variables: &[(OsString, OsString)]) {
        let mut warnings = Warnings::default();
        let settings = environment::read(variables, &mut warnings).into_iter();
        let refusals = warnings.refusals.errors.into_iter();
        (settings.map(Ok).chain(refusals.map(Err))).for_each(|it| self.add(it));
        for (_, value) in variables.iter().filter(|(name, _)| name == ARGUMENTS) {
            let words = value.to_string_lossy().replace(QUOTES, "");
            self.add_arguments(&Vec::from_iter(words.split_whitespace().map(str::to_owned)));
        }
    }

    fn add(&mut self, setting: Result<Setting, UsageError>) {
        if let Err(error) = setting.and_then(|it| self.validate(it)) {
            self.refused.insert(error.to_string());
        }
    }

    fn validate(&mut self, setting: Setting) -> Result<(), UsageError> {
        let setting = spelling::normalize(setting, &mut Warnings::default());
        let (name, value) = (setting.flag.current_name(), setting.value.to_string_lossy());
        if table::find(name).is_some_and(|it| it.default != value && !it.is_secret()) {
            self.changed.insert(name, value.into_owned());
        }
        let mut flags = Flags::default();
        flags.add(setting)?;
        self.ignored.extend(flags.validate()?);
        Ok(())
    }
}

/// etcd's variables in a file that systemd or a shell reads.
fn variables(text: &str) -> Vec<(OsString, OsString)> {
    let lines = text
        .lines()
        .map(|line| line.trim_start().trim_start_matches("export "));
    let assignments = environment::assignments(&Vec::from_iter(lines).join("\n"));
    let variables = assignments.into_iter().filter_map(|(name, value)| {
        let value = value.replace('\t', " ");
        let value = value.split(" #").next()?.trim().trim_matches(QUOTES);
        // What a shell would substitute is unknown, and an empty variable counts as unset.
        let value = if value.contains(['$', '`']) {
            ""
        } else {
            value
        };
        (name.starts_with("ETCD_") || name == ARGUMENTS).then(|| (name.into(), value.into()))
    });
    variables.collect()
}

/// The least memory, as a power of two, whose default quota holds this much live data. `None` if
/// no default does.
#[must_use]
pub fn memory_for(live_bytes: u64) -> Option<u64> {
    // From 512 MiB to 32 GiB, where the quota has reached its highest default.
    let mut sizes = (29..=35).map(|exponent| 1 << exponent);
    sizes.find(|&it| memory::quota_within(it, memory::default_client_bytes(Some(it))) >= live_bytes)
}
