//! V8, L6, V3: a leader without a quorum or a working disk steps down, and members report their
//! staleness correctly.

use std::time::Duration;

use quorate_core::{Instant, Term};

use super::{Verdict, ensure};
use crate::env::clock::Time;

/// One member's period as leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lead {
    /// The leader's node index.
    pub seat: usize,
    /// The term in which it leads.
    pub term: Term,
    /// Since when it has been leading without being paused.
    pub since: Time,
}

/// Checks that a leader still has contact with a quorum. `last_contact` holds the time it last
/// heard from each member, and `now` for itself. `unit` is the longest election timeout, E.
///
/// # Errors
/// Fails with V8 if it has not heard from a quorum for 2 E.
pub fn deposed(now: Time, lead: Lead, last_contact: &[Time], unit: Duration) -> Verdict {
    let mut newest = last_contact.to_vec();
    newest.sort_unstable_by(|one, other| other.cmp(one));
    // The oldest contact within the most recently heard majority.
    let quorum = newest[last_contact.len() / 2];
    let since = lead.since.max(quorum);
    ensure(now.since(since) <= unit * 2, "V8", &[lead.seat], || {
        format!(
            "n{} still leads term {} at {now} without quorum contact since {quorum}",
            lead.seat, lead.term
        )
    })
}

/// Checks that a leader with an unusable disk steps down. `hangs` is when the disk stalled or
/// filled up. Until `disturbed`, faults kept the other members from taking over.
///
/// # Errors
/// Fails with V8 if it still leads 2 E after its disk has been unusable for one election timeout.
pub fn stalled(
    now: Time,
    lead: Lead,
    hangs: Option<Time>,
    disturbed: Time,
    unit: Duration,
) -> Verdict {
    let Some(hangs) = hangs else {
        return Ok(());
    };
    let since = hangs.max(lead.since).max(disturbed);
    ensure(now.since(since) <= unit * 3, "V8", &[lead.seat], || {
        format!(
            "n{} still leads term {} at {now} with its disk stalled or full since {hangs}",
            lead.seat, lead.term
        )
    })
}

/// Checks the staleness `age` that `node_index` reports after `silence` without any peer contact.
///
/// # Errors
/// Fails with L6 if it understates its staleness.
pub fn aged(node_index: usize, age: Duration, silence: Duration) -> Verdict {
    // Allow for coarse and slow clocks.
    let least = silence - silence / 100;
    ensure(
        age + Duration::from_millis(50) >= least,
        "L6",
        &[node_index],
        || {
            format!(
                "n{node_index} reports staleness {age:?} but had no peer contact for {silence:?}"
            )
        },
    )
}

/// Compares two reports by one process of its last contact with the leader or, if it is the leader,
/// with a quorum.
///
/// # Errors
/// Fails with L6 if the time moved backwards.
pub fn remembers(node_index: usize, before: Option<Instant>, now: Option<Instant>) -> Verdict {
    ensure(now >= before, "L6", &[node_index], || {
        format!("the last leader contact of n{node_index} moved back from {before:?} to {now:?}")
    })
}

/// Checks the staleness `age` that `node_index` reports in a healthy cluster.
///
/// # Errors
/// Fails with V3 if it is unknown or exceeds the election timeout, `unit`.
pub fn fresh(node_index: usize, age: Option<Duration>, unit: Duration) -> Verdict {
    ensure(
        age.is_some_and(|age| age <= unit),
        "V3",
        &[node_index],
        || format!("n{node_index} reports staleness {age:?} in a healthy cluster"),
    )
}

#[cfg(test)]
mod tests {
    use super::super::id_of;
    use super::*;

    const UNIT: Duration = Duration::from_nanos(10);

    const fn lead(since: u64) -> Lead {
        Lead {
            seat: 0,
            term: Term(3),
            since: Time(since),
        }
    }

    #[test]
    fn v8_an_isolated_leader() {
        let at = |last_contact: &[u64], since| {
            let last_contact: Vec<Time> = last_contact.iter().map(|&time| Time(time)).collect();
            deposed(Time(100), lead(since), &last_contact, UNIT)
        };
        assert_eq!(at(&[100, 80, 0], 5), Ok(()), "it and one other of three");
        assert_eq!(at(&[100, 9, 9], 80), Ok(()), "it has not led for long");
        assert_eq!(id_of(&at(&[100, 79, 0], 5)), "V8");
        assert_eq!(id_of(&at(&[100, 99, 70, 70], 5)), "V8", "two of four");
        assert_eq!(at(&[100], 5), Ok(()), "its own quorum");
    }

    #[test]
    fn v8_a_leader_whose_disk_hangs() {
        let at = |hangs, disturbed| {
            let hangs = Some(Time(hangs));
            stalled(Time(100), lead(5), hangs, Time(disturbed), UNIT)
        };
        assert_eq!(at(70, 0), Ok(()));
        assert_eq!(at(20, 70), Ok(()), "others could not lead");
        assert_eq!(id_of(&at(69, 0)), "V8");
        let lead = lead(5);
        assert_eq!(stalled(Time(100), lead, None, Time(0), UNIT), Ok(()));
    }

    #[test]
    fn l6_v3_the_reported_age_of_local_state() {
        let seconds = Duration::from_secs;
        assert_eq!(aged(0, seconds(9), seconds(9)), Ok(()));
        assert_eq!(id_of(&aged(0, seconds(8), seconds(9))), "L6");
        let verdict =
            |before, now: Option<u64>| remembers(0, Some(Instant(before)), now.map(Instant));
        assert_eq!(verdict(7, Some(7)), Ok(()));
        assert_eq!(id_of(&verdict(7, Some(6))), "L6");
        assert_eq!(id_of(&verdict(7, None)), "L6");
        assert_eq!(fresh(0, Some(seconds(1)), seconds(1)), Ok(()));
        assert_eq!(id_of(&fresh(0, Some(seconds(2)), seconds(1))), "V3");
        assert_eq!(id_of(&fresh(0, None, seconds(1))), "V3");
    }
}
