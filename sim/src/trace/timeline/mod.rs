//! Records the messages, roles, disk jobs, requests and faults of a run, for the HTML diagram.
//! Items with a duration stay in an `open_` map until they end.

mod items;
mod ring;

use std::collections::BTreeMap;

use quorate_core::{LogId, NodeId, raft};

pub use items::{
    Band, Change, Job, Mark, Message, Notice, Operation, Outcome, Part, Progress, Sign, Standing,
    Transfer, Try, Writing,
};
pub(crate) use items::{BandName, HEARTBEAT, MESSAGE_KINDS};
pub use ring::Ring;

use crate::env::clock::Time;
use crate::faults::kind::{Counters, Fault};
use crate::trace::event::Event;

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
    pub(crate) event: Option<Event>,
    pub(crate) counters: Counters,
    /// The number of messages lost because a link's queue overflowed.
    pub(crate) overflows: u64,
    /// The message about to be sent, with its sender and receiver.
    pub(crate) outgoing: Option<(usize, NodeId, raft::Message)>,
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
    last_states: BTreeMap<usize, (Standing, Progress)>,
    open_fault_intervals: BTreeMap<BandName, Band>,
    /// Disk jobs in progress, in order of submission.
    open_jobs: BTreeMap<(usize, Job, u64), Writing>,
    open_transfers: BTreeMap<u64, Transfer>,
}

pub(crate) struct ActiveFault {
    pub fault: Fault,
    pub node_index: usize,
    /// Tells overlapping faults of one kind apart. Zero for kinds that cannot overlap.
    pub since: Time,
    pub until: Time,
    pub text: String,
}

pub(crate) struct ActiveTransfer {
    pub number: u64,
    pub from: usize,
    pub to: usize,
    pub arrived: bool,
    pub text: String,
}

impl Timeline {
    /// Creates a timeline that records `span`.
    #[must_use]
    pub(crate) fn of(span: Span) -> Self {
        Self::On(Box::new(Recording {
            span,
            ..Recording::default()
        }))
    }

    /// Whether recording is enabled.
    #[must_use]
    pub(crate) const fn is_on(&self) -> bool {
        matches!(self, Self::On(_))
    }

    /// Records that `event` is about to be handled.
    pub(crate) fn begin_event(&mut self, now: Time, step: u64, event: &Event) {
        if let Self::On(recording) = self {
            (recording.now, recording.step) = (now, step);
            recording.event = Some(event.clone());
        }
    }

    /// Records a message before it is checked, so that it is shown if sending it is a violation.
    pub(crate) fn record_outgoing(&mut self, from: usize, to: NodeId, message: &raft::Message) {
        if let Self::On(recording) = self {
            recording.outgoing = Some((from, to, message.clone()));
        }
    }

    /// The recording, if enabled.
    #[must_use]
    pub(crate) fn recording(&mut self) -> Option<&mut Recording> {
        match self {
            Self::Off => None,
            Self::On(recording) => Some(recording),
        }
    }

    /// Whether the run should continue, which it does until the recorded span ends.
    #[must_use]
    pub(crate) fn continues_at(&self, now: Time) -> bool {
        match self {
            Self::Off => true,
            Self::On(recording) => now <= recording.span.to,
        }
    }
}

impl Recording {
    fn is_in_span(&self) -> bool {
        self.now >= self.span.from
    }

    pub(crate) fn record_message(&mut self, message: Message) {
        if self.is_in_span() {
            self.messages.push(message);
        }
    }

    pub(crate) fn record_notification(
        &mut self,
        client: usize,
        node_index: usize,
        text: String,
        index: u64,
    ) {
        if self.is_in_span() {
            self.notices.push(Notice {
                client,
                node_index,
                at: self.now,
                step: self.step,
                text,
                index,
            });
        }
    }

    pub(crate) fn record_point_event(
        &mut self,
        kind: Sign,
        node_index: Option<usize>,
        text: String,
    ) {
        self.marks.push(Mark {
            sign: kind,
            node_index,
            at: self.now,
            step: self.step,
            text,
        });
    }

