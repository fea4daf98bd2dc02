//! Writes a state as an etcd snapshot: a bbolt database, followed by its SHA-256. It has each key's
//! current revision, no history, and the extras.

use std::collections::BTreeMap;
use std::sync::Arc;

use prost::Message as _;
use quorate_core::store::backup::Record;
use quorate_core::store::v3::KeyValue;
use quorate_core::store::{Auth, Snapshot, Unreadable, Value};
use ring::digest::{Context, SHA256};

use super::accounts::Accounts;
use super::extras;
use super::schema::{self, KeyMeta, Lease, REVISION_BYTES, TOMBSTONE, revision_key};
use crate::bolt::write::{self, Bucket};
use crate::failure::Failure;
use crate::format::Header;

const CHUNK_BYTES: usize = 96 << 10;

/// Cold values are read in batches, since a read of its own costs each several system calls.
const BATCH_KEYS_MAX: usize = 256;
const BATCH_BYTES: usize = 256 << 10;

/// Encodes a snapshot lazily. The call itself visits all keys to sort them by revision, and the
/// iterator holds 32 bytes for each. It blocks for cold values, and ends at one that is unreadable.
pub fn encode(
    header: Header,
    snapshot: &Snapshot,
) -> impl Iterator<Item = Result<Vec<u8>, Unreadable>> + use<> {
    let failure = Failure::default();
    let mut nodes = write::pages(buckets(header, snapshot, failure.clone()));
    // The running checksum, or `None` once the last chunk has been returned.
    let mut unfinished = Some(Context::new(&SHA256));
    failure.guard(std::iter::from_fn(move || {
        let mut digest = unfinished.take()?;
        let mut chunk = Vec::with_capacity(128 << 10);
        for node in nodes.by_ref() {
            digest.update(&node);
            chunk.extend_from_slice(&node);
            if chunk.len() >= CHUNK_BYTES {
                unfinished = Some(digest);
                return Some(chunk);
            }
        }
        chunk.extend(digest.finish().as_ref());
        Some(chunk)
    }))
}

fn buckets(header: Header, snapshot: &Snapshot, failure: Failure) -> Vec<Bucket> {
    let revision = match snapshot.v3_revision() {
        // Until the cluster enables v3 (cluster format 3), a key's revision is its v2 index plus
        // one. Despite its name, `Snapshot::revision` is the v2 index.
        0 => snapshot.revision().0.cast_signed() + 1,
        revision => revision,
    };
    let accounts = Accounts::from_quorate(snapshot.auth());
    let leases: BTreeMap<i64, i64> = snapshot.lease_ttls().collect();
    let lease_entries = (leases.iter())
        .map(|(&id, &ttl)| (id.to_be_bytes().into(), Lease { id, ttl }.encode_to_vec()));
    let auth = vec![
        (
            schema::AUTH_ENABLED.into(),
            vec![accounts.is_enabled.into()],
        ),
        (
            schema::AUTH_REVISION.into(),
            accounts.revision.to_be_bytes().into(),
        ),
    ];
    let mut meta = vec![(schema::CONSISTENT_INDEX.into(), 1_u64.to_be_bytes().into())];
    // There is no history, so etcd must refuse reads and watches at older revisions.
    if revision > 1 {
        let marks = [schema::COMPACTION_FINISHED, schema::COMPACTION_SCHEDULED];
        meta.extend(marks.map(|mark| (mark.into(), revision_key(revision, 0))));
    }
    let fingerprint = extras::fingerprint(revision, &leases, &accounts);
    // The entries are generated twice, since the file's layout is planned from their sizes.
    let extras = || extras::entries(fingerprint.clone(), header, snapshot.clone());
    let extra_sizes = extras().map(|(key, value)| (key.len(), value.len()));
    vec![
        Bucket::of(schema::ALARMS, Vec::new()),
        Bucket::of(schema::AUTH, auth),
        Bucket::of(schema::ROLES, accounts.role_entries()),
        Bucket::of(schema::USERS, accounts.user_entries()),
        Bucket::of("cluster", Vec::new()),
        key_bucket(snapshot.clone(), revision, failure),
        Bucket::of(schema::LEASES, lease_entries.collect()),
        Bucket::of("members", Vec::new()),
        Bucket::of("members_removed", Vec::new()),
        Bucket::of(schema::META, meta),
        Bucket::new(schema::EXTRAS, extra_sizes, extras()),
    ]
}

