//! Space accounting: the size of the live data, and evicting history from a disk that fills up.
//!
//! Eviction is local to a member. The replicated state still lists an evicted slice, so eviction
//! needs neither a quorum nor free space, and one small disk does not shorten the others' history.
//!
//! A TTL refresh (`Content::Kept`) adds data only if it creates a missing key.

use alloc::vec::Vec;
use core::iter::Sum;
use core::ops::{Add, Sub};

use super::Store;
use super::btree::{BTree, ByteSize};
use super::history::SliceEvents;
use super::key::{Key, Keys, ranks};
use super::keyspace::NODE_OVERHEAD;
use super::residency::{KEY_EXTRA_BYTES, REFERENCE_BYTES};
use crate::ids::V2Index;
use crate::protocol::v3::KeyRange;
use crate::protocol::{Command, Content, GuardedWrite, Operation, Path, Value, When};

const APPENDED_NAME_BYTES: usize = 21;

/// The memory that the quota does not count: of a key's place in a lease, and of a v2 TTL.
const ATTACHMENT_BYTES: u64 = 48;
const TTL_BYTES: u64 = 192;

/// An amount of live data, by the two measures that limit it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Size {
    /// As in [`Store::live_bytes`].
    pub(crate) live: u64,
    /// As in [`Store::memory_bytes`].
    pub(crate) memory: u64,
}

impl Size {
    /// Data that takes as much memory as the quota counts.
    pub(super) const fn of(bytes: u64) -> Self {
        Self {
            live: bytes,
            memory: bytes,
        }
    }

    const fn uncounted(memory: u64) -> Self {
        Self { live: 0, memory }
    }

    /// The growth when a key is written with `lease`, which may be 0.
    pub(super) fn of_attaching(lease: i64, old: Option<&Key>) -> Self {
        let is_new = lease != 0 && old.is_none_or(|old| old.lease() == 0);
        Self::uncounted(u64::from(is_new) * ATTACHMENT_BYTES)
    }

    pub(super) fn max(self, other: Self) -> Self {
        Self {
            live: self.live.max(other.live),
            memory: self.memory.max(other.memory),
        }
    }
}

impl Add for Size {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            live: self.live + other.live,
            memory: self.memory + other.memory,
        }
    }
}

impl Sub for Size {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self {
            live: self.live - other.live,
            memory: self.memory - other.memory,
        }
    }
}

impl Sum for Size {
    fn sum<I: Iterator<Item = Self>>(sizes: I) -> Self {
        sizes.fold(Self::default(), Add::add)
    }
}

/// The keys and bytes under a prefix, as its quota counts them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The size of its keys and directories, as in [`Store::live_bytes`].
    pub bytes: u64,
    /// The number of its keys.
    pub keys: u64,
}

impl Usage {
    /// The bytes that a key or directory counts besides its name and value.
    pub const OVERHEAD_BYTES: u64 = NODE_OVERHEAD;

    pub(super) fn of_keys(keys: &Keys, range: &KeyRange) -> Self {
        Self::of(&keys.paths, range) + Self::of(&keys.others, range)
    }

    fn of<V: Clone + ByteSize>(tree: &BTree<Value, V>, range: &KeyRange) -> Self {
        let ranks = ranks(tree, range);
        Self {
            bytes: tree.bytes_before(ranks.end) - tree.bytes_before(ranks.start),
            keys: ranks.len() as u64,
        }
    }
}

impl Add for Usage {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            bytes: self.bytes + other.bytes,
            keys: self.keys + other.keys,
        }
    }
}

impl Sub for Usage {
    type Output = Self;

    /// Saturates at zero.
    fn sub(self, other: Self) -> Self {
        Self {
            bytes: self.bytes.saturating_sub(other.bytes),
            keys: self.keys.saturating_sub(other.keys),
        }
    }
}

