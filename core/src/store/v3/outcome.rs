//! The result of a v3 request. The replica only captures the state that a large range needs (see
//! `source`), and the caller evaluates the range later, on another thread.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::{IntoIter, Vec};

use super::plan::{PlannedOp, Planner};
use super::source::Source;
use super::{Error, KeyRange, KeyValue, Op, OpResult, Range, Reply, View, WatchEvent};
use crate::encoding;
use crate::ids::{ChangeId, V3Revision};
use crate::store::history::WholeSlices;
use crate::store::keyspace::{Keyspace, NODE_OVERHEAD};
use crate::store::{
    Action, Audience, Auth, CachedResponse, Event, HistoryLost, NodeState, Path, Record,
    SliceEvents, SliceId, SliceReader,
};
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
    Written(Vec<Part>),
    Read(Box<Read>),
}

#[derive(Clone, Debug)]
pub(super) enum Read {
    Range(Range, Source),
    Txn(Op, Source),
    Hash {
        source: Source,
        revision: V3Revision,
        compact_revision: V3Revision,
    },
    Leases {
        keyspace: Keyspace,
        auth: Arc<Auth>,
        user: Option<String>,
    },
    LeaseKeys {
        keyspace: Keyspace,
        auth: Arc<Auth>,
        user: Option<String>,
        id: i64,
        ttl: i64,
        granted: i64,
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

    fn records(&self) -> &[Record] {
        match self {
            Self::Deleted { records, .. } => records,
            Self::Ready(_) | Self::Branch { .. } | Self::Deferred { .. } => &[],
        }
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

    /// The outcome of a write, evaluated at once unless it has deferred ranges, or returns more
    /// than `cheap_keys` deleted keys.
    pub(super) fn of_write(
        revision: V3Revision,
        parts: Vec<Part>,
        store_bytes: u64,
        cheap_keys: usize,
    ) -> Self {
        let deleted: usize = parts.iter().map(|part| part.records().len()).sum();
        if deleted > cheap_keys || parts.iter().any(|it| matches!(it, Part::Deferred { .. })) {
            return Self {
                revision,
                body: Body::Written(parts),
            };
        }
        // All parts are ready, so nothing is read from history and the reader is never called.
        let reply = assemble(
            parts,
            store_bytes,
            &|| true,
            &mut WholeSlices(|_| Err(HistoryLost)),
        );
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
            Read::Hash { .. } | Read::Leases { .. } | Read::LeaseKeys { .. } => return false,
        };
        source.history.is_empty() && !source.reads_disk() && cost <= source.cheap_keys
    }

    /// The memory that [`evaluate`](Self::evaluate) needs for its ranges, judged by the current
    /// keys. Both branches of a transaction count. Keys and values are shared with the store.
    #[must_use]
    pub fn evaluation_bytes(&self) -> usize {
        let (mut results, mut temporary, mut decoded) = (0_usize, 0, 0);
        let mut add = |range: &Range, source: &Source| {
            results = results.saturating_add(range.result_bytes(&source.start.keys));
            temporary = range.temporary_bytes(&source.start.keys).max(temporary);
        };
        match &self.body {
            Body::Ready(_) => {}
            Body::Written(parts) => {
                for part in parts {
                    decoded += part.records().iter().map(decoded_bytes).sum::<usize>();
                    if let Part::Deferred { range, source, .. } = part {
                        add(range, source);
                    }
                }
            }
            Body::Read(read) => match &**read {
                Read::Range(range, source) => add(range, source),
                Read::Txn(op, source) => op.visit(&mut |op| {
                    if let Op::Range(range) = op {
                        add(range, source);
                    }
                }),
                Read::Hash { .. } | Read::Leases { .. } | Read::LeaseKeys { .. } => {}
            },
        }
        results.saturating_add(temporary).saturating_add(decoded)
    }

    /// Whether [`evaluate`](Self::evaluate) may load history slices.
    #[must_use]
    pub fn reads_disk(&self) -> bool {
        match &self.body {
            Body::Ready(_) => false,
            Body::Written(parts) => parts
                .iter()
                .any(|part| matches!(part, Part::Deferred { source, .. } if source.reads_disk())),
            Body::Read(read) => match &**read {
                Read::Range(_, source) | Read::Txn(_, source) | Read::Hash { source, .. } => {
                    source.reads_disk()
                }
                Read::Leases { .. } | Read::LeaseKeys { .. } => false,
            },
        }
    }

    /// Computes the reply. A returned view speeds up later pages if it is passed to
    /// [`Input::CacheView`](crate::replica::Input::CacheView).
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
            Body::Written(parts) => {
                assemble(parts, 0, is_wanted, reader).or(Err(Error::ResultLost))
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
    fn evaluate(
        self,
        current: V3Revision,
        is_wanted: &dyn Fn() -> bool,
        reader: &mut dyn SliceReader,
        view: &mut Option<View>,
    ) -> Result<Reply, Error> {
        Ok(match self {
            Self::Range(range, source) => {
                // Even a failed read returns the view that it has reached, for the cache.
                let mut past = source.start.clone();
                let rewound = source.rewind(&mut past, &range.keys, range.revision, reader);
                let result = rewound.and_then(|()| past.read(&range, current, reader));
                if past.oldest().revision < source.start.revision {
                    *view = Some(past.within(range.keys));
                }
                Reply::Kv(result?)
            }
            Self::Txn(op, source) => {
                let source = Arc::new(source);
                let (mut planner, mut plan) = (Planner::default(), None);
                while plan.is_none() && is_wanted() {
                    plan = planner.plan(&op, &source.start.keys, UNCHECKED_KEYS_MAX);
                }
                let parts = plan.into_iter().flatten().filter_map(|op| match op {
                    PlannedOp::Branch { succeeded, len } => Some(Part::Branch { succeeded, len }),
                    PlannedOp::Range(range) => Some(Part::deferred(current, range, source.clone())),
                    PlannedOp::Put(_) | PlannedOp::Delete(_) => None,
                });
                assemble(parts.collect(), 0, is_wanted, reader)?
            }
            Self::Hash {
                source,
                revision,
                compact_revision,
            } => {
                let (all, mut bytes, mut hash) = (KeyRange::all(), Vec::new(), 0);
                let past = source.rewound(&all, revision, reader)?;
                for (name, key) in past.with_values(&all, reader)?.range(&all) {
                    bytes.clear();
                    encoding::put(&mut bytes, &(name, &key.value, key.meta()));
                    hash = crc32c::crc32c_append(hash, &bytes);
                }
                Reply::Hash {
                    // Tools treat 0 as a missing hash.
                    hash: if hash == 0 { EMPTY_HASH } else { hash },
                    compact_revision,
                }
            }
            Self::Leases {
                keyspace,
                auth,
                user,
            } => {
                let ids: Vec<_> = keyspace.leases.ids_by_expiry().collect();
                // As in etcd, one key that the user may not read denies the whole list.
                let permissions = auth.permissions(user.as_deref());
                let mut keys = ids.iter().flat_map(|&id| keyspace.keys_of(id));
                if !permissions.is_root() && !keys.all(|key| permissions.can_read(key, b"")) {
                    return Err(Error::PermissionDenied);
                }
                drop(keys);
                Reply::Leases(ids)
            }
            Self::LeaseKeys {
                keyspace,
                auth,
                user,
                id,
                ttl,
                granted,
            } => {
                let keys: Vec<_> = keyspace.keys_of(id).cloned().collect();
                let permissions = auth.permissions(user.as_deref());
                if !keys.iter().all(|key| permissions.can_read(key, b"")) {
                    return Err(Error::PermissionDenied);
                }
                Reply::TimeToLive { ttl, granted, keys }
            }
        })
    }
}

/// Builds a reply from parts in pre-order. `store_bytes` is the size of all keys, for the response
/// limit. A deferred part raises it to the size of the state that it reads.
fn assemble(
    parts: Vec<Part>,
    store_bytes: u64,
    is_wanted: &dyn Fn() -> bool,
    reader: &mut dyn SliceReader,
) -> Result<Reply, Error> {
    let mut assembler = Assembler {
        parts: parts.into_iter(),
        is_wanted,
        store_bytes,
        returned_bytes: 0,
    };
    assembler.next_result(reader).map(Reply::Kv)
}

struct Assembler<'a> {
    is_wanted: &'a dyn Fn() -> bool,
    parts: IntoIter<Part>,
    store_bytes: u64,
    returned_bytes: u64,
}

impl Assembler<'_> {
    /// Evaluates the next part, with the parts of its branch if it is a transaction.
    fn next_result(&mut self, reader: &mut dyn SliceReader) -> Result<OpResult, Error> {
        let part = self.parts.next().ok_or(Error::ResultLost)?;
        if !(self.is_wanted)() {
            return Err(Error::ResultLost);
        }
        let result = match part {
            Part::Ready(result) => result,
            Part::Deleted {
                revision,
                deleted,
                records,
            } => {
                let mut prev_kvs = Vec::with_capacity(records.len());
                prev_kvs.extend(records.iter().filter_map(|it| WatchEvent::of(it)?.prev_kv));
                OpResult::Delete {
                    revision,
                    deleted,
                    prev_kvs,
                }
            }
            Part::Deferred {
                revision,
                range,
                source,
            } => {
                let past = source.rewound(&range.keys, range.revision, reader)?;
                let result = past.read(&range, revision, reader)?;
                // `past.keys.bytes()` omits the large values that were left on disk, so add those
                // that this range has fetched.
                let omitted = if past.has_locators {
                    returned_bytes(&result)
                } else {
                    0
                };
                self.store_bytes = self.store_bytes.max(past.keys.bytes() + omitted);
                result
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

/// The memory of the key that `record` has deleted, in a reply. The allocations of a name and a
/// value take about as much again as their handles.
fn decoded_bytes(record: &Record) -> usize {
    let copied = record.shared().map_or(record.payload_bytes(), |_| 0);
    2 * size_of::<KeyValue>() + copied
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
