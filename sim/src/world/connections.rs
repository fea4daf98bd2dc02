//! Peer handshakes, decided by core's roster.
//!
//! A connection is made when a node starts or a message arrives, and each direction is admitted on
//! its own. That of a removed member stays open, so that the replica must ignore it too.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_core::membership::{
    Handshake, PeerDirectory, PeerHandle, PeerId, Rejection, Roster as PeerRoster,
};
use quorate_core::replica::Input;

use super::World;
use super::event::Event;
use super::node::{disk_id, identity};
use crate::check::admission::CheckedRoster;
use crate::check::{Verdict, Violation, ensure};

/// The transport of one process.
#[derive(Debug)]
pub(super) struct Connections {
    roster: CheckedRoster,
    /// What the roster was last given.
    directory: Arc<PeerDirectory>,
    /// By node index: the admitted process and its entry in the roster.
    admitted: Vec<Option<(u64, PeerHandle)>>,
}

impl World {
    pub(super) fn new_connections(&self, node_index: usize) -> Result<Connections, Violation> {
        let node = &self.nodes[node_index];
        let process = node.process().expect("the node has just started");
        let directory = process.replica.peer_directory().clone();
        let (token, limit) = (&self.bootstrap.token, PeerRoster::PEERS_MAX);
        let mut roster = CheckedRoster::new(
            node_index,
            identity(node_index),
            token,
            &BTreeMap::new(),
            limit,
        )?;
        roster.initialize(&self.bootstrap, node.id, &directory.peers)?;
        roster.update(&directory)?;
        Ok(Connections {
            roster,
            directory,
            admitted: vec![None; self.nodes.len()],
        })
    }

    /// Connects a process to the peers that it can reach.
    pub(super) fn connect(&mut self, node_index: usize) -> Verdict {
        for peer in self.nodes_where(|peer| self.can_reach(node_index, peer)) {
            self.handshake(node_index, peer, true)?;
            self.handshake(peer, node_index, true)?;
            // The peer may have messages for the new process.
            let incarnation = self.nodes[peer].incarnation;
            let turn = Event::Turn {
                seat: peer,
                incarnation,
            };
            self.queue.push(self.now, turn);
        }
        Ok(())
    }

    fn can_reach(&self, node_index: usize, peer: usize) -> bool {
        let is_open = |from, to| self.network.cut(self.now, from, to, 0).is_none();
        let is_running = peer != node_index && self.nodes[peer].process().is_some();
        is_running && self.is_awake(peer) && is_open(node_index, peer) && is_open(peer, node_index)
    }

    /// Brings the roster of `node_index` up to date with its replica.
    fn follow_directory(&mut self, node_index: usize) -> Verdict {
        let (Some(process), Some(host)) = (
            self.nodes[node_index].process(),
            &mut self.hosts[node_index],
        ) else {
            return Ok(());
        };
        let (connections, current) = (&mut host.connections, process.replica.peer_directory());
        if Arc::ptr_eq(&connections.directory, current) {
            return Ok(());
        }
        connections.directory = current.clone();
        connections.roster.update(current)?;
        let roster = connections.roster.roster();
        for link in &mut connections.admitted {
            link.take_if(|(_, handle)| roster.entry(*handle).is_none());
        }
        Ok(())
    }

