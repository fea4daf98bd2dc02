//! Tests which copy a swap chooses, mostly on the logs that a killed model of etcd leaves.

use std::collections::BTreeSet;

use quorate_core::rng::Rng;

use super::*;

const NODES: u64 = 7;

/// `QUORATE_SEEDS` sets the number of runs.
#[test]
fn a_swap_that_succeeds_has_every_acknowledged_write() {
    let seeds = std::env::var("QUORATE_SEEDS").map_or(500, |it| it.parse().expect("a number"));
    let (mut adoptions, mut changed, mut formed) = (0, 0, 0);
    for seed in 0..seeds {
        let mut random = Random(Rng::new(seed));
        let etcd = Etcd::run(&mut random);
        // In every third swap one member never starts, so the swap need not finish.
        let absent = (seed % 3 == 0).then(|| random.below(NODES));
        let mut swap = Swap::new(&etcd, absent);
        for _ in 0..100 {
            swap.step(random.below(NODES), Some(&mut random));
        }
        for id in (0..20).flat_map(|_| 0..NODES) {
            swap.step(id, None);
        }
        let clusters = swap.clusters();
        assert!(clusters.len() <= 1, "seed {seed}: two clusters formed");
        let Some(copy) = clusters.first() else {
            assert!(absent.is_some(), "seed {seed}: no cluster formed");
            continue;
        };
        let kept = &etcd.nodes[&copy.origin].log;
        for write in &etcd.acknowledged {
            let is_kept = kept.iter().any(|entry| entry.1 == Change::Write(*write));
            assert!(
                is_kept,
                "seed {seed}: the acknowledged write {write} was lost"
            );
        }
        formed += 1;
        adoptions += u64::from(swap.adoptions > 0);
        changed += u64::from(!copy.members.initial.keys().copied().eq(0..etcd.size));
    }
    assert!(formed > seeds / 2 && adoptions > seeds / 4 && changed > seeds / 10);
}

#[test]
fn a_copy_from_before_a_restore_is_not_adopted() {
    let peers = [peer(0, "a", true), peer(1, "b", true), peer(2, "c", true)];
    let copy = |origin, last_entry: (u64, u64)| EtcdCopy {
        origin,
        last_entry,
        committed: last_entry.1,
        hash: format!("{last_entry:?}"),
        members: Members::of(&peers),
        ..EtcdCopy::default()
    };
    for abandoned in [(2, 12), (7, 900)] {
        let copies = [copy(0, (2, 9)), copy(1, (2, 9)), copy(2, abandoned)];
        let holds = |copy: &EtcdCopy| (copy.origin, Report::Holds(copy.clone()));
        for own in &copies {
            let others = copies.iter().filter(|it| it.origin != own.origin);
            let next = decide(own.origin, own, &others.map(holds).collect());
            assert!(matches!(next, Next::Conflict(2, _)), "{next:?}");
        }
    }
}

#[test]
fn unrelated_copies_are_a_conflict_at_both_members() {
    let peers = [peer(0, "a", true), peer(1, "b", true)];
    let copy = |origin, edit: fn(&mut EtcdCopy)| {
        let mut copy = EtcdCopy {
            origin,
            last_entry: (2, 9),
            keeps_v2_keys: Some(true),
            members: Members::of(&peers),
            ..EtcdCopy::default()
        };
        edit(&mut copy);
        copy
    };
    let edits: [fn(&mut EtcdCopy); 5] = [
        |it| it.cluster_id = 1,
        |it| (it.last_entry, it.keeps_v2_keys) = ((2, 10), Some(false)),
        |it| it.hash = "other".to_owned(),
        |it| (it.last_entry, it.is_unused_restore) = ((1, 2), true),
        |it| (it.last_entry, it.committed) = ((1, 20), 20),
    ];
    for edit in edits {
        let copies = [copy(0, |_| {}), copy(1, edit)];
        for (own, other) in [(&copies[0], &copies[1]), (&copies[1], &copies[0])] {
            let reports = [(other.origin, Report::Holds(other.clone()))].into();
            let next = decide(own.origin, own, &reports);
            assert!(matches!(next, Next::Conflict(..)), "{other:?}: {next:?}");
        }
    }
}

