//! Rebuilds a store from saved rows, verifying the state hash and that the tables are consistent.

use alloc::collections::BTreeMap;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;

use super::LARGE_VALUE_BYTES;
use super::auth::Auth;
use super::backlog::Backlog;
use super::cluster::ClusterRow;
use super::history::{History, SliceInfo, UNHASHED};
use super::key::Key;
use super::keyspace::{DirectoryRow, KeyRow, Keyspace, LoadedKeys};
use super::lease::{LeaseRow, Leases};
use super::record::Record;
use super::request::{RequestKey, Requests};
use super::reserved;
use super::row::{FORMAT, Head, Row, RowKey};
use super::tombstones::Tombstones;
use super::tracker::{ChangeTracker, KeySums};
use super::v3::{Purge, Revisions, SharedLease, SharedLeases, TTL_MAX};
use super::valued::Scheme;
use super::{Capacity, Event, Stored};
use super::{Member, Settings, Store, StoreStats};
use crate::encoding;
use crate::ids::{ChangeId, LeaseId, NodeId, V2Index};
use crate::membership::{ClusterFormat, Configuration};
use crate::protocol::Value;
use crate::store::SystemTable;
use crate::thresholds::Thresholds;

/// A larger counter indicates corruption: no store reaches it, and it could overflow.
const COUNTER_MAX: u64 = 1 << 62;

const DUPLICATE_ROW: &str = "duplicate row, or row does not match its key";

/// Why saved rows do not form a valid store. None of these errors is recoverable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LoadError {
    /// A row key is malformed or unknown.
    Key {
        /// The key, escaped.
        key: String,
    },
    /// A row is malformed.
    Row {
        /// The key, escaped.
        key: String,
    },
    /// The head row is missing, so the tables are empty or incomplete.
    NoHead,
    /// The rows have an unsupported format version.
    Format {
        /// The version in the head row.
        found: u16,
    },
    /// The state hash does not match, so rows are missing, extra or altered.
    Hash {
        /// The hash that was saved.
        expected: u128,
        /// The hash of the loaded rows.
        found: u128,
    },
    /// The rows contradict each other.
    Inconsistent {
        /// The escaped key or the table concerned.
        at: String,
        /// A description of the inconsistency.
        what: &'static str,
    },
}

impl fmt::Display for LoadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Key { key } => write!(f, "unknown row key {key}"),
            Self::Row { key } => write!(f, "the row {key} cannot be read"),
            Self::NoHead => write!(f, "the head row is missing"),
            Self::Format { found } => {
                write!(
                    f,
                    "rows of format {found}, where this version reads {FORMAT}"
                )
            }
            Self::Hash { expected, found } => {
                write!(
                    f,
                    "the rows have the hash {found:032x}, not {expected:032x} as when saved"
                )
            }
            Self::Inconsistent { at, what } => write!(f, "{at}: {what}"),
        }
    }
}

impl core::error::Error for LoadError {}

impl Store {
    /// Rebuilds a store from encoded keys and rows, as [`Changes::encode`] produces them. Each key
    /// must occur once, in any order. Closed history slices are not loaded.
    ///
    /// # Errors
    /// A [`LoadError`] for the first problem found.
    ///
    /// [`Changes::encode`]: super::Changes::encode
    pub fn load<K: AsRef<[u8]>, V: AsRef<[u8]>>(
        rows: impl IntoIterator<Item = (K, V)>,
    ) -> Result<Self, LoadError> {
        let (mut loader, mut scratch) = (Loader::default(), Vec::new());
        for (key, row) in rows {
            loader.add(DecodedRow::new(key.as_ref(), row.as_ref(), &mut scratch)?)?;
        }
        loader.finish()
    }
}

/// A saved row, ready for a [`Loader`]. Decoding is most of the work of loading a store, and can be
/// spread over threads.
#[derive(Debug)]
pub struct DecodedRow(Decoded);

#[derive(Debug)]
enum Decoded {
    Key {
        name: Value,
        state: Key,
        sums: KeySums,
    },
    Event(Record),
    Other(RowKey, Row),
}

