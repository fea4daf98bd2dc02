//! Converts etcd's v2 store to backup records. Users and roles are JSON documents there.

use std::time::Duration;

use quorate_core::store::backup::{Node, Record};
use quorate_core::store::{Role, User};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::store::Store;
use crate::format::Header;
use crate::tree::{in_order_index, parse_path};

/// The directory of etcd's store that holds the clients' keys.
const KEYS: &[u8] = b"/1";

/// etcd's v2 data in the form of a backup.
#[derive(Debug)]
pub struct Import {
    /// The backup's header.
    pub header: Header,
    /// The backup's records, in order.
    pub records: Vec<Record>,
    /// What was left out, for the operator.
    pub warnings: Vec<String>,
}

/// The store as it is served at `now`, in nanoseconds since the Unix epoch.
pub(super) fn convert(mut store: Store, cluster_id: u64, now: i64) -> Result<Import, String> {
    let mut warnings = Vec::new();
    let before = store.below(KEYS).count();
    store.expire(now);
    let mut records = node_records(&store, now)?;
    if let expired @ 1.. = before - records.len() {
        warnings.push(format!(
            "left out {expired} key(s) and directories whose TTL has run out"
        ));
    }
    // A v2 `POST` creates an in-order key, which is named after the current index. If such keys
    // were copied from another cluster, their names can be above this store's index. Raise the
    // index to the highest name, so that new keys still sort after them.
    let named = records
        .iter()
        .filter_map(|record| in_order_index(&record.node()?.path));
    let header = Header {
        cluster_id,
        index: named.fold(store.index, u64::max),
        taken_at: now / 1_000_000_000,
        keys: records.iter().filter_map(Record::value).count() as u64,
    };
    records.extend(auth_records(&store)?);
    Ok(Import {
        header,
        records,
        warnings,
    })
}

pub(super) fn count_keys(store: &Store) -> usize {
    let nodes = store.below(KEYS);
    nodes.filter(|(_, node)| node.value.is_some()).count()
}

fn node_records(store: &Store, now: i64) -> Result<Vec<Record>, String> {
    let (mut keys, mut directories) = (Vec::new(), Vec::new());
    for (path, stored) in store.below(KEYS) {
        let path = parse_path(&path[KEYS.len()..]);
        let node = Node {
            path: path.map_err(|error| format!("{error}; delete it in etcd first"))?,
            created: stored.created,
            modified: stored.modified,
            ttl: stored
                .expires
                .map(|due| Duration::from_nanos(due.abs_diff(now))),
        };
        match stored.value.clone() {
            Some(value) => keys.push(Record::Key {
                node,
                version: 1,
                value,
            }),
            None => directories.push(Record::Directory {
                node,
                explicit: true,
            }),
        }
    }
    keys.append(&mut directories);
    Ok(keys)
}

fn auth_records(store: &Store) -> Result<Vec<Record>, String> {
    #[derive(Deserialize)]
    struct SavedUser {
        #[serde(default)]
        password: String,
        roles: Option<Vec<String>>,
    }
    #[derive(Deserialize)]
    struct SavedRole {
        permissions: Permissions,
    }
    #[derive(Deserialize)]
    struct Permissions {
        kv: Role,
    }

    let mut records = Vec::new();
    if store
        .get(b"/2/enabled")
        .is_some_and(|node| node.value == Some("true".into()))
    {
        records.push(Record::AuthEnabled);
    }
    for (name, SavedUser { password, roles }) in documents(store, "/2/users")? {
        records.push(Record::User(name, User { password, roles }));
    }
    for (name, SavedRole { permissions }) in documents(store, "/2/roles")? {
        records.push(Record::Role(name, permissions.kv));
    }
    Ok(records)
}

fn documents<T: DeserializeOwned>(
    store: &Store,
    directory: &str,
) -> Result<Vec<(String, T)>, String> {
    let nodes = store.below(directory.as_bytes());
    let keys = nodes.filter_map(|(path, node)| Some((path, node.value.as_ref()?)));
    keys.map(|(path, value)| {
        let name = String::from_utf8_lossy(&path[directory.len() + 1..]).into_owned();
        let document = serde_json::from_slice(value).map_err(|error| format!("{path}: {error}"))?;
        Ok((name, document))
    })
    .collect()
}
