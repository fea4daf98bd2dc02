//! The difference between the source's snapshot and the target, and the writes that remove it.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use prost::Message as _;
use quorate_client::v3::KeyRange;
use quorate_health::status::MemberStatus;
use quorate_proto as pb;
use quorate_util::text::{byte_size, counted};
use serde_json::json;

use super::Snapshot;
use crate::client::{Client, Request};
use crate::error::{Error, Result};
use crate::follower::cluster::Cluster;
use crate::follower::leases::{self, Leases};
use crate::follower::{CONCURRENCY, name_keys};
use crate::import::Import;
use crate::output::{self, errln, outln};

/// A request holds this much, or one larger key.
const BATCH_BYTES: usize = 256 << 10;

/// How far a member lets an import's request exceed `--max-request-bytes`.
const METADATA_BYTES: usize = 128;

#[derive(Default)]
pub(super) struct Plan<'a> {
    revision: i64,
    is_behind: bool,
    grants: Leases,
    revokes: BTreeSet<i64>,
    writes: Vec<&'a pb::KeyValue>,
    deletes: Vec<Bytes>,
    pub(super) conflicts: Vec<&'a Bytes>,
    /// A lease that the target has with a shorter TTL.
    lease_conflict: Option<i64>,
}

impl<'a> Plan<'a> {
    pub(super) async fn new(
        activity: &str,
        target: &Cluster,
        flags: &Import,
        source: &'a Snapshot,
    ) -> Result<Self> {
        let mut plan = Self {
            revision: source.revision,
            ..Self::default()
        };
        let mut wanted = source.kvs.iter().peekable();
        // Both sides are sorted by key, so they are merged: `found` is the target's next key.
        let compare = |found: pb::KeyValue| {
            while let Some(missing) = wanted.next_if(|kv| kv.key < found.key) {
                plan.writes.push(missing);
            }
            match wanted.next_if(|kv| kv.key == found.key) {
                Some(kv) if *kv != found => {
                    plan.conflicts.push(&kv.key);
                    plan.writes.push(kv);
                }
                // A copy, because the key shares the buffer of its whole page.
                None if flags.prune => plan.deletes.push(found.key.to_vec().into()),
                Some(_) | None => {}
            }
        };
        plan.is_behind = target.scan(activity, flags.prefix(), compare).await? <= source.revision;
        plan.writes.extend(wanted);

        let existing = leases::read(target, source.leases.keys()).await?;
        for (&id, &ttl) in &source.leases {
            match existing.get(&id) {
                None => _ = plan.grants.insert(id, ttl),
                Some(&found) if found < ttl => plan.lease_conflict = Some(id),
                // The target may have a higher minimum TTL.
                Some(_) => {}
            }
        }
        // With a prefix, other leases may belong to keys outside it.
        if flags.prune && flags.prefix().is_empty() {
            plan.revokes = leases::list(target).await?;
            plan.revokes.retain(|id| !source.leases.contains_key(id));
        }
        Ok(plan)
    }

    pub(super) fn check_leases(&self) -> Result<()> {
        if let Some(id) = self.lease_conflict {
            return Err(Error::new(format!(
                "the cluster has another lease with ID {id:x}; revoke it first. Nothing was changed"
            )));
        }
        Ok(())
    }

    /// Fails if the target would refuse one of the keys for its size.
    pub(super) async fn check_sizes(&self, target: &Cluster) -> Result<()> {
        let client = Client::new(&target.options).await?;
        let status = client.send(Request::get("/admin/status")).await;
        let status = status.and_then(|it| it.json::<MemberStatus>());
        let Some((limit, _)) = status.ok().and_then(|it| it.request_limits) else {
            errln!(
                "Note: the cluster does not report its --max-request-bytes, so sizes are unchecked"
            );
            return Ok(());
        };
        let is_too_large = |kv: &pb::KeyValue| {
            let request = pb::ImportRequest {
                revision: self.revision.saturating_add(1),
                kvs: vec![kv.clone()],
            };
            request.encoded_len() > limit + METADATA_BYTES
        };
        let too_large = self.writes.iter().filter(|it| is_too_large(it));
        match name_keys(too_large.map(|it| &it.key)) {
            Some(names) => Err(Error::new(format!(
                "the request is too large for {names}, since the cluster allows {limit} bytes; \
                 raise quorate's --max-request-bytes to etcd's. Nothing was changed"
            ))),
            None => Ok(()),
        }
    }

