//! T1 to T5, T9, T11: keys expire neither early nor too late. B6: expiries are batched.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use quorate_core::raft::Payload;
use quorate_core::store::{Action, Path, Tree};
use quorate_core::{ClusterTime, Index, Instant, LogId};

use super::cluster_time::tick;
use super::rule::{Apply, Commit, Rules, Step};
use super::state::Origin;
use super::{Checks, Verdict, ensure};
use crate::check::ledger::{Committed, Ledger};
use crate::check::model::{Found, Lease, Model};
use crate::env::clock::{RATE_ERROR_PPM, Time};

#[doc(hidden)]
pub use crate::compat::reported::Reported;

pub(super) const RULES: Rules = Rules {
    step: &[snapshots_set_the_clock],
    commit: &[
        stamps_follow_true_time,
        only_the_young_are_renewed,
        expiries_share_entries,
        nothing_expires_early,
    ],
    apply: &[deadlines_outlive_restarts, record_leader_progress],
    ..Rules::NONE
};

/// Checks the timestamps of two consecutive ledger entries. `grain` is the coarsest clock
/// resolution (C6), and so the tolerance. No member ran during `outages`.
///
/// # Errors
/// Fails with T9 if cluster time decreased or ran faster than true time, and with T5 if it advanced
/// during an outage, which would shorten the remaining TTLs.
pub fn stamps(
    before: Option<&Committed>,
    entry: &Committed,
    grain: Duration,
    outages: &Outages,
) -> Verdict {
    let (stamp, stamped) = before.map_or((ClusterTime::ZERO, Time(0)), |b| (b.stamp, b.stamped));
    ensure(entry.stamp >= stamp, "T9", &[], || {
        format!("{} is stamped {}, after {stamp}", entry.id, entry.stamp)
    })?;
    let (shown, passed) = (entry.stamp.since(stamp), entry.stamped.since(stamped));
    ensure(shown <= passed + grain, "T9", &[], || {
        format!(
            "cluster time advanced by {shown:?} before {}, true time by {passed:?}",
            entry.id
        )
    })?;
    let outage = outages.within(stamped, entry.stamped);
    ensure(shown + outage <= passed + grain, "T5", &[], || {
        format!(
            "cluster time advanced by {shown:?} before {}, true time by {passed:?} including an \
             outage of {outage:?}",
            entry.id
        )
    })
}

/// Checks that after a snapshot replaced its log, `node_index` resumes cluster time (`clock`) from
/// the timestamp of its new `last` entry.
///
/// # Errors
/// Fails with T9 otherwise: as leader it would stamp entries based on the discarded log.
pub fn anchored(node_index: usize, clock: ClusterTime, last: Option<ClusterTime>) -> Verdict {
    ensure(
        last.is_none_or(|last| last == clock),
        "T9",
        &[node_index],
        || format!("n{node_index} resumes cluster time at {clock}, but its log ends at {last:?}"),
    )
}

/// Checks the timestamps of two consecutive entries of one leader while no clock was suspended.
/// `grain` is the coarsest clock resolution.
///
/// # Errors
/// Fails with T2 if cluster time advanced too little, which would delay expiry.
pub fn runs(before: &Committed, entry: &Committed, grain: Duration) -> Verdict {
    let (shown, passed) = (
        entry.stamp.since(before.stamp),
        entry.stamped.since(before.stamped),
    );
    // Both timestamps were rounded down, and the drift bound can be computed in several ways.
    let rounding = Duration::from_nanos(2) + passed / 100_000;
    ensure(
        shown + grain + rounding >= least_shown(passed),
        "T2",
        &[],
        || {
            format!(
                "cluster time advanced by {shown:?} before {}, true time by {passed:?}",
                entry.id
            )
        },
    )
}

/// The periods in which no member was running.
#[derive(Clone, Debug)]
pub struct Outages {
    /// Whether each member is running.
    up: Vec<bool>,
    over: Vec<(Time, Time)>,
    since: Time,
}

impl Outages {
    /// Creates a record in which none of the `node_count` members has started.
    #[must_use]
    pub fn new(node_count: usize) -> Self {
        Self {
            up: vec![false; node_count],
            over: Vec::new(),
            since: Time(0),
        }
    }

    /// `node_index` runs from `now` on.
    pub fn starts(&mut self, now: Time, node_index: usize) {
        if !self.up.contains(&true) {
            self.over.push((self.since, now));
        }
        self.up[node_index] = true;
    }

