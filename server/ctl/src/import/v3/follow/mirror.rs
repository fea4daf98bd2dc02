//! Writes the source's keys to the target, and tracks what the target holds without keeping values.
//!
//! Keys are written with quorate's Import call, which keeps their revisions from the source. An
//! audit raises the target's own revision far above the source's, by `FOLLOW_HEADROOM`. Another
//! client's (*foreign*) write therefore stands out by its `mod_revision`. It is saved to a file
//! (`Undone`) and then replaced.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::ops::Bound;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use prost::Message as _;
use quorate_client::v3::{ErrorKind, KeyRange};
use quorate_core::store::v3::KEY_BYTES_MAX;
use quorate_proto as pb;
use quorate_proto::event::EventType;
use tokio::time::Instant;

use super::guard::Guard;
use super::target_leases::TargetLeases;
use super::undone::Undone;
use crate::error::{Error, Result};
use crate::follower::cluster::{Cluster, prefix_range};
use crate::follower::users::SyncTrigger;
use crate::follower::{CONCURRENCY, leases, name_keys};
use crate::import::FOLLOW_HEADROOM;
use crate::import::v3::plan::{BATCH_BYTES, delete};
use crate::output::{self, errln};

const LISTED_KEYS: i64 = 20_000;
const FETCHED_KEYS: usize = 500;
/// How far each Import call raises the revision of a target that is ahead of the source.
const IMPORT_RAISE: i64 = 2;

/// New states by key. `None` is a deletion.
type Changes = BTreeMap<Bytes, Option<pb::KeyValue>>;

#[derive(Clone, Copy)]
struct Copied {
    mod_revision: i64,
    lease: i64,
    /// A hash of the value, the revisions, the version and the lease.
    hash: u64,
    /// Whether this state is known to match the source's key at `mod_revision`. A resync skips a
    /// confirmed key whose revision is unchanged, and reads the value of any other.
    is_confirmed: bool,
}

/// What the target's revision tells about its writers since the last audit.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Writers {
    /// Only this process has written, if the target has this revision.
    Alone(i64),
    /// This process's writes do not explain the revision, but no foreign write was found yet.
    Unexplained,
    /// Another client has written, or a write of this process has an unknown outcome.
    Unknown,
}

pub(super) struct Mirror<'a> {
    source: &'a Cluster,
    target: &'a Cluster,
    leases: &'a TargetLeases<'a>,
    prefix: &'a [u8],
    keys: BTreeMap<Box<[u8]>, Copied>,
    hasher: RandomState,
    guard: Guard<'a>,
    writers: Writers,
    /// A key with a higher revision was not copied, but written by another client.
    foreign_above: i64,
    /// The keys that a failed write may have deleted.
    uncertain: BTreeSet<Bytes>,
    /// [`Cluster::outages`] of the source when all copies were last marked as unconfirmed.
    source_outages: u64,
    pub(super) undone: Undone,
    /// All changes up to this revision of the source are copied.
    pub(super) revision: i64,
    /// Whether the target may differ from `keys`, or has not been read back.
    pub(super) needs_audit: bool,
    /// Whether `keys` may differ from the source at `revision`.
    pub(super) needs_resync: bool,
    pub(super) changed_at: Instant,
}

