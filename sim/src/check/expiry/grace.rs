//! Checks the grace period: after an outage, no TTL expires until clients have had the time that
//! `docs/guarantees.md` promises (T11), and expiry is not delayed beyond that (T2).
//!
//! A member knows only the part of an outage since it started or last applied an entry. The
//! *required* periods assume the shortest outage that it can have measured, and give the earliest
//! valid expiry. The *allowed* ones assume the longest, and give the latest.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_core::raft::Payload;
use quorate_core::store::Path;
use quorate_core::{ClusterTime, Config, Index, Instant, LogId, Term};

use crate::check::expiry::cluster_time::outage_threshold;
use crate::check::expiry::ttl;
use crate::check::hooks::rule::{Commit, Idle, Rules, Step};
use crate::check::ledger::Committed;
use crate::check::model::Lease;
use crate::check::{Checks, Verdict, ensure};
use crate::env::clock::Time;
use crate::marks::Mark;

pub(in crate::check) const RULES: Rules = Rules {
    step: &[track_member, nothing_expires_during_an_outage],
    commit: &[record_outage, grace_periods_are_kept],
    idle: &[an_idle_leader_has_nothing_overdue],
    ..Rules::NONE
};

/// The longest grace period, and the shortest one after a restart, in election timeouts.
const GRACE_TIMEOUTS_MAX: u32 = 30;
const RESTART_GRACE_TIMEOUTS: u32 = 5;

/// Twice the part of an outage beyond an ordinary failover. The callers limit it to a key's TTL,
/// and add one election timeout.
fn grace_length(config: &Config, length: Duration, has_restarted: bool) -> Duration {
    let timeout = config.election_timeout;
    let excess = length.saturating_sub(outage_threshold(config) + timeout);
    let minimum = if has_restarted {
        timeout * RESTART_GRACE_TIMEOUTS
    } else {
        Duration::ZERO
    };
    (excess * 2).clamp(minimum, timeout * GRACE_TIMEOUTS_MAX)
}

#[derive(Clone, Copy, Debug)]
struct Outage {
    before: Index,
    after: Index,
}

#[derive(Clone, Copy, Debug)]
struct GracePeriod {
    outage: Outage,
    period: Duration,
    /// When the member learned that the outage had ended.
    since: Time,
}

#[derive(Clone, Debug, Default)]
pub(in crate::check) struct State {
    outages: Vec<Outage>,
    /// The last entry that was committed in its own term.
    last: Index,
    /// The periods that each term's leader must grant.
    required: BTreeMap<Term, Vec<GracePeriod>>,
    /// A cache: a log index, and the TTLs with the earliest deadline after that entry.
    first_due: (Index, Vec<(Path, Lease)>),
}

#[derive(Clone, Debug, Default)]
pub(in crate::check) struct Member {
    applied: Option<Index>,
    /// When it last applied an entry of its current term, or else started.
    last_applied_at: Time,
    /// That entry, and whether its store had TTLs afterwards.
    last_applied: Option<(LogId, bool)>,
    required: Vec<GracePeriod>,
    /// The start and length of the periods that it may grant. There are more of these, because a
    /// member cannot tell its own disconnection from an outage of the cluster.
    allowed: Vec<(ClusterTime, Duration)>,
    /// As a leader: its slowest commit that delays expiry, and the stamp of its first entry.
    slowest_commit: Duration,
    term_start: ClusterTime,
    /// Whether it may be unable to append an expiry, and its local time when that was last true.
    is_busy: bool,
    busy_at: Instant,
}

impl Checks {
    fn committed_entry(&self, index: Index) -> &Committed {
        self.ledger.get(index).expect("the entry is committed")
    }

