//! Reads the history in an etcd snapshot, without holding it in memory.

use bytes::Bytes;
use prost::Message as _;
use quorate_proto as pb;
use quorate_proto::event::EventType;

use super::schema;
use super::v3_store::Storage;
use crate::bolt::read::{Database, Item};

/// The changes that a snapshot holds.
#[derive(Debug)]
pub struct History<F> {
    file: F,
}

impl<F: Storage> History<F> {
    /// Reads nothing yet. The snapshot's checksum is never verified.
    pub const fn new(file: F) -> Self {
        Self { file }
    }

    /// The oldest revision that can be read. Every later one has all its events.
    pub fn floor(&mut self) -> Result<i64, String> {
        let mut floor = 1;
        self.scan(schema::META, &mut |item| {
            if let schema::COMPACTION_FINISHED | schema::COMPACTION_SCHEDULED = item.key {
                floor = floor.max(revision_in(item.value)?.0);
            }
            Ok(())
        })?;
        Ok(floor)
    }

    /// Visits the changes after a revision in order, as a watch would report them.
    pub fn visit_after(
        &mut self,
        after: i64,
        mut visit: impl FnMut(pb::Event) -> Result<(), String>,
    ) -> Result<(), String> {
        self.scan(schema::KEYS, &mut |item| {
            let (revision, is_deletion) = revision_in(item.key)?;
            if revision <= after {
                return Ok(());
            }
            let kv = pb::KeyValue::decode(Bytes::copy_from_slice(item.value));
            let mut kv = kv.map_err(|error| format!("revision {revision} is corrupt: {error}"))?;
            // A deletion stores only its key.
            kv.mod_revision = revision;
            let kind = match is_deletion {
                true => EventType::Delete,
                false => EventType::Put,
            };
            visit(pb::Event {
                r#type: kind.into(),
                kv: Some(kv),
                prev_kv: None,
            })
        })
    }

    /// Returns the file.
    pub fn into_file(self) -> F {
        self.file
    }

    fn scan(
        &mut self,
        name: &str,
        visit: &mut dyn FnMut(Item<'_>) -> Result<(), String>,
    ) -> Result<(), String> {
        // An open database reads each page only once, so that a cycle cannot trap it.
        let mut database = Database::open(&mut self.file)?;
        let mut buckets = database.buckets()?.into_iter();
        match buckets.find(|(found, _)| found == name.as_bytes()) {
            Some((_, bucket)) => database.scan(&bucket, visit),
            None => Err(format!(
                "the database is not etcd's: it has no bucket {name}"
            )),
        }
    }
}

fn revision_in(bytes: &[u8]) -> Result<(i64, bool), String> {
    schema::parse_revision(bytes).ok_or_else(|| "the database has a malformed revision".to_owned())
}