    /// `node_index` no longer runs.
    pub fn stops(&mut self, now: Time, node_index: usize) {
        let was_up = std::mem::replace(&mut self.up[node_index], false);
        if was_up && !self.up.contains(&true) {
            self.since = now;
        }
    }

    /// The total outage time between `from` and `to`. A member must be running at `to`.
    #[must_use]
    pub fn within(&self, from: Time, to: Time) -> Duration {
        let recent = self.over.iter().rev().take_while(|(_, end)| *end > from);
        recent
            .map(|&(begin, end)| end.min(to).since(begin.max(from)))
            .sum()
    }
}

/// Compares the deadlines in a `tree` that `node_index` just loaded from disk with the model's.
///
/// # Errors
/// Fails with T5 if a restart changed a deadline.
pub fn kept(node_index: usize, tree: &Tree, found: &Found) -> Verdict {
    let (node, expected) = (&tree.node, &found.node);
    let is_same = tree.path == found.path && node.modified.index().0 == expected.modified;
    let deadline = node.lease.map(|lease| lease.deadline);
    let due = expected.lease.map(|lease| lease.deadline);
    ensure(!is_same || deadline == due, "T5", &[node_index], || {
        let path = &tree.path;
        format!("after n{node_index} restarts, {path} expires at {deadline:?} instead of {due:?}")
    })?;
    let children = tree.children.iter().zip(&found.children);
    children
        .into_iter()
        .try_for_each(|(t, f)| kept(node_index, t, f))
}

/// Checks the renewal done by a new leader's first entry, which follows an entry stamped `last`.
/// Only TTLs granted within `window` before `last` may restart, because the previous leader may not
/// have committed those.
///
/// # Errors
/// Fails with T5 if an older TTL was restarted.
pub fn renewed(
    last: ClusterTime,
    before: &BTreeMap<Path, Lease>,
    after: &BTreeMap<Path, Lease>,
    window: Duration,
) -> Verdict {
    for (path, lease) in before {
        let granted_at = lease.deadline - lease.granted;
        let is_old = granted_at + window < last;
        let is_kept = after.get(path).map(|now| now.deadline) == Some(lease.deadline);
        ensure(!is_old || is_kept, "T5", &[], || {
            let now = after.get(path);
            format!("{path} had {lease:?} at {last} and was wrongly renewed to {now:?}")
        })?;
    }
    Ok(())
}

/// Checks that the entry `expiry` did not end `lease` early. Each leader in between may have
/// mismeasured by one `grain`. If a later leader committed the grant, and it was stamped within
/// `window` of the log's end, the TTL counts from that leader's first entry, since no client can
/// have seen it earlier.
///
/// The client counts from the response, which comes after the timestamp. The leader that commits
/// the grant knows this delay and postpones expiry by it, up to `window`. A later leader postpones
/// by up to half of `window`. If another member responded (`responded_at`), the leader cannot know
/// the extra delay and allows for up to twice its own commit time.
///
/// # Errors
/// Fails with T1 if the key expired early in true time.
pub fn expired(
    path: &Path,
    lease: Lease,
    ledger: &Ledger,
    expiry: &Committed,
    responded_at: impl Fn(&Committed) -> Option<Time>,
    grain: Duration,
    window: Duration,
) -> Verdict {
    let granting = ledger.get(lease.by).expect("granted by a committed entry");
    let committing = committing(granting, ledger, window);
    // A TTL shorter than a failover can expire first, so that its expiry precedes the next leader's
    // first entry.
    let begun = if committing.id.index < expiry.id.index {
        committing
    } else {
        granting
    };
    let lived = expiry.committed.since(begun.stamped);
    let is_same = begun.id.term == expiry.id.term;
    let committed = granting.committed.since(begun.stamped);
    let responded_at =
        responded_at(begun).map_or(committed, |responded_at| responded_at.since(begun.stamped));
    let late = if is_same {
        least_shown(responded_at.clamp(committed, 2 * committed).min(window))
    } else {
        committed.min(window / 2)
    };
    let leaders = expiry.id.term.0 - granting.id.term.0 + 1;
    // Doubling the commit time also doubles its measurement error.
    let measured = leaders + u64::from(late > committed);
    let error = grain * u32::try_from(measured).unwrap_or(u32::MAX);
    ensure(lived + error >= lease.granted + late, "T1", &[], || {
        format!(
            "{path} got TTL {:?} from {}, acknowledged {late:?} later, but {} expired it after \
             {lived:?}",
            lease.granted, granting.id, expiry.id
        )
    })
}

