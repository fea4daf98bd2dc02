//! Loads the store from the tables and their value files, on several threads.
//!
//! A scan of the tables decodes the plain rows at once. Packed rows are set aside and decoded
//! afterwards, so that each value file is read sequentially. From cluster format 6 on, the large
//! values of keys and events stay cold, so those rows are decoded at once too.

use std::num::NonZeroUsize;
use std::sync::{Arc, OnceLock};
use std::thread;

use quorate_core::membership::ClusterFormat;
use quorate_core::store::{DecodedRow, Loader, RowKind, Store, Value, ValueSource};

use crate::read_ahead::read_ahead;
use crate::rows::Bytes;
use crate::tables::Tables;
use crate::values::packed::Packed;
use crate::values::{Reader, Values, is_corruption};

const MALFORMED: &str = "a packed row is malformed";

/// Values are read by two threads per core, so that some decode while others wait for the disk.
const THREADS_MAX: usize = 16;
/// Fewer rows than this are not worth another thread.
const THREAD_ROWS_MIN: usize = 1024;

/// An encoded key and its stored row.
type Row = (Bytes, Bytes);

enum Unpacked {
    Intact(DecodedRow),
    /// An event that has lost a value, without its values, and the length of its original row.
    Lost(DecodedRow, u64),
}

/// Loads and verifies the store.
pub fn load(tables: &Tables) -> Result<Store, String> {
    let store = load_lossy(tables, tables.values())?;
    match store.lost_slice() {
        Some(_) => Err("a value in the latest history is corrupt".to_owned()),
        None => Ok(store),
    }
}

/// Like [`load`], but gives up history whose values are corrupt: see [`Store::lost_slice`]. The
/// value files may be those of another copy of the tables.
pub fn load_lossy(tables: &Tables, values: &Arc<Values>) -> Result<Store, String> {
    let mut store = load_rows(tables, values)?;
    store.set_source(ValueSource::new(values.clone()));
    Ok(store)
}

fn load_rows(tables: &Tables, values: &Values) -> Result<Store, String> {
    let format = tables.view().format();
    let (mut loader, mut scratch, mut stripped) = (Loader::default(), Vec::new(), Vec::new());
    let (mut packed, mut is_empty) = (Vec::new(), true);
    scan(tables, |(key, row)| {
        is_empty = false;
        if let Some((kind, found)) = RowKind::of(&key).zip(Packed::of_row(&key, &row)) {
            if format < ClusterFormat::V6 || kind == RowKind::Response {
                packed.push((key, row));
                return Ok(());
            }
            found.strip(&mut stripped).ok_or(MALFORMED)?;
            let filed = found
                .filed(kind, |_| Ok(None))
                .map_err(|it| it.to_string())?;
            let row = DecodedRow::with_values(&key, &stripped, filed, &mut scratch);
            return row
                .and_then(|row| loader.add(row))
                .map_err(|it| it.to_string());
        }
        if RowKind::of(&key).is_some_and(|kind| tables.can_pack(kind, &row)) {
            // The row has a large value, which the checkpoint thread can move out later.
            values.note_unpacked_row();
        }
        let added = DecodedRow::new(&key, &row, &mut scratch).and_then(|row| loader.add(row));
        added.map_err(|error| error.to_string())
    })?;
    // Before the first checkpoint there are no rows, and the WAL holds every entry.
    if is_empty {
        return Ok(Store::new());
    }
    // If a value file could not be indexed, report that cause instead of a missing value.
    let decoded = unpack(&packed, values).map_err(|what| values.open_error().unwrap_or(what))?;
    drop(packed);
    for row in decoded.into_iter().filter_map(OnceLock::into_inner) {
        let added = match row {
            Unpacked::Intact(row) => loader.add(row),
            Unpacked::Lost(row, bytes) => loader.add_without_values(row, bytes),
        };
        added.map_err(|error| error.to_string())?;
    }
    loader.finish().map_err(|error| error.to_string())
}