impl DecodedRow {
    /// Decodes a row. `scratch` is a reusable buffer whose contents are ignored.
    ///
    /// # Errors
    /// The key or the row is malformed.
    pub fn new(key: &[u8], row: &[u8], scratch: &mut Vec<u8>) -> Result<Self, LoadError> {
        Self::with_values(key, row, [None, None], scratch)
    }

    /// Like [`new`](Self::new), for a key or an event whose value or previous value is `filed`.
    /// Such a value is empty in `row`. It may be cold only from cluster format 6 on.
    ///
    /// # Errors
    /// The key or the row is malformed.
    pub fn with_values(
        key: &[u8],
        row: &[u8],
        filed: [Option<Stored>; 2],
        scratch: &mut Vec<u8>,
    ) -> Result<Self, LoadError> {
        let escaped = || key.escape_ascii().to_string();
        let row_key = RowKey::decode(key).ok_or_else(|| LoadError::Key { key: escaped() })?;
        // `unescape` returns the name of a client's key, and `None` for a system row.
        if let RowKey::Key(stored_name) = &row_key
            && let Some(name) = reserved::unescape(stored_name)
        {
            let [value, _] = filed;
            let state = Key::decode(row, value).ok_or_else(|| LoadError::Row { key: escaped() })?;
            // The format is not known yet, but only a store with digests has cold values.
            let scheme = state
                .value
                .cold()
                .map_or(Scheme::Bytes, |_| Scheme::Digests);
            let sums = KeySums::of(&row_key, &state, scheme, scratch);
            return Ok(Self(Decoded::Key { name, state, sums }));
        }
        if let RowKey::Event(id) = row_key {
            let event =
                Event::decode(row, filed).ok_or_else(|| LoadError::Row { key: escaped() })?;
            if event.id != id {
                return Err(inconsistent(escaped(), DUPLICATE_ROW));
            }
            return Ok(Self(Decoded::Event(event.into())));
        }
        let row = Row::decode(&row_key, row).ok_or_else(|| LoadError::Row { key: escaped() })?;
        Ok(Self(Decoded::Other(row_key, row)))
    }
}

/// Does what [`Store::load`] does, one row at a time. It is fastest with keys in order.
#[derive(Default)]
pub struct Loader(LoadedRows);

impl Loader {
    /// Adds a row.
    ///
    /// # Errors
    /// The row is malformed, or was added before.
    pub fn add(&mut self, row: DecodedRow) -> Result<(), LoadError> {
        match row.0 {
            Decoded::Event(record) => {
                self.0.events.push(record);
                Ok(())
            }
            Decoded::Key { name, state, sums } => {
                self.0.key_sums.add(sums);
                self.0.keys.add(name, state);
                Ok(())
            }
            Decoded::Other(key, row) => self.0.read(key, row),
        }
    }

    /// Decodes and adds a row in canonical encoding. Once the rows have shown cluster format 6,
    /// `file` gets each large value of a key or an event, and may return its cold form.
    ///
    /// # Errors
    /// The row is malformed, or was added before.
    pub fn add_filing(
        &mut self,
        key: &[u8],
        row: &[u8],
        mut file: impl FnMut(&Stored) -> Option<Stored>,
    ) -> Result<(), LoadError> {
        let mut scratch = core::mem::take(&mut self.0.scratch);
        let mut row = DecodedRow::new(key, row, &mut scratch)?;
        self.0.scratch = scratch;
        let (allows_cold, count) = (
            self.0.cluster.format() >= ClusterFormat::V6,
            &mut self.0.filed,
        );
        let mut replace = |value: &mut Stored| {
            if let Some(bytes) = value
                .resident()
                .ok()
                .filter(|it| it.len() >= LARGE_VALUE_BYTES)
            {
                // Not every key has a v2 index that could identify its value.
                *count += 1;
                let large = Stored::new(bytes, V2Index(*count), LARGE_VALUE_BYTES, true);
                *value = file(&large).unwrap_or(large);
            }
        };
        match &mut row.0 {
            Decoded::Key { state, .. } if allows_cold => replace(&mut state.value),
            Decoded::Event(record) if allows_cold => {
                let mut event = record.event().into_owned();
                event.values_mut().into_iter().flatten().for_each(replace);
                *record = event.into();
            }
            Decoded::Key { .. } | Decoded::Event(_) | Decoded::Other(..) => {}
        }
        self.add(row)
    }