/// The entry that committed `granting`: itself, or the first one of a later leader.
fn committing<'a>(granting: &'a Committed, ledger: &'a Ledger, window: Duration) -> &'a Committed {
    if granting.committed_in == granting.id.term {
        return granting;
    }
    let mut index = granting.id.index;
    let mut last = granting;
    while let Some(entry) = ledger.get(index.next()) {
        if entry.id.term == granting.committed_in {
            let is_recent = granting.stamp + window >= last.stamp;
            return if is_recent { entry } else { granting };
        }
        (index, last) = (entry.id.index, entry);
    }
    granting
}

/// Which members responded to each committed write, and when.
#[derive(Clone, Debug, Default)]
pub struct Answers(BTreeMap<Index, Vec<(usize, Time)>>);

impl Answers {
    /// Records that `node_index` responded to the write at `index`.
    pub fn answers(&mut self, now: Time, node_index: usize, index: Index) {
        self.0.entry(index).or_default().push((node_index, now));
    }

    /// When a member other than `leader` last responded to the write at `index`. Returns `None` if
    /// the leader responded itself.
    #[must_use]
    pub fn elsewhere(&self, index: Index, leader: usize) -> Option<Time> {
        let answers = self.0.get(&index)?;
        let is_own = answers.iter().any(|&(node_index, _)| node_index == leader);
        answers.iter().map(|&(_, at)| at).max().filter(|_| !is_own)
    }
}

/// The start of a period in which a majority has been healthy.
#[derive(Clone, Copy, Debug)]
pub struct Working {
    /// The true time at the start.
    pub since: Time,
    /// The cluster time at the start.
    pub clock: ClusterTime,
    /// The allowed expiry delay (T2): two heartbeats, two election timeouts and one commit.
    pub slack: Duration,
}

/// Checks that expiries due within `interval` share an entry. `last` holds the previous expiry
/// entry's ID and timestamp, and whether it reached its limit and so may have left due keys.
///
/// # Errors
/// Fails with B6 if one leader appends expiry entries too close together.
pub fn together(
    last: (LogId, ClusterTime, bool),
    (id, stamp): (LogId, ClusterTime),
    interval: Duration,
) -> Verdict {
    let (before, at, left) = last;
    let is_early = !left && before.term == id.term && stamp.since(at) < interval;
    ensure(!is_early, "B6", &[], || {
        format!("expiry entry {id} at {stamp} follows {before} at {at} too closely")
    })
}

/// Checks the keys and leases that still exist at `now`, while a majority has been healthy.
///
/// # Errors
/// Fails with T2 if one is overdue.
pub fn overdue(model: &Model, now: Time, working: Working) -> Verdict {
    for (path, lease) in model.timers() {
        let left = lease.deadline.since(working.clock);
        let due = working.since + slowest(left) + working.slack;
        ensure(now <= due, "T2", &[], || {
            format!(
                "{path} with deadline {} still exists at {now}; it had to expire by {due}",
                lease.deadline
            )
        })?;
    }
    Ok(())
}

/// Checks the keys and leases that still exist at `now`, while leaders were killed every 2 E.
///
/// # Errors
/// Fails with T4 if one has lived longer than three times its TTL or `least`, whichever is longer.
pub fn churned(model: &Model, ledger: &Ledger, now: Time, least: Duration) -> Verdict {
    for (path, lease) in model.timers() {
        let granting = ledger.get(lease.by).expect("granted by a committed entry");
        let lived = now.since(granting.stamped);
        ensure(
            lived <= lease.granted.max(least).saturating_mul(3),
            "T4",
            &[],
            || {
                format!(
                    "{path} with TTL {:?} still exists after {lived:?}",
                    lease.granted
                )
            },
        )?;
    }
    Ok(())
}

/// Whether the key or lease at `path` still exists.
pub(crate) fn is_alive(model: &Model, path: &Path) -> bool {
    model.timers().any(|(it, _)| it == *path)
}

/// The holder of `path` has never stopped trying to renew it.
///
/// # Errors
/// T11: it has expired.
pub(crate) fn survives(model: &Model, path: &Path, outage: impl Debug) -> Verdict {
    ensure(is_alive(model, path), "T11", &[], || {
        format!("{path} expired although its holder kept retrying through the outage {outage:?}")
    })
}

