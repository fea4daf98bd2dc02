//! Reads flags from `QUORATE_*`, `ETCD_*` and `QUORATE_DEFAULT_*` environment variables.

use std::ffi::{OsStr, OsString};

use super::flags::{Layer, Setting};
use super::table::Flag;
use super::warnings::Warnings;
use super::{UsageError, hints, table, values};

const UNKNOWN: &str = "ignoring unknown environment variables";

/// Warns of variables that name no flag, and fails if one misspells a flag that restricts access.
pub(super) fn read(
    environment: impl IntoIterator<Item = (OsString, OsString)>,
    warnings: &mut Warnings,
) -> Result<Vec<Setting>, UsageError> {
    let (mut given, mut unknown, mut doubts) = (Vec::new(), Vec::new(), Vec::new());
    for (variable, value) in environment {
        let Some((variable, layer, name)) = variable.to_str().and_then(name) else {
            continue;
        };
        if let Some(flag) = table::find(&name) {
            // Container images use ETCD_VERSION for their own version. Empty means unset.
            if !matches!(flag.current_name(), "version" | "help" | "dry-run") && !value.is_empty() {
                given.push(Setting {
                    flag,
                    value,
                    layer,
                    origin: format!("{variable} is set"),
                });
            }
            continue;
        }
        let misspelled = hints::misspelled(&name);
        let meant = misspelled.or_else(|| embedded_restriction(&name));
        let meant = meant.or_else(|| hints::near(&name));
        let Some(flag) = meant.or_else(|| with_other_ending(&name)) else {
            unknown.push(variable.to_owned());
            continue;
        };
        let meant = layer.spell(flag);
        let entry = format!("{variable} (not {meant}?)");
        // Bitnami's image passes `ETCD_CONF_FILE` to its own script.
        let is_harmless = flag.accepts_anything() || name == "conf-file";
        if is_off(&value) && flag.default != "true" || is_harmless {
            unknown.push(entry);
        } else if !table::restricts(flag) {
            doubts.push(format!("{UNKNOWN}: {entry}"));
        } else if misspelled.is_some() {
            return Err(UsageError::new(format!(
                "unknown environment variable {variable}: did you mean {meant}?"
            )));
        } else {
            doubts.push(format!(
                "ignoring {variable}, as etcd does: it names no flag and restricts nothing. \
                 Unless a script reads it, set {meant} instead"
            ));
        }
    }
    doubts.sort();
    for doubt in doubts {
        warnings.doubt(doubt);
    }
    unknown.sort();
    if !unknown.is_empty() {
        let unknown = unknown.join(" ");
        warnings.push(format!("{UNKNOWN}: {unknown}"));
    }
    Ok(given)
}

fn name(variable: &str) -> Option<(&str, Layer, String)> {
    let mut layers = [Layer::Default, Layer::Quorate, Layer::Etcd].into_iter();
    let (layer, name) = layers.find_map(|it| Some((it, variable.strip_prefix(it.prefix())?)))?;
    Some((variable, layer, name.to_ascii_lowercase().replace('_', "-")))
}

/// The longest security flag within `name`. Images pass such variables to their own scripts, as in
/// `ETCD_CFG_TRUSTED_CA_FILE`.
fn embedded_restriction(name: &str) -> Option<&'static Flag> {
    let words = format!("-{name}-");
    let flags = table::all().filter(|flag| table::restricts(flag));
    let embedded = flags.filter(|flag| words.contains(&format!("-{}-", flag.name)));
    embedded.max_by_key(|flag| flag.name.len())
}

/// The flag of several words that `name` spells without `-file`, or with a longer last word.
fn with_other_ending(name: &str) -> Option<&'static Flag> {
    table::all().find(|flag| {
        let stem = flag.name.strip_suffix("-file");
        let rest = name.strip_prefix(flag.name);
        name.contains('-') && (stem == Some(name) || rest.is_some_and(|it| !it.contains('-')))
    })
}

fn is_off(value: &OsStr) -> bool {
    value.is_empty() || values::boolean(&value.to_string_lossy()) == Ok(false)
}
