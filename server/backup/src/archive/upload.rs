//! Sends the bytes of one object to the store, followed by their checksum.
//!
//! A large object is first written to a temporary file (the spool), because its bytes come from a
//! member, which would abort the download if a slow store stalled it. The file is compressed and
//! encrypted like the object.

use std::fs::File;
use std::io::{self, Write};
use std::mem;
use std::os::unix::fs::FileExt as _;

use object_store::path::Path;
use object_store::{MultipartUpload, ObjectStoreExt as _, PutResult};
use ring::digest::Context;
use tracing::warn;

use super::{Archive, Error};

pub(super) const PART_BYTES: usize = 8 << 20;

/// An object that appears only when it is finished.
pub(super) struct Upload<'a> {
    archive: &'a Archive,
    path: Path,
    digest: Context,
    bytes: u64,
    buffer: Vec<u8>,
    /// `None` once the temporary file has failed. The parts then go straight to the store.
    spool: Option<Spool>,
    parts: Option<Box<dyn MultipartUpload>>,
}

#[derive(Default)]
struct Spool {
    file: Option<File>,
    bytes: u64,
}

impl Spool {
    fn push(&mut self, part: &[u8]) -> io::Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            missing => missing.insert(tempfile::tempfile()?),
        };
        file.write_all(part)?;
        self.bytes += part.len() as u64;
        Ok(())
    }
}

impl<'a> Upload<'a> {
    pub(super) fn new(archive: &'a Archive, path: Path, digest: Context) -> Self {
        Self {
            archive,
            path,
            digest,
            bytes: 0,
            buffer: Vec::new(),
            spool: Some(Spool::default()),
            parts: None,
        }
    }

    /// Appends the checksum. Once the object is durable, returns its size and the store's response.
    pub(super) fn finish(mut self) -> Result<(u64, PutResult), Error> {
        self.write_all(self.digest.clone().finish().as_ref())?;
        self.send_spool()?;
        let (archive, rest) = (self.archive, mem::take(&mut self.buffer));
        let result = archive.runtime.block_on(async {
            let Some(parts) = &mut self.parts else {
                return archive.store.put(&self.path, rest.into()).await;
            };
            parts.put_part(rest.into()).await?;
            parts.complete().await
        })?;
        // The upload is complete, so `drop` must not abort it.
        self.parts = None;
        Ok((self.bytes, result))
    }

    fn empty_buffer(&mut self) -> Result<(), Error> {
        let part = mem::take(&mut self.buffer);
        match self.spool.as_mut().map(|spool| spool.push(&part)) {
            Some(Ok(())) => return Ok(()),
            Some(Err(error)) => warn!(
                directory = %std::env::temp_dir().display(),
                %error,
                "cannot write a temporary file, so a slow destination may stall this backup; set \
                 TMPDIR to a directory with space for one full backup"
            ),
            None => {}
        }
        self.send_spool()?;
        self.send_part(part)
    }

    fn send_spool(&mut self) -> Result<(), Error> {
        let Spool { file, bytes } = self.spool.take().unwrap_or_default();
        let Some(file) = file else {
            return Ok(());
        };
        for offset in (0..bytes).step_by(PART_BYTES) {
            let mut part = vec![0; PART_BYTES];
            file.read_exact_at(&mut part, offset)?;
            self.send_part(part)?;
        }
        Ok(())
    }

    fn send_part(&mut self, part: Vec<u8>) -> Result<(), Error> {
        let archive = self.archive;
        Ok(archive.runtime.block_on(async {
            let parts = match self.parts.take() {
                Some(parts) => parts,
                None => archive.store.put_multipart(&self.path).await?,
            };
            self.parts.insert(parts).put_part(part.into()).await
        })?)
    }
}

impl Write for Upload<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // Some stores need parts of equal size, and a last one that is no larger.
        if self.buffer.len() >= PART_BYTES {
            self.empty_buffer().map_err(io::Error::other)?;
        }
        let bytes = &bytes[..bytes.len().min(PART_BYTES - self.buffer.len())];
        self.buffer.extend_from_slice(bytes);
        self.digest.update(bytes);
        self.bytes += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Upload<'_> {
    fn drop(&mut self) {
        if let Some(parts) = &mut self.parts {
            let _ = self.archive.runtime.block_on(parts.abort());
        }
    }
}
