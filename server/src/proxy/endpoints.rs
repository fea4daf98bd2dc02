//! The members' client URLs and their recent failures.

use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often it is asked at most how a member is.
const EXAMINED_FOR: Duration = Duration::from_secs(4);

/// How long it is believed that a member is ill. Longer than any member that is watched goes
/// without being asked again.
const ILL_FOR: Duration = Duration::from_secs(10);

/// Where a member serves clients: a URL.
pub(super) type Url = Arc<str>;

/// All members, in the order in which they are tried. That order is by chance, so that many proxies
/// spread over all of them; whoever fails goes to its end, so a proxy stays with one that serves.
#[derive(Debug)]
pub(super) struct Endpoints {
    failure_wait: Duration,
    all: Vec<Endpoint>,
}

#[derive(Debug)]
struct Endpoint {
    url: Url,
    /// When it did, if it has not served since.
    failed: Option<Instant>,
    /// When it was last asked how it is.
    examined: Option<Instant>,
    /// When it was found to be ill, if it was not well since.
    ill: Option<Instant>,
}

impl Endpoints {
    /// Nobody yet. Who fails is left alone for `failure_wait`, as long as others are there.
    pub(super) const fn new(failure_wait: Duration) -> Self {
        let all = Vec::new();
        Self { failure_wait, all }
    }

    /// Only these from now on. What is known of them stays. `dice` gives a number below the one it
    /// is given. Whether that changes anything.
    pub(super) fn replace(&mut self, urls: &[String], mut dice: impl FnMut(u64) -> u64) -> bool {
        let before = self.all.len();
        self.all
            .retain(|one| urls.iter().any(|url| **url == *one.url));
        let mut is_new = self.all.len() != before;
        for url in urls {
            if self.all.iter().any(|one| *one.url == **url) {
                continue;
            }
            let place = dice(self.all.len() as u64 + 1);
            let place = usize::try_from(place).expect("a place among them");
            let endpoint = Endpoint {
                url: Url::from(&**url),
                failed: None,
                examined: None,
                ill: None,
            };
            self.all.insert(place, endpoint);
            is_new = true;
        }
        is_new
    }

    /// Who is there, as far as is known, in the order in which to try them; and who failed a moment
    /// ago, worth a try once all others have failed.
    pub(super) fn order(&self, now: Instant) -> (Vec<Url>, Vec<Url>) {
        let over = |failed| now.saturating_duration_since(failed) >= self.failure_wait;
        let (up, down): (Vec<_>, Vec<_>) =
            self.all.iter().partition(|one| one.failed.is_none_or(over));
        let urls = |all: Vec<&Endpoint>| all.iter().map(|one| Url::clone(&one.url)).collect();
        (urls(up), urls(down))
    }

    /// It did not answer, or said that it cannot serve.
    pub(super) fn failed(&mut self, url: &Url, now: Instant) {
        if let Some(place) = self.all.iter().position(|one| one.url == *url) {
            let mut endpoint = self.all.remove(place);
            endpoint.failed = Some(now);
            self.all.push(endpoint);
        }
    }

    /// It has answered.
    pub(super) fn served(&mut self, url: &Url) {
        if let Some(one) = self.find(url) {
            one.failed = None;
        }
    }

    /// Whether it is time to ask how a member is. Whoever is told so does it.
    pub(super) fn is_to_be_examined(&mut self, url: &Url, now: Instant) -> bool {
        let Some(one) = self.find(url) else {
            return false;
        };
        let over = |examined| now.saturating_duration_since(examined) >= EXAMINED_FOR;
        let is_time = one.examined.is_none_or(over);
        if is_time {
            one.examined = Some(now);
        }
        is_time
    }

    /// It said how it is, or nothing.
    pub(super) fn examined(&mut self, url: &Url, is_well: bool, now: Instant) {
        if !is_well {
            self.failed(url, now);
        }
        if let Some(one) = self.find(url) {
            one.ill = (!is_well).then_some(now);
        }
    }

    /// Whether nothing speaks against a member. Much does if it is none any more.
    pub(super) fn is_well(&mut self, url: &Url, now: Instant) -> bool {
        let over = |ill| now.saturating_duration_since(ill) >= ILL_FOR;
        self.find(url).is_some_and(|one| one.ill.is_none_or(over))
    }

    fn find(&mut self, url: &Url) -> Option<&mut Endpoint> {
        self.all.iter_mut().find(|one| one.url == *url)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WAIT: Duration = Duration::from_secs(5);

    fn urls(names: &str) -> Vec<String> {
        names.split(' ').map(str::to_owned).collect()
    }

    /// Those that are up, and those that are not.
    fn states(endpoints: &Endpoints, now: Instant) -> String {
        let (up, down) = endpoints.order(now);
        format!("{} | {}", up.join(" "), down.join(" "))
    }

    #[test]
    fn who_fails_is_left_alone_for_a_while_and_tried_last_then() {
        let now = Instant::now();
        let mut endpoints = Endpoints::new(WAIT);
        assert!(endpoints.replace(&urls("a b c"), |end| end - 1));
        assert_eq!(states(&endpoints, now), "a b c | ");
        endpoints.failed(&Url::from("a"), now);
        assert_eq!(states(&endpoints, now), "b c | a");
        assert_eq!(states(&endpoints, now + WAIT), "b c a | ");
        endpoints.failed(&Url::from("b"), now);
        endpoints.served(&Url::from("a"));
        assert_eq!(states(&endpoints, now), "c a | b");
    }

    #[test]
    fn who_is_ill_is_asked_again_and_tried_last() {
        let now = Instant::now();
        let mut endpoints = Endpoints::new(WAIT);
        endpoints.replace(&urls("a b"), |end| end - 1);
        let (a, gone) = (Url::from("a"), Url::from("gone"));
        assert!(endpoints.is_to_be_examined(&a, now));
        assert!(!endpoints.is_to_be_examined(&a, now), "somebody does it");
        assert!(endpoints.is_well(&a, now));
        endpoints.examined(&a, false, now);
        assert!(!endpoints.is_well(&a, now));
        assert!(endpoints.is_well(&a, now + ILL_FOR), "nobody knows");
        assert_eq!(states(&endpoints, now), "b | a");
        assert!(endpoints.is_to_be_examined(&a, now + EXAMINED_FOR));
        endpoints.examined(&a, true, now);
        assert!(endpoints.is_well(&a, now));
        assert!(!endpoints.is_to_be_examined(&gone, now) && !endpoints.is_well(&gone, now));
    }

    #[test]
    fn what_is_known_of_a_member_outlives_a_new_list() {
        let now = Instant::now();
        let mut endpoints = Endpoints::new(WAIT);
        endpoints.replace(&urls("a b"), |end| end - 1);
        endpoints.failed(&Url::from("a"), now);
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