    /// Adds an event of the open history slice that has lost a value. Its values in `row` are
    /// ignored, and `row_bytes` is the length of the original row.
    ///
    /// The store then keeps no event from before it was loaded: see [`Store::lost_slice`]. Its
    /// state hash cannot be verified, so the caller must have verified the checksums of all other
    /// rows.
    ///
    /// # Errors
    /// The row is not an event, or was added before.
    pub fn add_without_values(&mut self, row: DecodedRow, row_bytes: u64) -> Result<(), LoadError> {
        let Decoded::Event(record) = &row.0 else {
            return Err(inconsistent("history", "only an event can be lost"));
        };
        let key_bytes = RowKey::Event(record.id()).encode().len() as u64;
        self.0.lost_sizes.insert(record.id(), key_bytes + row_bytes);
        self.add(row)
    }

    /// Builds and verifies the store.
    ///
    /// # Errors
    /// The first problem found.
    pub fn finish(self) -> Result<Store, LoadError> {
        self.0.into_store()
    }
}

impl fmt::Debug for Loader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Loader").finish_non_exhaustive()
    }
}

#[derive(Default)]
struct LoadedRows {
    tracker: ChangeTracker,
    keys: LoadedKeys,
    key_sums: KeySums,
    capacities: BTreeMap<NodeId, Capacity>,
    revisions: Revisions,
    purge: Option<Purge>,
    slice_revisions: BTreeMap<u64, i64>,
    shared_leases: SharedLeases,
    directories: Vec<(Value, DirectoryRow)>,
    tombstones: Vec<(Value, ChangeId)>,
    requests: Requests,
    head: Option<Arc<Head>>,
    settings: Arc<Settings>,
    configuration: Arc<Configuration>,
    cluster: ClusterRow,
    members: BTreeMap<NodeId, Arc<Member>>,
    auth: Auth,
    leases: Vec<(LeaseId, LeaseRow)>,
    slices: Vec<Arc<SliceInfo>>,
    events: Vec<Record>,
    lost_sizes: BTreeMap<ChangeId, u64>,
    /// The number of values that `add_filing` has found, and its buffer.
    filed: u64,
    scratch: Vec<u8>,
}

impl LoadedRows {
    /// Adds a row other than a key or an event to the state hash, and keeps it for its table.
    fn read(&mut self, row_key: RowKey, row: Row) -> Result<(), LoadError> {
        let escaped = || row_key.encode().escape_ascii().to_string();
        // `Store::hash` adds the head and the revisions.
        let is_hashed_elsewhere = matches!(row_key, RowKey::Head)
            || matches!(&row_key, RowKey::Key(name) if **name == *SystemTable::Revisions.prefix());
        let bytes = match is_hashed_elsewhere {
            true => 0,
            false => self.tracker.hash_add(&row_key, &row),
        };
        // A row is invalid if it was read before, or if the ID in it differs from that in its key.
        let is_valid = match (row_key.clone(), row) {
            (_, Row::Head(head)) => self.head.replace(head).is_none(),
            (_, Row::Settings(settings)) => {
                self.settings = settings;
                true
            }
            (_, Row::Configuration(configuration)) => {
                self.configuration = configuration;
                true
            }
            (RowKey::Member(node), Row::Member(member)) => {
                self.members.insert(node, member).is_none()
            }
            (RowKey::Key(key), Row::Key(row)) if !key.starts_with(SystemTable::Auth.prefix()) => {
                self.read_reserved(&key, &row)
                    .ok_or_else(|| LoadError::Row { key: escaped() })?;
                true
            }
            (RowKey::Tombstone(key), Row::Tombstone(id)) => {
                self.tombstones.push((key, id));
                true
            }
            (RowKey::Directory(key), Row::Directory(row)) => {
                self.directories.push((key, row));
                true
            }
            (RowKey::Lease(id), Row::Lease(row)) => {
                self.leases.push((id, row));
                true
            }
            (RowKey::Opaque(id), Row::Answer(response)) => {
                self.requests
                    .insert(RequestKey::Opaque(id), response, bytes)
            }
            (RowKey::Numbered(client, sequence), Row::Answer(response)) => {
                let request_id = RequestKey::Numbered(client, sequence);
                self.requests.insert(request_id, response, bytes)
            }
            (RowKey::Session(client), Row::Session(session)) => {
                self.requests.restore_session(client, session)
            }
            (_, Row::Forgotten(at)) => self.requests.restore_forgotten(at),
            (RowKey::Slice(id), Row::Slice(info)) => {
                let matches_key = info.id == id;
                self.slices.push(info);
                matches_key
            }
            (key, row) => self.auth.restore(key, row),
        };
        if !is_valid {
            return Err(inconsistent(escaped(), DUPLICATE_ROW));
        }
        Ok(())
    }

