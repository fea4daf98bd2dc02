//! Reads `--config-file`: YAML or TOML with flag names as keys, and etcd's sections for TLS,
//! sockets and discovery.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt::Display;
use std::io;
use std::path::Path;

use quorate_util::files;

use super::document::{self, Node};
use super::flags::{Layer, Setting};
use super::table::{self, Flag, State};
use super::warnings::Warnings;
use super::{UsageError, hints};

struct Section {
    name: &'static str,
    /// The prefixes that turn a key into a flag name. The first that gives a known flag is used.
    prefixes: &'static [&'static str],
    example: &'static str,
}

const SECTIONS: [Section; 3] = [
    Section {
        name: "client-transport-security",
        prefixes: &["", "client-", "client-cert-"],
        example: "cert-file",
    },
    Section {
        name: "peer-transport-security",
        prefixes: &["peer-", "peer-cert-"],
        example: "cert-file",
    },
    Section {
        name: "socket-options",
        prefixes: &["socket-"],
        example: "reuse-port",
    },
];

const DISCOVERY_SECTION: &str = "discovery-config";

#[rustfmt::skip]
const DISCOVERY_KEYS: [(&str, &str); 13] = [
    (".token", "discovery-token"),
    (".client.endpoints", "discovery-endpoints"),
    (".client.dial-timeout", "discovery-dial-timeout"),
    (".client.request-timeout", "discovery-request-timeout"),
    (".client.keepalive-time", "discovery-keepalive-time"),
    (".client.keepalive-timeout", "discovery-keepalive-timeout"),
    (".client.secure.cert", "discovery-cert"),
    (".client.secure.key", "discovery-key"),
    (".client.secure.cacert", "discovery-cacert"),
    (".client.secure.insecure-transport", "discovery-insecure-transport"),
    (".client.secure.insecure-skip-tls-verify", "discovery-insecure-skip-tls-verify"),
    (".client.auth.username", "discovery-user"),
    (".client.auth.password", "discovery-password"),
];

/// An unknown key with one of these words may be meant to restrict access.
pub(super) const SECURITY_KEYWORDS: [&str; 8] = [
    "allowed", "auth", "ca", "cert", "cipher", "cors", "crl", "tls",
];

/// Returns each setting, or the error in its place. Fails if the file cannot be read or parsed.
pub(super) fn read_each(
    path: &Path,
    warnings: &mut Warnings,
) -> Result<Vec<Result<Setting, UsageError>>, UsageError> {
    let mut file = File { path, warnings };
    let root = file.parse()?;
    settings_of(&mut file, &root)
}

/// The text of a configuration file, in any encoding that a member reads.
pub fn read_text(path: &Path) -> io::Result<String> {
    files::read_text(path, document::BYTES_MAX)
}

/// The values that a member takes from this YAML text, by the flag's name. Paths stay as they are
/// written, and invalid settings are left out.
pub fn yaml_settings(text: &str) -> Result<BTreeMap<&'static str, String>, UsageError> {
    let root = document::parse_yaml(text).map_err(UsageError::new)?;
    let (path, warnings) = (Path::new("YAML"), &mut Warnings::default());
    let settings = settings_of(&mut File { path, warnings }, &root)?;
    let entry = |it: Setting| Some((it.flag.current_name(), it.value.into_string().ok()?));
    Ok(settings.into_iter().flatten().filter_map(entry).collect())
}

fn settings_of(
    file: &mut File<'_>,
    root: &Node,
) -> Result<Vec<Result<Setting, UsageError>>, UsageError> {
    let mut settings = Vec::new();
    for (key, value) in file.keys(root, "expected lines like `name: value`")? {
        if key == DISCOVERY_SECTION {
            settings.extend(file.discovery_settings("", value)?.into_iter().map(Ok));
            continue;
        }
        let Some(section) = SECTIONS.iter().find(|section| section.name == key) else {
            settings.extend(file.setting(&key, None, value).transpose());
            continue;
        };
        let expected = format!("{key}: expected keys like {} below it", section.example);
        for (key, value) in file.keys(value, &expected)? {
            settings.extend(file.setting(&key, Some(section), value).transpose());
        }
    }
    Ok(settings)
}

struct File<'a> {
    path: &'a Path,
    warnings: &'a mut Warnings,
}

