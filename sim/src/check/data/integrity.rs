//! Checks that members reject corrupt messages (N13) and unknown peers (P7).

use crate::check::raft::election::ObservedState;
use crate::check::{Verdict, ensure};

/// N13: the codec rejects a message from `from` to `to` with a flipped bit.
pub(crate) fn check_corrupt_message(from: usize, to: usize, is_rejected: bool) -> Verdict {
    ensure(is_rejected, "N13", &[from, to], || {
        format!("a flipped bit in a message from n{from} to n{to} went undetected")
    })
}

/// P7: the state of `node_index` is unchanged by a message from another cluster, or from or to a
/// replaced disk.
pub(crate) fn check_unknown_peer_ignored(
    node_index: usize,
    before: &ObservedState,
    after: &ObservedState,
) -> Verdict {
    ensure(before == after, "P7", &[node_index], || {
        format!("an unknown peer changed n{node_index} from {before:?} to {after:?}")
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use quorate_core::raft::Role;
    use quorate_core::{HardState, Index, LogId};

    use super::*;
    use crate::check::testing::id_of;

    #[test]
    fn n13_a_corrupt_message_is_rejected() {
        assert_eq!(check_corrupt_message(0, 1, true), Ok(()));
        assert_eq!(id_of(&check_corrupt_message(0, 1, false)), "N13");
    }

    #[test]
    fn p7_an_unknown_peer_changes_nothing() {
        let before = ObservedState {
            hard_state: HardState::default(),
            role: Role::Follower,
            leader: None,
            last: LogId::ZERO,
            committed: Index(3),
            matched: BTreeMap::new(),
            pending: (0, 0, 0),
            deadline: None,
        };
        let after = ObservedState {
            committed: Index(4),
            ..before.clone()
        };
        let result = check_unknown_peer_ignored(0, &before, &before.clone());
        assert_eq!(result, Ok(()));
        assert_eq!(id_of(&check_unknown_peer_ignored(0, &before, &after)), "P7");
    }
}
