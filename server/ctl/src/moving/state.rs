//! The state directory of `move run`: its lock, and the file that a restart obeys.

use std::cell::RefCell;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::plan::Phase;
use crate::atomic_file::{AtomicFile, in_file};
use crate::error::Result;
use crate::output;

const FILE: &str = "state.json";

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct State {
    pub(super) phase: Phase,
    /// A random number, which quorate stores too, so that only one directory directs it.
    pub(super) owner: u64,
    /// The last epoch that this directory has requested. A later one in quorate outdates it.
    pub(super) epoch: u64,
    pub(super) etcd_cluster: u64,
    /// The revision at which quorate was restored.
    pub(super) restored: i64,
    /// Both stores are known to have the same events through this revision.
    pub(super) confirmed: i64,
    /// Why the copy is no longer exact.
    pub(super) broken: Option<String>,
}

/// A state directory that no other process uses.
pub(super) struct Directory {
    pub(super) path: PathBuf,
    _lock: File,
}

pub(super) struct StateFile {
    pub(super) directory: Directory,
    saved: RefCell<State>,
}

impl Directory {
    pub(super) fn lock(path: &Path) -> Result<Self> {
        let created = DirBuilder::new().recursive(true).mode(0o700).create(path);
        let lock = created.and_then(|()| File::open(path));
        let lock = lock.map_err(in_file(path))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(in_file(path)("another `move run` uses this directory"));
            }
            Err(TryLockError::Error(error)) => return Err(in_file(path)(error)),
        }
        // A parent that cannot be read was not changed by this process.
        if let Ok(parent) = File::open(path.join("..")) {
            parent.sync_all().map_err(in_file(path))?;
        }
        Ok(Self {
            path: path.to_owned(),
            _lock: lock,
        })
    }

    pub(super) fn read(&self) -> Result<Option<State>> {
        let path = self.path.join(FILE);
        let text = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            text => text.map_err(in_file(&path))?,
        };
        serde_json::from_slice(&text).map(Some).map_err(|error| {
            in_file(&path)(format!(
                "{error}; move the file away, and pass --take-over. After a one-way switch of \
                 0.6.0, stop etcd, and run `quoratectl move finish --to URLS --force` instead"
            ))
        })
    }

    pub(super) fn write(&self, state: &State) -> Result<()> {
        let mut file = AtomicFile::create(&self.path.join(FILE))?;
        let written = writeln!(file.temporary, "{}", output::to_json(state));
        written.map_err(in_file(&self.path))?;
        file.commit()
    }
}

impl StateFile {
    pub(super) const fn new(directory: Directory, saved: State) -> Self {
        Self {
            directory,
            saved: RefCell::new(saved),
        }
    }

    pub(super) fn get(&self) -> State {
        self.saved.borrow().clone()
    }

    /// Saves a change durably.
    pub(super) fn update(&self, change: impl FnOnce(&mut State)) -> Result<()> {
        let mut state = self.get();
        change(&mut state);
        if state == self.get() {
            return Ok(());
        }
        let result = self.directory.write(&state);
        // A write can fail after it has replaced the file. This process must then act as its
        // successor would.
        if result.is_ok() || self.directory.read()?.as_ref() == Some(&state) {
            self.saved.replace(state);
        }
        result
    }
}
