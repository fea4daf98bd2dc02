//! The writer's state machine. It chooses the cluster and the timeline, issues the actions, and
//! decides when to exit. A [`Session`] does the work on the chosen timeline.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tracing::{info, warn};

use super::action::{Action, Lane, Outcome, StoreAction};
use super::endpoints::Endpoints;
use super::report::{Report, Task};
use super::session::{Context, End, Session};
use super::{Moment, Settings, Status};
use crate::archive::{Catalog, Timeline};

const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// A stopping writer gives up once a task has kept failing for this long.
const FAILING_MAX: Duration = Duration::from_secs(5);

/// How long the last changes may take after a signal. Kubernetes kills a pod after 30 s.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

const PLAIN_TEXT: &str = "the backup is encrypted, so this would add plain text to it; pass its \
    public key with --recipient, or choose a new URL for an unencrypted backup";

/// The driver calls [`Self::poll`] until it returns `None`: at the start, after each other call,
/// and at the [deadline](Self::deadline). It passes each action's outcome to [`Self::handle`].
#[derive(Debug, Default)]
pub(super) struct Machine {
    settings: Settings,
    encrypts: bool,
    endpoints: Endpoints,
    report: Report,
    cluster_id: Option<u64>,
    /// The full backups of all timelines, until a session starts.
    timelines: Option<Vec<Catalog>>,
    session: Option<Session>,
    /// Counts the sessions. Outcomes for an earlier one are dropped.
    epoch: u64,
    /// The epoch and the start of each action in flight.
    running: BTreeMap<Lane, (u64, Moment)>,
    probe_at: Duration,
    list_timelines_at: Duration,
    is_announcement_due: bool,
    /// Whether the members were asked to retain their log, which must precede a full backup.
    is_announced: bool,
    /// When the stop was requested. Zero for `backup full`, which exits as soon as it can.
    stop_at: Option<Duration>,
    exit: Option<Result<(), String>>,
}

impl Machine {
    pub(super) fn new(settings: Settings, encrypts: bool) -> Self {
        Self {
            encrypts,
            endpoints: Endpoints::new(&settings.endpoints),
            stop_at: settings.is_once.then_some(Duration::ZERO),
            settings,
            ..Self::default()
        }
    }

    pub(super) const fn status(&self) -> Status {
        self.report.status
    }

    /// Set once the process is to exit. `Ok` promises that every write that was acknowledged before
    /// the call of [`Self::stop`] can be restored.
    pub(super) fn exit(&self) -> Option<Result<(), String>> {
        self.exit.clone()
    }

    pub(super) fn stop(&mut self, now: Moment) {
        if self.settings.is_once {
            self.exit = Some(Err("interrupted before the backup was complete".into()));
        }
        self.stop_at.get_or_insert(now.elapsed);
    }

    pub(super) fn deadline(&self, now: Moment) -> Duration {
        let own = [self.probe_at, self.list_timelines_at];
        let timers = own.into_iter().chain(self.stop_deadline());
        let timers = timers.chain(self.session.iter().flat_map(Session::timers));
        let next = timers.filter(|&at| at > now.elapsed).min();
        next.unwrap_or(now.elapsed + PROBE_INTERVAL)
    }

    pub(super) fn poll(&mut self, now: Moment) -> Option<(Lane, Action)> {
        if self.exit.is_none() {
            self.exit = self.decide_exit(now);
        }
        for lane in [
            Lane::Members,
            Lane::Full,
            Lane::Log,
            Lane::Check,
            Lane::Prune,
        ] {
            if self.exit.is_none()
                && !self.running.contains_key(&lane)
                && let Some(action) = self.next_action(now, lane)
            {
                self.running.insert(lane, (self.epoch, now));
                return Some((lane, action));
            }
        }
        None
    }

