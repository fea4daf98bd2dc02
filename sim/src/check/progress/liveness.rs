//! Checks that the cluster makes progress after faults end (V1 to V11, M8), and that shutdown ends
//! all requests and watches (L3, W5). Below, E is `timeout`, the longest election timeout.

use std::time::Duration;

use quorate_core::replica::Impairment;
use quorate_core::{Index, LogId, RequestId, Term, V2Index, WatchId};

use crate::check::hooks::rule::{Idle, Rules, Step};
use crate::check::{Checks, Verdict, Violation, ensure};

pub(in crate::check) const RULES: Rules = Rules {
    step: &[snapshots_end_superseded_requests, closed_logs_do_not_grow],
    idle: &[finished_repairs_end, no_request_is_stuck],
    ..Rules::NONE
};

/// A leader's term and node index.
pub type Leader = (Term, usize);

/// A member outside the healthy majority: node index, incarnation and term.
pub(crate) type Outsider = (usize, u64, Term);

/// Time for crash recovery, added to the election deadline (V1).
const RECOVERY: Duration = Duration::from_secs(1);

/// V1: the healthy majority has a leader within 12 E: 10 for the election, one for partitioned
/// members to notice that the partition has ended, and one for the result to be observed.
pub(crate) fn check_elected(
    majority: &[usize],
    leader: Option<Leader>,
    waited: Duration,
    timeout: Duration,
    describe_nodes: impl FnOnce() -> String,
) -> Verdict {
    let is_late = waited > timeout * 12 + RECOVERY;
    ensure(leader.is_some() || !is_late, "V1", majority, || {
        format!(
            "the healthy majority has no leader after {waited:?}: {}",
            describe_nodes()
        )
    })
}

/// V2: without a fault, neither the leader nor the term changes. `current` is the leader that the
/// whole healthy majority follows now, if any.
pub(crate) fn check_leader_stable(
    majority: &[usize],
    previous: Option<Leader>,
    current: Option<Leader>,
) -> Verdict {
    let (Some(previous), Some(current)) = (previous, current) else {
        return Ok(());
    };
    ensure(previous == current, "V2", majority, || {
        let ((old_term, old_leader), (term, leader)) = (previous, current);
        format!(
            "without a fault, n{leader} of term {term} replaced n{old_leader} of term {old_term}"
        )
    })
}

/// V2: the healthy majority still has a leader after 20 E.
pub(crate) fn check_still_has_leader(majority: &[usize], current: Option<Leader>) -> Verdict {
    ensure(current.is_some(), "V2", majority, || {
        "the healthy majority lost its leader".to_owned()
    })
}

/// V2: between `before`, when the healthy majority had a leader in `leader_term`, and `now`, no
/// other member's term rises by more than the one campaign that in-flight pre-votes allow. An
/// isolated member loses its pre-votes (thesis §9.6), or it would depose the leader on its return.
pub(crate) fn check_outsider_terms(
    before: &[Outsider],
    now: &[Outsider],
    leader_term: Term,
) -> Verdict {
    for &(node_index, incarnation, term) in now {
        let same_process = before
            .iter()
            .find(|&&(node, process, _)| (node, process) == (node_index, incarnation));
        let Some(&(_, _, before)) = same_process else {
            continue;
        };
        let keeps_term = term <= before.max(leader_term).next();
        ensure(keeps_term, "V2", &[node_index], || {
            format!("isolated n{node_index} raised its term from {before} to {term}")
        })?;
    }
    Ok(())
}

/// V3: a probe is served within the `backlog` of earlier work plus 3 E, of which one is for the
/// first attempt.
pub(crate) fn check_served(
    majority: &[usize],
    waited: Duration,
    timeout: Duration,
    backlog: Duration,
    describe_nodes: impl FnOnce() -> String,
) -> Verdict {
    let is_in_time = waited <= timeout * 3 + backlog;
    ensure(is_in_time, "V3", majority, || {
        format!(
            "a probe has no response after {waited:?}: {}",
            describe_nodes()
        )
    })
}

