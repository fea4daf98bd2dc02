//! Decodes etcd's `.snap` files, which hold the whole v2 store as JSON.

use std::collections::BTreeMap;

use prost::Message;
use serde::Deserialize;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::proto;
use super::store::{Node, Store};
use crate::json;

/// The v2 store as of a log entry. The default is the state before the first entry.
#[derive(Debug, Default)]
pub struct Snapshot {
    pub(super) last: proto::Position,
    pub(super) store: Store,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SavedStore {
    root: SavedNode,
    current_index: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SavedNode {
    path: String,
    created_index: u64,
    modified_index: u64,
    expire_time: String,
    value: String,
    children: Option<BTreeMap<String, Self>>,
}

impl Snapshot {
    /// Decodes a snapshot file, and verifies its checksum.
    pub fn decode(file: &[u8]) -> Result<Self, Box<dyn std::error::Error>> {
        let file = proto::SnapshotFile::decode(file)?;
        // Fuzzers cannot guess checksums.
        if crc32c::crc32c(&file.snapshot) != file.crc && !cfg!(fuzzing) {
            return Err("checksum mismatch".into());
        }
        let snapshot = proto::Snapshot::decode(&*file.snapshot)?;
        drop(file);
        let saved: SavedStore = json::parse(&snapshot.store)?;
        drop(snapshot.store);

        let mut store = Store::default();
        store.index = saved.current_index;
        let mut pending = vec![saved.root];
        while let Some(saved) = pending.pop() {
            // A node without a TTL has Go's zero time, in the year 1. That does not fit into 64-bit
            // nanoseconds, so the conversion below yields `None`.
            let expires = OffsetDateTime::parse(&saved.expire_time, &Rfc3339)?;
            let node = Node {
                value: saved
                    .children
                    .is_none()
                    .then(|| saved.value.as_str().into()),
                created: saved.created_index,
                modified: saved.modified_index,
                expires: expires.unix_timestamp_nanos().try_into().ok(),
            };
            store.insert(saved.path.as_bytes(), node);
            pending.extend(saved.children.unwrap_or_default().into_values());
        }
        Ok(Self {
            last: snapshot.last,
            store,
        })
    }
}