impl File<'_> {
    fn error(&self, text: impl Display) -> UsageError {
        UsageError::new(format!("{}: {text}", self.path.display()))
    }

    fn warn(&mut self, text: impl Display) {
        let warning = self.error(text).to_string();
        self.warnings.push(warning);
    }

    fn parse(&self) -> Result<Node, UsageError> {
        let text = read_text(self.path).map_err(|error| self.error(error))?;
        let mut lines = text.lines().map(str::trim);
        let first = lines.find(|line| !line.is_empty() && !line.starts_with('#'));
        if let Some(line) = first.filter(|line| is_variable(line)) {
            return Err(self.error(format_args!(
                "{line:?} is an environment variable; pass the file to systemd as \
                 EnvironmentFile=, or rewrite it as `name: value`"
            )));
        }
        let extension = self.path.extension().unwrap_or_default();
        let parsed = if extension.eq_ignore_ascii_case("toml") {
            document::parse_toml(&text)
        } else {
            document::parse_yaml(&text)
        };
        parsed.map_err(|error| self.error(error + &document::hint(&text).unwrap_or_default()))
    }

    /// The entries of a mapping. As in etcd, case is ignored and the last of equal keys counts.
    fn keys<'n>(
        &mut self,
        node: &'n Node,
        expected: &str,
    ) -> Result<BTreeMap<String, &'n Node>, UsageError> {
        let mut keys = BTreeMap::new();
        for (key, value) in node.entries().ok_or_else(|| self.error(expected))? {
            let earlier = keys.insert(key.to_ascii_lowercase(), value);
            if earlier.is_some_and(|earlier| earlier != value) {
                self.warn(format_args!("{key} is set more than once; using the last"));
            }
        }
        Ok(keys)
    }

    fn discovery_settings(&mut self, path: &str, node: &Node) -> Result<Vec<Setting>, UsageError> {
        let key = format!("{DISCOVERY_SECTION}{path}");
        let mut settings = Vec::new();
        match path {
            "" | ".client" | ".client.secure" | ".client.auth" => {
                for (name, value) in self.keys(node, &format!("{key}: expected keys below it"))? {
                    settings.extend(self.discovery_settings(&format!("{path}.{name}"), value)?);
                }
            }
            // Discovery's messages are far smaller than any useful limit.
            ".client.max-request-bytes" | ".client.max-recv-bytes" => {}
            _ => {
                let known = DISCOVERY_KEYS.iter().find(|(known, _)| *known == path);
                let name = known.map_or(key.as_str(), |(_, flag)| *flag);
                settings.extend(self.setting(name, None, node)?);
            }
        }
        Ok(settings)
    }

    /// As in etcd, a relative path starts at the working directory. A TLS file that is not there
    /// may be beside the configuration file, so that a member's folder works from anywhere.
    fn locate(&self, flag: &Flag, value: String) -> OsString {
        if flag.is_path() && table::restricts(flag) && !Path::new(&value).exists() {
            let beside = self.path.with_file_name(&value);
            if beside.exists() {
                return beside.into();
            }
        }
        value.into()
    }

    /// `None` if the value is empty or the key is ignored.
    fn setting(
        &mut self,
        key: &str,
        section: Option<&Section>,
        value: &Node,
    ) -> Result<Option<Setting>, UsageError> {
        let (key_label, prefixes) = match section {
            Some(section) => (format!("{key} in {}", section.name), section.prefixes),
            None => (key.to_owned(), &[""][..]),
        };
        let text = value.text();
        let is_off = text
            .as_deref()
            .is_some_and(|text| text.is_empty() || boolean(text) == Some(false));
        // Old sample files repeat the section's prefix, as with `peer-client-cert-auth` inside the
        // peer section. etcd ignores such a key. It is accepted here only if it is on, so that it
        // never switches off what `client-cert-auth` switches on.
        let unprefixed = key
            .strip_prefix(prefixes[0])
            .filter(|_| !is_off)
            .unwrap_or(key);
        let flag = prefixes
            .iter()
            .find_map(|prefix| table::find(&format!("{prefix}{unprefixed}")));
        let Some(flag) = flag.filter(|flag| can_be_in_a_file(flag)) else {
            let name = format!("{}{unprefixed}", prefixes[0]);
            let near = hints::near(&name).filter(|flag| can_be_in_a_file(flag));
            // `enable_v2_api: false` would leave the API on.
            let is_misspelled = near.is_some_and(|flag| {
                let is_meant = flag.default == "true" || hints::misspelled(&name).is_some();
                is_meant && flag.state != State::Ignored && text.as_deref() != Some("")
            });
            let near = near.and_then(|flag| flag.name.strip_prefix(prefixes[0]));
            let hint = near.map_or_else(String::new, |key| format!(": did you mean {key}?"));
            // Experimental flags differ between etcd versions, which ignore unknown ones.
            let is_experiment = key.starts_with("experimental-")
                && section.is_none()
                && !key.split('-').any(|word| SECURITY_KEYWORDS.contains(&word));
            if is_misspelled || !is_off && !is_experiment {
                return Err(self.error(format_args!("unknown key {key_label}{hint}")));
            }
            self.warn(format_args!("ignoring unknown key {key_label}{hint}"));
            return Ok(None);
        };
        let Some(text) = text else {
            return Err(self.error(format_args!("{key_label}: expected a value, not a mapping")));
        };
        Ok((!text.is_empty()).then(|| Setting {
            flag,
            value: self.locate(flag, normalize(flag, text)),
            layer: Layer::File,
            origin: format!("{} has {key_label}", self.path.display()),
        }))
    }
}

/// Rewrites YAML 1.1 booleans and numbers, but only for flags of that type: `name: no` is a name.
fn normalize(flag: &Flag, text: String) -> String {
    match (flag.takes, boolean(&text)) {
        ("", Some(on)) => on.to_string(),
        ("MS" | "BYTES" | "COUNT", _) => text.trim_end_matches(".0").replace('_', ""),
        (_, Some(false)) if flag.name == "proxy" => "off".to_owned(),
        _ => text,
    }
}

fn boolean(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "y" | "on" => Some(true),
        "false" | "no" | "n" | "off" => Some(false),
        _ => None,
    }
}

fn can_be_in_a_file(flag: &Flag) -> bool {
    !matches!(
        flag.current_name(),
        "config-file" | "help" | "version" | "dry-run"
    )
}

/// Whether a line looks like `ETCD_NAME=value`, as in the `/etc/etcd/etcd.conf` of etcd packages.
fn is_variable(line: &str) -> bool {
    let line = line.strip_prefix("export ").unwrap_or(line);
    let name = line.split_once('=').map_or("", |(name, _)| name);
    name.starts_with("ETCD_") || name.starts_with("QUORATE_")
}
