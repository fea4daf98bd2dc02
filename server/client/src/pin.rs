//! Keeps all requests of one command on one cluster, by comparing cluster IDs.
//!
//! The first response that names its cluster sets the pin, and later ones are compared with it. A
//! response comes too late to stop a write, so the clients first ask an endpoint for its ID unless
//! it has just given it. An endpoint that will not tell is accepted, such as a proxy that serves
//! only keys.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, timeout_at};

use quorate_util::sync::lock;

/// After a longer pause, such as a prompt, another cluster may have taken an endpoint's address.
pub(crate) const FRESH_FOR: Duration = Duration::from_secs(1);

/// The limit for the check of all endpoints. A slower one is checked if it is used.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// That check ends earlier, once an endpoint has responded: the others get as long again, plus
/// this. It is the delay that a hung endpoint causes.
const GRACE: Duration = Duration::from_millis(250);

/// The first cluster that responded. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct ClusterPin(Arc<Mutex<State>>);

/// The error for an endpoint of another cluster. It names both.
#[derive(Clone, Debug, thiserror::Error)]
#[error(
    "the endpoints serve two clusters, {0} and {1}: an address is in new use, or the cluster was \
     replaced or restored; list only the members of one cluster"
)]
pub struct TwoClusters(String, String);

#[derive(Debug, Default)]
struct State {
    /// The cluster's ID, and the endpoint that gave it.
    pinned: Option<(u64, String)>,
    conflict: Option<TwoClusters>,
    /// When each endpoint last gave that ID, unless it has failed since.
    confirmed: BTreeMap<String, Instant>,
    has_checked_all: bool,
}

impl ClusterPin {
    /// Whether the check of all endpoints has yet to run. If so, the caller must run it.
    pub fn claim_check(&self) -> bool {
        !std::mem::replace(&mut lock(&self.0).has_checked_all, true)
    }

    /// Runs one probe per endpoint. Each uses a client with this pin, and returns whether its
    /// endpoint has responded.
    pub async fn check_all(
        &self,
        mut probes: FuturesUnordered<impl Future<Output = bool>>,
    ) -> Result<(), TwoClusters> {
        let started = Instant::now();
        let mut deadline = started + CHECK_TIMEOUT;
        while let Ok(Some(has_responded)) = timeout_at(deadline, probes.next()).await {
            if has_responded {
                deadline = deadline.min(Instant::now() + started.elapsed() + GRACE);
            }
        }
        self.conflict().map_or(Ok(()), Err)
    }

    /// The error, if any endpoint has named another cluster.
    pub fn conflict(&self) -> Option<TwoClusters> {
        lock(&self.0).conflict.clone()
    }

    /// Compares the ID that `url` has given. 0 means that it has given none.
    pub(crate) fn check(&self, url: &str, id: u64) -> Result<(), TwoClusters> {
        if id == 0 {
            return Ok(());
        }
        let mut state = lock(&self.0);
        let (pinned, source) = state.pinned.get_or_insert_with(|| (id, url.to_owned()));
        if id != *pinned {
            let error = TwoClusters(
                format!("{pinned:x} at {source}"),
                format!("{id:x} at {url}"),
            );
            state.confirmed.remove(url);
            return Err(state.conflict.insert(error).clone());
        }
        state.confirmed.insert(url.to_owned(), Instant::now());
        Ok(())
    }

    /// Whether `url` must give its ID before a request, because it has not done so for `age_max`.
    /// At first, the only endpoint has nothing to be compared with.
    pub(crate) fn must_ask(&self, url: &str, has_several: bool, age_max: Duration) -> bool {
        let state = lock(&self.0);
        let is_confirmed = (state.confirmed.get(url)).is_some_and(|at| at.elapsed() < age_max);
        !is_confirmed && (has_several || state.pinned.is_some())
    }

    /// Notes that `url` has failed, so that another process may respond there next.
    pub(crate) fn forget(&self, url: &str) {
        lock(&self.0).confirmed.remove(url);
    }
}
