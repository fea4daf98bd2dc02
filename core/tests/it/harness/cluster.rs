//! A test cluster: several members, joined by in-memory links of limited bandwidth.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem;

use quorate_core::membership::{ClusterFormat, ClusterOptions, MembershipChange, MembershipError};
use quorate_core::raft::Message;
use quorate_core::replica::{Input, Reply};
use quorate_core::store::{Command, Consistency, Store};
use quorate_core::{
    Config, DiskId, Duration, Instant, NodeId, Policy, RecoveredState, Replica, RequestError,
    RequestId, codec,
};

use super::member::{Member, START, Setup, bootstrap_record};
use super::outputs::SentMessage;
use crate::fixtures::{identity, membership_error, millis};

const TICK: Duration = millis(20);

/// The most ticks to wait for a condition, and the most rounds of messages within one tick.
const WAIT_STEPS_MAX: usize = 1000;

/// Members that share one clock. Time passes only while a method waits for something.
pub(crate) struct Cluster {
    pub(crate) now: Instant,
    /// How long a link takes to carry one byte. Control messages are never delayed.
    pub(crate) time_per_byte: Duration,
    pub(crate) sent: Vec<SentMessage>,
    pub(crate) snapshots_sent: usize,
    config: Config,
    members: BTreeMap<NodeId, Member>,
    disks: BTreeMap<NodeId, DiskId>,
    running: BTreeSet<NodeId>,
    /// The messages in flight on each link, with their arrival times.
    links: BTreeMap<Link, VecDeque<(Instant, Message)>>,
    /// How often any member has started. It serves as the next one's random seed.
    starts: u64,
}

/// An ordered channel. As in the real transport, control messages have one of their own.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Link {
    from: NodeId,
    to: NodeId,
    is_control: bool,
}

#[derive(Clone, Copy)]
pub(crate) struct PendingRequest {
    pub(crate) member: NodeId,
    pub(crate) id: RequestId,
}

impl Cluster {
    /// Bootstraps `size` members with the default cluster format, and waits for a leader.
    pub(crate) fn new(size: u64) -> Self {
        Self::with_format(size, ClusterFormat::MAX)
    }

    pub(crate) fn with_format(size: u64, format_max: ClusterFormat) -> Self {
        Self::with_setup(size, &Setup::with_format(format_max))
    }

    pub(crate) fn with_checkpoint_bytes(size: u64, checkpoint_bytes: usize) -> Self {
        let mut setup = Setup::with_format(ClusterFormat::MAX);
        setup.config.checkpoint_bytes = checkpoint_bytes;
        Self::with_setup(size, &setup)
    }

    pub(crate) fn with_setup(size: u64, setup: &Setup) -> Self {
        let mut cluster = Self {
            now: START,
            time_per_byte: Duration::ZERO,
            sent: Vec::new(),
            snapshots_sent: 0,
            config: setup.config.clone(),
            members: BTreeMap::new(),
            disks: BTreeMap::new(),
            running: BTreeSet::new(),
            links: BTreeMap::new(),
            starts: 0,
        };
        let bootstrap = bootstrap_record(size);
        for (id, identity) in bootstrap.nodes() {
            cluster.start(
                identity.disk,
                setup.recovered_state(&bootstrap, id),
                setup.options(id),
            );
        }
        cluster.leader();
        cluster
    }

    /// Adds a member with the request `add`, starts it, and lets it catch up.
    pub(crate) fn join(&mut self, add: MembershipChange) -> NodeId {
        let MembershipChange::Add { id, .. } = add else {
            panic!("expected a request to add a member: {add:?}");
        };
        let (leader, identity) = (self.leader(), identity(id.0));
        let disk = identity.disk;
        self.change(leader, add).unwrap();
        self.change(leader, MembershipChange::Claim { id, identity })
            .unwrap();
        let ticket = self.replica(leader).join_ticket(id).unwrap();
        assert!(ticket.is_valid_for(disk));
        let setup = Setup::with_format(ClusterFormat::MAX);
        let recovered = setup.recovered_state(&ticket.bootstrap, id);
        let mut options = setup.options(id);
        options.ticket = Some(ticket);
        self.start(disk, recovered, options);
        self.run_for(millis(500));
        id
    }

