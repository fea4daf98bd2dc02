//! `--config-file`: flags as keys, in YAML or TOML, with the two sections that etcd has for TLS.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt::Display;
use std::fs;
use std::path::Path;

use serde_norway::Value;

use super::flags::{Layer, Setting};
use super::table::{self, Flag};
use super::{UsageError, hints};

/// A section of etcd's, whose keys are flags without this beginning.
struct Section {
    name: &'static str,
    prefix: &'static str,
}

const SECTIONS: [Section; 2] = [
    Section {
        name: "client-transport-security",
        prefix: "",
    },
    Section {
        name: "peer-transport-security",
        prefix: "peer-",
    },
];

/// The flags that a file gives. A name that ends in `.toml` means TOML, any other YAML.
///
/// # Errors
/// The file cannot be read, or has something that would be dropped.
pub(super) fn read(path: &Path) -> Result<Vec<Setting>, UsageError> {
    let file = File(path);
    let text = fs::read_to_string(path).map_err(|error| file.wrong(error))?;
    let mut given = Vec::new();
    for (key, value) in file.keys(file.tree(&text)?, "expected lines like `name: value`")? {
        let Some(section) = SECTIONS.iter().find(|section| section.name == key) else {
            given.extend(file.flag(&key, None, &value)?);
            continue;
        };
        let expected = format!("{key}: expected keys like cert-file below it");
        for (key, value) in file.keys(value, &expected)? {
            given.extend(file.flag(&key, Some(section), &value)?);
        }
    }
    Ok(given)
}

/// Where things are, to say so.
#[derive(Clone, Copy)]
struct File<'a>(&'a Path);

impl File<'_> {
    fn wrong(self, what: impl Display) -> UsageError {
        UsageError::new(format!("{}: {what}", self.0.display()))
    }

    /// Both formats as the same tree.
    fn tree(self, text: &str) -> Result<Value, UsageError> {
        let mut lines = text.lines().map(str::trim);
        let first = lines.find(|line| !line.is_empty() && !line.starts_with('#'));
        if let Some(line) = first.filter(|line| is_variable(line)) {
            return Err(self.wrong(format_args!(
                "{line:?} is an environment variable; pass the file to systemd as \
                 EnvironmentFile=, or rewrite it as `name: value`"
            )));
        }
        if self.0.extension().is_none_or(|format| format != "toml") {
            return serde_norway::from_str(text).map_err(|error| self.wrong(error));
        }
        toml::from_str(text).map_err(|error| {
            let before = error.span().and_then(|span| text.get(..span.start));
            let line = before.unwrap_or_default().matches('\n').count() + 1;
            self.wrong(format_args!("line {line}: {}", error.message()))
        })
    }

    /// What stands below a key, or in the whole file.
    fn keys(self, tree: Value, expected: &str) -> Result<BTreeMap<String, Value>, UsageError> {
        if tree.is_null() {
            return Ok(BTreeMap::new());
        }
        // A list has no keys, and a number is none.
        let keys = serde_norway::from_value::<BTreeMap<String, Value>>(tree);
        keys.map_err(|_| self.wrong(expected))
    }

    /// The flag that a key means; nothing where it has no value.
    fn flag(
        self,
        key: &str,
        section: Option<&Section>,
        value: &Value,
    ) -> Result<Option<Setting>, UsageError> {
        let (place, prefix) = match section {
            Some(section) => (format!("{key} in {}", section.name), section.prefix),
            None => (key.to_owned(), ""),
        };
        let name = format!("{prefix}{key}");
        let Some(flag) = table::find(&name).filter(|flag| can_be_in_a_file(flag)) else {
            let near = hints::near(&name).filter(|flag| can_be_in_a_file(flag));
            let near = near.and_then(|flag| flag.name.strip_prefix(prefix));
            let meant = near.map_or_else(String::new, |key| format!(": did you mean {key}?"));
            return Err(self.wrong(format_args!("unknown key {place}{meant}")));
        };
        let Some(value) = scalar(value) else {
            let what = format_args!("{place}: expected a value, not a mapping");
            return Err(self.wrong(what));
        };
        Ok((!value.is_empty()).then(|| Setting {
            flag,
            value: OsString::from(value),
            layer: Layer::File,
            origin: format!("{} has {place}", self.0.display()),
        }))
    }
}

fn can_be_in_a_file(flag: &Flag) -> bool {
    !matches!(flag.current_name(), "config-file" | "help" | "version")
}

/// Whether a line is `ETCD_NAME=value`, as packages of etcd have them in `/etc/etcd/etcd.conf`.
fn is_variable(line: &str) -> bool {
    let line = line.strip_prefix("export ").unwrap_or(line);
    let name = line.split_once('=').map_or("", |(name, _)| name);
    name.starts_with("ETCD_") || name.starts_with("QUORATE_")
}

/// A value as the command line has it. A list has commas there.
fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::Null => Some(String::new()),
        Value::Bool(value) => Some(value.to_string()),
        Value::Number(value) => Some(value.to_string()),
        Value::String(value) => Some(value.clone()),
        Value::Sequence(all) => {
            let all: Option<Vec<_>> = all.iter().map(scalar).collect();
            all.map(|all| all.join(","))
        }
        Value::Mapping(_) | Value::Tagged(_) => None,
    }
}