fn key_bucket(snapshot: Snapshot, revision: i64, failure: Failure) -> Bucket {
    // Each key's modification revision, name and encoded size. etcd sorts its entries by revision.
    let mut order: Vec<(i64, Value, usize)> = Vec::with_capacity(snapshot.key_count());
    order.extend(snapshot.stored_keys().map(|(kv, value)| {
        let bytes = encode_without_value(&kv, value.len()).len() + value.len();
        (kv.mod_revision, kv.key, bytes)
    }));
    order.sort_unstable();
    // etcdutl uses the last entry's revision as the snapshot's, and `--bump-revision` starts from
    // there. If no key has the current revision, add a deletion of the empty key, which no watch
    // can cover.
    let last = order.last().map_or(1, |&(last, ..)| last);
    let marker = (last < revision).then(|| [revision_key(revision, 0), vec![TOMBSTONE]].concat());

    let order = Arc::new(order);
    let sizes = order.iter().map(|&(.., bytes)| (REVISION_BYTES, bytes));
    let sizes = sizes.chain(marker.as_ref().map(|key| (key.len(), 0)));
    // `position` is etcd's sub-revision, which numbers the keys that share a revision.
    let (shared, mut previous, mut position) = (Arc::clone(&order), 0, 0);
    let mut next = 0;
    let batches = std::iter::from_fn(move || {
        let mut bytes = 0;
        let batch = shared[next..].iter().take(BATCH_KEYS_MAX);
        let batch = batch.take_while(|(.., size)| {
            bytes += size;
            bytes - size < BATCH_BYTES
        });
        let stored =
            |it: &(_, Value, _)| snapshot.stored_key(&it.1).expect("the snapshot listed it");
        let keys = Vec::from_iter(batch.map(stored));
        next += keys.len();
        let values = failure.note(snapshot.source().load(keys.iter().map(|it| it.1)));
        let mut values = values.into_iter().flatten();
        let entries = keys.iter().map(|(kv, stored)| {
            position = if kv.mod_revision == previous {
                position + 1
            } else {
                0
            };
            previous = kv.mod_revision;
            let mut entry = encode_without_value(kv, stored.len());
            match values.next() {
                Some(value) => entry.extend_from_slice(&value),
                // The layout is planned, though this chunk is dropped.
                None => entry.resize(entry.len() + stored.len(), 0),
            }
            (revision_key(kv.mod_revision, position), entry)
        });
        (!keys.is_empty()).then(|| Vec::from_iter(entries))
    });
    let entries = batches.flatten();
    let entries = entries.chain(marker.clone().map(|key| (key, Vec::new())));
    Bucket::new(schema::KEYS, sizes, entries)
}

fn encode_without_value(kv: &KeyValue, value_bytes: usize) -> Vec<u8> {
    let meta = KeyMeta {
        key: kv.key.to_vec(),
        create_revision: kv.create_revision,
        mod_revision: kv.mod_revision,
        version: kv.version.max(1),
        lease: kv.lease,
    };
    let mut bytes = meta.encode_to_vec();
    bytes.push(schema::VALUE_FIELD);
    prost::encode_length_delimiter(value_bytes, &mut bytes).expect("a vector grows");
    bytes
}

/// Warnings about the parts of this state that behave differently, or not at all, in etcd.
#[must_use]
pub fn limitations(snapshot: &Snapshot) -> Vec<String> {
    let (mut v2_keys, mut expiring, mut directories, mut leases) = (0, Vec::new(), 0, 0);
    for record in snapshot.clone().into_blank_backup() {
        if let Some(node) = record.node()
            && node.ttl.is_some()
            && !matches!(&record, Record::Kv { kv, .. } if kv.lease != 0)
        {
            expiring.push(node.path.escape_ascii().to_string());
        }
        v2_keys += usize::from(matches!(
            record,
            Record::Key { .. } | Record::Kv { by_v2: true, .. }
        ));
        directories += usize::from(matches!(record, Record::Directory { .. }));
        leases += usize::from(matches!(record, Record::Lease { .. }));
    }
    let auth = snapshot.auth();
    let argon2_users = auth.users().iter();
    let argon2_users = argon2_users.filter(|(_, user)| user.password.starts_with("$argon2"));
    let roles_with_v2_patterns = auth.roles().iter();
    let roles_with_v2_patterns = roles_with_v2_patterns
        .filter(|(_, role)| role.read.iter().chain(&role.write).flatten().count() > 0);
    let has_guests =
        auth.is_enabled() && auth.admits_guests() && auth.roles().contains_key(Auth::GUEST);
    let counted = |count, text| (count > 0).then(|| format!("{count} {text}"));
    let named = |text, names: Vec<String>| {
        (!names.is_empty()).then(|| format!("{text}: {}", names.join(", ")))
    };
    let more = expiring.len().saturating_sub(10);
    expiring.truncate(10);
    expiring.extend(counted(more, "more"));
    let quoted = |name: &String| format!("{name:?}");
    let findings = [
        counted(
            v2_keys,
            "v2 key(s) are served only through v3, without their v2 indexes",
        ),
        counted(
            directories,
            "v2 directories do not exist in etcd; the keys in them do",
        ),
        named(
            "v2 TTLs do not run in etcd, so these paths never expire",
            expiring,
        ),
        counted(leases, "lease(s) start again with their full TTL"),
        named(
            "etcd cannot verify Argon2 hashes, so these users cannot log in with a password until \
             it is set again, for example with --set-password",
            argon2_users.map(|(name, _)| quoted(name)).collect(),
        ),
        named(
            "v2 permissions do not apply in etcd, so these roles keep only their v3 permissions",
            roles_with_v2_patterns
                .map(|(name, _)| quoted(name))
                .collect(),
        ),
        has_guests.then(|| "etcd refuses guests, which have no credentials".to_owned()),
    ];
    findings.into_iter().flatten().collect()
}