    /// Introduces `from` to `to` unless they are connected. Returns whether they are afterwards.
    /// The replica always hears of a connection that `is_new`.
    pub(super) fn handshake(
        &mut self,
        from: usize,
        to: usize,
        is_new: bool,
    ) -> Result<bool, Violation> {
        if self.nodes[to].process().is_none() {
            return Ok(false);
        }
        self.follow_directory(to)?;
        let incarnation = self.nodes[from].incarnation;
        let link = self.host(to).connections.admitted[from];
        if link.is_none_or(|(admitted, _)| admitted != incarnation) && !self.admit(from, to)? {
            return Ok(false);
        }
        let (peer, format_max) = (self.nodes[from].id, self.versions[from].offered());
        let local = self.nodes[to].clock.read(self.now);
        let known = self.nodes[to].process().map(|it| &it.replica);
        if !is_new && known.and_then(|replica| replica.peer_format(peer)) == Some(format_max) {
            return Ok(true);
        }
        let round_trip = self.reported_round_trip(to, from);
        let replica = &mut self.nodes[to]
            .process_mut()
            .expect("the process runs")
            .replica;
        let connected = Input::PeerConnected {
            peer,
            disk: disk_id(from),
            format_max,
        };
        replica.handle_input(local, connected);
        if let Some(time) = round_trip {
            replica.handle_input(local, Input::RoundTrip { peer, time });
        }
        Ok(true)
    }

    fn admit(&mut self, from: usize, to: usize) -> Result<bool, Violation> {
        self.follow_directory(from)?;
        let id = PeerId::new(self.nodes[from].id, &identity(from));
        let connections = &mut self.host_mut(to).connections;
        if let Some((_, handle)) = connections.admitted[from].take() {
            connections.roster.on_disconnected(handle)?;
        }
        if !connections.directory.peers.contains_key(&id.node) {
            self.collect_secrets(to)?;
        }
        let mut hello = Handshake::new(identity(from), self.bootstrap.token.clone());
        (hello.cluster, hello.node) = (Some(self.bootstrap.hash()), Some(id.node));
        hello.addressee = Some((identity(to).name, Some(self.nodes[to].id)));
        let process = self.nodes[to].process().expect("the process runs");
        hello.has_leader = process.replica.raft().leader().is_some();
        let secret = self.host(from).connections.directory.secret;
        let incarnation = self.nodes[from].incarnation;
        let connections = &mut self.host_mut(to).connections;
        match connections
            .roster
            .admit(&hello, secret.map(|it| (it, id)))?
        {
            Ok(handle) => connections.admitted[from] = Some((incarnation, handle)),
            Err(Rejection::Removed(_)) => self.report_removal(from, to)?,
            Err(_) => {}
        }
        Ok(self.host(to).connections.admitted[from].is_some())
    }

    /// The members that are connected to `node_index` have sent it their copies of the secret.
    fn collect_secrets(&mut self, node_index: usize) -> Verdict {
        for peer in self.nodes_where(|peer| self.can_reach(node_index, peer)) {
            self.follow_directory(peer)?;
            let directory = &self.host(peer).connections.directory;
            let is_listed = directory.peers.contains_key(&self.nodes[node_index].id);
            let (secret, node) = (directory.secret, Some(self.nodes[peer].id));
            let roster = &mut self.host_mut(node_index).connections.roster;
            let entry = roster
                .roster()
                .entries()
                .iter()
                .find(|it| it.node() == node);
            if let (true, Some(secret), Some(handle)) =
                (is_listed, secret, entry.map(|it| it.handle))
            {
                roster.on_secret(handle, secret);
            }
        }
        Ok(())
    }

    /// `by` has refused `node_index` as removed, which `node_index` accepts from a known peer.
    fn report_removal(&mut self, node_index: usize, by: usize) -> Verdict {
        ensure(self.is_removed(node_index), "I1", &[node_index, by], || {
            format!("n{by} refuses n{node_index} as removed, but no removal is committed")
        })?;
        let peers = &self.host(node_index).connections.directory.peers;
        if peers.contains_key(&self.nodes[by].id)
            && self.can_reach(by, node_index)
            && !self.ignores_removal(node_index)
            && !self.nodes[node_index].dead
        {
            self.absorb(node_index, Input::Removed);
            let incarnation = self.nodes[node_index].incarnation;
            self.nodes[node_index]
                .process_mut()
                .expect("the process runs")
                .turn_pending = true;
            self.queue.push(
                self.now,
                Event::Turn {
                    seat: node_index,
                    incarnation,
                },
            );
        }
        Ok(())
    }
}
