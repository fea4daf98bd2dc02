//! The storage device: which sectors and file names are durable, and which survive a crash.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

use super::{Inode, Job, Operation, SECTOR, is_segment};
use crate::faults::kind::Fault;
use crate::faults::schedule::FaultSite;
use crate::rng::Draw;

#[derive(Clone, Debug, Default)]
pub(super) struct Media {
    /// The durable directory entries, which survive any crash.
    pub(super) names: BTreeMap<String, Inode>,
    /// Unsynced directory changes, in order.
    pub(super) volatile_names: Vec<NameChange>,
    pub(super) files: BTreeMap<Inode, Medium>,
    pub(super) writes: u64,
}

#[derive(Clone, Debug)]
pub(super) enum NameChange {
    Add(String, Inode),
    Rename(String, String),
    Remove(String),
}

#[derive(Clone, Debug, Default)]
pub(super) struct Medium {
    pub(super) bytes: Vec<u8>,
    /// The synced length. A file's length, like its data, is volatile until a sync.
    pub(super) synced_len: usize,
    /// Unsynced sectors, each with its write order and previous content.
    pub(super) volatile: BTreeMap<usize, (u64, Vec<u8>)>,
    /// Unsynced sectors that a failed fsync dropped (D11). Later syncs skip them unless rewritten.
    pub(super) dropped: BTreeSet<usize>,
    pub(super) writes: u64,
    /// Durable writes that have not been overwritten.
    pub(super) records: Vec<Written>,
    /// Writes that are not durable yet.
    pub(super) unsynced: Vec<Written>,
}

/// One contiguous write.
#[derive(Clone, Debug)]
pub(super) struct Written {
    /// Its position among all writes to the disk.
    pub(super) number: u64,
    pub(super) range: Range<usize>,
    /// The bytes that it overwrote.
    pub(super) before: Rc<[u8]>,
}

/// Which unsynced sectors a crash loses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Loss {
    /// None is lost.
    Nothing,
    /// All are lost.
    All,
    /// The most recently written are lost.
    Tail,
    /// A random subset is lost.
    Some,
}

/// The faults that apply to one power loss.
#[derive(Clone, Copy, Debug)]
struct PowerLossFaults {
    /// Unsynced data is lost (D3).
    unsynced: bool,
    /// A write is torn (D4).
    torn: bool,
    /// Unsynced writes survive out of order (D5).
    unordered: bool,
    /// Unsynced file creations and renames are lost (D13).
    names: bool,
}

impl PowerLossFaults {
    fn new(here: &mut FaultSite<'_>, draw: &mut Draw) -> Self {
        Self {
            unsynced: here.befalls(Fault::D3, draw),
            torn: here.befalls(Fault::D4, draw),
            unordered: here.befalls(Fault::D5, draw),
            names: here.befalls(Fault::D13, draw),
        }
    }

    fn loss(self, draw: &mut Draw) -> Loss {
        let choices = [
            (true, Loss::Nothing),
            (self.unsynced, Loss::All),
            (self.unsynced, Loss::Tail),
            // Everything written after a torn sector is lost.
            (self.torn, Loss::Tail),
            (self.unordered, Loss::Some),
            (self.unordered, Loss::Some),
            (self.unordered, Loss::Some),
        ];
        let possible = choices.into_iter().filter(|(is_possible, _)| *is_possible);
        let possible: Vec<Loss> = possible.map(|(_, loss)| loss).collect();
        *draw.pick(&possible)
    }
}

impl Media {
    /// A copy without the record lists, which only corruption faults need.
    pub(super) fn without_records(&self) -> Self {
        let files = self.files.iter();
        let files = files.map(|(&inode, medium)| (inode, medium.without_records()));
        Self {
            names: self.names.clone(),
            volatile_names: self.volatile_names.clone(),
            files: files.collect(),
            writes: self.writes,
        }
    }

