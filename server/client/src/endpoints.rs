//! The members' client URLs, their health, and the order in which to try them.
//!
//! Two states are tracked. An endpoint that has *failed* a request is tried last for a while. One
//! that is *unhealthy* has failed a check of `/health`, which tells a watch to leave it.

use std::sync::Arc;
use std::time::{Duration, Instant};

/// The shortest time between health checks of one endpoint.
const CHECK_INTERVAL: Duration = Duration::from_secs(4);

/// How long an endpoint counts as unhealthy after a failed check. One that serves a watch is
/// checked again before this time is up.
const UNHEALTHY_FOR: Duration = Duration::from_secs(10);

pub(super) type Url = Arc<str>;

/// Endpoints in the order to try them. One that fails moves to the end, so a client stays with a
/// working member.
#[derive(Debug)]
pub struct Endpoints {
    failure_wait: Duration,
    all: Vec<Endpoint>,
}

#[derive(Debug)]
struct Endpoint {
    url: Url,
    /// The last failure, unless a request has succeeded since.
    failed: Option<Instant>,
    checked: Option<Instant>,
    /// When the last health check failed, unless one has passed since.
    unhealthy: Option<Instant>,
}

impl Endpoints {
    pub(super) const fn new(failure_wait: Duration) -> Self {
        let all = Vec::new();
        Self { failure_wait, all }
    }

    /// Replaces the list, keeping the state of known URLs, and returns whether it changed.
    /// `position(n)` picks one of `n` places for a new URL.
    pub fn replace(&mut self, urls: &[String], mut position: impl FnMut(u64) -> u64) -> bool {
        let before = self.all.len();
        self.all
            .retain(|endpoint| urls.iter().any(|url| **url == *endpoint.url));
        let mut has_changed = self.all.len() != before;
        for url in urls {
            if self.all.iter().any(|endpoint| *endpoint.url == **url) {
                continue;
            }
            let place = position(self.all.len() as u64 + 1);
            let place = usize::try_from(place).expect("the position fits usize");
            let endpoint = Endpoint {
                url: Url::from(&**url),
                failed: None,
                checked: None,
                unhealthy: None,
            };
            self.all.insert(place, endpoint);
            has_changed = true;
        }
        has_changed
    }

    pub(super) const fn has_several(&self) -> bool {
        self.all.len() > 1
    }

    /// The endpoints that are up, and those that failed recently and are a last resort.
    pub fn order(&self, now: Instant) -> (Vec<Url>, Vec<Url>) {
        let has_elapsed = |failed| now.saturating_duration_since(failed) >= self.failure_wait;
        let (up, down): (Vec<_>, Vec<_>) = self
            .all
            .iter()
            .partition(|endpoint| endpoint.failed.is_none_or(has_elapsed));
        let urls = |all: Vec<&Endpoint>| {
            all.iter()
                .map(|endpoint| Url::clone(&endpoint.url))
                .collect()
        };
        (urls(up), urls(down))
    }

    pub(super) fn mark_failed(&mut self, url: &Url, now: Instant) {
        if let Some(position) = self.all.iter().position(|endpoint| endpoint.url == *url) {
            let mut endpoint = self.all.remove(position);
            endpoint.failed = Some(now);
            self.all.push(endpoint);
        }
    }

    pub(super) fn mark_served(&mut self, url: &Url) {
        if let Some(endpoint) = self.find(url) {
            endpoint.failed = None;
        }
    }

    /// Whether a health check is due. If so, the caller must run it.
    pub(super) fn claim_check(&mut self, url: &Url, now: Instant) -> bool {
        let Some(endpoint) = self.find(url) else {
            return false;
        };
        let has_elapsed = |checked| now.saturating_duration_since(checked) >= CHECK_INTERVAL;
        let is_due = endpoint.checked.is_none_or(has_elapsed);
        if is_due {
            endpoint.checked = Some(now);
        }
        is_due
    }