impl Operation {
    /// The node that a v2 write may create or enlarge, and the length of its value unless it is a
    /// directory. The name of an in-order key is not known yet, so zeros stand for it.
    pub(crate) fn written(&self) -> Option<(Value, Option<usize>)> {
        if let Self::Append(append) = self {
            let path = append.directory.try_child(&[b'0'; 20])?;
            let length = append.value.as_ref().map(|value| value.len());
            return Some((path.as_key().clone(), length));
        }
        let (Self::Put(put)
        | Self::Guarded {
            write: GuardedWrite::Put(put),
            ..
        }) = self
        else {
            return None;
        };
        let length = match &put.content {
            Content::Value(value) => Some(value.len()),
            Content::Kept if put.when != When::Missing => return None,
            Content::Kept => Some(0),
            Content::Directory => None,
        };
        Some((put.path.as_key().clone(), length))
    }
}

/// How many history slices to evict so that `free` bytes grow to `wanted`, given the sizes of the
/// slices from oldest to newest. All of them if that is not enough.
pub fn slices_to_evict(sizes: impl IntoIterator<Item = u64>, mut free: u64, wanted: u64) -> usize {
    let mut count = 0;
    for size in sizes {
        if free >= wanted {
            break;
        }
        free = free.saturating_add(size);
        count += 1;
    }
    count
}

impl Store {
    /// The size that the quota limits: the path, the value and 128 bytes of overhead for every
    /// key and directory.
    #[must_use]
    pub const fn live_bytes(&self) -> u64 {
        self.keyspace.bytes()
    }

    /// An estimate of the memory that the live data takes, apart from its
    /// [cached values](Self::cached_bytes).
    #[must_use]
    pub fn memory_bytes(&self) -> u64 {
        let (keyspace, keys) = (&self.keyspace, self.keyspace.footprint);
        let attachments = keyspace.leases.attachments() as u64;
        keys.fixed_bytes + keys.cached_bytes - self.cached_bytes()
            + keyspace.directories().bytes()
            + keyspace.leases.bytes()
            + attachments * ATTACHMENT_BYTES
            + self.lease_count() as u64 * TTL_BYTES
    }

    /// Counts the keys and bytes under a prefix, in O(log n).
    #[must_use]
    pub fn usage(&self, prefix: &[u8]) -> Usage {
        let (range, keys) = (KeyRange::of_prefix(prefix), self.keyspace.all());
        let mut usage = Usage::of_keys(keys, &range);
        usage.bytes += Usage::of(self.keyspace.directories(), &range).bytes;
        usage
    }

    /// How much the [`usage`](Self::usage) of `prefix` would grow by writing `name` below it: a key
    /// with a value of `length` bytes, or a directory if that is `None`.
    pub(crate) fn growth_below(&self, prefix: &[u8], name: &Value, length: Option<usize>) -> Usage {
        let (keys, bytes) = match (length, self.keyspace.all().get(name)) {
            (Some(length), Some(old)) => (0, length.saturating_sub(old.value.len()) as u64),
            (Some(length), None) => (1, (name.len() + length) as u64 + NODE_OVERHEAD),
            (None, _) if self.keyspace.is_directory(name) => (0, 0),
            (None, _) => (0, name.len() as u64 + NODE_OVERHEAD),
        };
        let path = Path::from_key(name.clone());
        let is_missing = |it: &Path| it.starts_with(prefix) && !self.keyspace.is_directory(it);
        let parents = path.iter().flat_map(Path::ancestors).take_while(is_missing);
        let bytes = bytes
            + parents
                .map(|it| it.len() as u64 + NODE_OVERHEAD)
                .sum::<u64>();
        Usage { bytes, keys }
    }

    /// The encoded size of all table rows: about what the tables take on disk when compacted.
    #[must_use]
    pub const fn row_bytes(&self) -> u64 {
        self.tracker.bytes() + self.history.open_bytes()
    }

    pub(crate) const fn open_slice_bytes(&self) -> u64 {
        self.history.open_bytes()
    }

