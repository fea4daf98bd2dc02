//! Several Raft state machines with in-memory disks and an in-memory network. Nothing happens by
//! itself: a test decides which messages arrive, which writes complete and when time passes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use quorate_core::raft::{
    Configuration, Entry, Message, MessageBody, Payload, Raft, RaftOpening, RaftOutput,
};
use quorate_core::store::{Append, Operation, Path};
use quorate_core::time::{ClusterTime, Duration, Instant};
use quorate_core::{
    Config, DiskId, HardState, Index, LogId, NodeId, RequestError, RequestId, Term, Write, WriteSeq,
};
use quorate_core_testing::Log;

use crate::fixtures::{PRE_VOTE_GRANTED, VOTE_GRANTED, append, command, id};

const BOOTSTRAP_HASH: u128 = 0xb127;

pub(super) fn disk_with_log(term: u64, terms: &[u64]) -> Log {
    Log {
        hard_state: HardState {
            term: Term(term),
            vote: None,
        },
        entries: (1..)
            .zip(terms)
            .map(|(index, &term)| entry(index, term))
            .collect(),
        seq: WriteSeq(1),
        ..Log::default()
    }
}

/// A member's disk, and its Raft state while it runs.
#[derive(Debug)]
pub(super) struct Member {
    pub(super) raft: Option<Raft>,
    pub(super) disk: Log,
    pub(super) writes_in_flight: VecDeque<Write>,
    /// The entries delivered as committed since its last start.
    pub(super) committed: Vec<Entry>,
    starts: u64,
}

#[derive(Clone, Debug)]
pub(super) struct InFlightMessage {
    pub(super) from: NodeId,
    pub(super) to: NodeId,
    pub(super) message: Message,
}

#[derive(Debug)]
pub(super) struct RaftCluster {
    pub(super) config: Config,
    pub(super) configuration: Configuration,
    pub(super) members: BTreeMap<NodeId, Member>,
    pub(super) network: VecDeque<InFlightMessage>,
    pub(super) isolated: BTreeSet<NodeId>,
    pub(super) now: Instant,
}

impl RaftCluster {
    /// Members n1, n2, … with empty disks: first the voters, and then the learners.
    pub(super) fn new(voters: u64, learners: u64) -> Self {
        Self::with_config(Config::default(), voters, learners)
    }

    pub(super) fn with_config(config: Config, voters: u64, learners: u64) -> Self {
        let mut configuration = Configuration::of((1..=voters).map(NodeId));
        configuration.learners = (voters + 1..=voters + learners).map(NodeId).collect();
        let mut cluster = Self {
            config,
            configuration,
            members: BTreeMap::new(),
            network: VecDeque::new(),
            isolated: BTreeSet::new(),
            now: Instant::default(),
        };
        for node in (1..=voters + learners).map(NodeId) {
            cluster.insert(node, Log::default());
        }
        cluster
    }

    /// n1 of three, in `term` and without a leader. Its log entries have the given `terms`. The
    /// other two do not run: the test injects their messages.
    pub(super) fn with_log(term: u64, terms: &[u64]) -> Self {
        let mut cluster = Self::new(3, 0);
        cluster.members.clear();
        cluster.insert(NodeId(1), disk_with_log(term, terms));
        cluster
    }

    /// Like [`with_log`](Self::with_log), but n1 has just won `term + 1`. The write of its first
    /// entry is still in flight.
    pub(super) fn elected_with_log(term: u64, terms: &[u64]) -> Self {
        let mut cluster = Self::with_log(term, terms);
        cluster.fire_election_timer(1);
        cluster.poll_all();
        cluster.inject(2, 1, term + 1, PRE_VOTE_GRANTED);
        cluster.settle();
        cluster.inject(2, 1, term + 1, VOTE_GRANTED);
        assert!(cluster.raft(1).is_leader());
        cluster.poll_all();
        cluster
    }

    /// Like [`with_log`](Self::with_log), but n1 follows n2 in `term`.
    pub(super) fn following_n2(term: u64, terms: &[u64]) -> Self {
        let mut cluster = Self::with_log(term, terms);
        cluster.inject(2, 1, term, append(LogId::ZERO, &[], 0));
        cluster.settle();
        cluster.network.clear();
        assert_eq!(cluster.raft(1).leader(), Some(NodeId(2)));
        cluster
    }

    pub(super) fn insert(&mut self, node: NodeId, disk: Log) {
        let member = Member {
            raft: None,
            disk,
            writes_in_flight: VecDeque::new(),
            committed: Vec::new(),
            starts: 0,
        };
        self.members.insert(node, member);
        self.restart(node);
    }

