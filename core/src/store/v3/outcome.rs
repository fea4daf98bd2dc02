//! The result of a v3 request. The replica only captures the state that a large range needs (see
//! `source`), and the caller evaluates the range later, on another thread.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::{IntoIter, Vec};

use super::lease::LeaseListing;
use super::partial::{Collected, Loading, Partial};
use super::plan::{PlannedOp, Planner};
use super::source::Source;
use super::{Error, KeyRange, KeyValue, Op, OpResult, Range, Reply, View};
use crate::encoding;
use crate::ids::{ChangeId, V3Revision};
use crate::protocol::v3::ensure;
use crate::store::history::WholeSlices;
use crate::store::key::{Key, Keys};
use crate::store::keyspace::{Keyspace, NODE_OVERHEAD};
use crate::store::value_source::next_chunk;
use crate::store::{
    Action, Audience, Auth, CachedResponse, Event, HistoryLost, NodeState, Path, Record,
    SliceEvents, SliceId, SliceReader,
};
use crate::store::{ColdKeys, ValueSource};
use crate::thresholds::Thresholds;
use crate::time::ClusterTime;

/// The result of HashKV for a store without keys, which is the same as in etcd.
const EMPTY_HASH: u32 = 1_084_519_789;

/// How much more than the whole store the ranges of a transaction may return. Only overlapping
/// ranges can reach this; without it, a small request could list the store thousands of times.
const OVERLAP_BYTES_MAX: u64 = 256 << 20;

/// The keys that a read compares between two checks of whether it is still wanted.
const UNCHECKED_KEYS_MAX: usize = 1 << 18;

/// The result of a request, possibly not yet evaluated. Later changes to the store do not affect
/// it.
#[derive(Clone, Debug)]
pub struct Outcome {
    revision: V3Revision,
    body: Body,
}

#[derive(Clone, Debug)]
enum Body {
    Ready(Result<Reply, Error>),
    Written(Box<Written>),
    Read(Box<Read>),
}

#[derive(Clone, Debug)]
struct Written {
    parts: Vec<Part>,
    source: ValueSource,
    loaded_bytes_max: u64,
}

#[derive(Clone, Debug)]
pub(super) enum Read {
    /// A small range that lacks only its cold values.
    Cold(Box<Partial>, ValueSource),
    Range(Range, Source),
    Txn(Op, Source),
    Hash {
        source: Source,
        revision: V3Revision,
        compact_revision: V3Revision,
    },
    Leases {
        listing: LeaseListing,
        keyspace: Keyspace,
        auth: Arc<Auth>,
        user: Option<String>,
        is_cheap: bool,
    },
}

/// The result of one operation of a transaction. A `Branch` is followed by the results of its `len`
/// operations, and a `Deferred` range is still to be read from its `source`.
#[derive(Clone, Debug)]
pub(super) enum Part {
    Ready(OpResult),
    /// A delete. It has its `records` if the client wants the previous values, which only the
    /// client's member then has to decode.
    Deleted {
        revision: V3Revision,
        deleted: i64,
        records: Vec<Record>,
    },
    /// A delete that has detached its keys. `previous` has them if the client wants their values.
    Detached {
        revision: V3Revision,
        deleted: i64,
        previous: Option<Box<(Keys, KeyRange)>>,
    },
    Cold(Box<Partial>),
    Branch {
        succeeded: bool,
        len: usize,
    },
    Deferred {
        revision: V3Revision,
        range: Box<Range>,
        source: Arc<Source>,
    },
}

impl Part {
    pub(super) fn deferred(revision: V3Revision, range: Range, source: Arc<Source>) -> Self {
        Self::Deferred {
            revision,
            range: Box::new(range),
            source,
        }
    }

    /// The number of keys that evaluation takes from the part, or `None` if it needs the disk,
    /// history or more than `keys_max`.
    fn cheap_keys(&self, keys_max: usize) -> Option<usize> {
        match self {
            Self::Ready(_) | Self::Branch { .. } | Self::Detached { previous: None, .. } => Some(0),
            Self::Deleted { records, .. } if records.len() > keys_max => None,
            Self::Deleted { records, .. } => {
                let is_resident = records.iter().all(|it| it.cold_values() == [None; 2]);
                is_resident.then_some(records.len())
            }
            Self::Detached { .. } | Self::Cold(_) | Self::Deferred { .. } => None,
        }
    }

