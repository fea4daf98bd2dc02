//! Decides what may be set beside a configuration file.
//!
//! etcd ignores flags and variables when it has a file, so units and images carry values that have
//! never had an effect. quorate ignores etcd's variables too, unless that would lose data or a
//! restriction. Flags and its own variables may add to the file, but neither contradict it nor
//! expose more than it does.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use quorate_runtime::internal::log_owners;
use quorate_tls::PemFile;
use quorate_util::endpoint::{Endpoint, uses_tls};
use quorate_util::files::read_limited;

use super::access::{Hosts, Origins};
use super::data_dir::holds_member;
use super::flags::{Flags, Layer, Setting};
use super::settings::serves_v2;
use super::shared::canonical;
use super::table::State;
use super::urls::{addresses, clean};
use super::values;
use super::warnings::Warnings;

/// Whether the second value of a flag allows something that the first does not.
type Relaxes = fn(&str, &str) -> bool;

const LIMITS: [(&str, Relaxes); 29] = [
    ("client-cert-auth", turns_off),
    ("peer-client-cert-auth", turns_off),
    ("trusted-ca-file", is_other_file),
    ("peer-trusted-ca-file", is_other_file),
    ("ca-file", is_other_file),
    ("peer-ca-file", is_other_file),
    ("client-crl-file", is_other_file),
    ("peer-crl-file", is_other_file),
    ("client-cert-allowed-hostname", adds_item),
    ("peer-cert-allowed-hostname", adds_item),
    ("peer-cert-allowed-cn", adds_item),
    ("cipher-suites", adds_item),
    ("tls-min-version", |strict, used| used < strict),
    ("cors", adds_origin),
    ("host-whitelist", adds_host),
    ("auth-token-ttl", is_longer),
    ("enable-v2", turns_on),
    ("enable-grpc-gateway", turns_on),
    ("enable-ui", turns_on),
    ("http3", turns_on),
    ("proxy", |strict, used| (strict, used) == ("readonly", "on")),
    ("advertise-client-urls", drops_tls),
    ("initial-advertise-peer-urls", drops_tls),
    ("initial-cluster", drops_tls),
    ("discovery", drops_tls),
    ("discovery-endpoints", weakens_scheme),
    ("discovery-insecure-transport", turns_on),
    ("discovery-insecure-skip-tls-verify", turns_on),
    ("discovery-cacert", is_other_file),
];

/// Refuses the settings in effect that contradict the file, or expose more.
pub(super) fn check(flags: &Flags, warnings: &mut Warnings) {
    if !flags.is_given("config-file") {
        return;
    }
    let file = flags.of_file();
    for used in flags.given().filter(|it| it.layer != Layer::File) {
        let name = used.flag.current_name();
        if is_exempt(used, flags) {
            continue;
        }
        let problem = match file.setting(name) {
            Some(in_file) if !is_same(used, flags, &file) => format!(
                "contradicts the configuration file ({}: {:?})",
                in_file.origin,
                in_file.masked_value()
            ),
            None if name == "force-new-cluster-on" && file.is_given("force-new-cluster") => {
                "overrides force-new-cluster in the configuration file".to_owned()
            }
            None if exposes_more(name, &file, flags) => {
                "would expose more than the configuration file does".to_owned()
            }
            Some(_) | None => continue,
        };
        let text = format!(
            "{}={:?} {problem}; remove it, and set {name} in the file to the value that you want",
            used.source(),
            used.masked_value()
        );
        warnings.refuse(used.flag, text);
    }
}

/// Warns of etcd's variables, which are ignored beside a file. Refuses those that name quorate's
/// data outside `data_dir`, or restrict more than `flags` do.
pub(super) fn check_ignored(
    variables: &[Setting],
    flags: &Flags,
    data_dir: &Path,
    warnings: &mut Warnings,
) {
    let mut ignored = Vec::new();
    for variable in variables {
        let (name, applied) = (variable.flag.current_name(), flags.with(variable));
        let is_overridden = (flags.setting(name)).is_some_and(|it| it.layer > variable.layer);
        if is_overridden || is_same(variable, &applied, flags) {
            continue;
        }
        let problem = if let Some(path) = unused_data(variable, flags, data_dir) {
            format!("names the data in {}", path.display())
        } else if exposes_more(name, &applied, flags) {
            "restricts more than the configuration file does".to_owned()
        } else {
            ignored.push(variable.source());
            continue;
        };
        let text = format!(
            "{}={:?} {problem}, but would be ignored beside the file, as in etcd; set {name} in \
             the file to the value that you want, and unset the variable",
            variable.source(),
            variable.masked_value()
        );
        warnings.refuse(variable.flag, text);
    }
    if !ignored.is_empty() {
        warnings.push(format!(
            "ignoring these variables beside --config-file, as etcd does: {}",
            ignored.join(" ")
        ));
    }
}

