//! A model of six hosts in two sites. Each start derives its facts from the model, calls the real
//! decision, and checks that against what the operator has meant.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::Index;
use quorate_core::start::{
    Action, Address, Decision, Facts, Files, Force, Log, OtherData, OtherKind, Peer, PeerState,
    Permit, Replacement, Stage, Standing, decide,
};

pub(super) const HOSTS: usize = 6;
pub(super) const SITE_SIZE: usize = 3;

/// A promise that a start has broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    EmptyStore,
    CopyJoined,
    IgnoredEmergency,
    UnrequestedRecovery,
    TwoSurvivors,
    ForcedBesideMajority,
    LostWrite,
    ForcedAfterNotice,
    RevisionFell,
    NeedlessRefusal,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct RecoveryFlags {
    pub(super) force: bool,
    pub(super) replaces: Option<u64>,
}

#[derive(Clone, Copy, Default)]
pub(super) struct Disk {
    pub(super) stage: Stage,
    pub(super) cluster: u64,
    pub(super) replaced_by: Option<u64>,
    pub(super) last_flags: RecoveryFlags,
    /// The writes of its cluster that it has.
    pub(super) writes: u64,
    /// Whether a start has seen the survivor that replaced its cluster.
    pub(super) has_seen_successor: bool,
}

#[derive(Clone, Copy, Default)]
pub(super) struct Host {
    pub(super) disk: Disk,
    /// Whether a replaced directory lies next to the data directory.
    pub(super) has_old_disk: bool,
    pub(super) flags: RecoveryFlags,
    pub(super) is_existing: bool,
    /// Whether the folder has the unused permit of `quoratectl init`.
    pub(super) has_permit: bool,
    pub(super) is_running: bool,
    /// Whether the operator has set the flags for a recovery that has not happened yet.
    pub(super) wants_recovery: bool,
    /// The cluster in which `member add` was run for it.
    pub(super) added_to: Option<u64>,
}

pub(super) struct Cluster {
    origin: Option<u64>,
    /// The host that was forced.
    survivor: Option<usize>,
    pub(super) members: BTreeSet<usize>,
}

pub(super) struct Sites {
    pub(super) hosts: [Host; HOSTS],
    pub(super) clusters: BTreeMap<u64, Cluster>,
    pub(super) is_cut: bool,
    /// Removes a fix, by hiding the facts on which it relies.
    hide: fn(&mut Facts),
    pub(super) decisions: Vec<Decision>,
}

impl Sites {
    /// One cluster on all hosts. Those of the second site have joined it.
    pub(super) fn new(hide: fn(&mut Facts)) -> Self {
        let mut sites = Self {
            hosts: [Host::default(); HOSTS],
            clusters: BTreeMap::new(),
            is_cut: false,
            hide,
            decisions: Vec::new(),
        };
        let cluster = sites.add_cluster(None, 0..HOSTS);
        for host in 0..HOSTS {
            sites.hosts[host].is_existing = host >= SITE_SIZE;
            sites.serve(host, cluster);
        }
        sites
    }

    pub(super) fn add_cluster(
        &mut self,
        origin: Option<u64>,
        members: impl IntoIterator<Item = usize>,
    ) -> u64 {
        let (id, members) = (
            self.clusters.len() as u64 + 1,
            members.into_iter().collect(),
        );
        let survivor = origin.and(BTreeSet::first(&members).copied());
        self.clusters.insert(
            id,
            Cluster {
                origin,
                survivor,
                members,
            },
        );
        id
    }

