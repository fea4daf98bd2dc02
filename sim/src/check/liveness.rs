//! V1 to V11, M8: progress after faults end. L3, W5: shutdown ends all requests and watches.
//!
//! The [heal phase](crate::world::heal) calls most of these. `unit` is the longest election
//! timeout, E.

use std::time::Duration;

use quorate_core::replica::Impairment;
use quorate_core::{Index, LogId, RequestId, Term, V2Index, WatchId};

use super::rule::{Rest, Rules, Step};
use super::{Checks, Verdict, Violation, ensure};

pub(super) const RULES: Rules = Rules {
    step: &[snapshots_end_pending_requests, closed_logs_do_not_grow],
    rest: &[repairs_end, no_request_is_stuck],
    ..Rules::NONE
};

/// A leader's term and node index.
pub type Leader = (Term, usize);

/// A member outside the healthy majority (the core): node index, incarnation and term.
pub type Apart = (usize, u64, Term);

/// Time for crash recovery, added to the election deadline (V1).
const RECOVERY: Duration = Duration::from_secs(1);

/// Checks that the healthy majority, `core`, has a leader after `waited`.
///
/// # Errors
/// Fails with V1 after 12 E: 10 for the election, one for partitioned members to notice the heal,
/// and one for the result to be observed.
pub fn elected(
    core: &[usize],
    leader: Option<Leader>,
    waited: Duration,
    unit: Duration,
    states: impl FnOnce() -> String,
) -> Verdict {
    let is_late = waited > unit * 12 + RECOVERY;
    ensure(leader.is_some() || !is_late, "V1", core, || {
        format!(
            "the healthy majority has no leader after {waited:?}: {}",
            states()
        )
    })
}

/// Checks that leadership is stable. `led` is the earlier leader, and `leads` is the one that the
/// whole healthy majority follows now, if any.
///
/// # Errors
/// Fails with V2 if the leader or the term changed without a fault.
pub fn steady(core: &[usize], led: Option<Leader>, leads: Option<Leader>) -> Verdict {
    let (Some(led), Some(leads)) = (led, leads) else {
        return Ok(());
    };
    ensure(led == leads, "V2", core, || {
        let ((term, leader), (now_term, now_leader)) = (led, leads);
        format!("n{leader} led in term {term}; without a fault n{now_leader} leads in {now_term}")
    })
}

/// Checks that the healthy majority still has a leader after 20 E.
///
/// # Errors
/// Fails with V2 if it has none.
pub fn still_led(core: &[usize], leads: Option<Leader>) -> Verdict {
    ensure(leads.is_some(), "V2", core, || {
        "the healthy majority lost its leader".to_owned()
    })
}

/// Compares the terms of the members outside the healthy majority, `now` and when it had a leader
/// in term `led`. An isolated member loses its pre-votes and so keeps its term (thesis §9.6).
/// Otherwise it would depose the leader when it reconnects.
///
/// # Errors
/// Fails with V2 if a term rose by more than the one campaign that in-flight pre-votes allow.
pub fn stays_apart(before: &[Apart], now: &[Apart], led: Term) -> Verdict {
    for &(node_index, incarnation, term) in now {
        let before = before
            .iter()
            .find(|was| (was.0, was.1) == (node_index, incarnation));
        let Some(&(_, _, before)) = before else {
            continue;
        };
        ensure(term <= before.max(led).next(), "V2", &[node_index], || {
            format!("isolated n{node_index} raised its term from {before} to {term}")
        })?;
    }
    Ok(())
}

/// Checks how long a probe request has `waited`. `backlog` is the time needed for earlier work.
///
/// # Errors
/// Fails with V3 after the backlog plus 3 E, of which one is for the first attempt.
pub fn served(
    core: &[usize],
    waited: Duration,
    unit: Duration,
    backlog: Duration,
    states: impl FnOnce() -> String,
) -> Verdict {
    ensure(waited <= unit * 3 + backlog, "V3", core, || {
        format!("after {waited:?} {}", states())
    })
}

