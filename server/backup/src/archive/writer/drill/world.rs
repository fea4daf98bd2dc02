//! The event loop: virtual time, the writer processes, and the effects of their actions, which it
//! performs on the model clusters and the `bucket` after a random delay.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_core::rng::Rng;
use tokio::runtime::Handle;

use super::checker::Checker;
use super::cluster::{Cluster, unix_ms};
use super::faults::Fault;
use super::store::{Bucket, Damage};
use super::{Counts, trace};
use crate::archive::protocol::Probe;
use crate::archive::writer::action::{Action, Lane, Outcome, SessionOutcome, StoreAction};
use crate::archive::writer::machine::Machine;
use crate::archive::writer::{Moment, Settings, Status};
use crate::archive::{Archive, Error, other};

const FAULT_PERIOD: Duration = Duration::from_secs(120);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(200);

const URLS: [&str; 3] = ["a", "b", "c"];

#[derive(Clone, Copy, Default)]
pub(super) struct Endpoint {
    pub(super) cluster: usize,
    pub(super) is_down: bool,
    pub(super) offset_ms: i64,
}

pub(super) struct Process {
    pub(super) machine: Machine,
    pub(super) started: Duration,
    pub(super) key: Option<u32>,
    pub(super) is_once: bool,
    pub(super) stopped_at: Option<Duration>,
    pub(super) status: Status,
    /// The checker's `damage` count when this process last requested a listing.
    pub(super) damage_at_listing: u64,
    /// The same, for the last listing whose check has passed.
    pub(super) damage_at_check: u64,
    archive: Archive,
    wake_at: Option<Duration>,
}

/// A scheduled event. Each `u64` is the ID of a process.
pub(super) enum Event {
    Write,
    Fault,
    Undo(Fault),
    /// The action takes effect. Its outcome arrives later.
    Perform(u64, Lane, Action),
    Deliver(u64, Lane, Outcome),
    Wake(u64),
}

pub(super) struct World {
    pub(super) now: Duration,
    pub(super) rng: Rng,
    pub(super) counts: Counts,
    pub(super) settings: Settings,
    /// An unrelated ("foreign") cluster, then the operator's cluster and its successors.
    pub(super) clusters: Vec<Cluster>,
    pub(super) endpoints: [Endpoint; 3],
    pub(super) bucket: Bucket,
    pub(super) processes: BTreeMap<u64, Process>,
    pub(super) key: Option<u32>,
    pub(super) offset_ms: i64,
    pub(super) checker: Checker,
    events: BTreeMap<(Duration, u64), Event>,
    last_id: u64,
    is_traced: bool,
}

impl World {
    pub(super) fn new(seed: u64, runtime: &Handle) -> Self {
        let mut rng = Rng::new(seed);
        let mut seconds = |choices: &[u64]| Duration::from_secs(*pick(&mut rng, choices));
        let settings = Settings {
            endpoints: URLS.map(str::to_owned).into(),
            interval: Duration::from_secs(2),
            full_interval: seconds(&[30, 21_600, 21_600]),
            retention: seconds(&[0, 1, 45, 604_800]),
            is_once: false,
        };
        let endpoint = Endpoint {
            cluster: 1,
            ..Endpoint::default()
        };
        Self {
            now: Duration::ZERO,
            key: (rng.below(5) == 0).then_some(0),
            rng,
            counts: Counts::new(),
            settings,
            clusters: vec![
                Cluster::new(0xf0, Duration::ZERO),
                Cluster::new(1, Duration::ZERO),
            ],
            endpoints: [endpoint; 3],
            bucket: Bucket::new(runtime),
            processes: BTreeMap::new(),
            offset_ms: 0,
            checker: Checker::default(),
            events: BTreeMap::new(),
            last_id: 0,
            is_traced: std::env::var_os("QUORATE_DRILL_TRACE").is_some(),
        }
    }

    pub(super) fn run(&mut self) -> Result<(), String> {
        self.start_process(self.key, false);
        self.schedule(1000, Event::Write);
        self.run_until_healthy()?;
        self.schedule(5000, Event::Fault);
        let end = self.now + FAULT_PERIOD;
        while self.now < end {
            self.step()?;
        }
        self.events
            .retain(|_, it| !matches!(it, Event::Fault | Event::Undo(_)));
        self.heal();
        self.run_until_healthy()?;
        self.check_archive()
    }

    /// Runs until a process has found every write before now restorable.
    fn run_until_healthy(&mut self) -> Result<(), String> {
        let (since, own) = (self.now, self.clusters.last().expect("a cluster").id);
        let is_healthy = |process: &Process| {
            let status = &process.status;
            status.timeline.is_some_and(|it| it.cluster_id == own)
                && status
                    .restorable
                    .is_some_and(|it| process.started + it.elapsed > since)
        };
        while !self.processes.values().any(is_healthy) {
            if self.now > since + RECOVERY_TIMEOUT {
                return Err("the backup did not recover after the faults had ended".into());
            }
            self.keep_running();
            self.step()?;
        }
        Ok(())
    }

