//! Fetches new log entries and stores them. In each round, the writer tries one member after
//! another until one supplies a page, which is stored as one log object.

use std::collections::VecDeque;
use std::time::Duration;

use super::{Context, End, Session};
use crate::archive::protocol::LogResponse;
use crate::archive::writer::Moment;
use crate::archive::writer::action::{Action, StoreAction};
use crate::archive::writer::log::{FetchOutcome, Page};
use crate::archive::writer::report::Task;
use crate::archive::{Error, Mark, Object, other};

/// After this many intervals without a change, an empty log object records that the cluster was
/// idle.
pub(super) const IDLE_INTERVALS: u32 = 30;

/// How long to wait for a member that is down, if only it may have the next entries.
const MISSING_TIMEOUT: Duration = Duration::from_secs(30);

const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);

const NOT_RETAINED: &str = "no member has the next changes any more, as after \
    --force-new-cluster or a purge; to bridge longer outages, raise --backup-log-bytes on the \
    members";
const FORCED: &str = "the revision moved ahead outside the log, as after --force-new-cluster";

#[derive(Debug, Default)]
pub(super) struct Changes {
    pub(super) fetch_at: Duration,
    round_at: Option<Duration>,
    round: Option<Round>,
    /// The moment is set if the page has every write that was acknowledged before it.
    page: Option<(Page, Option<Moment>)>,
    missing_since: Option<Duration>,
    /// Since when, and why, the log cannot be continued from the cursor. The cursor must then skip
    /// to a later state in the archive, such as a new full backup.
    blocked: Option<(Duration, &'static str)>,
    /// A member's Unix time, if the last round reached a member with a quorum.
    pub(super) member_time_ms: Option<u64>,
    pub(super) last_write_failed: bool,
}

#[derive(Debug)]
struct Round {
    urls: VecDeque<String>,
    /// The newest known state when the round began, by which a log that went back is detected.
    newest: Mark,
    is_missing: bool,
    errors: Vec<String>,
}

impl Changes {
    pub(super) fn blocked_since(&self) -> Option<Duration> {
        self.blocked.map(|(since, _)| since)
    }

    /// Prepares for a cursor that has skipped entries, and returns the reason why it had to.
    pub(super) fn resume(&mut self) -> Option<&'static str> {
        let (_, cause) = self.blocked.take()?;
        (self.round, self.missing_since, self.fetch_at) = (None, None, Duration::ZERO);
        Some(cause)
    }
}

impl Session {
    pub(super) fn continue_changes(&mut self, context: &mut Context<'_>) -> Option<Action> {
        let after = self.cursor.as_ref()?.mark().position;
        if let Some((page, _)) = &self.changes.page {
            return Some(Action::Store(StoreAction::WriteLog {
                timeline: self.timeline,
                after: after.index,
                mark: page.mark,
                frames: page.frames.clone(),
            }));
        }
        let Some(url) = self.changes.round.as_ref()?.urls.front().cloned() else {
            self.finish_round(context);
            return None;
        };
        Some(Action::Fetch { url, after })
    }

    pub(super) fn start_round(&mut self, context: &mut Context<'_>) -> Option<Action> {
        let (newest, now) = (self.cursor.as_ref()?.newest(), context.now.elapsed);
        // If no round has begun since a stop was requested, one starts at once.
        let is_final_round = context.stop_at > self.changes.round_at;
        if now < self.changes.fetch_at && !is_final_round && !self.full.awaits_round() {
            return None;
        }
        self.changes.round_at = Some(now);
        self.changes.fetch_at = now + context.settings.interval;
        self.changes.member_time_ms = None;
        self.changes.round = Some(Round {
            urls: context
                .endpoints
                .candidates(self.timeline.cluster_id)
                .into(),
            newest,
            is_missing: false,
            errors: Vec::new(),
        });
        self.continue_changes(context)
    }

    pub(super) fn fetched(
        &mut self,
        context: &mut Context<'_>,
        started: Moment,
        result: Result<LogResponse, Error>,
    ) -> Result<(), End> {
        // If the round is gone, the cursor has moved since the request, so drop the response.
        let (Some(cursor), Some(round)) = (&self.cursor, &mut self.changes.round) else {
            return Ok(());
        };
        let url = round.urls.pop_front().expect("the URL of this request");
        let next = result.and_then(|response| {
            if response.cluster_id != self.timeline.cluster_id {
                return Err(other("the endpoint belongs to another cluster"));
            }
            let next = cursor.interpret(&response, round.newest)?;
            // A member without a quorum (no `current_at`) may lag. The entries that it sends are
            // committed and can be stored, but an empty response does not show that there are none.
            let has_entries = matches!(&next, FetchOutcome::Page(page) if !page.frames.is_empty());
            if response.current_at.is_none() && !has_entries {
                return Err(other("the member has no quorum"));
            }
            self.changes.member_time_ms = response.current_at;
            Ok(next)
        });
        match next {
            Ok(FetchOutcome::Page(page)) => {
                context.endpoints.prefer(&url);
                self.close_round(context);
                self.accept_page(context, started, page);
            }
            Ok(FetchOutcome::ForcedNewCluster) => {
                self.close_round(context);
                self.mark_blocked(context, FORCED);
            }
            Ok(FetchOutcome::Diverged) => return Err(End::Diverged),
            Ok(FetchOutcome::Missing) => round.is_missing = true,
            Err(error) => round.errors.push(format!("{url}: {error}")),
        }
        Ok(())
    }

