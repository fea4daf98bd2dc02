//! Writes the source's keys to the target, and tracks what the target holds without keeping values.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::ops::Bound;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use prost::Message as _;
use quorate::proto as pb;
use quorate::proto::event::EventType;
use quorate_core::store::v3::KEY_BYTES_MAX;

use super::target_leases::TargetLeases;
use crate::error::{Error, Result};
use crate::import::FOLLOW_HEADROOM;
use crate::import::access::AccessCheck;
use crate::import::v3::CONCURRENCY;
use crate::import::v3::cluster::{Cluster, RANGE, prefix_range};
use crate::import::v3::plan::{BATCH_BYTES, name_keys};
use crate::output;

/// The keys that are listed at once, without values. Large, because etcd counts all remaining keys
/// for each page.
const LISTED_KEYS: i64 = 20_000;
/// The keys that are read at once, with values.
const FETCHED_KEYS: usize = 500;
/// How far each Import call raises the revision of a target that is ahead of the source.
const IMPORT_STEP: i64 = 2;

/// New states by key. `None` is a deletion.
type Changes = BTreeMap<Bytes, Option<pb::KeyValue>>;

/// What the target holds for one key.
#[derive(Clone, Copy)]
struct Copied {
    mod_revision: i64,
    lease: i64,
    /// Covers all fields.
    hash: u64,
    /// Whether it is known to have come from the source.
    is_confirmed: bool,
}

pub(super) struct Mirror<'a> {
    source: &'a Cluster,
    target: &'a Cluster,
    leases: &'a TargetLeases<'a>,
    prefix: &'a [u8],
    keys: BTreeMap<Box<[u8]>, Copied>,
    hasher: RandomState,
    /// The target's revision if this process is its only writer.
    expected: i64,
    /// All changes up to this revision of the source are copied.
    pub(super) revision: i64,
    /// Whether the target may differ from `keys`, or has not been read back.
    pub(super) needs_audit: bool,
    /// Whether `keys` may differ from the source at `revision`.
    pub(super) needs_resync: bool,
    /// The number of changes that were sent to the target.
    pub(super) written: usize,
    pub(super) access: Option<AccessCheck>,
}

