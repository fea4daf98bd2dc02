//! Refuses environment variables that would expose more than the configuration file does.
//!
//! etcd ignores variables when it has a file, so images and packages export permissive values that
//! an operator's file is expected to replace. In quorate the variable wins. The command line may
//! still relax the file, because nothing sets it unnoticed.

use std::fs;
use std::net::{IpAddr, SocketAddr};

use super::access::{Hosts, Origins};
use super::flags::{Flags, Layer, Setting};
use super::table::State;
use super::urls::{addresses, clean, is_https};
use super::{UsageError, values};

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
    ("tls-min-version", |file, used| used < file),
    ("cors", adds_origin),
    ("host-whitelist", adds_host),
    ("auth-token-ttl", is_longer),
    ("enable-v2", turns_on),
    ("enable-grpc-gateway", turns_on),
    ("enable-ui", turns_on),
    ("http3", turns_on),
    ("proxy", |file, used| (file, used) == ("readonly", "on")),
    ("advertise-client-urls", drops_tls),
    ("initial-advertise-peer-urls", drops_tls),
    ("initial-cluster", drops_tls),
    ("discovery", drops_tls),
    ("discovery-endpoints", weakens_scheme),
    ("discovery-insecure-transport", turns_on),
    ("discovery-insecure-skip-tls-verify", turns_on),
    ("discovery-cacert", is_other_file),
];

pub(super) fn check(flags: &Flags) -> Result<(), UsageError> {
    let clients = ["listen-client-urls", "listen-client-http-urls"];
    let client_tls = ["cert-file", "auto-tls"];
    for name in clients {
        check_listeners(flags, name, &clients, &client_tls)?;
    }
    let peers = "listen-peer-urls";
    check_listeners(flags, peers, &[peers], &["peer-cert-file", "peer-auto-tls"])?;
    // Client URLs serve metrics too.
    let metrics = ["listen-metrics-urls", clients[0], clients[1]];
    check_listeners(flags, metrics[0], &metrics, &client_tls)?;
    check_limits(flags)
}

fn check_limits(flags: &Flags) -> Result<(), UsageError> {
    for (name, relaxes) in LIMITS {
        // The newer flag wins over the older one, whichever layer sets it.
        let older = match name {
            "trusted-ca-file" => "ca-file",
            "peer-trusted-ca-file" => "peer-ca-file",
            _ => name,
        };
        if let Some(used) = flags.set_by_variable(name)
            && let Some(file) = first_in_file(flags, &[name, older])
            && relaxes(&text(flags, file), &text(flags, used))
        {
            return Err(refusal(used, file));
        }
    }
    Ok(())
}

