//! Recovers copies of all disks to check that a power cut would lose nothing (R11).

use std::time::Duration;

use super::World;
use crate::check::durability::{Image, misses_its_end};
use crate::check::{Verdict, Violation};
use crate::env::clock::nanos;
use crate::env::disk::Sector;
use crate::env::recovery::{Refusal, recover, recover_log};
use crate::faults::kind::{Fault, Intensities};
use crate::faults::schedule::{FaultSchedule, Place};
use crate::rng::Purpose;
use crate::world::event::Event;

/// The tables are loaded in one of this many checks.
const TABLES_EVERY: u64 = 8;
/// One look in this many also tries a forced recovery.
const RECOVERY_EVERY: u64 = 4;

impl World {
    pub(super) fn schedule_fork(&mut self, count: u64) {
        let mut draw = self.seed.draw(Purpose::Fork, count, 0);
        let unit = nanos(self.options.unit());
        let after = match self.options.fork_every {
            0 => unit / 8,
            every => draw.skewed(unit * every),
        };
        self.queue.push(
            self.now + Duration::from_nanos(after),
            Event::Fork { count },
        );
    }

    /// Runs a power-cut check and schedules the next.
    pub(super) fn fork(&mut self, count: u64) -> Verdict {
        self.schedule_fork(count + 1);
        self.look_at_forks(count)?;
        self.force_new_cluster(count)
    }

    /// O3: what would `--force-new-cluster` make of one member's disk after a power cut now?
    fn force_new_cluster(&mut self, count: u64) -> Verdict {
        if !self.checks.are_on() || count % RECOVERY_EVERY != 1 {
            return Ok(());
        }
        let mut draw = self.seed.draw(Purpose::Fork, count, u64::MAX);
        let node_index = draw.place(self.options.members);
        let node = &self.nodes[node_index];
        let mut fates = FaultSchedule::of_chance(Intensities::off());
        let (disk, tables) = node.fork(fates.at(Place::Node(node_index), 0), &mut draw);
        match recover(
            &self.bootstrap,
            node.id,
            &disk,
            &tables,
            self.limits,
            node.impaired,
            0,
        ) {
            Ok((found, _)) => self
                .checks
                .check_recovery(node_index, found.store, &found.entries),
            // R11 decides whether that is allowed.
            Err(_) => Ok(()),
        }
    }

    /// Runs the `count`-th check that a power cut now would lose no acknowledged write (R11).
    pub(super) fn look_at_forks(&self, count: u64) -> Verdict {
        // Beyond the fault model, an acknowledged write may have no intact copy.
        if !self.checks.are_on() || self.options.goes_beyond() {
            return Ok(());
        }
        let mut images = Vec::new();
        for node_index in 0..self.nodes.len() {
            match self.after_power_cut(node_index, count, None) {
                Ok(image) => images.push(image),
                Err(refusal) => {
                    let description =
                        format!("n{node_index} could not start after a power cut: {refusal:?}");
                    return Err(Violation::new("R11", &[node_index], description));
                }
            }
        }
        self.checks.forked(&images)?;
        let node_index = count % self.nodes.len() as u64;
        let node_index = usize::try_from(node_index).expect("the node index fits usize");
        self.without_the_end(node_index, count, &images[node_index])
    }

    /// Repeats the recovery of `node_index` with an unreadable WAL tail (D10). Without that fault
    /// it recovers `intact`.
    fn without_the_end(&self, node_index: usize, count: u64, intact: &Image) -> Verdict {
        let node = &self.nodes[node_index];
        let mut draw = self.seed.draw(Purpose::Fork, count, 0);
        let Some(bad) = node.disk.borrow().end_of_log(&mut draw) else {
            return Ok(());
        };
        match self.after_power_cut(node_index, count, Some(bad)) {
            Ok(found) if !node.impaired => misses_its_end(node_index, &found, intact),
            // A member that detects the loss refuses to start, and is replaced.
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// The state that `node_index` would recover after a power cut now, with sector `bad`
    /// unreadable.
    fn after_power_cut(
        &self,
        node_index: usize,
        count: u64,
        bad: Option<Sector>,
    ) -> Result<Image, Refusal> {
        if !self.has_joined(node_index) {
            return Ok(Image::default());
        }
        let node = &self.nodes[node_index];
        let mut draw = self.seed.draw(Purpose::Fork, count, node_index as u64 + 1);
        // Enable every kind of loss, regardless of this run's faults.
        let losses = [Fault::D3, Fault::D4, Fault::D5, Fault::D13].map(|fault| (fault, 100));
        let mut fates = FaultSchedule::of_chance(Intensities::off().with(&losses));
        let here = fates.at(Place::Node(node_index), 0);
        let (disk, tables) = node.fork(here, &mut draw);
        if let Some(bad) = bad {
            disk.borrow_mut().lose(bad);
        }
        let (bootstrap, limits, impaired) = (&self.bootstrap, self.limits, node.impaired);
        // A power cut does not affect the tables, so loading them occasionally is enough.
        if count.is_multiple_of(TABLES_EVERY)
            || self.options.fork_every == 0
            || self.options.has_churn()
        {
            let (found, _) = recover(bootstrap, node.id, &disk, &tables, limits, impaired, 0)?;
            let (term, applied) = (found.hard_state, found.store.applied());
            let image = Image::recovered(term, applied, found.log_start, &found.entries);
            return Ok(image.owing(found.held));
        }
        let log = recover_log(bootstrap, &disk, &tables, limits, impaired)?;
        let tail = log.tail;
        let image = Image::recovered(log.hard_state, tables.applied, tail.start, &tail.entries);
        Ok(image.owing(tail.held))
    }
}