    pub(super) fn crash(&mut self, node: NodeId) {
        let member = self.members.get_mut(&node).expect("the member exists");
        member.raft = None;
        member.writes_in_flight.clear();
        member.committed.clear();
    }

    pub(super) fn restart(&mut self, node: NodeId) {
        let disks = self.configuration.members().chain([node]);
        let disks = disks.map(|id| (id, disk_id(id))).collect();
        let member = self.members.get_mut(&node).expect("the member exists");
        assert!(
            member.raft.is_none(),
            "n{node} must be down before it restarts"
        );
        member.starts += 1;
        let opening = RaftOpening {
            id: node,
            bootstrap: BOOTSTRAP_HASH,
            disks,
            configuration: self.configuration.clone(),
            hard_state: member.disk.hard_state,
            log_start: LogId::ZERO,
            start_stamp: ClusterTime::ZERO,
            entries: member.disk.entries.clone(),
            applied: LogId::ZERO,
            persisted: member.disk.seq,
            held: member.disk.repair_target,
            seed: node.0 + 1000 * member.starts,
        };
        member.raft = Some(Raft::new(&self.config, opening, self.now));
    }

    pub(super) fn raft(&self, node: u64) -> &Raft {
        self.members[&NodeId(node)]
            .raft
            .as_ref()
            .expect("the member is running")
    }

    pub(super) fn raft_mut(&mut self, node: u64) -> &mut Raft {
        self.running_raft(NodeId(node))
            .expect("the member is running")
    }

    pub(super) fn running_raft(&mut self, node: NodeId) -> Option<&mut Raft> {
        self.members.get_mut(&node)?.raft.as_mut()
    }

    pub(super) fn disk(&self, node: u64) -> &Log {
        &self.members[&NodeId(node)].disk
    }

    pub(super) fn nodes(&self) -> Vec<NodeId> {
        self.members.keys().copied().collect()
    }

    /// Drains the outputs of `node`, queuing its messages and writes.
    pub(super) fn poll(&mut self, node: NodeId) -> Vec<RaftOutput> {
        let now = self.now;
        let member = self.members.get_mut(&node).expect("the member exists");
        let Some(raft) = &mut member.raft else {
            return Vec::new();
        };
        let mut outputs = Vec::new();
        while let Some(output) = raft.poll(now) {
            match &output {
                RaftOutput::Persist(write) => member.writes_in_flight.push_back(write.clone()),
                RaftOutput::Send { to, message } => {
                    let is_partitioned =
                        self.isolated.contains(&node) || self.isolated.contains(to);
                    if !is_partitioned {
                        let message = message.clone();
                        self.network.push_back(InFlightMessage {
                            from: node,
                            to: *to,
                            message,
                        });
                    }
                }
                RaftOutput::Commit(entries) => {
                    member.committed.extend(entries.iter().cloned());
                    raft.applied(entries.last().expect("a commit has entries").id);
                }
                RaftOutput::ReadReady { .. }
                | RaftOutput::ReadLost { .. }
                | RaftOutput::LostLeadership
                | RaftOutput::Refused { .. }
                | RaftOutput::NeedsSnapshot { .. }
                | RaftOutput::Fault { .. } => {}
            }
            outputs.push(output);
            assert!(outputs.len() < 100_000, "the outputs of n{node} must end");
        }
        outputs
    }

    pub(super) fn poll_has_fault(&mut self, node: u64) -> bool {
        let outputs = self.poll(NodeId(node));
        outputs
            .iter()
            .any(|output| matches!(output, RaftOutput::Fault { .. }))
    }

    pub(super) fn poll_all(&mut self) -> Vec<(NodeId, RaftOutput)> {
        let mut all_outputs = Vec::new();
        for node in self.nodes() {
            all_outputs.extend(self.poll(node).into_iter().map(|output| (node, output)));
        }
        all_outputs
    }

    /// Completes the pending write of `node`, and returns whether there was one.
    pub(super) fn persist(&mut self, node: NodeId) -> bool {
        let now = self.now;
        let member = self.members.get_mut(&node).expect("the member exists");
        assert!(
            member.writes_in_flight.len() <= 1,
            "only one write may be in flight"
        );
        let Some(write) = member.writes_in_flight.pop_front() else {
            return false;
        };
        assert_eq!(
            write.seq,
            member.disk.seq.next(),
            "writes are numbered consecutively"
        );
        member.disk.apply(&write);
        member
            .raft
            .as_mut()
            .expect("only a running member completes a write")
            .persisted(now, write.seq);
        true
    }

    pub(super) fn deliver(&mut self, sent: InFlightMessage) {
        let now = self.now;
        let InFlightMessage { from, to, message } = sent;
        if self.isolated.contains(&from) || self.isolated.contains(&to) {
            return;
        }
        if let Some(raft) = self.running_raft(to) {
            raft.receive(now, from, message);
        }
    }