    /// The memory that evaluating it takes, unless it is a deferred range. It loads nothing if its
    /// cold values exceed `loaded_bytes_max`.
    fn evaluation_bytes(&self, loaded_bytes_max: u64) -> u64 {
        let handles = size_of::<KeyValue>() as u64;
        match self {
            Self::Ready(_) | Self::Branch { .. } | Self::Deferred { .. } => 0,
            Self::Cold(partial) => loaded(partial.cold_bytes(), loaded_bytes_max),
            Self::Deleted { records, .. } => {
                // The allocations of a name and a value take about as much again as their handles.
                let copied = |it: &Record| it.shared().map_or(it.payload_bytes(), |_| 0);
                records
                    .iter()
                    .map(|it| 2 * handles + copied(it) as u64)
                    .sum()
            }
            Self::Detached { previous, .. } => {
                let keys = previous.iter().flat_map(|it| it.0.range(&it.1));
                let cold = |key: &Key| key.value.cold().map_or(0, |it| u64::from(it.length));
                let sizes = keys.map(|(_, key)| cold(key));
                let (count, bytes) = sizes.fold((0, 0), |(count, sum), it| (count + 1, sum + it));
                count * handles + loaded(bytes, loaded_bytes_max)
            }
        }
    }
}

/// What a result with `cold_bytes` loads. Beyond `bytes_max`, it fails before it loads any.
const fn loaded(cold_bytes: u64, bytes_max: u64) -> u64 {
    if cold_bytes <= bytes_max {
        cold_bytes
    } else {
        0
    }
}

impl From<Partial> for Part {
    fn from(partial: Partial) -> Self {
        partial.complete().map_or_else(Self::Cold, Self::Ready)
    }
}

impl Outcome {
    pub(crate) const fn ready(revision: V3Revision, reply: Result<Reply, Error>) -> Self {
        Self {
            revision,
            body: Body::Ready(reply),
        }
    }

    pub(super) fn of_read(revision: V3Revision, read: Read) -> Self {
        Self {
            revision,
            body: Body::Read(Box::new(read)),
        }
    }

    /// The outcome of a write that has left `keys`. It is evaluated at once if that is cheap.
    pub(super) fn of_write(
        revision: V3Revision,
        parts: Vec<Part>,
        keys: &Keys,
        thresholds: &Thresholds,
    ) -> Self {
        let keys_max = thresholds.cheap_read_keys;
        let count: Option<usize> = parts.iter().map(|it| it.cheap_keys(keys_max)).sum();
        if count.is_none_or(|count| count > keys_max) {
            let body = Body::Written(Box::new(Written {
                parts,
                source: keys.source.clone(),
                loaded_bytes_max: thresholds.loaded_bytes_max,
            }));
            return Self { revision, body };
        }
        // All parts are ready, so nothing is read from disk and the reader is never called.
        let mut assembler = Assembler::new(parts, &keys.source, &|| true, 0);
        assembler.store_bytes = keys.bytes();
        let reply = assembler.assemble(&mut WholeSlices(|_| Err(HistoryLost)));
        Self::ready(revision, reply.or(Err(Error::ResultLost)))
    }

    /// The revision for the response header.
    #[must_use]
    pub const fn revision(&self) -> V3Revision {
        self.revision
    }

    /// Whether [`evaluate`](Self::evaluate) takes only microseconds.
    #[must_use]
    pub fn is_cheap(&self) -> bool {
        let Body::Read(read) = &self.body else {
            return matches!(self.body, Body::Ready(_));
        };
        let mut cost = 0;
        let source = match &**read {
            Read::Range(range, source) => {
                cost = range.cost(&source.start.keys);
                source
            }
            Read::Txn(op, source) => {
                op.visit(&mut |op| match op {
                    Op::Range(range) => cost += range.cost(&source.start.keys),
                    Op::Txn(txn) => txn
                        .compare
                        .iter()
                        .for_each(|it| cost += 1 + source.start.keys.count(&it.keys)),
                    Op::Put(_) | Op::Delete(_) => {}
                });
                source
            }
            Read::Leases { is_cheap, .. } => return *is_cheap,
            Read::Cold(..) | Read::Hash { .. } => return false,
        };
        source.history.is_empty() && cost <= source.cheap_keys && !read.has_cold_values()
    }