    /// The periods that a member must grant, having applied entries of its term after `previous`.
    fn required_periods(&self, step: &Step<'_>, previous: Index) -> Vec<GracePeriod> {
        let member = &self.records[step.node_index].grace;
        let (applied, since) = (step.replica.store().applied(), member.last_applied_at);
        let is_earlier_term = |it: &Committed| it.id.term < applied.term;
        // A period is required only if TTLs have existed since `first`.
        let first = member.last_applied.map_or_else(
            || {
                Index(self.ledger.entries().partition_point(is_earlier_term) as u64)
                    .max(previous)
                    .next()
            },
            |(id, _)| id.index,
        );
        if self.suspended_until > since || !self.ttl_periods.spans(first, applied.index) {
            return Vec::new();
        }
        // Only the part of an outage after `since` counts, less the error of the member's clock.
        let outages = self.grace.outages.iter().rev();
        let recent = outages.take_while(|it| self.committed_entry(it.after).committed > since);
        let ended = recent.filter(|it| it.after <= applied.index);
        let required = ended.filter_map(|&outage| {
            let begin = self.committed_entry(outage.before).committed.max(since);
            let gap = self.committed_entry(outage.after).committed.since(begin);
            let gap = gap.saturating_sub(self.clock_error(gap, applied.term, applied.term));
            let has_restarted = member.last_applied.is_none();
            (has_restarted || gap > outage_threshold(&self.config)).then(|| GracePeriod {
                outage,
                period: grace_length(&self.config, gap, has_restarted),
                since: step.now,
            })
        });
        required.collect()
    }

    fn on_applied(&mut self, step: &Step<'_>, previous: Index, local: Instant) {
        let (store, required) = (step.replica.store(), self.required_periods(step, previous));
        let (applied, timeout) = (store.applied(), self.config.election_timeout);
        let since = self.records[step.node_index].grace.last_applied_at;
        let gap = step.now.since(since);
        let gap = gap + self.clock_error(gap, applied.term, applied.term);
        let member = &mut self.records[step.node_index].grace;
        // A member that had no TTLs, and is in a later term, is allowed a restart's period too.
        let (may_have_restarted, had_ttls) =
            member.last_applied.map_or((true, false), |(id, had_ttls)| {
                (!had_ttls && id.term < applied.term, had_ttls)
            });
        if may_have_restarted || had_ttls && gap > outage_threshold(&self.config) {
            let clock = step.replica.raft().cluster_time(local);
            let new = grace_length(&self.config, gap, may_have_restarted);
            // A new period lasts at least as long as what remains of the earlier ones.
            let ends = member.allowed.iter().map(|&(start, length)| start + length);
            let length = ends.map(|end| end.since(clock)).fold(new, Duration::max);
            member.allowed.push((clock, length));
        }
        let is_open =
            |it: &GracePeriod| step.now.since(it.since) <= timeout * (GRACE_TIMEOUTS_MAX + 1);
        member.required.retain(is_open);
        member.required.extend(required);
        let has_ttls = store.lease_count() + store.v3_lease_count() > 0;
        (member.last_applied_at, member.last_applied) = (step.now, Some((applied, has_ttls)));
    }

    /// When the leader `member` must expire `lease`, if no other is due earlier.
    fn latest_expiry(&self, member: &Member, lease: Lease) -> ClusterTime {
        let (timeout, granted_at) = (self.config.election_timeout, lease.deadline - lease.granted);
        // A leader delays expiry by its commit time, and a TTL from an earlier term by at least one
        // election timeout.
        let is_inherited = granted_at <= member.term_start;
        let inherited_delay = if is_inherited {
            timeout
        } else {
            Duration::ZERO
        };
        let delay = (member.slowest_commit * 2).clamp(inherited_delay, timeout * 2);
        // Each grace period that began after the grant may delay it further, up to a hard limit.
        let overdue_max = lease.granted.min(timeout * GRACE_TIMEOUTS_MAX);
        let hard_limit = lease.deadline + overdue_max.max(outage_threshold(&self.config));
        let periods = member
            .allowed
            .iter()
            .filter(|(start, _)| granted_at <= *start);
        let ends =
            periods.map(|&(start, length)| hard_limit.min(start + length.min(lease.granted)));
        ends.map(|end| end + timeout)
            .fold(lease.deadline + delay, ClusterTime::max)
    }
}

