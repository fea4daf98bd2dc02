//! Checks that a leader without a quorum or a working disk steps down (V8), and that members report
//! their staleness correctly (L6, V3). `timeout` is always `timeout_max`.

use std::time::Duration;

use quorate_core::{Instant, Term};

use crate::check::{Verdict, ensure};
use crate::env::clock::Time;

/// One member's period as leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LeaderTenure {
    /// The leader's node index: its position among the simulated nodes.
    pub node_index: usize,
    /// The term in which it leads.
    pub term: Term,
    /// Since when it has been leading without being paused.
    pub since: Time,
}

/// V8: a leader has heard from a quorum within two election timeouts. `last_contact` holds the time
/// it last heard from each member, and `now` for itself.
pub(crate) fn check_quorum_contact(
    now: Time,
    tenure: LeaderTenure,
    last_contact: &[Time],
    timeout: Duration,
) -> Verdict {
    let mut newest = last_contact.to_vec();
    newest.sort_unstable_by(|one, other| other.cmp(one));
    let quorum_contact = newest[last_contact.len() / 2];
    let since = tenure.since.max(quorum_contact);
    let may_lead = now.since(since) <= timeout * 2;
    ensure(may_lead, "V8", &[tenure.node_index], || {
        format!(
            "n{} still leads term {} at {now} without quorum contact since {quorum_contact}",
            tenure.node_index, tenure.term
        )
    })
}

/// V8: a leader steps down within three election timeouts of `stalled_at`, when its disk stalled or
/// filled up. Until `faults_until`, faults kept the other members from taking over.
pub(crate) fn check_stalled_leader(
    now: Time,
    tenure: LeaderTenure,
    stalled_at: Option<Time>,
    faults_until: Time,
    timeout: Duration,
) -> Verdict {
    let Some(stalled_at) = stalled_at else {
        return Ok(());
    };
    let since = stalled_at.max(tenure.since).max(faults_until);
    let may_lead = now.since(since) <= timeout * 3;
    ensure(may_lead, "V8", &[tenure.node_index], || {
        format!(
            "n{} still leads term {} at {now} with its disk stalled or full since {stalled_at}",
            tenure.node_index, tenure.term
        )
    })
}

/// L6: the staleness `age` that `node_index` reports does not understate its `silence`, the time
/// without any peer contact.
pub(crate) fn check_staleness(node_index: usize, age: Duration, silence: Duration) -> Verdict {
    // Allow 1% for a slow clock and 50 ms for a coarse one.
    let age_min = (silence - silence / 100).saturating_sub(Duration::from_millis(50));
    ensure(age >= age_min, "L6", &[node_index], || {
        format!("n{node_index} reports staleness {age:?} but had no peer contact for {silence:?}")
    })
}

/// L6: the time that one process reports for its last contact with the leader or, as leader, with a
/// quorum does not move backwards.
pub(crate) fn check_contact_monotonic(
    node_index: usize,
    before: Option<Instant>,
    now: Option<Instant>,
) -> Verdict {
    ensure(now >= before, "L6", &[node_index], || {
        format!("the last leader contact of n{node_index} moved back from {before:?} to {now:?}")
    })
}

/// V3: in a healthy cluster, the staleness `age` that `node_index` reports is known, and at most
/// the election timeout.
pub(crate) fn check_fresh(node_index: usize, age: Option<Duration>, timeout: Duration) -> Verdict {
    let is_fresh = age.is_some_and(|age| age <= timeout);
    ensure(is_fresh, "V3", &[node_index], || {
        format!("n{node_index} reports staleness {age:?} in a healthy cluster")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::testing::id_of;

    const TIMEOUT: Duration = Duration::from_nanos(10);

    const fn tenure(since: u64) -> LeaderTenure {
        LeaderTenure {
            node_index: 0,
            term: Term(3),
            since: Time(since),
        }
    }

    #[test]
    fn v8_an_isolated_leader_steps_down() {
        let at = |last_contact: &[u64], since| {
            let last_contact: Vec<Time> = last_contact.iter().map(|&time| Time(time)).collect();
            check_quorum_contact(Time(100), tenure(since), &last_contact, TIMEOUT)
        };
        assert_eq!(at(&[100, 80, 0], 5), Ok(()), "two of three");
        assert_eq!(at(&[100, 9, 9], 80), Ok(()), "it was elected recently");
        assert_eq!(id_of(&at(&[100, 79, 0], 5)), "V8");
        assert_eq!(id_of(&at(&[100, 99, 70, 70], 5)), "V8", "two of four");
        assert_eq!(at(&[100], 5), Ok(()), "a single member is a quorum");
    }

    #[test]
    fn v8_a_leader_with_a_stalled_disk_steps_down() {
        let at = |stalled_at, faults_until| {
            let stalled_at = Some(Time(stalled_at));
            check_stalled_leader(
                Time(100),
                tenure(5),
                stalled_at,
                Time(faults_until),
                TIMEOUT,
            )
        };
        assert_eq!(at(70, 0), Ok(()));
        assert_eq!(at(20, 70), Ok(()), "faults prevented a transfer");
        assert_eq!(id_of(&at(69, 0)), "V8");
        let tenure = tenure(5);
        let result = check_stalled_leader(Time(100), tenure, None, Time(0), TIMEOUT);
        assert_eq!(result, Ok(()));
    }

    #[test]
    fn l6_v3_reported_staleness_is_accurate() {
        let seconds = Duration::from_secs;
        assert_eq!(check_staleness(0, seconds(9), seconds(9)), Ok(()));
        assert_eq!(id_of(&check_staleness(0, seconds(8), seconds(9))), "L6");
        let verdict = |before, now: Option<u64>| {
            check_contact_monotonic(0, Some(Instant(before)), now.map(Instant))
        };
        assert_eq!(verdict(7, Some(7)), Ok(()));
        assert_eq!(id_of(&verdict(7, Some(6))), "L6");
        assert_eq!(id_of(&verdict(7, None)), "L6");
        assert_eq!(check_fresh(0, Some(seconds(1)), seconds(1)), Ok(()));
        assert_eq!(id_of(&check_fresh(0, Some(seconds(2)), seconds(1))), "V3");
        assert_eq!(id_of(&check_fresh(0, None, seconds(1))), "V3");
    }
}
