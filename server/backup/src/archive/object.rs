//! Writes and reads one object.
//!
//! An object is `MAGIC`, `VERSION`, its zstd-compressed and optionally age-encrypted contents, and
//! a SHA-256 of its name and of all those bytes. Parameters named `prefetched` are its first bytes
//! from `read_ahead`, and may be empty.

use std::collections::VecDeque;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::sync::Arc;
use std::{fmt, iter};

use bytes::{Buf as _, Bytes};
use object_store::ObjectStoreExt as _;
use object_store::path::Path;
use quorate_core::store::Store;
use quorate_storage::log_batch::LogBatch;
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};

use super::upload::{PART_BYTES, Upload};
use super::{Archive, Error, Mark, Object, Timeline, image, other};
use crate::spill::Spill;

const MAGIC: &[u8; 16] = b"quorate archive\0";
const VERSION: u32 = 1;

const READ_AHEAD: usize = 16;

/// Bounds the memory for a log object. It is far above what one response of a member holds.
const LOG_BYTES_MAX: u64 = 2 << 30;

const BUFFER_BYTES: usize = 128 << 10;

impl Archive {
    /// Stores the image that a member sends for the state `mark`. No object appears if the image is
    /// incomplete.
    pub fn write_full(
        &self,
        timeline: Timeline,
        mark: Mark,
        input: impl Read,
    ) -> Result<Object, Error> {
        let input = BufReader::with_capacity(BUFFER_BYTES, input);
        self.write(timeline, None, mark, |output| image::copy(input, output))
    }

    /// Stores the encoded batches that lead from the entry at `after` to the state `mark`.
    pub(crate) fn write_log(
        &self,
        timeline: Timeline,
        after: u64,
        mark: Mark,
        frames: &[u8],
    ) -> Result<Object, Error> {
        self.write(timeline, Some(after), mark, |it| it.write_all(frames))
    }

    fn write(
        &self,
        timeline: Timeline,
        after: Option<u64>,
        mark: Mark,
        fill: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> Result<Object, Error> {
        let object = Object {
            is_encrypted: self.recipients.is_some(),
            ..Object::new(timeline, after, mark)
        };
        let mut upload = Upload::new(self, path(&object), digest(&object));
        upload.write_all(MAGIC)?;
        upload.write_all(&VERSION.to_le_bytes())?;
        let compress = |output: &mut dyn Write| {
            let encoder = zstd::Encoder::new(output, zstd::DEFAULT_COMPRESSION_LEVEL)?;
            let mut buffered = BufWriter::with_capacity(BUFFER_BYTES, encoder);
            fill(&mut buffered)?;
            buffered
                .into_inner()
                .map_err(|it| it.into_error())?
                .finish()
                .map(drop)
        };
        if let Some(recipients) = &self.recipients {
            let recipients = iter::once(&**recipients as &dyn age::Recipient);
            let encryptor = age::Encryptor::with_recipients(recipients).map_err(other)?;
            let mut encrypted = encryptor.wrap_output(&mut upload)?;
            compress(&mut encrypted)?;
            encrypted.finish()?;
        } else {
            compress(&mut upload)?;
        }
        let (bytes, stored) = upload.finish()?;
        Ok(Object { bytes, ..object }.with_tag(stored.e_tag.as_deref()))
    }

    /// Whether the keys for reading `object` may be present.
    #[must_use]
    pub fn can_read(&self, object: &Object) -> bool {
        !object.is_encrypted || !self.identities.is_empty()
    }

    pub(super) fn check(&self, object: &Object, prefetched: Bytes) -> Result<(), Error> {
        self.download(object, prefetched, |_| Ok(()))
    }

    /// Why `object` cannot be restored, if it is corrupt or is not encrypted like new objects.
    pub(super) fn defect(
        &self,
        object: &Object,
        prefetched: Bytes,
    ) -> Result<Option<String>, Error> {
        if object.is_encrypted != self.recipients.is_some() {
            return Ok(Some(format!("{object} is not encrypted like new objects")));
        }
        // The writer cannot decrypt, so it compares the start of the encryption header instead.
        let header = self.recipients.as_ref().map(|it| it.header_start());
        let header = header.unwrap_or_default();
        let expected = [&MAGIC[..], &VERSION.to_le_bytes(), header.as_bytes()].concat();
        let result = self.download(object, prefetched, |input| {
            let mut found = vec![0; expected.len()];
            if input.read_exact(&mut found).is_ok() && found == expected {
                return Ok(());
            }
            Err(Error::NoKey(object.to_string()))
        });
        match result {
            Ok(()) => Ok(None),
            Err(Error::NoKey(name)) => Ok(Some(format!("{name} may be encrypted to other keys"))),
            Err(error @ Error::Damaged { .. }) => Ok(Some(error.to_string())),
            Err(error) => Err(error),
        }
    }

    pub(super) fn read_full(&self, object: &Object) -> Result<(Store, Arc<Spill>), Error> {
        let (spill, mut spilled) = (Spill::new(&std::env::temp_dir()), Ok(()));
        // A full temporary directory must not make the object seem corrupt.
        let store = self.read(object, Bytes::new(), |input| {
            image::load(input, &spill).unwrap_or_else(|error| {
                spilled = Err(error);
                Err(io::ErrorKind::Other.into())
            })
        });
        spilled?;
        let store = store?;
        match Mark::of(&store, object.mark.time_ms) == object.mark {
            true => Ok((store, spill)),
            false => Err(damaged(object, "it holds another state than its name says")),
        }
    }

    pub(super) fn read_log(
        &self,
        object: &Object,
        prefetched: Bytes,
    ) -> Result<Vec<LogBatch>, Error> {
        self.read(object, prefetched, |input| {
            let mut input = input.take(LOG_BYTES_MAX);
            iter::from_fn(|| LogBatch::read(&mut input).transpose()).collect()
        })
    }

    /// Pairs each object with its first bytes. For log objects, they are requested in advance.
    /// They are empty if that fails, and the reader then repeats the request and reports the error.
    pub(super) fn read_ahead<'a>(
        &self,
        objects: &'a [Object],
    ) -> impl Iterator<Item = (&'a Object, Bytes)> {
        let mut requests = objects.iter().map(|object| {
            let (store, path) = (self.store.clone(), path(object));
            let range = 0..object.bytes.min(PART_BYTES as u64);
            let get = async move { store.get_range(&path, range).await };
            (object, (!object.is_full()).then(|| self.runtime.spawn(get)))
        });
        let mut pending = VecDeque::new();
        iter::from_fn(move || {
            let missing = READ_AHEAD - pending.len();
            pending.extend(requests.by_ref().take(missing));
            let (object, request) = pending.pop_front()?;
            let prefetched = request.and_then(|it| self.runtime.block_on(it).ok()?.ok());
            Some((object, prefetched.unwrap_or_default()))
        })
    }

