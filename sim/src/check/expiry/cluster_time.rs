//! Checks that cluster time stops during an outage (T9), and that responses report only times that
//! it has reached (T8).
//!
//! Every remaining TTL and expiration date that a client sees is the distance from the time in the
//! response's header to a deadline, so checking the header covers them all.

use std::time::Duration;

use quorate_core::store::Header;
use quorate_core::{ClusterTime, Config, Index, LogId, Replica, RequestId, Term};

use crate::check::hooks::rule::{Commit, Rules, Step};
use crate::check::ledger::Committed;
use crate::check::{Checks, Verdict, ensure};
use crate::env::clock::Time;

pub(in crate::check) const RULES: Rules = Rules {
    step: &[record_progress],
    commit: &[time_stops_without_commits],
    ..Rules::NONE
};

/// An idle leader with TTLs appends an entry this often, only to record cluster time.
pub(crate) fn tick(config: &Config) -> Duration {
    // Ticks are several times rarer than seals, so that the log does become idle between them.
    let seal_delay = config.seal_after.saturating_mul(4);
    config.election_timeout.max(seal_delay)
}

pub(in crate::check) fn outage_threshold(config: &Config) -> Duration {
    tick(config).saturating_add(tick(config) / 2)
}

/// For each committed entry, the index since which some TTL has existed, if one does.
#[derive(Clone, Debug, Default)]
pub(in crate::check) struct TtlPeriods(Vec<Option<Index>>);

impl TtlPeriods {
    /// The first index of the range that includes the entry `at`.
    pub(in crate::check) fn range_start(&self, at: Index) -> Option<Index> {
        *self.0.get(usize::try_from(at.0.checked_sub(1)?).ok()?)?
    }

    /// Whether some TTL existed after each entry from `first` through `last`.
    pub(in crate::check) fn spans(&self, first: Index, last: Index) -> bool {
        self.range_start(last).is_some_and(|start| start <= first)
    }
}

#[derive(Clone, Debug, Default)]
pub(in crate::check) struct Member {
    /// Its last entry and its applied index, and when either last changed.
    position: (LogId, Index),
    progressed_at: Time,
    /// Its latest request, and when that arrived.
    pub(in crate::check) request: Option<(RequestId, Time)>,
    reported: Option<Header>,
}

impl Checks {
    /// The largest error in `span`, if the leaders of these terms each measured a part of it.
    pub(in crate::check) fn clock_error(
        &self,
        span: Duration,
        first: Term,
        last: Term,
    ) -> Duration {
        // Allow one clock resolution per term, one more, and 0.25% for drift.
        let clocks = u32::try_from(last.0.saturating_sub(first.0) + 2).unwrap_or(u32::MAX);
        self.clock_resolution.saturating_mul(clocks) + span / 400
    }

    /// T8: the time in `header` is no earlier than the stamp of the last applied entry, and exceeds
    /// that stamp by no more than the true time that has passed since.
    pub(in crate::check) fn check_header(
        &self,
        now: Time,
        node_index: usize,
        header: Header,
    ) -> Verdict {
        let applied = self.ledger.get(header.index());
        let Some(applied) =
            applied.filter(|it| self.ttl_periods.range_start(it.id.index).is_some())
        else {
            return Ok(());
        };
        let error = self.clock_error(outage_threshold(&self.config), applied.id.term, header.term);
        let latest = applied.stamp + now.since(applied.stamped) + self.time_lost(applied) + error;
        let is_plausible =
            applied.stamp <= header.now && (header.now <= latest || self.clocks_drift);
        ensure(is_plausible, "T8", &[node_index], || {
            format!(
                "n{node_index} computes TTLs from cluster time {}, but {} was stamped {} only {:?} \
                 ago",
                header.now,
                applied.id,
                applied.stamp,
                now.since(applied.stamped)
            )
        })
    }