    /// Loads a system row (see `reserved`). Returns `None` if it is malformed.
    fn read_reserved(&mut self, name: &[u8], row: &KeyRow) -> Option<()> {
        match SystemTable::of(name)? {
            (SystemTable::Cluster, []) => self.cluster = ClusterRow::decode(row)?,
            (SystemTable::Revisions, []) => {
                self.revisions = encoding::take(&row.value).ok()?;
                // `Store::hash` does not hash this row as it was saved, but rebuilds it from the
                // decoded value. Corruption in the row's other fields (version, indexes and lease)
                // would go unnoticed, so compare the saved row with the rebuilt one here.
                let (_, rebuilt) = self.revisions.row();
                if !matches!(rebuilt, Row::Key(rebuilt) if rebuilt == *row) {
                    return None;
                }
            }
            (SystemTable::Leases, id) => {
                let id = i64::from_be_bytes(id.try_into().ok()?);
                let lease: SharedLease = encoding::take(&row.value).ok()?;
                if id == 0 || !(1..=TTL_MAX).contains(&lease.ttl) {
                    return None;
                }
                self.shared_leases.replace(id, Some(lease));
            }
            (SystemTable::SliceRevisions, index) => {
                let index = u64::from_be_bytes(index.try_into().ok()?);
                self.slice_revisions
                    .insert(index, encoding::take(&row.value).ok()?);
            }
            (SystemTable::Capacities, _) => {
                let capacity: Capacity = encoding::take(&row.value).ok()?;
                self.capacities.insert(capacity.member, capacity);
            }
            (SystemTable::Purge, []) => self.purge = Some(encoding::take(&row.value).ok()?),
            (SystemTable::Cluster | SystemTable::Revisions | SystemTable::Auth, _)
            | (SystemTable::Purge, _) => return None,
        }
        Some(())
    }

