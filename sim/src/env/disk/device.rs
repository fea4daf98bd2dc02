//! The storage device: which sectors and file names are durable, and which survive a crash.
//!
//! A job is a list of disk operations that a node issues together. A *record* is one write,
//! remembered so that corruption faults can target it. A `FaultSite` decides which faults apply, a
//! `Draw` is a seeded random stream, and codes such as D11 are IDs of faults.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

use super::{Inode, Job, Operation, SECTOR, is_segment};
use crate::faults::kind::Fault;
use crate::faults::schedule::FaultSite;
use crate::rng::Draw;

/// The files and the directory on the device.
#[derive(Clone, Debug, Default)]
pub(super) struct Device {
    /// The durable directory entries, which survive any crash.
    pub(super) names: BTreeMap<String, Inode>,
    /// Unsynced directory changes, in order.
    pub(super) volatile_names: Vec<NameChange>,
    pub(super) files: BTreeMap<Inode, StoredFile>,
    /// The number of writes so far, to all files.
    pub(super) writes: u64,
}

/// A change to the directory.
#[derive(Clone, Debug)]
pub(super) enum NameChange {
    Add(String, Inode),
    Rename(String, String),
    Remove(String),
}

/// A file on the device.
#[derive(Clone, Debug, Default)]
pub(super) struct StoredFile {
    pub(super) bytes: Vec<u8>,
    /// The synced length. A file's length, like its data, is volatile until a sync.
    pub(super) synced_len: usize,
    /// Unsynced sectors, each with its write order and previous content.
    pub(super) volatile: BTreeMap<usize, (u64, Vec<u8>)>,
    /// Unsynced sectors that a failed fsync dropped (D11). Later syncs skip them unless rewritten.
    pub(super) dropped: BTreeSet<usize>,
    /// The number of sector writes so far, which gives the order in `volatile`.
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
    Subset,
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
    fn new(site: &mut FaultSite<'_>, draw: &mut Draw) -> Self {
        Self {
            unsynced: site.try_arm(Fault::UNSYNCED_LOSS, draw),
            torn: site.try_arm(Fault::TORN_WRITE, draw),
            unordered: site.try_arm(Fault::REORDERED_WRITES, draw),
            names: site.try_arm(Fault::LOST_RENAME, draw),
        }
    }

    /// Picks one of the kinds of loss that these faults allow. Repeated rows are more likely.
    fn loss(self, draw: &mut Draw) -> Loss {
        let choices = [
            (true, Loss::Nothing),
            (self.unsynced, Loss::All),
            (self.unsynced, Loss::Tail),
            // Everything written after a torn sector is lost.
            (self.torn, Loss::Tail),
            (self.unordered, Loss::Subset),
            (self.unordered, Loss::Subset),
            (self.unordered, Loss::Subset),
        ];
        let possible: Vec<Loss> = choices
            .into_iter()
            .filter(|(is_possible, _)| *is_possible)
            .map(|(_, loss)| loss)
            .collect();
        *draw.pick(&possible)
    }
}

impl Device {
    /// A copy without the record lists, which only corruption faults need.
    pub(super) fn without_records(&self) -> Self {
        let files = self
            .files
            .iter()
            .map(|(&inode, file)| (inode, file.without_records()));
        Self {
            names: self.names.clone(),
            volatile_names: self.volatile_names.clone(),
            files: files.collect(),
            writes: self.writes,
        }
    }

    /// Crashes the process in the middle of `jobs`, with or without a power loss.
    pub(super) fn interrupt(
        &mut self,
        jobs: Vec<Job>,
        loses_power: bool,
        mut site: FaultSite<'_>,
        draw: &mut Draw,
    ) {
        for mut job in jobs {
            // A random prefix of the job's operations took effect.
            let done = draw.index(job.len() + 1);
            job.truncate(done);
            job.into_iter().for_each(|operation| self.apply(operation));
        }
        if !loses_power {
            // The page cache survives, so the next process sees unsynced writes too.
            return;
        }
        let faults = PowerLossFaults::new(&mut site, draw);
        self.crash(faults, &mut site, draw);
    }

