//! Checks what would follow if a site were lost now, on copies that cannot change the run. To Raft,
//! a member that stops for a successor has only crashed, which the run covers anyway.
//!
//! * **I2.** A member stops at the first hello that names its cluster as replaced, and has a
//!   current member's key. It stops for no other.
//! * **I3.** It then does not start, also after a power cut and without the file `replaced`. It has
//!   kept all its data.
//! * **O4.** Among half of the voters, the one that is ranked first has every committed entry.

use std::cmp::Reverse;

use quorate_core::membership::{Handshake, Rejection};
use quorate_core::{DiskId, MemberIdentity};

use crate::check::{Verdict, ensure};
use crate::rng::Purpose;
use crate::world::cluster::churn::pick;
use crate::world::cluster::connections::Connections;
use crate::world::member::node::identity;
use crate::world::observers::power_cuts::Auditor;

const STREAM: u64 = u64::MAX - 1;

/// I3 recovers a disk twice, so it runs in only one of this many checks.
const RECOVERY_EVERY: u64 = 16;

impl Auditor<'_> {
    pub(in crate::world) fn check_site_loss(&self, count: u64) -> Verdict {
        let mut draw = self.ctx.draw(Purpose::PowerCutCheck, count, STREAM);
        let recipient = pick(&self.nodes.running(), &mut draw);
        let Some(recipient) = recipient.filter(|_| self.is_active()) else {
            return Ok(());
        };
        for survivor in 0..self.nodes.len() {
            self.check_notices(survivor, recipient)?;
        }
        // Beyond the fault model, a committed entry may have no intact copy.
        if self.ctx.options.exceeds_fault_model() {
            return Ok(());
        }
        if draw.one_in(RECOVERY_EVERY) {
            self.storages.check_replacement(recipient, &mut draw)?;
        }
        let mut voters = self.roster.voters();
        draw.shuffle(&mut voters);
        (0..voters.len()).try_for_each(|_| {
            voters.rotate_left(1);
            self.check_ranking(&voters[..voters.len().div_ceil(2)])
        })
    }

    fn check_notices(&self, survivor: usize, recipient: usize) -> Verdict {
        let (cluster_id, genuine) = (self.ctx.bootstrap.cluster_id(), identity(survivor));
        let Connections {
            roster, directory, ..
        } = &self.hosts[recipient].connections;
        let listed = directory.peers.get(&self.nodes[survivor].id);
        let is_member = listed.is_some_and(|it| it.disk == genuine.disk);
        let other_key = MemberIdentity {
            key: [0xff; 32],
            ..genuine.clone()
        };
        let other_disk = MemberIdentity {
            disk: DiskId(u128::MAX),
            ..genuine.clone()
        };
        let mut roster = roster.clone();
        for (sender, replaces, must_stop) in [
            (&genuine, Some(cluster_id), is_member),
            (&genuine, None, false),
            (&genuine, Some(!cluster_id), false),
            (&other_key, Some(cluster_id), false),
            (&other_disk, Some(cluster_id), false),
        ] {
            let mut hello = Handshake::new(sender.clone(), "forced".to_owned());
            hello.cluster = Some(!self.ctx.bootstrap.hash());
            hello.has_leader = self.nodes.replica(recipient).raft().leader().is_some();
            hello.replaces = replaces;
            let expected = if must_stop {
                Rejection::Replaced
            } else {
                Rejection::OtherCluster
            };
            let found = roster.admit(&hello, |_, _| false).peer;
            ensure(found == Err(expected), "I2", &[recipient, survivor], || {
                format!("n{recipient} decides {found:?} instead of {expected:?} for {hello:?}")
            })?;
        }
        Ok(())
    }

    fn check_ranking(&self, survivors: &[usize]) -> Verdict {
        let is_intact = |&it: &usize| self.nodes.is_running(it) && !self.nodes[it].is_impaired();
        if !survivors.iter().all(is_intact) {
            return Ok(());
        }
        // Of those with the same rank, an operator could choose the one with the shortest log.
        let rank = |&&it: &&usize| {
            let status = self.nodes.replica(it).status();
            (status.recovery_rank(), Reverse(status.last))
        };
        let best = *survivors
            .iter()
            .max_by_key(rank)
            .expect("a cluster has a voter");
        let (raft, committed) = (self.nodes.replica(best).raft(), self.roster.applied);
        let has_all = committed.index <= raft.log_start().index
            || raft
                .entry(committed.index)
                .is_some_and(|it| it.id == committed);
        // During a change, other voters than these may have committed the entry.
        ensure(
            has_all || self.roster.is_changing(),
            "O4",
            survivors,
            || format!("n{best} is ranked first among {survivors:?}, but lacks {committed}"),
        )
    }
}
