//! Verifies the table store's files before fjall, the LSM tree library, opens them. fjall does not:
//! a corrupt manifest may open as wrong data, a missing journal resurrects old values, and a
//! missing `current` makes it delete everything.
//!
//! The layout, as fjall 3.1 and lsm-tree 3.1 write it:
//!
//! ```text
//! version                  "FJL" 3
//! lock                     empty
//! 0.jnl                    zeros or empty: the journal is never written
//! keyspaces/0, keyspaces/1 fjall's catalog and the only keyspace, each with
//!   current                manifest number (8 bytes), its xxh3-128 (16), 0: all little-endian
//!   v<number>              the manifest: the ID and xxh3-128 of each table
//!   tables/<id>            the tables
//! ```

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::thread;

use tracing::warn;
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

use super::{STATE_DIRECTORY, replace};
use crate::error::{Damage, StartError};
use crate::rows::RowFile;

pub(super) const VERSION: &str = "version";
pub(super) const LOCK: &str = "lock";
pub(super) const JOURNAL: &str = "0.jnl";
pub(super) const KEYSPACES: &str = "keyspaces";
pub(super) const TABLES: &str = "tables";
const VERSION_CONTENTS: &[u8] = b"FJL\x03";
/// fjall's own catalog, and the keyspace created when the directory was formatted.
pub(super) const KEYSPACE_NAMES: [&str; 2] = ["0", "1"];
/// The size of `current`: a manifest number, a checksum and the checksum's type.
const CURRENT_BYTES: usize = 8 + 16 + 1;
/// The tables are read by up to this many threads, which helps with a cold disk on few cores too.
const THREADS_MAX: usize = 8;
/// Fewer tables than this are not worth another thread.
const THREAD_TABLES_MIN: usize = 8;
const TRAILER_BYTES: usize = 38;
const TRAILER_MAGIC: &[u8] = b"SFA!";

/// Checks every file of the store in `directory` against fjall's own checksums. Repairs the lock
/// file and the journal, which are known to be empty.
///
/// Reading every file also warms the page cache for the scan that follows.
pub(in crate::os) fn verify(directory: &Path) -> Result<(), StartError> {
    replace::finish(directory).map_err(|e| StartError::io("clean up", directory, e))?;
    verify_sums(&checksummed_files(directory)?)?;
    ensure_empty(&directory.join(LOCK))?;
    ensure_empty(&directory.join(JOURNAL))
}

pub(in crate::os) fn files(directory: &Path) -> Result<Vec<RowFile>, StartError> {
    let list = || {
        let mut files = checksummed_files(directory)?;
        files.extend([LOCK, JOURNAL].map(|name| RowFile {
            path: directory.join(name),
            sum: None,
        }));
        for RowFile { path, .. } in &files {
            let found = fs::metadata(path).map_err(|error| missing_or("stat", path, error))?;
            if path.parent().is_some_and(|it| it.ends_with(TABLES)) && is_numbered(path) {
                check_length(path, found.len())?;
            }
        }
        Ok(files)
    };
    // A compaction may switch to a new manifest meanwhile, and delete what the old one lists.
    let current = directory
        .join(KEYSPACES)
        .join(STATE_DIRECTORY)
        .join("current");
    loop {
        let (before, listed) = (fs::read(&current).ok(), list());
        if listed.is_ok() || fs::read(&current).ok() == before {
            return listed;
        }
    }
}

/// The manifest that a start would use, if the keyspace's `current` is readable.
pub(super) fn manifest_number(keyspace: &Path) -> Option<u64> {
    Cursor(&fs::read(keyspace.join("current")).ok()?).u64()
}

/// Whether the file's name is a number, written as fjall writes it.
pub(super) fn is_numbered(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.parse::<u64>().is_ok_and(|it| it.to_string() == name)
}

