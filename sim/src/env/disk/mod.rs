//! A sector-level disk. Writes are volatile until a sync that covers them completes.
//!
//! A process sees its own writes at once (`view`). They reach the device (`media`) when their job
//! completes in virtual time. A crash applies a prefix of the job and keeps an arbitrary subset of
//! the unsynced sectors, some of them torn.

mod latency;
mod media;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

use quorate_core::wal::{FileError, Files};

pub use latency::LatencyModel;

use crate::faults::kind::Fault;
use crate::faults::schedule::FaultSite;
use crate::rng::Draw;
use media::{Media, Medium, NameChange, Written};

/// The unit of atomic writes, unless writes are torn (D4).
pub const SECTOR: usize = 512;

/// The reserved space: enough for a few small segments or for most checkpoints.
const RESERVE_BYTES: usize = 20_000;

/// The file in which an idle WAL records its last write.
const SEALS: &str = "wal.seals";

type Inode = u64;

/// A sector of a file, by its number.
pub type Sector = (Inode, usize);

/// The disk of one node.
#[derive(Clone, Debug, Default)]
pub struct Disk {
    /// The files as the process sees them.
    view: View,
    /// The state of the device.
    media: Media,
    /// The operations of the job being built.
    job: Job,
    inodes: Inode,
    /// D10: sectors that cannot be read until they are written.
    unreadable: BTreeSet<(Inode, usize)>,
    /// Whether data dropped by a failed fsync (D11) stays readable for only one more start.
    forgets: bool,
    /// D11: the number of syncs that succeed before one fails.
    syncs_left: Option<usize>,
    /// D11: the length of the job when a sync failed.
    failed_at: Option<usize>,
    /// Whether the disk is full (D12).
    full: bool,
    /// The remainder of the reserved space, once it has been released.
    given_back: Option<usize>,
    /// The start of the last WAL record that overwrote earlier entries.
    seam: Option<(Inode, usize)>,
    /// Whether that record has been corrupted.
    seam_corrupted: bool,
    /// The write number of the WAL's last record, if it was corrupted.
    end_corrupted: Option<u64>,
}

/// The operations of one job of a node's program, in order.
pub type Job = Vec<Operation>;

/// One operation on a disk.
#[derive(Clone, Debug)]
pub enum Operation {
    /// Creates a file of zeros.
    Allocate {
        /// The file.
        inode: Inode,
        /// Its name.
        name: String,
        /// How long it is.
        bytes: usize,
    },
    /// Bytes are written.
    Write {
        /// The file.
        inode: Inode,
        /// The byte offset.
        offset: usize,
        /// The data.
        bytes: Vec<u8>,
    },
    /// A file becomes durable.
    Sync(Inode),
    /// The directory is synced.
    SyncNames,
    /// A file gets another name.
    Rename(String, String),
    /// A file is removed.
    Remove(String),
}

#[derive(Clone, Debug, Default)]
struct View {
    names: BTreeMap<String, Inode>,
    files: BTreeMap<Inode, Vec<u8>>,
}

/// A process's handle to a disk.
#[derive(Clone, Debug)]
pub struct SimFiles(Rc<RefCell<Disk>>);

impl SimFiles {
    /// The files on `disk`.
    #[must_use]
    pub const fn new(disk: Rc<RefCell<Disk>>) -> Self {
        Self(disk)
    }
}

impl Disk {
    /// Takes the operations since the last call as a job, which is then in progress.
    pub fn take_job(&mut self) -> Job {
        std::mem::take(&mut self.job)
    }

    /// Completes `job`: its writes reach the device, and its syncs make them durable.
    pub fn complete(&mut self, job: Job) {
        for operation in job {
            self.media.play(operation);
        }
    }