    pub(super) fn apply(&mut self, operation: Operation) {
        match operation {
            Operation::Allocate { inode, name, bytes } => {
                let file = StoredFile {
                    bytes: vec![0; bytes],
                    ..StoredFile::default()
                };
                self.files.insert(inode, file);
                self.volatile_names.push(NameChange::Add(name, inode));
            }
            Operation::Write {
                inode,
                offset,
                bytes,
            } => {
                // The file may have been removed meanwhile.
                if let Some(file) = self.files.get_mut(&inode) {
                    self.writes += 1;
                    let before = Rc::from(&file.bytes[offset..offset + bytes.len()]);
                    file.write(offset, &bytes);
                    file.track_record(self.writes, offset, &bytes, before);
                }
            }
            Operation::Sync(inode) => {
                if let Some(file) = self.files.get_mut(&inode) {
                    let dropped = &file.dropped;
                    file.volatile.retain(|sector, _| dropped.contains(sector));
                    file.records.append(&mut file.unsynced);
                    file.synced_len = file.bytes.len();
                }
            }
            Operation::SyncNames => {
                for change in std::mem::take(&mut self.volatile_names) {
                    change.apply(&mut self.names);
                }
                self.drop_unreferenced_files();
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
    pub(super) fn evict_dropped_sectors(&mut self) {
        for file in self.files.values_mut() {
            for sector in std::mem::take(&mut file.dropped) {
                if let Some((_, before)) = file.volatile.remove(&sector) {
                    let start = sector * SECTOR;
                    file.bytes[start..start + before.len()].copy_from_slice(&before);
                }
            }
        }
    }

    /// Forgets the records of a recycled segment, which are no longer part of the log.
    fn forget_records(&mut self, name: &str) {
        let inode = self.visible_names().get(name).copied();
        if let Some(file) = inode.and_then(|inode| self.files.get_mut(&inode)) {
            file.records.clear();
            file.unsynced.clear();
        }
    }

    /// The directory as a process sees it, including unsynced changes.
    pub(super) fn visible_names(&self) -> BTreeMap<String, Inode> {
        let mut names = self.names.clone();
        for change in &self.volatile_names {
            change.clone().apply(&mut names);
        }
        names
    }

    /// Drops files that no durable or pending directory entry refers to.
    fn drop_unreferenced_files(&mut self) {
        let referenced: Vec<_> = self.names.values().copied().collect();
        if self.volatile_names.is_empty() && referenced.len() < self.files.len() {
            self.files.retain(|inode, _| referenced.contains(inode));
        }
    }

    fn crash(&mut self, faults: PowerLossFaults, site: &mut FaultSite<'_>, draw: &mut Draw) {
        let loss = faults.loss(draw);
        // A journaling file system preserves the order of directory changes.
        let changes = std::mem::take(&mut self.volatile_names);
        let kept = match loss {
            _ if !faults.names => changes.len(),
            Loss::All => 0,
            Loss::Nothing | Loss::Tail | Loss::Subset => draw.index(changes.len() + 1),
        };
        if kept < changes.len() {
            site.count(Fault::LOST_RENAME);
        }
        for change in changes.into_iter().take(kept) {
            change.apply(&mut self.names);
        }
        self.drop_unreferenced_files();
        for file in self.files.values_mut() {
            file.crash(faults, loss, site, draw);
        }
    }
}

impl NameChange {
    pub(super) fn apply(self, names: &mut BTreeMap<String, Inode>) {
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

impl StoredFile {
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
    fn track_record(&mut self, number: u64, offset: usize, bytes: &[u8], before: Rc<[u8]>) {
        let range = offset..offset + bytes.len();
        let is_disjoint =
            |old: &Written| old.range.end <= range.start || range.end <= old.range.start;
        if *before == *bytes && !self.records.iter().all(is_disjoint) {
            // Rewriting durable data with the same bytes leaves it durable.
            return;
        }
        self.records.retain(is_disjoint);
        self.unsynced.retain(is_disjoint);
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
        faults: PowerLossFaults,
        loss: Loss,
        site: &mut FaultSite<'_>,
        draw: &mut Draw,
    ) {
        self.unsynced.clear();
        let volatile = std::mem::take(&mut self.volatile);
        let dropped = std::mem::take(&mut self.dropped);
        // `Loss::Tail` loses every write from a random one onward.
        let mut sorted = Vec::from_iter(volatile.values().map(|(order, _)| *order));
        sorted.sort_unstable();
        // The write order from which on sectors are lost, or `u64::MAX` for none.
        let lost_from = match loss {
            Loss::Tail if !sorted.is_empty() => sorted[draw.index(sorted.len())],
            Loss::All => 0,
            Loss::Nothing | Loss::Tail | Loss::Subset => u64::MAX,
        };
        for (sector, (order, before)) in volatile {
            let start = sector * SECTOR;
            let lost = order >= lost_from || (loss == Loss::Subset && draw.percent(50));
            let lost = lost || dropped.contains(&sector);
            // The sector being written when power failed may mix old and new bytes.
            let torn = faults.torn
                && !dropped.contains(&sector)
                && (order == lost_from || (loss == Loss::Subset && draw.one_in(4)));
            if torn {
                site.count(Fault::TORN_WRITE);
                let at = draw.index(before.len());
                let old = if draw.percent(75) {
                    at..before.len()
                } else {
                    0..at
                };
                self.bytes[start + old.start..start + old.end].copy_from_slice(&before[old]);
            } else if lost {
                // Attribute the loss to the fault that allowed it.
                site.count(match loss {
                    _ if dropped.contains(&sector) => Fault::SYNC_ERROR,
                    Loss::Subset => Fault::REORDERED_WRITES,
                    _ if faults.unsynced => Fault::UNSYNCED_LOSS,
                    Loss::Nothing | Loss::All | Loss::Tail => Fault::TORN_WRITE,
                });
                self.bytes[start..start + before.len()].copy_from_slice(&before);
            }
        }
        // An unsynced change of the file's length can be lost too.
        let keeps_len = loss == Loss::Nothing || (loss == Loss::Subset && draw.percent(50));
        if !keeps_len && self.synced_len < self.bytes.len() {
            self.bytes.truncate(self.synced_len);
        }
        self.synced_len = self.bytes.len();
    }
}