#[test]
fn members_that_never_started_are_left_out_only_if_the_rest_suffices() {
    let (a, b) = (("a", true), ("b", true));
    let (added, listed) = (("", false), ("c", false));
    for (members, expected) in [
        (vec![a, b, listed], 2),
        (vec![a, added], 1),
        (vec![a, listed], 2),
        (vec![a, added, added], 3),
        (vec![("a", false), ("b", false), listed], 3),
    ] {
        let peers = (members.iter().zip(0..)).map(|(it, id)| peer(id, it.0, it.1));
        let found = Members::of(&Vec::from_iter(peers));
        assert_eq!(found.initial.len(), expected, "{members:?}");
    }
}

fn peer(id: u64, name: &str, has_started: bool) -> Peer {
    Peer {
        id,
        name: name.to_owned(),
        urls: vec![format!("http://{id}")],
        is_learner: false,
        has_started,
    }
}

struct Random(Rng);

impl Random {
    fn below(&mut self, end: u64) -> u64 {
        self.0.next_u64() % end
    }

    fn index(&mut self, end: usize) -> usize {
        usize::try_from(self.below(end as u64)).expect("it is small")
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    Empty,
    Write(u64),
    Publish(u64),
    Add { id: u64, is_learner: bool },
    Promote(u64),
    Remove(u64),
}

#[derive(Default)]
struct Node {
    term: u64,
    is_leader: bool,
    log: Vec<(u64, Change)>,
    committed: usize,
}

/// Raft as etcd runs it: one membership change at a time, which takes effect when it is committed.
struct Etcd {
    size: u64,
    nodes: BTreeMap<u64, Node>,
    next_id: u64,
    acknowledged: BTreeSet<u64>,
}

impl Node {
    fn last_entry(&self) -> (u64, u64) {
        let term = self.log.last().map_or(0, |entry| entry.0);
        (term, self.log.len() as u64)
    }
}

impl Etcd {
    fn run(random: &mut Random) -> Self {
        let size = [1, 2, 3, 3, 3, 5][random.index(6)];
        let published = Vec::from_iter((0..size).map(|id| (1, Change::Publish(id))));
        let node = || Node {
            term: 1,
            is_leader: false,
            log: published.clone(),
            committed: published.len(),
        };
        let mut etcd = Self {
            size,
            nodes: (0..size).map(|id| (id, node())).collect(),
            next_id: size,
            acknowledged: BTreeSet::new(),
        };
        for write in 0..random.below(300) {
            let ids = Vec::from_iter(etcd.nodes.keys().copied());
            let id = ids[random.index(ids.len())];
            if etcd.nodes[&id].is_leader {
                etcd.lead(id, write, random);
            } else if random.below(12) == 0 {
                etcd.campaign(id, random);
            }
        }
        etcd
    }

    fn peers(&self, log: &[(u64, Change)]) -> Vec<Peer> {
        let mut peers = BTreeMap::from_iter((0..self.size).map(|id| (id, peer(id, "", false))));
        for &(_, change) in log {
            match change {
                Change::Empty | Change::Write(_) => {}
                Change::Publish(id) => drop(peers.entry(id).and_modify(|it| {
                    (it.name, it.has_started) = (format!("m{id}"), true);
                })),
                Change::Add { id, is_learner } => {
                    peers.entry(id).or_insert(peer(id, "", false)).is_learner = is_learner;
                }
                Change::Promote(id) => drop(peers.entry(id).and_modify(|it| it.is_learner = false)),
                Change::Remove(id) => drop(peers.remove(&id)),
            }
        }
        peers.into_values().collect()
    }

