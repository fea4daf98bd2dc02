//! One member in a search: the production replica, its disk and its clock.

use std::fmt;
use std::rc::Rc;
use std::time::Duration;

use quorate_core::codec::{decode_message, encode_message};
use quorate_core::protocol::PeerMessage;
use quorate_core::raft::{Entry, Message, Role};
use quorate_core::replica::{Input, Output, Reply};
use quorate_core::store::Store;
use quorate_core::{
    Config, HardState, Instant, LogId, Opening, Replica, RequestId, Write, WriteSeq,
};

use super::cluster::Cluster;
use crate::check::durability::Image;
use crate::check::linearizability::{Asked, is_refusal};
use crate::check::{Checks, Verdict, Violation};
use crate::env::clock::Time;
use crate::trace::log::output_line;

/// Clocks go on by this much, or not at all. It is the least election timeout.
pub(super) const QUANTUM: Duration = Duration::from_secs(1);

/// Nothing is measured against true time in a search.
pub(super) const NOW: Time = Time(0);

/// A member: everything that outlives a step.
#[derive(Clone, Debug)]
pub(super) struct Member {
    pub(super) replica: Replica,
    disk: Disk,
    now: Instant,
    /// Counts its processes.
    starts: u64,
}

/// What a crash leaves, and the write that it may or may not leave.
#[derive(Clone, Debug, Default)]
struct Disk {
    hard_state: HardState,
    /// A snapshot that was installed; before, there is nothing in the tables.
    tables: Option<Rc<Store>>,
    entries: Vec<Entry>,
    last: WriteSeq,
    writing: Option<Write>,
    /// Snapshots that may take the place of the tables.
    received: Vec<Rc<Store>>,
}