    pub(super) fn handle(&mut self, now: Moment, lane: Lane, outcome: Outcome) {
        let (epoch, started) = self.running.remove(&lane).expect("an action in flight");
        match outcome {
            Outcome::EndpointsProbed(probes) => {
                self.endpoints.record(probes);
                self.select_cluster(now);
                self.after_probe(now);
            }
            _ if epoch != self.epoch => {}
            Outcome::Announced => self.is_announced = true,
            Outcome::TimelinesListed(Ok(timelines)) => {
                self.timelines = Some(timelines);
                self.select_cluster(now);
                self.after_probe(now);
            }
            Outcome::TimelinesListed(Err(error)) => {
                let failures = self.report.fail(now, Task::Changes, error);
                self.list_timelines_at =
                    now.elapsed + self.settings.pause(failures, PROBE_INTERVAL);
            }
            Outcome::Session(outcome) => {
                let was_unrestorable = self.report.status.restorable.is_none();
                let (session, mut context) = self.context(now).expect("the epoch's session");
                let (timeline, result) = (
                    session.timeline(),
                    session.handle(&mut context, started, outcome),
                );
                if let Err(end) = result {
                    self.end_session(now, timeline, end);
                }
                // Tell the members when the backup becomes restorable, or stops being so.
                self.is_announcement_due |=
                    was_unrestorable != self.report.status.restorable.is_none();
                if self.report.is_failing(Task::Changes) || self.report.is_failing(Task::Full) {
                    // The endpoints may have changed.
                    let soon = now.elapsed + self.settings.pause(1, PROBE_INTERVAL);
                    self.probe_at = self.probe_at.min(soon);
                }
            }
        }
    }

    fn next_action(&mut self, now: Moment, lane: Lane) -> Option<Action> {
        match lane {
            Lane::Members => self.contact_members(now),
            Lane::Check if self.session.is_none() => {
                let is_due = self.timelines.is_none() && now.elapsed >= self.list_timelines_at;
                is_due.then_some(Action::Store(StoreAction::ListTimelines))
            }
            // The log lane also requests full backups. The members must retain their log first, or
            // the entries after a full backup could be gone before they are fetched.
            Lane::Log if !self.is_announced && !self.settings.is_once => None,
            Lane::Log | Lane::Full | Lane::Check | Lane::Prune => {
                let (session, mut context) = self.context(now)?;
                session.poll(&mut context, lane)
            }
        }
    }

    fn context(&mut self, now: Moment) -> Option<(&mut Session, Context<'_>)> {
        let context = Context {
            now,
            settings: &self.settings,
            encrypts: self.encrypts,
            stop_at: self.stop_at,
            endpoints: &mut self.endpoints,
            report: &mut self.report,
        };
        Some((self.session.as_mut()?, context))
    }

    fn contact_members(&mut self, now: Moment) -> Option<Action> {
        if let Some(cluster_id) = self.cluster_id
            && !self.settings.is_once
            && !self.endpoints.has_unprobed()
            && self.is_announcement_due
        {
            self.is_announcement_due = false;
            return Some(Action::Announce {
                urls: self.endpoints.members(cluster_id),
                restorable_age: self.report.status.restorable.map(|it| it.age(now)),
            });
        }
        let is_due = now.elapsed >= self.probe_at || self.endpoints.has_unprobed();
        is_due.then(|| Action::ProbeEndpoints(self.endpoints.all()))
    }

    fn after_probe(&mut self, now: Moment) {
        let Some(cluster_id) = self.cluster_id else {
            self.probe_at = now.elapsed + self.settings.pause(1, PROBE_INTERVAL);
            return;
        };
        self.probe_at = now.elapsed + PROBE_INTERVAL;
        self.endpoints.learn(cluster_id);
        self.is_announcement_due = true;
        let foreign = self.endpoints.foreign(cluster_id);
        let previous = std::mem::replace(&mut self.report.status.foreign_endpoints, foreign);
        if foreign > previous {
            warn!(
                cluster = format!("{cluster_id:x}"),
                endpoints = self.endpoints.describe(),
                "ignoring endpoints that belong to another cluster; correct --endpoints"
            );
        }
    }

    fn select_cluster(&mut self, now: Moment) {
        let majority = self.endpoints.majority();
        if self.cluster_id.is_some() && majority.is_some() && majority != self.cluster_id {
            self.record_cluster_change(now);
            (self.cluster_id, self.timelines, self.is_announced) = (majority, None, false);
            self.replace_session(None);
        }
        if !self.endpoints.has_probed() {
            return;
        }
        let Some(timelines) = self.timelines.take() else {
            return;
        };
        let archived: BTreeSet<_> = timelines.iter().map(|it| it.timeline.cluster_id).collect();
        let chosen = self.cluster_id.or(majority);
        let Some(cluster_id) = chosen.or_else(|| self.endpoints.only_candidate(&archived)) else {
            let error = format!(
                "no cluster has a majority of the endpoints ({}); start its members, or correct \
                 --endpoints",
                self.endpoints.describe()
            );
            self.report.fail(now, Task::Changes, error);
            self.timelines = Some(timelines);
            return;
        };
        self.start_session(now, cluster_id, &timelines);
    }