    /// Records a node's role and term. `reason` is called only if they changed.
    pub(crate) fn record_role(
        &mut self,
        node_index: usize,
        state: Standing,
        reason: impl FnOnce() -> String,
    ) {
        let (last, _) = self
            .last_states
            .entry(node_index)
            .or_insert((Standing::without(Part::Down), Progress::default()));
        if *last == state {
            return;
        }
        *last = state;
        self.standings.push(Change {
            node_index,
            at: self.now,
            step: self.step,
            now: state,
            why: reason(),
        });
        if state.part == Part::Down {
            self.abort_jobs(node_index);
        }
    }

    pub(crate) fn last_progress(&self, node_index: usize) -> Progress {
        self.last_states
            .get(&node_index)
            .map_or_else(Progress::default, |&(_, progress)| progress)
    }

    /// Records a node's log indexes. `reason` describes any truncation.
    pub(crate) fn record_progress(&mut self, node_index: usize, indexes: Progress, reason: String) {
        if let Some((_, previous)) = self.last_states.get_mut(&node_index)
            && *previous != indexes
        {
            *previous = indexes;
            if self.now >= self.span.from {
                self.progress.push(Change {
                    node_index,
                    at: self.now,
                    step: self.step,
                    now: indexes,
                    why: reason,
                });
            }
        }
    }

    /// `number` orders the job among those of its kind, and `indexes` are those that it covers.
    pub(crate) fn start_job(
        &mut self,
        node_index: usize,
        job: Job,
        number: u64,
        text: String,
        indexes: (u64, u64),
    ) {
        let disk_job = Writing {
            node_index,
            job,
            from: self.now,
            to: None,
            step: self.step,
            ended: 0,
            text,
            indexes,
            durable: false,
        };
        self.open_jobs.insert((node_index, job, number), disk_job);
    }

    /// Tracks a kind of job of which only one runs at a time. `entry` is `None` once it has ended.
    pub(crate) fn track_job(
        &mut self,
        node_index: usize,
        job: Job,
        entry: Option<LogId>,
        is_done: impl FnOnce(u64) -> bool,
    ) {
        let open_job = self.open_jobs.get(&(node_index, job, 0));
        match (open_job, entry) {
            (None, Some(entry)) => {
                let index = entry.index.0;
                let text = format!("{} {entry}", job.name());
                self.start_job(node_index, job, 0, text, (index.saturating_sub(1), index));
            }
            (Some(disk_job), None) => {
                let is_durable = is_done(disk_job.indexes.1);
                self.finish_jobs(node_index, job, 0, is_durable);
            }
            (Some(_), Some(_)) | (None, None) => {}
        }
    }

    pub(crate) fn finish_jobs(
        &mut self,
        node_index: usize,
        job: Job,
        number: u64,
        is_durable: bool,
    ) {
        let keys = (node_index, job, 0)..=(node_index, job, number);
        while let Some((&key, _)) = self.open_jobs.range(keys.clone()).next() {
            let disk_job = self.open_jobs.remove(&key).expect("just found");
            self.finish_job(disk_job, is_durable);
        }
    }

    fn finish_job(&mut self, mut disk_job: Writing, durable: bool) {
        disk_job.to = Some(self.now);
        disk_job.ended = self.step;
        disk_job.durable = durable;
        if self.is_in_span() {
            self.writings.push(disk_job);
        }
    }

    fn abort_jobs(&mut self, node_index: usize) {
        for job in [Job::Log, Job::Checkpoint, Job::Store, Job::Install] {
            self.finish_jobs(node_index, job, u64::MAX, false);
        }
    }

    pub(crate) fn set_active_faults(&mut self, active: Vec<ActiveFault>) {
        let mut ended = std::mem::take(&mut self.open_fault_intervals);
        for fault in active {
            let key = (fault.fault, fault.node_index, fault.since);
            let mut interval = ended.remove(&key).unwrap_or(Band {
                node_index: fault.node_index,
                fault: fault.fault,
                from: self.now,
                to: fault.until,
                text: fault.text,
            });
            interval.to = fault.until;
            self.open_fault_intervals.insert(key, interval);
        }
        for (_, mut interval) in ended {
            interval.to = interval.to.min(self.now);
            self.bands.push(interval);
        }
    }

