//! Tests the disk space that is set aside for a checkpoint of v3 keys.

use quorate_core::Config;
use quorate_core::space::{Reclaimer, SpaceLimits, Usage};
use quorate_core::wal::WalLimits;

use super::requests::put;
use super::test_store::TestStore;

#[test]
fn a_checkpoint_waits_for_the_space_of_its_keys_after_their_history_is_evicted() {
    for (name_bytes, value_bytes) in [(1, 10_000), (10_000, 1)] {
        let mut store = TestStore::new();
        store.configure(|settings| settings.slice_bytes = 1_000);
        for letter in ["a", "b", "c", "d"] {
            let write = put(&letter.repeat(name_bytes), &letter.repeat(value_bytes));
            store.run(write).unwrap();
        }
        let checkpoint = store.store.take_changes();
        let limits = SpaceLimits::new(&Config::default(), &WalLimits::default(), 0);
        let mut reclaimer = Reclaimer::new(limits);
        reclaimer.on_evicted(&checkpoint.closed.last().unwrap().info);
        reclaimer.make_room(Usage::default(), &[], Some(&checkpoint), &|slice| {
            slice.bytes
        });
        assert!(reclaimer.delays_checkpoint(40_000, false));
        assert!(!reclaimer.delays_checkpoint(60_000, false));
    }
}
