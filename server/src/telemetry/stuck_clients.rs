//! Finds clients that keep repeating a request that can never succeed.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use quorate_health::status::{Cause, StuckClient};
use quorate_util::text::shorten;

use crate::admission::{Record, lock};

/// A client is stuck after this many attempts.
const ATTEMPTS_MIN: u32 = 5;

/// Attempts within this time count as one, since a client may have many watches or connections.
const ATTEMPT_INTERVAL_MIN: Duration = Duration::from_millis(500);

/// A client is forgotten after this pause. gRPC's longest backoff is 144 s.
const PAUSE_MAX: Duration = Duration::from_secs(150);

/// Both limits apply to each cause, so that those which anyone can provoke hide no other.
const TRACKED_MAX: usize = 256;
const REPORTED_MAX: usize = 5;

#[derive(Debug, Default)]
pub(crate) struct StuckClients(Mutex<BTreeMap<Cause, BTreeMap<StuckClient, Attempts>>>);

#[derive(Debug)]
struct Attempts {
    count: u32,
    last: Instant,
}

impl StuckClients {
    /// Counts a watch whose `start` is no longer in history.
    pub(crate) fn record_watch(&self, record: &Record, start: &str) {
        self.record_request(record, Cause::Watch, start);
    }

    pub(super) fn record_request(&self, record: &Record, cause: Cause, detail: &str) {
        if let Some(client) = record.facts(|facts| facts.client.clone()) {
            let user = client
                .user
                .as_ref()
                .map(|it| format!("{it}@"))
                .unwrap_or_default();
            let address = client
                .address
                .map_or("unix".to_owned(), |it| it.to_string());
            let mut name = format!("{user}{address}");
            if !client.library.is_empty() {
                name += &format!(" ({})", client.library);
            }
            self.record(Instant::now(), cause, &name, detail);
        }
    }

    pub(crate) fn record(&self, now: Instant, cause: Cause, client: &str, detail: &str) {
        let [client, detail] = [client, detail].map(|it| shorten(it).to_owned());
        let key = StuckClient {
            cause,
            client,
            detail,
        };
        let mut by_cause = lock(&self.0);
        let all = by_cause.entry(cause).or_default();
        all.retain(|_, it| now - it.last < PAUSE_MAX);
        if let Some(attempts) = all.get_mut(&key) {
            if now - attempts.last >= ATTEMPT_INTERVAL_MIN {
                attempts.count = attempts.count.saturating_add(1);
                attempts.last = now;
            }
        } else if all.len() < TRACKED_MAX {
            all.insert(
                key,
                Attempts {
                    count: 1,
                    last: now,
                },
            );
        }
    }

    pub(crate) fn report(&self, now: Instant) -> Vec<StuckClient> {
        let mut report = Vec::new();
        for all in lock(&self.0).values() {
            let stuck = all
                .iter()
                .filter(|(_, it)| it.count >= ATTEMPTS_MIN && now - it.last < PAUSE_MAX);
            report.extend(stuck.take(REPORTED_MAX).map(|(key, _)| key.clone()));
        }
        report
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_one_cause_hides_no_other() {
        let (clients, start) = (StuckClients::default(), Instant::now());
        for attempt in 0..ATTEMPTS_MIN {
            let now = start + attempt * ATTEMPT_INTERVAL_MIN;
            for client in 0..2 * TRACKED_MAX {
                clients.record(now, Cause::Untrusted, &client.to_string(), "");
            }
            clients.record(now, Cause::Revoked, "app", "");
        }
        assert_eq!(clients.report(start)[REPORTED_MAX].client, "app");
        assert_eq!(lock(&clients.0)[&Cause::Untrusted].len(), TRACKED_MAX);
    }

    #[test]
    fn only_the_same_failure_over_some_time_is_reported() {
        let (clients, start) = (StuckClients::default(), Instant::now());
        let at = |second| start + Duration::from_secs(second);
        for second in 0..5 {
            clients.record(at(second), Cause::Watch, "stuck", "2");
            clients.record(at(second), Cause::Watch, "lists again", &second.to_string());
            clients.record(start, Cause::Watch, "many watches", "2");
        }
        assert_eq!(
            Vec::from_iter(clients.report(at(5)).into_iter().map(|it| it.client)),
            ["stuck"]
        );
        assert_eq!(clients.report(at(5) + PAUSE_MAX), []);
    }
}
