//! Simulates the handshakes between peers, in which core's peer roster decides on admission.
//!
//! A connection is made when a node starts or a message arrives, and each direction is admitted on
//! its own. The connection of a removed member stays open, so that the replica must ignore it too.
//!
//! * **I1.** A peer is refused as removed only if its removal is committed. Without a
//!   certificate, only a peer that the membership lists is admitted.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_core::BootstrapRecord;
use quorate_core::membership::{
    Handshake, PeerDirectory, PeerHandle, PeerId, Rejection, Roster as PeerRoster,
};
use quorate_core::replica::Input;

use crate::check::{Checks, Verdict, Violation, ensure};
use crate::env::network::Network;
use crate::trace::event::Event;
use crate::world::cluster::roster::Roster;
use crate::world::event_loop::context::Context;
use crate::world::member::host::Hosts;
use crate::world::member::node::{disk_id, identity};
use crate::world::member::nodes::Nodes;
use crate::world::member::policy::MemberPolicy;

#[derive(Debug)]
pub(in crate::world) struct Connections {
    pub(in crate::world) roster: PeerRoster,
    pub(in crate::world) directory: Arc<PeerDirectory>,
    /// By node index: the incarnation of the admitted process, and its entry in the roster.
    admitted: Vec<Option<(u64, PeerHandle)>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::world) enum Trigger {
    /// A new connection, which is always reported to the replica.
    Dial,
    /// An arriving message. The replica is notified only if it lacks the peer's format.
    Message,
}

impl Connections {
    pub(in crate::world) fn new(
        bootstrap: &BootstrapRecord,
        nodes: &Nodes,
        node_index: usize,
    ) -> Self {
        let node = &nodes[node_index];
        let process = node.running();
        let directory = process.replica.peer_directory().clone();
        let (token, limit) = (bootstrap.token.clone(), PeerRoster::PEERS_MAX);
        let mut roster = PeerRoster::new(identity(node_index), token, &BTreeMap::new(), limit);
        roster.initialize(bootstrap, node.id, &directory.peers);
        roster.update(&directory);
        Self {
            roster,
            directory,
            admitted: vec![None; nodes.len()],
        }
    }
}

pub(in crate::world) struct Transport<'a> {
    pub(in crate::world) ctx: &'a mut Context,
    pub(in crate::world) nodes: &'a mut Nodes,
    pub(in crate::world) hosts: &'a mut Hosts,
    pub(in crate::world) checks: &'a mut Checks,
    pub(in crate::world) network: &'a Network,
    pub(in crate::world) roster: &'a Roster,
}