    fn active_peers(&self, id: u64) -> Vec<Peer> {
        let node = &self.nodes[&id];
        self.peers(&node.log[..node.committed])
    }

    fn voters(&self, id: u64) -> Vec<u64> {
        let peers = self.active_peers(id).into_iter();
        peers.filter(|it| !it.is_learner).map(|it| it.id).collect()
    }

    fn campaign(&mut self, id: u64, random: &mut Random) {
        let voters = self.voters(id);
        if !voters.contains(&id) {
            return;
        }
        let (term, last) = (self.nodes[&id].term + 1, self.nodes[&id].last_entry());
        let mut votes = 0;
        for (voter, node) in &mut self.nodes {
            let is_reached = *voter == id || random.below(4) > 0;
            if voters.contains(voter) && is_reached && node.term < term {
                (node.term, node.is_leader) = (term, false);
                votes += usize::from(node.last_entry() <= last);
            }
        }
        if 2 * votes > voters.len() {
            let node = self.nodes.get_mut(&id).expect("it runs");
            node.is_leader = true;
            node.log.push((term, Change::Empty));
        }
    }

    fn lead(&mut self, id: u64, write: u64, random: &mut Random) {
        let peers = self.active_peers(id);
        let other = &peers[random.index(peers.len())];
        let leader = &self.nodes[&id];
        let (term, mut pending) = (leader.term, leader.log[leader.committed..].iter());
        // Like etcd's --strict-reconfig-check, keep a quorum of started members.
        let may_change = pending.all(|it| matches!(it.1, Change::Write(_)));
        let have_started = peers.iter().all(|it| it.has_started);
        let change = match random.below(20) {
            0 if may_change && have_started && self.next_id < NODES => {
                self.next_id += 1;
                let (id, is_learner) = (self.next_id - 1, random.below(3) == 0);
                Some(Change::Add { id, is_learner })
            }
            1 if may_change && other.is_learner && other.has_started => {
                Some(Change::Promote(other.id))
            }
            2 if may_change && have_started && self.voters(id).len() > 1 => {
                Some(Change::Remove(other.id))
            }
            3..=5 if !other.has_started => {
                // A member can store entries before its publication is in the log.
                let has_started = self.nodes.contains_key(&other.id);
                self.nodes.entry(other.id).or_default();
                has_started.then_some(Change::Publish(other.id))
            }
            6..=9 => Some(Change::Write(write)),
            _ => None,
        };
        let leader = self.nodes.get_mut(&id).expect("it runs");
        leader.log.extend(change.map(|change| (term, change)));
        if change.is_none() {
            self.replicate(id, other.id, random);
        }
        self.commit(id);
    }

    fn replicate(&mut self, from: u64, to: u64, random: &mut Random) {
        let leader = &self.nodes[&from];
        let (term, log, committed) = (leader.term, leader.log.clone(), leader.committed);
        let follower = self.nodes.get_mut(&to);
        let Some(follower) = follower.filter(|it| to != from && it.term <= term) else {
            return;
        };
        (follower.term, follower.is_leader) = (term, false);
        let sent = &log[..log.len() - random.index(2)];
        if !follower.log.starts_with(sent) {
            follower.log = sent.to_vec();
        }
        follower.committed = follower.committed.max(committed.min(sent.len()));
    }

    fn commit(&mut self, id: u64) {
        let (voters, leader) = (self.voters(id), &self.nodes[&id]);
        let is_committed = |&length: &usize| {
            let holders = voters.iter().filter_map(|voter| self.nodes.get(voter));
            let holders = holders
                .filter(|it| it.term == leader.term && it.log.starts_with(&leader.log[..length]));
            leader.log[length - 1].0 == leader.term && 2 * holders.count() > voters.len()
        };
        let Some(length) = (leader.committed + 1..=leader.log.len()).rfind(is_committed) else {
            return;
        };
        for entry in &leader.log[..length] {
            if let Change::Write(write) = entry.1 {
                self.acknowledged.insert(write);
            }
        }
        self.nodes.get_mut(&id).expect("it runs").committed = length;
        let is_voter = self.voters(id).contains(&id);
        self.nodes.get_mut(&id).expect("it runs").is_leader = is_voter;
    }