    /// Describes a directory entry or file that a power cut could still change, if any.
    #[must_use]
    pub fn volatile(&self) -> Option<String> {
        let mut names = self.media.volatile_names.iter();
        let is_back = |change: &&NameChange| matches!(change, NameChange::Remove(_));
        if let Some(name) = names.find(|change| !is_back(change)) {
            return Some(format!("{name:?}"));
        }
        let names = self.media.names_seen();
        let found = names.iter().find(|(name, inode)| {
            let file = self.media.files.get(inode);
            // The length of an unwritten segment need not be durable.
            let is_short = |file: &Medium| !is_segment(name) && file.synced_len < file.bytes.len();
            file.is_some_and(|file| !file.volatile.is_empty() || is_short(file))
        });
        found.map(|(name, _)| name.clone())
    }

    /// Sets whether allocation fails (D12).
    pub const fn set_full(&mut self, full: bool) {
        self.full = full;
    }

    /// Whether allocation fails.
    #[must_use]
    pub const fn is_full(&self) -> bool {
        self.full
    }

    /// Fills the disk (D12), leaving `bytes` free and no reserve.
    pub const fn fill(&mut self, bytes: usize) {
        (self.full, self.given_back) = (true, Some(bytes));
    }

    /// Whether there is no space at all, even for the tables.
    #[must_use]
    pub fn is_stuffed(&self) -> bool {
        self.full && self.given_back == Some(0)
    }

    /// Releases the reserved space, so that work in progress can finish.
    pub fn release_reserve(&mut self) {
        self.given_back.get_or_insert(RESERVE_BYTES);
    }

    /// Whether the reserve is held, or there is space for it.
    pub(crate) const fn can_hold_reserve(&self) -> bool {
        !self.full || self.given_back.is_none()
    }

    /// Reserves space again if possible, and returns whether it is reserved.
    pub const fn hold_reserve(&mut self) -> bool {
        if !self.full {
            self.given_back = None;
        }
        self.given_back.is_none()
    }

    /// Crashes the node in the middle of `jobs`. With `power` loss only durable data is sure to
    /// survive. Without it, the next process sees all completed writes, synced or not.
    pub fn crash(&mut self, jobs: Vec<Job>, power: bool, here: FaultSite<'_>, draw: &mut Draw) {
        self.job.clear();
        self.media.stop(jobs, power, here, draw);
        self.see();
    }

    /// Resets the process's view to the device's contents.
    fn see(&mut self) {
        let bytes = |(&inode, medium): (&Inode, &Medium)| (inode, medium.bytes.clone());
        self.view = View {
            names: self.media.names_seen(),
            files: self.media.files.iter().map(bytes).collect(),
        };
    }

    /// A copy of the disk after a power cut in the middle of `jobs`. Recovery may write to the
    /// copy, but those writes never become durable.
    #[must_use]
    pub fn after_power_cut(&self, jobs: Vec<Job>, here: FaultSite<'_>, draw: &mut Draw) -> Self {
        let mut media = self.media.without_records();
        media.stop(jobs, true, here, draw);
        let bytes = |(inode, medium): (Inode, Medium)| (inode, medium.bytes);
        Self {
            view: View {
                names: media.names_seen(),
                files: media.files.into_iter().map(bytes).collect(),
            },
            inodes: self.inodes,
            unreadable: self.unreadable.clone(),
            ..Self::default()
        }
    }

    /// D11: makes one of the next few syncs return an error.
    pub(crate) fn arm_sync_error(&mut self, draw: &mut Draw) {
        self.syncs_left = Some(*draw.pick(&[0, 0, 0, 1, 1, 2, 3]));
    }

    /// Disarms the error. If it occurred, returns how many operations followed it.
    pub(crate) fn disarm_sync_error(&mut self) -> Option<usize> {
        self.syncs_left = None;
        self.failed_at
            .take()
            .map(|at| self.job.len().saturating_sub(at))
    }

    fn sync(&mut self, operation: Operation) -> Result<(), FileError> {
        self.job.push(operation);
        let fails = self.syncs_left == Some(0);
        self.syncs_left = self.syncs_left.and_then(|left| left.checked_sub(1));
        if fails {
            self.failed_at = Some(self.job.len());
            return Err(FileError::Other("injected sync error".to_owned()));
        }
        Ok(())
    }

