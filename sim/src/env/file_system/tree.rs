//! The files and directories of the simulated file system, each with what the process sees and what
//! is durable.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;

use super::rows::TableFiles;
use crate::env::disk::SECTOR;
use crate::rng::Draw;

pub(super) type Inode = u64;

const ROOT: Inode = 0;

/// A change to a directory, which a power cut keeps or loses as a whole. Each name gets a new
/// inode, or is removed by `None`.
type NameChange = Vec<(String, Option<Inode>)>;

#[derive(Clone, Debug, Default)]
pub(super) struct FileData {
    /// The contents that a process reads.
    pub(super) bytes: Arc<Vec<u8>>,
    /// The contents as of the last sync.
    pub(super) durable: Arc<Vec<u8>>,
    /// The disk space that it takes.
    pub(super) allocated: u64,
    pub(super) modified_nanos: u64,
    /// Its names and open handles. At zero, its space is free.
    pub(super) references: u32,
    /// The rows, if this is the file of a simulated fjall store (see `rows.rs`).
    pub(super) tables: Option<TableFiles>,
}

#[derive(Clone, Debug, Default)]
struct DirectoryData {
    names: BTreeMap<String, Inode>,
    durable: BTreeMap<String, Inode>,
    unsynced: Vec<NameChange>,
}

/// The contents of a volume. Paths are relative to its root.
#[derive(Clone, Debug)]
pub(super) struct Tree {
    pub(super) files: BTreeMap<Inode, FileData>,
    directories: BTreeMap<Inode, DirectoryData>,
    last_inode: Inode,
}

impl Tree {
    pub(super) fn new() -> Self {
        Self {
            files: BTreeMap::new(),
            directories: [(ROOT, DirectoryData::default())].into(),
            last_inode: ROOT,
        }
    }

    pub(super) fn find(&self, path: &Path) -> io::Result<Inode> {
        let mut names = text(path).split('/').filter(|name| !name.is_empty());
        names.try_fold(ROOT, |parent, name| {
            let inode = self
                .directories
                .get(&parent)
                .and_then(|it| it.names.get(name));
            inode.copied().ok_or(ErrorKind::NotFound.into())
        })
    }

    pub(super) fn file(&mut self, inode: Inode) -> &mut FileData {
        self.files.get_mut(&inode).expect("a file in use exists")
    }

    /// The names in a directory, each with whether it is a file.
    pub(super) fn list(&self, path: &Path) -> io::Result<Vec<(String, bool)>> {
        let directory = self.directories.get(&self.find(path)?);
        let names = directory.ok_or(ErrorKind::NotADirectory)?.names.iter();
        Ok(names
            .map(|(name, inode)| (name.clone(), self.files.contains_key(inode)))
            .collect())
    }

    /// Creates an empty file or directory at a path that has none.
    pub(super) fn create(&mut self, path: &Path, is_file: bool) -> io::Result<Inode> {
        let inode = self.last_inode + 1;
        self.change(path, None, Some(inode))?;
        self.last_inode = inode;
        if is_file {
            self.files.entry(inode).or_default().references = 1;
        } else {
            self.directories.insert(inode, DirectoryData::default());
        }
        Ok(inode)
    }

    /// Makes `path` name `inode`, or nothing. The name `from` in the same directory is removed in
    /// the same change. The caller counts the references.
    pub(super) fn change(
        &mut self,
        path: &Path,
        from: Option<&Path>,
        inode: Option<Inode>,
    ) -> io::Result<()> {
        let name = |path: &Path| text(path).rsplit('/').next().unwrap_or_default().to_owned();
        let parent = self.find(path.parent().unwrap_or(path))?;
        let directory = self.directories.get_mut(&parent);
        let directory = directory.ok_or(ErrorKind::NotADirectory)?;
        let mut change = vec![(name(path), inode)];
        change.extend(from.map(|from| (name(from), None)));
        apply(&mut directory.names, &change);
        directory.unsynced.push(change);
        Ok(())
    }

