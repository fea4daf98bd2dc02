//! Checks that keys expire neither early nor too late (T1 to T5, T11), and that cluster time
//! follows true time (T9).

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use quorate_core::Config;
use quorate_core::raft::Payload;
use quorate_core::store::{Action, Path, Tree};
use quorate_core::{ClusterTime, Index};

use crate::check::consistency::state::Origin;
use crate::check::expiry::cluster_time::{outage_threshold, tick};
use crate::check::hooks::rule::{Apply, Commit, Rules};
use crate::check::ledger::{Committed, Ledger};
use crate::check::model::{Found, Lease, Model};
use crate::check::{Checks, Verdict, ensure};
use crate::env::clock::{RATE_ERROR_PPM, Time};
use crate::marks::Mark;

pub(in crate::check) const RULES: Rules = Rules {
    commit: &[
        stamps_follow_true_time,
        time_stops_in_outages,
        nothing_expires_early,
    ],
    apply: &[deadlines_outlive_restarts],
    ..Rules::NONE
};

/// Between two consecutive ledger entries, cluster time neither decreases nor runs faster than true
/// time (T9). It does not advance during `outages`, in which no member ran, since that would
/// shorten the remaining TTLs (T5). The tolerance is the `resolution` of the coarsest clock.
pub(crate) fn check_timestamps(
    before: Option<&Committed>,
    entry: &Committed,
    resolution: Duration,
    outages: &Outages,
) -> Verdict {
    let (stamp, stamped) = before.map_or((ClusterTime::ZERO, Time(0)), |b| (b.stamp, b.stamped));
    ensure(entry.stamp >= stamp, "T9", &[], || {
        format!(
            "{} has the timestamp {}, before its predecessor's {stamp}",
            entry.id, entry.stamp
        )
    })?;
    let (advanced, elapsed) = (entry.stamp.since(stamp), entry.stamped.since(stamped));
    ensure(advanced <= elapsed + resolution, "T9", &[], || {
        format!(
            "cluster time advanced by {advanced:?} before {}, true time by {elapsed:?}",
            entry.id
        )
    })?;
    let outage = outages.duration_within(stamped, entry.stamped);
    let excludes_outage = advanced + outage <= elapsed + resolution;
    ensure(excludes_outage, "T5", &[], || {
        format!(
            "cluster time advanced by {advanced:?} before {}, true time by {elapsed:?} including \
             an outage of {outage:?}",
            entry.id
        )
    })
}

/// The periods in which no member was running.
#[derive(Clone, Debug)]
pub(crate) struct Outages {
    is_running: Vec<bool>,
    ended: Vec<(Time, Time)>,
    since: Time,
}

impl Outages {
    /// Creates a record in which none of the `node_count` members has started.
    #[must_use]
    pub(crate) fn new(node_count: usize) -> Self {
        Self {
            is_running: vec![false; node_count],
            ended: Vec::new(),
            since: Time(0),
        }
    }

    /// Records that `node_index` has started.
    pub(crate) fn on_start(&mut self, now: Time, node_index: usize) {
        if !self.is_running.contains(&true) {
            self.ended.push((self.since, now));
        }
        self.is_running[node_index] = true;
    }

    /// Records that `node_index` has stopped.
    pub(crate) fn on_stop(&mut self, now: Time, node_index: usize) {
        let was_up = std::mem::replace(&mut self.is_running[node_index], false);
        if was_up && !self.is_running.contains(&true) {
            self.since = now;
        }
    }

    /// The total outage time between `from` and `to`. A member must be running at `to`.
    #[must_use]
    pub(crate) fn duration_within(&self, from: Time, to: Time) -> Duration {
        let recent = self.ended.iter().rev().take_while(|(_, end)| *end > from);
        recent
            .map(|&(begin, end)| end.min(to).since(begin.max(from)))
            .sum()
    }
}

/// T5: the deadlines in a `tree` that `node_index` just loaded from disk equal the model's.
pub(crate) fn check_deadlines_kept(node_index: usize, tree: &Tree, found: &Found) -> Verdict {
    let (node, expected) = (&tree.node, &found.node);
    // Compare only the deadline of the same version of the node. E5 reports other differences.
    let is_same = tree.path == found.path && node.modified.index().0 == expected.modified;
    let deadline = node.lease.map(|lease| lease.deadline);
    let expected_deadline = expected.lease.map(|lease| lease.deadline);
    let is_kept = !is_same || deadline == expected_deadline;
    ensure(is_kept, "T5", &[node_index], || {
        let path = &tree.path;
        format!(
            "after n{node_index} restarts, {path} expires at {deadline:?} instead of \
             {expected_deadline:?}"
        )
    })?;
    let mut children = tree.children.iter().zip(&found.children);
    children.try_for_each(|(child, expected)| check_deadlines_kept(node_index, child, expected))
}