    /// T8: while the leader stays the same, remaining TTLs do not rise. They count down between
    /// entries, and stand still during an outage.
    pub(in crate::check) fn check_countdown(
        &mut self,
        node_index: usize,
        request: RequestId,
        header: Header,
        replica: &Replica,
    ) -> Verdict {
        let member = &mut self.records[node_index].time;
        let before = member.reported.replace(header);
        let before = before.filter(|before| {
            before.applied.term == header.term
                && self.ttl_periods.spans(before.index(), header.index())
        });
        let earlier = before.map_or(ClusterTime::ZERO, |before| before.now);
        ensure(earlier <= header.now, "T8", &[node_index], || {
            format!("the TTLs at n{node_index} rise: {header:?} follows cluster time {earlier}")
        })?;

        // The rest applies only while TTLs exist and the member has applied its whole log.
        let (position, progressed_at) = (member.position, member.progressed_at);
        let arrived = member.request.filter(|&(id, _)| id == request);
        let has_ttls = self.ttl_periods.range_start(header.index()).is_some();
        if !has_ttls || position != (header.applied, header.index()) {
            return Ok(());
        }
        let stamp = replica.store().clock();
        let stops_at = stamp + outage_threshold(&self.config);
        ensure(header.now <= stops_at, "T8", &[node_index], || {
            format!("the TTLs at n{node_index} run on in an outage: {header:?} is past {stops_at}")
        })?;
        // Its time must have run on from the last stamp by `idle_for`, or have reached `stops_at`.
        let idle_for = arrived.map_or(Duration::ZERO, |(_, at)| at.since(progressed_at));
        let earliest =
            stops_at.min(stamp + idle_for) - self.clock_error(idle_for, header.term, header.term);
        let is_clock_unreliable = self.clocks_drift || self.suspended_until > progressed_at;
        let counts_down = earliest <= header.now || is_clock_unreliable;
        ensure(counts_down, "T8", &[node_index], || {
            format!("the TTLs at n{node_index} stand still: {header:?} is before {earliest}")
        })
    }

    /// How far the leader's clock fell behind true time shortly before `entry`, as when its machine
    /// was suspended. A follower's estimate of cluster time may be ahead by this much.
    fn time_lost(&self, entry: &Committed) -> Duration {
        let (entries, threshold) = (self.ledger.entries(), outage_threshold(&self.config));
        let is_old =
            |it: &Committed| it.id.term < entry.id.term || it.stamp + threshold < entry.stamp;
        let first = &entries[entries.partition_point(is_old)];
        let passed = entry.stamped.since(first.stamped);
        let lost = passed.saturating_sub(entry.stamp.since(first.stamp));
        lost.min(threshold)
    }
}

fn record_progress(checks: &mut Checks, step: &Step<'_>) -> Verdict {
    let member = &mut checks.records[step.node_index].time;
    let replica = step.replica;
    let position = (replica.raft().last(), replica.store().applied().index);
    if checks.keeps_counters && position != member.position {
        (member.position, member.progressed_at) = (position, step.now);
    }
    Ok(())
}

/// T9: while a TTL exists, a new entry's stamp is at most [`outage_threshold`] later than that of
/// the last entry that was committed when the leader appended it.
fn time_stops_without_commits(checks: &mut Checks, commit: &Commit) -> Verdict {
    if !checks.keeps_counters {
        return Ok(());
    }
    let range_start = checks.ttl_periods.0.last().copied().flatten();
    let has_ttls = checks.model.timers().next().is_some();
    let new_range_start = has_ttls.then(|| range_start.unwrap_or(commit.index));
    checks.ttl_periods.0.push(new_range_start);
    let (entry, entries) = (commit.entry(&checks.ledger), checks.ledger.entries());
    if range_start.is_none() {
        return Ok(());
    }
    let Some(previous) = commit.previous_entry(&checks.ledger) else {
        return Ok(());
    };
    let committed_count =
        entries.partition_point(|it| it.committed <= entry.stamped && it.id < entry.id);
    let last = entries[..committed_count].last().map(|it| it.stamp);
    let limit = last.unwrap_or_default() + outage_threshold(&checks.config);
    ensure(entry.stamp <= limit.max(previous.stamp), "T9", &[], || {
        format!(
            "an outage counts against TTLs: {} is stamped {}, but time had to stop at {limit}",
            entry.id, entry.stamp
        )
    })
}
