//! Records where and with which recovery flags a member has started. The next start can then tell a
//! leftover flag from a new one, and the member from a copy of its directory.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use quorate_core::start::{Files, LastStart};
use quorate_storage::layout::{FORCED, IDENTITY, LAST_START, Layout};
use quorate_storage::replaced;
use serde::{Deserialize, Serialize};
use tracing::warn;

use super::{DataDir, layout};
use crate::config::Options;
use crate::error::StartError;
use crate::identity::Identity;
use crate::storage::enrollment::Enrollment;

const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// The contents of the file `last-start`.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    /// The directory's canonical path.
    path: Vec<u8>,
    inode: u64,
    /// The directory's creation time, if the file system has one, since inode numbers are reused.
    created: Option<Duration>,
    /// Empty on other systems than Linux.
    boot_id: String,
    peer_listen: Vec<String>,
    replaces: Option<u64>,
}

impl Record {
    fn new(options: &Options) -> Result<Self, StartError> {
        let failed = |error| StartError::io("stat", &options.data_dir, error);
        let path = options.data_dir.canonicalize().map_err(failed)?;
        let metadata = fs::metadata(&path).map_err(failed)?;
        let mut peer_listen = Vec::from_iter(options.peer_listen.iter().map(ToString::to_string));
        peer_listen.sort();
        Ok(Self {
            path: path.into_os_string().into_vec(),
            inode: metadata.ino(),
            created: (metadata.created().ok()).and_then(|it| it.duration_since(UNIX_EPOCH).ok()),
            boot_id: fs::read_to_string(BOOT_ID).unwrap_or_default(),
            peer_listen,
            replaces: options.replaces_cluster,
        })
    }
}

impl DataDir {
    pub(crate) fn record_start(&self, options: &Options) -> Result<(), StartError> {
        // A layout of its own, so that the running member does not restore a deleted file.
        let files = Layout::new(self.path().to_owned(), self.disk().clone());
        let record = Record::new(options)?;
        if !files
            .load::<Record>(LAST_START)
            .is_ok_and(|it| it == record)
        {
            if options.force_new_cluster {
                // With an outdated record, the next start could take the same flags for new ones.
                files.with_reserve(|| files.store(LAST_START, &record))?;
            } else if let Err(error) = files.store(LAST_START, &record) {
                // A full disk must not stop the start.
                warn!(%error, "cannot record this start");
            }
        }
        match (options.force_new_cluster, files.has(FORCED)?) {
            (true, false) => files.with_reserve(|| files.store(FORCED, &true)),
            (false, true) => files.remove_file(FORCED),
            (true, true) | (false, false) => Ok(()),
        }
    }
}

pub(super) fn compare(
    files: &Layout,
    enrollment: &Enrollment,
    options: &Options,
) -> Result<LastStart, StartError> {
    let mut last = match files.load::<Record>(LAST_START) {
        Ok(then) => compare_records(&then, &Record::new(options)?, enrollment),
        Err(_) => estimate(enrollment, options),
    };
    last.had_force = files.has(FORCED)?;
    Ok(last)
}

fn compare_records(then: &Record, now: &Record, enrollment: &Enrollment) -> LastStart {
    let [old_path, path] = [then, now].map(|it| Path::new(OsStr::from_bytes(&it.path)));
    // A link or a bind mount leads to the same directory by another path.
    let place = |path| fs::metadata(path).ok().map(|it| (it.dev(), it.ino()));
    let is_same_member = |it: Identity| it.disk == enrollment.me.disk;
    let has_original = place(old_path) != place(path)
        && replaced::identity(&layout(old_path)).is_ok_and(is_same_member);
    LastStart {
        files: if has_original {
            Files::Duplicate
        } else if (then.inode, then.created) == (now.inode, now.created) {
            Files::Same
        } else {
            Files::Transferred
        },
        path: old_path.display().to_string(),
        replaces: then.replaces,
        listens_elsewhere: then.peer_listen != now.peer_listen,
        has_rebooted: then.boot_id != now.boot_id,
        ..LastStart::default()
    }
}

fn estimate(enrollment: &Enrollment, options: &Options) -> LastStart {
    let mut last = LastStart::default();
    (last.is_estimated, last.has_rebooted) = (true, true);
    // `cp -a`, rsync and tar keep a file's modification time, but cannot keep its creation time.
    let identity = fs::metadata(options.data_dir.join(IDENTITY));
    if identity
        .and_then(|it| Ok(it.created()? > it.modified()?))
        .unwrap_or(false)
    {
        last.files = Files::Transferred;
    }
    // With discovery, the options list no member.
    let mut listed = options.cluster.values().flatten();
    last.listens_elsewhere =
        !options.cluster.is_empty() && !listed.any(|url| enrollment.me.peer_urls.contains(url));
    last
}