/// Checks that the entry `expiry` did not end `lease` early. Each leader in between may have
/// mismeasured the time by one clock `resolution`.
///
/// The TTL counts from the entry that granted it, with one exception. If a later leader committed
/// that entry, and it was stamped within `window` of the end of the old log, the TTL counts from
/// that leader's first entry. No client can have seen the grant earlier.
///
/// The client counts from the response, which comes after the timestamp. The leader that commits
/// the grant knows this delay and postpones expiry by it, up to `window`. A later leader postpones
/// by up to half of `window`. If another member responded (`responded_at`), the leader cannot know
/// the extra delay and allows for up to twice its own commit time.
///
/// For example, a TTL of 50 ms is stamped at 100 ms and committed at 120 ms. If the leader
/// responds, the key must live until 170 ms. If a follower responds at 130 ms, it must live until
/// 180 ms. However late the follower responds, 190 ms is enough.
///
/// # Errors
/// Fails with T1 if the key expired early in true time.
pub(crate) fn check_not_early(
    path: &Path,
    lease: Lease,
    ledger: &Ledger,
    expiry: &Committed,
    responded_at: impl Fn(&Committed) -> Option<Time>,
    resolution: Duration,
    window: Duration,
) -> Verdict {
    let grant = ledger.get(lease.by).expect("granted by a committed entry");
    let committer = committing_entry(grant, ledger, window);
    // A TTL shorter than a failover can expire before the next leader's first entry.
    let start = if committer.id.index < expiry.id.index {
        committer
    } else {
        grant
    };
    let lived = expiry.committed.since(start.stamped);
    let is_same_leader = start.id.term == expiry.id.term;
    let commit_delay = grant.committed.since(start.stamped);
    let response_delay = responded_at(start).map_or(commit_delay, |at| at.since(start.stamped));
    let ack_delay = if is_same_leader {
        let delay = response_delay.clamp(commit_delay, 2 * commit_delay);
        shortest_cluster_time(delay.min(window))
    } else {
        commit_delay.min(window / 2)
    };
    let leaders = expiry.id.term.0 - grant.id.term.0 + 1;
    // Doubling the commit time also doubles its measurement error.
    let measurements = leaders + u64::from(ack_delay > commit_delay);
    let error = resolution * u32::try_from(measurements).unwrap_or(u32::MAX);
    let has_full_ttl = lived + error >= lease.granted + ack_delay;
    ensure(has_full_ttl, "T1", &[], || {
        format!(
            "{path} got TTL {:?} from {}, acknowledged {ack_delay:?} later, but {} expired it \
             after {lived:?}",
            lease.granted, grant.id, expiry.id
        )
    })
}

/// The entry from which the TTL of `grant` counts. See [`check_not_early`].
fn committing_entry<'a>(
    grant: &'a Committed,
    ledger: &'a Ledger,
    window: Duration,
) -> &'a Committed {
    if grant.committed_in == grant.id.term {
        return grant;
    }
    let mut index = grant.id.index;
    let mut last = grant;
    while let Some(entry) = ledger.get(index.next()) {
        if entry.id.term == grant.committed_in {
            let is_recent = grant.stamp + window >= last.stamp;
            return if is_recent { entry } else { grant };
        }
        (index, last) = (entry.id.index, entry);
    }
    grant
}

/// Which members responded to each committed write, and when.
#[derive(Clone, Debug, Default)]
pub(crate) struct ResponseTimes(BTreeMap<Index, Vec<(usize, Time)>>);

impl ResponseTimes {
    /// Records that `node_index` responded to the write at `index`.
    pub(crate) fn on_response(&mut self, now: Time, node_index: usize, index: Index) {
        self.0.entry(index).or_default().push((node_index, now));
    }