/// Fails if a variable sets listen URLs for `name` that are more exposed than the file's URLs in
/// `url_flags`. A file without such URLs may still require TLS, through one of `tls_flags`.
fn check_listeners(
    flags: &Flags,
    name: &'static str,
    url_flags: &[&'static str],
    tls_flags: &[&'static str],
) -> Result<(), UsageError> {
    let Some(used) = flags.set_by_variable(name) else {
        return Ok(());
    };
    let in_file = url_flags
        .iter()
        .filter_map(|&it| first_in_file(flags, &[it]));
    let allowed: Vec<_> = in_file.flat_map(|it| listeners(&text(flags, it))).collect();
    let mut wanted = listeners(&text(flags, used));
    // Local listeners are allowed if the file lists no URLs. So is a local metrics port that the
    // file does not mention: probes need one without TLS, and it reveals no keys.
    let is_for_probes = name == "listen-metrics-urls" && first_in_file(flags, &[name]).is_none();
    if allowed.is_empty() || is_for_probes {
        wanted.retain(|listener| !listener.is_local());
    }
    let conflict = if allowed.is_empty() {
        let mut settings = tls_flags
            .iter()
            .filter_map(|&it| first_in_file(flags, &[it]));
        let tls = settings.find(|it| values::boolean(&text(flags, it)) != Ok(false));
        tls.filter(|_| wanted.iter().any(|listener| !listener.has_tls))
    } else {
        let is_allowed = |listener| allowed.iter().any(|it| it.covers(listener));
        first_in_file(flags, url_flags).filter(|_| !wanted.iter().all(is_allowed))
    };
    conflict.map_or(Ok(()), |file| Err(refusal(used, file)))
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

/// The listeners of a list of URLs. An invalid URL counts as loopback: in the file it allows
/// little, and in a variable it is refused later with a better message.
fn listeners(urls: &str) -> Vec<Listener> {
    let mut listeners = Vec::new();
    for url in values::items(urls).map(clean) {
        let loopback = SocketAddr::from(([127, 0, 0, 1], 0));
        let found = addresses("", &url).unwrap_or_else(|_| vec![loopback]);
        let socket = found.is_empty().then_some(None);
        let found = found.iter().map(|address| Some(address.ip()));
        listeners.extend(found.chain(socket).map(|address| Listener {
            has_tls: is_https(&url),
            address,
        }));
    }
    listeners
}

fn first_in_file<'a>(flags: &'a Flags, names: &[&'static str]) -> Option<&'a Setting> {
    let mut names = names.iter();
    names.find_map(|name| flags.in_layer(name, Layer::File))
}

/// The value of a setting. An overridden `HOST:PORT` has not been given its scheme yet.
fn text(flags: &Flags, setting: &Setting) -> String {
    let value = setting.value.to_string_lossy();
    if let State::Address(name) = setting.flag.state
        && !value.contains("://")
    {
        return format!("{}://{value}", flags.implied_scheme(name));
    }
    value.into_owned()
}

fn refusal(used: &Setting, file: &Setting) -> UsageError {
    UsageError::new(format!(
        "{}={:?} would expose more than the configuration file does ({}: {:?}). Unlike etcd, \
         quorate applies variables on top of the file. Unset the variable, or set {} in the file \
         to the value that you want",
        used.source(),
        used.value,
        file.origin,
        file.value,
        used.flag.current_name()
    ))
}

fn turns_off(file: &str, used: &str) -> bool {
    turns_on(used, file)
}

fn turns_on(file: &str, used: &str) -> bool {
    values::boolean(file) == Ok(false) && values::boolean(used) == Ok(true)
}

fn is_other_file(file: &str, used: &str) -> bool {
    let contents = || fs::read(file).ok().zip(fs::read(used).ok());
    file != used && contents().is_none_or(|(file, used)| file != used)
}

fn is_longer(file: &str, used: &str) -> bool {
    let durations = values::duration(file).ok().zip(values::duration(used).ok());
    durations.is_some_and(|(file, used)| !file.is_zero() && used > file)
}

fn adds_item(file: &str, used: &str) -> bool {
    values::items(used).any(|item| values::items(file).all(|known| known != item))
}

fn adds_origin(file: &str, used: &str) -> bool {
    match (Origins::parse(file), Origins::parse(used)) {
        (Ok(Origins::Listed(_)), Ok(Origins::Any)) => true,
        (Ok(Origins::Listed(file)), Ok(Origins::Listed(used))) => !used.is_subset(&file),
        (Ok(Origins::Any) | Err(_), _) | (_, Err(_)) => false,
    }
}

fn adds_host(file: &str, used: &str) -> bool {
    match (Hosts::parse(file), Hosts::parse(used)) {
        (Hosts::Any, _) => false,
        (Hosts::Listed(_), Hosts::Any) => true,
        (Hosts::Listed(file), Hosts::Listed(used)) => !used.is_subset(&file),
    }
}

/// Like [`drops_tls`], for endpoints that may lack a scheme and leave TLS to other flags.
fn weakens_scheme(file: &str, used: &str) -> bool {
    let strength = |endpoint: &str| match clean(endpoint).split_once("://") {
        Some(("https", _)) => 2,
        None => 1,
        Some(_) => 0,
    };
    let weakest = |list: &str| values::items(list).map(strength).min();
    weakest(used) < weakest(file)
}

fn drops_tls(file: &str, used: &str) -> bool {
    let has = |urls: &str, scheme| urls.to_ascii_lowercase().contains(scheme);
    has(file, "https://") && !has(file, "http://") && has(used, "http://")
}
