//! The token of a forced cluster, which names the cluster that it was forced from.

use crate::identity::seed;

/// What a forced cluster continues.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Origin {
    /// The ID of the cluster that it has replaced.
    pub(crate) cluster: u64,
    /// The v2 index up to which it has that cluster's writes.
    pub(crate) index: u64,
}

impl Origin {
    /// `None` unless the cluster with this token was forced from a survivor.
    pub(crate) fn of_token(token: &str) -> Option<Self> {
        let ["forced", _, cluster, index] = token.split('-').collect::<Vec<_>>()[..] else {
            return None;
        };
        Some(Self {
            cluster: u64::from_str_radix(cluster, 16).ok()?,
            index: index.parse().ok()?,
        })
    }
}

/// A random token. A cluster that is forced from a backup has no origin.
pub(crate) fn forced_token(origin: Option<Origin>) -> String {
    let token = format!("forced-{:016x}{:016x}", seed(), seed());
    match origin {
        Some(Origin { cluster, index }) => format!("{token}-{cluster:x}-{index}"),
        None => token,
    }
}