    /// D11: completes `job` up to its last sync, which fails. The next process can still read
    /// the data, but another sync alone will not make it durable.
    pub fn fail(&mut self, mut job: Job, draw: &mut Draw) {
        self.job.clear();
        let is_sync = |it: &Operation| matches!(it, Operation::Sync(_) | Operation::SyncNames);
        let rest = job.split_off(job.iter().rposition(is_sync).unwrap_or(job.len()));
        self.complete(job);
        if let Some(Operation::Sync(inode)) = rest.first()
            && let Some(medium) = self.media.files.get_mut(inode)
        {
            medium.dropped.extend(medium.volatile.keys());
            medium.unsynced.clear();
            self.forgets = draw.percent(50);
        }
    }

    /// May evict the data that a failed fsync dropped (D11) from the page cache.
    pub fn forget(&mut self) {
        if std::mem::take(&mut self.forgets) {
            self.media.forget();
            self.see();
        }
    }

    /// Corrupts a durable WAL record of a stopped node (D6 to D10), and returns whether there was
    /// one. An unsealed last record is spared, because its loss would be undetectable. With a
    /// probability of `seams` percent, the target is where the log was last overwritten.
    pub fn damage(&mut self, fault: Fault, seams: u64, draw: &mut Draw) -> bool {
        let mut records = self.log_records();
        let Some(last) = records.pop() else {
            return false;
        };
        if fault == Fault::D10 {
            return self.end_corrupted != Some(last.0) && self.cannot_read(&records, last, draw);
        }
        // Recovery from an unreadable sector needs the last record, since a seal does not show
        // whether more records followed.
        let end = last.0;
        let mut files = records.iter().map(|(_, inode, _)| *inode).chain([last.1]);
        let is_read = !files.any(|file| self.unreadable.iter().any(|(bad, _)| *bad == file));
        drop(files);
        if self.sealed() > Some(end) && is_read {
            records.push(last);
        }
        if records.is_empty() {
            return false;
        }
        let recent = records.len().saturating_sub(6);
        let pick = |draw: &mut Draw| {
            let from = if draw.percent(60) { recent } else { 0 };
            from + draw.place(records.len() - from)
        };
        let at = match self.last_seam(&records) {
            Some(seam) if seams > 0 && draw.percent(seams) => {
                // Hit that record or the one before it, which still holds the old entries.
                let is_before = self.seam_corrupted || draw.percent(50);
                self.seam_corrupted |= !is_before;
                seam.saturating_sub(usize::from(is_before))
            }
            Some(_) | None => pick(draw),
        };
        let run = if fault == Fault::D7 {
            1 + draw.place(3)
        } else {
            1
        };
        let mut struck = records[at..].iter().take(run);
        if struck.any(|&(number, ..)| number == end) {
            self.end_corrupted = Some(end);
        }
        let (_, inode, Written { range, before, .. }) = records[at].clone();
        let (_, from, other) = records[pick(draw)].clone();
        let other = self.media.files[&from].bytes[other.range].to_vec();
        let medium = self.media.files.get_mut(&inode).expect("it has records");
        if fault == Fault::D7 {
            // Zero a run of consecutive records in the file.
            let run = records[at..].iter().take(run);
            for (.., record) in run.filter(|(_, file, _)| *file == inode) {
                medium.bytes[record.range.clone()].fill(0);
            }
        }
        let record = &mut medium.bytes[range];
        let length = other.len().min(record.len());
        if fault == Fault::D6 {
            record[draw.place(record.len())] ^= 1 << draw.below(8);
        } else if fault == Fault::D8 && record[..length] != other[..length] {
            record[..length].copy_from_slice(&other[..length]);
        } else if fault == Fault::D9 {
            record.copy_from_slice(&before);
        } else {
            record.fill(0);
        }
        let bytes = medium.bytes.clone();
        self.view.files.insert(inode, bytes);
        true
    }