/// Checks the latency of a probe request in an idle cluster.
///
/// # Errors
/// Fails with V3 if it exceeds `most`, the time for messages and syncs. The request must then have
/// waited for a timer.
pub fn prompt(probe: u64, took: Duration, most: Duration) -> Verdict {
    ensure(took <= most, "V3", &[], || {
        format!("probe {probe} took {took:?} in an idle cluster")
    })
}

/// Whether there is at least one value, and all are present and equal.
#[must_use]
pub fn are_equal<T: PartialEq>(shown: &[Option<T>]) -> bool {
    let is_there = shown.first().is_some_and(Option::is_some);
    is_there && shown.iter().all(|other| *other == shown[0])
}

/// Checks that `nodes` were `seen` in equal states within 20 E.
///
/// # Errors
/// Fails with `id` otherwise: V4 for the healthy majority, or V9 for all members.
pub fn converged(
    id: &'static str,
    nodes: &[usize],
    seen: bool,
    states: impl FnOnce() -> String,
) -> Verdict {
    ensure(seen, id, nodes, || {
        format!(
            "members did not converge in 20 election timeouts: {}",
            states()
        )
    })
}

/// Checks that the corrupt log of `node_index` has been repaired.
///
/// # Errors
/// Fails with V9 if it still needs repair through `owes`.
pub fn repaired(node_index: usize, owes: Option<Index>) -> Verdict {
    ensure(owes.is_none(), "V9", &[node_index], || {
        format!("n{node_index} still needs log repair through {owes:?}")
    })
}

/// Checks that an idle `node_index`, whose log is durable through `has`, leaves repair mode.
///
/// # Errors
/// Fails with V9 if it still awaits repair through an index that it holds.
pub fn whole(node_index: usize, owes: Option<Index>, has: Index) -> Verdict {
    ensure(
        owes.is_none_or(|owes| owes > has),
        "V9",
        &[node_index],
        || {
            format!(
                "n{node_index} has its log through {has} but still awaits repair through {owes:?}"
            )
        },
    )
}

/// Checks that no request is pending. `waiting` is the member and description of one that is.
///
/// # Errors
/// Fails with V5 if a request never got a response.
pub fn answered(waiting: Option<(usize, String)>) -> Verdict {
    let node_index: Vec<usize> = waiting.iter().map(|(node_index, _)| *node_index).collect();
    ensure(waiting.is_none(), "V5", &node_index, || {
        let description = waiting
            .map(|(_, description)| description)
            .unwrap_or_default();
        format!("a request never got a response: {description}")
    })
}

/// Checks that `node_index` responds immediately to a cancelled request.
///
/// # Errors
/// Fails with V8 if the request is still `open`.
pub fn told_at_once(node_index: usize, open: Option<RequestId>) -> Verdict {
    ensure(open.is_none(), "V8", &[node_index], || {
        format!("n{node_index} did not respond to cancelled request {open:?}")
    })
}

/// Checks an idle `node_index` at v2 index `has` with a pending read for minimum index `at_least`.
///
/// # Errors
/// Fails with V3 if it could have served the read.
pub fn read_here(node_index: usize, at_least: V2Index, has: V2Index) -> Verdict {
    ensure(at_least > has, "V3", &[node_index], || {
        format!("n{node_index} is at {has} but does not serve a read with minimum index {at_least}")
    })
}

/// Checks that a graceful shutdown of `node_index` left nothing open.
///
/// # Errors
/// Fails with L3 for an open request, and with W5 for an open watch.
pub fn leaves(node_index: usize, request: Option<RequestId>, watch: Option<WatchId>) -> Verdict {
    ensure(request.is_none(), "L3", &[node_index], || {
        format!("n{node_index} shut down without responding to {request:?}")
    })?;
    ensure(watch.is_none(), "W5", &[node_index], || {
        format!("n{node_index} shut down without ending {watch:?}")
    })
}

