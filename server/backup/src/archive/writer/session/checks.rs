//! Periodically runs the check, and deletes the objects that are older than the retention.

use std::time::Duration;

use tracing::{info, warn};

use super::changes::IDLE_INTERVALS;
use super::{Context, End, Session};
use crate::archive::ages::Observation;
use crate::archive::catalog::{Pruned, Retention};
use crate::archive::writer::Moment;
use crate::archive::writer::action::{Action, StoreAction};
use crate::archive::writer::chain::ChainStatus;
use crate::archive::writer::report::Task;
use crate::archive::{Catalog, Error, Mark, Object};

const LIST_INTERVALS: u32 = 5;

/// The pause between listings is also at least this many times the duration of the previous one, to
/// limit the cost.
const LIST_PAUSE_FACTOR: u32 = 20;

const PAUSE_MAX: Duration = Duration::from_secs(60);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct Checks {
    pub(super) list_at: Duration,
    catalog: Option<(Catalog, Duration)>,
    /// The listing in progress must confirm this state.
    listing_start: Option<ListingStart>,
    unchecked: Option<Vec<Object>>,
    verdict: Verdict,
    base_index: Option<u64>,
    /// When the last listing began, even if it failed.
    attempted_at: Option<Duration>,
    pub(super) prune_at: Duration,
    /// When a listing first showed the catalog's last object.
    end_seen_at: Duration,
    /// When to repeat the last deletion, which kept a full backup because only its date, which may
    /// come from a wrong clock, showed it as expired.
    prune_again_at: Option<Duration>,
    /// The oldest needed and the newest full backup at the last deletion, and its time.
    pruned: Option<([Option<Mark>; 2], Duration)>,
}

#[derive(Clone, Copy, Debug)]
struct ListingStart {
    /// All objects up to this index had been stored.
    stored_through: u64,
    /// The session's `confirmed`, which becomes `Status::restorable` if the check passes.
    confirmed: Option<Moment>,
}

#[derive(Clone, Copy, Debug, Default)]
enum Verdict {
    #[default]
    Unknown,
    /// Holds the full backup that the latest state builds on.
    Intact(Object),
    Broken,
}

impl Checks {
    pub(super) const fn is_intact(&self) -> bool {
        matches!(self.verdict, Verdict::Intact(_))
    }

    pub(super) const fn is_broken(&self) -> bool {
        matches!(self.verdict, Verdict::Broken)
    }

    pub(super) fn has_listed_since(&self, time: Duration) -> bool {
        self.catalog
            .as_ref()
            .is_some_and(|(_, began)| *began >= time)
    }

    pub(super) fn restart(&mut self) {
        (self.listing_start, self.unchecked) = (None, None);
        (self.verdict, self.list_at) = (Verdict::Unknown, Duration::ZERO);
    }
}

impl Session {
    pub(super) fn check(&mut self, context: &Context<'_>) -> Option<Action> {
        let checks = &mut self.checks;
        if let Some(objects) = checks.unchecked.take() {
            return Some(Action::Store(StoreAction::Check(objects)));
        }
        // List ahead of schedule in two cases. If the log became blocked since the last listing,
        // the archive may hold a later state to continue from. And if stored writes have not been
        // checked yet, a stop or the first `Status::restorable` may be waiting for that.
        let is_after_last_listing = |time: Duration| checks.attempted_at <= Some(time);
        let needs_result = context.stop_at.is_some() || context.report.status.restorable.is_none();
        let is_urgent = self
            .changes
            .blocked_since()
            .is_some_and(is_after_last_listing)
            || needs_result
                && checks.is_intact()
                && self.confirmed > context.report.status.restorable
                && !context.report.is_failing(Task::Check);
        // An urgent listing is not repeated at the same instant.
        let is_urgent = is_urgent && checks.attempted_at < Some(context.now.elapsed);
        if context.now.elapsed < checks.list_at && !is_urgent {
            return None;
        }
        let index = self.cursor.as_ref().map(|it| it.mark().position.index);
        checks.attempted_at = Some(context.now.elapsed);
        checks.listing_start = Some(ListingStart {
            stored_through: index.unwrap_or(0),
            confirmed: self.confirmed,
        });
        Some(Action::Store(StoreAction::List {
            timeline: self.timeline,
            since: checks.base_index.min(index),
        }))
    }