    pub(crate) fn set_transfers(&mut self, in_progress: Vec<ActiveTransfer>) {
        let mut finished = std::mem::take(&mut self.open_transfers);
        for active in in_progress {
            let mut transfer = finished.remove(&active.number).unwrap_or(Transfer {
                from: active.from,
                to: active.to,
                begun: self.now,
                ended: None,
                step: self.step,
                arrived: false,
                text: String::new(),
            });
            transfer.text = active.text;
            if active.arrived && !transfer.arrived {
                (transfer.arrived, transfer.ended) = (true, Some(self.now));
                transfer.step = self.step;
            }
            self.open_transfers.insert(active.number, transfer);
        }
        for (_, mut transfer) in finished {
            if !transfer.arrived {
                transfer.ended = Some(self.now);
                transfer.step = self.step;
            }
            self.transfers.push(transfer);
        }
    }

    /// `describe` returns a new operation's description, its key, and whether it writes.
    pub(crate) fn record_operation(
        &mut self,
        client: usize,
        number: u64,
        describe: impl FnOnce() -> (String, String, bool),
    ) {
        self.operations.entry(number).or_insert_with(|| {
            let (description, key, writes) = describe();
            Operation {
                client,
                number,
                begun: self.now,
                over: None,
                step: self.step,
                writes,
                asked: description,
                key,
                outcome: Outcome::Open,
                unsure: false,
                answer: String::new(),
                at: None,
                tries: Vec::new(),
            }
        });
    }

    pub(crate) fn operation(&mut self, number: u64) -> Option<&mut Operation> {
        let operation = self.operations.get_mut(&number)?;
        operation.step = self.step;
        Some(operation)
    }

    /// Returns an attempt of operation `number`, counted from 1.
    pub(crate) fn attempt(&mut self, number: u64, attempt: u64) -> Option<&mut Try> {
        let position = usize::try_from(attempt).ok()?.checked_sub(1)?;
        self.operation(number)?.tries.get_mut(position)
    }

    pub(crate) fn finish(&mut self) {
        for (_, disk_job) in std::mem::take(&mut self.open_jobs) {
            self.writings.push(disk_job);
        }
        for (_, interval) in std::mem::take(&mut self.open_fault_intervals) {
            self.bands.push(interval);
        }
        for (_, transfer) in std::mem::take(&mut self.open_transfers) {
            self.transfers.push(transfer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn new_recording() -> Recording {
        let Timeline::On(mut recording) = Timeline::of(Span::default()) else {
            panic!("no timeline was recorded");
        };
        recording.record_role(0, Standing::without(Part::Starting), String::new);
        *recording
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
        let mut recording = new_recording();
        for name in 1..=3 {
            recording.now = Time(name);
            recording.start_job(0, Job::Log, name, format!("w{name}"), (0, 0));
        }
        recording.now = Time(9);
        recording.finish_jobs(0, Job::Log, 2, true);
        recording.record_role(0, Standing::without(Part::Down), || "P1".to_owned());
        let ends: Vec<_> = recording
            .writings
            .iter()
            .map(|w| (w.from.0, w.durable))
            .collect();
        assert_eq!(ends, [(1, true), (2, true), (3, false)]);
        assert!(recording.writings.iter().all(|w| w.to == Some(Time(9))));
    }

    #[test]
    fn a_fault_interval_lasts_until_its_fault_ends() {
        let mut recording = new_recording();
        let active = |until| {
            vec![ActiveFault {
                fault: Fault::PARTITION,
                node_index: 0,
                since: Time(1),
                until: Time(until),
                text: String::new(),
            }]
        };
        recording.now = Time(1);
        recording.set_active_faults(active(50));
        recording.now = Time(7);
        recording.set_active_faults(active(60));
        recording.now = Time(70);
        recording.set_active_faults(Vec::new());
        recording.set_active_faults(active(99));
        recording.now = Time(80);
        recording.set_active_faults(Vec::new());
        let bands: Vec<_> = recording.bands.iter().map(|b| (b.from.0, b.to.0)).collect();
        assert_eq!(bands, [(1, 60), (70, 80)]);
    }

    #[test]
    fn items_before_the_span_are_omitted() {
        let mut recording = new_recording();
        recording.span.from = Time(5);
        for at in [4, 5] {
            recording.now = Time(at);
            recording.record_notification(0, 0, String::new(), at);
        }
        assert_eq!(
            recording
                .notices
                .iter()
                .map(|n| n.index)
                .collect::<Vec<_>>(),
            [5]
        );
    }
}