    /// The memory that [`evaluate`](Self::evaluate) needs for its ranges, judged by the current
    /// keys. Both branches of a transaction count. Keys and resident values are shared with the
    /// store. Cold values count only as far as they may be loaded: a client must learn that its
    /// result is too large, and not that memory is short, which it would retry.
    #[must_use]
    pub fn evaluation_bytes(&self) -> usize {
        let (mut results, mut temporary, mut others) = (0_usize, 0, 0);
        let mut cold = 0;
        let mut add = |range: &Range, source: &Source| {
            results = results.saturating_add(range.result_bytes(&source.start.keys));
            if source.start.has_cold {
                let (keys, max) = (&source.start.keys, source.loaded_bytes_max);
                let bytes = match source.history.is_empty() {
                    true => loaded(range.cold_bytes(keys), max),
                    // At a past revision, the range may have been small enough.
                    false => range.cold_bytes(keys),
                };
                cold = max.min(cold + bytes);
            }
            temporary = range.temporary_bytes(&source.start.keys).max(temporary);
        };
        match &self.body {
            Body::Ready(_) => {}
            Body::Written(written) => {
                for part in &written.parts {
                    others += part.evaluation_bytes(written.loaded_bytes_max);
                    if let Part::Deferred { range, source, .. } = part {
                        add(range, source);
                    }
                }
            }
            Body::Read(read) => match &**read {
                Read::Cold(partial, _) => others = partial.cold_bytes(),
                Read::Range(range, source) => add(range, source),
                Read::Txn(op, source) => op.visit(&mut |op| {
                    if let Op::Range(range) = op {
                        add(range, source);
                    }
                }),
                Read::Hash { .. } | Read::Leases { .. } => {}
            },
        }
        let others = usize::try_from(others + cold).unwrap_or(usize::MAX);
        results.saturating_add(temporary).saturating_add(others)
    }

    /// If a read loads cold values, the size of all values that it returns, judged by the current
    /// keys. A driver that copies them must reserve that memory beforehand: reads that each hold
    /// their values while they wait for more would block each other.
    #[must_use]
    pub fn loaded_result_bytes(&self) -> usize {
        let of_range = |range: &Range, source: &Source| {
            let keys = &source.start.keys;
            match source.start.has_cold
                && loaded(range.cold_bytes(keys), source.loaded_bytes_max) > 0
            {
                true => range.sum_of_returned(keys, |key| key.value.len() as u64),
                false => 0,
            }
        };
        let (Body::Read(read), mut bytes) = (&self.body, 0) else {
            return 0;
        };
        match &**read {
            Read::Cold(partial, _) => bytes = partial.value_bytes(),
            Read::Range(range, source) => bytes = of_range(range, source),
            Read::Txn(op, source) => op.visit(&mut |op| {
                if let Op::Range(range) = op {
                    bytes += of_range(range, source);
                }
            }),
            Read::Hash { .. } | Read::Leases { .. } => {}
        }
        usize::try_from(bytes).unwrap_or(usize::MAX)
    }

    /// Whether [`evaluate`](Self::evaluate) may load history slices.
    #[must_use]
    pub fn reads_disk(&self) -> bool {
        match &self.body {
            Body::Ready(_) => false,
            Body::Written(written) => written.parts.iter().any(
                |part| matches!(part, Part::Deferred { source, .. } if source.reads_history()),
            ),
            Body::Read(read) => match &**read {
                Read::Range(_, source) | Read::Txn(_, source) | Read::Hash { source, .. } => {
                    source.reads_history()
                }
                Read::Cold(..) | Read::Leases { .. } => false,
            },
        }
    }

    /// Whether this is a small read that lacks only cold values.
    #[must_use]
    pub fn is_small_read(&self) -> bool {
        matches!(&self.body, Body::Read(read) if matches!(**read, Read::Cold(..)))
    }

    /// Whether [`evaluation_bytes`](Self::evaluation_bytes) and
    /// [`loaded_result_bytes`](Self::loaded_result_bytes) visit only few keys.
    #[must_use]
    pub fn is_cheap_to_measure(&self) -> bool {
        let Body::Read(read) = &self.body else {
            return false;
        };
        match &**read {
            Read::Cold(..) | Read::Hash { .. } | Read::Leases { .. } => true,
            Read::Range(range, source) => range.cost(&source.start.keys) <= source.cheap_keys,
            Read::Txn(..) => false,
        }
    }

