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
use super::tracker::ChangedRows;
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
    /// Encodes the rows for the tables, sorted by key and without duplicates. `None` deletes a row.
    /// Encoding is lazy so that it can run outside the driver's event loop.
    pub fn encode(&self) -> impl Iterator<Item = (Vec<u8>, Option<Vec<u8>>)> + '_ {
        let encode = |(key, row): (&RowKey, Option<&Row>)| {
            // A key that is queued as the event that wrote it is stored as a key.
            let row = row.map(|row| {
                let key = if let Row::Event(event) = row {
                    event.key_after()
                } else {
                    None
                };
                key.map_or_else(|| row.encode(), |key| key.encode())
            });
            (key.encode(), row)
        };
        // The rows of history events come in order too, from oldest to newest: deletions for
        // dropped slices (among `rows`), deletions for closed slices (`removed`), and the open
        // slice's new events (`added`).
        let removed = self
            .closed
            .iter()
            .flat_map(|slice| &slice.events[..slice.stored]);
        let removed = removed.map(|event| (RowKey::Event(event.id()).encode(), None));
        let added = self.history.iter();
        let added = added.map(|event| (RowKey::Event(event.id()).encode(), Some(event.encode())));
        let (mut rows, mut events) = (self.rows.iter().peekable(), removed.chain(added));
        core::iter::from_fn(move || {
            // `RowKey::Auth` is the first key after those of history events.
            let before = rows.next_if(|(key, _)| **key < RowKey::Auth).map(encode);
            (before.or_else(|| events.next())).or_else(|| rows.next().map(encode))
        })
    }

    /// The most rows that [`encode`](Self::encode) yields: a measure of the work.
    #[must_use]
    pub fn len(&self) -> usize {
        let removed: usize = self.closed.iter().map(|slice| slice.stored).sum();
        self.rows.len() + removed + self.history.len()
    }

    /// Whether there is nothing to write.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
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
        Changes {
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
        Some(key.value.clone())
    }

    /// The values that the row with the encoded key `row_key` has now, if it is a key, a stored
    /// response or an event of the open slice.
    #[must_use]
    pub fn values_of_row(&self, row_key: &[u8]) -> Vec<Value> {
        let response = |id| self.requests.event(&id).map(|event| &**event);
        let event = match RowKey::decode(row_key) {
            Some(RowKey::Event(id)) => {
                let rows = self.history.open_rows();
                let position = rows.binary_search_by_key(&id, Record::id);
                position.ok().and_then(|position| rows[position].shared())
            }
            Some(RowKey::Opaque(id)) => response(RequestKey::Opaque(id)),
            Some(RowKey::Numbered(client, sequence)) => {
                response(RequestKey::Numbered(client, sequence))
            }
            _ => return Vec::from_iter(self.value_of_row(row_key)),
        };
        let nodes = event.map(|event| [Some(&event.node), event.previous.as_ref()]);
        let nodes = nodes.into_iter().flatten().flatten();
        nodes.filter_map(|node| node.value.clone()).collect()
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
        let mut scratch = Vec::new();
        let mut hash = 0_u128;
        for (key, row) in self.rows(0) {
            hash = hash.wrapping_add(row::hash_encoded(&key, &row, &mut scratch));
        }
        for slice in self.history.slices() {
            hash = hash.wrapping_add(slice.hash);
        }
        hash
    }

    /// Encodes every row as a complete checkpoint would store it, sorted by key. The rows of
    /// clients' keys, which are most of the data, are encoded one at a time.
    pub fn encode(&self) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> + '_ {
        let encode = |(key, row): (RowKey, Vec<u8>)| (key.encode(), row);
        let mut others = Vec::from_iter(self.other_rows(self.hash()).map(encode));
        others.sort();
        let mut others = others.into_iter().peekable();
        let mut keys = self.key_rows().map(encode).peekable();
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

    /// All rows except lost events and those of closed slices, with `hash` as the state hash in the
    /// head row.
    pub(super) fn rows(&self, hash: u128) -> impl Iterator<Item = (RowKey, Vec<u8>)> + '_ {
        self.other_rows(hash).chain(self.key_rows())
    }

    fn key_rows(&self) -> impl Iterator<Item = (RowKey, Vec<u8>)> + '_ {
        (self.keyspace.key_rows()).map(|(name, key)| (name, key.encode()))
    }

    fn other_rows(&self, hash: u128) -> impl Iterator<Item = (RowKey, Vec<u8>)> + '_ {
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
        let events = self.history.open_rows().iter();
        let events = events.map(|event| (RowKey::Event(event.id()), event.encode()));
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
            .map(|(key, row)| (key, row.encode()))
            .chain(events)
    }
}
