//! Errors that prevent a member from starting, or stop a running one.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use thiserror::Error;

/// Why a member did not start. Nothing in its directory was changed.
#[derive(Debug, Error)]
pub enum StartError {
    /// Another process uses the directory. The operator ends it, or names another directory.
    #[error(
        "{} is in use by another process: stop that one first, or choose another --data-dir",
        .path.display()
    )]
    InUse {
        /// The directory.
        path: PathBuf,
    },
    /// The directory is etcd's. The operator converts it with `quoratectl`.
    #[error("{}", import_advice(.path))]
    Etcd {
        /// The directory.
        path: PathBuf,
    },
    /// A proxy had the directory. The operator names another one.
    #[error(
        "{} is the data directory of a proxy: choose another --data-dir for a member, or pass \
         --proxy on",
        .path.display()
    )]
    Proxy {
        /// The directory.
        path: PathBuf,
    },
    /// A new data directory contains a nested data directory, or a file with a reserved name.
    #[error(
        "{} holds {found:?}, which is another data directory or has a name that quorate needs: \
         check --data-dir, or move it away",
        .path.display()
    )]
    Foreign {
        /// The directory.
        path: PathBuf,
        /// The first thing found.
        found: String,
    },
    /// The directory is empty, and the options allow neither a bootstrap nor a join.
    #[error(
        "{} is empty or missing: is the right disk mounted? To join a cluster, list its members \
         in --initial-cluster; to create one, start with --initial-cluster-state new",
        .path.display()
    )]
    Unformatted {
        /// The directory.
        path: PathBuf,
    },
    /// Written by another version. The operator takes the program that fits.
    #[error(
        "{} was written in format {found}; this program reads format {known}: use the version of \
         quorate that wrote it",
        .path.display()
    )]
    OtherVersion {
        /// The file that says so.
        path: PathBuf,
        /// What it says.
        found: String,
        /// What is understood here.
        known: u32,
    },
    /// The cluster knows this member with another data directory. Remove it and add it again.
    #[error(
        "member {member} has already been bootstrapped with another data directory; this one was \
         wiped or replaced. Run `member remove` for the old {member}, then `member add`, and \
         start with --initial-cluster-state existing"
    )]
    NotFounded {
        /// What this member is called.
        member: String,
    },
    /// The list of initial members does not include this one.
    #[error("--initial-cluster does not name this member, {member:?}")]
    NotListed {
        /// What this member is called.
        member: String,
    },
    /// Something is damaged or missing. The operator restores or replaces the member.
    #[error(transparent)]
    Damaged(#[from] Damage),
    /// An I/O error, or a refusal to join a cluster or to force a new one.
    #[error("cannot {doing} {}: {source}", .path.display())]
    Io {
        /// What was tried.
        doing: &'static str,
        /// On what.
        path: PathBuf,
        /// The system's answer.
        source: io::Error,
    },
    /// The table store failed although its files are intact.
    #[error("cannot open the tables in {}: {what}", .path.display())]
    Tables {
        /// The directory.
        path: PathBuf,
        /// The store's answer.
        what: String,
    },
    /// The peer port cannot be opened.
    #[error("cannot listen for peers on {address} (UDP): {source}; see --listen-peer-urls")]
    Listen {
        /// Where.
        address: SocketAddr,
        /// The system's answer.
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
        "{old} is an etcd data directory, and was not changed. To import all its v2 data, \
         including the hidden keys that a listing omits, stop etcd and run `quoratectl import \
         --from-data-dir {old} --to-file etcd.backup`, then `quoratectl snapshot restore \
         etcd.backup --data-dir {new}`, and start quorate with --data-dir {new}. For a cluster, \
         import once and restore that file on every member"
    )
}

impl StartError {
    /// Whether there was no room.
    pub(crate) fn is_full(&self) -> bool {
        matches!(self, Self::Io { source, .. } if is_full(source))
    }

    /// Wraps the system's answer.
    pub(crate) fn io(doing: &'static str, path: &Path, source: io::Error) -> Self {
        Self::Io {
            doing,
            path: path.to_owned(),
            source,
        }
    }
}

/// Whether the disk is full or the user's disk quota is exhausted.
pub(crate) fn is_full(error: &io::Error) -> bool {
    [io::ErrorKind::StorageFull, io::ErrorKind::QuotaExceeded].contains(&error.kind())
}

/// A corrupt or missing file.
#[derive(Debug, Error)]
#[error("{}{}: {what}. {advice}", .path.display(), at(*.offset))]
pub struct Damage {
    /// The file.
    pub path: PathBuf,
    /// Where in it, if that is known.
    pub offset: Option<u64>,
    /// What is wrong.
    pub what: String,
    /// What to do.
    pub advice: &'static str,
}

/// What to do about damage no file of which can be done without.
pub(crate) const RESTORE: &str = "Nothing was changed. Restore a backup with `quoratectl snapshot \
    restore`, or, in a cluster of several members, remove this member and add it again with an \
    empty directory";

impl Damage {
    /// Damage that only a backup or another member can undo.
    pub(crate) fn new(path: &Path, offset: Option<u64>, what: impl Into<String>) -> Self {
        Self {
            path: path.to_owned(),
            offset,
            what: what.into(),
            advice: RESTORE,
        }
    }

    /// A file that should be there.
    pub(crate) fn missing(path: &Path) -> Self {
        Self::new(path, None, "missing")
    }
}

fn at(offset: Option<u64>) -> String {
    offset.map_or_else(String::new, |offset| format!(" at byte {offset}"))
}

/// Why a running member stopped by itself. What it acknowledged is on its disk; starting again
/// verifies it.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Fatal {
    /// The disk failed a write or a sync of the log. It must not be tried again: nobody knows what
    /// of it is on disk.
    #[error("cannot write the WAL: {0}")]
    Log(String),
    /// A thread panicked: a bug. The member stops rather than to go on with half of its parts.
    #[error("the {thread} thread panicked: {message}")]
    Panic {
        /// Which.
        thread: &'static str,
        /// What it said.
        message: String,
    },
    /// The last checkpoint did not end in time. Nothing is lost: the log has it all.
    #[error("the final checkpoint timed out after {seconds} s; its changes remain in the WAL")]
    Stuck {
        /// How long it was waited for.
        seconds: u64,
    },
}
