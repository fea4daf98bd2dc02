//! Opens a file that is either a quorate backup or an etcd snapshot.

use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use clap::Args;
use quorate_backup::etcd::SnapshotFile;
use quorate_backup::format::{self, Contents, Reader};

use crate::atomic_file::in_file;
use crate::error::Result;
use crate::file_kind;
use crate::output::{self, errln};

#[derive(Args)]
pub(crate) struct InputFile {
    /// A quorate backup or an etcd snapshot
    #[arg(value_name = "FILE")]
    pub(super) file: PathBuf,
    /// Accept a copy of etcd's member/snap/db, which has no checksum. One that is present is
    /// always verified
    #[arg(long)]
    skip_hash_check: bool,
}

pub(crate) enum Input {
    Backup(Box<Reader<BufReader<File>>>),
    Etcd(SnapshotFile),
}

impl InputFile {
    pub(super) fn open(&self) -> Result<Input> {
        Input::open(&self.file, !self.skip_hash_check)
    }

    /// Like [`Self::open`], but a missing checksum only gets a warning.
    pub(super) fn inspect(&self) -> Result<Input> {
        let input = Input::open(&self.file, false)?;
        if !self.skip_hash_check && matches!(&input, Input::Etcd(it) if !it.has_checksum) {
            errln!(
                "Warning: {} has no checksum, like a copy of etcd's member/snap/db, so it may be \
                 damaged or lack the last writes; restoring it needs --skip-hash-check",
                self.file.display()
            );
        }
        Ok(input)
    }
}

impl Input {
    pub(crate) fn open(path: &Path, needs_checksum: bool) -> Result<Self> {
        let file = File::open(path).map_err(in_file(path))?;
        Self::from_file(file, path, needs_checksum)
    }

    /// Reads a file that is positioned at its start. `path` only names it in errors.
    pub(crate) fn from_file(file: File, path: &Path, needs_checksum: bool) -> Result<Self> {
        let metadata = file.metadata().map_err(in_file(path))?;
        let mut file = BufReader::with_capacity(1 << 20, file);
        let start = file.fill_buf().map_err(in_file(path))?;
        if SnapshotFile::is_start(start) {
            if !metadata.is_file() {
                return Err(in_file(path)("an etcd snapshot must be a regular file"));
            }
            let snapshot = SnapshotFile::open(file.into_inner(), metadata.mtime(), needs_checksum);
            let snapshot = snapshot.map_err(in_file(path))?;
            output::warn_all(&snapshot.contents.warnings);
            return Ok(Self::Etcd(snapshot));
        }
        match (file_kind::advice(start), Reader::new(file)) {
            (_, Ok(reader)) => Ok(Self::Backup(Box::new(reader))),
            (Some(advice), Err(format::Error::NotABackup)) => Err(in_file(path)(advice)),
            (_, Err(error)) => Err(in_file(path)(error)),
        }
    }

    pub(crate) fn into_contents(self) -> Contents {
        match self {
            Self::Backup(reader) => Contents::new(
                reader.header(),
                reader.map(|record| record.map_err(|error| error.to_string())),
            ),
            Self::Etcd(snapshot) => snapshot.contents,
        }
    }
}