/// Passes each row to `visit`. Reading takes about as long as that, so it has a thread of its own.
fn scan(tables: &Tables, mut visit: impl FnMut(Row) -> Result<(), String>) -> Result<(), String> {
    if !tables.values().disk().limits().uses_threads {
        return (tables.rows()).try_for_each(|row| visit(row.map_err(|it| it.what)?));
    }
    thread::scope(|scope| {
        let mut rows = read_ahead(scope, || tables.rows(), |row| row.0.len() + row.1.len());
        rows.try_for_each(|row| visit(row.map_err(|it| it.what)?))
    })
}

/// Decodes the packed `rows`, in the order of their values on disk. The result is in the order of
/// `rows`, with one cell per row so that several threads can fill it.
fn unpack(rows: &[Row], values: &Values) -> Result<Vec<OnceLock<Unpacked>>, String> {
    let first = |(_, row): &Row| Packed::parse(row)?.references().next();
    let references: Option<Vec<_>> = rows.iter().map(first).collect();
    let references = references.ok_or(MALFORMED)?;
    let order = values
        .disk_order(&references)
        .map_err(|it| it.to_string())?;
    let decoded = Vec::from_iter(rows.iter().map(|_| OnceLock::new()));
    // Each item of `part` is a value's location and a position in `rows`.
    let decode = |part: &[(_, usize)]| -> Result<(), String> {
        // A row has one or two values. Only the first ones are in disk order, so the second ones
        // get a reader of their own.
        let planned = values.reader_for(&references, part).uncached();
        let mut readers = [planned, Reader::new(values)];
        let (mut row, mut scratch) = (Vec::new(), Vec::new());
        for (_, position) in part {
            let (key, packed) = &rows[*position];
            let unpacked = unpack_row(key, packed, &mut readers, &mut row, &mut scratch)?;
            decoded[*position].get_or_init(|| unpacked);
        }
        Ok(())
    };
    if !values.disk().limits().uses_threads {
        return decode(&order).map(|()| decoded);
    }
    let cores = thread::available_parallelism().map_or(1, NonZeroUsize::get);
    let part_rows = order.len().div_ceil(THREADS_MAX.min(2 * cores));
    let mut parts = order.chunks(part_rows.max(THREAD_ROWS_MIN));
    let first = parts.next().unwrap_or_default();
    thread::scope(|scope| {
        let others = Vec::from_iter(parts.map(|part| scope.spawn(move || decode(part))));
        decode(first)?;
        (others.into_iter()).try_for_each(|it| it.join().expect("decoding does not panic"))
    })?;
    Ok(decoded)
}

/// Decodes a packed row, with a reader for each of its values. `row` and `scratch` are buffers.
fn unpack_row(
    key: &[u8],
    packed: &[u8],
    readers: &mut [Reader<'_>; 2],
    row: &mut Vec<u8>,
    scratch: &mut Vec<u8>,
) -> Result<Unpacked, String> {
    let (kind, packed) = RowKind::of(key)
        .zip(Packed::parse(packed))
        .ok_or(MALFORMED)?;
    let mut count = 0;
    let mut read = |reference: &_| {
        count += 1;
        readers[count - 1].read(reference).map(Value::new)
    };
    let filed = match kind {
        RowKind::Response => {
            let append = |it: &_, row: &mut Vec<u8>| read(it).map(|it| row.extend_from_slice(&it));
            packed.unpack(row, append).map(|()| [None, None])
        }
        RowKind::Key | RowKind::Event => {
            packed.strip(row).ok_or(MALFORMED)?;
            packed.filed(kind, |it| read(it).map(Some))
        }
    };
    let mut decode = |filed| {
        DecodedRow::with_values(key, row, filed, scratch).map_err(|error| error.to_string())
    };
    match filed {
        Ok(filed) => decode(filed).map(Unpacked::Intact),
        Err(error) if is_corruption(&error) && kind == RowKind::Event => Ok(Unpacked::Lost(
            decode([None, None])?,
            packed.unpacked_bytes(),
        )),
        Err(error) => Err(error.to_string()),
    }
}
