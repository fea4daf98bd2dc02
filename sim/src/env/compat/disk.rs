//! The released `Disk`: one directory of the simulated file system, whose operations take effect
//! for the process at once (`view`), and reach the `device` when their `Job` completes.

use std::cell::RefCell;
use std::path::Path;
use std::rc::Rc;

use quorate_core::wal::{FileError, Files};

use crate::env::disk::Sector;
use crate::env::file_system::file::{Dropped, FileData};
use crate::env::file_system::power_cut::PowerCut;
use crate::env::file_system::to_usize;
use crate::env::file_system::tree::{Inode, Tree};
use crate::faults::kind::Fault;
use crate::faults::schedule::FaultSite;
use crate::rng::Draw;

const ROOT: &str = "/";
const RESERVE_BYTES: usize = 20_000;

#[derive(Clone, Debug, Default)]
pub struct Disk {
    view: Tree,
    device: Tree,
    job: Job,
    last_inode: Inode,
    full: bool,
    /// The space that remains on a full disk, once the reserve has been released.
    free_bytes: Option<usize>,
}

pub type Job = Vec<Operation>;

#[derive(Clone, Debug)]
pub enum Operation {
    Allocate {
        inode: Inode,
        name: String,
        bytes: usize,
    },
    Write {
        inode: Inode,
        offset: usize,
        bytes: Vec<u8>,
    },
    Sync(Inode),
    SyncNames,
    Rename(String, String),
    Remove(String),
}

#[derive(Clone, Debug)]
pub struct SimFiles(Rc<RefCell<Disk>>);

impl Operation {
    /// Does nothing, and returns `None`, if the file has been removed meanwhile.
    fn apply(&self, tree: &mut Tree) -> Option<()> {
        let path = |name: &str| Path::new(ROOT).join(name);
        match self {
            Self::Allocate { inode, name, bytes } => {
                tree.files.entry(*inode).or_default().resize(*bytes);
                tree.change(&path(name), None, Some(*inode)).ok()
            }
            Self::Write {
                inode,
                offset,
                bytes,
            } => {
                (tree.files.contains_key(inode)).then(|| tree.write_record(*inode, *offset, bytes))
            }
            Self::Sync(inode) => tree.files.get_mut(inode).map(FileData::sync),
            Self::SyncNames => {
                tree.sync_directory(ROOT.as_ref()).ok()?;
                tree.forget_unreachable(false);
                Some(())
            }
            Self::Rename(from, to) => {
                let inode = tree.find(&path(from)).ok()?;
                tree.file(inode).forget_records_after(0);
                tree.change(&path(to), Some(&path(from)), Some(inode)).ok()
            }
            Self::Remove(name) => tree.change(&path(name), None, None).ok(),
        }
    }
}

impl Disk {
    pub fn take_job(&mut self) -> Job {
        std::mem::take(&mut self.job)
    }

    pub fn complete(&mut self, job: Job) {
        for operation in job {
            operation.apply(&mut self.device);
        }
    }

    #[must_use]
    pub fn find_unsynced(&self) -> Option<String> {
        self.device.find_unsynced(ROOT.as_ref())
    }

    pub const fn set_full(&mut self, full: bool) {
        self.full = full;
    }

    #[must_use]
    pub const fn is_full(&self) -> bool {
        self.full
    }

    pub const fn fill(&mut self, bytes: usize) {
        (self.full, self.free_bytes) = (true, Some(bytes));
    }

    #[must_use]
    pub fn has_no_space(&self) -> bool {
        self.full && self.free_bytes == Some(0)
    }

    pub fn release_reserve(&mut self) {
        self.free_bytes.get_or_insert(RESERVE_BYTES);
    }

    pub const fn hold_reserve(&mut self) -> bool {
        if !self.full {
            self.free_bytes = None;
        }
        self.free_bytes.is_none()
    }

    /// Crashes the node after a random prefix of each of `jobs`.
    pub fn crash(
        &mut self,
        jobs: Vec<Job>,
        loses_power: bool,
        mut site: FaultSite<'_>,
        draw: &mut Draw,
    ) {
        self.job.clear();
        for mut job in jobs {
            job.truncate(draw.index(job.len() + 1));
            self.complete(job);
        }
        if loses_power {
            let mut cut = PowerCut::at(&mut site, draw);
            self.device.lose_power(&mut cut);
            cut.count_effects(&mut site);
        }
        self.view = self.device.clone();
    }

    #[must_use]
    pub fn after_power_cut(&self, jobs: Vec<Job>, site: FaultSite<'_>, draw: &mut Draw) -> Self {
        let mut copy = self.clone();
        (copy.full, copy.free_bytes) = (false, None);
        copy.crash(jobs, true, site, draw);
        copy
    }