impl Transport<'_> {
    pub(in crate::world) fn connect(&mut self, node_index: usize) -> Verdict {
        for peer in self.reachable_peers(node_index) {
            self.handshake(node_index, peer, Trigger::Dial)?;
            self.handshake(peer, node_index, Trigger::Dial)?;
            // The peer may have messages for the new process.
            let incarnation = self.nodes[peer].incarnation;
            let poll = Event::poll(peer, incarnation);
            self.ctx.schedule_now(poll);
        }
        Ok(())
    }

    fn reachable_peers(&self, node_index: usize) -> Vec<usize> {
        self.nodes
            .indexes_where(|peer| self.can_reach(node_index, peer))
    }

    fn can_reach(&self, node_index: usize, peer: usize) -> bool {
        let is_open = |from, to| !self.network.blocks(self.ctx.now, from, to, 0);
        let is_running = peer != node_index && self.nodes.is_running(peer);
        is_running
            && self.nodes.is_unpaused(self.ctx.now, peer)
            && is_open(node_index, peer)
            && is_open(peer, node_index)
    }

    fn update_roster(&mut self, node_index: usize) {
        let (Some(process), Some(host)) = (
            self.nodes[node_index].process(),
            self.hosts.get_mut(node_index),
        ) else {
            return;
        };
        let (connections, current) = (&mut host.connections, process.replica.peer_directory());
        if Arc::ptr_eq(&connections.directory, current) {
            return;
        }
        connections.directory = current.clone();
        connections.roster.update(current);
        for link in &mut connections.admitted {
            if link.is_some_and(|(_, handle)| connections.roster.entry(handle).is_none()) {
                *link = None;
            }
        }
    }

    pub(in crate::world) fn handshake(
        &mut self,
        from: usize,
        to: usize,
        trigger: Trigger,
    ) -> Result<bool, Violation> {
        if !self.nodes.is_running(to) {
            return Ok(false);
        }
        self.update_roster(to);
        let incarnation = self.nodes[from].incarnation;
        let link = self.hosts[to].connections.admitted[from];
        if link.is_none_or(|(admitted, _)| admitted != incarnation) && !self.admit(from, to)? {
            return Ok(false);
        }
        let (peer, format_max) = (self.nodes[from].id, self.nodes.versions[from].running);
        let local = self.nodes[to].clock.read(self.ctx.now);
        let replica = self.nodes[to].process().map(|it| &it.replica);
        if trigger == Trigger::Message
            && replica.and_then(|replica| replica.peer_format(peer)) == Some(format_max)
        {
            return Ok(true);
        }
        let policy = MemberPolicy::of(self.ctx, to);
        let round_trip = policy.map(|it| it.round_trip(self.network, from));
        let replica = &mut self.nodes[to].running_mut().replica;
        let connected = Input::PeerConnected {
            peer,
            disk: disk_id(from),
            format_max,
        };
        replica.handle_input(local, connected);
        if let Some(time) = round_trip {
            replica.handle_input(local, Input::RoundTrip { peer, time });
            self.checks.on_round_trip(to, peer, time);
        }
        Ok(true)
    }

    fn admit(&mut self, from: usize, to: usize) -> Result<bool, Violation> {
        self.update_roster(from);
        let id = PeerId::new(self.nodes[from].id, &identity(from));
        let connections = &mut self.hosts[to].connections;
        if let Some((_, handle)) = connections.admitted[from].take() {
            connections.roster.on_disconnected(handle);
        }
        if !connections.directory.peers.contains_key(&id.node) {
            self.collect_secrets(to);
        }
        let mut hello = Handshake::new(identity(from), self.ctx.bootstrap.token.clone());
        (hello.cluster, hello.node) = (Some(self.ctx.bootstrap.hash()), Some(id.node));
        hello.addressee = Some((identity(to).name, Some(self.nodes[to].id)));
        let process = self.nodes[to].running();
        hello.has_leader = process.replica.raft().leader().is_some();
        let secret = self.hosts[from].connections.directory.secret;
        let incarnation = self.nodes[from].incarnation;
        let connections = &mut self.hosts[to].connections;
        // Stands in for a real hello's MAC of the sender's identity under the secret.
        let voucher = secret.map(|secret| (secret, id));
        let is_vouched = |secret, id: &PeerId| voucher == Some((secret, *id));
        if !connections.directory.peers.contains_key(&id.node) {
            hello.lacks_certificate = true;
            let is_refused = connections.roster.admit(&hello, is_vouched).peer.is_err();
            ensure(is_refused, "I1", &[from, to], || {
                format!("n{to} admits the unlisted n{from} without a certificate")
            })?;
        }
        // Each restart turns a member's certificates on or off.
        let mut entries = connections.roster.entries().iter();
        hello.lacks_certificate = incarnation % 2 == 1
            && entries.any(|it| it.id == Some(id) && it.may_lack_certificate());
        match connections.roster.admit(&hello, is_vouched).peer {
            Ok(handle) => connections.admitted[from] = Some((incarnation, handle)),
            Err(Rejection::Removed(_)) => self.report_removal(from, to)?,
            Err(_) => {}
        }
        Ok(self.hosts[to].connections.admitted[from].is_some())
    }

    /// Gives `node_index` the cluster secrets that its connected peers would have sent it.
    fn collect_secrets(&mut self, node_index: usize) {
        for peer in self.reachable_peers(node_index) {
            self.update_roster(peer);
            let directory = &self.hosts[peer].connections.directory;
            let is_listed = directory.peers.contains_key(&self.nodes[node_index].id);
            let (secret, node) = (directory.secret, Some(self.nodes[peer].id));
            let roster = &mut self.hosts[node_index].connections.roster;
            let entry = roster.entries().iter().find(|it| it.node() == node);
            if let (true, Some(secret), Some(handle)) =
                (is_listed, secret, entry.map(|it| it.handle))
            {
                roster.on_secret(handle, secret);
            }
        }
    }

    /// `refuser` has refused `node_index` as removed, which believes that only from a known peer.
    fn report_removal(&mut self, node_index: usize, refuser: usize) -> Verdict {
        ensure(
            self.roster.is_removed(node_index),
            "I1",
            &[node_index, refuser],
            || format!("n{refuser} refuses n{node_index} as removed, but no removal is committed"),
        )?;
        let peers = &self.hosts[node_index].connections.directory.peers;
        if peers.contains_key(&self.nodes[refuser].id)
            && self.can_reach(refuser, node_index)
            && !self.roster.ignores_removal(self.ctx, node_index)
            && !self.nodes[node_index].dead
        {
            self.nodes
                .feed(self.ctx, self.checks, node_index, Input::Removed);
            let incarnation = self.nodes[node_index].incarnation;
            self.nodes[node_index].running_mut().schedule_poll();
            self.ctx.schedule_now(Event::poll(node_index, incarnation));
        }
        Ok(())
    }
}