fn track_member(checks: &mut Checks, step: &Step<'_>) -> Verdict {
    let record = &mut checks.records[step.node_index];
    let Some(local) = record.decisions.clock() else {
        return Ok(());
    };
    let (raft, store, member) = (step.replica.raft(), step.replica.store(), &mut record.grace);
    let applied = store.applied();
    // Lateness counts only from when the member was last unable to append an expiry.
    let is_busy = step.leader_term.is_none()
        || applied != raft.last()
        || store.has_backlog()
        || raft.is_handing_over()
        || record.shutdown_term.is_some()
        || !raft.configuration().is_voter(raft.id());
    let was_busy = std::mem::replace(&mut member.is_busy, is_busy);
    if was_busy || is_busy {
        member.busy_at = member.busy_at.max(local);
    }
    // Expiry waits while renewals are throttled, and then until they have been retried.
    if record.decisions.may_refuse_all()
        || store.lease_count() > 0 && step.replica.holdings().is_throttled
    {
        member.busy_at = local + checks.config.heartbeat_interval * 4;
    }
    let Some(previous) = member.applied.replace(applied.index) else {
        member.last_applied_at = step.now;
        return Ok(());
    };
    if applied.index == previous || applied.term < raft.hard_state().term {
        return Ok(());
    }
    // As leader, it measures the commit time of its first entry and of those that grant a TTL.
    let new = (previous.0 + 1..=applied.index.0).filter_map(|it| checks.ledger.get(Index(it)));
    for entry in new.filter(|entry| Some(entry.id.term) == step.leader_term) {
        let before = checks.ledger.get(Index(entry.id.index.0 - 1));
        let is_first = before.is_none_or(|before| before.id.term < entry.id.term);
        if is_first {
            member.term_start = entry.stamp;
        }
        if is_first || matches!(&entry.payload, Payload::Command(it) if it.granted().is_some()) {
            member.slowest_commit = member.slowest_commit.max(step.now.since(entry.stamped));
        }
    }
    checks.on_applied(step, previous, local);
    if let Some(term) = step.leader_term {
        let required = &checks.records[step.node_index].grace.required;
        let of_term = checks.grace.required.entry(term).or_default();
        of_term.clone_from(required);
    }
    Ok(())
}

/// T11: a leader appends no expiry during an outage. The entry would commit as soon as the outage
/// ends, and so leave no grace period.
fn nothing_expires_during_an_outage(checks: &mut Checks, step: &Step<'_>) -> Verdict {
    let (node_index, record) = (step.node_index, &checks.records[step.node_index]);
    let since = record.grace.last_applied_at;
    let Some(term) = step.leader_term else {
        return Ok(());
    };
    if !step.is_still_leader() {
        return Ok(());
    }
    let (stalled, config) = (step.now.since(since), &checks.config);
    let limit = outage_threshold(config).saturating_add(config.expiry_interval);
    let error = checks.clock_error(stalled, term, term);
    let is_clock_unreliable = checks.clocks_drift || checks.suspended_until > since;
    if stalled.saturating_sub(error) <= limit || is_clock_unreliable {
        return Ok(());
    }
    let mut entries = record.new_entries(step.replica.raft());
    let expiry = entries.find(|entry| matches!(entry.payload, Payload::Expire { .. }));
    ensure(expiry.is_none(), "T11", &[node_index], || {
        format!("n{node_index} appends {expiry:?}, having applied nothing for {stalled:?}")
    })
}

/// Records a long gap between commits with TTLs. Only an entry committed in its own term ends it.
fn record_outage(checks: &mut Checks, commit: &Commit) -> Verdict {
    let entry = commit.entry(&checks.ledger);
    if !checks.keeps_counters || entry.id.term < entry.committed_in {
        return Ok(());
    }
    let (before, after) = (checks.grace.last, commit.index);
    checks.grace.last = after;
    if checks.ttl_periods.spans(before, after)
        && entry
            .committed
            .since(checks.committed_entry(before).committed)
            > outage_threshold(&checks.config)
    {
        checks.grace.outages.push(Outage { before, after });
    }
    Ok(())
}

