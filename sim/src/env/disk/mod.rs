//! A sector-level disk. Writes are volatile until a sync that covers them completes.
//!
//! A process sees its own writes at once (`view`). They reach the device (`device`) when their job
//! completes in virtual time. A crash applies a prefix of the job and keeps an arbitrary subset of
//! the unsynced sectors, some of them torn.
//!
//! A *job* is a list of operations that a node issues together. The *reserve* is space that a
//! member holds back, and releases to finish its work on a full disk. The codes are IDs of faults:
//! D10 is an unreadable sector, D11 a failed fsync, D12 a full disk, and D16 a member that runs the
//! production storage code on another model, `SimFileSystem`.

mod corruption;
mod device;
mod latency;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

use quorate_core::wal::{FileError, Files};

pub use latency::LatencyModel;

use crate::env::file_system::Fullness;
use crate::faults::schedule::FaultSite;
use crate::rng::Draw;
use device::{Device, NameChange, StoredFile};

/// The unit of atomic writes, unless writes are torn (D4).
pub const SECTOR: usize = 512;

/// The space that a member reserves, and releases when its disk is full: enough for a few small
/// segments or for most checkpoints.
const RESERVE_BYTES: usize = 20_000;

type Inode = u64;

/// A sector of a file, by its number.
pub type Sector = (Inode, usize);

/// The disk of one node.
#[derive(Clone, Debug, Default)]
pub struct Disk {
    /// The files as the process sees them.
    view: View,
    /// The state of the device.
    device: Device,
    /// The operations of the job being built.
    job: Job,
    last_inode: Inode,
    /// D10: sectors that cannot be read until they are written.
    unreadable: BTreeSet<(Inode, usize)>,
    /// Whether data dropped by a failed fsync (D11) stays readable for only one more start.
    evicts_dropped_data: bool,
    /// D11: the number of syncs that succeed before one fails.
    syncs_left: Option<usize>,
    /// D11: the length of the job when a sync failed.
    failed_at: Option<usize>,
    /// Whether the disk is full (D12).
    full: bool,
    /// The space that remains on a full disk, once the reserve has been released.
    free_bytes: Option<usize>,
    /// The start of the last WAL record that overwrote earlier entries.
    last_overwrite: Option<(Inode, usize)>,
    /// Whether that record has been corrupted.
    is_overwrite_corrupted: bool,
    /// The write number of the WAL's last record, if it was corrupted.
    corrupted_last_write: Option<u64>,
}

