//! Tests when a disk counts as full, the quota alarm, and the space that is kept for the log.

use std::sync::Arc;

use quorate_core::space::{FullDisk, QuotaAlarm, Reclaimer, SpaceLimits, Usage};
use quorate_core::store::{Operation, Settings, SliceInfo, Store};
use quorate_core::wal::WalLimits;
use quorate_core::{ClusterTime, Config};

use crate::fixtures::{command, id, set};

#[test]
fn a_disk_counts_as_full_until_nothing_waits_and_the_reserve_fits() {
    for (writes_wait, checkpoint_waits, reserve_fits, recovers) in [
        (false, false, true, true),
        (true, false, true, false),
        (false, true, true, false),
        (false, false, false, false),
    ] {
        let mut disk = FullDisk::default();
        let allocate = || Ok::<_, ()>(reserve_fits);
        assert_eq!(disk.try_recover(false, allocate), Ok(false));
        assert!(!disk.is_full());
        assert!(disk.on_no_space(), "the reserve is released");
        assert!(!disk.on_no_space(), "it is released only once");
        disk.set_checkpoint_waiting(checkpoint_waits);
        assert_eq!(disk.try_recover(writes_wait, allocate), Ok(recovers));
        assert_eq!(disk.is_full(), !recovers);
    }
}

#[test]
fn the_alarm_is_raised_above_the_quota_and_from_a_refusal_until_the_data_shrinks() {
    let [nothing, refusal, disarm]: [fn(&mut QuotaAlarm); 3] =
        [|_| {}, QuotaAlarm::on_refusal, QuotaAlarm::disarm];
    let mut alarm = QuotaAlarm::default();
    // The live bytes, the quota, an event, and whether the alarm is raised afterwards.
    let steps = [
        (0, Some(3), refusal, false),
        (3, Some(3), nothing, false),
        (4, Some(3), nothing, true),
        (4, Some(3), disarm, true),
        (4, None, nothing, false),
        (2, Some(3), refusal, true),
        (3, Some(3), nothing, true),
        (2, Some(3), nothing, true),
        (1, Some(3), nothing, false),
        (2, Some(3), nothing, false),
        (2, Some(3), refusal, true),
        (2, Some(3), disarm, false),
    ];
    for (step, (live_bytes, quota, event, is_raised)) in steps.into_iter().enumerate() {
        alarm.on_size(live_bytes, quota);
        event(&mut alarm);
        assert_eq!(alarm.is_raised(), is_raised, "step {step}");
    }
}

#[test]
fn the_default_limits_leave_space_for_the_log_and_the_reserve() {
    let (config, wal) = (Config::default(), WalLimits::default());
    let limits = SpaceLimits::new(&config, &wal, 1 << 20);
    // The WAL grows by a checkpoint's worth, rounded up to segments, while the last one is written.
    let growth = 2 * (wal.segment_bytes + config.checkpoint_bytes as u64);
    assert!(limits.headroom_bytes >= growth, "{limits:?}");
    assert_eq!(limits.reserve_bytes, 1 << 20);
}

/// A reclaimer that keeps 100 bytes free, and a measurement with 50 bytes of tables.
fn small_disk(available_bytes: u64) -> (Reclaimer, Usage) {
    let mut limits = SpaceLimits::new(&Config::default(), &WalLimits::default(), 0);
    (limits.headroom_bytes, limits.dead_bytes_min) = (100, 0);
    let mut usage = Usage::default();
    (usage.total_bytes, usage.table_bytes) = (1000, 50);
    usage.available_bytes = available_bytes;
    (Reclaimer::new(limits), usage)
}

#[test]
fn a_short_disk_loses_its_oldest_history_before_compaction_pauses() {
    let settings = Settings {
        slice_bytes: 1,
        ..Settings::default()
    };
    let (mut store, configure) = (Store::new(), command(Operation::Configure(settings)));
    for (index, write) in (1..).zip([configure, set("/a"), set("/b"), set("/c")]) {
        store
            .apply(id(index, 1), ClusterTime(index), &write)
            .unwrap();
    }
    let slices: Vec<Arc<SliceInfo>> = store.slices().cloned().collect();
    // The free space, how many slices of 20 bytes are evicted, whether the disk is then under
    // pressure, and whether a paused compaction stays paused.
    for (available, count, has_pressure, stays_paused) in [
        (150, 0, false, false),
        (149, 1, false, false),
        (130, 1, false, false),
        (129, 2, false, false),
        (90, 3, false, false),
        (89, 3, false, true),
        (40, 3, false, true),
        (39, 3, true, true),
    ] {
        let (mut reclaimer, usage) = small_disk(available);
        let sized = slices.iter().map(|it| SliceInfo { bytes: 20, ..**it });
        let stored = Vec::from_iter(sized.map(Arc::new));
        let eviction = reclaimer.make_room(usage, &stored, None, &|slice| slice.bytes);
        let evicted = eviction.map_or(Vec::new(), |it| it.slices);
        assert_eq!(evicted, stored[..count], "{available}");
        assert_eq!(reclaimer.is_under_pressure(), has_pressure, "{available}");
        let pauses = [false, true].map(|is_paused| reclaimer.pauses_compaction(is_paused));
        assert_eq!(pauses, [has_pressure, stays_paused], "{available}");
    }
}

#[test]
fn short_tables_are_rewritten_once_if_a_copy_fits_and_frees_enough() {
    // The free space, the live rows among the 50 bytes of tables, and whether to rewrite.
    for (available, live, rewrites) in [
        (150, 1, false),
        (149, 24, true),
        (149, 25, false),
        (99, 39, true),
        (99, 40, false),
        (21, 20, true),
        (20, 20, false),
    ] {
        let (mut reclaimer, usage) = small_disk(available);
        for expected in [rewrites, false] {
            reclaimer.make_room(usage, &[], None, &|slice| slice.bytes);
            let decision = reclaimer.should_rewrite(live, || Some(usage));
            assert_eq!(decision, expected, "{live} live bytes, {available} free");
        }
    }
}

#[test]
fn a_checkpoint_leaves_space_for_the_log_while_a_collection_runs() {
    const MIB: u64 = 1 << 20;
    let mut store = Store::new();
    store.apply(id(1, 1), ClusterTime(1), &set("/k")).unwrap();
    let checkpoint = store.take_changes();
    let mut limits = SpaceLimits::new(&Config::default(), &WalLimits::default(), 0);
    limits.headroom_bytes = 100 * MIB;
    // The volume's size, its free space, whether a collection runs, and whether to wait.
    for (total, available, is_collecting, waits) in [
        (1000, 0, false, true),
        (1000, 1, false, false),
        (1000, 50, true, true),
        (1000, 51, true, false),
        // The headroom is at most a quarter of the volume.
        (80, 10, true, true),
        (80, 11, true, false),
    ] {
        let mut usage = Usage::default();
        (usage.total_bytes, usage.available_bytes) = (total * MIB, available * MIB);
        let mut reclaimer = Reclaimer::new(limits);
        reclaimer.make_room(usage, &[], Some(&checkpoint), &|slice| slice.bytes);
        let is_delayed = reclaimer.delays_checkpoint(usage.available_bytes, is_collecting);
        assert_eq!(is_delayed, waits, "{available} of {total} MiB");
    }
}
