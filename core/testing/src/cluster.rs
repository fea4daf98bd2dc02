//! A cluster in memory, whose user decides when time passes.

use std::collections::VecDeque;

use quorate_core::membership::{ClusterFormat, ClusterOptions, ClusterSecret};
use quorate_core::protocol::PeerMessage;
use quorate_core::replica::{Input, ReplicaBuilder};
use quorate_core::{BootstrapRecord, Instant, NodeId, RecoveredState, Replica};

/// A message between two members.
#[derive(Clone, Debug)]
pub struct Packet {
    /// The sender.
    pub from: NodeId,
    /// The receiver.
    pub to: NodeId,
    /// The message.
    pub message: PeerMessage,
}

/// A replica, and the driver that carries out its outputs.
pub trait Member {
    /// The replica.
    fn replica(&self) -> &Replica;

    /// Passes an input to the replica.
    fn handle_input(&mut self, now: Instant, input: Input);

    /// Carries out the next output, which may add to `network`. Returns whether there was one.
    fn poll(&mut self, now: Instant, network: &mut VecDeque<Packet>) -> bool;

    /// Completes the disk jobs in flight, unless `poll` does so at once.
    fn complete_jobs(&mut self, _now: Instant) {}
}

/// Members, and the messages between them.
#[derive(Debug)]
pub struct Cluster<M> {
    /// The members that run.
    pub members: Vec<M>,
    /// The messages in flight, oldest first.
    pub network: VecDeque<Packet>,
    /// The time at all members.
    pub now: Instant,
}

impl<M: Member> Cluster<M> {
    /// A cluster without messages in flight.
    #[must_use]
    pub const fn new(members: Vec<M>, now: Instant) -> Self {
        Self {
            members,
            network: VecDeque::new(),
            now,
        }
    }

    /// Lets each member do its work, and then delivers all messages. Returns whether there was one.
    pub fn run_round(&mut self) -> bool {
        for member in &mut self.members {
            if member.replica().deadline().is_some_and(|at| at <= self.now) {
                member.handle_input(self.now, Input::Deadline);
            }
            member.complete_jobs(self.now);
            while member.poll(self.now, &mut self.network) {}
        }
        let has_messages = !self.network.is_empty();
        while let Some(packet) = self.network.pop_front() {
            self.deliver(packet);
        }
        has_messages
    }

    /// Passes a message to its receiver, if that runs.
    pub fn deliver(&mut self, Packet { from, to, message }: Packet) {
        if let Some(position) = self.position(to) {
            self.members[position].handle_input(self.now, Input::Receive { from, message });
        }
    }

    /// The position of a member in `members`.
    #[must_use]
    pub fn position(&self, id: NodeId) -> Option<usize> {
        let mut members = self.members.iter();
        members.position(|it| it.replica().raft().id() == id)
    }
}

/// Production's settings for an initial member.
pub fn replica_builder(recovered: RecoveredState) -> ReplicaBuilder {
    Replica::builder(recovered, ClusterOptions::new(ClusterSecret([0; 32])))
}

/// The handshakes that member `id` gets from its peers. It needs them to raise the cluster format.
pub fn handshakes(bootstrap: &BootstrapRecord, id: NodeId) -> impl Iterator<Item = Input> {
    let peers = bootstrap.nodes().filter(move |&(peer, _)| peer != id);
    peers.map(|(peer, identity)| Input::PeerConnected {
        peer,
        disk: identity.disk,
        format_max: ClusterFormat::MAX,
    })
}