/// What can happen to a member.
#[derive(Clone, Copy, Debug)]
pub(super) enum Happening<'a> {
    /// A message arrives.
    Arrives { from: usize, message: &'a Message },
    /// No message for longer than any election timeout; a leader does not wait that long.
    TimesOut,
    /// No message for the least election timeout: the leader is no longer taken to be at work.
    Lapses,
    /// The write on its way is durable.
    Written,
    /// A client asks.
    Asked { operation: usize },
    /// A snapshot of this state has arrived whole.
    Receives { store: &'a Store },
    /// Its process ends and starts again. The write on its way is `kept`, or it is not.
    Crashes { kept: bool },
}

/// What came of it.
#[derive(Debug, Default)]
pub(super) struct Outcome {
    /// Messages, and to whom.
    pub(super) sent: Vec<(usize, Message)>,
    /// Its disk takes its time for what is written now, instead of being done at once.
    pub(super) slow: bool,
    /// Whether anything was written.
    pub(super) wrote: bool,
    /// Whether anything at all was said.
    pub(super) spoke: bool,
    /// Operations that were answered, one bit for each.
    pub(super) answered: u64,
    /// What it did, in words, where somebody reads them.
    pub(super) lines: Option<Vec<String>>,
}

impl Member {
    /// With an empty disk.
    pub(super) fn new(cluster: &Cluster, seat: usize) -> Self {
        let disk = Disk::default();
        Self {
            replica: open(cluster, seat, &disk, Instant(0), 0),
            disk,
            now: Instant(0),
            starts: 0,
        }
    }

    /// Whether a write is on its way.
    pub(super) const fn is_writing(&self) -> bool {
        self.disk.writing.is_some()
    }

    /// Whether it takes its leader to be at work, and so would not hear of another.
    pub(super) fn is_sticky(&self) -> bool {
        let raft = self.replica.raft();
        let follows = raft.role() == Role::Follower && raft.leader().is_some();
        follows && raft.age(self.now).is_some_and(|age| age < QUANTUM)
    }

    /// Something happens, and all that follows from it at once.
    ///
    /// # Errors
    /// What does not hold.
    pub(super) fn happens(
        &mut self,
        cluster: &Cluster,
        seat: usize,
        happening: Happening<'_>,
        checks: &mut Checks,
        outcome: &mut Outcome,
    ) -> Verdict {
        match happening {
            Happening::Arrives { from, message } => {
                let from = cluster.nodes[from];
                let message = through_codec(seat, message)?;
                let before = checks.before(self.now, &self.replica, &message);
                self.step(Input::Receive {
                    from,
                    message: message.into(),
                });
                checks.after(seat, before, &self.replica)?;
            }
            Happening::TimesOut => {
                let quanta = if self.replica.raft().is_leader() {
                    1
                } else {
                    2
                };
                self.now = self.now + QUANTUM * quanta;
                self.step(Input::Deadline);
            }
            Happening::Lapses => {
                self.now = self.now + QUANTUM;
                self.step(Input::Deadline);
            }
            Happening::Written => self.written(seat, checks),
            Happening::Asked { operation } => self.asked(cluster, operation, checks),
            Happening::Receives { store } => self.receives(seat, store, checks)?,
            Happening::Crashes { kept } => self.crashes(cluster, seat, kept, checks)?,
        }
        self.turn(cluster, seat, checks, outcome)
    }

    /// Whether it knows whom to turn to with what it is asked.
    pub(super) fn knows_leader(&self) -> bool {
        self.replica.raft().leader().is_some()
    }

    /// What its disk would be after a power cut now.
    pub(super) fn durable(&self) -> Image {
        let start = self.disk.start();
        Image::recovered(self.disk.hard_state, start, start, &self.disk.entries)
    }

    /// Term and vote, as they are after a power cut.
    pub(super) const fn hard_state(&self) -> HardState {
        self.disk.hard_state
    }

    /// What it has applied, as a snapshot brings it to another.
    pub(super) fn snapshot(&self) -> Store {
        Store::load(self.replica.store().encode()).expect("what was saved is loaded")
    }

    /// Whether `other` has applied more than this one knows to be committed.
    pub(super) fn may_use(&self, other: &Self) -> bool {
        self.replica.raft().committed() < other.replica.store().applied().index
    }

    /// What is on its way is durable.
    fn written(&mut self, seat: usize, checks: &mut Checks) {
        let write = self.disk.writing.take().expect("a write is on its way");
        self.disk.write(&write);
        checks.durable(seat, std::slice::from_ref(&write));
        self.step(Input::Persisted { through: write.seq });
    }

    fn step(&mut self, input: Input) {
        self.replica.handle_input(self.now, input);
    }

    fn asked(&mut self, cluster: &Cluster, operation: usize, checks: &mut Checks) {
        let request = RequestId(operation as u64);
        let asked = &cluster.operations[operation];
        if checks.are_on() {
            checks.witness.asks(request.0, asked.clone());
            if let Asked::Write(command) = asked {
                checks.witness.hands_in(command);
            }
        }
        match asked {
            Asked::Write(command) => {
                let command = (**command).clone();
                self.step(Input::Propose { request, command });
            }
            Asked::Read(query) => {
                let query = query.clone();
                self.step(Input::Read { request, query });
            }
        }
    }

    fn receives(&mut self, seat: usize, store: &Store, checks: &mut Checks) -> Verdict {
        checks.received(seat, store, &store.encode().collect())?;
        self.disk.received.push(Rc::new(store.clone()));
        let store = Box::new(store.clone());
        self.step(Input::SnapshotReceived { store });
        Ok(())
    }

    fn crashes(
        &mut self,
        cluster: &Cluster,
        seat: usize,
        kept: bool,
        checks: &mut Checks,
    ) -> Verdict {
        if let Some(write) = self.disk.writing.take().filter(|_| kept) {
            self.disk.write(&write);
        }
        if cluster.disks_forget {
            self.disk = Disk::default();
        }
        self.disk.received.clear();
        self.starts += 1;
        self.replica = open(cluster, seat, &self.disk, self.now, self.starts);
        let Disk {
            hard_state,
            entries,
            ..
        } = &self.disk;
        let start = self.disk.start();
        checks.restarted(NOW, seat, *hard_state, start, entries, start, None)
    }

    /// Polls until there is nothing left to do.
    fn turn(
        &mut self,
        cluster: &Cluster,
        seat: usize,
        checks: &mut Checks,
        outcome: &mut Outcome,
    ) -> Verdict {
        checks.observe(NOW, seat, &self.replica)?;
        while let Some(output) = self.replica.poll_output(self.now) {
            checks.observe(NOW, seat, &self.replica)?;
            outcome.spoke = true;
            if let Some(lines) = &mut outcome.lines {
                lines.push(told(cluster, seat, &output));
            }
            self.output(cluster, seat, output, checks, outcome)?;
        }
        checks.observe(NOW, seat, &self.replica)
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "a search causes no other output"
    )]
    fn output(
        &mut self,
        cluster: &Cluster,
        seat: usize,
        output: Output,
        checks: &mut Checks,
        outcome: &mut Outcome,
    ) -> Verdict {
        match output {
            Output::Persist(write) => {
                checks.persists(seat, &write)?;
                assert!(self.disk.writing.is_none(), "two writes in flight");
                self.disk.writing = Some(write);
                outcome.wrote = true;
                if !outcome.slow {
                    self.written(seat, checks);
                }
                Ok(())
            }
            Output::Send {
                to,
                message: PeerMessage::Raft(message),
            } => {
                checks.sends(NOW, seat, to, &self.replica, &message)?;
                outcome.sent.push((cluster.seat_of(to), message));
                Ok(())
            }
            Output::Reply { request, result } if checks.are_on() => {
                let result = result.map(Reply::into_response);
                let not_done = is_refusal(&result);
                let Checks {
                    witness,
                    ledger,
                    model,
                    ..
                } = checks;
                if let Some(handed) = cluster.handed(request).filter(|_| not_done) {
                    witness.refuses(handed)?;
                }
                witness.answers(request.0, seat, &result, ledger, model)?;
                witness.closes(request.0);
                outcome.answered |= u64::from(result.is_ok()) << request.0;
                Ok(())
            }
            Output::Reply { .. } | Output::Free(_) => Ok(()),
            Output::Fault { peer, fault } => {
                let what = format!(
                    "n{seat} reports a protocol violation by n{}: {fault}",
                    cluster.seat_of(peer)
                );
                Err(Violation::new("peer-fault", &[seat], what))
            }
            // They arrive without being asked for.
            Output::SendSnapshot { .. } => Ok(()),
            Output::DropSnapshot { last } => {
                self.disk.take_received(last);
                Ok(())
            }
            _ => {
                let what = format!(
                    "unexpected output in an exhaustive search: {}",
                    output_line(seat, &output)
                );
                Err(Violation::new("search", &[seat], what))
            }
        }
    }
}

