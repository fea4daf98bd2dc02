//! Verifies and reads the file that `etcdctl snapshot save` writes.

use std::io::{self, Read as _, SeekFrom};

use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};

use super::history::History;
use super::merge::merge;
use super::v3_store::{Storage, Totals, V3Store};
use crate::bolt;
use crate::format::{Contents, Header, hex};

/// A database is a multiple of this size, which tells whether a checksum follows it.
const BLOCK_BYTES: u64 = 512;

/// An etcd snapshot whose checksum and structure are intact.
#[derive(Debug)]
pub struct SnapshotFile {
    /// Its data.
    pub contents: Contents,
    /// The SHA-256 of its database, in hex.
    pub checksum: String,
    /// Whether the file ends in that checksum, which a copy of `member/snap/db` does not.
    pub has_checksum: bool,
    /// The size of the file.
    pub bytes: u64,
    /// The figures that etcd's tools report.
    pub totals: Totals,
    /// The revision of its users and roles.
    pub auth_revision: u64,
}

/// The revision of a snapshot at which a move starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MoveStart {
    /// That of the last compaction, so that the copy gets all history that etcd has.
    Compacted,
    /// The last one.
    Latest,
}

impl SnapshotFile {
    /// Whether a file that begins with `start` has this format.
    #[must_use]
    pub fn is_start(start: &[u8]) -> bool {
        bolt::is_database(start)
    }

    /// Reads the keys, but not yet their values. etcd does not record when it took a snapshot, so
    /// the caller supplies the Unix time `taken_at`. Fails if the file is truncated or corrupt, has
    /// no checksum although it `needs_checksum`, or exceeds quorate's limits.
    pub fn open(
        file: impl Storage + 'static,
        taken_at: i64,
        needs_checksum: bool,
    ) -> Result<Self, String> {
        Self::read(file, taken_at, needs_checksum, None)
    }

    /// Like [`Self::open`], for the state from which a move replays etcd's writes.
    pub fn open_for_move(
        file: impl Storage + 'static,
        needs_checksum: bool,
        start: MoveStart,
    ) -> Result<Self, String> {
        Self::read(file, 0, needs_checksum, Some(start))
    }

    fn read(
        mut file: impl Storage + 'static,
        taken_at: i64,
        needs_checksum: bool,
        start: Option<MoveStart>,
    ) -> Result<Self, String> {
        let bytes = file.seek(SeekFrom::End(0)).map_err(|it| it.to_string())?;
        let trailer = bytes % BLOCK_BYTES;
        if trailer == 0 && needs_checksum {
            return Err(
                "the snapshot has no checksum, so it may be truncated; if it is a copy of \
                        etcd's member/snap/db, `snapshot restore` and `convert` take it with \
                        --skip-hash-check"
                    .to_owned(),
            );
        }
        if trailer != 0 && trailer != SHA256_OUTPUT_LEN as u64 {
            return Err(
                "the snapshot is truncated or has extra bytes; use another copy".to_owned(),
            );
        }
        let (computed, stored) = hash(&mut file, bytes - trailer).map_err(|it| it.to_string())?;
        if trailer != 0 && computed != stored {
            return Err("the snapshot is corrupt (checksum mismatch); use another copy".to_owned());
        }
        let store = match start {
            Some(start) => load_for_move(file, start)?,
            None => V3Store::load(file).map_err(|it| it.to_string())?,
        };
        // A snapshot has no v2 store and no cluster ID. `merge` fills in the index and the keys.
        let header = Header {
            cluster_id: 0,
            index: 0,
            taken_at,
            keys: 0,
        };
        Ok(Self {
            totals: store.totals,
            auth_revision: store.accounts.revision,
            contents: merge(header, Vec::new(), store)?,
            checksum: hex(&computed),
            has_checksum: trailer != 0,
            bytes,
        })
    }
}

fn load_for_move(file: impl Storage + 'static, start: MoveStart) -> Result<V3Store, String> {
    let mut history = History::new(file);
    let last = match start {
        MoveStart::Compacted => history.floor()?,
        MoveStart::Latest => i64::MAX,
    };
    let mut store =
        V3Store::load_through(history.into_file(), last).map_err(|it| it.to_string())?;
    // The copy must equal what etcd serves, even if that once came from quorate.
    store.extras.clear();
    // A snapshot has only the current leases. The keys of one that has ended since keep its ID
    // until their deletion is replayed. Its TTL does not matter, because a copy expires nothing.
    let ended = Vec::from_iter(store.missing_leases().map(|id| (id, 1)));
    store.leases.extend(ended);
    Ok(store)
}

/// The SHA-256 of the first `length` bytes, and the bytes after them.
fn hash(file: &mut impl Storage, length: u64) -> io::Result<(Vec<u8>, Vec<u8>)> {
    let (mut digest, mut buffer) = (Context::new(&SHA256), vec![0; 256 << 10]);
    file.rewind()?;
    let mut database = file.take(length);
    while let count @ 1.. = database.read(&mut buffer)? {
        digest.update(&buffer[..count]);
    }
    let mut rest = Vec::new();
    file.take(BLOCK_BYTES).read_to_end(&mut rest)?;
    Ok((digest.finish().as_ref().to_vec(), rest))
}