    /// When a member other than `leader` last responded to the write at `index`. Returns `None` if
    /// the leader responded itself.
    #[must_use]
    pub(crate) fn last_at_follower(&self, index: Index, leader: usize) -> Option<Time> {
        let responses = self.0.get(&index)?;
        let has_leader = responses.iter().any(|&(node, _)| node == leader);
        let last = responses.iter().map(|&(_, at)| at).max();
        last.filter(|_| !has_leader)
    }
}

/// The start of a period in which a majority has been healthy.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HealthyPeriod {
    /// The true time at the start.
    pub since: Time,
    /// The cluster time at the start.
    pub clock: ClusterTime,
    /// The allowed expiry delay (T2): two heartbeats, two election timeouts and one commit.
    pub slack: Duration,
}

/// T2: no key or lease is overdue at `now`, while a majority has been healthy.
pub(crate) fn check_not_overdue(model: &Model, now: Time, healthy: HealthyPeriod) -> Verdict {
    for (path, lease) in model.timers() {
        let remaining = lease.deadline.since(healthy.clock);
        let expires_by = healthy.since + longest_true_time(remaining) + healthy.slack;
        ensure(now <= expires_by, "T2", &[], || {
            format!(
                "{path} with deadline {} still exists at {now}; it had to expire by {expires_by}",
                lease.deadline
            )
        })?;
    }
    Ok(())
}

/// T4: although the leader is killed every two election timeouts, no key or lease lives longer than
/// three times its TTL or `ttl_min`, whichever is longer.
pub(crate) fn check_expiry_under_churn(
    model: &Model,
    ledger: &Ledger,
    now: Time,
    ttl_min: Duration,
) -> Verdict {
    for (path, lease) in model.timers() {
        let grant = ledger.get(lease.by).expect("granted by a committed entry");
        let lived = now.since(grant.stamped);
        let ttl = lease.granted;
        let is_in_time = lived <= ttl.max(ttl_min).saturating_mul(3);
        ensure(is_in_time, "T4", &[], || {
            format!("{path} with TTL {ttl:?} still exists after {lived:?}")
        })?;
    }
    Ok(())
}

pub(crate) fn is_alive(model: &Model, path: &Path) -> bool {
    model.timers().any(|(it, _)| it == *path)
}

/// T11: a key or lease whose holder has never stopped trying to renew it has not expired.
pub(crate) fn check_survived(model: &Model, path: &Path, outage: impl Debug) -> Verdict {
    ensure(is_alive(model, path), "T11", &[], || {
        format!("{path} expired although its holder kept retrying through the outage {outage:?}")
    })
}

/// T11: after an outage of `length`, the least time for which clients can still renew a TTL. A
/// member that `has_restarted` cannot know more than a part of that length.
pub(crate) fn grace_period(
    config: &Config,
    ttl: Duration,
    length: Duration,
    has_restarted: bool,
) -> Duration {
    let timeout = config.election_timeout;
    let Some(excess) = length.checked_sub(outage_threshold(config) + timeout) else {
        return Duration::ZERO;
    };
    let longest = timeout * if has_restarted { 5 } else { 30 };
    ttl.min(timeout + longest.min(excess * 2))
}

/// T4: a timer whose holder is `dead` expires within `limit`, although the leader keeps changing.
pub(crate) fn check_abandoned_expires(
    model: &Model,
    path: &Path,
    dead: Duration,
    limit: Duration,
) -> Verdict {
    ensure(dead <= limit || !is_alive(model, path), "T4", &[], || {
        format!("{path} still exists {dead:?} after its holder died")
    })
}

/// T5: while TTLs exist, the ledger's `last` entry is no older than `limit`. After a restart,
/// cluster time resumes from that entry, so the time since would be lost.
pub(crate) fn check_time_recorded(
    majority: &[usize],
    last: &Committed,
    now: Time,
    limit: Duration,
) -> Verdict {
    let since = now.since(last.stamped);
    ensure(since <= limit, "T5", majority, || {
        format!(
            "no entry recorded cluster time for {since:?} after {}",
            last.id
        )
    })
}

/// T3: the last index and hash of the ledger are the same with and without wall clock jumps.
pub fn check_wall_clock_independent(with_jumps: (Index, u128), without: (Index, u128)) -> Verdict {
    ensure(with_jumps == without, "T3", &[], || {
        format!("the ledger is {with_jumps:x?} with wall clock jumps and {without:x?} without")
    })
}

/// The rates of the slowest and fastest supported clocks, in parts per million of true time.
const SLOWEST_PPM: u128 = 1_000_000 - RATE_ERROR_PPM as u128;
const FASTEST_PPM: u128 = 1_000_000 + RATE_ERROR_PPM as u128;

