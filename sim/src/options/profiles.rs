//! The cluster size, faults and limits that each [`Profile`] sets on top of the random options.

use std::time::Duration;

use super::{Options, Profile};
use crate::env::clock::nanos;
use crate::faults::catalog::MEMBERSHIP;
use crate::faults::kind::{Fault, profile_kinds};
use crate::rng::Draw;

impl Options {
    fn add_churn(&mut self, draw: &mut Draw) {
        self.members = *draw.pick(&[1, 2, 3, 3, 3, 4, 5]);
        // Membership changes need a responsive quorum, so turn off 40% of the other faults.
        for kind in profile_kinds() {
            if draw.percent(40) {
                self.set_intensity(kind.fault, 0);
            }
        }
        for kind in MEMBERSHIP {
            let is_on = matches!(kind.fault, Fault::ADD_MEMBER | Fault::INTERRUPTED_CHANGE)
                || draw.percent(60);
            let intensity = draw.between(30, 100);
            self.set_intensity(kind.fault, if is_on { intensity } else { 0 });
        }
        self.set_intensity(Fault::BIT_ROT, *draw.pick(&[0, 100, 100]));
        let operations = draw.between(150, 400);
        self.think = Duration::from_nanos(
            nanos(self.election_timeout_max()) * 50 * self.clients as u64 / operations,
        );
        self.operations = operations;
    }