    pub(super) async fn apply(&self, target: &Cluster) -> Result<()> {
        if self.expect_done().is_ok() {
            return Ok(());
        }
        // Fails before any other write, unless the target runs quorate and the user is root.
        store(target, self.revision, Vec::new()).await?;
        leases::grant(target, &self.grants).await?;
        let total = self.deletes.len() + self.writes.len();
        let progress = output::count_progress("Writing", Some(total as u64));
        delete(target, self.deletes.iter().inspect(|_| progress.inc(1))).await?;

        let mut writes = self.writes.iter().copied().peekable();
        while let Some(first) = writes.next() {
            let (mut batch, mut bytes) = (vec![first.clone()], first.encoded_len());
            while let Some(kv) = writes.next_if(|kv| bytes + kv.encoded_len() <= BATCH_BYTES) {
                bytes += kv.encoded_len();
                batch.push(kv.clone());
            }
            progress.inc(batch.len() as u64);
            store(target, self.revision, batch).await.map_err(|error| {
                Error::new(format!(
                    "cannot write {} starting at {}: {error}. Fix the cause and run the import \
                     again to resume",
                    byte_size(bytes as u64),
                    name_keys([&first.key]).unwrap_or_default()
                ))
            })?;
        }
        leases::revoke(target, &self.revokes).await
    }

    pub(super) fn expect_done(&self) -> Result<()> {
        let keys = name_keys(self.writes.iter().map(|kv| &kv.key).chain(&self.deletes));
        let lease = self
            .grants
            .keys()
            .chain(&self.revokes)
            .chain(&self.lease_conflict)
            .next();
        let difference = match (keys, lease) {
            (Some(names), _) => names,
            (None, Some(id)) => format!("lease {id:x}"),
            (None, None) if self.is_behind => "its revision".to_owned(),
            (None, None) => return Ok(()),
        };
        Err(Error::new(format!(
            "verification failed: the cluster differs from the source in {difference}; stop its \
             other writers and run the import again"
        )))
    }

    pub(super) fn print(&self, is_json: bool) {
        let text = |key: &Bytes| output::escape_invalid(key);
        let grants: Vec<_> = self.grants.keys().map(|id| format!("{id:x}")).collect();
        let revokes: Vec<_> = self.revokes.iter().map(|id| format!("{id:x}")).collect();
        let deletes: Vec<_> = self.deletes.iter().map(text).collect();
        let writes: Vec<_> = self.writes.iter().map(|kv| text(&kv.key)).collect();
        let revision = self.revision;
        if is_json {
            return output::json(&json!({
                "revision": revision,
                "grant": grants, "delete": deletes, "write": writes, "revoke": revokes
            }));
        }
        for (verb, names) in [
            ("grant", &grants),
            ("delete", &deletes),
            ("write", &writes),
            ("revoke", &revokes),
        ] {
            for name in names {
                outln!("{verb} {}", output::printable(name));
            }
        }
        outln!(
            "Dry run at revision {revision}: {} to write, {} to delete, {} to grant",
            writes.len(),
            deletes.len(),
            counted(grants.len(), "lease")
        );
    }
}

async fn delete(target: &Cluster, keys: impl Iterator<Item = &Bytes>) -> Result<()> {
    let deletes = stream::iter(keys).map(|key| target.call(KeyRange::single(key).delete_request()));
    let responses = deletes.buffer_unordered(CONCURRENCY);
    responses.map_ok(drop).try_collect().await
}

/// Stores keys that were read at the source's `revision` through quorate's Import call, which also
/// raises the target's revision and compacts the target beyond `revision`.
pub(super) async fn store(target: &Cluster, revision: i64, kvs: Vec<pb::KeyValue>) -> Result<()> {
    // A watch that had caught up with the source resumes at the next revision. It must be told that
    // this one is compacted too, so that its client lists the keys again.
    let request = pb::ImportRequest {
        revision: revision.saturating_add(1),
        kvs,
    };
    target.call(request).await?;
    Ok(())
}