impl<'a> Mirror<'a> {
    /// `replaces` means that the user agreed to overwrite the target's contents. No key then counts
    /// as foreign until the first audit has lowered `foreign_above`.
    pub(super) fn new(
        source: &'a Cluster,
        target: &'a Cluster,
        leases: &'a TargetLeases<'a>,
        prefix: &'a [u8],
        guard: Guard<'a>,
        replaces: bool,
    ) -> Self {
        Self {
            source,
            target,
            leases,
            prefix,
            keys: BTreeMap::new(),
            hasher: RandomState::new(),
            guard,
            writers: Writers::Unknown,
            foreign_above: if replaces { i64::MAX } else { 0 },
            uncertain: BTreeSet::new(),
            source_outages: source.outages(),
            undone: Undone::default(),
            revision: 0,
            needs_audit: true,
            needs_resync: true,
            changed_at: Instant::now(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    pub(super) fn is_settled(&self) -> bool {
        !self.needs_audit && !self.needs_resync && self.source_outages == self.source.outages()
    }

    pub(super) async fn sync_access(&mut self, trigger: SyncTrigger) -> Result<()> {
        let keys = self.keys.keys().map(|key| &**key);
        self.guard.sync(trigger, keys).await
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

    /// Detects other writers, and keys that an expired lease has deleted.
    pub(super) async fn check_target(&mut self) -> Result<()> {
        let revision = self.target.header(self.prefix).await?.revision;
        self.expect_revision(revision);
        Ok(())
    }

    fn expect_revision(&mut self, revision: i64) {
        if matches!(self.writers, Writers::Alone(expected) if expected != revision) {
            (self.writers, self.needs_audit) = (Writers::Unexplained, true);
        }
    }

    const fn count_revisions(&mut self, count: i64) {
        if let Writers::Alone(expected) = &mut self.writers {
            *expected += count;
        }
    }

    /// Runs an audit or a resync if one is needed. Returns whether it ran a resync.
    pub(super) async fn repair(&mut self) -> Result<bool> {
        if self.needs_audit {
            self.audit().await?;
        }
        // A source that was restored from a snapshot keeps its cluster ID, and uses its revisions
        // again for other changes. After an outage, only the values themselves prove equality.
        if self.source_outages != self.source.outages() {
            errln!("Note: the connection to the source was interrupted; comparing all keys");
            (self.source_outages, self.needs_resync) = (self.source.outages(), true);
            for copy in self.keys.values_mut() {
                copy.is_confirmed = false;
            }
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
            if is_put {
                self.changed_at = Instant::now();
            }
            let kv = event.kv.unwrap_or_default();
            changes.insert(kv.key.clone(), is_put.then_some(kv));
        }
        // A resync may have copied a key at a later revision than these events have reached.
        changes.retain(|key, _| {
            let copy = self.keys.get(&**key);
            !copy.is_some_and(|copy| copy.is_confirmed && copy.mod_revision > revision)
        });
        self.write(&changes).await?;
        let reads = stream::iter(&changes)
            .map(async |(key, wanted)| -> Result<bool> { Ok(self.read(key).await? == *wanted) });
        let matches = reads.buffer_unordered(CONCURRENCY).try_all(async |it| it);
        self.needs_audit |= !matches.await?;
        self.revision = revision;
        Ok(())
    }

    async fn audit(&mut self) -> Result<()> {
        // Each later Import call adds exactly `IMPORT_RAISE`, so any other movement reveals another
        // writer. Also, a client that moves to the target finds its revision compacted, and lists
        // again.
        let ahead = self.source.header(self.prefix).await?.revision + FOLLOW_HEADROOM.cast_signed();
        self.check_target().await?;
        let writers = std::mem::replace(&mut self.writers, Writers::Unknown);
        self.import(ahead, Vec::new()).await?;
        self.leases.audit().await?;
        let (mut found, mut confirmed, mut foreign) = (BTreeMap::new(), 0, Vec::new());
        let visit = |kv: pb::KeyValue| {
            let (mut copy, known) = (self.copy_of(&kv), self.keys.get(&*kv.key));
            copy.is_confirmed = known.is_some_and(|it| it.is_confirmed && it.hash == copy.hash);
            confirmed += usize::from(copy.is_confirmed);
            found.insert(Box::from(&*kv.key), copy);
            if self.is_foreign(&kv) {
                foreign.push(kv);
            }
        };
        let revision = self.target.scan("Verifying", self.prefix, visit).await?;
        self.undone.save(&foreign)?;
        let is_lost = |key: &&[u8]| !found.contains_key(*key) && !self.uncertain.contains(*key);
        if let Some(names) = name_keys(self.keys.keys().map(|key| &**key).filter(is_lost)) {
            errln!(
                "Warning: another client or the end of a lease has deleted keys in the cluster: \
                 {names}. Copying them again"
            );
        } else if writers == Writers::Unexplained && foreign.is_empty() && self.prefix.is_empty() {
            errln!(
                "Warning: the cluster's revision has moved unexpectedly. If another client wrote \
                 to it, that write has since been replaced or deleted"
            );
        }
        self.uncertain.clear();
        (self.writers, self.foreign_above) = (Writers::Alone(revision), ahead);
        // The target has a key that is new or changed, or lacks one that was copied.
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
            let page = self.source.call(request.clone()).await?;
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

    /// Copies those of the `listed` keys that may differ, with one read from the first to the last.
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
        let response = self.source.call(request).await?;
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
        if changes.is_empty() {
            return Ok(());
        }
        if self.are_from_clients(changes).await? {
            self.changed_at = Instant::now();
        }
        let written = self.try_write(changes).await;
        if written.is_err() {
            // The target may have applied any part.
            (self.writers, self.needs_audit) = (Writers::Unknown, true);
            self.uncertain.extend(changes.keys().cloned());
        }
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
        if puts().next().is_some() {
            self.sync_access(SyncTrigger::Write).await?;
            self.guard.check(keys())?;
        }
        self.leases
            .ensure(puts().map(|kv| kv.lease).collect())
            .await?;

        self.save_foreign(changes).await?;

        let deleted = || changes.iter().filter(|(_, kv)| kv.is_none()).map(|it| it.0);
        delete(self.target, deleted()).await?;
        for key in deleted() {
            let existed = self.keys.remove(&**key).is_some();
            self.count_revisions(existed.into());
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
            self.count_revisions(IMPORT_RAISE);
            self.expect_revision(revision);
            for kv in batch {
                self.keys.insert(Box::from(&*kv.key), self.copy_of(&kv));
            }
        }
        Ok(())
    }

    /// Whether a client of the source must have made one of the changes: a put, or the deletion of
    /// a key that has no lease (ID 0) or whose lease is still running. Other deletions may be lease
    /// expiries, which continue after the writers have stopped and must not delay the cutover.
    async fn are_from_clients(&self, changes: &Changes) -> Result<bool> {
        let copies = changes.keys().filter_map(|key| self.keys.get(&**key));
        let ids: BTreeSet<i64> = copies.map(|copy| copy.lease).collect();
        Ok(changes.values().any(Option::is_some)
            || ids.contains(&0)
            || leases::any_is_running(self.source, &ids).await?)
    }

    /// Saves the writes of other clients that the changes would replace before an audit sees them.
    async fn save_foreign(&mut self, changes: &Changes) -> Result<()> {
        self.check_target().await?;
        if matches!(self.writers, Writers::Alone(_)) {
            return Ok(());
        }
        let reads = stream::iter(changes.keys()).map(|key| self.read(key));
        let foreign = (reads.buffer_unordered(CONCURRENCY))
            .try_filter_map(async |kv| Ok(kv.filter(|kv| self.is_foreign(kv))));
        let foreign: Vec<_> = foreign.try_collect().await?;
        if !foreign.is_empty() {
            self.writers = Writers::Unknown;
        }
        self.undone.save(&foreign)
    }

    /// Whether this state of a key in the target comes from another client, and is not yet saved.
    fn is_foreign(&self, kv: &pb::KeyValue) -> bool {
        let known = self.keys.get(&*kv.key);
        kv.mod_revision > self.foreign_above
            && known.is_none_or(|known| known.hash != self.copy_of(kv).hash)
    }

    async fn read(&self, key: &Bytes) -> Result<Option<pb::KeyValue>> {
        let mut found = self.target.call(KeyRange::single(key).request()).await?;
        Ok(found.kvs.pop())
    }

    /// Stores keys that were read at `revision`, and returns the target's new revision.
    async fn import(&self, revision: i64, kvs: Vec<pb::KeyValue>) -> Result<i64> {
        let request = pb::ImportRequest { revision, kvs };
        match self.target.retry(request).await {
            Ok(pb::ImportResponse { header }) => Ok(header.unwrap_or_default().revision),
            // A key's lease has expired during an outage, and the next audit grants it again.
            Err(error) if error.kind == ErrorKind::NotFound => {
                Err(Error::unavailable(self.target.explain(&error)))
            }
            Err(error) => Err(self.target.explain(&error)),
        }
    }

    /// The record for `keys`. It starts as confirmed, which `audit` corrects for the target's keys.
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
