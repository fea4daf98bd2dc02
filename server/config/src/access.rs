//! Parses `--cors` and `--host-whitelist`.

use std::collections::BTreeSet;

use quorate_util::endpoint::Endpoint;

use super::urls::host;
use super::values::items;

/// The origins whose web pages may read responses (`--cors`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origins {
    /// Any origin.
    Any,
    /// Only these origins, in the form that browsers send.
    Listed(BTreeSet<String>),
}

/// The host names accepted in requests without TLS (`--host-whitelist`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Hosts {
    /// Any host name.
    Any,
    /// Only these names, in lower case and without a port.
    Listed(BTreeSet<String>),
    /// The default. A browser may use these names, and those that no other site can own. Other
    /// clients may use any.
    Advertised(BTreeSet<String>),
}

impl Origins {
    /// No origin but the server's own.
    pub(crate) const NONE: Self = Self::Listed(BTreeSet::new());

    /// Parses `*` or a comma-separated list of origins, and fails for an invalid one.
    pub fn parse(text: &str) -> Result<Self, String> {
        if text == "*" {
            return Ok(Self::Any);
        }
        let origins: Option<_> = text.split(',').map(origin).collect();
        origins
            .map(Self::Listed)
            .ok_or_else(|| "expected * or origins like http://example.com:8080".to_owned())
    }
}

impl Hosts {
    /// Parses a comma-separated list of names. An empty list, or one with `*`, allows any name.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        let names: BTreeSet<_> = items(text).map(str::to_ascii_lowercase).collect();
        if names.is_empty() || names.contains("*") {
            return Self::Any;
        }
        Self::Listed(names)
    }

    /// The default for a server with these advertised client URLs.
    pub(super) fn advertised(urls: &[String]) -> Self {
        Self::Advertised(urls.iter().map(|it| host(it).to_lowercase()).collect())
    }
}

/// Normalizes an origin to the form that browsers send: lower case, without the default port.
pub fn origin(text: &str) -> Option<String> {
    let text = text.trim().to_ascii_lowercase();
    let endpoint = Endpoint::split(text.trim_end_matches('/'));
    let (scheme, address) = (endpoint.scheme?, endpoint.rest);
    let default_port = match scheme {
        "http" => ":80",
        "https" => ":443",
        _ => return None,
    };
    let address = address.strip_suffix(default_port).unwrap_or(address);
    let is_address = !address.is_empty() && !address.contains(['/', '*', ' ']);
    is_address.then(|| format!("{scheme}://{address}"))
}
