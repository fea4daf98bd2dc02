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

/// The longest that a call or an event may take, and the same beside slow checkpoints, which is the
/// server's timeout.
const WAIT_MAX: Duration = Duration::from_secs(2);
const PACED_WAIT_MAX: Duration = Duration::from_secs(7);

/// The same if only the leader is slow, which then hands over.
const HANDOVER_WAIT_MAX: Duration = Duration::from_millis(3_500);

/// With so short a pause, the clients are limited only by the cluster.
const NO_PAUSE: Duration = Duration::from_millis(2);

/// Clients begin once the cluster has had the time to elect its first leader.
pub(crate) const WARM_UP: Duration = Duration::from_secs(6);

const TROUBLE: [Fault; 11] = [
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
    /// The bytes of log that a slow checkpoint saves in a second. The slowest takes up to 4 s
    /// for the largest request of each client, because no pacing could serve more within the
    /// timeout, and at most 8 s for the whole backlog.
    pub(crate) fn checkpoint_rate(&self) -> u64 {
        if self.has_one_slow_disk() {
            // It need not keep up, since a faster member takes over.
            return BACKLOG_BYTES as u64 / 16;
        }
        let has_large = self.intensities.is_enabled(Fault::LARGE_REQUEST);
        let per_client = if has_large { 1_024 } else { 340 };
        // Deletes are not paced, and weigh far more beside this backlog than beside production's.
        let backlog_seconds = if self.think == NO_PAUSE { 3 } else { 8 };
        let slowest = (self.clients * per_client).max(BACKLOG_BYTES / backlog_seconds);
        (slowest as u64) << (self.run.seed % 3)
    }

    /// Whether only the first leader's checkpoints are slow.
    pub(crate) fn has_one_slow_disk(&self) -> bool {
        self.is_calm() && self.members > 1 && !self.has_move && self.run.seed % 60 == 22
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
        self.settings = Settings {
            slice_bytes: self.settings.slice_bytes,
            ..Settings::default()
        };
        self.members = *draw.pick(&[1, 3, 3, 3, 5]);
        self.has_move = self.run.has_v3 && draw.percent(40);
        // A move takes half a minute, which would be too many steps without pauses.
        let (clients, millis) = match self.has_move {
            true => *draw.pick(&[(8, 300), (14, 1_000)]),
            false => *draw.pick(&[(8, 2), (8, 100), (14, 300), (48, 2), (48, 1_000)]),
        };
        (self.clients, self.think) = (clients, Duration::from_millis(millis));
        if self.think == NO_PAUSE {
            // A follower would soon need a snapshot, which ends its reads of cold values.
            self.config.log_bytes_max = production.log_bytes_max;
        }
        self.operations = draw.between(600, 2_000);
        self.client_timeout = WAIT_MAX;
        self.use_only_faults(&[(Fault::ANY_NODE, 100)]);
        for fault in TROUBLE {
            let (is_enabled, intensity) = (draw.percent(70), draw.between(30, 100));
            self.set_intensity(fault, if is_enabled { intensity } else { 0 });
        }
        // The default sweep has the calm seeds that end in 2, so these two are among them.
        let is_crowded = self.run.seed % 30 == 12 && !self.has_move;
        if self.has_one_slow_disk() {
            self.set_intensity(Fault::LARGE_REQUEST, 100);
            (self.clients, self.think) = (8, NO_PAUSE);
            self.client_timeout = HANDOVER_WAIT_MAX;
            // A member that a transfer has made the leader waits longer before it hands over.
            self.set_intensity(Fault::TRANSFER_LEADERSHIP, 0);
            self.set_intensity(Fault::PRIORITIES, 0);
        } else if is_crowded {
            // Most clients then wait with a large write, which small ones must pass.
            self.set_intensity(Fault::LARGE_REQUEST, 100);
            (self.clients, self.think) = (24, NO_PAUSE);
            self.client_timeout = PACED_WAIT_MAX;
        } else if draw.percent(40) {
            self.client_timeout = PACED_WAIT_MAX;
        } else {
            return;
        }
        self.set_intensity(Fault::SLOW_CHECKPOINT, 100);
        if self.think == NO_PAUSE {
            // A member that returns to a saturated disk cannot catch up, and rightly steps aside.
            self.set_intensity(Fault::SHUTDOWN, 0);
        } else if self.intensities.is_enabled(Fault::SHUTDOWN) {
            // With a tiny log it would need a snapshot, which waits for the leader's checkpoint.
            self.config.log_bytes_max = production.log_bytes_max;
        }
    }
}