/// Checks that an otherwise healthy cluster copes with a full disk at `node_index`. `is_done` means
/// that another member leads and requests get responses.
///
/// # Errors
/// Fails with V8 if that takes longer than 6 E.
pub fn copes(node_index: usize, is_done: bool, waited: Duration, unit: Duration) -> Verdict {
    ensure(is_done || waited <= unit * 6, "V8", &[node_index], || {
        format!("the disk of n{node_index} is full for {waited:?}; it still leads, or reads fail")
    })
}

/// Checks that `node_index` shuts down promptly in a cluster with no fault except, possibly, its
/// own disk.
///
/// # Errors
/// Fails with V5 if it still runs after 4 E.
pub fn stopped(node_index: usize, is_gone: bool, waited: Duration, unit: Duration) -> Verdict {
    ensure(is_gone || waited <= unit * 4, "V5", &[node_index], || {
        format!("n{node_index} has not shut down after {waited:?}")
    })
}

/// Checks that `node_index` transferred leadership before shutting down. `led` is its term as
/// leader, and
/// `term` is the highest term among the members that could have taken over.
///
/// # Errors
/// Fails with M8 if it left them to wait for an election timeout.
pub fn succeeded(node_index: usize, led: Option<Term>, term: Option<Term>) -> Verdict {
    ensure(led.is_none() || term > led, "M8", &[node_index], || {
        format!("n{node_index}, leader in {led:?}, shut down without transferring leadership")
    })
}

/// Checks that the log of `node_index` stays at `before` once it has closed for shutdown.
///
/// # Errors
/// Fails with V5 if the log grows, because the shutdown would then never finish under load.
pub fn rests(node_index: usize, before: Index, last: Index) -> Verdict {
    ensure(last <= before, "V5", &[node_index], || {
        format!("the log of n{node_index} grows from {before} to {last} during shutdown")
    })
}

/// Checks that a non-leader has no pending `writes` once it has closed for shutdown.
///
/// # Errors
/// Fails with V5 otherwise: it can never learn their outcomes, so they would hang until their
/// clients time out.
pub fn gave_up(node_index: usize, writes: usize) -> Verdict {
    ensure(writes == 0, "V5", &[node_index], || {
        format!("n{node_index} is closed to peers for shutdown, but {writes} writes still wait")
    })
}

/// Checks that `node_index` no longer `leads` members that could take over when it exits
/// gracefully.
///
/// # Errors
/// Fails with M8 if it exits before it knows of a successor.
pub fn leaves_behind(node_index: usize, leads: bool) -> Verdict {
    ensure(!leads, "M8", &[node_index], || {
        format!("n{node_index} exits before another member has become leader")
    })
}

/// Checks the pending requests of `node_index` after a snapshot through `last` replaced its log.
/// `first` is the first entry that a request waits for.
///
/// # Errors
/// Fails with V5 if that entry is covered by the snapshot or is from an earlier term. It can no
/// longer arrive, and only an unrelated write would end the wait.
pub fn can_come(node_index: usize, first: Option<LogId>, last: LogId) -> Verdict {
    let comes = first.is_none_or(|first| first.index > last.index && first.term >= last.term);
    ensure(comes, "V5", &[node_index], || {
        format!("a request at n{node_index} waits for {first:?}, which {last} has superseded")
    })
}

/// Checks that all watches have caught up. `behind` is a watch that has not, and its member.
///
/// # Errors
/// Fails with V6 if there is one.
pub fn told(behind: Option<(WatchId, usize)>) -> Verdict {
    let node_index: Vec<usize> = behind.iter().map(|&(_, node_index)| node_index).collect();
    ensure(behind.is_none(), "V6", &node_index, || {
        format!("{behind:?} has not received all its events")
    })
}