/// V3: a keepalive is held for at most 250 ms, and half as long as its stream was `idle`.
pub(crate) fn check_hold(node_index: usize, hold: Duration, idle: Duration) -> Verdict {
    let hold_max = (idle / 2).min(Duration::from_millis(250));
    ensure(hold <= hold_max, "V3", &[node_index], || {
        format!("n{node_index} holds a keepalive for {hold:?}, after {idle:?} without one")
    })
}

/// V3: in an idle cluster, a probe takes at most `limit`, the time for messages and syncs. A slower
/// one must have waited for a timer.
pub(crate) fn check_idle_latency(probe: u64, took: Duration, limit: Duration) -> Verdict {
    ensure(took <= limit, "V3", &[], || {
        format!("probe {probe} took {took:?} in an idle cluster; the limit is {limit:?}")
    })
}

/// Whether there is at least one value, and all are present and equal.
#[must_use]
pub(crate) fn are_equal<T: PartialEq>(values: &[Option<T>]) -> bool {
    let is_present = values.first().is_some_and(Option::is_some);
    is_present && values.iter().all(|other| *other == values[0])
}

/// Checks that `nodes` reached equal states within 20 E. `id` is V4 for the healthy majority, or V9
/// for all members.
pub(crate) fn check_converged(
    id: &'static str,
    nodes: &[usize],
    has_converged: bool,
    describe_nodes: impl FnOnce() -> String,
) -> Verdict {
    ensure(has_converged, id, nodes, || {
        format!(
            "members did not converge in 20 election timeouts: {}",
            describe_nodes()
        )
    })
}

/// V9: the corrupt log of `node_index` has been repaired.
pub(crate) fn check_repaired(node_index: usize, repair_through: Option<Index>) -> Verdict {
    ensure(repair_through.is_none(), "V9", &[node_index], || {
        format!("n{node_index} still needs log repair through {repair_through:?}")
    })
}

/// V9: an idle `node_index`, whose log is durable through `reached`, awaits no repair through an
/// index that it holds.
pub(crate) fn check_repair_ended(
    node_index: usize,
    repair_through: Option<Index>,
    reached: Index,
) -> Verdict {
    let is_needed = repair_through.is_none_or(|index| index > reached);
    ensure(is_needed, "V9", &[node_index], || {
        format!(
            "n{node_index} has its log through {reached} but awaits repair through \
             {repair_through:?}"
        )
    })
}

/// V5: every request got a response. `pending` is the member and description of one that did not.
pub(crate) fn check_no_pending_request(pending: Option<(usize, String)>) -> Verdict {
    let Some((node_index, request)) = pending else {
        return Ok(());
    };
    let description = format!("a request never got a response: {request}");
    Err(Violation::new("V5", &[node_index], description))
}

/// V8: `node_index` responds immediately to a cancelled request, and leaves none `open`.
pub(crate) fn check_cancel_answered(node_index: usize, open: Option<RequestId>) -> Verdict {
    ensure(open.is_none(), "V8", &[node_index], || {
        format!("n{node_index} did not respond to cancelled request {open:?}")
    })
}

/// V3: an idle `node_index` keeps a local read waiting for the v2 index `at_least` only if it has
/// not `reached` that.
pub(crate) fn check_local_read(node_index: usize, at_least: V2Index, reached: V2Index) -> Verdict {
    ensure(at_least > reached, "V3", &[node_index], || {
        format!(
            "n{node_index} is at {reached} but does not serve a read with minimum index {at_least}"
        )
    })
}

/// Checks that a graceful shutdown of `node_index` left no request (L3) and no watch (W5) open.
pub(crate) fn check_clean_shutdown(
    node_index: usize,
    request: Option<RequestId>,
    watch: Option<WatchId>,
) -> Verdict {
    ensure(request.is_none(), "L3", &[node_index], || {
        format!("n{node_index} shut down without responding to {request:?}")
    })?;
    ensure(watch.is_none(), "W5", &[node_index], || {
        format!("n{node_index} shut down without ending {watch:?}")
    })
}

