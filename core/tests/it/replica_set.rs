//! Test harness: complete replicas on in-memory disks, joined by links of limited bandwidth.

use std::collections::{BTreeMap, VecDeque};

use quorate_core::membership::{
    ClusterFormat, ClusterOptions, ClusterSecret, Identity, MembershipChange, MembershipError,
};
use quorate_core::raft::Message;
use quorate_core::store::{Command, Refusal, Store, StoreError};
use quorate_core::{
    BootstrapRecord, ClusterTime, Config, DiskId, Duration, HardState, Input, Instant,
    MemberIdentity, NodeId, Output, RecoveredState, Replica, RequestError, RequestId, WriteSeq,
    codec,
};

const TICK: Duration = Duration::from_millis(20);

pub(crate) struct Node {
    pub(crate) replica: Option<Replica>,
    pub(crate) options: ClusterOptions,
    /// What survives a crash.
    pub(crate) saved: RecoveredState,
    /// While this is set, checkpoints are left here unfinished.
    pub(crate) slow_checkpoints: Option<Vec<Output>>,
    disk: DiskId,
    tables: BTreeMap<Vec<u8>, Vec<u8>>,
}

pub(crate) struct ReplicaSet {
    pub(crate) nodes: BTreeMap<NodeId, Node>,
    pub(crate) now: Instant,
    /// How long a link takes for each byte. Control messages are not delayed.
    pub(crate) byte_time: Duration,
    /// Every message so far, with its sender and receiver.
    pub(crate) sent: Vec<(NodeId, NodeId, Message)>,
    pub(crate) snapshots: usize,
    /// The cluster time in the latest successful reply.
    pub(crate) reported: ClusterTime,
    config: Config,
    links: BTreeMap<(NodeId, NodeId, bool), VecDeque<(Instant, Message)>>,
    replies: BTreeMap<RequestId, Result<(), RequestError>>,
    counter: u64,
}

pub(crate) fn urls(number: u64) -> Vec<String> {
    vec![format!("http://m{number}:2380")]
}

pub(crate) fn identity(number: u64) -> Identity {
    Identity::new(format!("m{number}"), DiskId(number.into()), [7; 32])
}

pub(crate) fn add(number: u64, learner: bool) -> MembershipChange {
    MembershipChange::Add {
        id: NodeId(number),
        peer_urls: urls(number),
        learner,
    }
}

impl ReplicaSet {
    pub(crate) fn new(count: u64) -> Self {
        Self::with(
            count,
            ClusterFormat::LATEST,
            Config::default(),
            &Store::new(),
        )
    }

    /// Bootstraps `count` members from `store` and waits for a leader.
    pub(crate) fn with(count: u64, format: ClusterFormat, config: Config, store: &Store) -> Self {
        let members = (1..=count).map(|number| {
            let Identity {
                name, disk, key, ..
            } = identity(number);
            MemberIdentity {
                name,
                peer_urls: urls(number),
                disk,
                key,
            }
        });
        let bootstrap = BootstrapRecord::new("test".into(), members.collect());
        let mut set = Self {
            nodes: BTreeMap::new(),
            now: Instant::default() + Duration::from_secs(1000),
            byte_time: Duration::ZERO,
            sent: Vec::new(),
            snapshots: 0,
            reported: ClusterTime::ZERO,
            config,
            links: BTreeMap::new(),
            replies: BTreeMap::new(),
            counter: 0,
        };
        for (id, member) in bootstrap.nodes() {
            set.insert(&bootstrap, id, member.disk, store)
                .options
                .format_max = format;
            set.restart(id);
        }
        set.leader();
        set
    }

    /// Adds, claims and starts a member.
    pub(crate) fn join(&mut self, number: u64, learner: bool) -> NodeId {
        let (id, identity, leader) = (NodeId(number), identity(number), self.leader());
        let disk = identity.disk;
        self.change(leader, add(number, learner)).unwrap();
        self.change(leader, MembershipChange::Claim { id, identity })
            .unwrap();
        let ticket = self.replica(leader).join_ticket(id).unwrap();
        assert!(ticket.is_valid_for(disk));
        let node = self.insert(&ticket.birth, id, disk, &Store::new());
        node.options.ticket = Some(ticket);
        self.restart(id);
        self.run(Duration::from_millis(500));
        id
    }

