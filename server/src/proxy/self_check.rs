//! Detects endpoints that point back at the proxy itself.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use http::Uri;

use crate::net::tcp::points_to_self;

#[derive(Debug)]
pub(super) struct OwnAddresses {
    listening: Vec<SocketAddr>,
    advertised: Vec<String>,
}

impl OwnAddresses {
    pub(super) const fn new(listening: Vec<SocketAddr>, advertised: Vec<String>) -> Self {
        Self {
            listening,
            advertised,
        }
    }

    /// Whether `url` points at this proxy, as when members advertise `http://localhost:2379`.
    pub(super) fn matches_url(&self, url: &str) -> bool {
        if self.advertised.iter().any(|own| own == url) {
            return true;
        }
        let Some((host, port)) = ip_and_port(url) else {
            return false;
        };
        let target = SocketAddr::new(host, port);
        self.listening
            .iter()
            .any(|&own| points_to_self(own, target))
    }
}

fn ip_and_port(url: &str) -> Option<(IpAddr, u16)> {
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
    fn the_proxy_recognizes_its_own_urls() {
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
            assert!(own.matches_url(url), "{url}");
        }
        for url in [
            "http://127.0.0.1:2380",
            "http://10.0.0.1:2379",
            "http://10.0.0.1:80",
            "http://member:2379",
            "http://localhost",
        ] {
            assert!(!own.matches_url(url), "{url}");
        }
    }
}