/// Returns whether a leadership transfer to an up-to-date member has completed after `waited`.
/// `asked` holds the term of the request and its target.
///
/// # Errors
/// Fails with M8 if no election began within 3 E, or the target does not lead within 12 E. It may
/// lose an election, so the caller repeats the request at any other winner.
pub fn handed_over(
    nodes: &[usize],
    asked: Leader,
    leads: Option<Leader>,
    waited: Duration,
    unit: Duration,
) -> Result<bool, Violation> {
    let (term, to) = asked;
    if leads.is_some_and(|(now, leader)| now > term && leader == to) {
        return Ok(true);
    }
    let is_ignored = leads.is_some_and(|(now, _)| now == term);
    let is_open = waited <= unit * if is_ignored { 3 } else { 12 };
    ensure(is_open, "M8", nodes, || {
        format!("transfer to n{to} in term {term} failed: the leader is {leads:?} after {waited:?}")
    })?;
    Ok(false)
}

/// What became of a write at one member, while a majority has long been healthy.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Service {
    /// Whether the member belongs to that majority.
    pub(crate) is_healthy: bool,
    pub(crate) has_responded: bool,
    pub(crate) has_written: bool,
    /// Whether it has applied all that was committed when the write was sent.
    pub(crate) is_current: bool,
    pub(crate) impairment: Option<Impairment>,
    pub(crate) watches: usize,
}

/// # Errors
/// V11: the write hangs, fails without a signal to fail over, or is refused by a healthy member;
/// or the member keeps a watch open although it has fallen behind.
pub(crate) fn serves_or_steps_aside(node_index: usize, service: &Service) -> Verdict {
    let is_served = match service.impairment {
        None => service.has_written,
        Some(_) => !service.is_healthy,
    };
    let may_watch = service.impairment.is_none_or(Impairment::keeps_up);
    let is_silent = service.watches > 0 && !may_watch || may_watch && !service.is_current;
    ensure(
        service.has_responded && is_served && !is_silent,
        "V11",
        &[node_index],
        || format!("n{node_index} neither serves nor steps aside: {service:?}"),
    )
}

/// So many members are down that no majority is left.
///
/// # Errors
/// V11: `node_index` sends its clients to the others nevertheless.
pub(crate) fn stays(node_index: usize, impairment: Option<Impairment>) -> Verdict {
    ensure(impairment.is_none(), "V11", &[node_index], || {
        format!("n{node_index} steps aside as {impairment:?}, although no majority is running")
    })
}

fn snapshots_end_pending_requests(_: &mut Checks, step: &Step<'_>) -> Verdict {
    if !step.installs {
        return Ok(());
    }
    let start = step.replica.raft().log_start();
    can_come(step.node_index, step.replica.first_awaited(), start)
}

fn closed_logs_do_not_grow(checks: &mut Checks, step: &Step<'_>) -> Verdict {
    let state = &mut checks.records[step.node_index];
    let was_closed = std::mem::replace(&mut state.closed, step.replica.is_closed());
    if was_closed && step.leads.is_none() {
        rests(
            step.node_index,
            state.last,
            step.replica.raft().last().index,
        )?;
    }
    Ok(())
}

fn repairs_end(_: &mut Checks, rest: &Rest<'_>) -> Verdict {
    let raft = rest.replica.raft();
    // An older copy may be long enough and still end in the wrong entries.
    let has = match raft.rollback() {
        Some(_) => raft.persisted_index().min(raft.committed()),
        None => raft.persisted_index(),
    };
    whole(rest.node_index, raft.repairing(), has)
}

fn no_request_is_stuck(_: &mut Checks, rest: &Rest<'_>) -> Verdict {
    let (node_index, replica) = (rest.node_index, rest.replica);
    if replica.is_closed() && !replica.raft().is_leader() {
        gave_up(node_index, replica.queues().writes)?;
    }
    can_come(
        node_index,
        replica.first_awaited(),
        replica.store().applied(),
    )
}

#[cfg(test)]
mod tests {
    use super::super::id_of;
    use super::*;

