//! Writes one timeline. The submodules share the state in [`Session`].

mod changes;
mod checks;
mod full;

use std::time::Duration;

use tracing::{info, warn};

use super::action::{Action, Lane, SessionOutcome};
use super::chain::Chain;
use super::endpoints::Endpoints;
use super::log::Cursor;
use super::report::Report;
use super::{Moment, Settings};
use crate::archive::{Mark, Timeline};
use changes::Changes;
use checks::Checks;
use full::Full;

pub(super) struct Context<'a> {
    pub(super) now: Moment,
    pub(super) settings: &'a Settings,
    pub(super) encrypts: bool,
    /// Set if the process is to exit once the writes before this time can be restored.
    pub(super) stop_at: Option<Duration>,
    pub(super) endpoints: &'a mut Endpoints,
    pub(super) report: &'a mut Report,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum End {
    /// The cluster's log contradicts the timeline.
    Diverged,
    /// The timeline is encrypted, and this process has no key.
    Encrypted,
}

#[derive(Debug)]
pub(super) struct Session {
    timeline: Timeline,
    /// `None` until the first listing, and while the timeline is empty.
    cursor: Option<Cursor>,
    /// Every write that was acknowledged before this moment is in the cursor's state.
    confirmed: Option<Moment>,
    chain: Chain,
    changes: Changes,
    full: Full,
    checks: Checks,
}

impl Session {
    pub(super) fn new(timeline: Timeline, needs_full: bool) -> Self {
        Self {
            timeline,
            cursor: None,
            confirmed: None,
            chain: Chain::default(),
            changes: Changes::default(),
            full: Full::new(needs_full),
            checks: Checks::default(),
        }
    }

    pub(super) const fn timeline(&self) -> Timeline {
        self.timeline
    }

    pub(super) fn timers(&self) -> impl Iterator<Item = Duration> {
        let (full, checks) = (&self.full, &self.checks);
        [
            self.changes.fetch_at,
            full.retry_at,
            full.due_at,
            checks.list_at,
            checks.prune_at,
        ]
        .into_iter()
    }

    pub(super) fn poll(&mut self, context: &mut Context<'_>, lane: Lane) -> Option<Action> {
        match lane {
            Lane::Log => self
                .continue_changes(context)
                .or_else(|| self.open_image(context))
                .or_else(|| self.start_round(context)),
            Lane::Full => self.write_full(),
            Lane::Check => self.check(context),
            Lane::Prune => self.prune(context),
            Lane::Members => None,
        }
    }

    pub(super) fn handle(
        &mut self,
        context: &mut Context<'_>,
        started: Moment,
        outcome: SessionOutcome,
    ) -> Result<(), End> {
        match outcome {
            SessionOutcome::Fetched(result) => self.fetched(context, started, result)?,
            SessionOutcome::LogWritten(result) => self.log_written(context, result),
            SessionOutcome::ImageOpened(result) => self.image_opened(context, started, result)?,
            SessionOutcome::FullWritten(result) => self.full_written(context, result),
            SessionOutcome::Listed(result) => self.listed(context, started, result)?,
            SessionOutcome::Checked(result) => self.checked(context, result),
            SessionOutcome::Pruned(result) => self.pruned(context, result),
        }
        Ok(())
    }

    fn start_at(&mut self, context: &mut Context<'_>, mark: Mark) {
        info!(timeline = %self.timeline, after = mark.describe(), "storing changes");
        context.report.status.revision = mark.revision;
        self.cursor = Some(Cursor::new(mark));
    }

    /// Moves the cursor to a later state in the archive, because no member can supply the entries
    /// up to it. Does nothing unless fetching is blocked in that way. `leaves_gap` says that the
    /// archive lacks those entries too.
    fn skip_to(&mut self, context: &mut Context<'_>, mark: Mark, leaves_gap: bool) {
        let (Some(cursor), Some(cause)) = (&mut self.cursor, self.changes.resume()) else {
            return;
        };
        if leaves_gap {
            context.report.status.last_gap = Some(context.now);
            let after = cursor.mark().describe();
            warn!(
                after,
                "gap in the backup, which continues from a full backup: {cause}"
            );
        }
        cursor.skip_to(mark);
        context.report.status.revision = mark.revision;
        self.checks.restart();
    }

    fn confirm(&mut self, context: &mut Context<'_>, moment: Moment) {
        self.confirmed = self.confirmed.max(Some(moment));
        if self.checks.is_intact() {
            context.report.status.stored = self.confirmed;
        }
    }
}
