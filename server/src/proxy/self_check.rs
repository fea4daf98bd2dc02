//! Detects endpoints that point back at the proxy itself.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use http::Uri;

use crate::net::tcp::leads_back;

/// The addresses of this process.
#[derive(Debug)]
pub(super) struct OwnAddresses {
    listening: Vec<SocketAddr>,
    /// `--advertise-client-urls`.
    told: Vec<String>,
}

impl OwnAddresses {
    pub(super) const fn new(listening: Vec<SocketAddr>, told: Vec<String>) -> Self {
        Self { listening, told }
    }

    /// Whether `url` points at this proxy, as when members advertise `http://localhost:2379`.
    pub(super) fn is_at(&self, url: &str) -> bool {
        if self.told.iter().any(|own| own == url) {
            return true;
        }
        let Some((host, port)) = place(url) else {
            return false;
        };
        let place = SocketAddr::new(host, port);
        self.listening.iter().any(|&own| leads_back(own, place))
    }
}

/// The IP address and port of a URL whose host is an address or `localhost`.
fn place(url: &str) -> Option<(IpAddr, u16)> {
    let url: Uri = url.parse().ok()?;
    let host = url.host()?.trim_matches(['[', ']']);
    let host = match host {
        "localhost" => Ipv4Addr::LOCALHOST.into(),
        address => address.parse().ok()?,
    };
    Some((host, url.port_u16()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proxy_knows_where_it_is() {
        let listening = ["127.0.0.1:2379", "0.0.0.0:80", "[::1]:81"];
        let listening = listening.map(|address| address.parse().expect("an address"));
        let own = OwnAddresses::new(listening.to_vec(), vec!["http://proxy:2379".to_owned()]);
        for url in [
            "http://localhost:2379",
            "https://127.0.0.1:2379",
            "http://127.0.0.1:80",
            "http://[::1]:81",
            "http://proxy:2379",
        ] {
            assert!(own.is_at(url), "{url}");
        }
        for url in [
            "http://127.0.0.1:2380",
            "http://10.0.0.1:2379",
            "http://10.0.0.1:80",
            "http://member:2379",
            "http://localhost",
        ] {
            assert!(!own.is_at(url), "{url}");
        }
    }
}
