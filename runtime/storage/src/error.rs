//! Errors that prevent a member from starting.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use thiserror::Error;

/// Why a member did not start. Nothing in its directory was changed.
#[derive(Debug, Error)]
pub enum StartError {
    /// Another process holds the directory's lock.
    #[error(
        "{} is in use by another process: stop that one first, or choose another --data-dir",
        .path.display()
    )]
    InUse {
        /// The data directory.
        path: PathBuf,
    },
    /// The directory is etcd's. The operator converts it with `quoratectl`.
    #[error("{}", import_advice(.path))]
    Etcd {
        /// The data directory.
        path: PathBuf,
    },
    /// The directory belongs to a proxy.
    #[error(
        "{} is the data directory of a proxy: choose another --data-dir for a member, or pass \
         --proxy on",
        .path.display()
    )]
    Proxy {
        /// The data directory.
        path: PathBuf,
    },
    /// A new data directory contains a nested data directory, or a file with a reserved name.
    #[error(
        "{} holds {found:?}, which is another data directory or has a name that quorate needs: \
         check --data-dir, or move it away",
        .path.display()
    )]
    Foreign {
        /// The data directory.
        path: PathBuf,
        /// The name of the first such entry.
        found: String,
    },
    /// The directory is empty, and the options allow neither a bootstrap nor a join.
    #[error(
        "{} is empty or missing: is the right disk mounted? To join a cluster, list its members \
         in --initial-cluster; to create one, start with --initial-cluster-state new",
        .path.display()
    )]
    Unformatted {
        /// The data directory.
        path: PathBuf,
    },
    /// A file is in a format that this version of quorate does not read.
    #[error(
        "{} was written in format {found}; this program reads format {known}: use the version of \
         quorate that wrote it",
        .path.display()
    )]
    OtherVersion {
        /// The file that records the format.
        path: PathBuf,
        /// The format found in the file.
        found: String,
        /// The format that this version reads.
        known: u32,
    },
    /// The cluster knows this member with another data directory, so it must be replaced.
    #[error(
        "member {member} has already been bootstrapped with another data directory. Look for that \
         one first: check --data-dir, the working directory and the mounts, for which `quorate \
         --dry-run` prints the path in use. Only if it was wiped or replaced: run `quoratectl \
         member replace {member}`, and start with --initial-cluster-state existing"
    )]
    NotFounded {
        /// This member's name.
        member: String,
    },
    /// The list of initial members does not include this one.
    #[error("--initial-cluster does not name this member, {member:?}")]
    NotListed {
        /// This member's name.
        member: String,
    },
    /// A file is corrupt or missing. The operator restores or replaces the member.
    #[error(transparent)]
    Damaged(#[from] Damage),
    /// An I/O error, or a refusal to join a cluster or to force a new one.
    #[error("cannot {doing} {}: {source}", .path.display())]
    Io {
        /// The operation that failed, as a verb phrase.
        doing: &'static str,
        /// The file or directory involved.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The table store failed although its files are intact.
    #[error("cannot open the tables in {}: {what}", .path.display())]
    Tables {
        /// The table store's directory.
        path: PathBuf,
        /// The table store's error message.
        what: String,
    },
    /// The peer port cannot be opened.
    #[error("cannot listen for peers on {address} (UDP): {source}; see --listen-peer-urls")]
    Listen {
        /// The address that could not be bound.
        address: SocketAddr,
        /// The underlying error.
        source: io::Error,
    },
    /// The peer certificate files are unusable.
    #[error("invalid peer TLS configuration: {what}")]
    PeerTls {
        /// Which file, and what is wrong with it.
        what: String,
    },
}

/// The commands that convert the etcd data directory at `path`, ready to paste into a shell.
fn import_advice(path: &Path) -> String {
    let path: PathBuf = std::path::absolute(path)
        .as_deref()
        .unwrap_or(path)
        .components()
        .collect();
    let [old, new] = ["", ".quorate"].map(|suffix| {
        let text = format!("{}{suffix}", path.display());
        format!("'{}'", text.replace('\'', r"'\''"))
    });
    format!(
        "{old} is an etcd data directory, and was not changed. To convert its v2 and v3 data in \
         place, stop all etcd members and start each with --import-etcd-data. To use a new \
         directory instead, run `quoratectl import --from-data-dir {old} --to-file etcd.backup`, \
         then `quoratectl snapshot restore etcd.backup --data-dir {new}`, and start quorate with \
         --data-dir {new}. For a cluster, import once and restore that file on every member"
    )
}

impl StartError {
    pub(crate) fn is_full(&self) -> bool {
        matches!(self, Self::Io { source, .. } if is_full(source))
    }

    /// An I/O error on `path`. `doing` completes "cannot …", as `"open"` does.
    pub fn io(doing: &'static str, path: &Path, source: io::Error) -> Self {
        Self::Io {
            doing,
            path: path.to_owned(),
            source,
        }
    }
}

pub(crate) fn is_full(error: &io::Error) -> bool {
    [io::ErrorKind::StorageFull, io::ErrorKind::QuotaExceeded].contains(&error.kind())
}

/// Whether a read has failed with `EIO`, as it does for a bad sector.
pub(crate) fn is_unreadable(error: &io::Error) -> bool {
    /// The same on all Unix systems.
    const EIO: i32 = 5;
    error.raw_os_error() == Some(EIO)
}

/// A corrupt or missing file.
#[derive(Debug, Error)]
#[error("{}{}: {what}. {advice}", .path.display(), at(*.offset))]
pub struct Damage {
    /// The affected file.
    pub path: PathBuf,
    /// The byte offset of the corruption, if known.
    pub offset: Option<u64>,
    /// A description of the problem.
    pub what: String,
    /// Recovery advice for the operator.
    pub advice: &'static str,
}

/// The advice for corruption of a file that the member cannot start without.
pub(crate) const RESTORE: &str = "Nothing was changed. Restore a backup with `quoratectl snapshot \
    restore`, or, in a cluster of several members, run `quoratectl member replace NAME`, and \
    start with an empty directory. Stop its service before you move any file, or it may restart \
    empty";

impl Damage {
    /// Corruption that requires restoring a backup or replacing the member.
    pub fn new(path: &Path, offset: Option<u64>, description: impl Into<String>) -> Self {
        Self {
            path: path.to_owned(),
            offset,
            what: description.into(),
            advice: RESTORE,
        }
    }

    /// A required file is missing.
    pub fn missing(path: &Path) -> Self {
        Self::new(path, None, "missing")
    }
}

fn at(offset: Option<u64>) -> String {
    offset.map_or_else(String::new, |offset| format!(" at byte {offset}"))
}