    fn start(&mut self, disk: DiskId, recovered: RecoveredState, options: ClusterOptions) {
        let id = recovered.node;
        self.members.insert(
            id,
            Member::start(self.config.clone(), recovered, options, self.now),
        );
        self.disks.insert(id, disk);
        self.restart(id);
    }

    /// Crashes a member. Messages to it are lost until it restarts.
    pub(crate) fn stop(&mut self, id: NodeId) {
        self.running.remove(&id);
    }

    /// Starts a member from its disk, and connects it to the others. If it runs, it crashes first.
    pub(crate) fn restart(&mut self, id: NodeId) {
        self.starts += 1;
        let seed = self.starts;
        self.member(id).restart(seed);
        self.running.insert(id);
        for other in self.running().into_iter().filter(|&other| other != id) {
            for (peer, receiver) in [(id, other), (other, id)] {
                let disk = self.disks[&peer];
                let format_max = self.members[&peer].options.format_max;
                self.input(
                    receiver,
                    Input::PeerConnected {
                        peer,
                        disk,
                        format_max,
                    },
                );
            }
        }
    }

    /// A member, with its clock set to the cluster's.
    pub(crate) fn member(&mut self, id: NodeId) -> &mut Member {
        let member = self.members.get_mut(&id).expect("the member exists");
        member.now = self.now;
        member
    }

    pub(crate) fn replica(&self, id: NodeId) -> &Replica {
        assert!(self.running.contains(&id), "member {id} must be running");
        &self.members[&id].replica
    }

    pub(crate) fn store(&self, id: NodeId) -> &Store {
        self.replica(id).store()
    }

    pub(crate) fn running(&self) -> Vec<NodeId> {
        self.running.iter().copied().collect()
    }

    pub(crate) fn leader(&mut self) -> NodeId {
        self.wait_for("a leader", |cluster| {
            cluster
                .running()
                .into_iter()
                .find(|&id| cluster.replica(id).raft().is_leader())
        })
    }

    /// Waits for a leader, and returns the running members with the leader first.
    pub(crate) fn leader_first<const N: usize>(&mut self) -> [NodeId; N] {
        let leader = self.leader();
        let mut ids = self.running();
        ids.sort_by_key(|&id| id != leader);
        ids.try_into()
            .expect("the pattern has one name per running member")
    }

    pub(crate) fn input(&mut self, id: NodeId, input: Input) {
        if self.running.contains(&id) {
            self.member(id).input(input);
        }
    }

    pub(crate) fn receive(&mut self, from: NodeId, to: NodeId, message: Message) {
        let message = message.into();
        self.input(to, Input::Receive { from, message });
    }

    pub(crate) fn update_policy(&mut self, id: NodeId, change: impl FnOnce(&mut Policy)) {
        self.member(id).update_policy(change);
    }

    /// Lets `submit` make a request at `member`, without waiting for the reply.
    pub(crate) fn submit(
        &mut self,
        member: NodeId,
        submit: impl FnOnce(&mut Member) -> RequestId,
    ) -> PendingRequest {
        let id = submit(self.member(member));
        PendingRequest { member, id }
    }

    #[track_caller]
    pub(crate) fn reply(&mut self, request: PendingRequest) -> Result<Reply, RequestError> {
        self.wait_for("a reply", |cluster| {
            cluster.members[&request.member].outputs.reply(request.id)
        })
    }

    #[track_caller]
    pub(crate) fn result(&mut self, request: PendingRequest) -> Result<(), RequestError> {
        self.reply(request).map(drop)
    }

    #[track_caller]
    pub(crate) fn write(&mut self, member: NodeId, command: Command) -> Result<(), RequestError> {
        let request = self.submit(member, |member| member.propose(command));
        self.result(request)
    }