    /// Stops the member if it runs, and starts it.
    pub(super) fn start(&mut self, index: usize) -> Result<(), Fault> {
        self.hosts[index].is_running = false;
        let host = self.hosts[index];
        let (disk, flags) = (host.disk, host.flags);
        let decision = self.decide(self.facts(index, &host));
        let is_unchanged = disk.stage == Stage::Initialized && disk.last_flags == flags;
        // With the flags of the last start, only deleting `forced` could show the intent.
        let is_emergency = flags.force
            && (!disk.last_flags.force || !is_unchanged && flags.replaces == Some(disk.cluster));
        let cluster = match (decision.action(), decision) {
            // This operator never means to start empty.
            (Action::Bootstrap, _) => return Err(Fault::EmptyStore),
            (Action::Resume, _) if disk.replaced_by.is_some() => return Err(Fault::RevisionFell),
            (Action::Resume, _) if is_emergency => return Err(Fault::IgnoredEmergency),
            (Action::Resume | Action::Restore, _) => Some(disk.cluster),
            (_, Decision::ForceRestored) => Some(self.add_cluster(None, [index])),
            (Action::Force, _) if !host.wants_recovery => return Err(Fault::UnrequestedRecovery),
            (_, Decision::ForceAlone) => Some(disk.cluster),
            (Action::Force, _) if self.reaches_successor(index) => return Err(Fault::TwoSurvivors),
            (Action::Force, _) if flags.replaces.is_none() && self.reaches_majority(index) => {
                return Err(Fault::ForcedBesideMajority);
            }
            (Action::Force, _) if flags.replaces.is_none() && self.reaches_newer_log(index) => {
                return Err(Fault::LostWrite);
            }
            (Action::Force, _) if disk.has_seen_successor && disk.replaced_by.is_none() => {
                return Err(Fault::ForcedAfterNotice);
            }
            (_, Decision::NoticeReceived | Decision::AlreadyForced) if !is_unchanged => {
                let (successor, disk) = (self.notice_for(index), &mut self.hosts[index].disk);
                disk.has_seen_successor |= successor.is_some();
                if decision == Decision::NoticeReceived {
                    disk.replaced_by = successor;
                }
                None
            }
            (Action::Force, _) => {
                let origin = flags.replaces.unwrap_or(disk.cluster);
                Some(self.add_cluster(Some(origin), [index]))
            }
            (Action::Join, _) => host.added_to,
            _ if is_unchanged && disk.replaced_by.is_none() => return Err(Fault::NeedlessRefusal),
            _ => None,
        };
        if let Some(cluster) = cluster {
            self.serve(index, cluster);
        }
        Ok(())
    }

    /// Starts a copy of a member's directory on other ports, or on another machine.
    pub(super) fn rehearse(
        &mut self,
        index: usize,
        flags: RecoveryFlags,
        files: Files,
    ) -> Result<(), Fault> {
        let host = self.hosts[index];
        let mut facts = self.facts(index, &Host { flags, ..host });
        facts.directory.last_start.files = files;
        facts.directory.last_start.listens_elsewhere = true;
        facts.address = Some(if host.is_running {
            Address::Original
        } else {
            Address::Other
        });
        // Without any of these, it is a member that has moved.
        let is_recognizable = flags.force || host.is_running || files == Files::Duplicate;
        let has_peers = facts.log.is_some_and(|it| !it.is_only_member);
        if self.decide(facts).action() == Action::Resume && has_peers && is_recognizable {
            return Err(Fault::CopyJoined);
        }
        Ok(())
    }

    /// Starts a recovery with a mistyped `--data-dir`.
    pub(super) fn start_without_disk(
        &mut self,
        index: usize,
        flags: RecoveryFlags,
    ) -> Result<(), Fault> {
        let host = Host {
            flags,
            is_existing: self.hosts[index].is_existing,
            ..Host::default()
        };
        if self.decide(self.facts(index, &host)).action() == Action::Bootstrap {
            return Err(Fault::EmptyStore);
        }
        Ok(())
    }