    pub(super) fn listed(
        &mut self,
        context: &mut Context<'_>,
        started: Moment,
        result: Result<Catalog, Error>,
    ) -> Result<(), End> {
        let catalog = match result {
            Ok(catalog) => catalog,
            Err(error) => {
                self.fail_check(context, &error);
                return Ok(());
            }
        };
        let newest = [catalog.objects.last(), catalog.fulls().next_back()];
        if !context.encrypts && newest.into_iter().flatten().any(|it| it.is_encrypted) {
            return Err(End::Encrypted);
        }
        if self.checks.catalog.is_none()
            && let Some(mark) = resume_at(&catalog)
        {
            self.start_at(context, mark);
        }
        if let Some(cursor) = &mut self.cursor {
            for object in &catalog.objects {
                let is_consistent = cursor.record_and_check(object.mark);
                if !is_consistent {
                    return Err(End::Diverged);
                }
            }
        }
        let end = |catalog: &Catalog| catalog.objects.last().map_or(0, Object::index);
        if let Some(listing_start) = &mut self.checks.listing_start {
            // A listing can miss an object that is being written, so a gap near its end proves
            // nothing. But up to the end that two consecutive listings have shown, all writes are
            // over, and the chain must be complete. For the first listing, its own end counts.
            let earlier = self
                .checks
                .catalog
                .as_ref()
                .map_or(u64::MAX, |(it, _)| end(it));
            listing_start.stored_through =
                listing_start.stored_through.max(earlier.min(end(&catalog)));
            let cost_pause = (context.now.elapsed - started.elapsed) * LIST_PAUSE_FACTOR;
            let pause = cost_pause.max(context.settings.interval * LIST_INTERVALS);
            self.checks.list_at = context.now.elapsed + pause.min(PAUSE_MAX);
        }
        // If no member can supply the next entries, continue from a later state that another
        // process or a periodic full backup has stored.
        if let Some(index) = self.cursor.as_ref().map(|it| it.mark().position.index)
            && self.changes.blocked_since().is_some()
            && let Some(span) = catalog.spans().iter().find(|it| it.last.index() > index)
        {
            let leaves_gap = span.first.index() > index;
            self.skip_to(context, span.last.mark, leaves_gap);
        }
        self.detect_loss(context, &catalog);
        let previous = self.checks.catalog.as_ref();
        if previous.and_then(|(it, _)| it.objects.last()) != catalog.objects.last() {
            self.checks.end_seen_at = context.now.elapsed;
        }
        self.checks.catalog = Some((catalog, started.elapsed));
        self.evaluate_listing(context);
        Ok(())
    }

    /// Reports if the oldest full backup of the previous listing is gone, although it was needed.
    fn detect_loss(&mut self, context: &mut Context<'_>, catalog: &Catalog) {
        let previous = self.checks.catalog.as_ref();
        let Some(oldest) = previous.and_then(|(it, _)| it.fulls().next()) else {
            return;
        };
        // A process that deletes expired objects always keeps a full backup as old as the
        // retention. So if neither such a backup nor the previous oldest is left, something else
        // deleted objects.
        let retention = context.settings.retention;
        let now_ms = (context.now.unix_ms).max(self.changes.member_time_ms.unwrap_or(0));
        let is_old_enough = |full: &Object| {
            let age = Duration::from_millis(now_ms.saturating_sub(full.mark.time_ms));
            full.order() <= oldest.order() || !retention.is_zero() && age >= retention
        };
        if !context.settings.is_once && !catalog.fulls().any(is_old_enough) {
            let since = oldest.mark.describe();
            warn!(
                since,
                "gap in the backup: objects were deleted before they had expired"
            );
            context.report.status.last_gap = Some(context.now);
            self.full.lost.get_or_insert(oldest.mark);
        }
    }

    pub(super) fn checked(
        &mut self,
        context: &mut Context<'_>,
        result: Result<Vec<(Object, Option<String>)>, Error>,
    ) {
        match result {
            Ok(objects) => {
                for (object, defect) in objects {
                    self.chain.record_checked(&object, defect);
                }
                self.evaluate_listing(context);
            }
            Err(error) => self.fail_check(context, &error),
        }
    }

    fn evaluate_listing(&mut self, context: &mut Context<'_>) {
        let checks = &mut self.checks;
        let (Some(listing_start), Some((catalog, _))) = (checks.listing_start, &checks.catalog)
        else {
            return;
        };
        if self.cursor.is_none() || context.settings.is_once && self.full.is_required() {
            // The full backup that follows makes these objects irrelevant.
            context.report.succeed(Task::Check);
            return;
        }
        match self.chain.examine(catalog, listing_start.stored_through) {
            ChainStatus::Unchecked(objects) => checks.unchecked = Some(objects),
            ChainStatus::Inconclusive => {
                checks.verdict = Verdict::Unknown;
                checks.list_at = context.now.elapsed + context.settings.pause(1, PAUSE_MAX);
            }
            ChainStatus::Broken(cause) => {
                let end = catalog.spans().last().map(|it| it.last.index());
                if end < Some(listing_start.stored_through) {
                    context.report.status.last_gap = Some(context.now);
                }
                checks.verdict = Verdict::Broken;
                context.report.clear_restorable();
                let error = format!("the latest state needs a new full backup, because {cause}");
                context.report.fail(context.now, Task::Check, error);
            }
            ChainStatus::Intact { base, end } => {
                (checks.verdict, checks.base_index) = (Verdict::Intact(base), Some(base.index()));
                self.chain.forget_before(&base);
                self.full.schedule(context, &base.mark);
                context.report.succeed(Task::Check);
                let status = &mut context.report.status;
                (status.restorable, status.stored) = (listing_start.confirmed, self.confirmed);
                (status.last_full, status.latest) = (Some(base.mark), Some(end.mark));
                if self.full_reason(context).is_none() {
                    context.report.succeed(Task::Full);
                }
            }
        }
    }

