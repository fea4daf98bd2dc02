//! The optional record of messages, roles, writes, requests and faults that the diagram shows.

mod items;
mod ring;

use std::collections::BTreeMap;

use quorate_core::{LogId, NodeId, raft};

pub use items::{
    Band, BandName, Change, HEARTBEAT, Job, MESSAGE_KINDS, Mark, Message, Notice, Operation,
    Outcome, Part, Progress, Sign, Standing, Transfer, Try, Writing,
};
pub use ring::Ring;

use crate::env::clock::Time;
use crate::faults::kind::Counters;
use crate::world::event::Event;

/// The timeline of a run, if one is recorded.
#[derive(Debug, Default)]
pub enum Timeline {
    /// Recording is disabled.
    #[default]
    Off,
    /// Recording is enabled.
    On(Box<Recording>),
}

/// The part of a run to record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// Before this time, only the nodes' states are tracked.
    pub from: Time,
    /// The run ends here.
    pub to: Time,
}

impl Default for Span {
    fn default() -> Self {
        Self {
            from: Time(0),
            to: Time(u64::MAX),
        }
    }
}

/// The recorded items.
#[derive(Debug, Default)]
pub struct Recording {
    pub(crate) span: Span,
    pub(crate) now: Time,
    pub(crate) step: u64,
    /// The event being handled.
    pub(crate) event: Option<Event>,
    /// The faults so far.
    pub(crate) counters: Counters,
    /// The number of messages lost to queue overflow (N10).
    pub(crate) overflows: u64,
    /// The message about to be sent, with its sender and receiver.
    pub(crate) leaving: Option<(usize, NodeId, raft::Message)>,
    /// Whether the heal phase has begun.
    pub(crate) is_healing: bool,
    /// Messages.
    pub messages: Ring<Message>,
    /// Roles and terms, with the reason of a crash.
    pub standings: Ring<Change<Standing>>,
    /// Changes of log indexes, with any truncation.
    pub progress: Ring<Change<Progress>>,
    /// Disk jobs.
    pub writings: Ring<Writing>,
    /// Faults that have a duration.
    pub bands: Ring<Band>,
    /// Point events.
    pub marks: Ring<Mark>,
    /// Snapshots.
    pub transfers: Ring<Transfer>,
    /// Watch notifications.
    pub notices: Ring<Notice>,
    /// Operations, by number.
    pub operations: BTreeMap<u64, Operation>,
    /// The description and key of every entry seen in any log.
    pub entries: BTreeMap<LogId, (String, String)>,
    /// The last observed state of each node.
    last_states: BTreeMap<usize, (Standing, Progress)>,
    /// Bands that have not ended.
    open: BTreeMap<BandName, Band>,
    /// Disk jobs in progress, in order of submission.
    busy: BTreeMap<(usize, Job, u64), Writing>,
    /// Snapshot transfers in progress, by number.
    carried: BTreeMap<u64, Transfer>,
}

impl Timeline {
    /// Creates a timeline that records `span`.
    #[must_use]
    pub fn of(span: Span) -> Self {
        Self::On(Box::new(Recording {
            span,
            ..Recording::default()
        }))
    }

    /// Whether recording is enabled.
    #[must_use]
    pub const fn is_on(&self) -> bool {
        matches!(self, Self::On(_))
    }

    /// An event is about to be handled.
    pub fn begins(&mut self, now: Time, step: u64, event: &Event) {
        if let Self::On(film) = self {
            (film.now, film.step) = (now, step);
            film.event = Some(event.clone());
        }
    }

    /// Records a message before it is checked, so that it is shown if sending it is a violation.
    pub fn leaves(&mut self, from: usize, to: NodeId, message: &raft::Message) {
        if let Self::On(film) = self {
            film.leaving = Some((from, to, message.clone()));
        }
    }

    /// The recording, if enabled.
    #[must_use]
    pub fn film(&mut self) -> Option<&mut Recording> {
        match self {
            Self::Off => None,
            Self::On(film) => Some(film),
        }
    }

    /// Whether the run should continue, which it does until the recorded span ends.
    #[must_use]
    pub fn goes_on(&self, now: Time) -> bool {
        match self {
            Self::Off => true,
            Self::On(film) => now <= film.span.to,
        }
    }
}

impl Recording {
    fn is_wanted(&self) -> bool {
        self.now >= self.span.from
    }

    /// Records a delivered or lost message.
    pub(crate) fn message(&mut self, message: Message) {
        if self.is_wanted() {
            self.messages.push(message);
        }
    }

    /// Records a watch notification.
    pub(crate) fn notice(&mut self, client: usize, node_index: usize, text: String, index: u64) {
        if self.is_wanted() {
            let (at, step) = (self.now, self.step);
            self.notices.push(Notice {
                client,
                seat: node_index,
                at,
                step,
                text,
                index,
            });
        }
    }