    /// Starts a new machine in place of a member, from a copy of its original folder. That has an
    /// unused permit, which must not count while the machine reaches another member.
    pub(super) fn start_original_folder(&mut self, index: usize) -> Result<(), Fault> {
        let host = Host {
            is_existing: true,
            has_permit: true,
            ..Host::default()
        };
        let action = self.decide(self.facts(index, &host)).action();
        if action != Action::Join && !self.reachable_peers(index).is_empty() {
            return Err(Fault::EmptyStore);
        }
        Ok(())
    }

    /// Stops each member that reaches the survivor which has replaced its cluster.
    pub(super) fn deliver_notices(&mut self) {
        for index in 0..HOSTS {
            if let Some(successor) = self.notice_for(index) {
                self.replace(index, successor);
            }
        }
    }

    /// Commits a write through a member, if it reaches a majority.
    pub(super) fn write(&mut self, index: usize) {
        let disk = self.hosts[index].disk;
        let is_reached = |&it: &usize| {
            self.hosts[it].disk.cluster == disk.cluster && (it == index || self.reaches(index, it))
        };
        let reached = Vec::from_iter((0..HOSTS).filter(is_reached));
        if self.hosts[index].is_running
            && 2 * reached.len() > self.clusters[&disk.cluster].members.len()
        {
            let writes = reached.iter().map(|&it| self.hosts[it].disk.writes).max();
            for it in reached {
                self.hosts[it].disk.writes = writes.unwrap_or(0) + 1;
            }
        }
    }

    /// The cluster of a survivor that this host lists and reaches, and that has replaced its own.
    fn notice_for(&self, index: usize) -> Option<u64> {
        let old = self.hosts[index].disk.cluster;
        let reached =
            (self.clusters.get(&old)?.members.iter()).filter(|&&it| self.reaches(index, it));
        let mut survivors = reached.filter_map(|&it| self.standing(it));
        Some(survivors.find(|(_, it)| it.replaced.contains(&old))?.0)
    }

    /// Lets every two survivors of one cluster query each other, at the same moment.
    pub(super) fn meet_survivors(&mut self) -> Result<(), Fault> {
        for (a, b) in (0..HOSTS).flat_map(|a| (0..a).map(move |b| (a, b))) {
            let (Some((a_id, of_a)), Some((b_id, of_b))) = (self.standing(a), self.standing(b))
            else {
                continue;
            };
            if !self.reaches(a, b) || of_a.replaced != of_b.replaced {
                continue;
            }
            let stops_a = of_a.yields_to(a_id, b_id, Some(&of_b));
            let stops_b = of_b.yields_to(b_id, a_id, Some(&of_a));
            match (stops_a, stops_b) {
                (true, false) if !of_a.has_regrown => self.replace(a, b_id),
                (false, true) if !of_b.has_regrown => self.replace(b, a_id),
                (false, false) if of_a.has_regrown && of_b.has_regrown => {}
                _ => return Err(Fault::TwoSurvivors),
            }
        }
        Ok(())
    }

    fn replace(&mut self, index: usize, successor: u64) {
        let host = &mut self.hosts[index];
        if host.is_running {
            (host.disk.replaced_by, host.is_running) = (Some(successor), false);
        }
    }

    fn decide(&mut self, mut facts: Facts) -> Decision {
        (self.hide)(&mut facts);
        let decision = decide(&facts).expect("all facts are known");
        self.decisions.push(decision);
        decision
    }

    fn serve(&mut self, index: usize, cluster: u64) {
        let host = &mut self.hosts[index];
        (host.is_running, host.wants_recovery, host.added_to) = (true, false, None);
        host.disk = Disk {
            stage: Stage::Initialized,
            cluster,
            replaced_by: None,
            last_flags: host.flags,
            writes: host.disk.writes * u64::from(cluster == host.disk.cluster),
            has_seen_successor: false,
        };
    }

