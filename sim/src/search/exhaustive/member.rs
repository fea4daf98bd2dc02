//! One member in the exhaustive search: the production replica, a disk, and a clock that moves only
//! through the member's own timer events.

use std::fmt;
use std::rc::Rc;
use std::time::Duration;

use quorate_core::codec::{decode_message, encode_message};
use quorate_core::membership::{ClusterFormat, ClusterOptions, ClusterSecret};
use quorate_core::protocol::PeerMessage;
use quorate_core::raft::{Entry, Message, Role};
use quorate_core::replica::{Input, Output, Reply};
use quorate_core::store::Store;
use quorate_core::{
    Config, HardState, Instant, LogId, Policy, RecoveredState, Replica, RequestError, RequestId,
    Term, Write, WriteSeq,
};

use super::cluster::Cluster;
use super::operations::Request;
use crate::check::consistency::linearizability::{Invocation, is_refusal};
use crate::check::raft::durability::Image;
use crate::check::{Checks, Verdict, Violation};
use crate::env::clock::Time;
use crate::trace::log::output_line;
use crate::world::member::node::identity;

/// The unit by which clocks advance, equal to the minimum election timeout.
pub(super) const QUANTUM: Duration = Duration::from_secs(1);

/// True time is constant in a search.
pub(super) const NOW: Time = Time(0);

#[derive(Clone, Debug)]
pub(super) struct Member {
    pub(super) replica: Replica,
    disk: Disk,
    now: Instant,
    starts: u64,
}

/// The durable state, and the write in flight that a crash may lose.
#[derive(Clone, Debug, Default)]
struct Disk {
    hard_state: HardState,
    /// The installed snapshot, if any. A search has no checkpoints, so no other store is on disk.
    tables: Option<Rc<Store>>,
    entries: Vec<Entry>,
    last: WriteSeq,
    writing: Option<Write>,
    /// Received snapshots that may be installed.
    received: Vec<Rc<Store>>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum MemberEvent<'a> {
    Deliver {
        from: usize,
        message: &'a Message,
    },
    /// The longest election timeout passes without a message. A leader waits less.
    ElectionTimeout,
    /// The minimum election timeout passes without a message, so the member accepts vote requests.
    LeaderContactLost,
    /// Half of the minimum election timeout passes at a leader, which sends heartbeats.
    Heartbeat,
    WriteDone,
    Invocation {
        operation: usize,
    },
    Snapshot {
        store: &'a Store,
    },
    /// The process crashes and restarts. The write in flight survives if `keeps_write`.
    Crash {
        keeps_write: bool,
    },
}

#[derive(Debug, Default)]
pub(super) struct Outcome {
    pub(super) sent: Vec<(usize, Message)>,
    /// Set by the caller to leave a new write in flight instead of completing it immediately.
    pub(super) slow: bool,
    pub(super) wrote: bool,
    pub(super) has_output: bool,
    /// Operations that were answered, one bit for each.
    pub(super) answered: u64,
    pub(super) lines: Option<Vec<String>>,
}

impl Member {
    pub(super) fn new(cluster: &Cluster, node_index: usize) -> Self {
        // A leader earns its allowance for pipelining from its clock's origin, so start late.
        let now = Instant(0) + QUANTUM * u32::from(cluster.bounds.pipeline);
        let disk = Disk::default();
        Self {
            replica: start_replica(cluster, node_index, &disk, now, 0),
            disk,
            now,
            starts: 0,
        }
    }

    pub(super) const fn is_writing(&self) -> bool {
        self.disk.writing.is_some()
    }

    /// Whether it has heard from its leader recently enough to ignore vote requests.
    pub(super) fn ignores_votes(&self) -> bool {
        let raft = self.replica.raft();
        let follows = raft.role() == Role::Follower && raft.leader().is_some();
        follows && raft.age(self.now).is_some_and(|age| age < QUANTUM)
    }

