//! Writes and reads the extras.
//!
//! The bucket's values, joined, are a fingerprint of the other buckets and then a complete quorate
//! backup. etcd keeps the bucket but does not update it, so it is valid only while the fingerprint
//! matches. The backup leaves the keys' names and values blank, because etcd's own bucket has them.
//! Both list the keys in the same order, by which `restore` pairs them up again.

use std::collections::BTreeMap;
use std::io::Cursor;

use quorate_core::store::backup::Record;
use quorate_core::store::{Path, Snapshot, Value};
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};

use super::accounts::Accounts;
use super::v3_store::{Key, V3Store, Values};
use crate::bolt::write::Entry;
use crate::format::{self, Contents, Header, Reader};

/// A hash of everything that etcd can change. The revision covers the keys, because every write
/// raises it.
pub(super) fn fingerprint(
    revision: i64,
    leases: &BTreeMap<i64, i64>,
    accounts: &Accounts,
) -> Vec<u8> {
    let (users, roles) = (accounts.user_entries(), accounts.role_entries());
    let state = (revision, leases, accounts.is_enabled, users, roles);
    let bytes = postcard::to_allocvec(&state).expect("plain data encodes");
    digest(&SHA256, &bytes).as_ref().to_vec()
}

pub(super) fn entries(
    fingerprint: Vec<u8>,
    header: Header,
    snapshot: Snapshot,
) -> impl Iterator<Item = Entry> {
    let (blank, root) = (Value::default(), Path::root());
    let records = snapshot.into_blank_backup().map(move |mut record| {
        if let Record::Kv { kv, node, .. } = &mut record {
            kv.key = blank.clone();
            node.iter_mut().for_each(|node| node.path = root.clone());
        } else if let Record::Key { node, .. } = &mut record {
            node.path = root.clone();
        }
        record
    });
    let chunks = std::iter::once(fingerprint).chain(format::encode(header, records));
    (0_u64..).map(|key| key.to_be_bytes().to_vec()).zip(chunks)
}

/// Whether the store is as quorate wrote it, apart from a restore's `--bump-revision`.
pub(super) fn are_current(store: &V3Store) -> bool {
    let matches = |revision| {
        (store.extras).starts_with(&fingerprint(revision, &store.leases, &store.accounts))
    };
    let is_only_bumped = || {
        let mut reader = Reader::new(store.extras.get(SHA256_OUTPUT_LEN..)?).ok()?;
        let Record::Revision(saved) = reader.next()?.ok()? else {
            return None;
        };
        // `saved` is the revision at which quorate wrote the snapshot. A put since then would have
        // left a key with a later revision, and a deletion fewer keys.
        let has_same_keys = reader.header().keys == store.keys.len() as u64
            && store.keys.values().all(|key| key.mod_revision <= saved);
        Some(has_same_keys && matches(saved))
    };
    !store.extras.is_empty() && (matches(store.revision) || is_only_bumped() == Some(true))
}

pub(super) fn restore(store: V3Store) -> Result<Contents, String> {
    let unusable = |error| format!("cannot use quorate's bucket: {error}");
    let mut bytes = Cursor::new(store.extras);
    bytes.set_position(SHA256_OUTPUT_LEN as u64);
    let reader = Reader::new(bytes).map_err(unusable)?;
    let (mut header, revision) = (reader.header(), store.revision);
    let mut reader = reader.peekable();
    let mut auth_revision = None;
    if let Some(Ok(Record::Revision(saved))) = reader.peek_mut() {
        // A change that etcd has undone since leaves the fingerprint valid, but has ended tokens.
        auth_revision = Record::for_auth_revision(store.accounts.revision);
        // The v2 index moves as far as `--bump-revision` has moved the revision.
        let bump = revision.saturating_sub(*saved).max(0);
        header.index = header.index.saturating_add(bump.cast_unsigned());
        *saved = revision.max(*saved);
    }
    if header.keys != store.keys.len() as u64 {
        return Err(MISMATCH.to_owned());
    }
    let (mut keys, mut values) = (store.keys.into_iter(), store.values);
    let reader = reader.filter(|record| !record.as_ref().is_ok_and(Record::is_auth_revision));
    let records = reader.chain(auth_revision.map(Ok)).map(move |record| {
        let mut record = record.map_err(unusable)?;
        if record.value().is_some() {
            let (name, key) = keys.next().ok_or(MISMATCH)?;
            fill(&mut record, name, &key, &mut values)?;
        }
        Ok(record)
    });
    Ok(Contents::new(header, records))
}

const MISMATCH: &str = "the database is corrupt: quorate's bucket does not match the keys";

fn fill(record: &mut Record, name: Value, key: &Key, values: &mut Values) -> Result<(), String> {
    let path = || Path::from_key(name.clone()).ok_or(MISMATCH);
    if let Record::Kv { kv, node, .. } = record {
        if kv.mod_revision != key.mod_revision {
            return Err(MISMATCH.to_owned());
        }
        if let Some(node) = node {
            node.path = path()?;
        }
        (kv.key, kv.value) = (name, values.read(key)?);
    } else if let Record::Key { node, value, .. } = record {
        (node.path, *value) = (path()?, values.read(key)?);
    }
    Ok(())
}