/// The manifest has no lengths. But a table is an archive too, so it must end with a trailer.
fn check_length(table: &Path, length: u64) -> Result<(), StartError> {
    let mut magic = [0; TRAILER_MAGIC.len()];
    if let Some(offset) = length.checked_sub(TRAILER_BYTES as u64) {
        File::open(table)
            .and_then(|file| file.read_exact_at(&mut magic, offset))
            .map_err(|error| missing_or("read", table, error))?;
    }
    if magic != TRAILER_MAGIC {
        return Err(Damage::new(table, None, "truncated or corrupt at its end").into());
    }
    Ok(())
}

/// Checks `version` and each keyspace's `current` and manifest. Returns them, and the tables.
fn checksummed_files(directory: &Path) -> Result<Vec<RowFile>, StartError> {
    let version = directory.join(VERSION);
    if read(&version)? != VERSION_CONTENTS {
        return Err(Damage::new(&version, None, "not the version file of this table store").into());
    }
    let mut files = vec![(version, xxh3_128(VERSION_CONTENTS))];
    for name in KEYSPACE_NAMES {
        let keyspace = directory.join(KEYSPACES).join(name);
        let current = keyspace.join("current");
        let pointer = read(&current)?;
        // The last byte is the checksum's type, and 0 is xxh3-128.
        if pointer.len() != CURRENT_BYTES || pointer[24] != 0 {
            return Err(Damage::new(&current, None, "not a pointer to a manifest").into());
        }
        let number = u64::from_le_bytes(array(&pointer, 0));
        let sum = u128::from_le_bytes(array(&pointer, 8));

        let path = keyspace.join(format!("v{number}"));
        let manifest = read(&path)?;
        if xxh3_128(&manifest) != sum {
            let description = format!("checksum does not match {}", current.display());
            return Err(Damage::new(&path, None, description).into());
        }
        let Some(tables) = listed_tables(&manifest) else {
            return Err(Damage::new(&path, None, "unknown manifest format").into());
        };
        files.extend([(current, xxh3_128(&pointer)), (path, sum)]);
        let table = |(id, sum)| (keyspace.join(format!("{TABLES}/{id}")), sum);
        files.extend(tables.into_iter().map(table));
    }
    let describe = |(path, sum)| RowFile {
        path,
        sum: Some(sum),
    };
    Ok(files.into_iter().map(describe).collect())
}

fn verify_sums(files: &[RowFile]) -> Result<(), StartError> {
    let verify_part = |part: &[RowFile]| -> Result<(), StartError> {
        for RowFile { path, sum } in part {
            if Some(file_sum(path)?) != *sum {
                return Err(Damage::new(path, None, "checksum mismatch").into());
            }
        }
        Ok(())
    };
    let mut parts = files.chunks(files.len().div_ceil(THREADS_MAX).max(THREAD_TABLES_MIN));
    let first = parts.next().unwrap_or_default();
    thread::scope(|scope| {
        let others = Vec::from_iter(parts.map(|part| scope.spawn(move || verify_part(part))));
        verify_part(first)?;
        (others.into_iter()).try_for_each(|it| it.join().expect("verifying does not panic"))
    })
}

