//! Parses and validates listen and advertise URLs.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _};
use std::path::Path;

use quorate_util::endpoint::{Endpoint, uses_tls};
use quorate_util::zones::{bare_host, resolvable};

use super::UsageError;

/// One URL to listen on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listen {
    /// The URL as configured.
    pub url: String,
    /// The addresses to bind. `localhost` means 127.0.0.1 and, if available, ::1.
    pub addresses: Vec<SocketAddr>,
    /// Whether it is one of `--listen-client-http-urls`.
    pub is_http_only: bool,
    /// False for such a URL if neither the gateway nor v2 is served there.
    pub serves_keys: bool,
}

impl Listen {
    /// Whether the listener uses TLS.
    #[must_use]
    pub fn is_https(&self) -> bool {
        uses_tls(&self.url)
    }

    /// The socket file of a `unix://` or `unixs://` URL, which has no `addresses`.
    #[must_use]
    pub fn socket_path(&self) -> Option<&Path> {
        socket_path(&self.url)
    }

    /// Whether only this host can connect.
    #[must_use]
    pub fn is_loopback(&self) -> bool {
        let mut addresses = self.addresses.iter();
        addresses.all(|address| address.ip().is_loopback())
    }
}

struct Url<'a> {
    host: &'a str,
    port: u16,
}

pub(super) fn member_urls(flag: &str, urls: &str) -> Result<Vec<String>, UsageError> {
    let urls = split(flag, urls)?;
    for url in &urls {
        parse(flag, url)?;
    }
    Ok(urls)
}

/// Like [`member_urls`], but Unix sockets are allowed too.
pub(super) fn client_urls(flag: &str, urls: &str) -> Result<Vec<String>, UsageError> {
    let urls = split(flag, urls)?;
    for url in urls.iter().filter(|url| socket_path(url).is_none()) {
        parse(flag, url)?;
    }
    Ok(urls)
}

fn socket_path(url: &str) -> Option<&Path> {
    Endpoint::split(url).socket_path().map(Path::new)
}

pub(super) fn service_url(url: &str) -> Result<String, UsageError> {
    const FORM: &str = "http://host:2379/v2/keys/discovery/TOKEN";
    let url = clean(url);
    let endpoint = Endpoint::split(&url);
    let is_complete = matches!(endpoint.scheme, Some("http" | "https"))
        && !endpoint.authority().is_empty()
        && !endpoint.path().is_empty();
    if !is_complete || url.parse::<http::Uri>().is_err() {
        return Err(UsageError::new(format!(
            "--discovery: {url:?} is not a token URL such as {FORM}"
        )));
    }
    Ok(url)
}

pub(super) fn clean(url: &str) -> String {
    let url = url.trim().trim_end_matches('/');
    let Endpoint { scheme, rest } = Endpoint::split(url);
    match scheme {
        Some(scheme) => format!("{}://{rest}", scheme.to_ascii_lowercase()),
        None => url.to_owned(),
    }
}

pub(super) fn host(url: &str) -> &str {
    bare_host(parse("", url).map_or("", |url| url.host))
}

/// Resolves validated listen URLs, and refuses two that would bind the same address.
pub(super) fn listens(flag: &str, urls: Vec<String>) -> Result<Vec<Listen>, UsageError> {
    let mut listens: Vec<Listen> = Vec::new();
    for url in urls {
        let addresses = addresses(flag, &url)?;
        let conflicts = |other: &&Listen| {
            let pairs = other
                .addresses
                .iter()
                .flat_map(|one| addresses.iter().map(move |a| (one, a)));
            uses_tls(&other.url) == uses_tls(&url) && pairs.into_iter().any(|(a, b)| overlap(a, b))
        };
        if let Some(other) = listens.iter().find(conflicts) {
            return Err(UsageError::new(format!(
                "--{flag}: {} and {url} use the same address and port; remove one",
                other.url
            )));
        }
        listens.push(Listen {
            url,
            addresses,
            is_http_only: false,
            serves_keys: true,
        });
    }
    Ok(listens)
}

/// Resolves `--listen-client-http-urls`. They serve less than the URLs in `others`, and so cannot
/// share a socket with one.
pub(super) fn http_listens(
    urls: &str,
    others: &[Listen],
    serves_keys: bool,
) -> Result<Vec<Listen>, UsageError> {
    let flag = "listen-client-http-urls";
    let mut listens = listens(flag, client_urls(flag, urls)?)?;
    for listen in &mut listens {
        let conflicts = |other: &&Listen| {
            let overlaps = |one| other.addresses.iter().any(|it| overlap(one, it));
            listen.addresses.iter().any(overlaps)
                || listen.socket_path().is_some() && listen.socket_path() == other.socket_path()
        };
        if let Some(other) = others.iter().find(conflicts) {
            return Err(UsageError::new(format!(
                "--{flag}: {} and {} use the same address and port; remove one",
                other.url, listen.url
            )));
        }
        (listen.is_http_only, listen.serves_keys) = (true, serves_keys);
    }
    Ok(listens)
}

