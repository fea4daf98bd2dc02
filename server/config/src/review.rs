//! Reviews the configuration of an etcd member for `quoratectl move check`. Unlike a start, it goes
//! on after an error, and opens no file that a flag names.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::Path;

use quorate_util::memory;

use super::flags::{Flags, Setting};
use super::warnings::Warnings;
use super::{UsageError, command_line, file, spelling, table};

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

    /// Adds a configuration file. Fails if it cannot be read or parsed.
    pub fn add_file(&mut self, path: &Path) -> Result<(), UsageError> {
        let settings = file::read_each(path, &mut Warnings::default())?;
        settings.into_iter().for_each(|it| self.add(it));
        Ok(())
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

/// The least memory, as a power of two, whose default quota holds this much live data. `None` if
/// no default does.
#[must_use]
pub fn memory_for(live_bytes: u64) -> Option<u64> {
    // From 512 MiB to 32 GiB, where the quota has reached its highest default.
    let mut sizes = (29..=35).map(|exponent| 1 << exponent);
    sizes.find(|&it| memory::quota_within(it, memory::default_client_bytes(Some(it))) >= live_bytes)
}
