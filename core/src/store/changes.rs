//! The contents of a checkpoint: rows changed and history slices closed since the previous one.
//!
//! The state hash is saved in the head row, which is itself hashed with that field set to 0.

use alloc::sync::Arc;
use alloc::vec::Vec;

use super::Store;
use super::cluster::ClusterRow;
use super::history::{SliceEvents, SliceId, SliceInfo};
use super::record::Record;
use super::request::RequestKey;
use super::reserved;
use super::row::{self, Head, Row, RowKey};
use super::tracker::{ChangedRows, Written};
use super::value_source::{OlderViews, ValueSource};
use super::valued::{SplitRow, Valued};
use crate::ids::LogId;
use crate::protocol::Value;

/// Everything that changed since the last checkpoint. The driver first writes the files of the
/// closed slices, then applies the rows to the tables atomically.
#[derive(Clone, Debug)]
pub struct Changes {
    /// The last entry that these changes include.
    pub applied: LogId,
    /// The state hash after these changes.
    pub hash: u128,
    /// The changed rows.
    pub rows: ChangedRows,
    /// The new events of the open history slice, in order.
    pub history: Vec<Record>,
    /// The slices closed since the last checkpoint, oldest first. Each becomes an immutable file,
    /// which must be synced before the rows are written. A [lost slice](Store::lost_slice) is left
    /// out, so it appears in `slices` without ever having a file.
    pub closed: Vec<ClosedSlice>,
    /// All retained slices, oldest first. Other slice files can be deleted once the rows are
    /// durable.
    pub slices: Vec<Arc<SliceInfo>>,
    /// The views that may still read values which these changes replace.
    pub older_views: OlderViews,
}

/// A closed history slice with its events.
#[derive(Clone, Debug)]
pub struct ClosedSlice {
    /// Its metadata.
    pub info: Arc<SliceInfo>,
    /// Its events.
    pub events: SliceEvents,
    /// How many of its leading events may be in the tables and must be deleted there.
    pub(super) stored: usize,
}

impl Changes {
    /// Like [`split`](Self::split), but in canonical encoding.
    ///
    /// # Panics
    /// If a value is cold.
    pub fn encode(&self) -> impl Iterator<Item = (Vec<u8>, Option<Vec<u8>>)> + '_ {
        let source = ValueSource::default();
        let join = move |row: SplitRow| row.join(&source).expect("no value is cold");
        self.split().map(move |(key, row)| (key, row.map(&join)))
    }

    /// Encodes the rows for the tables, sorted by key and without duplicates. `None` deletes a row.
    /// Encoding is lazy so that it can run outside the driver's event loop.
    pub fn split(&self) -> impl Iterator<Item = (Vec<u8>, Option<SplitRow>)> + '_ {
        let encode =
            |(key, row): (&RowKey, Option<&Written>)| (key.encode(), row.map(Written::split));
        // The rows of history events come in order too, from oldest to newest: deletions for
        // dropped slices (among `rows`), deletions for closed slices (`removed`), and the open
        // slice's new events (`added`).
        let removed = self
            .closed
            .iter()
            .flat_map(|slice| &slice.events[..slice.stored]);
        let removed = removed.map(|event| (RowKey::Event(event.id()).encode(), None));
        let added = self.history.iter();
        let added = added.map(|event| (RowKey::Event(event.id()).encode(), Some(event.split())));
        let (mut rows, mut events) = (self.rows.iter().peekable(), removed.chain(added));
        core::iter::from_fn(move || {
            // `RowKey::Auth` is the first key after those of history events.
            let before = rows.next_if(|(key, _)| **key < RowKey::Auth).map(encode);
            (before.or_else(|| events.next())).or_else(|| rows.next().map(encode))
        })
    }

    /// How many rows [`split`](Self::split) yields: a measure of the work. It sorts the deletions,
    /// so call it outside the driver's event loop.
    #[must_use]
    pub fn len(&self) -> usize {
        let removed: usize = self.closed.iter().map(|slice| slice.stored).sum();
        self.rows.len() + removed + self.history.len()
    }

    /// Whether there is nothing to write.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty() && self.len() == 0
    }
}

