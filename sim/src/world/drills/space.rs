//! Checks the quota alarm at sizes around the quota, and that the default disk-space limits leave
//! the headroom that the manual states.

use quorate_core::Config;
use quorate_core::space::SpaceLimits;
use quorate_core::wal::WalLimits;

use crate::check::reclaim::{AlarmEvent, CheckedAlarm};
use crate::check::{Verdict, ensure};
use crate::rng::Draw;

const STEPS: usize = 30;

pub(super) fn run(draw: &mut Draw) -> Verdict {
    let mut alarm = CheckedAlarm::default();
    let quota = *draw.pick(&[None, Some(2), Some(3)]);
    let (refusal, disarm) = (Some(AlarmEvent::Refusal), Some(AlarmEvent::Disarm));
    for _ in 0..STEPS {
        let event = *draw.pick(&[None, None, None, refusal, refusal, disarm]);
        alarm.step(0, (draw.below(5), quota), event)?;
    }
    let (config, wal) = (Config::default(), WalLimits::default());
    let limits = SpaceLimits::new(&config, &wal, 1 << 20);
    // The WAL grows by a checkpoint's worth, rounded up to segments, while the last one is written.
    let growth = 2 * (wal.segment_bytes + config.checkpoint_bytes as u64);
    let is_enough = limits.headroom_bytes >= growth && limits.reserve_bytes == 1 << 20;
    ensure(is_enough, "F1", &[], || {
        format!("{limits:?} leaves no space for {growth} bytes of log or for the reserve")
    })
}