    const UNIT: Duration = Duration::from_secs(1);
    const CORE: [usize; 2] = [0, 2];

    const fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn nothing() -> String {
        String::new()
    }

    #[test]
    fn v1_no_leader_in_time() {
        let at = |leader, waited| elected(&CORE, leader, seconds(waited), UNIT, nothing);
        assert_eq!(at(None, 13), Ok(()));
        assert_eq!(id_of(&at(None, 14)), "V1");
        assert_eq!(at(Some((Term(3), 0)), 14), Ok(()));
    }

    #[test]
    fn v2_another_leader_or_none() {
        let led = Some((Term(3), 0));
        assert_eq!(steady(&CORE, led, led), Ok(()));
        assert_eq!(steady(&CORE, led, None), Ok(()), "one has not heard yet");
        assert_eq!(id_of(&steady(&CORE, led, Some((Term(4), 2)))), "V2");
        assert_eq!(id_of(&steady(&CORE, led, Some((Term(4), 0)))), "V2");
        assert_eq!(still_led(&CORE, led), Ok(()));
        assert_eq!(id_of(&still_led(&CORE, None)), "V2");
    }

    #[test]
    fn v2_an_outsider_that_campaigns() {
        let apart = |incarnation, term| [(1, incarnation, Term(term))];
        let went = |now: [Apart; 1], led| stays_apart(&apart(7, 3), &now, Term(led));
        assert_eq!(went(apart(7, 4), 3), Ok(()));
        assert_eq!(id_of(&went(apart(7, 5), 3)), "V2");
        assert_eq!(went(apart(7, 6), 5), Ok(()), "it learned of the leader's");
        assert_eq!(went(apart(8, 9), 3), Ok(()), "another process");
    }

    #[test]
    fn m8_a_leader_that_does_not_wait_for_the_next() {
        assert_eq!(leaves_behind(0, false), Ok(()));
        assert_eq!(id_of(&leaves_behind(0, true)), "M8");
    }

    #[test]
    fn v5_a_stopping_member_that_keeps_appending() {
        assert_eq!(rests(0, Index(7), Index(5)), Ok(()), "some was cut off");
        assert_eq!(id_of(&rests(0, Index(7), Index(8))), "V5");
    }

    #[test]
    fn v5_a_stopping_member_that_waits_forever() {
        assert_eq!(gave_up(0, 0), Ok(()));
        assert_eq!(id_of(&gave_up(0, 1)), "V5");
    }

    #[test]
    fn v3_an_answer_that_waits_for_a_timer() {
        assert_eq!(prompt(1, seconds(1), seconds(1)), Ok(()));
        assert_eq!(id_of(&prompt(1, seconds(2), seconds(1))), "V3");
    }

    #[test]
    fn v9_a_log_that_has_all_it_owes() {
        assert_eq!(whole(0, None, Index(4)), Ok(()));
        assert_eq!(whole(0, Some(Index(5)), Index(4)), Ok(()));
        assert_eq!(id_of(&whole(0, Some(Index(5)), Index(5))), "V9");
    }

    #[test]
    fn v3_a_read_that_waits_for_an_applied_index() {
        assert_eq!(read_here(0, V2Index(5), V2Index(4)), Ok(()));
        assert_eq!(id_of(&read_here(0, V2Index(5), V2Index(5))), "V3");
    }

    #[test]
    fn v3_a_write_that_is_not_answered() {
        let at = |waited| served(&CORE, seconds(waited), UNIT, seconds(2), nothing);
        assert_eq!(at(5), Ok(()));
        assert_eq!(id_of(&at(6)), "V3");
    }

    #[test]
    fn v4_v9_members_that_differ() {
        assert!(are_equal(&[Some(1), Some(1)]));
        assert!(!are_equal(&[Some(1), Some(2)]));
        assert!(!are_equal(&[Some(1), None]) && !are_equal::<u8>(&[None, None]));
        assert_eq!(converged("V4", &CORE, true, nothing), Ok(()));
        assert_eq!(id_of(&converged("V4", &CORE, false, nothing)), "V4");
        assert_eq!(id_of(&converged("V9", &CORE, false, nothing)), "V9");
    }