impl Store {
    /// Takes the changes made since the last call, for a checkpoint.
    #[must_use]
    pub fn take_changes(&mut self) -> Changes {
        assert!(!self.is_mid_entry(), "an entry is partly applied");
        self.finish_backlog();
        let mut rows = self.tracker.take();
        if let Some((key, row)) = self.revisions_row() {
            rows.write(key, row);
        }
        rows.write(RowKey::Head, Row::Head(Arc::new(self.head(self.hash()))));
        let (closed, history) = self.history.take();
        let has_cold = self.has_cold_values();
        (self.keyspace.all_mut().source).advance(has_cold, &mut self.older_views);
        Changes {
            older_views: self.older_views.clone(),
            applied: self.applied,
            hash: self.hash(),
            rows,
            history,
            closed,
            slices: self.history.slices().cloned().collect(),
        }
    }

    /// Returns the changes of a failed checkpoint to the store. Newer changes take precedence.
    pub fn merge_back(&mut self, changes: Changes) {
        assert!(
            changes.applied <= self.applied,
            "changes of {} from the future",
            changes.applied
        );
        self.history.merge_back(&changes.closed, &changes.history);
        self.tracker.merge_back(changes.rows);
    }

    /// Records that a checkpoint through `applied` is durable. Closed slices that are on disk are
    /// dropped from memory, oldest first, until at most `hot_bytes` remain. The state and its hash
    /// do not change.
    pub fn checkpointed(&mut self, applied: LogId, hot_bytes: usize) {
        assert!(
            applied <= self.applied,
            "a checkpoint of {applied} from the future"
        );
        self.history.checkpointed(applied, hot_bytes as u64);
    }

    /// The current value of the key whose row has the encoded key `row_key`, if there is one.
    #[must_use]
    pub(crate) fn value_of_row(&self, row_key: &[u8]) -> Option<Value> {
        let RowKey::Key(name) = RowKey::decode(row_key)? else {
            return None;
        };
        let key = self.keyspace.all().get(&reserved::unescape(&name)?)?;
        key.value.resident().ok()
    }

    /// The resident values that the row with the encoded key `row_key` has now, if it is a key, a
    /// stored response or an event of the open slice.
    #[must_use]
    pub fn values_of_row(&self, row_key: &[u8]) -> Vec<Value> {
        let response = |id| {
            let values = self.requests.event(&id).map(|event| event.values());
            Vec::from_iter(values.into_iter().flatten().flatten().cloned())
        };
        match RowKey::decode(row_key) {
            Some(RowKey::Event(id)) => {
                let rows = self.history.open_rows();
                let position = rows.binary_search_by_key(&id, Record::id);
                let event = position.ok().and_then(|position| rows[position].shared());
                let values = event.into_iter().flat_map(|event| event.values()).flatten();
                values.filter_map(|value| value.resident().ok()).collect()
            }
            Some(RowKey::Opaque(id)) => response(RequestKey::Opaque(id)),
            Some(RowKey::Numbered(client, sequence)) => {
                response(RequestKey::Numbered(client, sequence))
            }
            _ => Vec::from_iter(self.value_of_row(row_key)),
        }
    }

    /// The open history slice, while it has events that [lost their
    /// values](super::Loader::add_without_values). Until it closes, the store cannot be copied:
    /// its encoded rows would not load. A replica has it closed as soon as possible.
    #[must_use]
    pub fn lost_slice(&self) -> Option<SliceId> {
        self.history.lost_slice()
    }

    /// Whether other members have the same [`hash`](Self::hash) at the same index. That is not so
    /// after a purge of only a part of the lost events, until the rest of their slice is dropped.
    #[must_use]
    pub fn is_hash_comparable(&self) -> bool {
        !self.history.has_unhashed_slice()
    }

