//! Applies etcd's log to its snapshot, and converts the result to backup records.

use std::error::Error;
use std::time::Duration;

use prost::Message;
use quorate_core::store::backup::{Node, Record};
use quorate_core::store::{Role, User};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::members;
use super::proto::{Entry, Envelope, MemberChange, Request};
use super::snapshot::Snapshot;
use super::store::Store;
use super::wal::Log;
use crate::backup::format::Header;
use crate::backup::tree::{in_order_index, parse_path};

const NORMAL: i32 = 0;
const MEMBER_CHANGE: i32 = 1;

/// The directory of etcd's store that holds the clients' keys.
const KEYS: &[u8] = b"/1";

/// etcd's v2 data in the form of a backup.
#[derive(Debug)]
#[non_exhaustive]
pub struct Import {
    /// The backup's header.
    pub header: Header,
    /// The backup's records, in order.
    pub records: Vec<Record>,
    /// What was left out, for the operator.
    pub warnings: Vec<String>,
    /// The log index of the last v3 put or transaction, or zero.
    pub(super) last_v3_write: u64,
}

/// Computes what the member would serve at `now`, in nanoseconds since the Unix epoch.
///
/// # Errors
/// Committed entries are missing or malformed, or a key exceeds quorate's limits.
pub fn replay(
    snapshot: Snapshot,
    log: Log,
    include_uncommitted: bool,
    now: i64,
) -> Result<Import, String> {
    let Snapshot {
        mut last,
        mut store,
    } = snapshot;
    let metadata = log.metadata.ok_or("the WAL is empty")?;
    let (mut last_v3_write, mut uncommitted) = (0, 0);
    let start = last.index;
    for entry in log.entries.into_iter().filter(|entry| entry.index > start) {
        // An entry of an older term is left over from a log that the snapshot replaced.
        if entry.term < last.term {
            break;
        }
        if entry.index - 1 != last.index {
            return Err(missing(last.index));
        }
        last.index = entry.index;
        let malformed = |error| format!("log entry {} is malformed: {error}", entry.index);
        // etcd answers before it syncs the commit index, so after a crash the stored one lags.
        let is_committed = entry.index <= log.commit
            || include_uncommitted
            || members::is_only_voter(&store, metadata.member_id);
        match (Command::decode(&entry).map_err(malformed)?, is_committed) {
            (Command::V2(request), _) if members::is_from_removed(&store, &request) => {}
            (Command::V2(request), true) => store.apply(&request),
            (Command::V2(request), false) => {
                let is_write = matches!(&*request.method, "PUT" | "POST" | "DELETE");
                uncommitted += u64::from(is_write && !request.path.starts_with(b"/0/"));
            }
            (Command::Members(change), true) => {
                members::apply(&mut store, &change).map_err(malformed)?;
            }
            (Command::V3Write, _) => last_v3_write = entry.index,
            (Command::Members(_) | Command::Other, _) => {}
        }
    }
    if last.index < log.commit {
        return Err(missing(last.index));
    }

    let mut warnings = Vec::new();
    if log.torn {
        warnings.push("ignored an incomplete write at the end of the WAL".to_owned());
    }
    if uncommitted > 0 {
        warnings.push(format!(
            "left out {uncommitted} write(s) that this member had not recorded as committed. If \
             etcd was killed, they may have been acknowledged: start the cluster and stop it \
             cleanly, or pass --include-uncommitted"
        ));
    }
    let before = store.below(KEYS).count();
    store.expire(now);
    let mut records = node_records(&store, now)?;
    if let expired @ 1.. = before - records.len() {
        warnings.push(format!(
            "left out {expired} key(s) and directories whose TTL has run out"
        ));
    }
    // Keys that were once copied from another cluster can be named after higher indexes.
    let named = records
        .iter()
        .filter_map(|record| in_order_index(&record.node()?.path));
    let header = Header {
        cluster_id: metadata.cluster_id,
        index: named.fold(store.index, u64::max),
        taken_at: now / 1_000_000_000,
        keys: records.iter().filter_map(Record::value).count() as u64,
    };
    records.extend(auth_records(&store)?);
    Ok(Import {
        header,
        records,
        warnings,
        last_v3_write,
    })
}

fn missing(after: u64) -> String {
    format!("the log entries after {after} are in neither the WAL nor an intact snapshot")
}

enum Command {
    V2(Request),
    Members(MemberChange),
    V3Write,
    Other,
}

impl Command {
    fn decode(entry: &Entry) -> Result<Self, Box<dyn Error>> {
        let data = &*entry.data;
        Ok(match entry.kind {
            // Nothing marks a bare v2 request, but its method is never a valid nested message.
            NORMAL => match Envelope::decode(data) {
                Err(_) => Self::V2(Request::decode(data)?),
                Ok(Envelope {
                    v2: Some(request), ..
                }) => Self::V2(request),
                Ok(v3) if v3.put.is_some() || v3.transaction.is_some() => Self::V3Write,
                Ok(_) => Self::Other,
            },
            MEMBER_CHANGE => Self::Members(MemberChange::decode(data)?),
            kind => return Err(format!("unknown entry type {kind}").into()),
        })
    }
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

/// The JSON values of the keys in a directory, by name.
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