    /// Records a point event.
    pub(crate) fn mark(&mut self, sign: Sign, node_index: Option<usize>, text: String) {
        let (at, step) = (self.now, self.step);
        self.marks.push(Mark {
            sign,
            seat: node_index,
            at,
            step,
            text,
        });
    }

    /// Records a node's role and term. `why` is called only if they changed.
    pub(crate) fn record_standing(
        &mut self,
        node_index: usize,
        now: Standing,
        why: impl FnOnce() -> String,
    ) {
        let (at, step) = (self.now, self.step);
        let (last_states, _) = self
            .last_states
            .entry(node_index)
            .or_insert((Standing::without(Part::Down), Progress::default()));
        if *last_states == now {
            return;
        }
        *last_states = now;
        self.standings.push(Change {
            seat: node_index,
            at,
            step,
            now,
            why: why(),
        });
        if now.part == Part::Down {
            self.drop_writes(node_index);
        }
    }

    /// The last recorded log indexes of a node.
    pub(crate) fn came(&self, node_index: usize) -> Progress {
        self.last_states
            .get(&node_index)
            .map_or_else(Progress::default, |s| s.1)
    }

    /// Records a node's log indexes. `why` describes any truncation.
    pub(crate) fn comes(&mut self, node_index: usize, now: Progress, why: String) {
        let (at, step) = (self.now, self.step);
        if let Some((_, came)) = self.last_states.get_mut(&node_index)
            && *came != now
        {
            *came = now;
            if self.now >= self.span.from {
                self.progress.push(Change {
                    seat: node_index,
                    at,
                    step,
                    now,
                    why,
                });
            }
        }
    }

    /// Records the start of a disk job. `name` orders it among the jobs of its kind.
    pub(crate) fn writes(
        &mut self,
        node_index: usize,
        job: Job,
        name: u64,
        text: String,
        indexes: (u64, u64),
    ) {
        let (from, step) = (self.now, self.step);
        let writing = Writing {
            seat: node_index,
            job,
            from,
            to: None,
            step,
            ended: 0,
            text,
            indexes,
            durable: false,
        };
        self.busy.insert((node_index, job, name), writing);
    }

    /// Tracks a kind of job of which only one runs at a time. `of` is the entry whose state is
    /// being written, or `None` if the job has ended. `is_done` says whether that state became
    /// durable.
    pub(crate) fn track_job(
        &mut self,
        node_index: usize,
        job: Job,
        of: Option<LogId>,
        is_done: impl FnOnce(u64) -> bool,
    ) {
        let busy = self.busy.get(&(node_index, job, 0));
        match (busy, of) {
            (None, Some(of)) => {
                let index = of.index.0;
                let text = format!("{} {of}", job.name());
                self.writes(node_index, job, 0, text, (index.saturating_sub(1), index));
            }
            (Some(writing), None) => {
                let done = is_done(writing.indexes.1);
                self.written(node_index, job, 0, done);
            }
            (Some(_), Some(_)) | (None, None) => {}
        }
    }

    /// Ends the disk jobs through `name`, as durable if `done`.
    pub(crate) fn written(&mut self, node_index: usize, job: Job, name: u64, done: bool) {
        let names = (node_index, job, 0)..=(node_index, job, name);
        let over: Vec<_> = self.busy.range(names).map(|(&name, _)| name).collect();
        for name in over {
            if let Some(writing) = self.busy.remove(&name) {
                self.ends(writing, done);
            }
        }
    }

    fn ends(&mut self, mut writing: Writing, durable: bool) {
        writing.to = Some(self.now);
        writing.ended = self.step;
        writing.durable = durable;
        if self.is_wanted() {
            self.writings.push(writing);
        }
    }

    fn drop_writes(&mut self, node_index: usize) {
        for job in [Job::Log, Job::Checkpoint, Job::Store, Job::Install] {
            self.written(node_index, job, u64::MAX, false);
        }
    }

    /// Sets the active bands, each with its end time, and ends all others.
    pub(crate) fn covers(&mut self, lying: Vec<(BandName, Time, String)>) {
        let mut ended = std::mem::take(&mut self.open);
        for (name, to, text) in lying {
            let (fault, node_index, _) = name;
            let from = self.now;
            let mut band = ended.remove(&name).unwrap_or(Band {
                seat: node_index,
                fault,
                from,
                to,
                text,
            });
            band.to = to;
            self.open.insert(name, band);
        }
        for (_, mut band) in ended {
            band.to = band.to.min(self.now);
            self.bands.push(band);
        }
    }

