//! Checks the verification of a received snapshot. The simulated transfer itself reports H1 and H2.
//!
//! * **H1.** A sender can produce every frame that the receiver requests.
//! * **H2.** A receiver is sent no slice that it already has.
//! * **H3.** Verification rejects a snapshot whose position, hash or slices differ from its header.

use quorate_core::snapshot::SnapshotHeader;
use quorate_core::store::{SliceId, SliceSum, Store};

use crate::check::{Verdict, ensure};

/// H3: given that `header` verifies `store`, any change to the header or a slice must be rejected.
pub(crate) fn check_verification(
    node_index: usize,
    header: &SnapshotHeader,
    store: &Store,
    sum_of: impl Fn(SliceId) -> Option<SliceSum>,
) -> Verdict {
    let mut altered = vec![header.clone(); 3];
    altered[0].hash ^= 1;
    altered[1].last.term.0 += 1;
    altered[2].last.index.0 += 1;
    let mut is_correct = true;
    // A missing or wrong checksum must fail exactly if the header states the file's length.
    for (position, file) in header.slices.iter().enumerate().rev().take(3) {
        altered.push(header.clone());
        altered.last_mut().expect("pushed").slices.remove(position);
        for wrong in [None, Some(SliceSum::default())] {
            let sum_of = |id| {
                if id == file.id { wrong } else { sum_of(id) }
            };
            is_correct &= header.verify(store, sum_of).is_err() == file.bytes.is_some();
        }
    }
    is_correct &= altered.iter().all(|it| it.verify(store, &sum_of).is_err());
    ensure(is_correct, "H3", &[node_index], || {
        format!(
            "verification at n{node_index} gives the wrong result for an altered copy of {header:?}"
        )
    })
}
