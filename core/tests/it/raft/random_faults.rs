//! Raft clusters under random schedules, with lost, duplicated and reordered messages, crashes,
//! corruption and clock offsets. Safety is checked after every step, and liveness once all faults
//! have ended.
//!
//! A failing run prints its seed. To replay it, set `CHAOS_SEED` and run
//! `cargo test -p quorate-core random_faults`.

use std::collections::{BTreeMap, BTreeSet};
use std::env;

use quorate_core::raft::{AppendOutcome, Entry, Message, MessageBody, Raft, RaftOutput};
use quorate_core::rng::Rng;
use quorate_core::time::{ClusterTime, Duration, Instant};
use quorate_core::{Config, HardState, Index, LogId, NodeId, RequestId, Term};

use super::cluster::{RaftCluster, log_of};
use crate::fixtures::random_index;

const STEPS: u64 = 3000;

#[test]
fn raft_is_safe_under_random_faults_and_recovers_when_they_end() {
    let seeds = match env::var("CHAOS_SEED") {
        Ok(seed) => vec![seed.parse().expect("CHAOS_SEED is a number")],
        Err(_) => (0..150).collect(),
    };
    for seed in seeds {
        let run = std::panic::catch_unwind(|| Simulation::new(seed).run());
        assert!(run.is_ok(), "replay this failure with CHAOS_SEED={seed}");
    }
}

/// A cluster under the random events of one seed.
struct Simulation {
    rng: Rng,
    cluster: RaftCluster,
    /// How far each member's clock is ahead, in nanoseconds.
    clock_offsets: BTreeMap<NodeId, u64>,
    last_request: u64,
    pending_reads: BTreeMap<RequestId, PendingRead>,
    history: History,
}

#[derive(Debug)]
struct PendingRead {
    node: NodeId,
    /// The commit index when the read started, which its read index must reach.
    index_min: Index,
}

