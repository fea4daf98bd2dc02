//! How each fault is injected and undone. A fault's `usize` is the index of an endpoint.

use super::store::Damage;
use super::world::{Endpoint, Event, World, pick};
use crate::archive::Object;

const OFFSETS_MS: [i64; 6] = [5000, -5000, 60_000, -60_000, 3_600_000, -3_600_000];
const MONTH_MS: i64 = 30 * 24 * 3_600_000;

#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    MemberDown(usize),
    /// The endpoint now leads to an unrelated cluster.
    Foreign(usize),
    NoQuorum,
    /// The members drop their retained log, as after a purge or a long outage.
    DropLog,
    Force,
    /// `--force-new-cluster` with a small `--bump-revision`.
    Bump,
    /// A restored cluster takes over the endpoints, except for this one, where the old cluster
    /// keeps running.
    Restore(usize),
    CopyDisks,
    /// Copies the disks, and goes back to that copy when the fault ends.
    RollBack,
    /// The leader's wall clock jumps. The next two do the same to a member's and the writer's.
    LeaderClock,
    MemberClock(usize),
    BackupClock,
    /// Every machine restarts with its clock a month ahead.
    BootAhead,
    Kill,
    Terminate,
    ChangeKey,
    /// The backup is restarted without its encryption key.
    ForgetKey,
    SecondProcess,
    FullNow,
    StoreDown,
    StoreSlow,
    StoreFull,
    StoreUnreliable,
    Damage(Damage),
}

impl World {
    pub(super) fn inject(&mut self) -> Result<(), String> {
        let at = *pick(&mut self.rng, &[0, 1, 2]);
        let damage = *pick(
            &mut self.rng,
            &[Damage::Vanish, Damage::Truncate, Damage::Alter],
        );
        // A fault is listed twice to make it twice as likely.
        let faults = [
            Fault::MemberDown(at),
            Fault::MemberDown(at),
            Fault::Foreign(at),
            Fault::NoQuorum,
            Fault::DropLog,
            Fault::Force,
            Fault::Bump,
            Fault::Restore(at),
            Fault::CopyDisks,
            Fault::RollBack,
            Fault::LeaderClock,
            Fault::LeaderClock,
            Fault::MemberClock(at),
            Fault::BackupClock,
            Fault::BootAhead,
            Fault::Kill,
            Fault::Terminate,
            Fault::ChangeKey,
            Fault::ForgetKey,
            Fault::SecondProcess,
            Fault::FullNow,
            Fault::StoreDown,
            Fault::StoreSlow,
            Fault::StoreFull,
            Fault::StoreUnreliable,
            Fault::Damage(damage),
            Fault::Damage(Damage::Vanish),
        ];
        let fault = *pick(&mut self.rng, &faults);
        self.log(format_args!("FAULT {fault:?}"));
        self.checker.fault_at = self.now;
        self.apply(fault)?;
        let duration_ms = *pick(&mut self.rng, &[1000, 4000, 15_000, 45_000]);
        self.schedule(duration_ms, Event::Undo(fault));
        let pause_ms = *pick(&mut self.rng, &[300, 3000, 10_000, 30_000]);
        let pause_ms = 1 + self.rng.below(pause_ms);
        self.schedule(pause_ms, Event::Fault);
        Ok(())
    }

    fn apply(&mut self, fault: Fault) -> Result<(), String> {
        let (now, own) = (self.now, self.clusters.len() - 1);
        let offset_ms = *pick(&mut self.rng, &OFFSETS_MS);
        let cluster = &mut self.clusters[own];
        match fault {
            Fault::MemberDown(at) => self.endpoints[at].is_down = true,
            Fault::Foreign(at) => {
                // At most one endpoint may be foreign, so that the own cluster keeps a majority.
                if self.endpoints.iter().all(|it| it.cluster == own) {
                    self.endpoints[at].cluster = 0;
                }
            }
            Fault::NoQuorum => cluster.has_quorum = false,
            Fault::DropLog => cluster.drop_log(),
            Fault::Force => cluster.force(now),
            Fault::Bump => cluster.bump(now, *pick(&mut self.rng, &[1, 100_000])),
            Fault::Restore(at) => {
                let successor = cluster.successor(cluster.id + 1, now);
                self.clusters.push(successor);
                self.endpoints
                    .iter_mut()
                    .for_each(|it| it.cluster = own + 1);
                self.endpoints[at].cluster = own;
            }
            Fault::CopyDisks | Fault::RollBack => cluster.copy = Some(cluster.disks.clone()),
            Fault::LeaderClock => cluster.jump_clock(now, offset_ms),
            Fault::MemberClock(at) => self.endpoints[at].offset_ms = offset_ms,
            Fault::BackupClock => self.offset_ms = offset_ms,
            Fault::BootAhead => {
                self.processes.clear();
                self.set_clocks(MONTH_MS);
                self.keep_running();
            }
            Fault::Kill => self.processes.clear(),
            Fault::Terminate => self.terminate()?,
            Fault::ChangeKey => {
                self.processes.clear();
                self.key = Some(self.key.map_or(0, |key| key + 1));
                self.keep_running();
            }
            Fault::ForgetKey => {
                self.processes.clear();
                self.start_process(None, false);
            }
            Fault::SecondProcess => self.start_process(self.key, false),
            Fault::FullNow => self.start_process(self.key, true),
            Fault::StoreDown => self.bucket.is_down = true,
            Fault::StoreSlow => self.bucket.delay_ms = 3000,
            Fault::StoreFull => self.bucket.capacity = self.bucket.objects().len(),
            Fault::StoreUnreliable => self.bucket.unreliability = Some(3),
            Fault::Damage(damage) => {
                let mut objects = self.bucket.objects();
                // The latest state most likely depends on the newest objects.
                objects.drain(..objects.len().saturating_sub(12));
                let object = *pick(&mut self.rng, &objects);
                self.damage(&object, damage);
            }
        }
        Ok(())
    }

