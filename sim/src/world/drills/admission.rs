//! Checks which peers one roster (the transport's list of known peers) admits, during bootstrap and
//! membership changes. Some of the peers are misconfigured.

use std::collections::BTreeMap;

use quorate_core::membership::{ClusterFormat, ClusterSecret, Handshake, PeerDirectory, PeerId};
use quorate_core::{BootstrapRecord, DiskId, MemberIdentity, NodeId};

use crate::check::Verdict;
use crate::check::admission::{CheckedRoster, Voucher};
use crate::rng::Draw;
use crate::world::node::{bootstrap_record, identity};

const STEPS: usize = 150;
const INITIAL_MEMBERS: usize = 3;
const MACHINES: usize = 8;

struct Drill<'a> {
    draw: &'a mut Draw,
    bootstrap: BootstrapRecord,
    hash: u128,
    /// Machine 0 owns the roster. The last two compete for one ID.
    ids: Vec<NodeId>,
    directory: PeerDirectory,
}

pub(super) fn run(draw: &mut Draw) -> Verdict {
    let bootstrap = bootstrap_record(INITIAL_MEMBERS);
    let id = |machine: usize| {
        let added = NodeId(machine.min(MACHINES - 2) as u64);
        bootstrap.node_of(identity(machine).disk).unwrap_or(added)
    };
    let ids: Vec<_> = (0..MACHINES).map(id).collect();
    let mut directory = PeerDirectory::default();
    directory.peers = (1..INITIAL_MEMBERS)
        .map(|machine| (ids[machine], identity(machine)))
        .collect();
    let mut initial = BTreeMap::new();
    if draw.percent(70) {
        let names = directory.peers.values().map(|peer| peer.name.clone());
        initial.extend(names.map(|name| (name, vec!["http://flag:2380".to_owned()])));
    }
    let token = *draw.pick(&["sim", "sim", "stale"]);
    let peers_max = *draw.pick(&[3, 4, 5, 128]);
    let mut roster = CheckedRoster::new(0, identity(0), token, &initial, peers_max)?;
    let mut drill = Drill {
        draw,
        hash: bootstrap.hash(),
        bootstrap,
        ids,
        directory,
    };
    let initialized_at = drill.draw.index(STEPS / 4);
    for step in 0..STEPS {
        if step == initialized_at {
            roster.initialize(&drill.bootstrap, drill.ids[0], &drill.directory.peers)?;
        }
        let entries = roster.roster().entries();
        let peer = entries.get(drill.draw.index(MACHINES)).map(|it| it.handle);
        match (drill.draw.below(8), peer) {
            (0, _) if step >= initialized_at => {
                drill.change_membership();
                roster.update(&drill.directory)?;
            }
            (1, Some(peer)) => roster.on_disconnected(peer)?,
            (2, Some(peer)) if drill.draw.one_in(3) => roster.on_secret(peer, drill.secret()),
            _ => {
                let (hello, voucher) = drill.hello();
                let _ = roster.admit(&hello, voucher)?;
            }
        }
    }
    Ok(())
}

impl Drill<'_> {
    fn secret(&mut self) -> ClusterSecret {
        ClusterSecret([*self.draw.pick(&[1, 1, 1, 2, 3]); 32])
    }

    fn change_membership(&mut self) {
        let machine = 1 + self.draw.index(MACHINES - 1);
        let (id, mut member) = (self.ids[machine], identity(machine));
        match self.draw.below(8) {
            0 | 1 => self.directory.secret = Some(self.secret()),
            // An uncommitted addition is truncated.
            2 => drop(self.directory.peers.remove(&id)),
            3 => {
                self.directory.peers.remove(&id);
                self.directory.removed.insert(id);
            }
            _ if self.directory.removed.contains(&id) => {}
            _ => {
                member.peer_urls = vec![format!("http://host{}:2380", self.draw.below(3))];
                self.directory.peers.insert(id, member);
            }
        }
    }

    /// The name and ID under which `machine` is dialed, if it is.
    fn target(&mut self, machine: usize) -> Option<(String, Option<NodeId>)> {
        let node = self.draw.percent(80).then_some(self.ids[machine]);
        self.draw
            .percent(40)
            .then(|| (identity(machine).name, node))
    }

    /// A correct handshake message with up to two mistakes, and the stand-in for its MAC.
    fn hello(&mut self) -> (Handshake, Voucher) {
        let machine = 1 + self.draw.index(MACHINES - 1);
        let mut hello = Handshake::new(identity(machine), self.bootstrap.token.clone());
        hello.cluster = self.draw.percent(80).then_some(self.hash);
        hello.node = self.draw.percent(80).then_some(self.ids[machine]);
        hello.has_leader = self.draw.percent(30);
        (hello.addressee, hello.dialed) = (self.target(0), self.target(machine));
        let stolen = PeerId::new(self.ids[machine], &hello.sender);
        for _ in 0..*self.draw.pick(&[0, 0, 1, 1, 2]) {
            self.misconfigure(&mut hello);
        }
        let own = hello.node.map(|node| PeerId::new(node, &hello.sender));
        let id = *self.draw.pick(&[own, own, own, Some(stolen), None]);
        (hello, id.map(|id| (self.secret(), id)))
    }

    fn misconfigure(&mut self, hello: &mut Handshake) {
        let machine = self.draw.index(MACHINES);
        let (MemberIdentity { name, disk, .. }, node) =
            (identity(machine), Some(self.ids[machine]));
        let mut formats = || {
            let lowest = *self.draw.pick(&[1, 2, 3]);
            ClusterFormat(lowest)..=ClusterFormat(lowest + *self.draw.pick(&[0, 0, 1]))
        };
        let formats = (formats(), formats());
        match self.draw.below(14) {
            0 => hello.is_joining = true,
            1 => hello.cluster = Some(self.hash ^ 1),
            2 => hello.token = "stale".to_owned(),
            3 => hello.is_own_process = true,
            4 => (hello.formats, hello.own_formats) = formats,
            5 => hello.sender.name = name,
            6 => hello.sender.disk = disk,
            7 => hello.sender.disk = DiskId(99),
            8 => hello.sender.key = [99; 32],
            9 => hello.node = node,
            10 => hello.addressee = Some((name, None)),
            11 => hello.addressee = Some((identity(0).name, node)),
            12 => hello.dialed = Some((name, None)),
            _ => hello.dialed = Some((hello.sender.name.clone(), node)),
        }
    }
}