/// T11: a key from before an outage outlives the grace period.
fn grace_periods_are_kept(checks: &mut Checks, commit: &Commit) -> Verdict {
    let (entry, timeout) = (commit.entry(&checks.ledger), checks.config.election_timeout);
    let Some(periods) = checks.grace.required.get(&entry.id.term) else {
        return Ok(());
    };
    let mut is_long_grace = false;
    let applies = |it: &&GracePeriod| it.since < entry.stamped && !checks.clocks_drift;
    for required in periods.iter().filter(applies) {
        let before = checks.committed_entry(required.outage.before);
        let after = checks.committed_entry(required.outage.after);
        // A later leader cannot know how long `after` took to commit, so its grace period may count
        // from when that entry was appended.
        let is_same_term = after.id.term == entry.id.term;
        let resumed = if is_same_term {
            after.committed
        } else {
            after.stamped
        };
        let elapsed = entry.stamped.since(resumed);
        let error = checks.clock_error(Duration::ZERO, after.id.term, entry.id.term);
        for (path, lease) in ttl::expired_by(checks, commit) {
            // A TTL that was granted or restarted after the outage began gets no grace period.
            if lease.by > before.id.index || lease.deadline - lease.granted > before.stamp {
                continue;
            }
            let promised = required.period.min(lease.granted) + timeout;
            let overdue = entry.stamp.since(lease.deadline);
            // A series of outages may already have delayed the expiry by the maximum.
            let is_capped = overdue >= lease.granted.min(timeout * GRACE_TIMEOUTS_MAX) + timeout;
            is_long_grace |= overdue > timeout * RESTART_GRACE_TIMEOUTS;
            ensure(elapsed + error >= promised || is_capped, "T11", &[], || {
                format!(
                    "{} expires {path} ({lease:?}) {elapsed:?} after an outage of {:?} ended with \
                     {}; its client had {promised:?} to reconnect",
                    entry.id,
                    after.committed.since(before.committed),
                    after.id
                )
            })?;
        }
    }
    (checks.model.marks).add_if(is_long_grace, Mark::LongGrace);
    Ok(())
}

/// A leader that is free to append is not late with an expiry (T2) or a tick (T5).
fn an_idle_leader_has_nothing_overdue(checks: &mut Checks, idle: &Idle<'_>) -> Verdict {
    let (node_index, last) = (idle.node_index, checks.ledger.last());
    let (record, interval) = (&checks.records[node_index], checks.config.expiry_interval);
    let (member, local) = (&record.grace, record.decisions.clock().unwrap_or_default());
    let idle_for = local
        .since(member.busy_at)
        .saturating_sub(checks.clock_resolution);
    if idle_for <= interval * 3 / 2 || member.applied != Some(last) || checks.clocks_drift {
        return Ok(());
    }
    if checks.grace.first_due.0 != last {
        let first = checks.model.timers().map(|(_, lease)| lease.deadline).min();
        let due = checks.model.timers();
        let due = due.filter(|(_, lease)| Some(lease.deadline) == first);
        checks.grace.first_due = (last, due.collect());
    }
    let due = checks.grace.first_due.1.iter();
    let due = due.map(|(path, lease)| (checks.latest_expiry(member, *lease), path, lease));
    let Some((latest, path, lease)) = due.max_by_key(|&(latest, ..)| latest) else {
        return Ok(());
    };
    let idle_max = outage_threshold(&checks.config) + interval;
    ensure(idle_for <= idle_max, "T5", &[node_index], || {
        format!(
            "n{node_index} has not recorded cluster time for {idle_for:?}, although {path} exists"
        )
    })?;
    let clock = idle.replica.raft().cluster_time(local);
    let margin = interval * 3 + checks.clock_resolution * 2;
    ensure(clock <= latest + margin, "T2", &[node_index], || {
        format!(
            "at {clock}, n{node_index} keeps {path} ({lease:?}), which had to expire at {latest}"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grace_periods_match_the_documented_lengths() {
        let seconds = |millis, has_restarted| {
            let length = Duration::from_millis(millis);
            grace_length(&Config::default(), length, has_restarted).as_secs()
        };
        let lengths = [2_500, 4_000, 7_500, 60_000];
        assert_eq!(lengths.map(|it| seconds(it, false)), [0, 3, 10, 30]);
        assert_eq!(lengths.map(|it| seconds(it, true)), [5, 5, 10, 30]);
    }
}