    pub(crate) fn node(&mut self, id: NodeId) -> &mut Node {
        self.nodes.get_mut(&id).unwrap()
    }

    pub(crate) fn replica(&mut self, id: NodeId) -> &mut Replica {
        self.node(id).replica.as_mut().unwrap()
    }

    pub(crate) fn running(&self) -> Vec<NodeId> {
        let replicas = self.nodes.values().flat_map(|node| &node.replica);
        replicas.map(|replica| replica.raft().id()).collect()
    }

    pub(crate) fn stop(&mut self, id: NodeId) {
        self.node(id).replica = None;
    }

    pub(crate) fn restart(&mut self, id: NodeId) {
        let (config, now, seed) = (self.config.clone(), self.now, self.next_request().0);
        let node = self.node(id);
        let store = Store::load(&node.tables).unwrap();
        let opening = RecoveredState {
            store,
            seed,
            ..node.saved.clone()
        };
        node.replica = Some(Replica::with_cluster(
            config,
            opening,
            node.options.clone(),
            now,
        ));
        for peer in self.running().into_iter().filter(|&peer| peer != id) {
            for (from, to) in [(id, peer), (peer, id)] {
                let (disk, format) = (self.node(from).disk, self.node(from).options.format_max);
                self.replica(to).peer_connected(from, disk, format);
            }
        }
    }

    /// Waits for a leader.
    pub(crate) fn leader(&mut self) -> NodeId {
        self.wait(|set| {
            set.running()
                .into_iter()
                .find(|&id| set.replica(id).raft().is_leader())
        })
    }

    /// The leader, then the other running members.
    pub(crate) fn roles<const N: usize>(&mut self) -> [NodeId; N] {
        let (leader, mut ids) = (self.leader(), self.running());
        ids.sort_by_key(|&id| id != leader);
        ids.try_into().unwrap()
    }

    pub(crate) fn step(&mut self, id: NodeId, input: Input) {
        let now = self.now;
        if let Some(replica) = self
            .nodes
            .get_mut(&id)
            .and_then(|node| node.replica.as_mut())
        {
            replica.step(now, input);
        }
    }

    pub(crate) fn begin_write(&mut self, at: NodeId, command: Command) -> RequestId {
        let request = self.next_request();
        self.step(at, Input::Propose { request, command });
        request
    }

    pub(crate) fn write(&mut self, at: NodeId, command: Command) -> Result<(), RequestError> {
        let request = self.begin_write(at, command);
        self.reply(request)
    }

    pub(crate) fn begin_change(&mut self, at: NodeId, change: MembershipChange) -> RequestId {
        let (now, request) = (self.now, self.next_request());
        self.replica(at).change_membership(now, request, change);
        request
    }

    pub(crate) fn change(
        &mut self,
        at: NodeId,
        change: MembershipChange,
    ) -> Result<(), MembershipError> {
        let request = self.begin_change(at, change);
        self.reply(request).map_err(reason)
    }

    pub(crate) fn reply(&mut self, request: RequestId) -> Result<(), RequestError> {
        self.wait(|set| set.replies.get(&request).cloned())
    }

    pub(crate) fn run(&mut self, span: Duration) {
        let end = self.now + span;
        self.wait(|set| (set.now >= end).then_some(()));
    }

    /// Polls every member and delivers the messages that are due. Returns false when idle.
    pub(crate) fn exchange(&mut self) -> bool {
        let (now, mut is_busy) = (self.now, false);
        for id in self.running() {
            while let Some(output) = self.replica(id).poll(now) {
                self.perform(id, output);
                is_busy = true;
            }
        }
        let mut links = std::mem::take(&mut self.links);
        for (&(from, to, _), link) in &mut links {
            let due = link.partition_point(|&(arrival, _)| arrival <= now);
            for (_, message) in link.drain(..due) {
                self.step(to, Input::Receive { from, message });
                is_busy = true;
            }
        }
        self.links = links;
        is_busy
    }

