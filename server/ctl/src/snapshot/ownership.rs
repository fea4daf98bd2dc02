//! Gives a data directory that root has restored to the user who will run the server.
//!
//! systemd corrects the owner of a state directory's contents only if the directory itself has the
//! wrong owner. Files of root in the service's own directory therefore stay unreadable.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::{self, Path, PathBuf};

use rustix::fs::{Dir, Mode, OFlags, openat};

use crate::atomic_file::in_file;
use crate::error::{Error, Result};
use crate::output::errln;

/// The owner of the data directory before the restore, or else of its nearest existing ancestor.
/// If that is root, it is the service's user.
pub(crate) struct Owner {
    /// Held open, because its owner could replace a path below it with a link at any time.
    directory: File,
    uid: u32,
    gid: u32,
    reason: &'static str,
    data_dir: PathBuf,
    /// The first missing directory on the way to the data directory.
    created: Option<PathBuf>,
}

impl Owner {
    /// Returns `None` unless this process is root's and the data is for another user.
    pub(crate) fn before_restore(
        data_dir: &Path,
        service_user: Option<&str>,
    ) -> Result<Option<Self>> {
        if !rustix::process::geteuid().is_root() {
            return Ok(None);
        }
        let data_dir = path::absolute(data_dir)?;
        let Some(existing) = data_dir.ancestors().find(|it| it.is_dir()) else {
            return Ok(None);
        };
        let directory = File::open(existing).map_err(in_file(existing))?;
        let metadata = directory.metadata().map_err(in_file(existing))?;
        let created = data_dir.iter().nth(existing.iter().count());
        let (ids, reason) = match metadata.uid() {
            0 => (service_user.and_then(ids_of), "runs the service"),
            uid => (Some((uid, metadata.gid())), "owns the enclosing directory"),
        };
        let Some((uid, gid)) = ids else {
            return Ok(None);
        };
        Ok(Some(Self {
            directory,
            uid,
            gid,
            reason,
            created: created.map(PathBuf::from),
            data_dir,
        }))
    }

    pub(crate) fn take_over(self) -> Result<()> {
        let (uid, gid, path) = (self.uid, self.gid, self.data_dir.display());
        let result = match &self.created {
            Some(name) => self.change(&self.directory, name.as_os_str()),
            None => self.change(&self.directory, OsStr::new(".")),
        };
        result.map_err(|error| {
            Error::new(format!(
                "the data is restored, but its owner cannot be changed: {error}; run \
                 `chown -R {uid}:{gid}` on {path} before starting the server"
            ))
        })?;
        errln!(
            "The restored files belong to user {uid}, who {}",
            self.reason
        );
        Ok(())
    }

    fn change_entries(&self, directory: &File) -> io::Result<()> {
        for entry in Dir::read_from(directory)? {
            let entry = entry?;
            let name = OsStr::from_bytes(entry.file_name().to_bytes());
            if ![".", "..", "lost+found"].map(OsStr::new).contains(&name) {
                self.change(directory, name)?;
            }
        }
        Ok(())
    }

    /// Changes the owner of `name` and everything below it. Refuses symbolic and hard links, so
    /// that the new owner cannot use one to obtain another of root's files.
    fn change(&self, parent: &File, name: &OsStr) -> io::Result<()> {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = File::from(openat(parent, name, flags, Mode::empty())?);
        let metadata = file.metadata()?;
        if metadata.is_dir() {
            self.change_entries(&file)?;
        } else if metadata.nlink() > 1 {
            return Err(io::Error::other(format!("{name:?} has several hard links")));
        }
        fchown(&file, Some(self.uid), Some(self.gid))
    }
}

/// The user and group ID of a local user. If the user does not exist yet, the service's first start
/// creates it, and gives it the default directory.
fn ids_of(user: &str) -> Option<(u32, u32)> {
    let users = fs::read_to_string("/etc/passwd").ok()?;
    let entry = users
        .lines()
        .find(|it| it.split(':').next() == Some(user))?;
    let mut ids = entry.split(':').skip(2).map(|it| it.parse().ok());
    Some((ids.next()??, ids.next()??))
}
