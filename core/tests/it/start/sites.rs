//! A model of six hosts in two sites. Each start derives its facts from the model, calls the real
//! decision, and checks that against what the operator has meant.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::start::{
    Action, Address, Decision, Facts, Files, Force, Log, OtherData, OtherKind, Peer, PeerState,
    Permit, Replacement, Stage, decide,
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
        self.clusters.insert(id, Cluster { origin, members });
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
            let old = Some(self.hosts[index].disk.cluster);
            let sender = self.reachable_peers(index).into_iter().find(|it| {
                it.last_flags.replaces == old && self.clusters[&it.cluster].origin == old
            });
            let host = &mut self.hosts[index];
            if let Some(sender) = sender.filter(|_| host.is_running) {
                (host.disk.replaced_by, host.is_running) = (Some(sender.cluster), false);
            }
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
        };
    }

    /// The disks of the running hosts that this one lists and reaches.
    fn reachable_peers(&self, index: usize) -> Vec<Disk> {
        let host = &self.hosts[index];
        let cluster = self
            .clusters
            .get(&host.added_to.unwrap_or(host.disk.cluster));
        let listed = cluster.into_iter().flat_map(|it| &it.members);
        let is_reached = |&&it: &&usize| {
            it != index
                && self.hosts[it].is_running
                && (!self.is_cut || it / SITE_SIZE == index / SITE_SIZE)
        };
        listed
            .filter(is_reached)
            .map(|&it| self.hosts[it].disk)
            .collect()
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
        facts.address = Some(Address::Own);
        let peers = self.reachable_peers(index).into_iter().map(|other| {
            let mut peer = Peer::default();
            peer.cluster_id = Some(other.cluster);
            peer.state = match self.clusters[&other.cluster].origin {
                _ if other.cluster == disk.cluster => PeerState::SameCluster,
                Some(_) => PeerState::ForcedCluster,
                None => PeerState::OtherCluster,
            };
            peer
        });
        facts.peers = Some(peers.collect());
        facts
    }
}