    pub(super) fn handle(
        &mut self,
        cluster: &Cluster,
        node_index: usize,
        member_event: MemberEvent<'_>,
        checks: &mut Checks,
        outcome: &mut Outcome,
    ) -> Verdict {
        match member_event {
            MemberEvent::Deliver { from, message } => {
                let from = cluster.nodes[from];
                let message = encode_and_decode(node_index, message)?;
                let before = if self.replica.membership().is_removed(from) {
                    (Term::ZERO, None)
                } else {
                    checks.capture_before_message(self.now, &self.replica, &message)
                };
                self.step(Input::Receive {
                    from,
                    message: message.into(),
                });
                checks.check_after_message(node_index, before, &self.replica)?;
            }
            MemberEvent::ElectionTimeout => {
                // The randomized election timeout is at most two quanta.
                let quanta = if self.replica.raft().is_leader() {
                    1
                } else {
                    2
                };
                self.now = self.now + QUANTUM * quanta;
                self.step(Input::Deadline);
            }
            MemberEvent::LeaderContactLost => {
                self.now = self.now + QUANTUM;
                self.step(Input::Deadline);
            }
            MemberEvent::Heartbeat => {
                self.now = self.now + QUANTUM / 2;
                self.step(Input::Deadline);
            }
            MemberEvent::WriteDone => self.complete_write(node_index, checks),
            MemberEvent::Invocation { operation } => self.submit(cluster, operation, checks),
            MemberEvent::Snapshot { store } => self.receive_snapshot(node_index, store, checks)?,
            MemberEvent::Crash { keeps_write } => {
                self.crash(cluster, node_index, keeps_write, checks)?
            }
        }
        self.poll(cluster, node_index, checks, outcome)
    }

    pub(super) fn knows_leader(&self) -> bool {
        self.replica.raft().leader().is_some()
    }

    pub(super) fn durable(&self) -> Image {
        let start = self.disk.start();
        Image::recovered(self.disk.hard_state, start, start, &self.disk.entries)
    }

    pub(super) const fn hard_state(&self) -> HardState {
        self.disk.hard_state
    }

    pub(super) fn snapshot(&self) -> Store {
        Store::load(self.replica.store().encode()).expect("a saved store loads")
    }

    /// Whether `other` has applied more than this one knows to be committed.
    pub(super) fn can_install_from(&self, other: &Self) -> bool {
        self.replica.raft().committed() < other.replica.store().applied().index
    }

    fn complete_write(&mut self, node_index: usize, checks: &mut Checks) {
        let write = self.disk.writing.take().expect("a write is in flight");
        self.disk.write(&write);
        checks.on_writes_durable(node_index, std::slice::from_ref(&write));
        self.step(Input::Persisted { through: write.seq });
    }

    fn step(&mut self, input: Input) {
        self.replica.handle_input(self.now, input);
    }

    fn submit(&mut self, cluster: &Cluster, operation: usize, checks: &mut Checks) {
        let request = RequestId(operation as u64);
        let invocation = match cluster.operation(request) {
            Request::Client(invocation) => invocation,
            Request::Change(change) => {
                let change = change.clone();
                return self.step(Input::ChangeMembership { request, change });
            }
        };
        if checks.is_enabled() {
            checks.witness.on_invoke(request.0, invocation.clone());
            if let Invocation::Write(command) = invocation {
                checks.witness.on_submit(command);
            }
        }
        match invocation {
            Invocation::Write(command) => {
                let command = (**command).clone();
                self.step(Input::Propose { request, command });
            }
            Invocation::Read(query) => {
                let query = query.clone();
                self.step(Input::Read { request, query });
            }
        }
    }

    fn receive_snapshot(
        &mut self,
        node_index: usize,
        store: &Store,
        checks: &mut Checks,
    ) -> Verdict {
        checks.on_snapshot_received(node_index, store, &store.encode().collect())?;
        self.disk.received.push(Rc::new(store.clone()));
        let store = Box::new(store.clone());
        self.step(Input::SnapshotReceived { store });
        Ok(())
    }