    /// The hash of the state: equal on all replicas at one applied index, unless there is a
    /// [backlog](Self::has_backlog) or it is [not comparable](Self::is_hash_comparable).
    #[must_use]
    pub fn hash(&self) -> u128 {
        let head = Row::Head(Arc::new(self.head(0)));
        let mut scratch = Vec::with_capacity(128);
        let rows = [(RowKey::Head, head)]
            .into_iter()
            .chain(self.revisions_row());
        rows.fold(self.tracker.hash(), |hash, (key, row)| {
            hash.wrapping_add(row::hash_and_size(&key, &row, &mut scratch).0)
        })
    }

    /// Recomputes the state hash from every row, in linear time. Meant for tests.
    #[must_use]
    pub fn recompute_hash(&self) -> u128 {
        let (scheme, mut scratch) = (self.tracker.scheme(), Vec::new());
        let mut hashes = Vec::from_iter(self.history.slices().map(|slice| slice.hash));
        for (key, row) in self.plain_rows(0) {
            hashes.push(row::hash_and_size(&key, &row, &mut scratch).0);
        }
        for event in self.history.open_rows().iter().map(Record::event) {
            hashes.push(event.hash(&RowKey::Event(event.id), scheme, &mut scratch).0);
        }
        for (name, key) in self.keyspace.key_rows() {
            hashes.push(key.hash(&name, scheme, &mut scratch).0);
        }
        hashes.into_iter().fold(0, u128::wrapping_add)
    }

    /// Like [`split`](Self::split), but in canonical encoding. Meant for tests.
    ///
    /// # Panics
    /// If a cold value cannot be read.
    pub fn encode(&self) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> + '_ {
        let join = |row: SplitRow| row.join(self.source()).expect("the value is readable");
        self.split().map(move |(key, row)| (key, join(row)))
    }

    /// Encodes every row as a complete checkpoint would store it, sorted by key. That omits lost
    /// events and those of closed slices. The rows of clients' keys, which are most of the data,
    /// are encoded one at a time.
    pub fn split(&self) -> impl Iterator<Item = (Vec<u8>, SplitRow)> + '_ {
        let plain = self.plain_rows(self.hash());
        let mut others =
            Vec::from_iter(plain.map(|(key, row)| (key.encode(), row.encode().into())));
        let events = self.history.open_rows().iter();
        others.extend(events.map(|it| (RowKey::Event(it.id()).encode(), it.split())));
        others.sort_by(|a, b| a.0.cmp(&b.0));
        let mut others = others.into_iter().peekable();
        let keys = self.keyspace.key_rows();
        let mut keys = keys
            .map(|(name, key)| (name.encode(), key.split()))
            .peekable();
        core::iter::from_fn(move || {
            let key = keys.next_if(|key| others.peek().is_none_or(|other| key.0 < other.0));
            key.or_else(|| others.next())
        })
    }

    fn head(&self, hash: u128) -> Head {
        Head {
            format: row::FORMAT,
            applied: self.applied,
            clock: self.clock,
            revision: self.v2_index,
            oldest: self.history.oldest(),
            hash,
        }
    }

    /// All rows except keys and events, with `hash` as the state hash in the head row.
    fn plain_rows(&self, hash: u128) -> impl Iterator<Item = (RowKey, Row)> + '_ {
        let once = [
            (RowKey::Head, Row::Head(Arc::new(self.head(hash)))),
            (RowKey::Settings, Row::Settings(self.settings.clone())),
            (
                RowKey::Configuration,
                Row::Configuration(self.configuration.clone()),
            ),
        ];
        let members = self.members.iter();
        let members = members.map(|(id, row)| (RowKey::Member(*id), Row::Member(row.clone())));
        let slices = self.history.slices();
        let slices = slices.map(|info| (RowKey::Slice(info.id), Row::Slice(info.clone())));
        once.into_iter()
            .chain(members)
            .chain(self.cluster.row().map(|row| (ClusterRow::key(), row)))
            .chain(self.revisions_row())
            .chain(self.last_purge().map(|purge| purge.row()))
            .chain(self.history.revision_rows())
            .chain(self.keyspace.leases.rows())
            .chain(self.keyspace.directory_rows())
            .chain(self.tombstones.rows())
            .chain(self.leases.rows())
            .chain(self.requests.rows())
            .chain(slices)
            .chain(self.auth.rows())
            .chain(self.capacity_rows())
    }
}