    /// Crashes the process in the middle of `jobs`, with a power loss if `power` is set.
    pub(super) fn stop(
        &mut self,
        jobs: Vec<Job>,
        power: bool,
        mut here: FaultSite<'_>,
        draw: &mut Draw,
    ) {
        for mut job in jobs {
            // A random prefix of the job's operations took effect.
            let done = draw.place(job.len() + 1);
            job.truncate(done);
            job.into_iter().for_each(|operation| self.play(operation));
        }
        if !power {
            // The page cache survives, so the next process sees unsynced writes too.
            return;
        }
        let power_loss_faults = PowerLossFaults::new(&mut here, draw);
        self.crash(power_loss_faults, &mut here, draw);
    }

    pub(super) fn play(&mut self, operation: Operation) {
        match operation {
            Operation::Allocate { inode, name, bytes } => {
                let medium = Medium {
                    bytes: vec![0; bytes],
                    ..Medium::default()
                };
                self.files.insert(inode, medium);
                self.volatile_names.push(NameChange::Add(name, inode));
            }
            Operation::Write {
                inode,
                offset,
                bytes,
            } => {
                // The file may have been removed meanwhile.
                if let Some(medium) = self.files.get_mut(&inode) {
                    self.writes += 1;
                    let before = Rc::from(&medium.bytes[offset..offset + bytes.len()]);
                    medium.write(offset, &bytes);
                    medium.note(self.writes, offset, &bytes, before);
                }
            }
            Operation::Sync(inode) => {
                if let Some(medium) = self.files.get_mut(&inode) {
                    let dropped = &medium.dropped;
                    medium.volatile.retain(|sector, _| dropped.contains(sector));
                    medium.records.append(&mut medium.unsynced);
                    medium.synced_len = medium.bytes.len();
                }
            }
            Operation::SyncNames => {
                for change in std::mem::take(&mut self.volatile_names) {
                    change.play(&mut self.names);
                }
                self.collect();
            }
            Operation::Rename(from, to) => {
                if is_segment(&to) {
                    self.forget_records(&from);
                }
                self.volatile_names.push(NameChange::Rename(from, to));
            }
            Operation::Remove(name) => self.volatile_names.push(NameChange::Remove(name)),
        }
    }

    /// Evicts the sectors that a failed fsync dropped from the page cache.
    pub(super) fn forget(&mut self) {
        for medium in self.files.values_mut() {
            for sector in std::mem::take(&mut medium.dropped) {
                if let Some((_, before)) = medium.volatile.remove(&sector) {
                    let start = sector * SECTOR;
                    medium.bytes[start..start + before.len()].copy_from_slice(&before);
                }
            }
        }
    }

    /// Forgets the records of a recycled segment, which are no longer part of the log.
    fn forget_records(&mut self, name: &str) {
        let inode = self.names_seen().get(name).copied();
        if let Some(medium) = inode.and_then(|inode| self.files.get_mut(&inode)) {
            medium.records.clear();
            medium.unsynced.clear();
        }
    }

    /// The directory as a process sees it, including unsynced changes.
    pub(super) fn names_seen(&self) -> BTreeMap<String, Inode> {
        let mut names = self.names.clone();
        for change in &self.volatile_names {
            change.clone().play(&mut names);
        }
        names
    }

    /// Drops files that no durable or pending directory entry refers to.
    fn collect(&mut self) {
        let named: Vec<_> = self.names.values().copied().collect();
        if self.volatile_names.is_empty() && named.len() < self.files.len() {
            self.files.retain(|inode, _| named.contains(inode));
        }
    }

    fn crash(
        &mut self,
        power_loss_faults: PowerLossFaults,
        here: &mut FaultSite<'_>,
        draw: &mut Draw,
    ) {
        let loss = power_loss_faults.loss(draw);
        // A journaling file system preserves the order of directory changes.
        let changes = std::mem::take(&mut self.volatile_names);
        let kept = match loss {
            _ if !power_loss_faults.names => changes.len(),
            Loss::All => 0,
            Loss::Nothing | Loss::Tail | Loss::Some => draw.place(changes.len() + 1),
        };
        if kept < changes.len() {
            here.count(Fault::D13);
        }
        for change in changes.into_iter().take(kept) {
            change.play(&mut self.names);
        }
        self.collect();
        for medium in self.files.values_mut() {
            medium.crash(power_loss_faults, loss, here, draw);
        }
    }
}

