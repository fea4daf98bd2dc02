//! Writes and reads backup files as streams. runtime/storage/FORMATS.md describes the layout.
//!
//! A file is `MAGIC`, a version, a frame with the [`Header`], one frame per [`Record`], an empty
//! frame, padding, and a SHA-256 of all that. A frame is a 32-bit little-endian length followed by
//! a value in postcard encoding.

use std::io::{self, Read, Seek, SeekFrom};
use std::time::Duration;
use std::{mem, thread};

use quorate_core::store::backup::Record;
use quorate_core::store::{Snapshot, Unreadable};
use quorate_storage::read_ahead::read_ahead;
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;

use crate::failure::Failure;

const MAGIC: &[u8; 16] = b"quorate backup\n\0";

/// The latest format version. A new kind of [`Record`] needs a higher one, so that an older
/// program refuses it instead of restoring a part.
pub(crate) const VERSION: u32 = 2;
/// The oldest version that is read. Its records are among those of later ones.
const VERSION_MIN: u32 = 1;

/// etcdctl accepts a snapshot only if it is a multiple of this size followed by its SHA-256.
const BLOCK_BYTES: u64 = 512;

/// Well above the largest key and value. Bounds what a corrupt length can allocate.
const FRAME_BYTES_MAX: u32 = 256 << 20;

/// Where and when a backup was taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// The ID of the source cluster.
    pub cluster_id: u64,
    /// The v2 index of the state.
    pub index: u64,
    /// Seconds since the Unix epoch.
    pub taken_at: i64,
    /// The number of keys that follow.
    pub keys: u64,
}

impl Header {
    /// The header for a snapshot that was up to date `age` ago.
    #[must_use]
    pub fn of(snapshot: &Snapshot, cluster_id: u64, age: Duration) -> Self {
        let now = OffsetDateTime::now_utc().unix_timestamp();
        Self {
            cluster_id,
            index: snapshot.revision().0,
            taken_at: now.saturating_sub_unsigned(age.as_secs()),
            keys: snapshot.key_count() as u64,
        }
    }
}

/// The data of a source in any format, as the records of a backup.
pub struct Contents {
    /// Describes the records.
    pub header: Header,
    /// The records in order. None can be trusted until all were read without an error.
    pub records: Box<dyn Iterator<Item = Result<Record, String>> + Send>,
    /// What was left out or changed, for the operator.
    pub warnings: Vec<String>,
}

impl Contents {
    /// Contents without warnings.
    pub fn new(
        header: Header,
        records: impl Iterator<Item = Result<Record, String>> + Send + 'static,
    ) -> Self {
        Self {
            header,
            records: Box::new(records),
            warnings: Vec::new(),
        }
    }

    /// Passes the records to `consume`, while another thread reads and verifies them.
    ///
    /// # Errors
    /// That of `consume`, unless a later record shows that the source is corrupt. That is then the
    /// cause to report.
    pub fn consume<T>(
        self,
        consume: impl FnOnce(&mut dyn Iterator<Item = Result<Record, String>>) -> Result<T, String>,
    ) -> Result<T, String> {
        // A key's name is left out, so the smallest records are counted as a little larger.
        let size = |record: &Record| 256 + record.value().map_or(0, |value| value.len());
        thread::scope(|scope| {
            let mut records = read_ahead(scope, || self.records, size);
            consume(&mut records).map_err(|error| records.find_map(Result::err).unwrap_or(error))
        })
    }
}

impl std::fmt::Debug for Contents {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Contents({:?})", self.header)
    }
}

/// A checksum in lowercase hexadecimal.
#[must_use]
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Why a backup cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file has another format.
    #[error("not a quorate backup or an etcd snapshot; for JSON, use `quoratectl import`")]
    NotABackup,
    /// A later release wrote the file.
    #[error("the backup has format {0} and this program reads {VERSION}; use a newer quoratectl")]
    Version(u32),
    /// The file ends early.
    #[error("the backup is truncated; use another copy")]
    Truncated,
    /// The file was altered.
    #[error("the backup is corrupt ({0}); use another copy")]
    Corrupt(&'static str),
    /// Reading failed.
    #[error(transparent)]
    Io(io::Error),
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::UnexpectedEof {
            Self::Truncated
        } else {
            Self::Io(error)
        }
    }
}

/// Like [`encode`], for a whole state. Blocks for cold values, and ends at one that is unreadable.
pub fn encode_snapshot(
    header: Header,
    snapshot: Snapshot,
) -> impl Iterator<Item = Result<Vec<u8>, Unreadable>> {
    let failure = Failure::default();
    let noted = failure.clone();
    let records = snapshot.into_backup().map_while(move |it| noted.note(it));
    failure.guard(encode(header, records))
}

/// Encodes a backup lazily, in chunks of about 120 KiB.
pub fn encode(
    header: Header,
    mut records: impl Iterator<Item = Record>,
) -> impl Iterator<Item = Vec<u8>> {
    const CHUNK_BYTES: usize = 120 << 10;
    let mut chunk = [MAGIC.as_slice(), &VERSION.to_le_bytes()].concat();
    put_frame(&mut chunk, &header);
    // The running checksum, or `None` once the last chunk has been returned.
    let mut unfinished = Some(Context::new(&SHA256));
    let mut offset = 0;
    std::iter::from_fn(move || {
        let mut digest = unfinished.take()?;
        for record in records.by_ref() {
            put_frame(&mut chunk, &record);
            if chunk.len() >= CHUNK_BYTES {
                offset += chunk.len() as u64;
                digest.update(&chunk);
                unfinished = Some(digest);
                return Some(mem::take(&mut chunk));
            }
        }
        // The empty frame that ends the records.
        chunk.extend(0_u32.to_le_bytes());
        chunk.extend((0..padding(offset + chunk.len() as u64)).map(|_| 0));
        digest.update(&chunk);
        chunk.extend(digest.finish().as_ref());
        Some(mem::take(&mut chunk))
    })
}