/// The longest true time in which `span` of cluster time passes under one leader. Its clock may be
/// slow by the drift bound, and cluster time is slowed as much again in case the clock is fast.
fn longest_true_time(span: Duration) -> Duration {
    scale(span, FASTEST_PPM, SLOWEST_PPM)
}

fn shortest_cluster_time(span: Duration) -> Duration {
    scale(span, SLOWEST_PPM, FASTEST_PPM)
}

fn scale(span: Duration, numerator: u128, denominator: u128) -> Duration {
    let nanos = span.as_nanos() * numerator / denominator;
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}

fn stamps_follow_true_time(checks: &mut Checks, commit: &Commit) -> Verdict {
    if checks.clocks_drift {
        return Ok(());
    }
    let before = commit.previous_entry(&checks.ledger);
    let entry = commit.entry(&checks.ledger);
    check_timestamps(before, entry, checks.clock_resolution, &checks.outages)
}

/// T9: while a TTL runs, cluster time advances by at most one and a half ticks between two entries.
fn time_stops_in_outages(checks: &mut Checks, commit: &Commit) -> Verdict {
    let Some(before) = commit.previous_entry(&checks.ledger) else {
        return Ok(());
    };
    let Some(longest) = checks.tick_after(before.id.index) else {
        return Ok(());
    };
    let entry = commit.entry(&checks.ledger);
    let advanced = entry.stamp.since(before.stamp);
    if checks.is_far_into_tick(before, advanced) {
        let is_short = checks.tick_after(entry.id.index) == Some(tick(&checks.config));
        let (marks, is_elected) = (&mut checks.model.marks, entry.id.term > before.id.term);
        let is_idle = !is_elected && entry.payload == Payload::Empty;
        marks.add_if(is_idle, Mark::LongTick);
        marks.add_if(is_elected, Mark::ElectionInLongTick);
        let is_write = matches!(entry.payload, Payload::Command(_));
        marks.add_if(is_write && is_short, Mark::ShortTtlInLongTick);
    }
    ensure(advanced <= longest + longest / 2, "T9", &[], || {
        format!(
            "cluster time advanced by {advanced:?} before {}, in a tick of {longest:?}",
            entry.id
        )
    })
}

fn expired_by(checks: &Checks, commit: &Commit) -> Vec<(Path, Lease)> {
    if !matches!(commit.entry(&checks.ledger).payload, Payload::Expire { .. }) {
        return Vec::new();
    }
    let changes = checks.model.changes()[commit.change_count_before..]
        .iter()
        .filter(|change| change.action == Action::Expire);
    let ttls = changes.filter_map(|it| Some((it.path.clone(), it.previous.as_ref()?.ttl()?)));
    let v3 = &checks.model.v3;
    let leases = v3
        .leases(Index(commit.index.0 - 1))
        .filter(|&(id, _)| v3.lease(commit.index, id).is_none());
    let leases = leases.map(|(id, lease)| (Lease::label(id), lease));
    ttls.chain(leases).collect()
}

fn nothing_expires_early(checks: &mut Checks, commit: &Commit) -> Verdict {
    let ledger = &checks.ledger;
    let resolution = checks.clock_resolution;
    let window = checks.renewal_window;
    let entry = commit.entry(ledger);
    if checks.clocks_drift {
        return Ok(());
    }
    for (path, lease) in expired_by(checks, commit) {
        let responded_at = |start: &Committed| {
            let leader = checks.election.leader(start.id.term)?;
            // A leader whose clock was suspended underestimates the delay, so only its commit time
            // is required of it.
            let is_known = checks.suspended_until <= start.stamped;
            let responded_at = checks.response_times.last_at_follower(lease.by, leader);
            responded_at.filter(|_| is_known)
        };
        check_not_early(
            &path,
            lease,
            ledger,
            entry,
            responded_at,
            resolution,
            window,
        )?;
    }
    Ok(())
}

