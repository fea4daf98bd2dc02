//! Reads flags from `QUORATE_*` and `ETCD_*` environment variables.

use std::ffi::OsString;

use super::flags::{Layer, Setting};
use super::{UsageError, hints, table};

/// The flags that the environment gives, and a warning of variables that name none.
///
/// # Errors
/// A variable that names none was probably meant to keep somebody out.
pub(super) fn read(
    environment: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<(Vec<Setting>, Option<String>), UsageError> {
    let mut given = Vec::new();
    let mut unknown = Vec::new();
    for (variable, value) in environment {
        let Some((variable, layer, name)) = variable.to_str().and_then(name) else {
            continue;
        };
        match table::find(&name) {
            // Images set ETCD_VERSION to something else. An empty variable counts as not set.
            Some(flag) if matches!(flag.current_name(), "version" | "help") || value.is_empty() => {
            }
            Some(flag) => given.push(Setting {
                flag,
                value,
                layer,
                origin: format!("{variable} is set"),
            }),
            None => unknown.push(match hints::near(&name) {
                Some(flag) => {
                    let (prefix, _) = variable.split_once('_').unwrap_or_default();
                    let meant = flag.name.to_ascii_uppercase().replace('-', "_");
                    if table::restricts(flag) {
                        return Err(UsageError::new(format!(
                            "unknown environment variable {variable}: did you mean \
                             {prefix}_{meant}?"
                        )));
                    }
                    format!("{variable} (not {prefix}_{meant}?)")
                }
                None => variable.to_owned(),
            }),
        }
    }
    unknown.sort();
    let unknown = (!unknown.is_empty()).then(|| {
        let unknown = unknown.join(" ");
        format!("ignoring unknown environment variables: {unknown}")
    });
    Ok((given, unknown))
}

/// The flag that a variable gives, in its words.
fn name(variable: &str) -> Option<(&str, Layer, String)> {
    let (layer, name) = match variable.split_once('_')? {
        ("ETCD", name) => (Layer::Etcd, name),
        ("QUORATE", name) => (Layer::Quorate, name),
        _ => return None,
    };
    Some((variable, layer, name.to_ascii_lowercase().replace('_', "-")))
}
