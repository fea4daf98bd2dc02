//! Writes the keys of a JSON file through v3: those that v2 cannot name, or all if v2 is off.

use std::collections::BTreeMap;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_backup::tree::{Entry, Keys, Tree};
use quorate_client::v3::{Client, KeyRange, Scan, Subtree, operation, put_request, range_results};
use quorate_proto as pb;
use quorate_proto::request_op::Request;
use tokio::time::Instant;

use crate::error::{Error, Result};
use crate::follower::name_keys;
use crate::output;

/// Half of the default `--max-txn-ops`.
const BATCH_KEYS: usize = 64;

/// A transaction holds this much, or one larger key.
const BATCH_BYTES: usize = 256 << 10;

/// Concurrent writes share a disk sync.
const CONCURRENCY: usize = 8;

pub(super) struct KeyPlan<'a> {
    client: Client,
    wanted: &'a Keys,
    started: Instant,
    pub(super) writes: Vec<Key<'a>>,
    pub(super) deletes: Vec<Vec<u8>>,
    pub(super) conflicts: Vec<&'a Vec<u8>>,
}

type Key<'a> = (&'a Vec<u8>, &'a Entry);

/// Converts a v2 tree to flat keys. Each key gets the shortest TTL of itself and its ancestors.
pub(super) fn flatten(nodes: &Tree) -> impl Iterator<Item = (Vec<u8>, Entry)> {
    let keys = nodes.iter().filter(|(_, entry)| entry.value.is_some());
    keys.map(|(path, entry)| {
        let inherited = path
            .ancestors()
            .filter_map(|parent| nodes.get(&parent)?.ttl);
        let ttl = inherited.chain(entry.ttl).min();
        let value = entry.value.clone();
        (path.to_vec(), Entry { value, ttl })
    })
}

impl<'a> KeyPlan<'a> {
    /// With `--prune`, `pruned` is the subtree in which keys that are not `wanted` are deleted.
    pub(super) async fn new(
        client: Client,
        wanted: &'a Keys,
        pruned: Option<&Subtree>,
    ) -> Result<Self> {
        let (started, mut writes, mut conflicts) = (Instant::now(), Vec::new(), Vec::new());
        compare(&client, wanted, "Comparing", |key, exists| {
            writes.push(key);
            if exists {
                conflicts.push(key.0);
            }
        })
        .await?;
        let mut deletes = Vec::new();
        let mut scan = Scan::new(&client, pruned.map(Subtree::ranges).unwrap_or_default());
        scan.keys_only = true;
        while let Some(kv) = scan.next().await? {
            if !wanted.contains_key(&*kv.key) {
                deletes.push(kv.key.to_vec());
            }
        }
        Ok(Self {
            client,
            wanted,
            started,
            writes,
            deletes,
            conflicts,
        })
    }

    pub(super) async fn apply(&self) -> Result<()> {
        self.write().await.map_err(|error| {
            Error::new(format!(
                "{error}. The import is incomplete; repeat it with --overwrite"
            ))
        })?;
        let mut differing = Vec::new();
        compare(
            &self.client,
            self.wanted,
            "Verifying",
            |(key, entry), exists| {
                let is_due = entry
                    .ttl
                    .is_some_and(|ttl| ttl <= self.started.elapsed().as_secs());
                // A missing key is expected if its TTL has run out.
                if exists || !is_due {
                    differing.push(key);
                }
            },
        )
        .await?;
        match name_keys(differing) {
            Some(names) => Err(Error::new(format!(
                "verification failed: the cluster differs from the source at {names}. Stop other \
                 writers, then import again with --overwrite"
            ))),
            None => Ok(()),
        }
    }

    async fn write(&self) -> Result<()> {
        let total = self.deletes.len() + self.writes.len();
        let progress = output::count_progress("Writing", Some(total as u64));
        let send = async |success: Vec<pb::RequestOp>| -> Result<()> {
            progress.inc(success.len() as u64);
            self.client.call_idempotent(transaction(success)).await?;
            Ok(())
        };
        for batch in batches(&self.deletes, Vec::len) {
            let delete = |key: &Vec<u8>| {
                let request = KeyRange::single(key).delete_request();
                operation(Request::RequestDeleteRange(request))
            };
            send(batch.iter().map(delete).collect()).await?;
        }

        // Keys with the same TTL share a lease. It is granted just before they are written.
        let mut by_ttl = BTreeMap::<_, Vec<Key<'_>>>::new();
        for &key in &self.writes {
            by_ttl.entry(key.1.ttl).or_default().push(key);
        }
        for (ttl, keys) in by_ttl {
            let lease = match ttl.map(|ttl| i64::try_from(ttl).unwrap_or(i64::MAX)) {
                Some(ttl) => {
                    self.client
                        .call(pb::LeaseGrantRequest { ttl, id: 0 })
                        .await?
                        .id
                }
                None => 0,
            };
            let put = |&(key, entry): &Key<'_>| {
                let request = put_request(key.clone().into(), value(entry).to_vec().into(), lease);
                operation(Request::RequestPut(request))
            };
            let batches = stream::iter(batches(&keys, size));
            let writes = batches.map(|batch| send(batch.iter().map(put).collect()));
            writes
                .buffer_unordered(CONCURRENCY)
                .try_collect::<()>()
                .await?;
        }
        Ok(())
    }
}

/// Reports each key that the cluster lacks or has with other contents, and whether it exists.
/// Only these keys are read, so a user needs no access to others.
async fn compare<'a>(
    client: &Client,
    wanted: &'a Keys,
    activity: &str,
    mut differs: impl FnMut(Key<'a>, bool),
) -> Result<()> {
    let keys: Vec<Key<'a>> = wanted.iter().collect();
    let progress = output::count_progress(activity, Some(keys.len() as u64));
    for batch in batches(&keys, size) {
        let reads = batch.iter().map(|(key, _)| KeyRange::single(key).request());
        let reads = reads.map(|read| operation(Request::RequestRange(read)));
        let response = client.call_idempotent(transaction(reads.collect())).await?;
        for (&(key, entry), found) in batch.iter().zip(range_results(response)) {
            match found {
                Some(kv) if kv.value == value(entry) && (kv.lease != 0) == entry.ttl.is_some() => {}
                found => differs((key, entry), found.is_some()),
            }
        }
        progress.inc(batch.len() as u64);
    }
    Ok(())
}

fn transaction(success: Vec<pb::RequestOp>) -> pb::TxnRequest {
    pb::TxnRequest {
        success,
        ..Default::default()
    }
}

fn value(entry: &Entry) -> &[u8] {
    entry.value.as_deref().unwrap_or_default()
}

fn size(&(key, entry): &Key<'_>) -> usize {
    key.len() + value(entry).len()
}

fn batches<T>(mut items: &[T], size: impl Fn(&T) -> usize) -> impl Iterator<Item = &[T]> {
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fitting = items.iter().take(BATCH_KEYS).take_while(|item| {
            bytes += size(item);
            bytes <= BATCH_BYTES
        });
        let (batch, rest) = items.split_at_checked(fitting.count().max(1))?;
        items = rest;
        Some(batch)
    })
}