    /// The keys that a small range returns. Their cold values are empty.
    pub(crate) fn small_range(&self) -> &[KeyValue] {
        let result = match &self.body {
            Body::Ready(Ok(Reply::Kv(result))) => result,
            Body::Read(read) => {
                let Read::Cold(partial, _) = &**read else {
                    return &[];
                };
                partial.result()
            }
            Body::Ready(_) | Body::Written(_) => return &[],
        };
        match result {
            OpResult::Range { kvs, .. } => kvs,
            OpResult::Put { .. } | OpResult::Delete { .. } | OpResult::Txn { .. } => &[],
        }
    }

    /// Adds the cold keys of a small read to `keys`, since they may soon be read again.
    pub(crate) fn find_cold_keys(&self, keys: &mut ColdKeys) {
        if let Body::Read(read) = &self.body
            && let Read::Cold(partial, _) = &**read
        {
            partial.find_cold_keys(keys);
        }
    }

    /// Computes the reply, which blocks for cold values. A returned view speeds up later pages if
    /// it is passed to [`Input::CacheView`](crate::replica::Input::CacheView).
    pub fn evaluate(
        self,
        load: impl FnMut(SliceId) -> Result<SliceEvents, HistoryLost>,
    ) -> (Result<Reply, Error>, Option<View>) {
        self.evaluate_while(&|| true, load)
    }

    /// Like [`evaluate`](Self::evaluate), but a transaction stops with [`Error::ResultLost`] soon
    /// after `is_wanted` turns false.
    pub(crate) fn evaluate_while(
        self,
        is_wanted: &dyn Fn() -> bool,
        load: impl FnMut(SliceId) -> Result<SliceEvents, HistoryLost>,
    ) -> (Result<Reply, Error>, Option<View>) {
        self.evaluate_from(is_wanted, &mut WholeSlices(load))
    }

    /// Like `evaluate_while`, but reads only the values that it needs. If
    /// `reader` gives up, the returned view keeps the progress for the next attempt.
    pub fn evaluate_from(
        self,
        is_wanted: &dyn Fn() -> bool,
        reader: &mut dyn SliceReader,
    ) -> (Result<Reply, Error>, Option<View>) {
        let mut view = None;
        let reply = match self.body {
            Body::Ready(reply) => reply,
            Body::Written(it) => {
                let assembler =
                    Assembler::new(it.parts, &it.source, is_wanted, it.loaded_bytes_max);
                assembler.assemble(reader).or(Err(Error::ResultLost))
            }
            Body::Read(read) => read.evaluate(self.revision, is_wanted, reader, &mut view),
        };
        (reply, view)
    }

    /// Keepalives are proposed in batches. Given the outcome of a batch, this returns that of the
    /// keepalive at `position` in it, which is for the lease `id`.
    pub(crate) fn of_keepalive(&self, position: usize, id: i64) -> Self {
        let ttl = match &self.body {
            Body::Ready(Ok(Reply::Renewed(ttls))) => ttls.get(position).copied(),
            Body::Ready(Err(error)) => Some(Err(*error)),
            Body::Ready(Ok(_)) | Body::Written(_) | Body::Read(_) => None,
        };
        let ttl = ttl.unwrap_or(Err(Error::ResultLost));
        Self::ready(self.revision, ttl.map(|ttl| Reply::Lease { id, ttl }))
    }

    pub(crate) fn of_renewals(&self, position: usize, count: usize) -> Self {
        let ttls = match &self.body {
            Body::Ready(Ok(Reply::Renewed(ttls))) => ttls
                .get(position..position + count)
                .ok_or(Error::ResultLost),
            Body::Ready(Err(error)) => Err(*error),
            Body::Ready(Ok(_)) | Body::Written(_) | Body::Read(_) => Err(Error::ResultLost),
        };
        Self::ready(
            self.revision,
            ttls.map(|ttls| Reply::Renewed(ttls.to_vec())),
        )
    }

    /// The form that is kept for retries. A [`CachedResponse`] can hold only an event, so the reply
    /// is encoded as the value of one. Replies that contain keys are not kept.
    pub(super) fn to_stored(&self) -> Arc<Event> {
        let reply = match &self.body {
            Body::Ready(Ok(Reply::Kv(result))) if has_keys(result) => &Err(Error::ResultLost),
            Body::Ready(reply) => reply,
            Body::Written(_) | Body::Read(_) => &Err(Error::ResultLost),
        };
        let mut bytes = Vec::new();
        encoding::put(&mut bytes, &(self.revision, reply));
        let id = ChangeId::ZERO;
        Arc::new(Event {
            id,
            at: ClusterTime::ZERO,
            action: Action::Set,
            audience: Audience::Nobody,
            path: Path::root(),
            node: NodeState {
                value: Some(bytes.into()),
                created: id,
                modified: id,
                lease: None,
            },
            previous: None,
        })
    }