/// Whether an ignored variable has the only URLs at which other machines could reach the member.
pub(super) fn loses_listeners(variables: &[Setting], flags: &Flags) -> bool {
    variables.iter().any(|variable| {
        let name = variable.flag.current_name();
        matches!(name, "listen-client-urls" | "listen-peer-urls")
            && !flags.is_given(name)
            && !(listeners(&flags.with(variable), name).iter()).all(Listener::is_local)
    })
}

/// A service chooses the data directory, and its probes need a port without TLS, which reveals no
/// keys. A member that may only join cannot form a second cluster.
fn is_exempt(setting: &Setting, flags: &Flags) -> bool {
    match setting.flag.name {
        "data-dir" => true,
        "initial-cluster-state" if setting.value == "existing" => true,
        name @ "listen-metrics-urls" => listeners(flags, name).iter().all(Listener::is_local),
        _ => setting.flag.state == State::Ignored,
    }
}

/// Whether two configurations have the same value for the flag of `setting`.
fn is_same(setting: &Setting, one: &Flags, other: &Flags) -> bool {
    let flag = setting.flag;
    let [one, other] = [one, other].map(|it| restriction(it, flag.current_name()));
    if flag.is_path() {
        return is_same_path(one.as_ref(), other.as_ref());
    }
    canonical(flag, &one) == canonical(flag, &other)
}

fn is_same_path(one: &Path, other: &Path) -> bool {
    let resolved = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    resolved(one) == resolved(other)
}

/// The directory with a member's data or log that `variable` selects, unless that is `data_dir`.
fn unused_data(variable: &Setting, flags: &Flags, data_dir: &Path) -> Option<PathBuf> {
    let path = match variable.flag.name {
        "wal-dir" => return Some(PathBuf::from(&variable.value)).filter(|it| has_log(it)),
        "data-dir" => PathBuf::from(&variable.value),
        "name" if !flags.is_given("data-dir") => {
            format!("{}.quorate", variable.value.display()).into()
        }
        _ => return None,
    };
    // A swap from etcd keeps the data in the subdirectory `quorate`.
    let has_data = holds_member(&path) || holds_member(&path.join("quorate"));
    (has_data && !is_same_path(&path, data_dir)).then_some(path)
}

fn has_log(wal_dir: &Path) -> bool {
    !log_owners(wal_dir).is_empty()
}

/// Whether `used` allows something through the flag `name` that `strict` does not.
fn exposes_more(name: &str, strict: &Flags, used: &Flags) -> bool {
    let (clients, http) = ("listen-client-urls", "listen-client-http-urls");
    // Client URLs serve all that the other two kinds do.
    let covering: &[&str] = match name {
        "listen-client-urls" | "listen-peer-urls" => &[name],
        "listen-client-http-urls" => &[http, clients],
        "listen-metrics-urls" => &[name, http, clients],
        _ => {
            let limit = LIMITS.iter().find(|(limited, _)| *limited == name);
            let [strict, used] = [strict, used].map(|it| restriction(it, name));
            return limit.is_some_and(|(_, relaxes)| relaxes(&strict, &used));
        }
    };
    let allowed = Vec::from_iter(covering.iter().flat_map(|it| listeners(strict, it)));
    let is_allowed = |wanted| allowed.iter().any(|it| it.covers(wanted));
    !listeners(used, name).iter().all(is_allowed)
}

/// The value of a flag, or the value that another flag implies for it.
fn restriction(flags: &Flags, name: &str) -> String {
    let side = if name.starts_with("peer-") {
        "peer-"
    } else {
        ""
    };
    let [old_ca, ca] = ["ca-file", "trusted-ca-file"].map(|it| format!("{side}{it}"));
    match name.trim_start_matches("peer-") {
        "enable-v2" => serves_v2(flags).to_string(),
        "client-cert-auth" => (flags.is_on(name) || flags.is_given(&old_ca)).to_string(),
        "ca-file" | "trusted-ca-file" if flags.is_given(&ca) => text(flags, &ca),
        "ca-file" | "trusted-ca-file" => text(flags, &old_ca),
        _ => text(flags, name),
    }
}

