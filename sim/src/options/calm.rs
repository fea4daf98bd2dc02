//! The options of the profile `calm`: production's timeouts and limits on requests, and only
//! trouble that no client should notice. Sizes that only choose how work is done stay random.

use std::time::Duration;

use quorate_core::Config;
use quorate_core::store::Settings;

use super::Options;
use crate::faults::kind::Fault;
use crate::rng::Draw;

/// The log that may wait for a checkpoint. As on a member with little memory, that is four
/// checkpoints, or a dozen of the largest requests.
pub(crate) const BACKLOG_BYTES: usize = 64 << 10;

/// The longest that a call may take.
const WAIT_MAX: Duration = Duration::from_secs(3);

/// Clients begin once the cluster has had the time to elect its first leader.
pub(crate) const WARM_UP: Duration = Duration::from_secs(6);

/// The TTL of a holder's lease, and the pause between its keepalives.
pub(crate) const HELD_TTL: i64 = 10;
pub(crate) const RENEWAL_PAUSE: Duration = Duration::from_secs(2);

const TROUBLE: [Fault; 12] = [
    Fault::SLOW_CHECKPOINT,
    Fault::TRANSFER_LEADERSHIP,
    Fault::SHUTDOWN,
    Fault::PRIORITIES,
    Fault::BACKUP,
    Fault::CLOCK_DRIFT,
    Fault::SLOW_STEPS,
    Fault::LOW_THRESHOLDS,
    Fault::LARGE_REQUEST,
    Fault::SLOW_WATCHER,
    Fault::WATCH_RESUME,
    Fault::MASS_RECONNECT,
];

impl Options {
    /// The slowest checkpoint that no client should notice. At its rate, the disk writes a request
    /// of 1 KiB for each client in half of the time that a call may take.
    pub(crate) fn checkpoint_time_max(&self) -> Duration {
        let rounds = BACKLOG_BYTES as f64 / (self.clients << 10) as f64;
        (WAIT_MAX / 2).mul_f64(rounds)
    }

    pub(super) fn make_calm(&mut self, draw: &mut Draw) {
        let production = Config::default();
        self.config = Config {
            heartbeat_interval: production.heartbeat_interval,
            election_timeout: production.election_timeout,
            uncommitted_bytes_max: production.uncommitted_bytes_max,
            proposals_max: production.proposals_max,
            reads_max: production.reads_max,
            watches_max: production.watches_max,
            checkpoint_bytes: BACKLOG_BYTES / 4,
            ..self.config.clone()
        };
        let production = Settings::default();
        // A forwarded write has a known outcome only while its response is kept.
        self.settings.request_age = production.request_age;
        self.settings.requests_max = production.requests_max;
        self.settings.request_bytes_max = production.request_bytes_max;
        self.members = *draw.pick(&[1, 3, 3, 3, 5]);
        self.clients = *draw.pick(&[6, 12, 48]);
        // With the shortest, the clients are limited only by the cluster.
        self.think = Duration::from_millis(*draw.pick(&[2, 100, 100, 1_000]));
        self.operations = draw.between(600, 2_000);
        self.client_timeout = WAIT_MAX;
        self.use_only_faults(&[(Fault::ANY_NODE, 100)]);
        for fault in TROUBLE {
            let (is_enabled, intensity) = (draw.percent(70), draw.between(30, 100));
            self.set_intensity(fault, if is_enabled { intensity } else { 0 });
        }
    }
}