    pub(super) fn from_stored(response: &CachedResponse) -> Self {
        // No v2 write has an event at the root, so a client's value is never decoded here.
        let event = response
            .outcome
            .iter()
            .flatten()
            .find(|event| event.path.is_root());
        let stored = event.and_then(|event| encoding::take(event.node.value.as_ref()?).ok());
        let (revision, reply) = stored.unwrap_or((0, Err(Error::ResultLost)));
        Self::ready(revision, reply)
    }
}

impl Read {
    /// Whether a small read of the current keys may need a cold value.
    fn has_cold_values(&self) -> bool {
        let (Self::Range(_, source) | Self::Txn(_, source)) = self else {
            return false;
        };
        let (keys, mut compared, mut has_cold) = (&source.start.keys, ColdKeys::default(), false);
        match self {
            _ if !source.start.has_cold => {}
            Self::Range(range, _) => has_cold = range.cold_bytes(keys) > 0,
            Self::Txn(op, _) => op.visit(&mut |op| match op {
                Op::Range(range) => has_cold |= range.cold_bytes(keys) > 0,
                Op::Txn(txn) => {
                    (txn.compare.iter()).for_each(|it| it.find_operands(keys, &mut compared))
                }
                Op::Put(_) | Op::Delete(_) => {}
            }),
            Self::Cold(..) | Self::Hash { .. } | Self::Leases { .. } => {}
        }
        has_cold || !compared.is_empty()
    }

    fn evaluate(
        self,
        current: V3Revision,
        is_wanted: &dyn Fn() -> bool,
        reader: &mut dyn SliceReader,
        view: &mut Option<View>,
    ) -> Result<Reply, Error> {
        Ok(match self {
            Self::Cold(partial, ref source) => {
                Reply::Kv(partial.finish(Loading { source, is_wanted })?)
            }
            Self::Range(range, source) => {
                // Even a failed read returns the view that it has reached, for the cache.
                let mut past = source.start.clone();
                let rewound = source.rewind(&mut past, &range.keys, range.revision, reader);
                let read = |()| source.read((&past, &range), current, is_wanted, &mut 0);
                let result = rewound.and_then(read);
                if past.oldest().revision < source.start.revision {
                    *view = Some(past.within(range.keys));
                }
                Reply::Kv(result?)
            }
            Self::Txn(op, source) => {
                let source = Arc::new(source);
                let (mut planner, mut plan, keys) = (Planner::default(), None, &source.start.keys);
                let loading = Loading {
                    source: &keys.source,
                    is_wanted,
                };
                while plan.is_none() && is_wanted() {
                    plan = planner.plan(&op, keys, UNCHECKED_KEYS_MAX, Some(loading))?;
                }
                let parts = plan.into_iter().flatten().filter_map(|op| match op {
                    PlannedOp::Branch { succeeded, len } => Some(Part::Branch { succeeded, len }),
                    PlannedOp::Range(range) => Some(Part::deferred(current, range, source.clone())),
                    PlannedOp::Put(_) | PlannedOp::Delete(_) => None,
                });
                Assembler::new(
                    parts.collect(),
                    &keys.source,
                    is_wanted,
                    source.loaded_bytes_max,
                )
                .assemble(reader)?
            }
            Self::Hash {
                source,
                revision,
                compact_revision,
            } => {
                let (all, mut bytes, mut hash) = (KeyRange::all(), Vec::new(), 0);
                let past = source.rewound(&all, revision, reader)?;
                let (source, mut keys) = (&past.keys.source, past.keys.range(&all).peekable());
                while keys.peek().is_some() {
                    let chunk = next_chunk(&mut keys, UNCHECKED_KEYS_MAX, |it| it.1.value.len());
                    let values =
                        Loading { source, is_wanted }.values(chunk.iter().map(|it| &it.1))?;
                    for ((name, key), value) in chunk.into_iter().zip(values) {
                        bytes.clear();
                        encoding::put(&mut bytes, &(name, value, key.meta()));
                        hash = crc32c::crc32c_append(hash, &bytes);
                    }
                }
                Reply::Hash {
                    // Tools treat 0 as a missing hash.
                    hash: if hash == 0 { EMPTY_HASH } else { hash },
                    compact_revision,
                }
            }
            Self::Leases {
                listing,
                keyspace,
                auth,
                user,
                ..
            } => listing.evaluate(&keyspace, &auth, user.as_deref())?,
        })
    }
}