    /// Ends the round, and accepts or rejects a full backup that was waiting for its result.
    fn close_round(&mut self, context: &mut Context<'_>) -> Option<Round> {
        self.validate_image(context, self.changes.member_time_ms.is_some());
        self.changes.round.take()
    }

    fn finish_round(&mut self, context: &mut Context<'_>) {
        let Some(round) = self.close_round(context) else {
            return;
        };
        let (now, errors) = (context.now.elapsed, round.errors.join("; "));
        let error = if round.is_missing {
            let since = *self.changes.missing_since.get_or_insert(now);
            if errors.is_empty() || context.settings.is_once || now >= since + MISSING_TIMEOUT {
                return self.mark_blocked(context, NOT_RETAINED);
            }
            format!("the next changes may be only on a member that does not respond: {errors}")
        } else if errors.is_empty() {
            context.endpoints.describe()
        } else {
            errors
        };
        self.fail_changes(context, &error);
    }

    fn mark_blocked(&mut self, context: &Context<'_>, cause: &'static str) {
        self.changes
            .blocked
            .get_or_insert((context.now.elapsed, cause));
    }

    fn accept_page(&mut self, context: &mut Context<'_>, started: Moment, page: Page) {
        let cursor = self.cursor.as_mut().expect("a page follows a cursor");
        (self.changes.missing_since, self.changes.blocked) = (None, None);
        let is_current = self.changes.member_time_ms.is_some() && !page.has_more;
        let complete_as_of = is_current.then_some(started);
        let idle = Duration::from_millis(page.mark.time_ms.saturating_sub(cursor.mark().time_ms));
        // A stop was requested, and the writes up to it are not confirmed as stored yet. This last
        // round also records a shorter idle time, so that a restore can name any time up to the
        // stop.
        let is_last_round =
            !context.settings.is_once && context.stop_at > self.confirmed.map(|it| it.elapsed);
        let records_idle =
            idle >= context.settings.interval * IDLE_INTERVALS || is_last_round && !idle.is_zero();
        if page.frames.is_empty() && !records_idle {
            return self.complete_changes(context, complete_as_of);
        }
        // Add the page's end to the states that later responses must agree with. Do so before the
        // write, because a write that fails may still have reached the store.
        let is_consistent = cursor.record_and_check(page.mark);
        debug_assert!(is_consistent, "the page was compared with the known states");
        self.changes.page = Some((page, complete_as_of));
    }

    pub(super) fn log_written(&mut self, context: &mut Context<'_>, result: Result<Object, Error>) {
        let (page, complete_as_of) = self.changes.page.take().expect("the page of this write");
        let previous_write_failed =
            std::mem::replace(&mut self.changes.last_write_failed, result.is_err());
        let object = match result {
            Ok(object) => object,
            Err(error) => return self.fail_changes(context, &error.to_string()),
        };
        // The store accepts writes again, so a failed full backup may be retried at once.
        if previous_write_failed {
            self.full.retry_at = Duration::ZERO;
        }
        if page.has_more {
            self.changes.fetch_at = Duration::ZERO;
        }
        context.report.status.written_bytes += object.bytes;
        context.report.status.revision = page.mark.revision;
        self.chain.record_written(&object);
        self.cursor
            .as_mut()
            .expect("a page follows a cursor")
            .advance(page);
        self.complete_changes(context, complete_as_of);
    }

    /// Reports success. If `complete_as_of` is set, all writes acknowledged before it are stored.
    fn complete_changes(&mut self, context: &mut Context<'_>, complete_as_of: Option<Moment>) {
        context.report.succeed(Task::Changes);
        if let Some(moment) = complete_as_of {
            self.confirm(context, moment);
        }
    }

    fn fail_changes(&mut self, context: &mut Context<'_>, error: &str) {
        let failures = context.report.fail(context.now, Task::Changes, error);
        let pause = context.settings.pause(failures, RETRY_PAUSE_MAX);
        self.changes.fetch_at = context.now.elapsed + pause;
    }
}