    pub(super) fn deliver_all(&mut self) {
        for sent in std::mem::take(&mut self.network) {
            self.deliver(sent);
        }
    }

    /// Polls, delivers and writes until nothing happens any more, without letting time pass.
    pub(super) fn settle(&mut self) -> Vec<(NodeId, RaftOutput)> {
        let mut all_outputs = self.poll_all();
        loop {
            self.deliver_all();
            let mut is_idle = true;
            for node in self.nodes() {
                is_idle &= !self.persist(node);
            }
            let outputs = self.poll_all();
            is_idle &= outputs.is_empty() && self.network.is_empty();
            all_outputs.extend(outputs);
            if is_idle {
                return all_outputs;
            }
        }
    }

    /// Moves the clock forward without firing any timer.
    pub(super) fn advance_clock(&mut self, span: Duration) {
        self.now = self.now + span;
    }

    /// Lets `span` pass. Each timer fires when it is due, and messages and writes take no time.
    pub(super) fn run_for(&mut self, span: Duration) -> Vec<(NodeId, RaftOutput)> {
        let end = self.now + span;
        let mut all_outputs = self.settle();
        while let Some(due) = self.deadline().filter(|&due| due <= end) {
            self.now = self.now.max(due);
            for node in self.nodes() {
                let now = self.now;
                if let Some(raft) = self.running_raft(node) {
                    raft.tick(now);
                }
            }
            all_outputs.extend(self.settle());
        }
        self.now = end;
        all_outputs
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        let rafts = self
            .members
            .values()
            .filter_map(|member| member.raft.as_ref());
        rafts.filter_map(Raft::deadline).min()
    }

    /// Fires the election timer of `node` now, by running its clock ahead for one tick.
    pub(super) fn fire_election_timer(&mut self, node: u64) {
        let late = self.now + 2 * self.config.election_timeout;
        let raft = self.raft_mut(node);
        assert!(!raft.is_leader(), "a leader has no election timer");
        raft.tick(late);
    }

    /// Makes `node` the leader through a regular election.
    pub(super) fn elect(&mut self, node: u64) {
        self.advance_clock(2 * self.config.election_timeout);
        self.fire_election_timer(node);
        self.settle();
        assert!(
            self.raft(node).is_leader(),
            "{} must win the election",
            self.raft(node)
        );
    }

    pub(super) fn propose(&mut self, node: u64) -> Result<LogId, RequestError> {
        let now = self.now;
        let raft = self.raft_mut(node);
        // The smallest client command.
        let command = command(Operation::Append(Append {
            directory: Path::root(),
            value: None,
            ttl: None,
        }));
        raft.propose(now, Payload::Command(command.into()))
    }

    pub(super) fn read(&mut self, node: u64, request: u64) -> Result<(), RequestError> {
        self.raft_mut(node).read_index(RequestId(request))
    }

    pub(super) fn inject(&mut self, from: u64, to: u64, term: u64, body: MessageBody) {
        let message = message(from, to, term, body);
        self.deliver(InFlightMessage {
            from: NodeId(from),
            to: NodeId(to),
            message,
        });
    }

    pub(super) fn sent(&self, from: u64, to: u64) -> Vec<MessageBody> {
        let sent = self.network.iter();
        sent.filter(|sent| sent.from == NodeId(from) && sent.to == NodeId(to))
            .map(|sent| sent.message.body.clone())
            .collect()
    }

    pub(super) fn poll_sent(&mut self, from: u64, to: u64) -> Vec<MessageBody> {
        self.poll_all();
        self.sent(from, to)
    }

    pub(super) fn log(&self, node: u64) -> Vec<LogId> {
        let raft = self.raft(node);
        let indexes = raft.log_start().index.0 + 1..=raft.last().index.0;
        let entries = indexes.map(|index| raft.entry(Index(index)).expect("the entry is retained"));
        entries.map(|entry| entry.id).collect()
    }
}

pub(super) fn disk_id(node: NodeId) -> DiskId {
    DiskId(0xd000 + u128::from(node.0))
}

pub(super) fn message(from: u64, to: u64, term: u64, body: MessageBody) -> Message {
    Message {
        bootstrap: BOOTSTRAP_HASH,
        from_disk: disk_id(NodeId(from)),
        to_disk: disk_id(NodeId(to)),
        term: Term(term),
        body,
    }
}

pub(super) fn entry(index: u64, term: u64) -> Entry {
    Entry {
        id: id(index, term),
        stamp: ClusterTime(index),
        payload: Payload::Empty,
    }
}

pub(super) const fn vote_request(last: LogId) -> MessageBody {
    MessageBody::Vote {
        last,
        transfer: false,
    }
}
