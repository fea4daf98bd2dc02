//! Checks that responses report only times that the cluster has reached (T8).
//!
//! Every remaining TTL and expiration date that a client sees is the distance from the time in the
//! response's header to a deadline, so checking the header covers them all.

use std::time::Duration;

use quorate_core::membership::ClusterFormat;
use quorate_core::store::Header;
use quorate_core::{ClusterTime, Config, Index, Term};

use crate::check::ledger::Committed;
use crate::check::model::Model;
use crate::check::{Checks, Verdict, ensure};
use crate::env::clock::Time;

/// Near a deadline, an idle leader appends an entry this often, only to record cluster time.
pub(crate) fn tick(config: &Config) -> Duration {
    // Ticks are several times rarer than seals, so that the log does become idle between them.
    let seal_delay = config.seal_after.saturating_mul(4);
    config.election_timeout.max(seal_delay)
}

/// The longest tick after an entry with `stamp`, which `model` has just applied.
fn longest_tick(config: &Config, model: &Model, stamp: ClusterTime) -> Option<Duration> {
    let earliest = model.timers().map(|(_, lease)| lease.deadline).min()?;
    let tenth = (earliest.since(stamp) / 10).min(Duration::from_secs(60));
    let may_be_long = model.format() >= ClusterFormat::V6;
    Some(tick(config).max(if may_be_long { tenth } else { Duration::ZERO }))
}

/// Near a deadline, cluster time stops this long after the last commit.
pub(crate) fn outage_threshold(config: &Config) -> Duration {
    tick(config).saturating_add(tick(config) / 2)
}

/// The running TTLs after each committed entry, if there are any.
#[derive(Clone, Debug, Default)]
pub(in crate::check) struct TtlPeriods(Vec<Option<Running>>);

#[derive(Clone, Copy, Debug)]
struct Running {
    /// The index since which some TTL has been running.
    since: Index,
    tick: Duration,
}

impl TtlPeriods {
    /// `model` has applied the next entry, which has `stamp`.
    pub(in crate::check) fn on_commit(
        &mut self,
        config: &Config,
        model: &Model,
        stamp: ClusterTime,
    ) {
        let tick = longest_tick(config, model, stamp).filter(|_| !model.suspends_expiry());
        let previous = self.0.last().copied().flatten();
        let since = previous.map_or(model.applied(), |it| it.since);
        self.0.push(tick.map(|tick| Running { since, tick }));
    }

    fn after(&self, at: Index) -> Option<Running> {
        *self.0.get(usize::try_from(at.0.checked_sub(1)?).ok()?)?
    }

    /// The first index of the range that includes the entry `at`.
    pub(in crate::check) fn range_start(&self, at: Index) -> Option<Index> {
        self.after(at).map(|it| it.since)
    }

    /// Whether some TTL existed after each entry from `first` through `last`.
    pub(in crate::check) fn spans(&self, first: Index, last: Index) -> bool {
        self.range_start(last).is_some_and(|start| start <= first)
    }
}

impl Checks {
    /// The longest tick after the committed entry `at`, unless no TTL is running then.
    pub(crate) fn tick_after(&self, at: Index) -> Option<Duration> {
        self.ttl_periods.after(at).map(|it| it.tick)
    }

    /// Whether `idle` after `entry` is within a long tick, and would be an outage in a short one.
    pub(in crate::check) fn is_far_into_tick(&self, entry: &Committed, idle: Duration) -> bool {
        let tick = self.tick_after(entry.id.index).unwrap_or_default();
        (outage_threshold(&self.config)..=tick).contains(&idle)
    }

    fn is_tick_long(&self, at: Index) -> bool {
        self.tick_after(at) > Some(tick(&self.config))
    }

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

    /// T8: while the leader stays the same, remaining TTLs do not rise, unless the member had
    /// counted through a long tick and far past an entry that it had not applied.
    pub(in crate::check) fn check_countdown(
        &mut self,
        node_index: usize,
        header: Header,
    ) -> Verdict {
        let before = self.records[node_index].last_header.replace(header);
        let before = before.filter(|before| {
            before.applied.term == header.term
                && self.ttl_periods.spans(before.index(), header.index())
        });
        let earlier = before.map_or(ClusterTime::ZERO, |before| {
            let has_advanced = before.index() < header.index();
            let missed = (self.ledger.get(before.index().next()))
                .filter(|_| has_advanced && self.is_tick_long(before.index()));
            let assured = missed.map(|it| it.stamp + outage_threshold(&self.config));
            before.now.min(assured.unwrap_or(before.now))
        });
        ensure(earlier <= header.now, "T8", &[node_index], || {
            format!("the TTLs at n{node_index} rise: {header:?} follows cluster time {earlier}")
        })
    }

    /// How far the leader's clock fell behind true time shortly before `entry`, as when its machine
    /// was suspended. A follower's estimate of cluster time may be ahead by this much.
    fn time_lost(&self, entry: &Committed) -> Duration {
        let (entries, threshold) = (self.ledger.entries(), outage_threshold(&self.config));
        let is_old =
            |it: &Committed| it.id.term < entry.id.term || it.stamp + threshold < entry.stamp;
        let recent = entries.partition_point(is_old);
        // The time may also have been lost in a long tick that ended shortly before.
        let idle = (entries[..recent].last())
            .filter(|it| it.id.term == entry.id.term && self.is_tick_long(it.id.index));
        let first = idle.unwrap_or(&entries[recent]);
        let passed = entry.stamped.since(first.stamped);
        let lost = passed.saturating_sub(entry.stamp.since(first.stamp));
        lost.min(threshold)
    }
}