/// V8: an otherwise healthy cluster copes with a full disk at `node_index` within 6 E. `is_done`
/// means that another member leads and requests get responses.
pub(crate) fn check_full_disk_failover(
    node_index: usize,
    is_done: bool,
    waited: Duration,
    timeout: Duration,
) -> Verdict {
    let is_in_time = is_done || waited <= timeout * 6;
    ensure(is_in_time, "V8", &[node_index], || {
        format!("the disk of n{node_index} is full for {waited:?}; it still leads, or reads fail")
    })
}

/// V5: `node_index` shuts down within 4 E if nothing is faulty except, possibly, its own disk.
pub(crate) fn check_shutdown_time(
    node_index: usize,
    has_exited: bool,
    waited: Duration,
    timeout: Duration,
) -> Verdict {
    let is_in_time = has_exited || waited <= timeout * 4;
    ensure(is_in_time, "V5", &[node_index], || {
        format!("n{node_index} has not shut down after {waited:?}")
    })
}

/// M8: a leader that shuts down does not leave the others to wait for an election timeout.
/// `successor_term` is the highest term among the members that could have taken over.
pub(crate) fn check_leadership_transferred(
    node_index: usize,
    leader_term: Option<Term>,
    successor_term: Option<Term>,
) -> Verdict {
    let has_transferred = leader_term.is_none() || successor_term > leader_term;
    ensure(has_transferred, "M8", &[node_index], || {
        format!(
            "n{node_index}, leader in {leader_term:?}, shut down without transferring leadership"
        )
    })
}

/// V5: the log of `node_index` does not grow beyond `before` once it has closed for shutdown.
/// Otherwise the shutdown would never finish under load.
pub(crate) fn check_log_frozen(node_index: usize, before: Index, last: Index) -> Verdict {
    ensure(last <= before, "V5", &[node_index], || {
        format!("the log of n{node_index} grows from {before} to {last} during shutdown")
    })
}

/// V5: a non-leader has no pending `writes` once it has closed for shutdown. It can never learn
/// their outcomes, so they would hang until their clients time out.
pub(crate) fn check_no_pending_writes(node_index: usize, writes: usize) -> Verdict {
    ensure(writes == 0, "V5", &[node_index], || {
        format!("n{node_index} is closed to peers for shutdown, but {writes} writes still wait")
    })
}

/// M8: `node_index` exits gracefully only once it knows of a successor. `is_leader` says that it
/// still leads members that could take over.
pub(crate) fn check_successor_known(node_index: usize, is_leader: bool) -> Verdict {
    ensure(!is_leader, "M8", &[node_index], || {
        format!("n{node_index} exits before another member has become leader")
    })
}

/// V5: after a snapshot through `last` has replaced the log, the `first` entry that a request waits
/// for is neither covered by it nor from an earlier term. Such an entry can no longer arrive, and
/// only an unrelated write would end the wait.
pub(crate) fn check_awaited_entry(node_index: usize, first: Option<LogId>, last: LogId) -> Verdict {
    let can_arrive = first.is_none_or(|first| first.index > last.index && first.term >= last.term);
    ensure(can_arrive, "V5", &[node_index], || {
        format!("a request at n{node_index} waits for {first:?}, which {last} has superseded")
    })
}

/// V6: all watches have caught up. `behind` is a watch that has not, and its member.
pub(crate) fn check_watches_caught_up(behind: Option<(WatchId, usize)>) -> Verdict {
    let nodes: Vec<usize> = behind.iter().map(|&(_, node_index)| node_index).collect();
    ensure(behind.is_none(), "V6", &nodes, || {
        format!("{behind:?} has not received all its events")
    })
}