    pub(super) fn apply_profile(&mut self, draw: &mut Draw) {
        match self.run.profile {
            Profile::Swarm if self.has_churn() => self.add_churn(draw),
            Profile::Swarm | Profile::WatchChurn | Profile::Calm => {}
            // With WAL segments this small, writes queued behind a slow disk fill several at once.
            Profile::Tiny => self.segment_bytes = *draw.pick(&[512, 1_024]),
            // In half of the runs, responses are late and come from followers.
            Profile::TtlStorm if draw.percent(50) => {
                self.add_faults(&[
                    (Fault::LINK_STALL, draw.between(20, 100)),
                    (Fault::ANY_NODE, draw.between(20, 100)),
                ]);
            }
            Profile::TtlStorm => {}
            Profile::Figure8 => {
                self.members = *draw.pick(&[3, 5, 5]);
                self.use_only_faults(&[
                    (Fault::CRASH_MID_STEP, 100),
                    (Fault::CRASH, draw.between(10, 100)),
                    (Fault::MESSAGE_DELAY, draw.between(1, 30)),
                    (Fault::MESSAGE_LOSS, draw.between(1, 50)),
                    (Fault::UNSYNCED_LOSS, 100),
                ]);
            }
            Profile::Powercut => {
                self.members = *draw.pick(&[1, 3, 5]);
                self.segment_bytes = *draw.pick(&[512, 1_024, 4_096]);
                self.add_faults(&[
                    (Fault::POWER_LOSS, 100),
                    (Fault::FULL_DISK, 20),
                    (Fault::SLOW_SYNC, draw.between(10, 100)),
                    (Fault::UNSYNCED_LOSS, 100),
                    (Fault::TORN_WRITE, 100),
                    (Fault::REORDERED_WRITES, 100),
                ]);
            }
            Profile::LongQuiet => {
                self.operations = 60;
                self.clients = 2;
                self.think *= 10;
                self.use_only_faults(&[(Fault::CLOCK_DRIFT, 100), (Fault::CRASH, 5)]);
            }
            Profile::Lease => {
                self.members = *draw.pick(&[3, 3, 5]);
                self.use_only_faults(&[
                    (Fault::MESSAGE_DELAY, draw.between(1, 100)),
                    (Fault::CLOCK_DRIFT, 100),
                    (Fault::SUSPEND, 100),
                    (Fault::PAUSE, draw.between(1, 50)),
                ]);
            }
            Profile::Snap => {
                self.members = *draw.pick(&[3, 3, 4, 5]);
                self.config.checkpoint_bytes = *draw.pick(&[300, 1_000, 3_000]);
                let partition = *draw.pick(&[
                    Fault::PARTITION,
                    Fault::ONE_WAY_PARTITION,
                    Fault::CRASH,
                    Fault::PAUSE,
                ]);
                self.add_faults(&[
                    (partition, 100),
                    (Fault::CRASH, draw.between(10, 60)),
                    (Fault::CONNECTION_RESET, draw.between(0, 60)),
                    (Fault::CORRUPT_SNAPSHOT, draw.between(0, 60)),
                    (Fault::UNSYNCED_LOSS, 100),
                ]);
            }
            Profile::Stall => {
                self.members = *draw.pick(&[3, 3, 5]);
                let full = *draw.pick(&[0, 0, 30]);
                self.use_only_faults(&[
                    (Fault::STALLED_SYNC, 100 - full),
                    (Fault::FULL_DISK, full),
                    (Fault::CLOCK_DRIFT, 100),
                    (Fault::CRASH, draw.between(0, 5)),
                    (Fault::ANY_NODE, 100),
                ]);
            }
            Profile::Drift => {
                let drift = draw.between(10, 100);
                self.add_faults(&[(Fault::EXCESSIVE_DRIFT, drift), (Fault::COARSE_CLOCK, 0)]);
            }
            Profile::Rot => {
                self.members = *draw.pick(&[3, 3, 5]);
                self.overwrite_corruption_percent = draw.between(40, 95);
                // Seal early, so that the last record can be corrupted too.
                self.config.seal_after = Duration::from_millis(draw.between(5, 40));
                self.clients = self.clients.min(4);
                self.operations = draw.between(100, 300);
                let mut intensity = || draw.between(20, 60);
                self.use_only_faults(&[
                    (Fault::BIT_ROT, intensity()),
                    (Fault::ZEROED_RECORDS, intensity()),
                    (Fault::MISDIRECTED_WRITE, intensity()),
                    (Fault::LOST_WRITE, intensity()),
                    (Fault::UNSYNCED_LOSS, 100),
                    (Fault::CRASH, draw.between(10, 60)),
                    (Fault::CRASH_MID_STEP, 100),
                    (Fault::CRASH_IN_RECOVERY, draw.between(60, 100)),
                    (Fault::MESSAGE_LOSS, draw.between(1, 50)),
                ]);
            }
            Profile::SyncError => {
                self.members = *draw.pick(&[1, 3, 3, 5]);
                self.add_faults(&[
                    (Fault::SYNC_ERROR, 100),
                    (Fault::UNSYNCED_LOSS, 100),
                    (Fault::LOST_RENAME, 100),
                    (Fault::CRASH, draw.between(10, 60)),
                ]);
            }
            Profile::Beyond => {
                self.members = *draw.pick(&[1, 2, 3, 3, 5]);
                self.operations = draw.between(100, 300);
                let mut intensity = || draw.between(20, 100);
                self.use_only_faults(&[
                    (Fault::BIT_ROT, intensity()),
                    (Fault::ZEROED_RECORDS, intensity()),
                    (Fault::MISDIRECTED_WRITE, intensity()),
                    (Fault::LOST_WRITE, intensity()),
                    (Fault::READ_ERROR, intensity()),
                    (Fault::UNSYNCED_LOSS, 100),
                    (Fault::CRASH, draw.between(10, 60)),
                    (Fault::CRASH_IN_RECOVERY, draw.between(1, 100)),
                    (Fault::POWER_LOSS, draw.between(1, 60)),
                    (Fault::MESSAGE_LOSS, draw.between(1, 50)),
                ]);
            }
            Profile::Whole => {
                self.clients = self.clients.min(8);
                self.operations = draw.between(50, 200);
            }
            Profile::LeaderKiller => {
                self.members = *draw.pick(&[3, 5]);
                self.use_only_faults(&[
                    (Fault::CLOCK_JUMP_FORWARD, 50),
                    (Fault::CLOCK_JUMP_BACK, 50),
                    (Fault::CLOCK_DRIFT, 100),
                    (Fault::UNSYNCED_LOSS, 100),
                ]);
            }
        }
    }
}