fn deadlines_outlive_restarts(checks: &mut Checks, apply: &Apply<'_>) -> Verdict {
    if apply.origin == Origin::Disk
        && let Ok(tree) = apply.replica.store().get(&Path::root(), true)
        && let Ok(found) = checks.model.get(apply.index, &Path::root(), true)
    {
        check_deadlines_kept(apply.node_index, &tree, &found)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_core::raft::Payload;
    use quorate_core::store::Lease as StoreLease;
    use quorate_core::{LeaseId, Term};

    use super::*;
    use crate::check::testing::{change_id, command_payload, id_of, log_id, node_state, set};

    fn committed(index: u64, stamp: u64, stamped: u64, at: u64) -> Committed {
        Committed {
            id: log_id(1, index),
            chain: 0,
            stamp: ClusterTime(stamp),
            payload: Payload::Empty,
            stamped: Time(stamped),
            committed_in: Term(1),
            committed: Time(at),
        }
    }

    fn lease(granted: u64) -> Lease {
        Lease {
            granted: Duration::from_nanos(granted),
            deadline: ClusterTime(granted),
            by: Index(1),
        }
    }

    /// Checks the expiry of a TTL of 50 that the first entry granted. Times are in nanoseconds.
    fn check_expiry(
        ledger: &Ledger,
        expiry: &Committed,
        responded_at: Option<u64>,
        resolution: u64,
        window: u64,
    ) -> Verdict {
        let (path, responded_at) = (Path::root().child(b"a"), responded_at.map(Time));
        let [resolution, window] = [resolution, window].map(Duration::from_nanos);
        check_not_early(
            &path,
            lease(50),
            ledger,
            expiry,
            |_| responded_at,
            resolution,
            window,
        )
    }

    fn model_with_ttl(ttl: u64) -> Model {
        let mut model = Model::new();
        let operation = set("/a", Some(Duration::from_nanos(ttl)));
        model.apply(ClusterTime::ZERO, &command_payload(operation));
        model
    }

    #[test]
    fn t1_a_key_does_not_expire_early() {
        let mut ledger = Ledger::default();
        ledger.push(committed(1, 0, 100, 120));
        let at = |time, resolution| {
            check_expiry(&ledger, &committed(2, 0, 0, time), None, resolution, 0)
        };
        assert_eq!(at(150, 0), Ok(()));
        assert_eq!(at(149, 1), Ok(()), "within the clock resolution");
        assert_eq!(id_of(&at(149, 0)), "T1");
    }

    #[test]
    fn t1_a_ttl_counts_from_the_leader_that_committed_it() {
        let entry_in_term = |index, term, stamp, time| {
            let mut entry = committed(index, stamp, time, time + 20);
            entry.id.term = Term(term);
            entry
        };
        let at = |time: u64, window: u64| {
            let mut ledger = Ledger::default();
            let mut grant = entry_in_term(1, 1, 10, 100);
            grant.committed_in = Term(2);
            ledger.push(grant);
            ledger.push(entry_in_term(2, 1, 15, 105));
            ledger.push(entry_in_term(3, 2, 70, 160));
            let expiry = entry_in_term(4, 2, 0, time - 20);
            check_expiry(&ledger, &expiry, None, 0, window)
        };
        assert_eq!(at(210, 5), Ok(()));
        assert_eq!(id_of(&at(209, 5)), "T1");
        assert_eq!(at(152, 4), Ok(()), "long before the end of the log");
        assert_eq!(id_of(&at(151, 4)), "T1", "the response delay counts");
    }

    #[test]
    fn t1_a_ttl_allows_for_a_response_from_a_follower() {
        let mut ledger = Ledger::default();
        // Stamped at 100, committed at 120.
        ledger.push(committed(1, 0, 100, 120));
        let at = |time, responded_at| {
            check_expiry(
                &ledger,
                &committed(2, 0, 0, time),
                Some(responded_at),
                1,
                100,
            )
        };
        assert_eq!(at(180, 130), Ok(()));
        assert_eq!(id_of(&at(176, 130)), "T1");
        assert_eq!(at(190, 400), Ok(()), "at most twice the commit time counts");
        assert_eq!(id_of(&at(186, 400)), "T1");
        assert_eq!(at(170, 110), Ok(()));
        assert_eq!(id_of(&at(167, 110)), "T1");
    }

    #[test]
    fn follower_responses_count_unless_the_leader_responded() {
        let mut responses = ResponseTimes::default();
        responses.on_response(Time(5), 1, Index(1));
        responses.on_response(Time(7), 2, Index(1));
        responses.on_response(Time(6), 0, Index(2));
        responses.on_response(Time(9), 1, Index(2));
        assert_eq!(responses.last_at_follower(Index(1), 0), Some(Time(7)));
        let result = responses.last_at_follower(Index(2), 0);
        assert_eq!(result, None, "the leader responded");
        assert_eq!(responses.last_at_follower(Index(3), 0), None);
    }

    #[test]
    fn t2_t4_overdue_keys_are_reported() {
        let healthy = HealthyPeriod {
            since: Time(1_000),
            clock: ClusterTime(100),
            slack: Duration::from_nanos(10),
        };
        let model = model_with_ttl(200);
        let overdue = |now| id_of(&check_not_overdue(&model, Time(now), healthy));
        assert_eq!([1_110, 1_112].map(overdue), ["holds", "T2"]);
        let mut ledger = Ledger::default();
        ledger.push(committed(1, 0, 0, 0));
        let churned = |now| check_expiry_under_churn(&model, &ledger, Time(now), Duration::ZERO);
        assert_eq!(churned(600), Ok(()));
        assert_eq!(id_of(&churned(601)), "T4");
    }

    #[test]
    fn t3_the_ledger_does_not_depend_on_the_wall_clock() {
        let result = check_wall_clock_independent((Index(3), 7), (Index(3), 7));
        assert_eq!(result, Ok(()));
        let result = check_wall_clock_independent((Index(3), 7), (Index(3), 8));
        assert_eq!(id_of(&result), "T3");
    }

    #[test]
    fn t9_cluster_time_is_monotonic_and_no_faster_than_true_time() {
        let first = committed(1, 50, 100, 0);
        let resolution = Duration::from_nanos(2);
        let none = Outages::new(1);
        let after = |stamp| {
            check_timestamps(
                Some(&first),
                &committed(2, stamp, 110, 0),
                resolution,
                &none,
            )
        };
        assert_eq!(after(62), Ok(()));
        assert_eq!(id_of(&after(49)), "T9");
        assert_eq!(id_of(&after(63)), "T9");
        let ahead = check_timestamps(None, &committed(1, 61, 60, 0), Duration::ZERO, &none);
        assert_eq!(id_of(&ahead), "T9");
    }

    #[test]
    fn t5_cluster_time_stops_while_all_members_are_down() {
        let mut outages = Outages::new(2);
        outages.on_start(Time(10), 0);
        outages.on_start(Time(20), 1);
        outages.on_stop(Time(100), 0);
        outages.on_stop(Time(105), 1);
        outages.on_start(Time(150), 1);
        let nanos_within = |from, to| outages.duration_within(Time(from), Time(to)).as_nanos();
        assert_eq!(nanos_within(0, 160), 10 + 45);
        assert_eq!(nanos_within(110, 150), 40);
        assert_eq!(nanos_within(20, 105), 0);
        let first = committed(1, 50, 95, 0);
        let after = |stamp| {
            let entry = committed(2, stamp, 160, 0);
            check_timestamps(Some(&first), &entry, Duration::ZERO, &outages)
        };
        assert_eq!(after(50 + 10 + 10), Ok(()));
        assert_eq!(id_of(&after(50 + 10 + 11)), "T5");
    }

    #[test]
    fn t5_a_restart_keeps_deadlines() {
        let found = |ttl| {
            model_with_ttl(ttl)
                .get(Index(1), &Path::root(), true)
                .expect("the root exists")
        };
        let tree = |deadline| {
            let lease = StoreLease {
                id: LeaseId::PRIVATE,
                granted: Duration::from_nanos(50),
                deadline: ClusterTime(deadline),
            };
            let mut leased = node_state(None, 0);
            (leased.modified, leased.lease) = (change_id(1), Some(lease));
            Tree {
                path: Path::root(),
                node: node_state(None, 0),
                children: vec![Tree {
                    path: Path::root().child(b"a"),
                    node: leased,
                    children: Vec::new(),
                }],
            }
        };
        assert_eq!(check_deadlines_kept(0, &tree(50), &found(50)), Ok(()));
        assert_eq!(id_of(&check_deadlines_kept(0, &tree(49), &found(50))), "T5");
        assert_eq!(id_of(&check_deadlines_kept(0, &tree(51), &found(50))), "T5");
    }

    #[test]
    fn t5_an_idle_leader_records_cluster_time() {
        let last = committed(1, 0, 100, 120);
        let at = |now| check_time_recorded(&[0], &last, Time(now), Duration::from_nanos(50));
        assert_eq!(at(150), Ok(()));
        assert_eq!(id_of(&at(151)), "T5");
    }
}
