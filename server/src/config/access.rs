//! Parses `--cors` and `--host-whitelist`.

use std::collections::BTreeSet;

/// Which web pages may read the answers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origins {
    /// All of them.
    Any,
    /// Those from here, as browsers write it.
    Listed(BTreeSet<String>),
}

/// The names under which this server is asked without TLS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Hosts {
    /// Whatever they are.
    Any,
    /// These, in lower case and without a port.
    Listed(BTreeSet<String>),
}

impl Origins {
    /// `*`, or origins separated by commas.
    ///
    /// # Errors
    /// Anything else, in a few words.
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
    /// Names separated by commas; `*` among them, or nothing at all, is any.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        let names = text.split(',').map(str::trim);
        let names: BTreeSet<_> = names
            .filter(|name| !name.is_empty())
            .map(str::to_ascii_lowercase)
            .collect();
        if names.is_empty() || names.contains("*") {
            return Self::Any;
        }
        Self::Listed(names)
    }
}

/// An origin as browsers write it: in lower case, and without the port that goes without saying.
pub(crate) fn origin(text: &str) -> Option<String> {
    let text = text.trim().to_ascii_lowercase();
    let (scheme, place) = text.trim_end_matches('/').split_once("://")?;
    let usual = match scheme {
        "http" => ":80",
        "https" => ":443",
        _ => return None,
    };
    let place = place.strip_suffix(usual).unwrap_or(place);
    let is_place = !place.is_empty() && !place.contains(['/', '*', ' ']);
    is_place.then(|| format!("{scheme}://{place}"))
}