/// The holder of `path` died `dead` ago, and the leader has kept changing since.
///
/// # Errors
/// T4: it still exists after `limit`.
pub(crate) fn abandoned(model: &Model, path: &Path, dead: Duration, limit: Duration) -> Verdict {
    ensure(dead <= limit || !is_alive(model, path), "T4", &[], || {
        format!("{path} still exists {dead:?} after its holder died")
    })
}

/// Checks that the healthy majority, `core`, records cluster time while TTLs exist. After a
/// restart, time resumes from the ledger's `last` entry.
///
/// # Errors
/// Fails with T5 if that entry is older than `most`: a restart would lose the time since.
pub fn keeps_time(core: &[usize], last: &Committed, now: Time, most: Duration) -> Verdict {
    let since = now.since(last.stamped);
    ensure(since <= most, "T5", core, || {
        format!(
            "no entry recorded cluster time for {since:?} after {}",
            last.id
        )
    })
}

/// Compares the last index and hash of the ledger in runs with and without wall clock jumps.
///
/// # Errors
/// Fails with T3 if they differ.
pub fn immune(with_jumps: (Index, u128), without: (Index, u128)) -> Verdict {
    ensure(with_jumps == without, "T3", &[], || {
        format!("the ledger is {with_jumps:x?} with wall clock jumps and {without:x?} without")
    })
}

const SLOWEST_PPM: u128 = 1_000_000 - RATE_ERROR_PPM as u128;
const FASTEST_PPM: u128 = 1_000_000 + RATE_ERROR_PPM as u128;

/// The longest true time in which `span` of cluster time passes under one leader: its clock may be
/// slow by ρ, and cluster time allows for one that is fast by ρ.
fn slowest(span: Duration) -> Duration {
    scale(span, FASTEST_PPM, SLOWEST_PPM)
}

/// The least cluster time that passes under one leader in `span` of true time.
fn least_shown(span: Duration) -> Duration {
    scale(span, SLOWEST_PPM, FASTEST_PPM)
}

fn scale(span: Duration, times: u128, by: u128) -> Duration {
    let nanos = span.as_nanos() * times / by;
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}

/// All TTLs and leases, by path.
pub(super) fn leases(model: &Model) -> BTreeMap<Path, Lease> {
    model.timers().collect()
}

fn snapshots_set_the_clock(checks: &mut Checks, step: &Step<'_>) -> Verdict {
    if !step.installs {
        return Ok(());
    }
    let raft = step.replica.raft();
    let start = checks.ledger.get(raft.log_start().index);
    let last = raft.entry(raft.last().index).map(|entry| entry.stamp);
    let clock = raft.cluster_time(Instant::default());
    anchored(
        step.node_index,
        clock,
        last.or(start.map(|entry| entry.stamp)),
    )
}

fn stamps_follow_true_time(checks: &mut Checks, commit: &Commit) -> Verdict {
    if checks.drifts {
        return Ok(());
    }
    let (before, entry) = (commit.before(&checks.ledger), commit.entry(&checks.ledger));
    stamps(before, entry, checks.grain, &checks.outages)?;
    if let Some(before) = before
        && before.id.term == entry.id.term
        && checks.suspended <= before.stamped
        && !may_span_outage(checks, before, entry)
    {
        runs(before, entry, checks.grain)?;
    }
    Ok(())
}

/// Whether the leader went without applying an entry for so long that cluster time may have
/// stopped between two of its stamps.
fn may_span_outage(checks: &Checks, before: &Committed, entry: &Committed) -> bool {
    let mut progress = checks.leader_progress.iter().rev();
    let last = progress.find(|&&(at, term, _)| at < before.stamped && term == before.id.term);
    let tick = tick(&checks.config);
    last.is_none_or(|&(.., stamp)| entry.stamp.since(stamp) >= tick.saturating_add(tick / 4))
}

fn record_leader_progress(checks: &mut Checks, apply: &Apply<'_>) -> Verdict {
    let raft = apply.replica.raft();
    if checks.counts && raft.is_leader() {
        let (term, stamp) = (raft.hard_state().term, apply.replica.store().clock());
        checks.leader_progress.push((apply.now, term, stamp));
    }
    Ok(())
}