    pub(super) fn sync_directory(&mut self, path: &Path) -> io::Result<()> {
        let inode = self.find(path)?;
        let directory = self.directories.get_mut(&inode);
        let directory = directory.ok_or(ErrorKind::NotADirectory)?;
        for change in directory.unsynced.drain(..) {
            apply(&mut directory.durable, &change);
        }
        Ok(())
    }

    /// Keeps any subset of the unsynced changes to each directory, and of the unsynced sectors of
    /// each file, some of them torn.
    pub(super) fn lose_power(&mut self, draw: &mut Draw) {
        // The probability that an unsynced directory change survives this power cut.
        let percent = *draw.pick(&[0, 0, 50, 50, 80]);
        for directory in self.directories.values_mut() {
            for change in directory.unsynced.drain(..) {
                if draw.percent(percent) {
                    apply(&mut directory.durable, &change);
                }
            }
            directory.names.clone_from(&directory.durable);
        }
        // The same for an unsynced sector.
        let percent = *draw.pick(&[0, 50, 90]);
        for file in self.files.values_mut() {
            if !Arc::ptr_eq(&file.bytes, &file.durable) {
                file.durable = Arc::new(contents_after_power_cut(
                    &file.durable,
                    &file.bytes,
                    percent,
                    draw,
                ));
                file.bytes = Arc::clone(&file.durable);
                file.allocated = file.allocated.min(file.bytes.len() as u64);
            }
        }
    }

    /// Closes all files, and forgets the unreachable ones. Returns the space that is in use.
    pub(super) fn close_all(&mut self) -> u64 {
        self.forget_unreachable(false);
        for file in self.files.values_mut() {
            file.references = 0;
            file.tables.iter_mut().for_each(TableFiles::close);
        }
        let mut open = vec![ROOT];
        while let Some(inode) = open.pop() {
            match self.directories.get(&inode) {
                Some(directory) => open.extend(directory.names.values()),
                None => self.file(inode).references += 1,
            }
        }
        let named = self.files.values().filter(|file| file.references > 0);
        named.map(|file| file.allocated).sum()
    }

    /// Drops the files and directories that have no name now, and could have none after a power
    /// cut.
    pub(super) fn forget_unreachable(&mut self, keeps_open_files: bool) {
        let (mut open, mut reached) = (vec![ROOT], BTreeSet::new());
        while let Some(inode) = open.pop() {
            if reached.insert(inode)
                && let Some(directory) = self.directories.get(&inode)
            {
                open.extend(directory.names.values().chain(directory.durable.values()));
                open.extend(directory.unsynced.iter().flatten().filter_map(|it| it.1));
            }
        }
        let is_open = |file: &FileData| keeps_open_files && file.references > 0;
        self.files
            .retain(|inode, file| reached.contains(inode) || is_open(file));
        self.directories.retain(|inode, _| reached.contains(inode));
    }
}

pub(super) fn text(path: &Path) -> &str {
    path.to_str().expect("simulated names are UTF-8")
}

fn apply(names: &mut BTreeMap<String, Inode>, change: &NameChange) {
    for (name, inode) in change {
        match inode {
            Some(inode) => names.insert(name.clone(), *inode),
            None => names.remove(name),
        };
    }
}

/// The contents after a power cut of a file that was `old` on the device and `new` in the cache.
/// Each changed sector is written with a probability of `percent`, and one in four of those is
/// torn.
fn contents_after_power_cut(old: &[u8], new: &[u8], percent: u64, draw: &mut Draw) -> Vec<u8> {
    // The file may end up with its old length, its new one, or any in between.
    let between = draw.between(
        old.len().min(new.len()) as u64,
        old.len().max(new.len()) as u64,
    );
    let between = usize::try_from(between).expect("simulated files are small");
    let mut bytes = old.to_vec();
    bytes.resize(*draw.pick(&[old.len(), new.len(), between]), 0);
    for (stored, written) in bytes.chunks_mut(SECTOR).zip(new.chunks(SECTOR)) {
        let mut length = stored.len().min(written.len());
        if stored[..length] != written[..length] && draw.percent(percent) {
            if draw.one_in(4) {
                length = draw.index(length);
            }
            stored[..length].copy_from_slice(&written[..length]);
        }
    }
    bytes
}
