//! Runs seeded sequences of an operator's actions and mistakes on [`Sites`], while a supervisor
//! restarts members between any two steps.

use quorate_core::Index;
use quorate_core::rng::Rng;
use quorate_core::start::{Address, Decision, Facts, Files, PeerState, Permit, Stage};

use super::sites::{Disk, Fault, HOSTS, RecoveryFlags, SITE_SIZE, Sites};

const SEEDS: u64 = 3000;
const ACTIONS_PER_SEED: usize = 60;

type Outcome = Result<(), Fault>;

struct Operator {
    sites: Sites,
    rng: Rng,
}

impl Operator {
    fn run(seed: u64, hide: fn(&mut Facts)) -> Result<Vec<Decision>, Fault> {
        let actions: [fn(&mut Self, usize) -> Outcome; 12] = [
            |it, host| it.sites.start(host),
            Self::write,
            Self::lose_site,
            Self::toggle_link,
            Self::force,
            Self::force_wrong_directory,
            Self::remove_flags,
            Self::rehearse,
            Self::move_replaced_data,
            Self::wipe_and_rejoin,
            Self::restore_site,
            Self::lose_directory,
        ];
        let mut operator = Self {
            sites: Sites::new(hide),
            rng: Rng::new(seed),
        };
        for _ in 0..ACTIONS_PER_SEED {
            let (action, host) = (operator.below(actions.len()), operator.below(HOSTS));
            actions[action](&mut operator, host)?;
            operator.supervise()?;
        }
        Ok(operator.sites.decisions)
    }

    fn supervise(&mut self) -> Outcome {
        self.sites.deliver_notices();
        self.sites.meet_survivors()?;
        for host in 0..HOSTS {
            if !self.sites.hosts[host].is_running && self.flip() {
                self.sites.start(host)?;
            }
        }
        Ok(())
    }

    fn write(&mut self, host: usize) -> Outcome {
        self.sites.write(host);
        Ok(())
    }

    fn lose_site(&mut self, host: usize) -> Outcome {
        site_of(host).for_each(|it| self.sites.hosts[it].is_running = false);
        Ok(())
    }

    fn toggle_link(&mut self, _: usize) -> Outcome {
        self.sites.is_cut ^= true;
        Ok(())
    }

    /// An emergency or, on a replaced member, going back. The flags stay in the unit.
    fn force(&mut self, index: usize) -> Outcome {
        let names_cluster = self.flip();
        let host = &mut self.sites.hosts[index];
        let id = host.disk.replaced_by.unwrap_or(host.disk.cluster);
        (host.flags.force, host.flags.replaces) = (true, names_cluster.then_some(id));
        host.wants_recovery = true;
        self.sites.start(index)
    }

    fn force_wrong_directory(&mut self, host: usize) -> Outcome {
        let flags = RecoveryFlags {
            force: self.flip(),
            replaces: Some(self.sites.hosts[host].disk.cluster),
        };
        self.sites.start_without_disk(host, flags)
    }

    /// Edits the unit, without a restart.
    fn remove_flags(&mut self, index: usize) -> Outcome {
        let keeps_id = self.flip();
        let host = &mut self.sites.hosts[index];
        (host.flags.force, host.wants_recovery) = (false, false);
        host.flags.replaces = host.flags.replaces.filter(|_| keeps_id);
        Ok(())
    }

    fn rehearse(&mut self, host: usize) -> Outcome {
        let copies_flags = self.flip();
        let flags = RecoveryFlags {
            force: self.flip(),
            replaces: self.sites.hosts[host]
                .flags
                .replaces
                .filter(|_| copies_flags),
        };
        let files = [Files::Duplicate, Files::Transferred][self.below(2)];
        self.sites.rehearse(host, flags, files)
    }

    /// What 0.5.0 advised, without a change to the flags.
    fn move_replaced_data(&mut self, index: usize) -> Outcome {
        let host = &mut self.sites.hosts[index];
        if host.disk.replaced_by.is_some() {
            (host.disk, host.has_old_disk) = (Disk::default(), true);
        }
        Ok(())
    }

    /// The steps that the messages advise, in their order.
    fn wipe_and_rejoin(&mut self, index: usize) -> Outcome {
        let sponsor = self.sites.hosts[(index + 1 + self.below(HOSTS - 1)) % HOSTS];
        if !sponsor.is_running {
            return Ok(());
        }
        self.sites.hosts[index].is_existing = true;
        self.supervise()?;
        let host = &mut self.sites.hosts[index];
        (host.disk, host.has_old_disk, host.is_running) = (Disk::default(), false, false);
        self.supervise()?;
        if !self.sites.hosts[index].is_running {
            let cluster = self.sites.clusters.get_mut(&sponsor.disk.cluster).unwrap();
            cluster.members.insert(index);
            self.sites.hosts[index].added_to = Some(sponsor.disk.cluster);
        }
        Ok(())
    }