    fn copy(&self, id: u64) -> EtcdCopy {
        let node = &self.nodes[&id];
        let writes = node
            .log
            .iter()
            .filter(|it| matches!(it.1, Change::Write(_)));
        let writes = Vec::from_iter(writes.map(|it| it.1));
        EtcdCopy {
            origin: id,
            last_entry: node.last_entry(),
            committed: node.committed as u64,
            revision: writes.len().try_into().expect("it is small"),
            hash: format!("{writes:?}"),
            members: Members::of(&self.peers(&node.log)),
            ..EtcdCopy::default()
        }
    }
}

struct Member {
    held: EtcdCopy,
    reports: Reports,
    is_bootstrapping: bool,
}

struct Swap {
    members: BTreeMap<u64, Member>,
    adoptions: u64,
}

impl Swap {
    fn new(etcd: &Etcd, absent: Option<u64>) -> Self {
        // A member that has not received a single entry has no directory to convert.
        let ids = etcd.nodes.iter().filter(|it| !it.1.log.is_empty());
        let ids = ids.map(|it| *it.0).filter(|&id| Some(id) != absent);
        let member = |id| Member {
            held: etcd.copy(id),
            reports: Reports::new(),
            is_bootstrapping: false,
        };
        Self {
            members: ids.map(|id| (id, member(id))).collect(),
            adoptions: 0,
        }
    }

    /// One round of a member. With `faults`, it may restart, and its messages may be lost or late.
    fn step(&mut self, id: u64, mut faults: Option<&mut Random>) {
        let mut fails = |one_in| faults.as_mut().is_some_and(|it| it.below(one_in) == 0);
        let Some(member) = self.members.get(&id) else {
            return;
        };
        let is_restarted = fails(10);
        if member.is_bootstrapping && !is_restarted {
            return;
        }
        let mut reports = Reports::new();
        for peer in members_to_query(id, &member.held, &member.reports).into_keys() {
            let current = self.members.get(&peer).map(|peer| {
                if peer.is_bootstrapping {
                    Report::Bootstrapping(peer.held.checksum())
                } else {
                    Report::Holds(peer.held.clone())
                }
            });
            let late = member.reports.get(&peer).cloned();
            let report = if fails(5) { late } else { current };
            reports.extend(report.filter(|_| !fails(5)).map(|it| (peer, it)));
        }
        if is_restarted {
            reports.clear();
        }
        let next = decide(id, &member.held, &reports);
        let mut held = member.held.clone();
        if let Next::Adopt(copy) = &next {
            let origin = self.members.get(&copy.origin);
            let sends = origin.is_some_and(|it| {
                let polls = members_to_query(copy.origin, &it.held, &it.reports).contains_key(&id);
                polls && !it.is_bootstrapping && it.held == *copy
            });
            if sends && !fails(3) {
                held = copy.clone();
                self.adoptions += 1;
            }
        }
        let is_bootstrapping = next == Next::Bootstrap;
        let member = Member {
            held,
            reports,
            is_bootstrapping,
        };
        self.members.insert(id, member);
    }

    fn clusters(&self) -> Vec<&EtcdCopy> {
        let is_ready = |copy: &EtcdCopy, id| {
            let member = self.members.get(id);
            member.is_some_and(|it| it.is_bootstrapping && it.held.is_equivalent(copy))
        };
        let formed = self.members.iter().filter(|&(id, member)| {
            let mut initial = member.held.members.initial.keys().peekable();
            initial.peek() == Some(&id) && initial.all(|id| is_ready(&member.held, id))
        });
        formed.map(|it| &it.1.held).collect()
    }
}