    /// The disks of the running hosts that this one lists and reaches.
    fn reachable_peers(&self, index: usize) -> Vec<Disk> {
        let host = &self.hosts[index];
        let cluster = self
            .clusters
            .get(&host.added_to.unwrap_or(host.disk.cluster));
        let listed = cluster.into_iter().flat_map(|it| &it.members);
        listed
            .filter(|&&it| self.reaches(index, it))
            .map(|&it| self.hosts[it].disk)
            .collect()
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        from != to
            && self.hosts[to].is_running
            && (!self.is_cut || from / SITE_SIZE == to / SITE_SIZE)
    }

    fn reaches_majority(&self, index: usize) -> bool {
        let own = self.hosts[index].disk.cluster;
        let peers = self.reachable_peers(index);
        2 * peers.iter().filter(|it| it.cluster == own).count() > self.clusters[&own].members.len()
    }

    fn reaches_newer_log(&self, index: usize) -> bool {
        let own = self.hosts[index].disk;
        let peers = self.reachable_peers(index);
        (peers.iter()).any(|it| it.cluster == own.cluster && it.writes > own.writes)
    }

    /// The cluster that a running host was forced into, and its standing.
    fn standing(&self, index: usize) -> Option<(u64, Standing)> {
        let host = &self.hosts[index];
        let cluster = self.clusters.get(&host.disk.cluster)?;
        let mut standing = Standing {
            has_regrown: cluster.members.len() > 1,
            ..Standing::default()
        };
        standing.replaced.extend(cluster.origin);
        (host.is_running && cluster.survivor == Some(index))
            .then_some((host.disk.cluster, standing))
    }

    fn reaches_successor(&self, index: usize) -> bool {
        let own = Some(self.hosts[index].disk.cluster);
        let peers = self.reachable_peers(index);
        peers
            .iter()
            .any(|it| self.clusters[&it.cluster].origin == own)
    }

    fn facts(&self, index: usize, host: &Host) -> Facts {
        let (mut facts, disk) = (Facts::default(), host.disk);
        (facts.flags.is_existing, facts.flags.lists_others) = (host.is_existing, true);
        facts.flags.force = if host.flags.force {
            Force::Here
        } else {
            Force::Off
        };
        facts.flags.replaces = host.flags.replaces;
        facts.flags.permit = match host.has_permit {
            true => Permit::Granted,
            false => Permit::Missing,
        };

        let (directory, cluster) = (&mut facts.directory, self.clusters.get(&disk.cluster));
        (directory.stage, directory.cluster_id) = (disk.stage, disk.cluster);
        directory.origin = cluster.and_then(|it| it.origin);
        directory.last_start.had_force = disk.last_flags.force;
        directory.last_start.replaces = disk.last_flags.replaces;
        if disk.replaced_by.is_some() {
            directory
                .replacement
                .insert(Replacement::default())
                .cluster_id = disk.replaced_by;
        }
        if host.has_old_disk {
            let old = OtherData::new(String::new(), OtherKind::Replaced, String::new());
            facts.other_data.push(old);
        }

        let log = facts.log.insert(Log::default());
        log.is_only_member = cluster.is_some_and(|it| it.members.len() == 1);
        (log.is_voter, log.last) = (true, Index(disk.writes));
        facts.address = Some(Address::Own);
        let voter = Peer {
            is_voter: true,
            ..Peer::default()
        };
        let peers = self.reachable_peers(index).into_iter().map(|other| {
            let mut peer = voter.clone();
            (peer.cluster_id, peer.committed) = (Some(other.cluster), Index(other.writes));
            peer.sends_notice = self.notice_for(index) == Some(other.cluster);
            peer.state = match self.clusters[&other.cluster].origin {
                _ if other.cluster == disk.cluster => PeerState::SameCluster,
                Some(_) => PeerState::ForcedCluster,
                None => PeerState::OtherCluster,
            };
            peer
        });
        let mut peers = Vec::from_iter(peers);
        let others = cluster.map_or(0, |it| it.members.len() - 1);
        peers.resize(others.max(peers.len()), voter);
        facts.peers = Some(peers);
        facts
    }
}