/// Returns whether a leadership transfer to an up-to-date member has completed. `request` holds its
/// term and target. An election must begin within 3 E, and the target lead within 12 E (M8). It may
/// lose an election, so the caller repeats the request at any other winner.
pub(crate) fn check_transfer_progress(
    nodes: &[usize],
    request: Leader,
    current: Option<Leader>,
    waited: Duration,
    timeout: Duration,
) -> Result<bool, Violation> {
    let (term, to) = request;
    if current.is_some_and(|(now, leader)| now > term && leader == to) {
        return Ok(true);
    }
    let is_ignored = current.is_some_and(|(now, _)| now == term);
    let is_in_time = waited <= timeout * if is_ignored { 3 } else { 12 };
    ensure(is_in_time, "M8", nodes, || {
        format!(
            "transfer to n{to} in term {term} failed: the leader is {current:?} after {waited:?}"
        )
    })?;
    Ok(false)
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Service {
    pub(crate) is_healthy: bool,
    pub(crate) has_responded: bool,
    pub(crate) has_written: bool,
    /// Whether it has applied all that was committed when the write was sent.
    pub(crate) is_current: bool,
    pub(crate) impairment: Option<Impairment>,
    /// Whether the client is one that the member does not send away yet.
    pub(crate) may_wait: bool,
    /// The number of open watches of clients that fail over at once.
    pub(crate) watches: usize,
}

/// V11: a member either serves writes and watches, or steps aside. Only an unhealthy one may step
/// aside, and it keeps no watch open once it has fallen behind.
pub(crate) fn check_serves_or_steps_aside(node_index: usize, service: &Service) -> Verdict {
    let is_served = match service.impairment {
        None => service.has_written,
        Some(_) => !service.is_healthy,
    };
    let claims_to_keep_up = service.impairment.is_none_or(Impairment::keeps_up);
    let has_stale_watches = if claims_to_keep_up {
        !service.is_current
    } else {
        service.watches > 0
    };
    let is_timely = service.has_responded || service.may_wait && !claims_to_keep_up;
    let is_acceptable = is_timely && is_served && !has_stale_watches;
    ensure(is_acceptable, "V11", &[node_index], || {
        format!("n{node_index} neither serves nor steps aside: {service:?}")
    })
}

/// V11: no survivor of a lost majority steps aside, since no member could serve its clients.
pub(crate) fn check_survivor_stays(node_index: usize, impairment: Option<Impairment>) -> Verdict {
    ensure(impairment.is_none(), "V11", &[node_index], || {
        format!("n{node_index} steps aside as {impairment:?}, although no majority is running")
    })
}

fn snapshots_end_superseded_requests(_: &mut Checks, step: &Step<'_>) -> Verdict {
    if !step.installed_snapshot {
        return Ok(());
    }
    let start = step.replica.raft().log_start();
    check_awaited_entry(step.node_index, step.replica.first_awaited(), start)
}

fn closed_logs_do_not_grow(checks: &mut Checks, step: &Step<'_>) -> Verdict {
    let record = &mut checks.records[step.node_index];
    let was_closed = std::mem::replace(&mut record.is_closed, step.replica.is_closed());
    if was_closed && step.leader_term.is_none() {
        check_log_frozen(
            step.node_index,
            record.last_index,
            step.replica.raft().last().index,
        )?;
    }
    Ok(())
}

fn finished_repairs_end(_: &mut Checks, idle: &Idle<'_>) -> Verdict {
    let raft = idle.replica.raft();
    // A restored disk's log may end in the wrong entries, so only committed ones count.
    let reached = match raft.rollback() {
        Some(_) => raft.persisted_index().min(raft.committed()),
        None => raft.persisted_index(),
    };
    check_repair_ended(idle.node_index, raft.repairing(), reached)
}

fn no_request_is_stuck(_: &mut Checks, idle: &Idle<'_>) -> Verdict {
    let (node_index, replica) = (idle.node_index, idle.replica);
    if replica.is_closed() && !replica.raft().is_leader() {
        check_no_pending_writes(node_index, replica.queues().writes)?;
    }
    check_awaited_entry(
        node_index,
        replica.first_awaited(),
        replica.store().applied(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::testing::{id_of, log_id};

    const TIMEOUT: Duration = Duration::from_secs(1);
    const MAJORITY: [usize; 2] = [0, 2];

    const fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn no_details() -> String {
        String::new()
    }

    #[test]
    fn v1_a_leader_is_elected_in_time() {
        let verdict =
            |leader, waited| check_elected(&MAJORITY, leader, seconds(waited), TIMEOUT, no_details);
        assert_eq!(verdict(None, 13), Ok(()));
        assert_eq!(id_of(&verdict(None, 14)), "V1");
        assert_eq!(verdict(Some((Term(3), 0)), 14), Ok(()));
    }

    #[test]
    fn v2_the_leader_does_not_change_without_a_fault() {
        let previous = Some((Term(3), 0));
        assert_eq!(check_leader_stable(&MAJORITY, previous, previous), Ok(()));
        let result = check_leader_stable(&MAJORITY, previous, None);
        assert_eq!(result, Ok(()), "a member has not learned of the leader yet");
        let result = check_leader_stable(&MAJORITY, previous, Some((Term(4), 2)));
        assert_eq!(id_of(&result), "V2");
        let result = check_leader_stable(&MAJORITY, previous, Some((Term(4), 0)));
        assert_eq!(id_of(&result), "V2");
        assert_eq!(check_still_has_leader(&MAJORITY, previous), Ok(()));
        assert_eq!(id_of(&check_still_has_leader(&MAJORITY, None)), "V2");
    }

    #[test]
    fn v2_an_isolated_member_keeps_its_term() {
        let outsider = |incarnation, term| [(1, incarnation, Term(term))];
        let verdict =
            |now: [Outsider; 1], term| check_outsider_terms(&outsider(7, 3), &now, Term(term));
        assert_eq!(verdict(outsider(7, 4), 3), Ok(()));
        assert_eq!(id_of(&verdict(outsider(7, 5), 3)), "V2");
        let result = verdict(outsider(7, 6), 5);
        assert_eq!(result, Ok(()), "it adopted the leader's term");
        assert_eq!(verdict(outsider(8, 9), 3), Ok(()), "it has restarted");
    }

    #[test]
    fn m8_a_leader_exits_only_once_it_has_a_successor() {
        assert_eq!(check_successor_known(0, false), Ok(()));
        assert_eq!(id_of(&check_successor_known(0, true)), "M8");
    }

    #[test]
    fn v5_a_stopping_member_appends_nothing() {
        let result = check_log_frozen(0, Index(7), Index(5));
        assert_eq!(result, Ok(()), "truncation is allowed");
        assert_eq!(id_of(&check_log_frozen(0, Index(7), Index(8))), "V5");
    }

    #[test]
    fn v5_a_stopping_member_fails_its_pending_writes() {
        assert_eq!(check_no_pending_writes(0, 0), Ok(()));
        assert_eq!(id_of(&check_no_pending_writes(0, 1)), "V5");
    }

    #[test]
    fn v3_an_idle_cluster_responds_without_a_timer() {
        assert_eq!(check_idle_latency(1, seconds(1), seconds(1)), Ok(()));
        assert_eq!(id_of(&check_idle_latency(1, seconds(2), seconds(1))), "V3");
    }

    #[test]
    fn v9_repair_ends_once_the_log_is_complete() {
        assert_eq!(check_repair_ended(0, None, Index(4)), Ok(()));
        assert_eq!(check_repair_ended(0, Some(Index(5)), Index(4)), Ok(()));
        let result = check_repair_ended(0, Some(Index(5)), Index(5));
        assert_eq!(id_of(&result), "V9");
    }

    #[test]
    fn v3_a_local_read_is_served_once_its_index_is_applied() {
        assert_eq!(check_local_read(0, V2Index(5), V2Index(4)), Ok(()));
        assert_eq!(id_of(&check_local_read(0, V2Index(5), V2Index(5))), "V3");
    }

    #[test]
    fn v3_a_probe_is_served_in_time() {
        let verdict =
            |waited| check_served(&MAJORITY, seconds(waited), TIMEOUT, seconds(2), no_details);
        assert_eq!(verdict(5), Ok(()));
        assert_eq!(id_of(&verdict(6)), "V3");
    }

    #[test]
    fn v4_v9_members_converge() {
        assert!(are_equal(&[Some(1), Some(1)]));
        assert!(!are_equal(&[Some(1), Some(2)]));
        assert!(!are_equal(&[Some(1), None]) && !are_equal::<u8>(&[None, None]));
        assert_eq!(check_converged("V4", &MAJORITY, true, no_details), Ok(()));
        let result = check_converged("V4", &MAJORITY, false, no_details);
        assert_eq!(id_of(&result), "V4");
        let result = check_converged("V9", &MAJORITY, false, no_details);
        assert_eq!(id_of(&result), "V9");
    }

    #[test]
    fn v5_every_request_gets_a_response() {
        assert_eq!(check_no_pending_request(None), Ok(()));
        let result = check_no_pending_request(Some((1, no_details())));
        assert_eq!(id_of(&result), "V5");
    }

    #[test]
    fn v5_v8_l3_w5_cancellation_failover_and_shutdown_finish() {
        let (request, watch) = (Some(RequestId(3)), Some(WatchId(4)));
        assert_eq!(check_cancel_answered(1, None), Ok(()));
        assert_eq!(id_of(&check_cancel_answered(1, request)), "V8");
        assert_eq!(check_clean_shutdown(1, None, None), Ok(()));
        assert_eq!(id_of(&check_clean_shutdown(1, request, None)), "L3");
        assert_eq!(id_of(&check_clean_shutdown(1, None, watch)), "W5");
        let failover =
            |is_done, waited| check_full_disk_failover(1, is_done, seconds(waited), TIMEOUT);
        assert_eq!(failover(false, 6), Ok(()));
        assert_eq!(failover(true, 7), Ok(()));
        assert_eq!(id_of(&failover(false, 7)), "V8");
        let shutdown = |is_done, waited| check_shutdown_time(1, is_done, seconds(waited), TIMEOUT);
        assert_eq!(shutdown(false, 4), Ok(()));
        assert_eq!(shutdown(true, 5), Ok(()));
        assert_eq!(id_of(&shutdown(false, 5)), "V5");
    }

    #[test]
    fn v5_no_request_waits_for_a_superseded_entry() {
        let id = log_id;
        let last = id(3, 7);
        assert_eq!(check_awaited_entry(1, None, last), Ok(()));
        assert_eq!(check_awaited_entry(1, Some(id(3, 8)), last), Ok(()));
        assert_eq!(check_awaited_entry(1, Some(id(4, 8)), last), Ok(()));
        assert_eq!(id_of(&check_awaited_entry(1, Some(id(2, 8)), last)), "V5");
        assert_eq!(id_of(&check_awaited_entry(1, Some(id(3, 7)), last)), "V5");
    }

    #[test]
    fn v6_watches_catch_up() {
        assert_eq!(check_watches_caught_up(None), Ok(()));
        assert_eq!(id_of(&check_watches_caught_up(Some((WatchId(4), 1)))), "V6");
    }

    #[test]
    fn m8_a_transfer_completes_in_time() {
        let request = (Term(3), 2);
        let verdict = |current, waited| {
            check_transfer_progress(&MAJORITY, request, current, seconds(waited), TIMEOUT)
        };
        assert_eq!(verdict(Some((Term(4), 2)), 4), Ok(true));
        assert_eq!(verdict(Some((Term(3), 0)), 3), Ok(false));
        assert_eq!(verdict(None, 3), Ok(false));
        let id =
            |current, waited| verdict(current, waited).map_err(|violation| id_of(&Err(violation)));
        assert_eq!(id(Some((Term(3), 0)), 4), Err("M8"));
        assert_eq!(id(None, 13), Err("M8"));
        assert_eq!(id(Some((Term(5), 0)), 4), Ok(false), "lost an election");
        assert_eq!(id(Some((Term(5), 0)), 13), Err("M8"));
        assert_eq!(id(Some((Term(6), 2)), 5), Ok(true), "won a later election");
    }

    #[test]
    fn m8_a_stopping_leader_transfers_leadership() {
        let (previous, next) = (Some(Term(3)), Some(Term(4)));
        assert_eq!(check_leadership_transferred(1, previous, next), Ok(()));
        assert_eq!(check_leadership_transferred(1, None, previous), Ok(()));
        let result = check_leadership_transferred(1, previous, previous);
        assert_eq!(id_of(&result), "M8");
    }

    #[test]
    fn v9_a_corrupt_log_is_repaired() {
        assert_eq!(check_repaired(1, None), Ok(()));
        assert_eq!(id_of(&check_repaired(1, Some(Index(5)))), "V9");
    }
}
