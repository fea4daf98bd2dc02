//! The simulated files and directories, each with what the process sees and what is durable.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::Path;

use super::corruption::Targets;
use super::file::FileData;
use super::power_cut::PowerCut;
use super::rows::TableFiles;

pub(in crate::env) type Inode = u64;

const ROOT: Inode = 0;

/// A power cut keeps or loses this as a whole. Each name gets a new inode, or is removed.
type NameChange = Vec<(String, Option<Inode>)>;

#[derive(Clone, Debug, Default)]
struct DirectoryData {
    names: BTreeMap<String, Inode>,
    durable: BTreeMap<String, Inode>,
    unsynced: Vec<NameChange>,
}

#[derive(Clone, Debug)]
pub(in crate::env) struct Tree {
    pub(in crate::env) files: BTreeMap<Inode, FileData>,
    directories: BTreeMap<Inode, DirectoryData>,
    last_inode: Inode,
    pub(super) targets: Targets,
}

impl Default for Tree {
    fn default() -> Self {
        Self {
            files: BTreeMap::new(),
            directories: [(ROOT, DirectoryData::default())].into(),
            last_inode: ROOT,
            targets: Targets::default(),
        }
    }
}

impl Tree {
    pub(in crate::env) fn find(&self, path: &Path) -> io::Result<Inode> {
        let mut names = text(path).split('/').filter(|name| !name.is_empty());
        names.try_fold(ROOT, |parent, name| {
            let inode = self
                .directories
                .get(&parent)
                .and_then(|it| it.names.get(name));
            inode.copied().ok_or(ErrorKind::NotFound.into())
        })
    }

    pub(in crate::env) fn file(&mut self, inode: Inode) -> &mut FileData {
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
    pub(in crate::env) fn change(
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

    pub(in crate::env) fn sync_directory(&mut self, path: &Path) -> io::Result<()> {
        let inode = self.find(path)?;
        let directory = self.directories.get_mut(&inode);
        let directory = directory.ok_or(ErrorKind::NotADirectory)?;
        for change in directory.unsynced.drain(..) {
            apply(&mut directory.durable, &change);
        }
        Ok(())
    }

    pub(in crate::env) fn lose_power(&mut self, cut: &mut PowerCut<'_>) {
        for directory in self.directories.values_mut() {
            if !directory.unsynced.is_empty() {
                for change in directory.unsynced.drain(..).filter(|_| cut.keeps_name()) {
                    apply(&mut directory.durable, &change);
                }
                directory.names.clone_from(&directory.durable);
            }
        }
        self.files.values_mut().for_each(|file| cut.hit(file));
    }

    pub(in crate::env) fn files_in(
        &self,
        path: &Path,
    ) -> impl Iterator<Item = (&String, &FileData)> {
        let directory = self
            .find(path)
            .ok()
            .and_then(|it| self.directories.get(&it));
        let names = directory.into_iter().flat_map(|it| &it.names);
        names.filter_map(|(name, inode)| Some((name, self.files.get(inode)?)))
    }

    /// A file in a directory whose name or contents a power cut could still take away.
    pub(in crate::env) fn find_unsynced(&self, path: &Path) -> Option<String> {
        let directory = self.directories.get(&self.find(path).ok()?)?;
        let is_unsynced = |&(name, file): &(&String, &FileData)| {
            !file.dirty.is_empty() || directory.durable.get(name) != directory.names.get(name)
        };
        // Recovery removes temporary files.
        let mut files = self.files_in(path).filter(|it| !it.0.ends_with(".new"));
        files.find(is_unsynced).map(|(name, _)| name.clone())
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

    /// Drops what has no name now, and could have none after a power cut.
    pub(in crate::env) fn forget_unreachable(&mut self, keeps_open_files: bool) {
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