    /// Sets the transfers in progress: number, sender, receiver, whether arrived, and description.
    pub(crate) fn set_transfers(&mut self, under_way: Vec<(u64, usize, usize, bool, String)>) {
        let mut over = std::mem::take(&mut self.carried);
        for (number, from, to, arrived, text) in under_way {
            let (begun, step) = (self.now, self.step);
            let mut transfer = over.remove(&number).unwrap_or(Transfer {
                from,
                to,
                begun,
                ended: None,
                step,
                arrived: false,
                text: String::new(),
            });
            transfer.text = text;
            if arrived && !transfer.arrived {
                (transfer.arrived, transfer.ended) = (true, Some(self.now));
                transfer.step = self.step;
            }
            self.carried.insert(number, transfer);
        }
        for (_, mut transfer) in over {
            if !transfer.arrived {
                transfer.ended = Some(self.now);
                transfer.step = self.step;
            }
            self.transfers.push(transfer);
        }
    }

    /// Records an operation, unless it is already known.
    pub(crate) fn wants(
        &mut self,
        client: usize,
        number: u64,
        asked: impl FnOnce() -> (String, String, bool),
    ) {
        let (begun, step) = (self.now, self.step);
        self.operations.entry(number).or_insert_with(|| {
            let (asked, key, writes) = asked();
            Operation {
                client,
                number,
                begun,
                over: None,
                step,
                writes,
                asked,
                key,
                outcome: Outcome::Open,
                unsure: false,
                answer: String::new(),
                at: None,
                tries: Vec::new(),
            }
        });
    }

    /// Returns operation `number` for an update in the current step.
    pub(crate) fn operation(&mut self, number: u64) -> Option<&mut Operation> {
        let step = self.step;
        let operation = self.operations.get_mut(&number)?;
        operation.step = step;
        Some(operation)
    }

    /// Returns an attempt of operation `number`, counted from 1.
    pub(crate) fn attempt(&mut self, number: u64, attempt: u64) -> Option<&mut Try> {
        let position = usize::try_from(attempt).ok()?.checked_sub(1)?;
        self.operation(number)?.tries.get_mut(position)
    }

    /// Ends the recording, keeping unfinished items as open-ended.
    pub(crate) fn closes(&mut self) {
        for (_, writing) in std::mem::take(&mut self.busy) {
            self.writings.push(writing);
        }
        for (_, band) in std::mem::take(&mut self.open) {
            self.bands.push(band);
        }
        for (_, transfer) in std::mem::take(&mut self.carried) {
            self.transfers.push(transfer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::kind::Fault;

    fn film() -> Recording {
        let Timeline::On(mut film) = Timeline::of(Span::default()) else {
            panic!("no timeline was recorded");
        };
        film.record_standing(0, Standing::without(Part::Starting), String::new);
        *film
    }

    #[test]
    fn the_latest_items_are_kept_and_the_others_counted() {
        let mut ring = Ring::new(3);
        for number in 0..5 {
            ring.push(number);
        }
        assert_eq!(ring.iter().copied().collect::<Vec<_>>(), [2, 3, 4]);
        assert_eq!(ring.dropped(), 2);
    }

    #[test]
    fn a_write_is_durable_or_lost_with_its_process() {
        let mut film = film();
        for name in 1..=3 {
            film.now = Time(name);
            film.writes(0, Job::Log, name, format!("w{name}"), (0, 0));
        }
        film.now = Time(9);
        film.written(0, Job::Log, 2, true);
        film.record_standing(0, Standing::without(Part::Down), || "P1".to_owned());
        let ends: Vec<_> = film
            .writings
            .iter()
            .map(|w| (w.from.0, w.durable))
            .collect();
        assert_eq!(ends, [(1, true), (2, true), (3, false)]);
        assert!(film.writings.iter().all(|w| w.to == Some(Time(9))));
    }

    #[test]
    fn a_band_lasts_until_its_fault_ends() {
        let mut film = film();
        let lying = |until| vec![((Fault::N6, 0, Time(1)), Time(until), String::new())];
        film.now = Time(1);
        film.covers(lying(50));
        film.now = Time(7);
        film.covers(lying(60));
        film.now = Time(70);
        film.covers(Vec::new());
        film.covers(lying(99));
        film.now = Time(80);
        film.covers(Vec::new());
        let bands: Vec<_> = film.bands.iter().map(|b| (b.from.0, b.to.0)).collect();
        assert_eq!(bands, [(1, 60), (70, 80)]);
    }

    #[test]
    fn items_before_the_span_are_omitted() {
        let mut film = film();
        film.span.from = Time(5);
        for at in [4, 5] {
            film.now = Time(at);
            film.notice(0, 0, String::new(), at);
        }
        assert_eq!(
            film.notices.iter().map(|n| n.index).collect::<Vec<_>>(),
            [5]
        );
    }
}