    /// The durable records of the log, in the order they were written.
    fn log_records(&self) -> Vec<(u64, Inode, Written)> {
        let names = self.media.names.iter();
        let segments = names.filter(|(name, _)| is_segment(name));
        let inodes: Vec<Inode> = segments.map(|(_, &inode)| inode).collect();
        let mut records: Vec<(u64, Inode, Written)> = inodes
            .iter()
            .filter_map(|inode| Some((inode, self.media.files.get(inode)?)))
            .flat_map(|(&inode, medium)| {
                let records = medium.records.iter();
                records.map(move |record| (record.number, inode, record.clone()))
            })
            .collect();
        records.sort_unstable_by_key(|&(number, ..)| number);
        records
    }

    /// Records that the newest WAL record overwrites earlier entries.
    pub fn seam(&mut self) {
        let records = self.log_records();
        self.seam_corrupted = false;
        self.seam = records
            .last()
            .map(|(_, inode, record)| (*inode, record.range.start));
    }

    /// Which of the `records` of the log last superseded others.
    fn last_seam(&self, records: &[(u64, Inode, Written)]) -> Option<usize> {
        let (file, start) = self.seam?;
        let is_seam = |(_, inode, record): &(u64, Inode, Written)| {
            *inode == file && record.range.start == start
        };
        records.iter().position(is_seam)
    }

    /// The write number of the last durable seal.
    fn sealed(&self) -> Option<u64> {
        let seals = self.media.files.get(self.media.names.get(SEALS)?)?;
        seals.records.iter().map(|seal| seal.number).max()
    }

    /// Makes a sector before the `last` record unreadable (D10). A member cannot start with an
    /// unreadable tail, and later sectors hold only records from a recycled segment's earlier use.
    fn cannot_read(
        &mut self,
        records: &[(u64, Inode, Written)],
        (_, inode, last): (u64, Inode, Written),
        draw: &mut Draw,
    ) -> bool {
        let own = records.iter().filter(|(_, file, _)| *file == inode);
        let before: BTreeSet<usize> = own
            .flat_map(|(.., record)| sectors(&record.range))
            .filter(|&sector| sector < last.range.start / SECTOR)
            .collect();
        let bad = before.iter().nth(draw.place(before.len().max(1)));
        bad.is_some_and(|&sector| self.unreadable.insert((inode, sector)))
    }

    /// A sector of the last durable record of the log, if there is one.
    pub fn end_of_log(&self, draw: &mut Draw) -> Option<Sector> {
        let (_, inode, last) = self.log_records().pop()?;
        let of_it = sectors(&last.range);
        Some((inode, of_it.start + draw.place(of_it.len())))
    }

    /// D10: this sector cannot be read any more.
    pub fn lose(&mut self, sector: Sector) {
        self.unreadable.insert(sector);
    }

    /// D10: the first of these bytes that cannot be read.
    fn unreadable_in(&self, inode: Inode, range: &Range<usize>) -> Option<usize> {
        let bad = sectors(range).find(|&sector| self.unreadable.contains(&(inode, sector)));
        bad.map(|sector| sector * SECTOR)
    }

    fn inode(&self, name: &str) -> Result<Inode, FileError> {
        self.view
            .names
            .get(name)
            .copied()
            .ok_or(FileError::NotFound)
    }

    fn file(&self, name: &str) -> Result<&Vec<u8>, FileError> {
        Ok(&self.view.files[&self.inode(name)?])
    }
}

impl Files for SimFiles {
    fn list(&self) -> Result<Vec<String>, FileError> {
        Ok(self.0.borrow().view.names.keys().cloned().collect())
    }

    fn len(&self, name: &str) -> Result<u64, FileError> {
        Ok(self.0.borrow().file(name)?.len() as u64)
    }