    fn step(&mut self) -> Result<(), String> {
        let ((at, _), event) = self.events.pop_first().expect("the writes never end");
        // Advance by at least 10 µs, so that no two log entries get the same stamp (cluster time).
        self.now = at.max(self.now + Duration::from_micros(10));
        match event {
            Event::Write => self.write(),
            Event::Fault => self.inject()?,
            Event::Undo(fault) => self.undo(fault),
            Event::Perform(id, lane, action) => {
                if self.processes.contains_key(&id) {
                    let delay_ms = self.delay_ms(&action);
                    let outcome = self.perform(id, action)?;
                    self.schedule(delay_ms, Event::Deliver(id, lane, outcome));
                }
            }
            Event::Deliver(id, lane, outcome) => {
                if let Some(now) = self.moment(id) {
                    self.log(format_args!("{id} gets {outcome:?}"));
                    // If the object was lost before its write is acknowledged, an earlier listing
                    // cannot have told the writer so. Count the damage again, to require a later
                    // listing.
                    if let Outcome::Session(SessionOutcome::LogWritten(Ok(object))) = &outcome
                        && self.checker.damage > 0
                        && !self.bucket.objects().contains(object)
                    {
                        self.checker.damage += 1;
                    }
                    self.process(id).machine.handle(now, lane, outcome);
                    self.poll(id)?;
                }
            }
            Event::Wake(id) => self.poll(id)?,
        }
        Ok(())
    }

    fn write(&mut self) {
        let key = format!("key{}", self.rng.below(5));
        let value = (self.rng.below(5) > 0).then(|| self.rng.next_u64().to_string());
        for cluster in self.clusters.iter_mut().filter(|it| it.has_quorum) {
            let value = value.as_ref().map(|it| format!("{it} in {}", cluster.id));
            cluster.write(self.now, &key, value);
        }
        let pause_ms = *pick(&mut self.rng, &[20, 300, 1000, 3000, 12_000]);
        self.schedule(pause_ms, Event::Write);
    }

    pub(super) fn start_process(&mut self, key: Option<u32>, is_once: bool) {
        let mut settings = self.settings.clone();
        settings.is_once = is_once;
        let process = Process {
            machine: Machine::new(settings, key.is_some()),
            started: self.now,
            key,
            is_once,
            stopped_at: is_once.then_some(self.now),
            status: Status::default(),
            damage_at_listing: 0,
            damage_at_check: 0,
            archive: self.bucket.open(key, 0..0),
            wake_at: None,
        };
        self.last_id += 1;
        self.processes.insert(self.last_id, process);
        self.schedule(0, Event::Wake(self.last_id));
    }

    pub(super) fn keep_running(&mut self) {
        if self
            .processes
            .values()
            .all(|it| it.stopped_at.is_some() || it.key != self.key)
        {
            self.start_process(self.key, false);
        }
    }

    pub(super) fn process(&mut self, id: u64) -> &mut Process {
        self.processes.get_mut(&id).expect("a running process")
    }

    pub(super) fn moment(&self, id: u64) -> Option<Moment> {
        Some(Moment {
            elapsed: self.now - self.processes.get(&id)?.started,
            unix_ms: unix_ms(self.now, self.offset_ms),
        })
    }

    pub(super) fn poll(&mut self, id: u64) -> Result<(), String> {
        let Some(now) = self.moment(id) else {
            return Ok(());
        };
        while let Some((lane, action)) = self.process(id).machine.poll(now) {
            self.log(format_args!("{id} asks {action:?}"));
            if matches!(action, Action::Store(StoreAction::List { .. })) {
                self.process(id).damage_at_listing = self.checker.damage;
            }
            let delay_ms = self.delay_ms(&action);
            self.schedule(delay_ms, Event::Perform(id, lane, action));
        }
        self.check_process(id)?;
        let (true_now, process) = (self.now, self.process(id));
        let deadline = process.started + process.machine.deadline(now);
        if process.machine.exit().is_some() {
            self.processes.remove(&id);
        } else if process
            .wake_at
            .is_none_or(|at| at <= true_now || deadline < at)
        {
            process.wake_at = Some(deadline);
            self.last_id += 1;
            self.events
                .insert((deadline, self.last_id), Event::Wake(id));
        }
        Ok(())
    }

    fn delay_ms(&mut self, action: &Action) -> u64 {
        let limit = match action {
            Action::Store(StoreAction::WriteFull { .. }) => self.bucket.delay_ms * 8,
            Action::Store(_) => self.bucket.delay_ms,
            Action::ProbeEndpoints(_)
            | Action::Announce { .. }
            | Action::Fetch { .. }
            | Action::OpenImage { .. } => *pick(&mut self.rng, &[5, 5, 5, 5, 5, 500]),
        };
        1 + self.rng.below(limit)
    }