    /// Completes `job` up to its last sync, which fails.
    pub fn fail_sync(&mut self, mut job: Job, draw: &mut Draw) {
        self.job.clear();
        let is_sync = |it: &Operation| matches!(it, Operation::Sync(_) | Operation::SyncNames);
        let unfinished = job.split_off(job.iter().rposition(is_sync).unwrap_or(job.len()));
        self.complete(job);
        if let Some(Operation::Sync(inode)) = unfinished.first()
            && let Some(file) = self.device.files.get_mut(inode)
        {
            file.fail_sync(*draw.pick(&[Dropped::UntilPowerCut, Dropped::UntilNextChange]));
        }
    }

    pub fn evict_dropped_data(&mut self) {
        let files = self.view.files.values_mut();
        (files.chain(self.device.files.values_mut())).for_each(FileData::evict_dropped_data);
    }

    pub fn make_unreadable(&mut self, (inode, sector): Sector) {
        for tree in [&mut self.view, &mut self.device] {
            if let Some(file) = tree.files.get_mut(&inode) {
                file.unreadable.push(sector);
            }
        }
    }

    pub fn corrupt(&mut self, fault: Fault, overwrite_percent: u64, draw: &mut Draw) -> bool {
        let is_hit = (self.device).corrupt_log(ROOT.as_ref(), fault, overwrite_percent, draw);
        if is_hit {
            self.view = self.device.clone();
        }
        is_hit
    }

    pub fn note_overwrite(&mut self) {
        self.device.note_overwrite(ROOT.as_ref());
    }

    pub fn end_of_log(&self, draw: &mut Draw) -> Option<Sector> {
        self.device.end_of_log(ROOT.as_ref(), draw)
    }
}

impl SimFiles {
    #[must_use]
    pub const fn new(disk: Rc<RefCell<Disk>>) -> Self {
        Self(disk)
    }

    fn inode(&self, name: &str) -> Result<Inode, FileError> {
        let found = self.0.borrow().view.find(name.as_ref());
        found.map_err(|_| FileError::NotFound)
    }

    fn issue(&self, operation: Operation) -> Result<(), FileError> {
        let disk = &mut *self.0.borrow_mut();
        operation.apply(&mut disk.view).ok_or(FileError::NotFound)?;
        disk.job.push(operation);
        Ok(())
    }
}

impl Files for SimFiles {
    fn list(&self) -> Result<Vec<String>, FileError> {
        let view = &self.0.borrow().view;
        let files = view.files_in(ROOT.as_ref());
        Ok(files.map(|(name, _)| name.clone()).collect())
    }

    fn len(&self, name: &str) -> Result<u64, FileError> {
        Ok(self.0.borrow().view.files[&self.inode(name)?].bytes.len() as u64)
    }

    fn allocate(&mut self, name: &str, bytes: u64) -> Result<(), FileError> {
        let (mut disk, name, bytes) = (self.0.borrow_mut(), name.to_owned(), to_usize(bytes));
        if disk.full {
            let left = disk.free_bytes.and_then(|left| left.checked_sub(bytes));
            disk.free_bytes = Some(left.ok_or(FileError::Full)?);
        }
        disk.last_inode += 1;
        let inode = disk.last_inode;
        drop(disk);
        self.issue(Operation::Allocate { inode, name, bytes })
    }

    fn read_at(&self, name: &str, offset: u64, buffer: &mut [u8]) -> Result<(), FileError> {
        let file = &self.0.borrow().view.files[&self.inode(name)?];
        let range = to_usize(offset)..to_usize(offset) + buffer.len();
        let part = file.is_readable(&range).then(|| file.bytes.get(range));
        let error = || FileError::Other(format!("{name} cannot be read at {offset}"));
        buffer.copy_from_slice(part.flatten().ok_or_else(error)?);
        Ok(())
    }

    fn write_at(&mut self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), FileError> {
        if offset + bytes.len() as u64 > self.len(name)? {
            return Err(FileError::Other(format!("write beyond the end of {name}")));
        }
        self.issue(Operation::Write {
            inode: self.inode(name)?,
            offset: to_usize(offset),
            bytes: bytes.to_vec(),
        })
    }

    fn sync(&mut self, name: &str) -> Result<(), FileError> {
        self.issue(Operation::Sync(self.inode(name)?))
    }

    fn sync_dir(&mut self) -> Result<(), FileError> {
        self.issue(Operation::SyncNames)
    }

    fn rename(&mut self, from: &str, to: &str) -> Result<(), FileError> {
        self.issue(Operation::Rename(from.to_owned(), to.to_owned()))
    }

    fn remove(&mut self, name: &str) -> Result<(), FileError> {
        let bytes = to_usize(self.len(name)?);
        if let Some(free_bytes) = &mut self.0.borrow_mut().free_bytes {
            *free_bytes += bytes;
        }
        self.issue(Operation::Remove(name.to_owned()))
    }
}