/// The disk operations of one job of a node, such as a WAL write or a checkpoint, in order.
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
        /// Its length.
        bytes: usize,
    },
    /// Writes bytes to a file.
    Write {
        /// The file.
        inode: Inode,
        /// The byte offset.
        offset: usize,
        /// The data.
        bytes: Vec<u8>,
    },
    /// Syncs a file.
    Sync(Inode),
    /// Syncs the directory.
    SyncNames,
    /// Renames a file.
    Rename(String, String),
    /// Removes a file.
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
            self.device.apply(operation);
        }
    }

    /// Completes the operations since the last job, without any time passing.
    pub(crate) fn complete_now(&mut self) {
        let job = self.take_job();
        self.complete(job);
    }

    /// Describes a directory entry or file that a power cut could still change, if any.
    #[must_use]
    pub fn find_unsynced(&self) -> Option<String> {
        let mut names = self.device.volatile_names.iter();
        let is_removal = |change: &&NameChange| matches!(change, NameChange::Remove(_));
        if let Some(name) = names.find(|change| !is_removal(change)) {
            return Some(format!("{name:?}"));
        }
        let names = self.device.visible_names();
        let found = names.iter().find(|(name, inode)| {
            let file = self.device.files.get(inode);
            // The length of an unwritten segment need not be durable.
            let is_short =
                |file: &StoredFile| !is_segment(name) && file.synced_len < file.bytes.len();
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
        (self.full, self.free_bytes) = (true, Some(bytes));
    }

    /// Whether there is no space at all, even for a checkpoint of the store.
    #[must_use]
    pub fn has_no_space(&self) -> bool {
        self.full && self.free_bytes == Some(0)
    }

    /// Translates the full-disk state for a member that runs on `SimFileSystem` (D16). Like
    /// `hold_reserve`, it takes the reserve back if the disk is no longer full.
    pub(crate) fn fullness(&mut self) -> Fullness {
        match (self.hold_reserve(), self.free_bytes) {
            (false, Some(bytes)) => Fullness::AllBut(bytes as u64),
            _ if self.full => Fullness::Full,
            _ => Fullness::None,
        }
    }

    /// Releases the reserved space, so that work in progress can finish.
    pub fn release_reserve(&mut self) {
        self.free_bytes.get_or_insert(RESERVE_BYTES);
    }

    /// Reserves space again if possible, and returns whether it is reserved.
    pub const fn hold_reserve(&mut self) -> bool {
        if !self.full {
            self.free_bytes = None;
        }
        self.free_bytes.is_none()
    }

    /// Crashes the node in the middle of `jobs`. With a power loss, only durable data is sure to
    /// survive. Without it, the next process sees all completed writes, synced or not.
    pub fn crash(
        &mut self,
        jobs: Vec<Job>,
        loses_power: bool,
        site: FaultSite<'_>,
        draw: &mut Draw,
    ) {
        self.job.clear();
        self.device.interrupt(jobs, loses_power, site, draw);
        self.reset_view();
    }

    /// Resets the process's view to the device's contents.
    fn reset_view(&mut self) {
        let bytes = |(&inode, file): (&Inode, &StoredFile)| (inode, file.bytes.clone());
        self.view = View {
            names: self.device.visible_names(),
            files: self.device.files.iter().map(bytes).collect(),
        };
    }

    /// A copy of the disk after a power cut in the middle of `jobs`. Recovery may write to the
    /// copy, but those writes never become durable.
    #[must_use]
    pub fn after_power_cut(&self, jobs: Vec<Job>, site: FaultSite<'_>, draw: &mut Draw) -> Self {
        let mut device = self.device.without_records();
        device.interrupt(jobs, true, site, draw);
        let bytes = |(inode, file): (Inode, StoredFile)| (inode, file.bytes);
        Self {
            view: View {
                names: device.visible_names(),
                files: device.files.into_iter().map(bytes).collect(),
            },
            last_inode: self.last_inode,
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
    pub fn fail_sync(&mut self, mut job: Job, draw: &mut Draw) {
        self.job.clear();
        let is_sync = |it: &Operation| matches!(it, Operation::Sync(_) | Operation::SyncNames);
        let unfinished = job.split_off(job.iter().rposition(is_sync).unwrap_or(job.len()));
        self.complete(job);
        if let Some(Operation::Sync(inode)) = unfinished.first()
            && let Some(file) = self.device.files.get_mut(inode)
        {
            file.dropped.extend(file.volatile.keys());
            file.unsynced.clear();
            self.evicts_dropped_data = draw.percent(50);
        }
    }

    /// If the last failed fsync (D11) was chosen to have this effect, evicts the data that it
    /// dropped from the page cache, so that reads return the old contents again.
    pub fn evict_dropped_data(&mut self) {
        if std::mem::take(&mut self.evicts_dropped_data) {
            self.device.evict_dropped_sectors();
            self.reset_view();
        }
    }

    /// Makes a sector unreadable (D10).
    pub fn make_unreadable(&mut self, sector: Sector) {
        self.unreadable.insert(sector);
    }

    /// The offset of the first unreadable sector in `range`, if any (D10).
    fn unreadable_in(&self, inode: Inode, range: &Range<usize>) -> Option<usize> {
        sectors(range)
            .find(|&sector| self.unreadable.contains(&(inode, sector)))
            .map(|sector| sector * SECTOR)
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
        let bytes = to_usize(bytes);
        if disk.full {
            let left = disk.free_bytes.and_then(|left| left.checked_sub(bytes));
            disk.free_bytes = Some(left.ok_or(FileError::Full)?);
        }
        disk.last_inode += 1;
        let inode = disk.last_inode;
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
        let offset = to_usize(offset);
        let range = offset..offset + buffer.len();
        if let Some(at) = disk.unreadable_in(disk.inode(name)?, &range) {
            return Err(FileError::Other(format!("{name} cannot be read at {at}")));
        }
        let part = disk
            .file(name)?
            .get(range)
            .ok_or_else(|| FileError::Other(format!("{name} ends before {offset}")))?;
        buffer.copy_from_slice(part);
        Ok(())
    }

    fn write_at(&mut self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), FileError> {
        let disk = &mut *self.0.borrow_mut();
        let inode = disk.inode(name)?;
        let offset = to_usize(offset);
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
        let removed = disk.view.files.remove(&inode);
        if let Some(free_bytes) = &mut disk.free_bytes {
            *free_bytes += removed.map_or(0, |file| file.len());
        }
        disk.job.push(Operation::Remove(name.to_owned()));
        Ok(())
    }
}

/// Whether `name` is the file name of a WAL segment.
pub fn is_segment(name: &str) -> bool {
    let number = name.strip_prefix("wal.");
    number.is_some_and(|number| number.bytes().all(|byte| byte.is_ascii_digit()))
}

/// The sectors that hold these bytes.
const fn sectors(range: &Range<usize>) -> Range<usize> {
    range.start / SECTOR..range.end.div_ceil(SECTOR)
}

fn to_usize(number: u64) -> usize {
    usize::try_from(number).expect("simulated files are small")
}