fn only_the_young_are_renewed(checks: &mut Checks, commit: &Commit) -> Verdict {
    let (Some(before), Some(last)) = (&commit.renewed, commit.before(&checks.ledger)) else {
        return Ok(());
    };
    // Looser than core, so that a harmless change raises no alarm.
    renewed(
        last.stamp,
        before,
        &leases(&checks.model),
        2 * checks.window,
    )
}

fn expiries_share_entries(checks: &mut Checks, commit: &Commit) -> Verdict {
    let entry = commit.entry(&checks.ledger);
    if let Payload::Expire { limit, .. } = entry.payload
        && !checks.drifts
    {
        // Looser than core, so that a harmless change raises no alarm.
        let interval = (checks.config.expiry_interval / 4).saturating_sub(checks.grain);
        // In true time, because cluster time stops while commits are slow.
        let appended = ClusterTime(entry.stamped.0);
        // Entries that are appended at once share a write.
        let (previous, at, _) = checks.expired;
        if (previous.index.next(), at) != (entry.id.index, appended) {
            together(checks.expired, (entry.id, appended), interval)?;
        }
        let gone = checks.model.expired;
        checks.expired = (entry.id, appended, gone >= limit as usize);
    }
    Ok(())
}

/// The TTLs and leases that a new entry has expired.
pub(super) fn expired_by(checks: &Checks, commit: &Commit) -> Vec<(Path, Lease)> {
    if !matches!(commit.entry(&checks.ledger).payload, Payload::Expire { .. }) {
        return Vec::new();
    }
    let changes = checks.model.changes()[commit.changes..]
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
    let (ledger, grain, window) = (&checks.ledger, checks.grain, checks.window);
    let entry = commit.entry(ledger);
    if checks.drifts {
        return Ok(());
    }
    for (path, lease) in expired_by(checks, commit) {
        let responded_at = |begun: &Committed| {
            let leader = checks.election.leader(begun.id.term)?;
            // C5: a leader whose clock stood still took longer than it knows.
            let is_known = checks.suspended <= begun.stamped;
            let responded_at = checks.answers.elsewhere(lease.by, leader);
            responded_at.filter(|_| is_known)
        };
        expired(&path, lease, ledger, entry, responded_at, grain, window)?;
    }
    Ok(())
}

