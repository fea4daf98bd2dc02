//! Opens a relay's ports, and pairs each with a member of each store.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use quorate_util::endpoint::Endpoint;
use quorate_util::tcp;
use quorate_util::zones::resolvable;
use tokio::net::{TcpListener, lookup_host};
use tracing::info;

use crate::error::{Error, Result};
use crate::moving::plan::Side;

/// The `HOST:PORT` to which a port leads in each store.
pub(super) struct Targets {
    etcd: String,
    quorate: String,
}

impl Targets {
    /// Chooses among the URLs of `--from` and `--to` for one entry of `--listen`. The schemes must
    /// agree, or a port for TLS could lead to a plain one that was meant only for local clients.
    pub(super) fn new(listen: &str, from: &[String], to: &[String]) -> Result<Self> {
        let scheme = match (Endpoint::split(listen).scheme, from) {
            (Some(scheme), _) => scheme,
            (None, [only]) => Endpoint::split(only).scheme.unwrap_or_default(),
            (None, _) => "",
        };
        let choose = |flag, urls: &[String]| {
            let has_scheme = |url: &&String| Endpoint::split(url).scheme == Some(scheme);
            match Vec::from_iter(urls.iter().filter(has_scheme))[..] {
                [url] => host_and_port(flag, url),
                _ => Err(Error::new(format!(
                    "{flag} needs exactly one URL with the scheme of --listen {listen}: that of \
                     the member on this host"
                ))),
            }
        };
        Ok(Self {
            etcd: choose("--from", from)?,
            quorate: choose("--to", to)?,
        })
    }

    pub(super) fn get(&self, store: Side) -> &str {
        match store {
            Side::Etcd => &self.etcd,
            Side::Quorate => &self.quorate,
        }
    }

    /// Fails if a connection that is accepted at `own` would be forwarded there again.
    pub(super) async fn refuse_loop(&self, own: SocketAddr) -> Result<()> {
        for target in [&self.etcd, &self.quorate] {
            // A name may resolve only later, as at boot.
            let found = lookup_host(resolvable(target)).await;
            if found.is_ok_and(|mut all| all.any(|it| tcp::points_to_self(own, it))) {
                return Err(Error::new(format!(
                    "{target} is this relay itself; give --from and --to the members' private ports"
                )));
            }
        }
        Ok(())
    }
}

/// The `HOST:PORT` of a URL or an address.
pub(in crate::moving) fn host_and_port(flag: &str, text: &str) -> Result<String> {
    let endpoint = Endpoint::split(text.trim().trim_end_matches('/'));
    let (host, port) = endpoint.host_and_port();
    let port = match endpoint.scheme {
        None => port,
        Some("http") => port.or(Some("80")),
        Some("https") => port.or(Some("443")),
        Some(_) => None,
    };
    match port.and_then(|it| it.parse::<u16>().ok()) {
        // As in Go, `:port` means all addresses.
        Some(port) if host.is_empty() => Ok(format!("0.0.0.0:{port}")),
        Some(port) if endpoint.path().is_empty() => Ok(format!("{host}:{port}")),
        Some(_) | None => Err(Error::new(format!(
            "invalid {flag} {text:?}: expected HOST:PORT, or a URL with http or https"
        ))),
    }
}

/// Listens as a store does: for each entry, at those of its addresses that this machine has.
/// Returns the listeners, and the entry of each.
pub(super) async fn listen<'a>(
    flag: &str,
    entries: &'a [String],
) -> Result<(Vec<TcpListener>, Vec<&'a str>)> {
    let mut resolved = Vec::new();
    for entry in entries {
        let found = lookup_host(resolvable(&host_and_port(flag, entry)?)).await;
        let found = found.map_err(|error| Error::new(format!("{flag} {entry}: {error}")))?;
        resolved.push(BTreeSet::from_iter(found));
    }
    let mut bound = Vec::new();
    for (entry, addresses) in entries.iter().zip(&resolved) {
        let before = bound.len();
        for &address in addresses {
            match tcp::listen_beside(address, resolved.iter().flatten()) {
                Ok(listener) => bound.push((listener, entry.trim())),
                Err(error) if tcp::is_absent(&error) => continue,
                Err(error) => {
                    return Err(Error::new(format!(
                        "{flag}: cannot listen on {address}: {error}. List each address once, and \
                         first move the store to its private port"
                    )));
                }
            }
            info!(%address, "listening for {flag}");
        }
        if bound.len() == before {
            let message = format!("{flag} {entry}: this machine has no such address");
            return Err(Error::new(message));
        }
    }
    Ok(bound.into_iter().unzip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_leads_to_the_urls_with_its_scheme() {
        let urls = |list: &str| Vec::from_iter(list.split(',').map(str::to_owned));
        let (both, tls) = ("http://a:1,https://[::1]", "https://b:443");
        for (listen, from, to, expected) in [
            ("0.0.0.0:9", tls, tls, Some(("b:443", "b:443"))),
            ("https://c:9", both, tls, Some(("[::1]:443", "b:443"))),
            ("http://c:9", both, both, Some(("a:1", "a:1"))),
            ("http://c:9", both, tls, None),
            ("https://c:9", "http://a:1", "http://a:2", None),
            ("c:9", both, both, None),
            ("c:9", "https://a:1,https://b:1", tls, None),
        ] {
            let targets = Targets::new(listen, &urls(from), &urls(to)).ok();
            let found = targets.as_ref().map(|it| (&*it.etcd, &*it.quorate));
            assert_eq!(found, expected, "{listen} {from} {to}");
        }
    }
}