    /// How much the live data would grow if `command` were applied now. Zero for a retry that
    /// already has a stored response.
    ///
    /// Conditions are not evaluated, because they may hold by the time the command is applied.
    #[must_use]
    pub(crate) fn growth(&self, command: &Command) -> Size {
        if command
            .client
            .as_ref()
            .is_some_and(|id| self.requests.is_answered(id))
        {
            return Size::default();
        }
        let of_ttl = |is_new: bool| Size::uncounted(u64::from(is_new) * TTL_BYTES);
        if let Operation::Append(append) = &command.operation {
            let value = append.value.as_ref().map_or(0, |value| value.len());
            // The appended name includes its slash, which is all of the root's path.
            let parent = append.directory.len() - usize::from(append.directory.is_root());
            let child = self.write_growth(parent + APPENDED_NAME_BYTES, value, None);
            return self.missing_directories(&append.directory)
                + child
                + of_ttl(append.ttl.is_some());
        }
        if let Operation::V3(call) = &command.operation {
            return self.v3_growth(&call.request);
        }
        let (Operation::Put(put)
        | Operation::Guarded {
            write: GuardedWrite::Put(put),
            ..
        }) = &command.operation
        else {
            return Size::default();
        };
        let value = match &put.content {
            Content::Value(value) => value.len(),
            Content::Kept if put.when != When::Missing => return Size::default(),
            Content::Kept | Content::Directory => 0,
        };
        let old = self.keyspace.keys().get(&*put.path);
        if old.is_none() && self.keyspace.is_directory(&put.path) {
            return Size::of(value as u64);
        }
        let parents = put.path.parent().map(|it| self.missing_directories(&it));
        parents.unwrap_or_default()
            + self.write_growth(put.path.len(), value, old)
            + of_ttl(put.ttl.is_some() && old.is_none_or(|old| old.ttl().is_none()))
    }

    /// The growth when a key with a name of `name_bytes` gets a value of `value_bytes`, without its
    /// parents. `old` is its current state.
    pub(super) fn write_growth(
        &self,
        name_bytes: usize,
        value_bytes: usize,
        old: Option<&Key>,
    ) -> Size {
        let size = |bytes: usize, is_large: bool| Size {
            live: bytes as u64,
            memory: match (is_large, self.allows_cold_values()) {
                (true, true) => REFERENCE_BYTES,
                (true, false) => REFERENCE_BYTES + bytes as u64,
                (false, _) => bytes as u64,
            },
        };
        let new = size(
            value_bytes,
            value_bytes >= self.thresholds.large_value_bytes,
        );
        match old.map(|old| size(old.value.len(), old.value.is_evictable())) {
            Some(old) => new.max(old) - old,
            None => {
                new + Size::of(name_bytes as u64 + NODE_OVERHEAD) + Size::uncounted(KEY_EXTRA_BYTES)
            }
        }
    }

    /// The size of the directories that would have to be created for `path` to be one.
    pub(super) fn missing_directories(&self, path: &Path) -> Size {
        let paths = core::iter::once(path.clone()).chain(path.ancestors());
        let missing = paths.take_while(|path| !self.keyspace.directories().contains_key(&**path));
        missing
            .map(|path| Size::of(path.len() as u64 + NODE_OVERHEAD))
            .sum()
    }

    /// Notes that this member no longer has the files of the slices through this v2 index.
    pub fn history_evicted(&mut self, through: V2Index) {
        self.history.evicted = self.history.evicted.max(through);
    }

    /// The oldest v2 index from which this member can serve a watch: [`oldest`](Self::oldest),
    /// unless it has evicted history.
    #[must_use]
    pub fn oldest_available(&self) -> V2Index {
        self.history.oldest_available()
    }

    /// Returns the history that has left memory since the last call, so that another thread can
    /// free it. Collecting starts with the first call.
    pub(crate) fn take_garbage(&mut self) -> Vec<SliceEvents> {
        self.history.garbage.replace(Vec::new()).unwrap_or_default()
    }
}
