//! Parses `--log-outputs` and the flags for log rotation.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use quorate_util::endpoint::has_scheme;
use serde_json::Value;

use super::UsageError;
use super::flags::Flags;
use super::values::items;
use super::warnings::Warnings;

/// Where the log goes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogOptions {
    /// Without duplicates.
    pub outputs: Vec<LogOutput>,
    /// How files are rotated, if they are.
    pub rotation: Option<Rotation>,
}

/// One of `--log-outputs`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogOutput {
    /// Standard error.
    Stderr,
    /// Standard output.
    Stdout,
    /// A file, to which lines are appended.
    File(PathBuf),
}

/// `--log-rotation-config-json`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rotation {
    /// The size at which a file is rotated.
    pub bytes_max: u64,
    /// How long rotated files are kept.
    pub age_max: Option<Duration>,
    /// How many rotated files are kept.
    pub backups_max: Option<u64>,
    /// Whether rotated files are compressed with gzip.
    pub compresses: bool,
}

impl LogOptions {
    /// Only standard error.
    pub fn stderr() -> Self {
        Self {
            outputs: vec![LogOutput::Stderr],
            rotation: None,
        }
    }

    pub(super) fn check(flags: &Flags, warnings: &mut Warnings) -> Result<Self, UsageError> {
        // Files written for etcd 3.4 may set both names.
        let uses_old_name = flags.is_given("log-output") && flags.text("log-outputs") == "default";
        let name = if uses_old_name {
            "log-output"
        } else {
            "log-outputs"
        };
        let outputs = flags.read(name, outputs)?;
        let mut rotation = None;
        if flags.is_on("enable-log-rotation") {
            let (settings, wants_local_time) = flags.read("log-rotation-config-json", settings)?;
            if !outputs.iter().any(|it| matches!(it, LogOutput::File(_))) {
                warnings.push("ignoring --enable-log-rotation: --log-outputs has no file".into());
            } else if wants_local_time {
                warnings.push("ignoring localtime: rotated log files are named in UTC".into());
            }
            rotation = Some(settings);
        }
        Ok(Self { outputs, rotation })
    }
}

fn outputs(text: &str) -> Result<Vec<LogOutput>, String> {
    let mut outputs = items(text).map(output).collect::<Result<Vec<_>, _>>()?;
    outputs.sort();
    outputs.dedup();
    if outputs.is_empty() {
        return Err("expected stderr, stdout or the path of a file".to_owned());
    }
    Ok(outputs)
}

fn output(item: &str) -> Result<LogOutput, String> {
    Ok(match item {
        // systemd passes a service's standard error to the journal.
        "default" | "stderr" | "/dev/stderr" | "systemd/journal" => LogOutput::Stderr,
        "stdout" | "/dev/stdout" => LogOutput::Stdout,
        _ if has_scheme(item) => {
            let url = url::Url::parse(item)
                .ok()
                .filter(|it| it.scheme() == "file");
            let path = url.and_then(|url| url.to_file_path().ok());
            LogOutput::File(path.ok_or_else(|| format!("{item} is not the URL of a local file"))?)
        }
        _ => LogOutput::File(item.into()),
    })
}

/// Parses etcd's rotation settings, and whether they ask for local time. As in etcd, the case of a
/// key does not matter, and unknown keys are ignored.
fn settings(text: &str) -> Result<(Rotation, bool), String> {
    let fields: BTreeMap<String, Value> = serde_json::from_str(text)
        .map_err(|error| format!("expected a JSON object like {{\"maxsize\": 100}}: {error}"))?;
    let field = |name: &str| {
        let found = fields
            .iter()
            .find(|(key, _)| key.eq_ignore_ascii_case(name));
        found.map(|(_, value)| value).filter(|it| !it.is_null())
    };
    let nonzero = |name| -> Result<_, String> {
        let number = field(name).map_or(Some(0), Value::as_u64);
        let number = number.ok_or_else(|| format!("{name} must be a whole number, 0 or more"))?;
        Ok((number > 0).then_some(number))
    };
    let switch = |name| {
        let is_on = field(name).map_or(Some(false), Value::as_bool);
        is_on.ok_or_else(|| format!("{name} must be true or false"))
    };
    let rotation = Rotation {
        bytes_max: nonzero("maxsize")?.unwrap_or(100).saturating_mul(1 << 20),
        age_max: nonzero("maxage")?.map(|days| Duration::from_secs(days.saturating_mul(86_400))),
        backups_max: nonzero("maxbackups")?,
        compresses: switch("compress")?,
    };
    Ok((rotation, switch("localtime")?))
}