fn put_frame(out: &mut Vec<u8>, value: &impl Serialize) {
    let start = out.len();
    out.extend([0; 4]);
    *out = postcard::to_extend(value, mem::take(out)).expect("plain data encodes");
    let length = u32::try_from(out.len() - start - 4).unwrap_or(u32::MAX);
    out[start..start + 4].copy_from_slice(&length.to_le_bytes());
}

const fn padding(offset: u64) -> u64 {
    offset.next_multiple_of(BLOCK_BYTES) - offset
}

/// The checksum that a backup claims to have, in hex. Only a [`Reader`] verifies it.
pub fn stored_checksum(mut file: impl Read + Seek) -> Result<String, Error> {
    let mut stored = [0; SHA256_OUTPUT_LEN];
    let length = file.seek(SeekFrom::End(0))?;
    file.seek(SeekFrom::Start(length.saturating_sub(stored.len() as u64)))?;
    file.read_exact(&mut stored)?;
    Ok(hex(&stored))
}

/// Iterates over the records of a backup. The checksum comes last, so no record can be trusted
/// until the iteration has ended without an error.
#[derive(Debug)]
pub struct Reader<R> {
    input: Input<R>,
    header: Header,
    keys: u64,
    ended: bool,
}

impl<R: Read> Reader<R> {
    /// Reads the header, and checks the format's version. `source` should be buffered.
    pub fn new(source: R) -> Result<Self, Error> {
        let digest = Context::new(&SHA256);
        let mut input = Input {
            source,
            digest,
            offset: 0,
            buffer: Vec::new(),
        };
        // Compare what was read before reporting a short read, so that a tiny file of another
        // format is not called a truncated backup.
        let complete = input.bytes(MAGIC.len() as u64).map(drop);
        if !MAGIC.starts_with(&input.buffer) {
            return Err(Error::NotABackup);
        }
        complete?;
        match input.number()? {
            VERSION_MIN..=VERSION => {}
            other => return Err(Error::Version(other)),
        }
        let header = input.frame()?.ok_or(Error::Corrupt("no header"))?;
        Ok(Self {
            input,
            header,
            keys: 0,
            ended: false,
        })
    }

    /// The backup's header.
    pub const fn header(&self) -> Header {
        self.header
    }

    /// The checksum of what was read so far, in hex. After the last record, it is the backup's.
    pub fn checksum(&self) -> String {
        hex(self.input.digest.clone().finish().as_ref())
    }

    /// The size of the backup, once all records are read.
    pub const fn size(&self) -> u64 {
        self.input.offset + SHA256_OUTPUT_LEN as u64
    }

    fn record(&mut self) -> Result<Option<Record>, Error> {
        if let Some(record) = self.input.frame::<Record>()? {
            self.keys += u64::from(record.value().is_some());
            return Ok(Some(record));
        }
        self.input.bytes(padding(self.input.offset))?;
        let mut stored = [0; SHA256_OUTPUT_LEN];
        self.input.source.read_exact(&mut stored)?;
        if stored != self.input.digest.clone().finish().as_ref() {
            return Err(Error::Corrupt("checksum mismatch"));
        }
        if self.input.source.read(&mut [0])? != 0 {
            return Err(Error::Corrupt("data follows the checksum"));
        }
        if self.keys != self.header.keys {
            return Err(Error::Corrupt("wrong number of keys"));
        }
        Ok(None)
    }
}

impl<R: Read> Iterator for Reader<R> {
    type Item = Result<Record, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.ended {
            return None;
        }
        let item = self.record().transpose();
        self.ended = !matches!(item, Some(Ok(_)));
        item
    }
}

struct Input<R> {
    source: R,
    digest: Context,
    offset: u64,
    buffer: Vec<u8>,
}

impl<R: Read> Input<R> {
    fn bytes(&mut self, length: u64) -> Result<&[u8], Error> {
        self.buffer.clear();
        let read = self
            .source
            .by_ref()
            .take(length)
            .read_to_end(&mut self.buffer)?;
        if read as u64 != length {
            return Err(Error::Truncated);
        }
        self.digest.update(&self.buffer);
        self.offset += length;
        Ok(&self.buffer)
    }

    fn number(&mut self) -> Result<u32, Error> {
        let bytes = self.bytes(4)?.try_into().expect("four bytes were read");
        Ok(u32::from_le_bytes(bytes))
    }

    fn frame<T: DeserializeOwned>(&mut self) -> Result<Option<T>, Error> {
        match self.number()? {
            0 => Ok(None),
            FRAME_BYTES_MAX.. => Err(Error::Corrupt("oversized record")),
            length => match postcard::take_from_bytes(self.bytes(length.into())?) {
                Ok((value, [])) => Ok(Some(value)),
                Ok(_) | Err(_) => Err(Error::Corrupt("malformed record")),
            },
        }
    }
}

impl<R> std::fmt::Debug for Input<R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Input(offset {})", self.offset)
    }
}