struct Listener {
    has_tls: bool,
    /// `None` for a Unix socket.
    address: Option<IpAddr>,
}

impl Listener {
    fn is_local(&self) -> bool {
        self.address.is_none_or(|address| address.is_loopback())
    }

    /// Whether `other` is at least as protected, and reachable from no more places.
    fn covers(&self, other: &Self) -> bool {
        let is_as_narrow = match (self.address, other.address) {
            (_, None) => true,
            (None, Some(_)) => false,
            (Some(own), Some(other)) => own.is_unspecified() || other.is_loopback() || own == other,
        };
        is_as_narrow && (other.has_tls || !self.has_tls)
    }
}

/// The listeners of a flag. An invalid URL counts as loopback: it allows little, and is refused
/// later with a better message.
fn listeners(flags: &Flags, name: &str) -> Vec<Listener> {
    let mut listeners = Vec::new();
    for url in values::items(&text(flags, name)).map(clean) {
        let loopback = SocketAddr::from(([127, 0, 0, 1], 0));
        let found = addresses("", &url).unwrap_or_else(|_| vec![loopback]);
        let socket = found.is_empty().then_some(None);
        let found = found.iter().map(|address| Some(address.ip()));
        listeners.extend(found.chain(socket).map(|address| Listener {
            has_tls: uses_tls(&url),
            address,
        }));
    }
    listeners
}

/// The value of a flag, or its default. A `HOST:PORT` has not been given its scheme yet.
fn text(flags: &Flags, name: &str) -> String {
    let value = flags.text(name);
    match flags.setting(name).map(|it| it.flag.state) {
        Some(State::Address(_)) => format!("{}://{value}", flags.implied_scheme(name)),
        _ => value.to_owned(),
    }
}

fn turns_off(strict: &str, used: &str) -> bool {
    turns_on(used, strict)
}

fn turns_on(strict: &str, used: &str) -> bool {
    values::boolean(strict) == Ok(false) && values::boolean(used) == Ok(true)
}

fn is_other_file(strict: &str, used: &str) -> bool {
    let read = |path: &str| read_limited(path.as_ref(), PemFile::BYTES_MAX).ok();
    let contents = || read(strict).zip(read(used));
    !strict.is_empty() && strict != used && contents().is_none_or(|(strict, used)| strict != used)
}

fn is_longer(strict: &str, used: &str) -> bool {
    let durations = values::duration(strict)
        .ok()
        .zip(values::duration(used).ok());
    durations.is_some_and(|(strict, used)| !strict.is_zero() && used > strict)
}

/// An empty list allows everything.
fn adds_item(strict: &str, used: &str) -> bool {
    let is_new = |item| values::items(strict).all(|known| known != item);
    !strict.is_empty() && (used.is_empty() || values::items(used).any(is_new))
}

fn adds_origin(strict: &str, used: &str) -> bool {
    let parse = |text| match text {
        "" => Ok(Origins::NONE),
        _ => Origins::parse(text),
    };
    match (parse(strict), parse(used)) {
        (Ok(Origins::Listed(_)), Ok(Origins::Any)) => true,
        (Ok(Origins::Listed(strict)), Ok(Origins::Listed(used))) => !used.is_subset(&strict),
        (Ok(Origins::Any) | Err(_), _) | (_, Err(_)) => false,
    }
}

fn adds_host(strict: &str, used: &str) -> bool {
    match (Hosts::parse(strict), Hosts::parse(used)) {
        (Hosts::Any | Hosts::Advertised(_), _) => false,
        (Hosts::Listed(_), Hosts::Any | Hosts::Advertised(_)) => true,
        (Hosts::Listed(strict), Hosts::Listed(used)) => !used.is_subset(&strict),
    }
}

/// Like [`drops_tls`], for endpoints that may lack a scheme and leave TLS to other flags.
fn weakens_scheme(strict: &str, used: &str) -> bool {
    let strength = |endpoint: &str| match Endpoint::split(&clean(endpoint)).scheme {
        Some("https") => 2,
        None => 1,
        Some(_) => 0,
    };
    let weakest = |list: &str| values::items(list).map(strength).min();
    !used.is_empty() && weakest(used) < weakest(strict)
}

fn drops_tls(strict: &str, used: &str) -> bool {
    let has = |urls: &str, scheme| urls.to_ascii_lowercase().contains(scheme);
    has(strict, "https://") && !has(strict, "http://") && has(used, "http://")
}