/// Observations for the properties that span the whole run.
#[derive(Default)]
struct History {
    /// The leader of each term, for Election Safety.
    leaders: BTreeMap<Term, NodeId>,
    /// Each entry with the ID of its predecessor, for Log Matching.
    entries: BTreeMap<LogId, (LogId, Entry)>,
    /// The committed entries, for State Machine Safety.
    committed: BTreeMap<Index, Entry>,
    /// Every entry that was ever durable, per member.
    durable: BTreeSet<(NodeId, LogId)>,
    /// The vote each member gave in each term.
    votes: BTreeMap<(NodeId, Term), NodeId>,
    /// Each member's latest term since its last start.
    terms: BTreeMap<NodeId, Term>,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let config = Config {
            batch_entries_max: 1 + random_index(&mut rng, 4),
            uncommitted_bytes_max: 1000,
            heartbeat_interval: Duration::from_millis(40),
            election_timeout: Duration::from_millis(400),
            ..Config::default()
        };
        let cluster = RaftCluster::with_config(config, 1 + rng.below(5), rng.below(2));
        // Each clock has its own origin, less than a day from true time.
        let clock_offsets = cluster
            .nodes()
            .into_iter()
            .map(|node| (node, rng.below(1 << 46)))
            .collect();
        let nodes = cluster.nodes();
        let mut simulation = Self {
            rng,
            cluster,
            clock_offsets,
            last_request: 0,
            pending_reads: BTreeMap::new(),
            history: History::default(),
        };
        // Restart each member, so that it starts on its own clock.
        for node in nodes {
            simulation.crash_or_restart(node);
            simulation.crash_or_restart(node);
        }
        simulation
    }

    fn run(mut self) {
        for _ in 0..STEPS {
            self.step();
            self.check_invariants();
        }
        self.heal();
    }

    /// Performs one random event on a member or a message.
    fn step(&mut self) {
        let node = self.random_node();
        let now = self.clock(node);
        match self.rng.below(100) {
            0..45 => (0..=self.rng.below(6)).for_each(|_| self.deliver()),
            45..65 => {
                for node in self.cluster.nodes() {
                    if self.rng.below(2) == 0 {
                        self.persist(node);
                    }
                }
            }
            65..75 => self.advance_time(),
            75..82 => drop(self.propose(node)),
            82..86 => self.read(node),
            86..88 => {
                if self.cluster.members[&node].raft.is_none() || self.rng.below(8) == 0 {
                    self.crash_or_restart(node);
                }
            }
            88 => self.corrupt_log(node),
            89 => {
                let to = self.random_node();
                self.if_running(node, |raft| raft.transfer(now, to));
            }
            90 => {
                let is_full = self.rng.below(10) == 0;
                self.if_running(node, |raft| raft.disk_full(now, is_full));
            }
            91 => {
                let peer = self.random_node();
                self.if_running(node, |raft| raft.unreachable(peer));
            }
            92..94 => {
                // Isolation is rare, and lasts long enough for the others to elect a leader.
                if self.cluster.isolated.contains(&node) {
                    if self.rng.below(4) == 0 {
                        self.cluster.isolated.remove(&node);
                    }
                } else if self.rng.below(24) == 0 {
                    self.cluster.isolated.insert(node);
                }
            }
            94..96 => {
                let below = self.rng.below(1 + self.history.committed.len() as u64);
                self.if_running(node, |raft| raft.trim(Index(below)));
            }
            _ => {
                self.poll(node);
            }
        }
        if self.rng.below(4) > 0 {
            for node in self.cluster.nodes() {
                self.poll(node);
            }
        }
    }

    /// Delivers, duplicates, delays or drops a message in flight.
    fn deliver(&mut self) {
        let count = self.cluster.network.len();
        if count == 0 {
            return;
        }
        // Prefer the oldest messages, so that the protocol makes progress.
        let candidates = if self.rng.below(4) == 0 {
            count
        } else {
            count.min(3)
        };
        let position = random_index(&mut self.rng, candidates);
        let sent = self.cluster.network[position].clone();
        if self.rng.below(10) > 0 {
            self.cluster.network.remove(position);
        }
        if count > 200 {
            self.cluster.network.pop_front();
        }
        if self.rng.below(10) > 0 {
            let now = self.clock(sent.to);
            self.with_clock(now, |cluster| cluster.deliver(sent));
        }
    }

    fn persist(&mut self, node: NodeId) -> bool {
        let now = self.clock(node);
        let done = self.with_clock(now, |cluster| cluster.persist(node));
        for entry in &self.cluster.members[&node].disk.entries {
            self.history.durable.insert((node, entry.id));
        }
        done
    }

    /// Advances time and fires the due timers, possibly late.
    fn advance_time(&mut self) {
        let millis = if self.rng.below(30) == 0 { 900 } else { 30 };
        let span = Duration::from_millis(self.rng.below(millis));
        self.cluster.advance_clock(span);
        for node in self.cluster.nodes() {
            let now = self.clock(node);
            self.if_running(node, |raft| raft.tick(now));
        }
    }

    fn propose(&mut self, node: NodeId) -> bool {
        let now = self.clock(node);
        let is_running = self.cluster.members[&node].raft.is_some();
        is_running
            && self
                .with_clock(now, |cluster| cluster.propose(node.0))
                .is_ok()
    }

    /// Starts a read, which must reflect everything committed before it.
    fn read(&mut self, node: NodeId) {
        self.last_request += 1;
        let (request, index_min) = (RequestId(self.last_request), self.last_committed());
        let is_running = self.cluster.members[&node].raft.is_some();
        if is_running && self.cluster.read(node.0, self.last_request).is_ok() {
            self.pending_reads
                .insert(request, PendingRead { node, index_min });
        }
    }

    fn crash_or_restart(&mut self, node: NodeId) {
        if self.cluster.members[&node].raft.is_some() {
            self.cluster.crash(node);
            self.pending_reads.retain(|_, read| read.node != node);
        } else {
            // Give the clock a new origin, as a reboot would.
            self.clock_offsets.insert(node, self.rng.below(1 << 46));
            let now = self.clock(node);
            self.with_clock(now, |cluster| cluster.restart(node));
            self.history.terms.remove(&node);
        }
    }

    /// Makes a stopped member detectably lose the end of its log. Only one member is corrupt at a
    /// time, so every committed entry survives on the others.
    fn corrupt_log(&mut self, node: NodeId) {
        let is_intact = |node: &NodeId| self.cluster.members[node].disk.repair_target.is_none();
        let all_are_intact = self.cluster.nodes().iter().all(is_intact);
        let voters = self.cluster.configuration.voters.len();
        let member = self
            .cluster
            .members
            .get_mut(&node)
            .expect("the member exists");
        if member.raft.is_some() || !all_are_intact || voters < 3 || member.disk.entries.is_empty()
        {
            return;
        }
        let last_intact = self.rng.below(member.disk.entries.len() as u64);
        member.disk.corrupt_after(Index(last_intact));
    }

    fn poll(&mut self, node: NodeId) -> bool {
        let now = self.clock(node);
        let outputs = self.with_clock(now, |cluster| cluster.poll(node));
        for output in &outputs {
            self.check_output(node, output);
        }
        !outputs.is_empty()
    }

    /// Ends all faults, and checks that the members converge and make progress.
    fn heal(&mut self) {
        self.cluster.isolated.clear();
        self.cluster.network.clear();
        for node in self.cluster.nodes() {
            let now = self.clock(node);
            if self.cluster.members[&node].raft.is_none() {
                self.with_clock(now, |cluster| cluster.restart(node));
                self.history.terms.remove(&node);
            }
            self.if_running(node, |raft| raft.disk_full(now, false));
        }
        self.run_without_faults(Duration::from_secs(10));
        let nodes = self.cluster.nodes();
        let leader = nodes
            .iter()
            .copied()
            .find(|node| self.cluster.raft(node.0).is_leader());
        let leader = leader.expect("a leader is elected once the faults end");
        let term = self.cluster.raft(leader.0).hard_state().term;
        // A member's repair ends when the log is as long as its own had been.
        let members = self.cluster.members.values();
        let repair_target = members.filter_map(|member| member.disk.repair_target).max();
        loop {
            assert!(self.propose(leader), "the leader accepts proposals");
            self.run_without_faults(Duration::from_millis(100));
            if Some(self.cluster.raft(leader.0).last().index) >= repair_target {
                break;
            }
        }
        self.read(leader);
        self.run_without_faults(Duration::from_secs(2));
        let last = self.cluster.raft(leader.0).last();
        assert_eq!(
            last.index,
            self.last_committed(),
            "the whole log is committed"
        );
        assert_eq!(
            self.cluster.raft(leader.0).hard_state().term,
            term,
            "the leader stays the same"
        );
        assert!(
            self.pending_reads.is_empty(),
            "all reads must complete: {:?}",
            self.pending_reads
        );
        let start = self.cluster.raft(leader.0).log_start();
        for node in nodes {
            let raft = self.cluster.raft(node.0);
            if raft.last() < start {
                // It needs entries that the leader has trimmed, and this test sends no snapshots.
                continue;
            }
            assert_eq!(
                (raft.last(), raft.committed()),
                (last, last.index),
                "{raft} must catch up"
            );
            assert_eq!(raft.repairing(), None, "{raft} must finish its repair");
        }
    }

    /// Runs for `span` without any delays.
    fn run_without_faults(&mut self, span: Duration) {
        let end = self.cluster.now + span;
        while self.cluster.now < end {
            let mut is_busy = true;
            while is_busy {
                is_busy = false;
                for node in self.cluster.nodes() {
                    is_busy |= self.persist(node);
                    is_busy |= self.poll(node);
                }
                for sent in std::mem::take(&mut self.cluster.network) {
                    let now = self.clock(sent.to);
                    self.with_clock(now, |cluster| cluster.deliver(sent));
                    is_busy = true;
                }
                self.check_invariants();
            }
            self.cluster.advance_clock(Duration::from_millis(10));
            for node in self.cluster.nodes() {
                let now = self.clock(node);
                self.if_running(node, |raft| raft.tick(now));
            }
        }
    }

    /// Checks an output: votes and terms are durable before they are sent (R2, R3), commits and
    /// acknowledgements describe durable state (R8, R10), and reads are linearizable (R17).
    /// `docs/simulation.md` defines these IDs.
    fn check_output(&mut self, node: NodeId, output: &RaftOutput) {
        match output {
            RaftOutput::Send { message, .. } => self.check_message(node, message),
            RaftOutput::Commit(entries) => {
                for entry in entries.iter() {
                    self.check_committed(node, entry);
                }
            }
            RaftOutput::ReadReady { request, index } => {
                let read = self
                    .pending_reads
                    .remove(request)
                    .expect("each read completes once");
                assert!(
                    *index >= read.index_min,
                    "{read:?} must not be served at index {index}"
                );
            }
            RaftOutput::ReadLost { request } => {
                assert!(
                    self.pending_reads.remove(request).is_some(),
                    "only a pending read can be lost, not {request}"
                );
            }
            RaftOutput::Fault { fault, .. } => {
                panic!("{node} reports a correct peer as faulty: {fault}")
            }
            RaftOutput::Persist(_)
            | RaftOutput::LostLeadership
            | RaftOutput::Refused { .. }
            | RaftOutput::NeedsSnapshot { .. } => {}
        }
    }

    fn check_message(&mut self, node: NodeId, message: &Message) {
        let disk = &self.cluster.members[&node].disk;
        let vote = match &message.body {
            MessageBody::PreVote { .. } | MessageBody::PreVoteReply { granted: true } => return,
            MessageBody::Vote { .. } => Some(node),
            MessageBody::VoteReply { granted: true } => disk.hard_state.vote,
            MessageBody::VoteReply { granted: false }
            | MessageBody::PreVoteReply { granted: false }
            | MessageBody::Append { .. }
            | MessageBody::AppendReply { .. }
            | MessageBody::TimeoutNow
            | MessageBody::Heartbeat { .. }
            | MessageBody::HeartbeatReply { .. }
            | MessageBody::Membership(_)
            | MessageBody::Propose { .. }
            | MessageBody::ProposeRefused { .. }
            | MessageBody::ReadIndex { .. }
            | MessageBody::ReadIndexReply { .. } => None,
        };
        assert!(
            disk.hard_state.term >= message.term,
            "{node} must persist term {} before it sends in it",
            message.term
        );
        if let Some(vote) = vote {
            let durable = HardState {
                term: message.term,
                vote: Some(vote),
            };
            assert_eq!(
                disk.hard_state, durable,
                "{node} must persist its vote before it sends it"
            );
            let first = *self
                .history
                .votes
                .entry((node, message.term))
                .or_insert(vote);
            assert_eq!(
                first, vote,
                "{node} must vote only once in term {}",
                message.term
            );
        }
        if let MessageBody::AppendReply { outcome, .. } = &message.body {
            match *outcome {
                AppendOutcome::Matched { through } => {
                    assert!(
                        disk.last().index >= through,
                        "{node} must persist {through} before it acknowledges it"
                    );
                    let raft = self.cluster.raft(node.0);
                    let entry = raft.entry(through).map(|entry| entry.id);
                    assert!(
                        entry.is_none_or(
                            |id| id == LogId::ZERO || disk.entries.iter().any(|it| it.id == id)
                        ),
                        "{node} must have the acknowledged entry on disk"
                    );
                    assert_eq!(
                        raft.repairing(),
                        None,
                        "{node} must not count toward a quorum during its repair"
                    );
                }
                AppendOutcome::Repairing { through } => {
                    assert!(
                        disk.last().index >= through,
                        "{node} must persist {through} before it acknowledges it"
                    );
                }
                AppendOutcome::Conflict { .. } => {}
            }
        }
    }

    fn check_committed(&mut self, node: NodeId, entry: &Entry) {
        let known = self
            .history
            .committed
            .entry(entry.id.index)
            .or_insert_with(|| entry.clone());
        assert_eq!(
            known, entry,
            "{node} must commit the same entry as the others"
        );
        let voters = &self.cluster.configuration.voters;
        let holders = voters
            .iter()
            .filter(|&&voter| self.history.durable.contains(&(voter, entry.id)));
        assert!(
            2 * holders.count() > voters.len(),
            "committed entry {} must be on a quorum of disks",
            entry.id
        );
    }

    /// Checks the invariants that hold between steps (Raft figure 3).
    fn check_invariants(&mut self) {
        let true_time = ClusterTime(self.cluster.now.0);
        for (&node, member) in &self.cluster.members {
            let Some(raft) = &member.raft else {
                continue;
            };
            let term = raft.hard_state().term;
            let before = self.history.terms.insert(node, term).unwrap_or_default();
            assert!(term >= before, "{raft} must not go back from term {before}");
            if raft.is_leader() {
                let first = *self.history.leaders.entry(term).or_insert(node);
                assert_eq!(first, node, "term {term} must have only one leader");
                // Leader Completeness.
                for entry in self
                    .history
                    .committed
                    .values()
                    .filter(|entry| entry.id.term < term)
                {
                    let own = raft.entry(entry.id.index);
                    let is_trimmed = entry.id.index <= raft.log_start().index;
                    assert!(
                        is_trimmed || own == Some(entry),
                        "leader {raft} must have committed entry {}",
                        entry.id
                    );
                }
            }
            let mut previous = raft.log_start();
            for entry in log_of(raft) {
                let seen = (previous, entry.clone());
                let known = self
                    .history
                    .entries
                    .entry(entry.id)
                    .or_insert_with(|| seen.clone());
                assert_eq!(*known, seen, "{raft}: equal IDs must mean equal entries");
                assert!(
                    entry.stamp <= true_time,
                    "{} must not be stamped ahead of true time",
                    entry.id
                );
                previous = entry.id;
            }
            let clock = Instant(self.cluster.now.0 + self.clock_offsets[&node]);
            assert!(
                raft.cluster_time(clock) <= true_time,
                "{raft}: cluster time must not be ahead of true time"
            );
        }
    }

    fn last_committed(&self) -> Index {
        self.history
            .committed
            .last_key_value()
            .map_or(Index::ZERO, |(&index, _)| index)
    }

    fn random_node(&mut self) -> NodeId {
        NodeId(1 + self.rng.below(self.cluster.members.len() as u64))
    }

    /// What `node`'s own clock shows.
    fn clock(&self, node: NodeId) -> Instant {
        Instant(self.cluster.now.0 + self.clock_offsets[&node])
    }

    /// Runs `action` with the cluster's time set to a member's local clock.
    fn with_clock<T>(&mut self, clock: Instant, action: impl FnOnce(&mut RaftCluster) -> T) -> T {
        let now = std::mem::replace(&mut self.cluster.now, clock);
        let result = action(&mut self.cluster);
        self.cluster.now = now;
        result
    }

    fn if_running(&mut self, node: NodeId, action: impl FnOnce(&mut Raft)) {
        if let Some(raft) = self.cluster.running_raft(node) {
            action(raft);
        }
    }
}