    fn read<T>(
        &self,
        object: &Object,
        prefetched: Bytes,
        decode: impl FnOnce(&mut dyn Read) -> io::Result<T>,
    ) -> Result<T, Error> {
        if !self.can_read(object) {
            return Err(Error::Encrypted(format!(
                "the object {object} is encrypted; pass the private key with --identity FILE"
            )));
        }
        self.download(object, prefetched, |input| {
            let mut header = [0; MAGIC.len() + 4];
            let read = input.read_exact(&mut header);
            if read.is_err() || header[..] != [&MAGIC[..], &VERSION.to_le_bytes()].concat() {
                return Err(other(format!(
                    "the object {object} has an unknown format; use a newer quoratectl"
                )));
            }
            let input: Box<dyn Read> = if object.is_encrypted {
                let identities = self.identities.iter().map(|it| &**it as &dyn age::Identity);
                let opened = age::Decryptor::new(input).and_then(|it| it.decrypt(identities));
                Box::new(opened.map_err(|error| {
                    if matches!(error, age::DecryptError::NoMatchingKeys) {
                        return Error::NoKey(object.to_string());
                    }
                    Error::Encrypted(format!(
                        "cannot decrypt {object}: {error}; check --identity"
                    ))
                })?)
            } else {
                Box::new(input)
            };
            let mut input = BufReader::with_capacity(BUFFER_BYTES, zstd::Decoder::new(input)?);
            decode(&mut input).map_err(|error| damaged(object, error))
        })
    }

    /// Passes the stored bytes to `consume`. Its result, even an error, counts only if the checksum
    /// matches. Otherwise the object is reported as damaged.
    fn download<T>(
        &self,
        object: &Object,
        prefetched: Bytes,
        consume: impl FnOnce(&mut dyn Read) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut download = Download {
            archive: self,
            object,
            offset: prefetched.len() as u64,
            unread: prefetched,
            digest: digest(object),
            failure: None,
        };
        let length = object.bytes.saturating_sub(SHA256_OUTPUT_LEN as u64);
        let mut contents = (&mut download).take(length);
        let result = consume(&mut contents);
        // If the key does not match, do not download the rest of a large object just for its
        // checksum. A restore may try the keys on many full backups.
        if matches!(result, Err(Error::NoKey(_))) && object.bytes > PART_BYTES as u64 {
            return download.failure.map_or(result, |error| Err(error.into()));
        }
        let rest = io::copy(&mut contents, &mut io::sink());
        let (expected, mut stored) = (download.digest.clone().finish(), [0; SHA256_OUTPUT_LEN]);
        let is_complete = rest.and_then(|_| download.read_exact(&mut stored)).is_ok();
        match download.failure {
            Some(object_store::Error::NotFound { .. }) => Err(damaged(object, "it has vanished")),
            Some(error) => Err(error.into()),
            None if is_complete && stored == expected.as_ref() => result,
            None => Err(damaged(
                object,
                "its checksum does not match, so it was truncated, altered or renamed",
            )),
        }
    }
}

pub(super) fn path(object: &Object) -> Path {
    object.to_string().into()
}

pub(super) fn damaged(object: &Object, reason: impl fmt::Display) -> Error {
    Error::Damaged {
        name: object.to_string(),
        reason: reason.to_string(),
    }
}

/// True for corruption or a missing key, and false for a failure of the store.
pub(super) fn affects_only_one_object(error: &Error) -> bool {
    matches!(
        error,
        Error::Damaged { .. } | Error::NoKey(_) | Error::Encrypted(_)
    )
}

/// Starts the checksum with the object's name, so that a renamed object fails it.
fn digest(object: &Object) -> Context {
    let mut digest = Context::new(&SHA256);
    digest.update(object.to_string().as_bytes());
    digest
}

struct Download<'a> {
    archive: &'a Archive,
    object: &'a Object,
    offset: u64,
    unread: Bytes,
    digest: Context,
    /// An error of the store. It is kept here, because the decoders would report it as corruption.
    failure: Option<object_store::Error>,
}

impl Read for Download<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.unread.is_empty() && self.offset < self.object.bytes && self.failure.is_none() {
            let range = self.offset..self.object.bytes.min(self.offset + PART_BYTES as u64);
            let (archive, path) = (self.archive, path(self.object));
            match archive
                .runtime
                .block_on(archive.store.get_range(&path, range))
            {
                Ok(part) => self.unread = part,
                Err(error) => self.failure = Some(error),
            }
            self.offset += self.unread.len() as u64;
        }
        let count = (&mut self.unread).reader().read(buffer)?;
        self.digest.update(&buffer[..count]);
        Ok(count)
    }
}