    #[test]
    fn v5_a_request_is_still_pending() {
        assert_eq!(answered(None), Ok(()));
        assert_eq!(id_of(&answered(Some((1, nothing())))), "V5");
    }

    #[test]
    fn v5_v8_l3_w5_the_end_of_a_request_and_of_a_member() {
        let (request, watch) = (Some(RequestId(3)), Some(WatchId(4)));
        assert_eq!(told_at_once(1, None), Ok(()));
        assert_eq!(id_of(&told_at_once(1, request)), "V8");
        assert_eq!(leaves(1, None, None), Ok(()));
        assert_eq!(id_of(&leaves(1, request, None)), "L3");
        assert_eq!(id_of(&leaves(1, None, watch)), "W5");
        assert_eq!(copes(1, false, seconds(6), UNIT), Ok(()));
        assert_eq!(copes(1, true, seconds(7), UNIT), Ok(()));
        assert_eq!(id_of(&copes(1, false, seconds(7), UNIT)), "V8");
        assert_eq!(stopped(1, false, seconds(4), UNIT), Ok(()));
        assert_eq!(stopped(1, true, seconds(5), UNIT), Ok(()));
        assert_eq!(id_of(&stopped(1, false, seconds(5), UNIT)), "V5");
    }

    #[test]
    fn v5_a_request_stays_pending_after_a_snapshot() {
        let id = |term, index| LogId {
            term: Term(term),
            index: Index(index),
        };
        let last = id(3, 7);
        assert_eq!(can_come(1, None, last), Ok(()));
        assert_eq!(can_come(1, Some(id(3, 8)), last), Ok(()));
        assert_eq!(can_come(1, Some(id(4, 8)), last), Ok(()));
        assert_eq!(id_of(&can_come(1, Some(id(2, 8)), last)), "V5");
        assert_eq!(id_of(&can_come(1, Some(id(3, 7)), last)), "V5");
    }

    #[test]
    fn v6_a_watch_that_is_behind() {
        assert_eq!(told(None), Ok(()));
        assert_eq!(id_of(&told(Some((WatchId(4), 1)))), "V6");
    }

    #[test]
    fn m8_a_lead_that_is_not_handed_over() {
        let asked = (Term(3), 2);
        let at = |leads, waited| handed_over(&CORE, asked, leads, seconds(waited), UNIT);
        assert_eq!(at(Some((Term(4), 2)), 4), Ok(true));
        assert_eq!(at(Some((Term(3), 0)), 3), Ok(false));
        assert_eq!(at(None, 3), Ok(false));
        let id = |leads, waited| at(leads, waited).map_err(|violation| id_of(&Err(violation)));
        assert_eq!(id(Some((Term(3), 0)), 4), Err("M8"));
        assert_eq!(id(None, 13), Err("M8"));
        assert_eq!(id(Some((Term(5), 0)), 4), Ok(false), "lost an election");
        assert_eq!(id(Some((Term(5), 0)), 13), Err("M8"));
        assert_eq!(id(Some((Term(6), 2)), 5), Ok(true), "won a later one");
    }

    #[test]
    fn m8_a_leader_stops_without_a_transfer() {
        let (led, next) = (Some(Term(3)), Some(Term(4)));
        assert_eq!(succeeded(1, led, next), Ok(()));
        assert_eq!(succeeded(1, None, led), Ok(()));
        assert_eq!(id_of(&succeeded(1, led, led)), "M8");
    }

    #[test]
    fn v9_a_log_that_is_not_repaired() {
        assert_eq!(repaired(1, None), Ok(()));
        assert_eq!(id_of(&repaired(1, Some(Index(5)))), "V9");
    }
}