    fn allocate(&mut self, name: &str, bytes: u64) -> Result<(), FileError> {
        let disk = &mut *self.0.borrow_mut();
        let bytes = place(bytes);
        if disk.full {
            let left = disk.given_back.and_then(|left| left.checked_sub(bytes));
            disk.given_back = Some(left.ok_or(FileError::Full)?);
        }
        disk.inodes += 1;
        let inode = disk.inodes;
        if let Some(replaced) = disk.view.names.insert(name.to_owned(), inode) {
            disk.view.files.remove(&replaced);
        }
        disk.view.files.insert(inode, vec![0; bytes]);
        let name = name.to_owned();
        disk.job.push(Operation::Allocate { inode, name, bytes });
        Ok(())
    }

    fn read_at(&self, name: &str, offset: u64, buffer: &mut [u8]) -> Result<(), FileError> {
        let disk = self.0.borrow();
        let offset = place(offset);
        let range = offset..offset + buffer.len();
        if let Some(at) = disk.unreadable_in(disk.inode(name)?, &range) {
            return Err(FileError::Other(format!("{name} cannot be read at {at}")));
        }
        let part = disk.file(name)?.get(range);
        let part = part.ok_or_else(|| FileError::Other(format!("{name} ends before {offset}")))?;
        buffer.copy_from_slice(part);
        Ok(())
    }

    fn write_at(&mut self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), FileError> {
        let disk = &mut *self.0.borrow_mut();
        let inode = disk.inode(name)?;
        let offset = place(offset);
        let file = disk.view.files.get_mut(&inode).expect("named files exist");
        let Some(part) = file.get_mut(offset..offset + bytes.len()) else {
            return Err(FileError::Other(format!(
                "write beyond the allocated size of {name}"
            )));
        };
        part.copy_from_slice(bytes);
        for sector in sectors(&(offset..offset + bytes.len())) {
            disk.unreadable.remove(&(inode, sector));
        }
        let bytes = bytes.to_vec();
        disk.job.push(Operation::Write {
            inode,
            offset,
            bytes,
        });
        Ok(())
    }

    fn sync(&mut self, name: &str) -> Result<(), FileError> {
        let disk = &mut *self.0.borrow_mut();
        let inode = disk.inode(name)?;
        disk.sync(Operation::Sync(inode))
    }

    fn sync_dir(&mut self) -> Result<(), FileError> {
        self.0.borrow_mut().sync(Operation::SyncNames)
    }

    fn rename(&mut self, from: &str, to: &str) -> Result<(), FileError> {
        let disk = &mut *self.0.borrow_mut();
        let inode = disk.view.names.remove(from).ok_or(FileError::NotFound)?;
        if let Some(replaced) = disk.view.names.insert(to.to_owned(), inode) {
            disk.view.files.remove(&replaced);
        }
        disk.job
            .push(Operation::Rename(from.to_owned(), to.to_owned()));
        Ok(())
    }

    fn remove(&mut self, name: &str) -> Result<(), FileError> {
        let disk = &mut *self.0.borrow_mut();
        let inode = disk.view.names.remove(name).ok_or(FileError::NotFound)?;
        let gone = disk.view.files.remove(&inode);
        if let Some(room) = &mut disk.given_back {
            *room += gone.map_or(0, |file| file.len());
        }
        disk.job.push(Operation::Remove(name.to_owned()));
        Ok(())
    }
}

/// Whether the file of this name is a segment of the log.
pub fn is_segment(name: &str) -> bool {
    let number = name.strip_prefix("wal.");
    number.is_some_and(|number| number.bytes().all(|byte| byte.is_ascii_digit()))
}

/// The sectors that hold these bytes.
const fn sectors(range: &Range<usize>) -> Range<usize> {
    range.start / SECTOR..range.end.div_ceil(SECTOR)
}

fn place(number: u64) -> usize {
    usize::try_from(number).expect("simulated files are small")
}