/// Builds a reply from parts in pre-order.
struct Assembler<'a> {
    loading: Loading<'a>,
    parts: IntoIter<Part>,
    /// The size of all keys, for the response limit. A deferred part raises it to the size of the
    /// state that it reads.
    store_bytes: u64,
    returned_bytes: u64,
    loaded_bytes: u64,
    loaded_bytes_max: u64,
}

impl<'a> Assembler<'a> {
    fn new(
        parts: Vec<Part>,
        source: &'a ValueSource,
        is_wanted: &'a dyn Fn() -> bool,
        loaded_bytes_max: u64,
    ) -> Self {
        Self {
            loading: Loading { source, is_wanted },
            parts: parts.into_iter(),
            store_bytes: 0,
            returned_bytes: 0,
            loaded_bytes: 0,
            loaded_bytes_max,
        }
    }

    fn assemble(mut self, reader: &mut dyn SliceReader) -> Result<Reply, Error> {
        self.next_result(reader).map(Reply::Kv)
    }

    fn finish(&mut self, partial: Partial) -> Result<OpResult, Error> {
        self.loaded_bytes += partial.cold_bytes();
        ensure(
            self.loaded_bytes <= self.loaded_bytes_max,
            Error::TooManyValues,
        )?;
        partial.finish(self.loading)
    }

    /// Evaluates the next part, with the parts of its branch if it is a transaction.
    fn next_result(&mut self, reader: &mut dyn SliceReader) -> Result<OpResult, Error> {
        let part = self.parts.next().ok_or(Error::ResultLost)?;
        if !(self.loading.is_wanted)() {
            return Err(Error::ResultLost);
        }
        let result = match part {
            Part::Ready(result) => result,
            Part::Deleted {
                revision,
                deleted,
                records,
            } => {
                let mut previous = Collected::with_capacity(records.len());
                for event in records.iter().map(Record::event) {
                    if let Some(key) = event.key_before() {
                        previous.push(event.path.as_key(), &key);
                    }
                }
                self.finish(previous.into_delete(revision, deleted))?
            }
            Part::Detached {
                revision,
                deleted,
                previous: detached,
            } => {
                let count = detached.as_ref().map_or(0, |it| it.0.count(&it.1));
                let mut previous = Collected::with_capacity(count);
                for (name, key) in detached.iter().flat_map(|it| it.0.range(&it.1)) {
                    previous.push(name, key);
                }
                self.finish(previous.into_delete(revision, deleted))?
            }
            Part::Cold(partial) => self.finish(*partial)?,
            Part::Deferred {
                revision,
                range,
                source,
            } => {
                let past = source.rewound(&range.keys, range.revision, reader)?;
                self.store_bytes = self.store_bytes.max(past.keys.bytes());
                let is_wanted = self.loading.is_wanted;
                source.read((&past, &range), revision, is_wanted, &mut self.loaded_bytes)?
            }
            Part::Branch { succeeded, len } => OpResult::Txn {
                succeeded,
                results: (0..len)
                    .map(|_| self.next_result(reader))
                    .collect::<Result<_, _>>()?,
            },
        };
        self.returned_bytes += returned_bytes(&result);
        let fits = self.returned_bytes <= self.store_bytes + OVERLAP_BYTES_MAX;
        fits.then_some(result).ok_or(Error::ResponseTooLarge)
    }
}

fn returned_bytes(result: &OpResult) -> u64 {
    let OpResult::Range { kvs, .. } = result else {
        return 0;
    };
    let sizes = kvs.iter().map(|kv| (kv.key.len() + kv.value.len()) as u64);
    sizes.map(|bytes| NODE_OVERHEAD + bytes).sum()
}

fn has_keys(result: &OpResult) -> bool {
    match result {
        OpResult::Range { .. } => true,
        OpResult::Put { prev_kv, .. } => prev_kv.is_some(),
        OpResult::Delete { prev_kvs, .. } => !prev_kvs.is_empty(),
        OpResult::Txn { results, .. } => results.iter().any(has_keys),
    }
}
