//! Encodes and decodes an image. On the wire, each row's key and value follow a 32-bit
//! little-endian length. An empty key with an empty value ends the image.

use std::io::{self, Read, Write};
use std::iter;
use std::sync::Arc;

use quorate_core::store::{Loader, Store, Stored, Unreadable, ValueSource};

use crate::failure::Failure;
use crate::spill::Spill;

const CHUNK_BYTES: usize = 120 << 10;

/// Well above the largest row. Bounds what a corrupt length can allocate.
const FIELD_BYTES_MAX: u32 = 256 << 20;

/// Encodes `store` lazily and without its secrets, in chunks of about 120 KiB. A store with a
/// [lost slice](Store::lost_slice) gives no chunk, which is not a complete image. Blocks for cold
/// values, and ends at one that is unreadable.
pub fn encode(store: &mut Store) -> impl Iterator<Item = Result<Vec<u8>, Unreadable>> + '_ {
    let failure = Failure::default();
    let noted = failure.clone();
    let rows = store.encode_redacted().map(|rows| {
        let rows = rows.map_while(move |row| noted.note(row));
        rows.chain([Default::default()])
    });
    let mut rows = rows.into_iter().flatten();
    failure.guard(iter::from_fn(move || {
        let mut chunk = Vec::new();
        while chunk.len() < CHUNK_BYTES
            && let Some((key, row)) = rows.next()
        {
            write_row(&mut chunk, &key, &row).expect("a Vec takes everything");
        }
        (!chunk.is_empty()).then_some(chunk)
    }))
}

/// Copies an image, and fails unless it is complete.
pub(crate) fn copy(mut input: impl Read, output: &mut dyn Write) -> io::Result<()> {
    while let Some((key, row)) = read_row(&mut input)? {
        write_row(output, &key, &row)?;
    }
    write_row(output, &[], &[])
}

/// Loads an image, which verifies its state hash. From cluster format 6 on, its large values go to
/// `spill`. The outer error is that of `spill`.
pub(crate) fn load(mut input: impl Read, spill: &Arc<Spill>) -> io::Result<io::Result<Store>> {
    let (mut loader, mut spilled) = (Loader::default(), Ok(()));
    let mut add_rows = || {
        while let Some((key, row)) = read_row(&mut input)? {
            let file = |value: &Stored| spill.file(value).map_err(|it| spilled = Err(it)).ok();
            loader
                .add_filing(&key, &row, file)
                .map_err(io::Error::other)?;
            if spilled.is_err() {
                break;
            }
        }
        io::Result::Ok(())
    };
    let added = add_rows();
    spilled?;
    let store = added.and_then(|()| loader.finish().map_err(io::Error::other));
    Ok(store.map(|mut store| {
        store.set_source(ValueSource::new(spill.clone()));
        store
    }))
}

fn write_row(output: &mut dyn Write, key: &[u8], row: &[u8]) -> io::Result<()> {
    for field in [key, row] {
        let length = u32::try_from(field.len()).unwrap_or(u32::MAX);
        output.write_all(&length.to_le_bytes())?;
        output.write_all(field)?;
    }
    Ok(())
}

fn read_row(input: &mut impl Read) -> io::Result<Option<(Vec<u8>, Vec<u8>)>> {
    let mut field = || {
        let mut length = [0; 4];
        input.read_exact(&mut length)?;
        let length @ ..FIELD_BYTES_MAX = u32::from_le_bytes(length) else {
            return Err(io::Error::other("oversized row"));
        };
        let mut bytes = vec![0; length as usize];
        input.read_exact(&mut bytes).map(|()| bytes)
    };
    let (key, row) = (field()?, field()?);
    Ok((!key.is_empty()).then_some((key, row)))
}