fn deadlines_outlive_restarts(checks: &mut Checks, apply: &Apply<'_>) -> Verdict {
    if apply.origin == Origin::Disk
        && let Ok(tree) = apply.replica.store().get(&Path::root(), true)
        && let Ok(found) = checks.model.get(apply.index, &Path::root(), true)
    {
        kept(apply.node_index, &tree, &found)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_core::raft::Payload;
    use quorate_core::store::{Command, Content, Lease as Shown, NodeState, Operation, Put, When};
    use quorate_core::{ChangeId, LeaseId, LogId, Term, V2Index};

    use super::super::id_of;
    use super::*;

    fn committed(index: u64, stamp: u64, stamped: u64, at: u64) -> Committed {
        let id = LogId {
            term: Term(1),
            index: Index(index),
        };
        Committed {
            id,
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

    fn leased(ttl: u64) -> Model {
        let mut model = Model::new();
        let operation = Operation::Put(Put {
            path: Path::root().child(b"a"),
            content: Content::Value("v".into()),
            when: When::Always,
            ttl: Some(Duration::from_nanos(ttl)),
        });
        let command = Command {
            client: None,
            admitted: None,
            operation,
        };
        model.apply(ClusterTime::ZERO, &Payload::Command(command.into()));
        model
    }

    #[test]
    fn b6_an_entry_for_each_node_that_is_due() {
        let id = |term, index| LogId {
            term: Term(term),
            index: Index(index),
        };
        let last = (id(3, 7), ClusterTime(1_000), false);
        let then = |term, stamp| together(last, (id(term, 9), ClusterTime(stamp)), NANOS);
        const NANOS: Duration = Duration::from_nanos(100);
        assert_eq!(then(3, 1_100), Ok(()));
        assert_eq!(id_of(&then(3, 1_099)), "B6");
        assert_eq!(then(4, 1_001), Ok(()), "another leader");
        let full = (id(3, 7), ClusterTime(1_000), true);
        let next = (id(3, 8), ClusterTime(1_001));
        assert_eq!(together(full, next, NANOS), Ok(()), "there was more");
    }

    #[test]
    fn t9_a_clock_that_continues_from_a_truncated_log() {
        let at = |clock| id_of(&anchored(0, ClusterTime(clock), Some(ClusterTime(7))));
        assert_eq!([6, 7, 8].map(at), ["T9", "holds", "T9"]);
        assert_eq!(anchored(0, ClusterTime(6), None), Ok(()));
    }

    #[test]
    fn t1_expired_early() {
        let mut ledger = Ledger::default();
        ledger.push(committed(1, 0, 100, 120));
        let path = Path::root().child(b"a");
        let at = |time, grain| {
            let expiry = committed(2, 0, 0, time);
            let (grain, window) = (Duration::from_nanos(grain), Duration::ZERO);
            expired(&path, lease(50), &ledger, &expiry, |_| None, grain, window)
        };
        assert_eq!(at(150, 0), Ok(()));
        assert_eq!(
            at(149, 1),
            Ok(()),
            "no clock measures what is finer than its steps"
        );
        assert_eq!(id_of(&at(149, 0)), "T1");
    }

    #[test]
    fn t1_early_after_a_response_from_the_next_leader() {
        let of_term = |index, term, stamp, time| {
            let mut entry = committed(index, stamp, time, time + 20);
            entry.id.term = Term(term);
            entry
        };
        let path = Path::root().child(b"a");
        let at = |time: u64, window: u64| {
            let mut ledger = Ledger::default();
            let mut granting = of_term(1, 1, 10, 100);
            granting.committed_in = Term(2);
            ledger.push(granting);
            ledger.push(of_term(2, 1, 15, 105));
            ledger.push(of_term(3, 2, 70, 160));
            let expiry = of_term(4, 2, 0, time - 20);
            let window = Duration::from_nanos(window);
            let grain = Duration::ZERO;
            expired(&path, lease(50), &ledger, &expiry, |_| None, grain, window)
        };
        assert_eq!(at(210, 5), Ok(()));
        assert_eq!(id_of(&at(209, 5)), "T1");
        assert_eq!(at(152, 4), Ok(()), "long before the end of the log");
        assert_eq!(id_of(&at(151, 4)), "T1", "it was answered later than that");
    }

    #[test]
    fn t1_early_after_a_response_from_another_member() {
        let path = Path::root().child(b"a");
        // Stamped at 100, committed at 120.
        let at = |time, responded_at: u64| {
            let mut ledger = Ledger::default();
            ledger.push(committed(1, 0, 100, 120));
            let expiry = committed(2, 0, 0, time);
            let (grain, window) = (Duration::from_nanos(1), Duration::from_nanos(100));
            let responded_at = |_: &Committed| Some(Time(responded_at));
            expired(
                &path,
                lease(50),
                &ledger,
                &expiry,
                responded_at,
                grain,
                window,
            )
        };
        assert_eq!(at(180, 130), Ok(()));
        assert_eq!(id_of(&at(176, 130)), "T1");
        assert_eq!(at(190, 400), Ok(()), "nobody knows of so slow a way");
        assert_eq!(id_of(&at(186, 400)), "T1");
        assert_eq!(at(170, 110), Ok(()));
        assert_eq!(id_of(&at(167, 110)), "T1");
    }

    #[test]
    fn answers_of_others_than_the_leader() {
        let mut answers = Answers::default();
        answers.answers(Time(5), 1, Index(1));
        answers.answers(Time(7), 2, Index(1));
        answers.answers(Time(6), 0, Index(2));
        answers.answers(Time(9), 1, Index(2));
        assert_eq!(answers.elsewhere(Index(1), 0), Some(Time(7)));
        assert_eq!(answers.elsewhere(Index(2), 0), None, "its own client asked");
        assert_eq!(answers.elsewhere(Index(3), 0), None);
    }

    #[test]
    fn t2_t4_still_there() {
        let working = Working {
            since: Time(1_000),
            clock: ClusterTime(100),
            slack: Duration::from_nanos(10),
        };
        assert_eq!(overdue(&leased(200), Time(1_110), working), Ok(()));
        assert_eq!(id_of(&overdue(&leased(200), Time(1_112), working)), "T2");
        let mut ledger = Ledger::default();
        ledger.push(committed(1, 0, 0, 0));
        assert_eq!(
            churned(&leased(200), &ledger, Time(600), Duration::ZERO),
            Ok(())
        );
        assert_eq!(
            id_of(&churned(&leased(200), &ledger, Time(601), Duration::ZERO)),
            "T4"
        );
    }

    #[test]
    fn t3_a_ledger_that_depends_on_the_wall_clock() {
        assert_eq!(immune((Index(3), 7), (Index(3), 7)), Ok(()));
        assert_eq!(id_of(&immune((Index(3), 7), (Index(3), 8))), "T3");
    }

    #[test]
    fn t9_cluster_time_back_or_ahead() {
        let first = committed(1, 50, 100, 0);
        let grain = Duration::from_nanos(2);
        let none = Outages::new(1);
        let after = |stamp| stamps(Some(&first), &committed(2, stamp, 110, 0), grain, &none);
        assert_eq!(after(62), Ok(()));
        assert_eq!(id_of(&after(49)), "T9");
        assert_eq!(id_of(&after(63)), "T9");
        let ahead = stamps(None, &committed(1, 61, 60, 0), Duration::ZERO, &none);
        assert_eq!(id_of(&ahead), "T9");
    }

    #[test]
    fn t2_cluster_time_that_stands_still() {
        let first = committed(1, 50, 100, 0);
        let after = |stamp| {
            runs(
                &first,
                &committed(2, stamp, 1_100, 0),
                Duration::from_nanos(3),
            )
        };
        assert_eq!(after(1_043), Ok(()));
        assert_eq!(id_of(&after(1_042)), "T2");
    }

    #[test]
    fn t5_cluster_time_advances_while_all_members_are_down() {
        let mut outages = Outages::new(2);
        outages.starts(Time(10), 0);
        outages.starts(Time(20), 1);
        outages.stops(Time(100), 0);
        outages.stops(Time(105), 1);
        outages.starts(Time(150), 1);
        assert_eq!(
            outages.within(Time(0), Time(160)),
            Duration::from_nanos(10 + 45)
        );
        assert_eq!(
            outages.within(Time(110), Time(150)),
            Duration::from_nanos(40)
        );
        assert_eq!(outages.within(Time(20), Time(105)), Duration::ZERO);
        let first = committed(1, 50, 95, 0);
        let after = |stamp| {
            let entry = committed(2, stamp, 160, 0);
            stamps(Some(&first), &entry, Duration::ZERO, &outages)
        };
        assert_eq!(after(50 + 10 + 10), Ok(()));
        assert_eq!(id_of(&after(50 + 10 + 11)), "T5");
    }

    #[test]
    fn t5_a_restart_that_resets_or_cuts_a_deadline() {
        let found = |ttl| leased(ttl).get(Index(1), &Path::root(), true).expect("it");
        let tree = |deadline| {
            let lease = Shown {
                id: LeaseId::PRIVATE,
                granted: Duration::from_nanos(50),
                deadline: ClusterTime(deadline),
            };
            let node = |index, lease| NodeState {
                value: None,
                created: ChangeId::ZERO,
                modified: ChangeId {
                    revision: V2Index(index),
                    sub: 0,
                },
                lease,
            };
            Tree {
                path: Path::root(),
                node: node(0, None),
                children: vec![Tree {
                    path: Path::root().child(b"a"),
                    node: node(1, Some(lease)),
                    children: Vec::new(),
                }],
            }
        };
        assert_eq!(kept(0, &tree(50), &found(50)), Ok(()));
        assert_eq!(id_of(&kept(0, &tree(49), &found(50))), "T5");
        assert_eq!(id_of(&kept(0, &tree(51), &found(50))), "T5");
    }

    #[test]
    fn t5_ttls_that_a_new_leader_may_restart() {
        let path = Path::root().child(b"a");
        let leases = |deadline| {
            let deadline = ClusterTime(deadline);
            BTreeMap::from([(
                path.clone(),
                Lease {
                    deadline,
                    ..lease(50)
                },
            )])
        };
        // Granted at 100.
        let before = leases(150);
        let window = Duration::from_nanos(20);
        let anew = |last, after| renewed(ClusterTime(last), &before, &leases(after), window);
        assert_eq!(anew(120, 190), Ok(()));
        assert_eq!(anew(500, 150), Ok(()), "it was left alone");
        assert_eq!(id_of(&anew(121, 190)), "T5");
    }

    #[test]
    fn t5_time_that_no_entry_records() {
        let last = committed(1, 0, 100, 120);
        let at = |now| keeps_time(&[0], &last, Time(now), Duration::from_nanos(50));
        assert_eq!(at(150), Ok(()));
        assert_eq!(id_of(&at(151)), "T5");
    }
}
