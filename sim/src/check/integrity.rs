//! N13, D14, P7: corrupt or foreign input is rejected and changes nothing.

use super::election::Untouched;
use super::{Verdict, ensure};

/// Checks that the codec rejected a message from `from` to `to` with a flipped bit.
///
/// # Errors
/// Fails with N13 if the corrupt frame was accepted.
pub fn message(from: usize, to: usize, is_refused: bool) -> Verdict {
    ensure(is_refused, "N13", &[from, to], || {
        format!("a flipped bit in a message from n{from} to n{to} went undetected")
    })
}

/// Checks a snapshot that `node_index` accepted as intact.
///
/// # Errors
/// Fails with D14 if it differs from the one that was sent.
pub fn snapshot(node_index: usize, is_what_was_sent: bool) -> Verdict {
    ensure(is_what_was_sent, "D14", &[node_index], || {
        format!("n{node_index} accepts a corrupt snapshot")
    })
}

/// Checks that `node_index` ignored a message from another cluster, or from or to a replaced disk.
///
/// # Errors
/// Fails with P7 if its state changed.
pub fn stranger(node_index: usize, before: &Untouched, after: &Untouched) -> Verdict {
    ensure(before == after, "P7", &[node_index], || {
        format!("an unknown peer changed n{node_index} from {before:?} to {after:?}")
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use quorate_core::raft::Role;
    use quorate_core::{HardState, Index, LogId};

    use super::super::id_of;
    use super::*;

    #[test]
    fn n13_d14_corrupt_data_is_rejected() {
        assert_eq!(message(0, 1, true), Ok(()));
        assert_eq!(id_of(&message(0, 1, false)), "N13");
        assert_eq!(snapshot(0, true), Ok(()));
        assert_eq!(id_of(&snapshot(0, false)), "D14");
    }

    #[test]
    fn p7_an_unknown_peer_changes_nothing() {
        let before = Untouched {
            hard_state: HardState::default(),
            role: Role::Follower,
            leader: None,
            last: LogId::ZERO,
            committed: Index(3),
            matched: BTreeMap::new(),
            pending: (0, 0, 0),
            deadline: None,
        };
        let after = Untouched {
            committed: Index(4),
            ..before.clone()
        };
        assert_eq!(stranger(0, &before, &before.clone()), Ok(()));
        assert_eq!(id_of(&stranger(0, &before, &after)), "P7");
    }
}
