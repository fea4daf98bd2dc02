//! N13, D14, P7: corrupt or foreign input is rejected and changes nothing.

use super::election::Untouched;
use super::{Verdict, ensure};

/// A bit of a message from `from` to `to` was flipped; the codec refuses it, or does not.
///
/// # Errors
/// N13: it takes it for a message.
pub fn message(from: usize, to: usize, is_refused: bool) -> Verdict {
    ensure(is_refused, "N13", &[from, to], || {
        format!("a flipped bit in a message from n{from} to n{to} went undetected")
    })
}

/// `seat` has found a snapshot to be whole; it `is_what_was_sent`, or not.
///
/// # Errors
/// D14: it is not.
pub fn snapshot(seat: usize, is_what_was_sent: bool) -> Verdict {
    ensure(is_what_was_sent, "D14", &[seat], || {
        format!("n{seat} accepts a corrupt snapshot")
    })
}

/// A message of another cluster, or from or to a disk that was replaced, was absorbed by `seat`.
///
/// # Errors
/// P7: something is not what it was `before`.
pub fn stranger(seat: usize, before: &Untouched, after: &Untouched) -> Verdict {
    ensure(before == after, "P7", &[seat], || {
        format!("an unknown peer changed n{seat} from {before:?} to {after:?}")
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
    fn n13_d14_what_is_spoiled_is_not_taken() {
        assert_eq!(message(0, 1, true), Ok(()));
        assert_eq!(id_of(&message(0, 1, false)), "N13");
        assert_eq!(snapshot(0, true), Ok(()));
        assert_eq!(id_of(&snapshot(0, false)), "D14");
    }

    #[test]
    fn p7_a_stranger_changes_nothing() {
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