    fn crash(
        &mut self,
        cluster: &Cluster,
        node_index: usize,
        keeps_write: bool,
        checks: &mut Checks,
    ) -> Verdict {
        let in_flight = self.disk.writing.take();
        if keeps_write && let Some(write) = in_flight {
            self.disk.write(&write);
        }
        if cluster.disks_lose_data {
            self.disk = Disk::default();
        }
        self.disk.received.clear();
        self.starts += 1;
        self.replica = start_replica(cluster, node_index, &self.disk, self.now, self.starts);
        let Disk {
            hard_state,
            entries,
            ..
        } = &self.disk;
        let start = self.disk.start();
        checks.on_restart(NOW, node_index, *hard_state, start, entries, start, None)
    }

    fn poll(
        &mut self,
        cluster: &Cluster,
        node_index: usize,
        checks: &mut Checks,
        outcome: &mut Outcome,
    ) -> Verdict {
        checks.observe(NOW, node_index, &self.replica)?;
        while let Some(output) = self.replica.poll_output(self.now) {
            checks.observe(NOW, node_index, &self.replica)?;
            outcome.has_output = true;
            if let Some(lines) = &mut outcome.lines {
                lines.push(describe_output(cluster, node_index, &output));
            }
            self.output(cluster, node_index, output, checks, outcome)?;
        }
        checks.observe(NOW, node_index, &self.replica)
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "a search causes no other output"
    )]
    fn output(
        &mut self,
        cluster: &Cluster,
        node_index: usize,
        output: Output,
        checks: &mut Checks,
        outcome: &mut Outcome,
    ) -> Verdict {
        match output {
            Output::Persist(write) => {
                checks.on_write_submitted(node_index, &write)?;
                assert!(self.disk.writing.is_none(), "two writes in flight");
                self.disk.writing = Some(write);
                outcome.wrote = true;
                if !outcome.slow {
                    self.complete_write(node_index, checks);
                }
                Ok(())
            }
            Output::Send {
                to,
                message: PeerMessage::Raft(message),
            } => {
                checks.on_send(node_index, to, &self.replica, &message)?;
                outcome.sent.push((cluster.node_index_of(to), message));
                Ok(())
            }
            Output::Reply { request, result } if checks.is_enabled() => {
                if matches!(cluster.operation(request), Request::Change(_)) {
                    outcome.answered |= u64::from(result.is_ok()) << request.0;
                    return Ok(());
                }
                // An error of the store, such as a missing key, also counts as an answer.
                let is_served = matches!(result, Ok(_) | Err(RequestError::Store { .. }));
                outcome.answered |= u64::from(is_served) << request.0;
                let result = result.and_then(Reply::into_response);
                let is_refused = is_refusal(&result);
                let Checks {
                    witness,
                    ledger,
                    model,
                    ..
                } = checks;
                if is_refused && let Some(submission) = cluster.submission_number(request) {
                    witness.on_refusal(submission)?;
                }
                witness.on_response(request.0, node_index, &result, ledger, model)?;
                witness.on_finish(request.0);
                Ok(())
            }
            Output::Reply { .. }
            | Output::Impairment(_)
            | Output::Free(_)
            | Output::FreeViews(_) => Ok(()),
            Output::Fault { peer, fault } => {
                let description = format!(
                    "n{node_index} reports a protocol violation by n{}: {fault}",
                    cluster.node_index_of(peer)
                );
                Err(Violation::new("peer-fault", &[node_index], description))
            }
            // The search delivers snapshots on its own.
            Output::SendSnapshot { .. } => Ok(()),
            Output::DropSnapshot { last } => {
                self.disk.take_received(last);
                Ok(())
            }
            _ => {
                let description = format!(
                    "unexpected output in an exhaustive search: {}",
                    output_line(node_index, &output)
                );
                Err(Violation::new("search", &[node_index], description))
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

    /// Writes are atomic, which the WAL's framing guarantees (`quorate_core::wal`).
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
        let position = received.position(|store| store.applied() == last);
        self.received
            .remove(position.expect("the replica names a snapshot that it received"))
    }
}

impl fmt::Display for MemberEvent<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Deliver { from, message } => {
                write!(
                    f,
                    "receives from n{from} @{} {}",
                    message.term, message.body
                )
            }
            Self::ElectionTimeout => write!(f, "reaches its election timeout"),
            Self::LeaderContactLost => write!(f, "reaches the minimum election timeout"),
            Self::Heartbeat => write!(f, "reaches its heartbeat interval"),
            Self::WriteDone => write!(f, "completes its write"),
            Self::Invocation { operation } => write!(f, "receives operation {operation}"),
            Self::Snapshot { store } => write!(f, "receives a snapshot of {}", store.applied()),
            Self::Crash { keeps_write: false } => {
                write!(f, "crashes and loses the write in flight")
            }
            Self::Crash { keeps_write: true } => write!(f, "crashes and keeps the write in flight"),
        }
    }
}

