//! Takes full backups: the first one, periodic ones, and those that repair the archive.
//!
//! The image must belong to the timeline's history, although the members' disks may be replaced at
//! any time. So the writer requests it between two rounds, while the cursor does not move. It
//! stores the image only after the next round has found the cursor's entry in the cluster's log.

use std::mem;
use std::time::Duration;

use tracing::info;

use super::{Context, End, Session};
use crate::archive::protocol::Image;
use crate::archive::writer::Moment;
use crate::archive::writer::action::{Action, StoreAction};
use crate::archive::writer::log::can_follow;
use crate::archive::writer::report::Task;
use crate::archive::{Error, Mark, Object, other};

const REQUEST_PAUSE_MAX: Duration = Duration::from_secs(2);

const DOWNLOAD_PAUSE_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct Full {
    stage: Stage,
    /// Whether a full backup must be taken, whatever the archive holds.
    is_required: bool,
    /// The oldest state whose full backup was deleted before it had expired. It is cleared once a
    /// marker file for the loss has been stored with a new full backup.
    pub(super) lost: Option<Mark>,
    pub(super) due_at: Duration,
    /// The earliest time for the next request, after a failure or an unverified full backup.
    pub(super) retry_at: Duration,
    /// When this process requested the last full backup that it has stored.
    taken_at: Option<Duration>,
    /// How many full backups were stored since the archive last passed its check.
    unverified: u32,
}

/// The progress of one full backup. Each `Moment` is the time of the request.
#[derive(Debug, Default)]
enum Stage {
    #[default]
    Idle,
    /// Holds the member's URL, and the newest state that was known before the request.
    Requested(String, Option<Mark>),
    /// The member has responded, and the image waits for the next round.
    Opened(Image, Moment),
    /// The image is known to belong to the timeline.
    Validated(Image, Moment),
    /// The image is being stored. Also holds the value of `lost` that is recorded with it.
    Writing(Moment, Option<Mark>),
}

pub(super) enum FullReason {
    Required,
    LossToRecord,
    Periodic,
    Unrestorable,
    EmptyTimeline,
    /// No member has the next entries, and a later listing has no state to continue from.
    StillBlocked,
}

impl Full {
    pub(super) fn new(is_required: bool) -> Self {
        Self {
            is_required,
            ..Self::default()
        }
    }

    pub(super) const fn is_required(&self) -> bool {
        self.is_required
    }

    pub(super) const fn awaits_round(&self) -> bool {
        matches!(self.stage, Stage::Opened(..))
    }

    pub(super) fn schedule(&mut self, context: &Context<'_>, base: &Mark) {
        let now = context.now;
        // The backup's date comes from a member, whose clock may be wrong, so prefer a lower age
        // that this process has measured.
        let by_date = Duration::from_millis(now.unix_ms.abs_diff(base.time_ms));
        let age = self
            .taken_at
            .map_or(by_date, |at| by_date.min(now.elapsed - at));
        self.due_at = now.elapsed + context.settings.full_interval.saturating_sub(age);
        self.unverified = 0;
    }
}

impl Session {
    pub(super) fn full_reason(&self, context: &Context<'_>) -> Option<FullReason> {
        let is_due = context.now.elapsed >= self.full.due_at && context.stop_at.is_none();
        let blocked_since = self.changes.blocked_since();
        if self.full.is_required {
            Some(FullReason::Required)
        } else if self.full.lost.is_some() {
            Some(FullReason::LossToRecord)
        } else if is_due && self.checks.is_intact() {
            Some(FullReason::Periodic)
        } else if self.checks.is_broken() {
            Some(FullReason::Unrestorable)
        } else if self.cursor.is_none() {
            Some(FullReason::EmptyTimeline)
        } else if blocked_since.is_some_and(|since| self.checks.has_listed_since(since)) {
            Some(FullReason::StillBlocked)
        } else {
            None
        }
    }

    pub(super) fn open_image(&mut self, context: &mut Context<'_>) -> Option<Action> {
        let (now, is_wanted) = (context.now.elapsed, self.full_reason(context).is_some());
        // No entries are fetched during the request, and it would fail without a quorum. So make it
        // only if the last round reached a member with a quorum, or if there are no rounds yet.
        let is_possible = self.cursor.is_none() || self.changes.member_time_ms.is_some();
        let is_free = matches!(self.full.stage, Stage::Idle) && now >= self.full.retry_at;
        let has_ever_listed = self.checks.has_listed_since(Duration::ZERO);
        if !(is_wanted && is_possible && is_free && has_ever_listed) {
            return None;
        }
        let candidates = context.endpoints.candidates(self.timeline.cluster_id);
        let Some(url) = candidates.into_iter().next() else {
            let error = other(context.endpoints.describe());
            self.fail_full(context, &error, REQUEST_PAUSE_MAX);
            return None;
        };
        let newest = self.cursor.as_ref().map(|cursor| cursor.newest());
        self.full.stage = Stage::Requested(url.clone(), newest);
        Some(Action::OpenImage { url })
    }