    fn perform(&mut self, id: u64, action: Action) -> Result<Outcome, String> {
        Ok(match action {
            Action::ProbeEndpoints(urls) => {
                let probe = |(cluster, _): (&Cluster, u64)| Probe {
                    cluster_id: cluster.id,
                    client_urls: self.client_urls(cluster),
                };
                let results = urls
                    .iter()
                    .map(|it| (it.clone(), self.reach(it).map(probe)));
                Outcome::EndpointsProbed(results.collect())
            }
            Action::Announce { .. } => Outcome::Announced,
            Action::Fetch { url, after } => {
                let limit = *pick(&mut self.rng, &[2, 100, 100]);
                let reached = self.reach(&url);
                let response = reached.map(|(it, time)| it.log(self.now, time, after.index, limit));
                Outcome::Session(SessionOutcome::Fetched(response))
            }
            Action::OpenImage { url } => {
                let image = self.reach(&url).and_then(|(cluster, time)| {
                    let image = cluster.has_quorum.then(|| cluster.image(self.now, time));
                    image.ok_or_else(|| other("no quorum"))
                });
                Outcome::Session(SessionOutcome::ImageOpened(image))
            }
            Action::Store(action) => self.perform_on_store(id, action)?,
        })
    }

    /// The foreign cluster has further members, which are not among the endpoints.
    fn client_urls(&self, cluster: &Cluster) -> Vec<String> {
        let urls: &[_] = if cluster.id == self.clusters[0].id {
            &["x", "y", "z"]
        } else {
            &URLS
        };
        urls.iter().map(|&url| url.to_owned()).collect()
    }

    fn reach(&self, url: &str) -> Result<(&Cluster, u64), Error> {
        let position = URLS.iter().position(|&it| it == url);
        let endpoint = position.map_or_else(Endpoint::default, |it| self.endpoints[it]);
        let time = unix_ms(self.now, endpoint.offset_ms);
        let reached = (!endpoint.is_down).then_some((&self.clusters[endpoint.cluster], time));
        reached.ok_or_else(|| other("connection refused"))
    }

    fn perform_on_store(&mut self, id: u64, action: StoreAction) -> Result<Outcome, String> {
        let is_write = matches!(
            action,
            StoreAction::WriteLog { .. } | StoreAction::WriteFull { .. }
        );
        let is_limited = is_write && self.bucket.capacity < usize::MAX;
        if self.bucket.is_down || is_limited && self.bucket.objects().len() >= self.bucket.capacity
        {
            return Ok(failure(&action));
        }
        if matches!(action, StoreAction::WriteFull { lost: Some(_), .. }) {
            // The writer is recording that objects were deleted too early. That is justified only
            // after damage, or after a jump of the clocks, which can shorten a small retention.
            let has_jumped = self.clusters.iter().any(|it| it.offsets.len() > 1);
            if self.checker.damage == 0 && !has_jumped {
                return Err("it reports a loss, but only expired objects were deleted".into());
            }
            self.count("loss recorded");
        }
        let lost_response = failure(&action);
        let outcome = action.perform(&self.process(id).archive);
        if let Outcome::Session(SessionOutcome::Pruned(Ok(pruned))) = outcome {
            self.check_pruned(pruned)?;
        }
        if let Outcome::Session(
            SessionOutcome::LogWritten(Ok(object)) | SessionOutcome::FullWritten(Ok(object)),
        ) = &outcome
        {
            self.check_written(id, object)?;
            // An unreliability of `n` affects one write in `n`, in one of two ways.
            match self.bucket.unreliability.map(|it| self.rng.below(2 * it)) {
                Some(0) => return Ok(lost_response),
                Some(1) => self.damage(object, Damage::Vanish),
                Some(_) | None => {}
            }
        }
        Ok(outcome)
    }

    pub(super) fn schedule(&mut self, delay_ms: u64, event: Event) {
        self.last_id += 1;
        let at = self.now + Duration::from_millis(delay_ms);
        self.events.insert((at, self.last_id), event);
    }

    pub(super) fn count(&mut self, name: &'static str) {
        *self.counts.entry(name).or_default() += 1;
    }

    pub(super) fn log(&self, line: std::fmt::Arguments<'_>) {
        trace(format_args!("{:10.3?} {line}", self.now), self.is_traced);
    }
}

fn failure(action: &StoreAction) -> Outcome {
    let error = other("the store failed");
    Outcome::Session(match action {
        StoreAction::ListTimelines => return Outcome::TimelinesListed(Err(error)),
        StoreAction::List { .. } => SessionOutcome::Listed(Err(error)),
        StoreAction::Check(_) => SessionOutcome::Checked(Err(error)),
        StoreAction::WriteLog { .. } => SessionOutcome::LogWritten(Err(error)),
        StoreAction::WriteFull { .. } => SessionOutcome::FullWritten(Err(error)),
        StoreAction::Prune { .. } => SessionOutcome::Pruned(Err(error)),
    })
}

pub(super) fn pick<'a, T>(rng: &mut Rng, choices: &'a [T]) -> &'a T {
    &choices[usize::try_from(rng.below(choices.len() as u64)).expect("an index")]
}