impl Disk {
    /// The last entry that the tables contain. The log holds what follows.
    fn start(&self) -> LogId {
        let tables = self.tables.as_ref();
        tables.map_or(LogId::ZERO, |tables| tables.applied())
    }

    /// A write is there whole: the log's frames see to that (`quorate_core::wal`).
    fn write(&mut self, write: &Write) {
        if let Some(last) = write.install {
            self.tables = Some(self.take_received(last));
            self.entries.clear();
        }
        self.hard_state = write.hard_state;
        self.last = write.seq;
        if let Some(first) = write.entries.first() {
            self.entries.retain(|entry| entry.id.index < first.id.index);
            self.entries.extend(write.entries.iter().cloned());
        }
    }

    fn take_received(&mut self, last: LogId) -> Rc<Store> {
        let mut received = self.received.iter();
        let place = received.position(|store| store.applied() == last);
        self.received
            .remove(place.expect("it speaks of what it was given"))
    }
}

impl fmt::Display for Happening<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Arrives { from, message } => {
                write!(
                    f,
                    "receives from n{from} @{} {}",
                    message.term, message.body
                )
            }
            Self::TimesOut => write!(f, "reaches its election timeout"),
            Self::Lapses => write!(f, "reaches the minimum election timeout"),
            Self::Written => write!(f, "completes its write"),
            Self::Asked { operation } => write!(f, "receives operation {operation}"),
            Self::Receives { store } => write!(f, "receives a snapshot of {}", store.applied()),
            Self::Crashes { kept: false } => write!(f, "crashes and loses the write in flight"),
            Self::Crashes { kept: true } => write!(f, "crashes and keeps the write in flight"),
        }
    }
}

fn open(cluster: &Cluster, seat: usize, disk: &Disk, now: Instant, starts: u64) -> Replica {
    let opening = Opening {
        birth: cluster.birth.clone(),
        node: cluster.nodes[seat],
        hard_state: disk.hard_state,
        store: disk.tables.as_deref().cloned().unwrap_or_default(),
        log_start: disk.start(),
        entries: disk.entries.clone(),
        persisted: disk.last,
        held: None,
        seed: (seat as u64) << 32 | starts,
    };
    Replica::new(cluster.config.clone(), opening, now)
}

fn through_codec(seat: usize, message: &Message) -> Result<Message, Violation> {
    decode_message(&encode_message(message)).map_err(|error| {
        let what = format!("cannot decode a message to n{seat}: {error}");
        Violation::new("codec", &[seat], what)
    })
}

/// Limits and timeouts of a search: nothing happens by itself but elections.
pub(super) fn config(batch: usize) -> Config {
    Config {
        election_timeout: QUANTUM,
        heartbeat_interval: QUANTUM / 10,
        seal_after: Duration::MAX,
        checkpoint_interval: Duration::MAX,
        batch_entries_max: batch,
        ..Config::default()
    }
}

/// What a member says, in one line.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "a search causes no other output"
)]
fn told(cluster: &Cluster, seat: usize, output: &Output) -> String {
    match output {
        Output::Send {
            to,
            message: PeerMessage::Raft(message),
        } => {
            let to = cluster.seat_of(*to);
            format!("sends to n{to} @{} {}", message.term, message.body)
        }
        Output::Persist(write) => format!("writes {write}"),
        Output::Reply { request, result } => match result {
            Ok(response) => format!("completes operation {}: {:?}", request.0, response.body),
            Err(error) => format!("rejects operation {}: {error}", request.0),
        },
        _ => output_line(seat, output),
    }
}