    pub(super) fn undo(&mut self, fault: Fault) {
        self.log(format_args!("END OF {fault:?}"));
        self.checker.fault_at = self.now;
        let (now, own) = (self.now, self.clusters.len() - 1);
        let cluster = &mut self.clusters[own];
        match fault {
            Fault::MemberDown(at) => self.endpoints[at].is_down = false,
            Fault::Foreign(at) | Fault::Restore(at) => self.endpoints[at].cluster = own,
            Fault::NoQuorum => {
                cluster.has_quorum = true;
                cluster.elect(now);
            }
            Fault::RollBack => cluster.roll_back(now),
            Fault::LeaderClock => cluster.jump_clock(now, 0),
            Fault::MemberClock(at) => self.endpoints[at].offset_ms = 0,
            Fault::BackupClock => self.offset_ms = 0,
            Fault::BootAhead => self.set_clocks(0),
            Fault::Kill | Fault::Terminate => self.keep_running(),
            Fault::ForgetKey => {
                self.processes.retain(|_, it| it.key == self.key);
                self.keep_running();
            }
            Fault::SecondProcess => {
                if self.processes.len() > 1 {
                    self.processes.pop_first();
                }
                self.keep_running();
            }
            Fault::StoreDown => self.bucket.is_down = false,
            Fault::StoreSlow => self.bucket.delay_ms = 50,
            Fault::StoreFull => self.bucket.capacity = usize::MAX,
            Fault::StoreUnreliable => self.bucket.unreliability = None,
            Fault::DropLog
            | Fault::Force
            | Fault::Bump
            | Fault::CopyDisks
            | Fault::ChangeKey
            | Fault::FullNow
            | Fault::Damage(_) => {}
        }
    }

    /// Ends the faults that no backup can work around. Wrong clocks stay, and so does one foreign
    /// endpoint.
    pub(super) fn heal(&mut self) {
        let own = self.clusters.len() - 1;
        let heal = |it: &mut Endpoint| it.is_down = false;
        self.endpoints.iter_mut().for_each(heal);
        self.clusters[own].has_quorum = true;
        let faults = [
            Fault::StoreDown,
            Fault::StoreFull,
            Fault::StoreUnreliable,
            Fault::ForgetKey,
        ];
        faults.into_iter().for_each(|fault| self.undo(fault));
    }

    fn set_clocks(&mut self, offset_ms: i64) {
        let cluster = self.clusters.last_mut().expect("a cluster");
        cluster.jump_clock(self.now, offset_ms);
        for endpoint in &mut self.endpoints {
            endpoint.offset_ms = offset_ms;
        }
        self.offset_ms = offset_ms;
    }

    fn terminate(&mut self) -> Result<(), String> {
        for id in self.processes.keys().copied().collect::<Vec<_>>() {
            let (true_now, now) = (self.now, self.moment(id).expect("it runs"));
            let process = self.process(id);
            process.stopped_at.get_or_insert(true_now);
            process.machine.stop(now);
            self.poll(id)?;
        }
        Ok(())
    }

    /// Corrupts or deletes an object, unless it is the last one of its cluster. Without any object,
    /// no process could know which cluster the archive belongs to.
    pub(super) fn damage(&mut self, object: &Object, damage: Damage) {
        let objects = self.bucket.objects().into_iter();
        let cluster_id = object.timeline.cluster_id;
        if objects
            .filter(|it| it.timeline.cluster_id == cluster_id)
            .count()
            > 1
        {
            self.log(format_args!("{damage:?} {object}"));
            self.bucket.damage(object, damage);
            self.checker.damage += 1;
            self.count("object lost");
        }
    }
}
