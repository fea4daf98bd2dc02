//! A receipt is a file that records a fingerprint of the etcd data next to quorate's own. It lets a
//! member notice at startup that etcd's data was replaced.
//!
//! A checksum detects different data, but not the same snapshot restored again. The modification
//! time and inode of etcd's file detect that, but they also change when the whole directory is
//! copied. So a receipt also records its own time and inode: a copy changes those of both files,
//! and a restore only those of etcd's file.

use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate_backup::etcd;
use quorate_backup::format::hex;
use quorate_util::files;
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};

/// The receipt's name in the directory that holds etcd's `member`, once the cluster has formed.
pub(super) const RECEIPT: &str = etcd::RECEIPT;
/// Its name in the converted directory until then.
pub(super) const PROVISIONAL_RECEIPT: &str = "etcd-source";

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Receipt {
    /// `None` if there was no etcd data.
    pub(super) etcd: Option<Fingerprint>,
    /// The receipt file's own time and inode when it was written.
    written: Stamp,
    #[serde(skip)]
    kept_time: bool,
    #[serde(skip)]
    kept_inode: bool,
}

/// Identifies etcd's database, or its WAL if it has none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Fingerprint {
    /// `None` if this user may not read it, as after a restore by root. The other fields then
    /// describe the directory `member`.
    sha256: Option<String>,
    bytes: u64,
    stamp: Stamp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Stamp {
    modified: Duration,
    /// The inode number and the creation time, because inode numbers are reused. `None` if the
    /// creation time is not available.
    inode: Option<(u64, Duration)>,
}

impl Receipt {
    pub(super) fn load(path: &Path) -> io::Result<Option<Self>> {
        let text = match fs::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            text => text?,
        };
        let mut receipt: Self = serde_json::from_slice(&text)?;
        let stamp = Stamp::of(&fs::metadata(path)?)?;
        receipt.kept_time = stamp.modified == receipt.written.modified;
        receipt.kept_inode = stamp.inode.is_some() && stamp.inode == receipt.written.inode;
        Ok(Some(receipt))
    }

    pub(super) fn store(directory: &Path, name: &str, etcd: Option<Fingerprint>) -> io::Result<()> {
        files::replace(&directory.join(name), 0o600, |file| {
            let written = Stamp::of(&file.metadata()?)?;
            file.write_all(&serde_json::to_vec(&Self {
                etcd,
                written,
                kept_time: true,
                kept_inode: true,
            })?)?;
            file.set_modified(UNIX_EPOCH + written.modified)
        })
    }

    /// Whether `found` is the recorded data, or was copied together with this receipt.
    pub(super) fn covers(&self, found: &Fingerprint) -> bool {
        self.etcd.as_ref().is_some_and(|recorded| {
            // If the receipt's own time or inode has changed too, the whole directory was copied.
            let is_rewritten = self.kept_time && recorded.stamp.modified != found.stamp.modified;
            let is_replaced = self.kept_inode && recorded.stamp.inode != found.stamp.inode;
            recorded.sha256 == found.sha256 && !is_rewritten && !is_replaced
        })
    }

    /// Whether storing it again with `found` would change nothing.
    pub(super) fn is_current(&self, found: Option<&Fingerprint>) -> bool {
        found.is_none_or(|found| self.kept_time && self.etcd.as_ref() == Some(found))
    }
}

impl Fingerprint {
    /// Reuses the checksum in `receipt` if etcd's file is untouched.
    pub(super) fn take(etcd_dir: &Path, receipt: Option<&Receipt>) -> io::Result<Option<Self>> {
        let member = etcd_dir.join("member");
        if fs::read_dir(&member).is_err_and(|it| it.kind() == ErrorKind::PermissionDenied) {
            return Ok(Some(Self {
                sha256: None,
                bytes: 0,
                stamp: Stamp::of(&fs::metadata(member)?)?,
            }));
        }
        let Some(path) = etcd::main_file(etcd_dir)? else {
            return Ok(None);
        };
        let metadata = fs::metadata(&path)?;
        let (bytes, stamp) = (metadata.len(), Stamp::of(&metadata)?);
        let known = receipt.and_then(|receipt| receipt.etcd.as_ref());
        if let Some(known) = known.filter(|it| (it.bytes, it.stamp) == (bytes, stamp)) {
            return Ok(Some(known.clone()));
        }
        let (mut file, mut digest) = (File::open(&path)?, Context::new(&SHA256));
        let mut buffer = vec![0; 256 << 10];
        while let count @ 1.. = file.read(&mut buffer)? {
            digest.update(&buffer[..count]);
        }
        Ok(Some(Self {
            sha256: Some(hex(digest.finish().as_ref())),
            bytes,
            stamp,
        }))
    }

    pub(super) const fn is_readable(&self) -> bool {
        self.sha256.is_some()
    }

    pub(super) fn modified(&self) -> SystemTime {
        UNIX_EPOCH + self.stamp.modified
    }
}

impl Stamp {
    fn of(metadata: &Metadata) -> io::Result<Self> {
        let unix = |time: SystemTime| time.duration_since(UNIX_EPOCH).unwrap_or_default();
        let created = metadata.created().ok();
        Ok(Self {
            modified: unix(metadata.modified()?),
            inode: created.map(|created| (metadata.ino(), unix(created))),
        })
    }
}