    fn wait<T>(&mut self, mut found: impl FnMut(&mut Self) -> Option<T>) -> T {
        for _ in 0..1000 {
            assert!((0..1000).any(|_| !self.exchange()), "messages never stop");
            if let Some(value) = found(self) {
                return value;
            }
            self.now = self.now + TICK;
        }
        panic!("timed out");
    }

    pub(crate) fn finish_checkpoints(&mut self, id: NodeId) {
        for output in self.node(id).slow_checkpoints.take().unwrap_or_default() {
            self.perform(id, output);
        }
    }

    fn perform(&mut self, id: NodeId, output: Output) {
        if let (Output::Checkpoint(_), Some(slow)) = (&output, &mut self.node(id).slow_checkpoints)
        {
            return slow.push(output);
        }
        match output {
            Output::Persist(write) => {
                if let Some(last) = write.install {
                    self.node(id).tables = self.replica(id).store().encode().collect();
                    self.node(id).saved.log_start = last;
                    self.node(id).saved.entries.clear();
                }
                let saved = &mut self.node(id).saved;
                if let Some(first) = write.entries.first() {
                    saved
                        .entries
                        .retain(|entry| entry.id.index < first.id.index);
                }
                saved.entries.extend_from_slice(&write.entries);
                (saved.hard_state, saved.persisted) = (write.hard_state, write.seq);
                self.step(id, Input::Persisted { through: write.seq });
            }
            Output::Send { to, message } => {
                let is_control = message.body.is_control();
                let bytes = u32::try_from(codec::encode_message(&message).len()).unwrap();
                let link = self.links.entry((id, to, is_control)).or_default();
                let free = link.back().map_or(self.now, |&(arrival, _)| arrival);
                let arrival = if is_control {
                    self.now
                } else {
                    free + self.byte_time * bytes
                };
                link.push_back((arrival, message.clone()));
                self.sent.push((id, to, message));
            }
            Output::Checkpoint(changes) => {
                for (key, row) in changes.encode() {
                    match row {
                        Some(row) => self.node(id).tables.insert(key, row),
                        None => self.node(id).tables.remove(&key),
                    };
                }
                self.step(
                    id,
                    Input::Checkpointed {
                        applied: changes.applied,
                    },
                );
            }
            Output::SendSnapshot { to } => {
                let store = Box::new(Store::load(&self.node(id).tables).unwrap());
                let last = store.applied();
                self.step(to, Input::SnapshotReceived { store });
                self.step(
                    id,
                    Input::SnapshotSent {
                        to,
                        last,
                        delivered: true,
                    },
                );
                self.snapshots += 1;
            }
            Output::Reply { request, result } => {
                if let Ok(response) = &result {
                    self.reported = response.header.now;
                }
                assert_eq!(self.replies.insert(request, result.map(drop)), None);
            }
            Output::Fault { peer, fault } => panic!("{id} reports {peer}: {fault}"),
            Output::TrimLog { .. }
            | Output::DropSnapshot { .. }
            | Output::ReadHistory { .. }
            | Output::Watching { .. }
            | Output::Notify { .. }
            | Output::Progress { .. }
            | Output::WatchEnd { .. } => {}
        }
    }

    fn insert(
        &mut self,
        bootstrap: &BootstrapRecord,
        id: NodeId,
        disk: DiskId,
        store: &Store,
    ) -> &mut Node {
        self.nodes.entry(id).or_insert(Node {
            replica: None,
            options: ClusterOptions::new(ClusterSecret([id.0.to_le_bytes()[0]; 32])),
            saved: RecoveredState {
                birth: bootstrap.clone(),
                node: id,
                hard_state: HardState::default(),
                store: Store::new(),
                log_start: store.applied(),
                entries: Vec::new(),
                persisted: WriteSeq::ZERO,
                held: None,
                seed: 0,
            },
            slow_checkpoints: None,
            disk,
            tables: store.encode().collect(),
        })
    }

    pub(crate) fn next_request(&mut self) -> RequestId {
        self.counter += 1;
        RequestId(self.counter)
    }
}

/// The reason for a refused membership request.
pub(crate) fn reason(error: RequestError) -> MembershipError {
    let RequestError::Store {
        error:
            StoreError {
                reason: Refusal::Membership(reason),
                ..
            },
        ..
    } = error
    else {
        panic!("not a refusal: {error}");
    };
    reason
}
