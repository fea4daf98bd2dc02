//! Caches host name lookups across reconnects.
//!
//! A lookup can take longer than a connect timeout: five seconds if the first of two DNS servers is
//! down. It therefore continues after its caller gives up, and the next caller uses the result.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::net::lookup_host;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::zones::resolvable;

/// How long to wait for a lookup before falling back to the cached addresses.
const STALE_FALLBACK: Duration = Duration::from_secs(1);

/// Resolves host names and caches the results. Entries are never evicted, because the process only
/// connects to configured hosts. Clones share the cache.
#[derive(Clone, Debug, Default)]
pub struct DnsCache(Arc<Mutex<BTreeMap<String, Entry>>>);

#[derive(Debug, Default)]
struct Entry {
    known: Vec<SocketAddr>,
    query: Option<Lookup>,
}

type Lookup = watch::Receiver<Option<Result<Vec<SocketAddr>, String>>>;

impl DnsCache {
    /// Resolves `authority` (`host:port`). Returns the cached addresses if the lookup is slow.
    ///
    /// # Errors
    ///
    /// The lookup failed.
    pub async fn addresses(&self, authority: &str) -> io::Result<Vec<SocketAddr>> {
        let owned_authority = resolvable(authority);
        let query = async move { Ok(lookup_host(owned_authority).await?.collect()) };
        self.resolve(authority, query, STALE_FALLBACK).await
    }

    /// The cached addresses of `authority`; empty if it has never been resolved.
    #[must_use]
    pub fn known(&self, authority: &str) -> Vec<SocketAddr> {
        let names = self.lock();
        names
            .get(authority)
            .map(|name| name.known.clone())
            .unwrap_or_default()
    }

    async fn resolve(
        &self,
        authority: &str,
        query: impl Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
        fallback_after: Duration,
    ) -> io::Result<Vec<SocketAddr>> {
        let mut lookup = self.start_lookup(authority, query);
        let mut completion = std::pin::pin!(async {
            let answer = lookup.wait_for(Option::is_some).await.ok()?;
            answer.clone()
        });
        let answer = match timeout(fallback_after, &mut completion).await {
            Ok(answer) => answer,
            Err(_) => match self.known(authority) {
                known if known.is_empty() => completion.await,
                known => return Ok(known),
            },
        };
        let answer = answer.unwrap_or_else(|| Err("DNS lookup was canceled".to_owned()));
        answer.map_err(io::Error::other)
    }

    fn start_lookup(
        &self,
        authority: &str,
        query: impl Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
    ) -> Lookup {
        let mut names = self.lock();
        let name = names.entry(authority.to_owned()).or_default();
        // A closed channel means that the lookup's runtime has shut down, so start a new one.
        if let Some(lookup) = name.query.as_ref().filter(|it| it.has_changed().is_ok()) {
            return lookup.clone();
        }
        let (answer, lookup) = watch::channel(None);
        name.query = Some(lookup.clone());
        let (names, authority) = (self.clone(), authority.to_owned());
        tokio::spawn(async move {
            let found = query.await;
            let mut names = names.lock();
            let name = names.entry(authority).or_default();
            name.query = None;
            if let Ok(found) = &found {
                name.known.clone_from(found);
            }
            answer.send_replace(Some(found.map_err(|error| error.to_string())));
        });
        lookup
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Entry>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use tokio::sync::oneshot;

    use super::*;

    const NOW: Duration = Duration::ZERO;

    fn address(port: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], port))
    }

    #[tokio::test]
    async fn names_resolve_as_the_system_resolves_them() {
        let found = DnsCache::default().addresses("localhost:2379").await;
        assert!(found.expect("localhost").iter().all(|at| at.port() == 2379));
    }

    #[tokio::test]
    async fn a_lookup_outlives_its_caller() {
        let names = DnsCache::default();
        let (service, answer) = oneshot::channel();
        let query = async { answer.await.map_err(io::Error::other) };
        let first_attempt = timeout(NOW, names.resolve("a", query, NOW)).await;
        assert!(first_attempt.is_err(), "the lookup times out");
        service
            .send(vec![address(1)])
            .expect("the lookup is still pending");
        let resolve = names.resolve("a", pending(), NOW).await;
        assert_eq!(resolve.expect("the first answer"), [address(1)]);
    }

    #[tokio::test]
    async fn cached_addresses_are_used_while_dns_is_slow() {
        let names = DnsCache::default();
        for at in [address(1), address(2)] {
            let resolve = names
                .resolve("a", ready(Ok(vec![at])), STALE_FALLBACK)
                .await;
            assert_eq!(resolve.expect("an answer"), [at], "the newest one");
        }
        let resolve = names.resolve("a", pending(), NOW).await;
        assert_eq!(resolve.expect("an older answer"), [address(2)]);
    }

    #[tokio::test]
    async fn the_caller_gets_the_resolvers_result() {
        let names = DnsCache::default();
        let refused = ready(Err(io::Error::other("no such name")));
        let resolve = names.resolve("a", refused, STALE_FALLBACK).await;
        assert_eq!(resolve.expect_err("a refusal").to_string(), "no such name");
        assert!(names.known("a").is_empty());
    }
}