    pub(super) fn record_check(&mut self, url: &Url, is_healthy: bool, now: Instant) {
        if !is_healthy {
            self.mark_failed(url, now);
        }
        if let Some(endpoint) = self.find(url) {
            endpoint.unhealthy = (!is_healthy).then_some(now);
        }
    }

    pub(super) fn is_healthy(&mut self, url: &Url, now: Instant) -> bool {
        let has_elapsed = |unhealthy| now.saturating_duration_since(unhealthy) >= UNHEALTHY_FOR;
        self.find(url)
            .is_some_and(|endpoint| endpoint.unhealthy.is_none_or(has_elapsed))
    }

    fn find(&mut self, url: &Url) -> Option<&mut Endpoint> {
        self.all.iter_mut().find(|endpoint| endpoint.url == *url)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WAIT: Duration = Duration::from_secs(5);

    fn urls(names: &str) -> Vec<String> {
        names.split(' ').map(str::to_owned).collect()
    }

    fn states(endpoints: &Endpoints, now: Instant) -> String {
        let (up, down) = endpoints.order(now);
        format!("{} | {}", up.join(" "), down.join(" "))
    }

    #[test]
    fn a_failed_endpoint_is_tried_last() {
        let now = Instant::now();
        let mut endpoints = Endpoints::new(WAIT);
        assert!(endpoints.replace(&urls("a b c"), |end| end - 1));
        assert_eq!(states(&endpoints, now), "a b c | ");
        endpoints.mark_failed(&Url::from("a"), now);
        assert_eq!(states(&endpoints, now), "b c | a");
        assert_eq!(states(&endpoints, now + WAIT), "b c a | ");
        endpoints.mark_failed(&Url::from("b"), now);
        endpoints.mark_served(&Url::from("a"));
        assert_eq!(states(&endpoints, now), "c a | b");
    }

    #[test]
    fn an_unhealthy_endpoint_is_checked_again() {
        let now = Instant::now();
        let mut endpoints = Endpoints::new(WAIT);
        endpoints.replace(&urls("a b"), |end| end - 1);
        let (a, gone) = (Url::from("a"), Url::from("gone"));
        assert!(endpoints.claim_check(&a, now));
        assert!(
            !endpoints.claim_check(&a, now),
            "the check is already claimed"
        );
        assert!(endpoints.is_healthy(&a, now));
        endpoints.record_check(&a, false, now);
        assert!(!endpoints.is_healthy(&a, now));
        assert!(
            endpoints.is_healthy(&a, now + UNHEALTHY_FOR),
            "an old failed check no longer counts"
        );
        assert_eq!(states(&endpoints, now), "b | a");
        assert!(endpoints.claim_check(&a, now + CHECK_INTERVAL));
        endpoints.record_check(&a, true, now);
        assert!(endpoints.is_healthy(&a, now));
        assert!(!endpoints.claim_check(&gone, now) && !endpoints.is_healthy(&gone, now));
    }

    #[test]
    fn member_state_survives_a_new_list() {
        let now = Instant::now();
        let mut endpoints = Endpoints::new(WAIT);
        endpoints.replace(&urls("a b"), |end| end - 1);
        endpoints.mark_failed(&Url::from("a"), now);
        assert!(!endpoints.replace(&urls("b a"), |_| 0));
        assert_eq!(states(&endpoints, now), "b | a");
        assert!(endpoints.replace(&urls("a c"), |_| 0));
        assert_eq!(states(&endpoints, now), "c | a");
    }

    #[test]
    fn proxies_begin_with_different_members() {
        let first = |roll: u64| {
            let mut endpoints = Endpoints::new(WAIT);
            endpoints.replace(&urls("a b c"), |end| roll.min(end - 1));
            endpoints.order(Instant::now()).0[0].to_string()
        };
        assert_eq!([0, 1, 2].map(first), ["c", "a", "a"]);
    }
}