    fn into_store(mut self) -> Result<Store, LoadError> {
        let head = self.head.take().ok_or(LoadError::NoHead)?;
        if head.format != FORMAT {
            return Err(LoadError::Format { found: head.format });
        }
        let (v2_index, oldest_v2_index) = (head.revision, head.oldest);
        let largest_counter = head
            .applied
            .index
            .0
            .max(head.applied.term.0)
            .max(v2_index.0)
            .max(self.revisions.current.cast_unsigned());
        if largest_counter > COUNTER_MAX || oldest_v2_index.0 > COUNTER_MAX {
            return Err(inconsistent("head", "a counter is out of range"));
        }
        self.slices.sort_by_key(|info| info.id);
        self.events.sort_by_key(Record::id);
        let slices = core::mem::take(&mut self.slices);
        let events = core::mem::take(&mut self.events);
        let keyspace = Keyspace::restore(self.keys, self.directories, self.shared_leases)
            .map_err(|key| inconsistent(key, DUPLICATE_ROW))?;
        let tombstones =
            Tombstones::restore(self.tombstones).map_err(|key| inconsistent(key, DUPLICATE_ROW))?;
        if Scheme::of(self.cluster.format()) == Scheme::Digests {
            self.tracker.switch_to_digests();
        }
        self.tracker.add_hashed(self.key_sums);
        let mut history = History::restore(&mut self.tracker, oldest_v2_index, slices, events);
        history.v3_floor = self.revisions.retained;
        let mut store = Store {
            keyspace,
            tombstones,
            backlog: Backlog::default(),
            thresholds: Thresholds::default(),
            work: crate::work::Meter::default(),
            v3: self.revisions.into_state(),
            leases: Leases::default(),
            requests: self.requests,
            history,
            settings: self.settings,
            configuration: self.configuration,
            cluster: self.cluster,
            members: self.members,
            capacities: self.capacities,
            auth: Arc::new(self.auth),
            older_views: super::OlderViews::default(),
            tracker: self.tracker,
            applied: head.applied,
            clock: head.clock,
            v2_index,
            v2_index_before: v2_index,
            stats: StoreStats::default(),
            lease_stats: super::LeaseStats::default(),
        };
        store.v3.purge = self.purge;
        // What the open slice must have added to the saved hash, if all other rows are intact.
        let other_rows = store.hash().wrapping_sub(store.history.open_hash());
        let saved_hash = head.hash.wrapping_sub(other_rows);
        let is_unhashed = saved_hash == UNHASHED && !store.history.open_rows().is_empty();
        let is_lost = is_unhashed || !self.lost_sizes.is_empty();
        // Verify the hash first, so that corruption is not reported as an inconsistency.
        if !is_lost && store.hash() != head.hash {
            return Err(LoadError::Hash {
                expected: head.hash,
                found: store.hash(),
            });
        }
        let broken = |description| inconsistent("history", description);
        store.history.check(v2_index).map_err(broken)?;
        let format_has_v3 = store.cluster_format() >= ClusterFormat::V3;
        if format_has_v3 != store.has_v3()
            || !store
                .history
                .restore_revisions(self.slice_revisions, store.v3.revision)
        {
            return Err(broken("inconsistent v3 revisions"));
        }
        if let Some(purge) = store.v3.purge
            && (purge.index > head.applied.index
                || !(1..=store.v3.revision).contains(&purge.revision))
        {
            return Err(broken("the last purge is in the future"));
        }
        let bad_key = |(key, description): (Value, _)| inconsistent(key, description);
        store.keyspace.check(store.v3.revision).map_err(bad_key)?;
        let is_live = |key: &&Value| store.keyspace.keys().contains_key(*key);
        if let Some(key) = store.tombstones.keys().find(is_live) {
            return Err(inconsistent(key, "a key has a tombstone"));
        }
        store.attach(self.leases)?;
        if is_lost {
            (store.history).lose(&mut store.tracker, &self.lost_sizes, saved_hash, v2_index);
        }
        Ok(store)
    }
}

impl Store {
    /// Restores the saved v2 TTLs, each of which is a lease of a single node (a key or directory).
    /// Checks that they correspond one to one to the nodes with a TTL.
    fn attach(&mut self, leases: Vec<(LeaseId, LeaseRow)>) -> Result<(), LoadError> {
        let mut attached = 0_usize;
        for (id, row) in leases {
            let Some(node) = self.keyspace.lease_holder(&row.path, id) else {
                return Err(inconsistent(&row.path, "lease belongs to another key"));
            };
            let created = node.changed().created();
            if id < LeaseId::PRIVATE || !self.leases.restore(id, row, created) {
                return Err(inconsistent(id, "duplicate or out-of-range lease ID"));
            }
            attached += 1;
        }
        let needed = self
            .keyspace
            .nodes()
            .filter(|(_, node)| node.lease().is_some());
        if needed.count() != attached {
            return Err(inconsistent("lease", "a node's lease is missing"));
        }
        Ok(())
    }
}

fn inconsistent(at: impl fmt::Display, what: &'static str) -> LoadError {
    LoadError::Inconsistent {
        at: at.to_string(),
        what,
    }
}
