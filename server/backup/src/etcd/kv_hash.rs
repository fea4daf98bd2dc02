//! Computes what `etcdutl hashkv` prints: a CRC-32C of the revisions in a database.
//!
//! The file is scanned three times: for the compacted revision, for the latest entry of each key,
//! and to compute the hash.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Seek};

use prost::Message as _;

use super::schema::{self, KeyMeta};
use crate::bolt::read::{Database, Item};

/// The hash of a database's keys and their history.
#[derive(Clone, Copy, Debug)]
pub struct KvHash {
    /// The CRC-32C.
    pub hash: u32,
    /// The last revision that it covers.
    pub revision: i64,
    /// The revision of the last compaction, or -1.
    pub compacted: i64,
}

impl KvHash {
    /// Hashes a snapshot or a database up to `revision`, or else up to its last one. Fails if the
    /// file is malformed, or does not have that revision.
    pub fn read(mut file: impl Read + Seek, revision: Option<i64>) -> Result<Self, String> {
        let mut compacted = -1;
        scan(&mut file, schema::META, |item| {
            if let schema::COMPACTION_FINISHED | schema::COMPACTION_SCHEDULED = item.key {
                compacted = parse(item.value)?.0.max(compacted);
            }
            Ok(())
        })?;
        let is_covered = |at: i64| revision.is_none_or(|revision| at <= revision);
        let (mut last, mut latest_entries) = (compacted.max(1), BTreeMap::new());
        scan(&mut file, schema::KEYS, |item| {
            let (at, is_deletion) = parse(item.key)?;
            last = last.max(at);
            if is_covered(at) {
                let meta = KeyMeta::decode(item.value).map_err(|it| it.to_string())?;
                latest_entries.insert(meta.key, (!is_deletion).then_some(item.offset));
            }
            Ok(())
        })?;
        let (revision, first) = (revision.unwrap_or(last), compacted.max(1));
        if !(first..=last).contains(&revision) {
            return Err(format!(
                "the file has the revisions {first} to {last}, not {revision}"
            ));
        }

        // The hash must not depend on how far a compaction has got, so of the compacted revisions
        // it covers only those that are still current. Like etcd, it covers all if no key exists.
        let current: BTreeSet<u64> = latest_entries.into_values().flatten().collect();
        let mut hash = crc32c::crc32c(schema::KEYS.as_bytes());
        scan(&mut file, schema::KEYS, |item| {
            let (at, is_deletion) = parse(item.key)?;
            let is_kept = at > compacted || current.is_empty() || current.contains(&item.offset);
            // etcd also leaves out a deletion at exactly the compacted revision.
            if at <= revision && is_kept && !(is_deletion && at == compacted) {
                hash = crc32c::crc32c_append(crc32c::crc32c_append(hash, item.key), item.value);
            }
            Ok(())
        })?;
        Ok(Self {
            hash,
            revision,
            compacted,
        })
    }
}

fn scan(
    file: impl Read + Seek,
    name: &str,
    visit: impl FnMut(Item<'_>) -> Result<(), String>,
) -> Result<(), String> {
    let mut database = Database::open(file)?;
    let mut buckets = database.buckets()?.into_iter();
    let bucket = buckets.find(|it| it.0 == name.as_bytes());
    let (_, bucket) = bucket.ok_or_else(|| format!("the database has no bucket {name}"))?;
    database.scan(&bucket, visit)
}

fn parse(revision: &[u8]) -> Result<(i64, bool), String> {
    schema::parse_revision(revision).ok_or_else(|| "the database has a malformed revision".into())
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use quorate_proto as pb;

    use super::*;
    use crate::bolt::write::{self, Bucket};

    /// Revision, key, value, revision of creation and version. A deletion has only the first two.
    const HISTORY: [(i64, &str, &str, i64, i64); 8] = [
        (2, "a", "1", 2, 1),
        (3, "b", "2", 3, 1),
        (4, "a", "3", 2, 2),
        (5, "b", "", 0, 0),
        (6, "c", "1", 6, 1),
        (7, "a", "5", 2, 3),
        (8, "c", "", 0, 0),
        (9, "b", "9", 9, 1),
    ];

    /// A database whose compaction has not removed anything yet.
    fn database(compacted: i64) -> Cursor<Vec<u8>> {
        let entries = HISTORY.map(|(revision, key, value, create_revision, version)| {
            let mut position = schema::revision_key(revision, 0);
            position.extend((version == 0).then_some(schema::TOMBSTONE));
            let kv = pb::KeyValue {
                key: key.into(),
                value: value.into(),
                create_revision,
                mod_revision: if version == 0 { 0 } else { revision },
                version,
                lease: 0,
            };
            (position, kv.encode_to_vec())
        });
        let mark = schema::revision_key(compacted, 0);
        let buckets = vec![
            Bucket::of(schema::KEYS, entries.into()),
            Bucket::of(
                schema::META,
                vec![(schema::COMPACTION_SCHEDULED.into(), mark)],
            ),
        ];
        Cursor::new(write::pages(buckets).flatten().collect())
    }

    #[test]
    fn the_hashes_are_those_that_etcdutl_3_7_printed_for_this_history() {
        for (compacted, revision, expected) in [
            (4, None, Some(2_320_238_461)),
            (4, Some(3), None),
            (4, Some(4), Some(1_107_643_163)),
            (4, Some(5), Some(1_468_967_122)),
            (4, Some(8), Some(614_700_166)),
            (8, None, Some(1_413_037_252)),
            (8, Some(8), Some(2_528_094_130)),
            (8, Some(10), None),
        ] {
            let hash = KvHash::read(database(compacted), revision).map(|it| it.hash);
            assert_eq!(hash.ok(), expected, "{compacted} {revision:?}");
        }
    }
}