impl NameChange {
    pub(super) fn play(self, names: &mut BTreeMap<String, Inode>) {
        match self {
            Self::Add(name, inode) => {
                names.insert(name, inode);
            }
            Self::Rename(from, to) => {
                if let Some(inode) = names.remove(&from) {
                    names.insert(to, inode);
                }
            }
            Self::Remove(name) => {
                names.remove(&name);
            }
        }
    }
}

impl Medium {
    pub(super) fn without_records(&self) -> Self {
        Self {
            bytes: self.bytes.clone(),
            synced_len: self.synced_len,
            volatile: self.volatile.clone(),
            dropped: self.dropped.clone(),
            writes: self.writes,
            ..Self::default()
        }
    }

    fn write(&mut self, offset: usize, bytes: &[u8]) {
        let end = offset + bytes.len();
        for sector in offset / SECTOR..end.div_ceil(SECTOR) {
            let range = sector * SECTOR..((sector + 1) * SECTOR).min(self.bytes.len());
            let before = &self.bytes[range];
            self.dropped.remove(&sector);
            self.writes += 1;
            let order = self.writes;
            self.volatile
                .entry(sector)
                .or_insert_with(|| (order, before.to_vec()));
        }
        self.bytes[offset..end].copy_from_slice(bytes);
    }

    /// Tracks a written record. A write of zeros only erases the records that it overlaps.
    fn note(&mut self, number: u64, offset: usize, bytes: &[u8], before: Rc<[u8]>) {
        let range = offset..offset + bytes.len();
        let apart = |old: &Written| old.range.end <= range.start || range.end <= old.range.start;
        if *before == *bytes && !self.records.iter().all(apart) {
            // Rewriting durable data with the same bytes leaves it durable.
            return;
        }
        self.records.retain(apart);
        self.unsynced.retain(apart);
        if bytes.iter().any(|&byte| byte != 0) {
            self.unsynced.push(Written {
                number,
                range,
                before,
            });
        }
    }

    fn crash(
        &mut self,
        power_loss_faults: PowerLossFaults,
        loss: Loss,
        here: &mut FaultSite<'_>,
        draw: &mut Draw,
    ) {
        self.unsynced.clear();
        let volatile = std::mem::take(&mut self.volatile);
        let dropped = std::mem::take(&mut self.dropped);
        let orders: Vec<_> = volatile.values().map(|(order, _)| *order).collect();
        // `Loss::Tail` loses every write from a random one onward.
        let mut sorted = orders.clone();
        sorted.sort_unstable();
        let lost_from = match loss {
            Loss::Tail if !sorted.is_empty() => sorted[draw.place(sorted.len())],
            Loss::All => 0,
            Loss::Nothing | Loss::Tail | Loss::Some => u64::MAX,
        };
        let torn_at = lost_from;
        for (sector, (order, before)) in volatile {
            let start = sector * SECTOR;
            let lost = order >= lost_from || (loss == Loss::Some && draw.percent(50));
            let lost = lost || dropped.contains(&sector);
            // The sector being written when power failed may mix old and new bytes.
            let torn = power_loss_faults.torn
                && !dropped.contains(&sector)
                && (order == torn_at || (loss == Loss::Some && draw.one_in(4)));
            if torn {
                here.count(Fault::D4);
                let at = draw.place(before.len());
                let old = if draw.percent(75) {
                    at..before.len()
                } else {
                    0..at
                };
                self.bytes[start + old.start..start + old.end].copy_from_slice(&before[old]);
            } else if lost {
                here.count(match loss {
                    _ if dropped.contains(&sector) => Fault::D11,
                    Loss::Some => Fault::D5,
                    _ if power_loss_faults.unsynced => Fault::D3,
                    Loss::Nothing | Loss::All | Loss::Tail => Fault::D4,
                });
                self.bytes[start..start + before.len()].copy_from_slice(&before);
            }
        }
        let keeps_len = loss == Loss::Nothing || (loss == Loss::Some && draw.percent(50));
        if !keeps_len && self.synced_len < self.bytes.len() {
            self.bytes.truncate(self.synced_len);
        }
        self.synced_len = self.bytes.len();
    }
}