    fn start_session(&mut self, now: Moment, cluster_id: u64, timelines: &[Catalog]) {
        let (own, others): (Vec<_>, Vec<_>) = timelines
            .iter()
            .partition(|it| it.timeline.cluster_id == cluster_id);
        for Catalog { timeline, .. } in &others {
            warn!(%timeline, "the destination holds another cluster's backup; leaving it as it is");
        }
        let mut newest_of_others = others.iter().filter_map(|it| it.objects.last());
        let newest = own.iter().rev().find_map(|it| it.objects.last());
        let is_encrypted = match newest {
            Some(full) => full.is_encrypted,
            None => newest_of_others.clone().any(|full| full.is_encrypted),
        };
        if is_encrypted && !self.encrypts {
            self.exit = Some(Err(PLAIN_TEXT.into()));
            return;
        }
        // The cluster has changed if another cluster has the newest full backup. Taking a full
        // backup now keeps the next process from reporting the same change again.
        let own_time = newest.map(|it| it.mark.time_ms);
        let is_cluster_change = newest_of_others.any(|it| Some(it.mark.time_ms) > own_time);
        if is_cluster_change && self.cluster_id.is_none() {
            self.record_cluster_change(now);
        }
        self.cluster_id = Some(cluster_id);
        let timeline = own
            .last()
            .map_or(Timeline::new(cluster_id, 1), |it| it.timeline);
        let needs_full = is_cluster_change || self.settings.is_once;
        self.replace_session(Some(Session::new(timeline, needs_full)));
    }

    fn record_cluster_change(&mut self, now: Moment) {
        self.report.status.last_cluster_change = Some(now);
        warn!(
            endpoints = self.endpoints.describe(),
            "the endpoints now belong to another cluster; the previous one is no longer backed up"
        );
    }

    fn end_session(&mut self, now: Moment, timeline: Timeline, end: End) {
        match end {
            End::Encrypted => self.exit = Some(Err(PLAIN_TEXT.into())),
            End::Diverged => {
                warn!(%timeline, "the cluster's log went back; starting a new timeline");
                self.report.status.last_cluster_change = Some(now);
                // Another process may have started the next timeline, with a full backup.
                let next = Timeline::new(timeline.cluster_id, timeline.number.saturating_add(1));
                self.replace_session(Some(Session::new(next, self.settings.is_once)));
            }
        }
    }

    fn replace_session(&mut self, session: Option<Session>) {
        self.report.clear_restorable();
        self.report.status.timeline = session.as_ref().map(Session::timeline);
        self.report.status.last_full = None;
        (self.session, self.is_announcement_due) = (session, true);
        self.epoch += 1;
    }

    fn stop_deadline(&self) -> Option<Duration> {
        let stop_at = self.stop_at.filter(|_| !self.settings.is_once)?;
        Some(stop_at + STOP_TIMEOUT)
    }

    fn decide_exit(&self, now: Moment) -> Option<Result<(), String>> {
        let (stop_at, status) = (self.stop_at?, &self.report.status);
        if status.restorable.is_some_and(|it| it.elapsed >= stop_at) {
            info!("stopped");
            return Some(Ok(()));
        }
        // Only the part of a streak since the stop counts.
        let mut streaks = self.report.streaks();
        let persistent_failure = streaks.find(|it| it.last >= it.first.max(stop_at) + FAILING_MAX);
        let is_timed_out = self.stop_deadline().is_some_and(|at| now.elapsed >= at);
        let cause = match persistent_failure {
            Some(streak) => streak.error.clone(),
            None if is_timed_out => format!("they were not stored within {STOP_TIMEOUT:?}"),
            None => return None,
        };
        Some(Err(match status.latest {
            _ if self.settings.is_once => cause,
            Some(mark) => format!(
                "stopped, but the changes after {} may be missing from the backup: {cause}",
                mark.describe()
            ),
            None => format!("stopped, but the latest changes may not be restorable: {cause}"),
        }))
    }
}
