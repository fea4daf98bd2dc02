//! Finds clients that keep repeating a request that can never succeed.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::security::shorten;
use crate::admission::{Record, lock};

/// A client is stuck after this many attempts.
const ATTEMPTS_MIN: u32 = 5;

/// Attempts within this time count as one, since a client may have many watches or connections.
const ATTEMPT_INTERVAL_MIN: Duration = Duration::from_millis(500);

/// A client is forgotten after this pause. gRPC's longest backoff is 144 s.
const PAUSE_MAX: Duration = Duration::from_secs(150);

const TRACKED_MAX: usize = 256;
const REPORTED_MAX: usize = 5;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub(crate) struct StuckClient {
    pub(crate) cause: Cause,
    pub(crate) client: String,
    pub(crate) detail: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Cause {
    /// It watches from before the oldest retained change.
    Watch,
    /// Its certificate is from a trusted CA, but is refused.
    Certificate,
    /// The operator has locked it out. A later release's causes count as this too.
    #[serde(other)]
    Revoked,
}

#[derive(Debug, Default)]
pub(crate) struct StuckClients(Mutex<BTreeMap<StuckClient, Attempts>>);

#[derive(Debug)]
struct Attempts {
    count: u32,
    last: Instant,
}

impl StuckClients {
    /// Counts a watch whose `start` is no longer in history.
    pub(crate) fn record_watch(&self, record: &Record, start: &str) {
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
            self.record(Instant::now(), Cause::Watch, &name, start);
        }
    }

    pub(crate) fn record(&self, now: Instant, cause: Cause, client: &str, detail: &str) {
        let [client, detail] = [client, detail].map(|it| shorten(it).to_owned());
        let key = StuckClient {
            cause,
            client,
            detail,
        };
        let mut all = lock(&self.0);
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
        let all = lock(&self.0);
        let stuck = all
            .iter()
            .filter(|(_, it)| it.count >= ATTEMPTS_MIN && now - it.last < PAUSE_MAX);
        stuck
            .map(|(key, _)| key.clone())
            .take(REPORTED_MAX)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
