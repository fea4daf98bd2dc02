//! Reads flags from `QUORATE_*`, `ETCD_*` and `QUORATE_DEFAULT_*` environment variables.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};

use quorate_util::endpoint::has_scheme;

use super::file::SECURITY_KEYWORDS;
use super::flags::{Layer, Setting};
use super::table::{Flag, State};
use super::warnings::Warnings;
use super::{UsageError, hints, table, values};

/// With either of these, Bitnami's image enables authentication.
const ROOT_PASSWORDS: [&str; 2] = ["ETCD_ROOT_PASSWORD", "ETCD_ROOT_PASSWORD_FILE"];

/// Returns the settings. Refuses variables that are mistakes, and warns of other unknown ones.
pub(super) fn read(environment: &[(OsString, OsString)], warnings: &mut Warnings) -> Vec<Setting> {
    let (mut given, mut unknown) = (Vec::new(), Vec::new());
    // An empty variable counts as unset.
    let mut set = Vec::from_iter(environment.iter().filter(|(_, value)| !value.is_empty()));
    set.sort_by_key(|(variable, _)| variable);
    for (variable, value) in set {
        let variable = &*variable.to_string_lossy();
        let Some((layer, name)) = name(variable) else {
            if let Some(flag) = behind_misspelled_prefix(variable) {
                refuse(variable, Layer::Quorate, flag, warnings);
            }
            continue;
        };
        match table::find(&name) {
            Some(flag) if flag.name == "dry-run" => {
                let text = format!("{variable} has no effect; unset it, and pass --dry-run");
                warnings.refusals.errors.push(UsageError::new(text));
            }
            // Container images use ETCD_VERSION for their own version.
            Some(flag) if matches!(flag.current_name(), "version" | "help") => {}
            Some(flag) => given.push(Setting {
                flag,
                value: value.clone(),
                layer,
                origin: format!("{variable} is set"),
            }),
            None if ROOT_PASSWORDS.contains(&variable) || is_of_service(&name, value) => {}
            None => unknown.extend(check_unknown(variable, layer, &name, value, warnings)),
        }
    }
    if !unknown.is_empty() {
        let unknown = unknown.join(" ");
        warnings.push(format!("ignoring unknown environment variables: {unknown}"));
    }
    given
}

/// The variable that asks for authentication, if one is set.
pub(super) fn root_password(environment: &[(OsString, OsString)]) -> Option<&'static str> {
    let is_set = |name: &&str| (environment.iter()).any(|it| it.0 == **name && !it.1.is_empty());
    ROOT_PASSWORDS.into_iter().find(is_set)
}

/// Parses the lines of an `EnvironmentFile`. As in systemd, the last value of a name counts.
#[must_use]
pub fn assignments(text: &str) -> BTreeMap<String, String> {
    let lines = text
        .lines()
        .filter(|it| !it.trim_start().starts_with(['#', ';']));
    let text = Vec::from_iter(lines).join("\n").replace("\\\n", "");
    let pairs = text.lines().filter_map(|it| it.split_once('='));
    let clean = |it: &str| it.trim().trim_matches(['"', '\'']).to_owned();
    pairs
        .map(|(name, value)| (clean(name), clean(value)))
        .collect()
}

/// Refuses a variable that was meant as a setting, or else returns its entry for the warning.
/// Images and installers have many `ETCD_*` variables of their own, so one of those is refused only
/// if it misspells a restriction of access.
fn check_unknown(
    variable: &str,
    layer: Layer,
    name: &str,
    value: &OsStr,
    warnings: &mut Warnings,
) -> Option<String> {
    let meant = hints::misspelled(name).or_else(|| embedded(name));
    let meant = meant.or_else(|| hints::near(name).or_else(|| with_other_ending(name)));
    let is_refused = |flag: &Flag| match layer {
        // Bitnami's image passes `ETCD_CONF_FILE` to its own script.
        Layer::Etcd if name == "conf-file" || hints::misspelled(name).is_none() => false,
        Layer::Etcd if is_off(value) => flag.default == "true",
        Layer::Etcd => table::restricts(flag),
        Layer::Default | Layer::File | Layer::Quorate | Layer::CommandLine => true,
    };
    match meant {
        Some(flag) if is_refused(flag) => refuse(variable, layer, flag, warnings),
        Some(flag) => return Some(format!("{variable} (not {}?)", layer.spell(flag))),
        None if layer == Layer::Default || layer == Layer::Quorate && resembles_setting(name) => {
            warnings.refuse_input(UsageError::new(format!(
                "unknown environment variable {variable}: unset it, or see quorate --help for the \
                 name of the flag"
            )));
        }
        None => return Some(variable.to_owned()),
    }
    None
}

fn refuse(variable: &str, layer: Layer, meant: &Flag, warnings: &mut Warnings) {
    let spelled = layer.spell(meant);
    let text = format!("unknown environment variable {variable}: did you mean {spelled}?");
    warnings.refuse(meant, text);
}

/// Whether Kubernetes sets this variable for a Service, as it does `QUORATE_SERVICE_HOST` and
/// `QUORATE_CLIENT_PORT_2379_TCP_ADDR`.
fn is_of_service(name: &str, value: &OsStr) -> bool {
    let words = Vec::from_iter(name.split('-'));
    let is_address = words.last() == Some(&"port") && has_scheme(&value.to_string_lossy());
    is_address
        || words.windows(2).any(|pair| match pair {
            ["service", "host" | "port"] => true,
            ["port", number] => number.parse::<u16>().is_ok(),
            _ => false,
        })
}

/// Whether `name` starts as a flag does, or concerns access. Others, such as `QUORATE_IMAGE` and
/// the `QUORATE_LOCK_KEY` of `quoratectl lock`, are for scripts.
fn resembles_setting(name: &str) -> bool {
    let first = name.split('-').next();
    let mut flags = table::all().filter(|flag| flag.state != State::Ignored);
    let concerns_access = |word| SECURITY_KEYWORDS.contains(&word) || word == "password";
    flags.any(|flag| flag.name.split('-').next() == first) || name.split('-').any(concerns_access)
}

/// The flag of a variable like `QOURATE_NAME`.
fn behind_misspelled_prefix(variable: &str) -> Option<&'static Flag> {
    let name = variable.to_ascii_lowercase().replace('_', "-");
    let (prefix, name) = name.split_once('-')?;
    hints::closest(prefix, ["quorate"].into_iter()).and_then(|_| table::find(name))
}

fn name(variable: &str) -> Option<(Layer, String)> {
    let mut layers = [Layer::Default, Layer::Quorate, Layer::Etcd].into_iter();
    let (layer, name) = layers.find_map(|it| Some((it, variable.strip_prefix(it.prefix())?)))?;
    Some((layer, name.to_ascii_lowercase().replace('_', "-")))
}

/// The longest flag of several words within `name`, as in `ETCD_CFG_TRUSTED_CA_FILE`.
fn embedded(name: &str) -> Option<&'static Flag> {
    let words = format!("-{name}-");
    let flags = table::all().filter(|flag| flag.name.contains('-'));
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
    values::boolean(&value.to_string_lossy()) == Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_environment_file_is_read_as_systemd_does() {
        let parsed = assignments("A=1\n#B=2\n A = \"/x y\"\nC=a=\\\nb\n\n");
        let parsed = Vec::from_iter(parsed.iter().map(|(name, value)| (&**name, &**value)));
        assert_eq!(parsed, [("A", "/x y"), ("C", "a=b")]);
    }
}