    /// A member from `quoratectl init` loses its data, or its whole machine.
    fn lose_directory(&mut self, index: usize) -> Outcome {
        if self.flip() {
            return self.sites.start_original_folder(index);
        }
        let host = &mut self.sites.hosts[index];
        (host.is_existing, host.is_running) = (true, false);
        (host.disk, host.has_old_disk) = (Disk::default(), false);
        Ok(())
    }

    fn restore_site(&mut self, host: usize) -> Outcome {
        let restored = Disk {
            stage: Stage::Restored,
            cluster: self.sites.add_cluster(None, site_of(host)),
            ..Disk::default()
        };
        for index in site_of(host) {
            let host = &mut self.sites.hosts[index];
            (host.disk, host.is_running, host.added_to) = (restored, false, None);
            self.supervise()?;
        }
        Ok(())
    }

    fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.rng.below(bound as u64)).unwrap()
    }

    fn flip(&mut self) -> bool {
        self.below(2) == 0
    }
}

fn hide_peers(facts: &mut Facts, state: PeerState) {
    let peers = facts.peers.iter_mut().flatten();
    for peer in peers.filter(|it| it.state == state) {
        (peer.state, peer.sends_notice) = (PeerState::Absent, false);
    }
}

fn site_of(host: usize) -> impl Iterator<Item = usize> {
    (0..HOSTS).filter(move |it| it / SITE_SIZE == host / SITE_SIZE)
}

#[test]
fn no_sequence_of_operator_actions_breaks_a_promise() {
    let run = |seed| Operator::run(seed, |_| {}).unwrap_or_else(|it| panic!("seed {seed}: {it:?}"));
    let decisions = Vec::from_iter((0..SEEDS).flat_map(run));
    for expected in [
        Decision::LeftoverForce,
        Decision::Join,
        Decision::Restore,
        Decision::Force,
        Decision::DataElsewhere,
        Decision::NothingToRecover,
        Decision::Replaced,
        Decision::CopiedDirectory,
        Decision::AmbiguousForce,
        Decision::AlreadyForced,
        Decision::NoticeReceived,
        Decision::MajorityRuns,
        Decision::PeerIsAhead,
        Decision::NothingToReplace,
        Decision::WrongCluster,
    ] {
        assert!(decisions.contains(&expected), "{expected:?} never occurs");
    }
}

#[test]
fn the_model_finds_each_fault_once_its_fix_is_removed() {
    let finds = |fault, hide: fn(&mut Facts)| {
        let found = (0..SEEDS).find_map(|seed| Operator::run(seed, hide).err());
        assert_eq!(found, Some(fault));
    };
    finds(Fault::CopyJoined, |it| {
        (it.directory.last_start.files, it.address) = (Files::Same, Some(Address::Own));
    });
    finds(Fault::IgnoredEmergency, |it| {
        it.directory.last_start.replaces = it.flags.replaces
    });
    finds(Fault::EmptyStore, |it| it.other_data.clear());
    finds(Fault::EmptyStore, |it| {
        it.flags
            .replaces
            .take_if(|_| it.directory.stage == Stage::Empty);
    });
    finds(Fault::EmptyStore, |it| it.flags.permit = Permit::Granted);
    finds(Fault::EmptyStore, |it| {
        if it.flags.permit == Permit::Granted {
            it.peers = Some(Vec::new());
        }
    });
    finds(Fault::TwoSurvivors, |it| {
        hide_peers(it, PeerState::ForcedCluster);
    });
    finds(Fault::ForcedBesideMajority, |it| {
        // The peers' positions stay visible, or a lost write might be found first.
        (it.peers.iter_mut().flatten()).for_each(|peer| peer.is_voter = false);
    });
    finds(Fault::LostWrite, |it| {
        (it.peers.iter_mut().flatten()).for_each(|peer| peer.committed = Index::ZERO);
    });
    finds(Fault::ForcedAfterNotice, |it| {
        (it.peers.iter_mut().flatten()).for_each(|peer| peer.sends_notice = false);
    });
    finds(Fault::RevisionFell, |it| it.directory.replacement = None);
}