    pub(crate) fn read(&mut self, member: NodeId) -> Result<Reply, RequestError> {
        let request = self.submit(member, |member| member.read("/", Consistency::Linearizable));
        self.reply(request)
    }

    pub(crate) fn submit_change(
        &mut self,
        member: NodeId,
        change: MembershipChange,
    ) -> PendingRequest {
        self.submit(member, |member| {
            member.request(|request| Input::ChangeMembership { request, change })
        })
    }

    pub(crate) fn change(
        &mut self,
        member: NodeId,
        change: MembershipChange,
    ) -> Result<(), MembershipError> {
        let request = self.submit_change(member, change);
        self.result(request).map_err(membership_error)
    }

    /// Asks `member` to transfer leadership. Success means that the transfer has started.
    pub(crate) fn transfer_leadership(
        &mut self,
        member: NodeId,
        to: NodeId,
    ) -> Result<(), RequestError> {
        let request = self.submit(member, |member| {
            member.request(|request| Input::TransferLeadership { request, to })
        });
        self.result(request)
    }

    pub(crate) fn run_for(&mut self, span: Duration) {
        let end = self.now + span;
        while self.now < end {
            self.settle();
            self.now = self.now + TICK;
        }
        self.settle();
    }

    #[track_caller]
    fn wait_for<T>(&mut self, what: &str, find: impl Fn(&Self) -> Option<T>) -> T {
        for _ in 0..WAIT_STEPS_MAX {
            self.settle();
            if let Some(found) = find(self) {
                return found;
            }
            self.now = self.now + TICK;
        }
        panic!("timed out waiting for {what}");
    }

    /// Exchanges messages until every member is idle. No time passes.
    fn settle(&mut self) {
        let became_idle = (0..WAIT_STEPS_MAX).any(|_| !self.exchange_messages());
        assert!(
            became_idle,
            "the members must stop sending while time stands still"
        );
    }

    /// Polls every member once, and delivers the messages that are due. Returns whether anything
    /// happened.
    pub(crate) fn exchange_messages(&mut self) -> bool {
        let mut is_busy = false;
        for id in self.running() {
            is_busy |= self.poll(id);
        }
        let mut arrived = Vec::new();
        for (&link, queue) in &mut self.links {
            let due = queue.partition_point(|&(arrival, _)| arrival <= self.now);
            arrived.extend(queue.drain(..due).map(|(_, message)| (link, message)));
        }
        is_busy |= !arrived.is_empty();
        for (Link { from, to, .. }, message) in arrived {
            self.receive(from, to, message);
        }
        is_busy
    }

    fn poll(&mut self, id: NodeId) -> bool {
        let member = self.member(id);
        let had_output = member.poll();
        assert_eq!(
            member.outputs.faults,
            [],
            "{id} must not report a correct peer as faulty"
        );
        let messages = mem::take(&mut member.outputs.messages);
        for to in mem::take(&mut member.outputs.snapshots_to_send) {
            self.send_snapshot(id, to);
        }
        for sent in messages {
            self.send(sent);
        }
        had_output
    }

    fn send(&mut self, sent: SentMessage) {
        let SentMessage { from, to, message } = sent.clone();
        let is_control = message.body.is_control();
        let queue = self
            .links
            .entry(Link {
                from,
                to,
                is_control,
            })
            .or_default();
        let arrival = if is_control {
            self.now
        } else {
            let idle_at = queue.back().map_or(self.now, |&(arrival, _)| arrival);
            let bytes = u32::try_from(codec::encode_message(&message).len()).unwrap();
            idle_at + self.time_per_byte * bytes
        };
        queue.push_back((arrival, message));
        self.sent.push(sent);
    }

    /// Transfers the last checkpoint of member `from`, which takes no time.
    fn send_snapshot(&mut self, from: NodeId, to: NodeId) {
        let store = Box::new(self.member(from).disk.checkpoint.load().unwrap());
        let last = store.applied();
        self.input(to, Input::SnapshotReceived { store });
        self.input(
            from,
            Input::SnapshotSent {
                to,
                last,
                delivered: true,
            },
        );
        self.snapshots_sent += 1;
    }
}
