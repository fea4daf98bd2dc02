//! Clients that keep repeating a request that can never succeed.

use serde::{Deserialize, Serialize};

/// A client, and the request that keeps failing.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub struct StuckClient {
    /// Why it fails.
    pub cause: Cause,
    /// The client's user, address and library, as far as they are known.
    pub client: String,
    /// What it has requested, or what is wrong with its certificate.
    pub detail: String,
}

/// Why a client is stuck.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Cause {
    /// It watches from before the oldest retained change.
    Watch,
    /// Its certificate is from a trusted CA, but is refused.
    Certificate,
    /// Its certificate is missing or from an unknown CA, so nothing shows who it is.
    Untrusted,
    /// Its credentials are missing, wrong or insufficient.
    Denied,
    /// The operator has locked it out. A later release's causes count as this too.
    #[serde(other)]
    Revoked,
}