/// Returns the ID and checksum of each table in a manifest, or `None` if it is malformed.
///
/// The file is an archive of named sections. Its last 38 bytes locate the table of contents, which
/// locates the section `tables`. That section nests three lists, each preceded by its length:
/// levels, their runs, and their tables. A table has an ID, a checksum type (0), a checksum and a
/// sequence number.
fn listed_tables(manifest: &[u8]) -> Option<BTreeMap<u64, u128>> {
    let mut trailer = Cursor(manifest.get(manifest.len().checked_sub(TRAILER_BYTES)?..)?);
    if trailer.take(4)? != TRAILER_MAGIC {
        return None;
    }
    // Skip a version, a checksum type (one byte each) and the checksum.
    trailer.take(2 + 16)?;
    let contents = usize::try_from(trailer.u64()?).ok()?;

    let mut contents = Cursor(manifest.get(contents..)?);
    if contents.take(4)? != b"TOC!" {
        return None;
    }
    let mut section = None;
    for _ in 0..contents.u32()? {
        let begin = usize::try_from(contents.u64()?).ok()?;
        let length = usize::try_from(contents.u64()?).ok()?;
        let name_length = contents.u16()?;
        if contents.take(name_length.into())? == b"tables" {
            section = manifest.get(begin..begin.checked_add(length)?);
        }
    }

    let mut section = Cursor(section?);
    let mut tables = BTreeMap::new();
    for _level in 0..section.u8()? {
        for _run in 0..section.u8()? {
            for _table in 0..section.u32()? {
                let id = section.u64()?;
                let checksum_type = section.u8()?;
                if checksum_type != 0 {
                    return None;
                }
                tables.insert(id, section.u128()?);
                let _sequence_number = section.u64()?;
            }
        }
    }
    section.0.is_empty().then_some(tables)
}

/// Recreates `path` as an empty file if it is missing or holds data. A file of zeros counts as
/// empty, because fjall creates its journal as a sparse file.
fn ensure_empty(path: &Path) -> Result<(), StartError> {
    let is_empty = match File::open(path) {
        Ok(file) => {
            let found = file
                .metadata()
                .map_err(|e| StartError::io("stat", path, e))?;
            // A file without blocks is entirely sparse, and reads as zeros.
            found.blocks() == 0 || all_zero(file).map_err(|e| StartError::io("read", path, e))?
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => false,
        Err(error) => return Err(StartError::io("open", path, error)),
    };
    if !is_empty {
        warn!(path = %path.display(), "recreated a table store file that must exist and be empty");
        File::create(path)
            .and_then(|file| file.sync_all())
            .map_err(|e| StartError::io("repair", path, e))?;
    }
    Ok(())
}

fn all_zero(mut file: File) -> io::Result<bool> {
    let mut block = vec![0; 1 << 20];
    loop {
        match file.read(&mut block)? {
            0 => return Ok(true),
            length if block[..length].iter().any(|&byte| byte != 0) => return Ok(false),
            _ => {}
        }
    }
}

fn file_sum(path: &Path) -> Result<u128, StartError> {
    let mut file = File::open(path).map_err(|error| missing_or("open", path, error))?;
    let mut hasher = Xxh3::new();
    let mut block = vec![0; 1 << 20];
    loop {
        match file
            .read(&mut block)
            .map_err(|e| StartError::io("read", path, e))?
        {
            0 => return Ok(hasher.digest128()),
            length => hasher.update(&block[..length]),
        }
    }
}

fn read(path: &Path) -> Result<Vec<u8>, StartError> {
    fs::read(path).map_err(|error| missing_or("read", path, error))
}

fn missing_or(doing: &'static str, path: &Path, error: io::Error) -> StartError {
    if error.kind() == io::ErrorKind::NotFound {
        Damage::missing(path).into()
    } else {
        StartError::io(doing, path, error)
    }
}

fn array<const N: usize>(bytes: &[u8], from: usize) -> [u8; N] {
    bytes[from..from + N]
        .try_into()
        .expect("the length was checked")
}

/// Reads little-endian numbers from the front; `None` past the end.
struct Cursor<'a>(&'a [u8]);

impl<'a> Cursor<'a> {
    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        self.0.split_off(..length)
    }

    fn number<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.take(N)?.try_into().ok()
    }

    fn u8(&mut self) -> Option<u8> {
        self.number().map(u8::from_le_bytes)
    }

    fn u16(&mut self) -> Option<u16> {
        self.number().map(u16::from_le_bytes)
    }

    fn u32(&mut self) -> Option<u32> {
        self.number().map(u32::from_le_bytes)
    }

    fn u64(&mut self) -> Option<u64> {
        self.number().map(u64::from_le_bytes)
    }

    fn u128(&mut self) -> Option<u128> {
        self.number().map(u128::from_le_bytes)
    }
}