    pub(super) fn image_opened(
        &mut self,
        context: &mut Context<'_>,
        started: Moment,
        result: Result<Image, Error>,
    ) -> Result<(), End> {
        let Stage::Requested(url, newest) = mem::take(&mut self.full.stage) else {
            unreachable!("an image was requested");
        };
        let image = match result {
            Ok(image) if image.cluster_id == self.timeline.cluster_id => image,
            result => {
                let foreign = other("the endpoint belongs to another cluster");
                let error = other(format!("{url}: {}", result.err().unwrap_or(foreign)));
                context.endpoints.demote(&url);
                self.fail_full(context, &error, REQUEST_PAUSE_MAX);
                return Ok(());
            }
        };
        // An empty timeline has no history that the image could contradict.
        let Some(cursor) = &mut self.cursor else {
            self.full.stage = Stage::Validated(image, started);
            return Ok(());
        };
        if newest.is_some_and(|it| !can_follow(&it, &image.mark)) {
            return Err(End::Diverged);
        }
        let is_consistent = cursor.record_and_check(image.mark);
        if !is_consistent {
            return Err(End::Diverged);
        }
        self.full.stage = Stage::Opened(image, started);
        Ok(())
    }

    /// Accepts an opened image if the round reached a member with a quorum. Call it at the end of a
    /// round that found no contradiction with the archive.
    pub(super) fn validate_image(&mut self, context: &mut Context<'_>, had_quorum: bool) {
        match mem::take(&mut self.full.stage) {
            Stage::Opened(image, at) if had_quorum => self.full.stage = Stage::Validated(image, at),
            Stage::Opened(..) => {
                let error = other("no member with a quorum responds");
                self.fail_full(context, &error, REQUEST_PAUSE_MAX);
            }
            stage @ (Stage::Idle
            | Stage::Requested(..)
            | Stage::Validated(..)
            | Stage::Writing(..)) => {
                self.full.stage = stage;
            }
        }
    }

    pub(super) fn write_full(&mut self) -> Option<Action> {
        let stage = mem::take(&mut self.full.stage);
        let Stage::Validated(image, requested) = stage else {
            self.full.stage = stage;
            return None;
        };
        let (timeline, lost) = (self.timeline, self.full.lost);
        self.full.stage = Stage::Writing(requested, lost);
        Some(Action::Store(StoreAction::WriteFull {
            timeline,
            image,
            lost,
        }))
    }

    pub(super) fn full_written(
        &mut self,
        context: &mut Context<'_>,
        result: Result<Object, Error>,
    ) {
        let Stage::Writing(requested, recorded) = mem::take(&mut self.full.stage) else {
            unreachable!("a full backup was being written");
        };
        let object = match result {
            Ok(object) => object,
            Err(error) => return self.fail_full(context, &error, DOWNLOAD_PAUSE_MAX),
        };
        info!(%object, bytes = object.bytes, "stored a full backup");
        context.report.succeed(Task::Full);
        context.report.status.written_bytes += object.bytes;
        self.chain.record_written(&object);
        self.checks.restart();
        let full = &mut self.full;
        if full.lost == recorded {
            full.lost = None;
        }
        (full.is_required, full.taken_at) = (false, Some(requested.elapsed));
        // A store that loses every object must not cause one download after another.
        full.unverified = full.unverified.saturating_add(1);
        let pause = context.settings.pause(full.unverified, DOWNLOAD_PAUSE_MAX);
        full.retry_at = context.now.elapsed + pause;

        // The log continues from this full backup if it is the first, or if it is beyond entries
        // that no member has any more. Otherwise the cursor stays where it is.
        match self.cursor.as_ref().map(|it| it.mark().position.index) {
            None => self.start_at(context, object.mark),
            Some(index) if index < object.index() && self.changes.blocked_since().is_some() => {
                let leaves_gap = true;
                self.skip_to(context, object.mark, leaves_gap);
            }
            Some(_) => return,
        }
        self.confirm(context, requested);
    }

    fn fail_full(&mut self, context: &mut Context<'_>, error: &Error, pause_max: Duration) {
        let failures = context.report.fail(context.now, Task::Full, error);
        self.full.retry_at = context.now.elapsed + context.settings.pause(failures, pause_max);
        if self.cursor.is_none() || self.changes.blocked_since().is_some() {
            // No changes can be stored without this full backup, so count that as a failure too.
            context.report.status.failures += 1;
        }
    }
}