impl<'a> Mirror<'a> {
    pub(super) fn new(
        source: &'a Cluster,
        target: &'a Cluster,
        leases: &'a TargetLeases<'a>,
        prefix: &'a [u8],
    ) -> Self {
        Self {
            source,
            target,
            leases,
            prefix,
            keys: BTreeMap::new(),
            hasher: RandomState::new(),
            expected: 0,
            revision: 0,
            needs_audit: true,
            needs_resync: true,
            written: 0,
            access: None,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    pub(super) const fn is_settled(&self) -> bool {
        !self.needs_audit && !self.needs_resync
    }

    /// Fails if the target exposes a key that was already copied.
    pub(super) fn check_access(&self) -> Result<()> {
        let keys = || self.keys.keys().map(|key| &**key);
        self.access.iter().try_for_each(|it| it.check(keys()))
    }

    pub(super) async fn sync_leases(&self) -> Result<()> {
        let used = self.keys.values().map(|copy| copy.lease);
        self.leases.sync(used.filter(|&id| id != 0).collect()).await
    }

    /// Like [`sync_leases`](Self::sync_leases), but also compares the TTL of each known lease.
    pub(super) async fn verify_leases(&self) -> Result<()> {
        self.leases.recheck_all();
        self.sync_leases().await
    }

    /// Notices other writers, and keys that an expired lease has deleted.
    pub(super) async fn check_target(&mut self) -> Result<()> {
        self.needs_audit |= self.target.header(self.prefix).await?.revision != self.expected;
        Ok(())
    }

    /// Runs the comparisons that are needed, and returns whether the source was listed again.
    pub(super) async fn repair(&mut self) -> Result<bool> {
        if self.needs_audit {
            self.audit().await?;
        }
        let resyncs = self.needs_resync;
        if resyncs {
            self.resync().await?;
        }
        if self.needs_audit {
            self.audit().await?;
        }
        Ok(resyncs)
    }

    /// Applies the events up to `revision`, and reads the result back.
    pub(super) async fn apply(&mut self, events: Vec<pb::Event>, revision: i64) -> Result<()> {
        let mut changes = Changes::new();
        for event in events {
            let is_put = event.r#type() == EventType::Put;
            let kv = event.kv.unwrap_or_default();
            changes.insert(kv.key.clone(), is_put.then_some(kv));
        }
        // A resync may have copied a key at a later revision than these events have reached.
        changes.retain(|key, _| {
            let copy = self.keys.get(&**key);
            !copy.is_some_and(|copy| copy.is_confirmed && copy.mod_revision > revision)
        });
        self.write(&changes).await?;
        let reads = stream::iter(&changes).map(async |(key, wanted)| -> Result<bool> {
            let request = pb::RangeRequest {
                key: key.clone(),
                ..Default::default()
            };
            let found: pb::RangeResponse = self.target.call(RANGE, request).await?;
            Ok(found.kvs.first() == wanted.as_ref())
        });
        let matches = reads.buffer_unordered(CONCURRENCY).try_all(async |it| it);
        self.needs_audit |= !matches.await?;
        self.revision = revision;
        Ok(())
    }

    /// Replaces `keys` with what the target holds.
    async fn audit(&mut self) -> Result<()> {
        // The target stays far ahead of the source. Its revision then changes only by known steps,
        // and clients that move to it are told that their revisions are compacted.
        let ahead = self.source.header(self.prefix).await?.revision + FOLLOW_HEADROOM.cast_signed();
        self.import(ahead, Vec::new()).await?;
        self.leases.audit().await?;
        let (mut found, mut confirmed) = (BTreeMap::new(), 0);
        let visit = |kv: pb::KeyValue| {
            let (mut copy, known) = (self.copy_of(&kv), self.keys.get(&*kv.key));
            copy.is_confirmed = known.is_some_and(|it| it.is_confirmed && it.hash == copy.hash);
            confirmed += usize::from(copy.is_confirmed);
            found.insert(Box::from(&*kv.key), copy);
        };
        self.expected = self.target.scan("Verifying", self.prefix, visit).await?;
        self.needs_resync |= confirmed != found.len() || confirmed != self.keys.len();
        (self.keys, self.needs_audit) = (found, false);
        Ok(())
    }

    /// Copies what differs. Each page is read at the latest revision, so no compaction can
    /// interrupt it. The events since the first page then make the copy consistent.
    async fn resync(&mut self) -> Result<()> {
        let mut request = pb::RangeRequest {
            keys_only: true,
            limit: LISTED_KEYS,
            ..prefix_range(self.prefix)
        };
        let (mut first, progress) = (None, output::count_progress("Copying", None));
        loop {
            let page: pb::RangeResponse = self.source.call(RANGE, request.clone()).await?;
            let start = *first.get_or_insert(page.header.unwrap_or_default().revision);
            let last = page.kvs.last().filter(|_| page.more).map(|kv| &*kv.key);
            let end = last.map_or(Bound::Unbounded, Bound::Included);
            let known = self
                .keys
                .range::<[u8], _>((Bound::Included(&*request.key), end));
            let is_listed = |key: &[u8]| page.kvs.binary_search_by(|kv| (*kv.key).cmp(key)).is_ok();
            let gone = known.filter(|(key, _)| !is_listed(key));
            let gone = gone
                .map(|(key, _)| (Bytes::copy_from_slice(key), None))
                .collect();
            self.write_unverified(&gone).await?;
            for listed in page.kvs.chunks(FETCHED_KEYS) {
                self.fetch(listed).await?;
                progress.inc(listed.len() as u64);
            }
            let Some(last) = last else {
                (self.revision, self.needs_resync) = (start, false);
                return Ok(());
            };
            request.key = [last, b"\0"].concat().into();
        }
    }

    /// Copies those of the listed keys that the target lacks.
    async fn fetch(&mut self, listed: &[pb::KeyValue]) -> Result<()> {
        let mut stale = listed.iter().filter(|kv| {
            let copy = self.keys.get(&*kv.key);
            !copy.is_some_and(|copy| copy.is_confirmed && copy.mod_revision == kv.mod_revision)
        });
        let Some(first) = stale.next() else {
            return Ok(());
        };
        let request = pb::RangeRequest {
            key: first.key.clone(),
            range_end: [&*stale.next_back().unwrap_or(first).key, b"\0"]
                .concat()
                .into(),
            ..Default::default()
        };
        let response: pb::RangeResponse = self.source.call(RANGE, request).await?;
        let mut changes = Changes::new();
        for kv in response.kvs {
            let hash = self.copy_of(&kv).hash;
            match self.keys.get_mut(&*kv.key).filter(|it| it.hash == hash) {
                Some(copy) => copy.is_confirmed = true,
                None => _ = changes.insert(kv.key.clone(), Some(kv)),
            }
        }
        self.write_unverified(&changes).await
    }

    async fn write_unverified(&mut self, changes: &Changes) -> Result<()> {
        self.needs_audit |= !changes.is_empty();
        self.write(changes).await
    }

    async fn write(&mut self, changes: &Changes) -> Result<()> {
        self.written += changes.len();
        let written = self.try_write(changes).await;
        // The target may have applied any part.
        self.needs_audit |= written.is_err();
        written
    }

    async fn try_write(&mut self, changes: &Changes) -> Result<()> {
        let puts = || changes.values().flatten();
        let keys = || puts().map(|kv| &*kv.key);
        if let Some(names) = name_keys(keys().filter(|key| key.len() > KEY_BYTES_MAX)) {
            return Err(Error::new(format!(
                "keys are limited to {KEY_BYTES_MAX} bytes; delete these in the source: {names}"
            )));
        }
        self.access.iter().try_for_each(|it| it.check(keys()))?;
        self.leases
            .ensure(puts().map(|kv| kv.lease).collect())
            .await?;

        let deleted = || changes.iter().filter(|(_, kv)| kv.is_none()).map(|it| it.0);
        let deletes = stream::iter(deleted()).map(|key| {
            let request = pb::DeleteRangeRequest {
                key: key.clone(),
                ..Default::default()
            };
            (self.target).call::<pb::DeleteRangeResponse>("/etcdserverpb.KV/DeleteRange", request)
        });
        deletes
            .buffer_unordered(CONCURRENCY)
            .map_ok(drop)
            .try_collect::<()>()
            .await?;
        for key in deleted() {
            self.expected += i64::from(self.keys.remove(&**key).is_some());
        }

        let mut rest = puts().peekable();
        while let Some(first) = rest.next() {
            let (mut batch, mut bytes) = (vec![first.clone()], first.encoded_len());
            while let Some(kv) = rest.next_if(|kv| bytes + kv.encoded_len() <= BATCH_BYTES) {
                bytes += kv.encoded_len();
                batch.push(kv.clone());
            }
            let newest = batch.iter().map(|kv| kv.mod_revision).max();
            let revision = self.import(newest.unwrap_or(0), batch.clone()).await?;
            self.needs_audit |= revision != self.expected + IMPORT_STEP;
            self.expected = revision;
            for kv in batch {
                self.keys.insert(Box::from(&*kv.key), self.copy_of(&kv));
            }
        }
        Ok(())
    }

    /// Returns the target's new revision.
    async fn import(&self, revision: i64, kvs: Vec<pb::KeyValue>) -> Result<i64> {
        let request = pb::ImportRequest { revision, kvs };
        match self
            .target
            .retry("/quoratepb.Migration/Import", request)
            .await
        {
            Ok(pb::ImportResponse { header }) => Ok(header.unwrap_or_default().revision),
            // It expired during an outage, and the next audit grants it again.
            Err(status) if status.message().ends_with("requested lease not found") => {
                Err(Error::unavailable(self.target.explain(&status)))
            }
            Err(status) => Err(self.target.explain(&status)),
        }
    }

    fn copy_of(&self, kv: &pb::KeyValue) -> Copied {
        let fields = (kv.create_revision, kv.mod_revision, kv.version, kv.lease);
        Copied {
            mod_revision: kv.mod_revision,
            lease: kv.lease,
            hash: self.hasher.hash_one((fields, &kv.value)),
            is_confirmed: true,
        }
    }
}
