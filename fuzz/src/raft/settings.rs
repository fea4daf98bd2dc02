//! Production's settings, with limits so low that a short run reaches them.

use std::num::NonZeroUsize;

use arbitrary::{Result, Unstructured};
use quorate_core::{Config, Duration, Policy};

pub(super) fn config() -> Config {
    Config {
        batch_bytes_max: 512,
        batch_entries_max: 3,
        uncommitted_bytes_max: 2048,
        proposals_max: 4,
        reads_max: 4,
        watches_max: 4,
        watch_scan_max: 2,
        history_hot_bytes: 256,
        expiry_batch_max: 2,
        checkpoint_bytes: 1024,
        checkpoint_interval: Duration::from_secs(3),
        log_bytes_max: 2048,
        ..Config::default()
    }
}

pub(super) fn draw_policy(data: &mut Unstructured<'_>) -> Result<Policy> {
    let mut policy = Policy::production(&config(), data.arbitrary::<u16>()?.into());
    policy.leader_priority = data.int_in_range(0..=2)?;
    policy.quota_bytes = data.arbitrary::<Option<u16>>()?.map(u64::from);
    if data.arbitrary()? {
        policy.checkpoint_backlog_max = Some(4 * config().checkpoint_bytes);
        policy.apply_backlog_max = Some(config().uncommitted_bytes_max);
    }
    if data.arbitrary()? {
        policy.removal_step = Some(NonZeroUsize::MIN);
        let limits = &mut policy.thresholds;
        (limits.step_work_max, limits.inline_history_units) = (16, 1);
        (limits.inline_read_keys, limits.matched_rows_max) = (1, 1);
    }
    Ok(policy)
}