/// Starts a replica from `disk`. `starts` is the number of restarts so far.
fn start_replica(
    cluster: &Cluster,
    node_index: usize,
    disk: &Disk,
    now: Instant,
    starts: u64,
) -> Replica {
    let recovered = RecoveredState {
        birth: cluster.bootstrap.clone(),
        node: cluster.nodes[node_index],
        hard_state: disk.hard_state,
        store: disk.tables.as_deref().cloned().unwrap_or_default(),
        log_start: disk.start(),
        entries: disk.entries.clone(),
        persisted: disk.last,
        held: None,
        seed: (node_index as u64) << 32 | starts,
    };
    let mut options = ClusterOptions::new(ClusterSecret([0; 32]));
    if !cluster.bounds.starts_with_leader() {
        // A search of elections has no room for the entries that a new cluster begins with.
        options.format_max = ClusterFormat::V1;
        let mut policy = Policy::production(&cluster.config, 0);
        policy.reserve_first_indexes = false;
        policy.steps_aside = false;
        let builder = Replica::builder(recovered, options).config(cluster.config.clone());
        return builder.policy(policy).start(now);
    }
    options.ticket.clone_from(&cluster.tickets[node_index]);
    let builder = Replica::builder(recovered, options).config(cluster.config.clone());
    let mut replica = builder.start(now);
    for (other, peer) in cluster.nodes.into_iter().enumerate() {
        if other == node_index {
            continue;
        }
        let connected = Input::PeerConnected {
            peer,
            disk: identity(other).disk,
            format_max: ClusterFormat::MAX,
        };
        replica.handle_input(now, connected);
        let time = QUANTUM / 10 * u32::from(cluster.bounds.pipeline);
        replica.handle_input(now, Input::RoundTrip { peer, time });
    }
    replica
}

fn encode_and_decode(node_index: usize, message: &Message) -> Result<Message, Violation> {
    decode_message(&encode_message(message)).map_err(|error| {
        let description = format!("cannot decode a message to n{node_index}: {error}");
        Violation::new("codec", &[node_index], description)
    })
}

/// The configuration of a search, in which only election and heartbeat timers fire.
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

#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "a search causes no other output"
)]
fn describe_output(cluster: &Cluster, node_index: usize, output: &Output) -> String {
    match output {
        Output::Send {
            to,
            message: PeerMessage::Raft(message),
        } => {
            let to = cluster.node_index_of(*to);
            format!("sends to n{to} @{} {}", message.term, message.body)
        }
        Output::Persist(write) => format!("writes {write}"),
        Output::Reply { request, result } => match result {
            Ok(response) => format!("completes operation {}: {:?}", request.0, response.body),
            Err(error) => format!("rejects operation {}: {error}", request.0),
        },
        _ => output_line(node_index, output),
    }
}