fn overlap(one: &SocketAddr, other: &SocketAddr) -> bool {
    let (a, b) = (one.ip(), other.ip());
    let is_wildcard = a.is_unspecified() || b.is_unspecified();
    let zone = |address: &SocketAddr| match address {
        SocketAddr::V4(_) => 0,
        SocketAddr::V6(address) => address.scope_id(),
    };
    one.port() == other.port()
        && one.port() != 0
        && (a == b && zone(one) == zone(other) || is_wildcard && a.is_ipv4() == b.is_ipv4())
}

pub(super) fn unreachable(listen: &[Listen], advertised: &[String]) -> Option<String> {
    if let Some(url) = advertised.iter().find(|url| is_wildcard(url)) {
        return Some(format!(
            "advertising {url}, a wildcard address that clients cannot connect to; set \
             --advertise-client-urls"
        ));
    }
    let is_local = listen.iter().all(Listen::is_loopback);
    let is_remote = |url: &&String| address(url).is_some_and(|ip| !ip.is_loopback());
    let url = advertised.iter().find(is_remote).filter(|_| is_local)?;
    let listen: Vec<_> = listen.iter().map(|listen| listen.url.as_str()).collect();
    Some(format!(
        "advertising {url} but listening only on loopback ({}); set --listen-client-urls too",
        listen.join(",")
    ))
}

pub(super) fn is_wildcard(url: &str) -> bool {
    address(url).is_some_and(|ip| ip.is_unspecified())
}

pub(super) fn address(url: &str) -> Option<IpAddr> {
    let (host, _) = Endpoint::split(url).host_and_port();
    host_address(host)
}

fn split(flag: &str, urls: &str) -> Result<Vec<String>, UsageError> {
    let mut split: Vec<String> = Vec::new();
    for url in urls.split(',').map(clean).filter(|url| !url.is_empty()) {
        if !split.contains(&url) {
            split.push(url);
        }
    }
    if split.is_empty() {
        return Err(UsageError::new(format!("--{flag} contains no URL")));
    }
    Ok(split)
}

fn parse<'a>(flag: &str, url: &'a str) -> Result<Url<'a>, UsageError> {
    const SCHEMES: &str = "http:// or https://";
    let invalid = |why: &str| UsageError::new(format!("--{flag}: {url}: {why}"));
    if url.contains(|c: char| c.is_whitespace() || c == ';') {
        return Err(invalid("separate URLs with commas only"));
    }
    let endpoint = Endpoint::split(url);
    match endpoint.scheme {
        Some("http" | "https") => {}
        Some("unix" | "unixs") => return Err(invalid("peers use UDP, so not unix sockets")),
        Some(_) => return Err(invalid(&format!("a URL must begin with {SCHEMES}"))),
        None => {
            let why = format!("a URL must begin with {SCHEMES}: did you mean http://{url}?");
            return Err(invalid(&why));
        }
    }
    if !endpoint.path().is_empty() {
        return Err(invalid("a URL must not contain a path"));
    }
    let (host, Some(port)) = endpoint.host_and_port() else {
        let default_port = if flag.contains("client") { 2379 } else { 2380 };
        return Err(invalid(&format!(
            "the port is missing: did you mean {url}:{default_port}?"
        )));
    };
    if host.contains(':') && !host.starts_with('[') {
        return Err(invalid(
            "an IPv6 address needs brackets, as in http://[::1]:2379",
        ));
    }
    match port.parse() {
        Ok(port) if !host.is_empty() => Ok(Url { host, port }),
        Ok(_) | Err(_) => Err(invalid("a URL must have the form http://host:port")),
    }
}

/// The addresses that a listen URL stands for; none for a Unix socket.
pub(super) fn addresses(flag: &str, url: &str) -> Result<Vec<SocketAddr>, UsageError> {
    if socket_path(url).is_some() {
        return Ok(Vec::new());
    }
    let Url { host, port, .. } = parse(flag, url)?;
    if host.contains('%') && host_address(host).is_some() {
        // This only looks up the interface, and sends no DNS query.
        let found = resolvable(&format!("{host}:{port}")).to_socket_addrs();
        let why = "the zone must name a network interface, and follow a link-local address";
        let invalid = |_| UsageError::new(format!("--{flag}: {url}: {why}"));
        return found.map(Iterator::collect).map_err(invalid);
    }
    let hosts = if host == "localhost" {
        vec![
            IpAddr::from(Ipv4Addr::LOCALHOST),
            IpAddr::from(Ipv6Addr::LOCALHOST),
        ]
    } else if let Some(host) = host_address(host) {
        vec![host]
    } else {
        return Err(UsageError::new(format!(
            "--{flag}: {url}: listening needs an IP address or localhost, not a name; 0.0.0.0 is \
             every address"
        )));
    };
    Ok(hosts
        .into_iter()
        .map(|host| SocketAddr::new(host, port))
        .collect())
}

fn host_address(host: &str) -> Option<IpAddr> {
    bare_host(host).parse().ok()
}