    fn fail_check(&mut self, context: &mut Context<'_>, error: &Error) {
        let failures = context.report.fail(context.now, Task::Check, error);
        self.checks.restart();
        self.checks.list_at =
            context.now.elapsed + context.settings.pause(failures, RETRY_PAUSE_MAX);
    }

    /// The next deletion of expired objects, if one is due. It does not wait for a successful
    /// write, so that it can free space in a full store.
    pub(super) fn prune(&mut self, context: &Context<'_>) -> Option<Action> {
        let (now, checks) = (context.now, &mut self.checks);
        let retention_period = context.settings.retention;
        let keep = match checks.verdict {
            Verdict::Unknown => return None,
            Verdict::Intact(base) => Some(base),
            Verdict::Broken => None,
        };
        if retention_period.is_zero() || context.stop_at.is_some() || now.elapsed < checks.prune_at
        {
            return None;
        }
        let (catalog, _) = checks.catalog.as_ref()?;
        let newest = catalog.fulls().next_back()?.mark;
        let member_ms = self.changes.member_time_ms.unwrap_or(newest.time_ms);
        let retention_ms = u64::try_from(retention_period.as_millis()).unwrap_or(u64::MAX);
        let retention = Retention {
            period: retention_period,
            since_ms: now.unix_ms.min(member_ms).saturating_sub(retention_ms),
            now_ms: now.unix_ms.max(member_ms),
            keep,
        };
        let bounds = [
            catalog.oldest_needed(retention).map(|it| it.mark),
            Some(newest),
        ];
        // Delete again only if the bounds have changed, or periodically if the store refuses
        // writes: it may be filled with temporary files, which a deletion also removes.
        let may_be_full = self.changes.last_write_failed || context.report.is_failing(Task::Full);
        let is_done = checks.pruned.is_some_and(|(done, at)| {
            let ([done_oldest, done_newest], [oldest_needed, _]) = (done, bounds);
            let is_same = done_newest == Some(newest)
                && (done_oldest == oldest_needed || oldest_needed.is_none());
            is_same && !(may_be_full && now.elapsed >= at + PAUSE_MAX)
        });
        if is_done && checks.prune_again_at.is_none_or(|at| now.elapsed < at) {
            return None;
        }
        checks.pruned = Some((bounds, now.elapsed));
        let seen = Observation {
            newest: *catalog.objects.last()?,
            seen_for: now.elapsed - checks.end_seen_at,
            // Even an idle cluster gets an object every `IDLE_INTERVALS`. Allow twice that.
            pause_max: context.settings.interval * IDLE_INTERVALS * 2,
        };
        let timeline = self.timeline;
        Some(Action::Store(StoreAction::Prune {
            timeline,
            retention,
            seen,
        }))
    }

    pub(super) fn pruned(&mut self, context: &mut Context<'_>, result: Result<Pruned, Error>) {
        let pause = match result {
            Ok(Pruned {
                objects,
                retry_after,
            }) => {
                context.report.succeed(Task::Prune);
                self.checks.prune_again_at =
                    retry_after.map(|it| context.now.elapsed.saturating_add(it));
                if objects > 0 {
                    info!(objects, "deleted objects beyond the retention");
                    self.full.retry_at = Duration::ZERO;
                }
                context.settings.pause(1, PAUSE_MAX)
            }
            Err(error) => {
                self.checks.pruned = None;
                let failures = context.report.fail(context.now, Task::Prune, error);
                context.settings.pause(failures, PAUSE_MAX)
            }
        };
        self.checks.prune_at = context.now.elapsed + pause;
    }
}

/// The state from which a new process continues: the end of a span (a run of objects without gaps).
/// It prefers the last span that ends in a log object. Continuing from a lone full backup after
/// that span would leave a gap, although the members may still have the missing entries.
fn resume_at(catalog: &Catalog) -> Option<Mark> {
    // Only spans that reach the second newest full backup count, as the log is listed from there.
    let first = catalog
        .fulls()
        .rev()
        .take(2)
        .last()
        .map_or(0, Object::index);
    let spans = catalog.spans().into_iter().map(|span| span.last);
    let ends: Vec<_> = spans.filter(|it| it.index() >= first).collect();
    let end = ends.iter().rfind(|it| !it.is_full()).or(ends.first());
    Some(end.or(catalog.objects.last())?.mark)
}
