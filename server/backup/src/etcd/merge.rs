//! Turns etcd's two stores into the records of quorate's one keyspace. etcd keeps v2 and v3 keys
//! apart, whereas quorate shows a v3 key that looks like a path to v2 clients too.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_core::store::backup::{Node, Record};
use quorate_core::store::v3::{KEY_BYTES_MAX, KeyValue, TTL_MAX};
use quorate_core::store::{Auth, Path, Value};
use quorate_proto as pb;

use super::extras;
use super::v3_store::{Key, Location, V3Store};
use crate::format::{Contents, Header};

const CHOOSE: &str = "convert one store with `quoratectl import --from-data-dir DIR --only v3` \
                      (or v2)";

pub(super) fn merge(header: Header, v2: Vec<Record>, mut v3: V3Store) -> Result<Contents, String> {
    let mut warnings = Vec::new();
    if v3.has_alarm(pb::AlarmType::Corrupt) {
        warnings.push("etcd has a CORRUPT alarm, so this copy may be wrong".to_owned());
    }
    // `header.index` is positive if the cluster has used v2.
    let mut contents = if v2.is_empty() && extras::are_current(&v3) {
        extras::restore(v3)?
    } else if header.index > 0 && v3.is_unused() {
        Contents::new(header, v2.into_iter().map(Ok))
    } else {
        if !v3.extras.is_empty() {
            warnings.push(
                "the data came from quorate, but etcd has changed it since; ignoring the v2 \
                 directories, TTLs and permissions of that time"
                    .to_owned(),
            );
        }
        check_keys(&mut v3, &mut warnings)?;
        let (nodes, v2_auth): (Vec<_>, Vec<_>) = v2.into_iter().partition(|it| it.node().is_some());
        let auth = choose_auth(&nodes, v2_auth, &v3, &mut warnings)?;
        combine(header, nodes, auth, v3)?
    };
    contents.warnings = warnings;
    Ok(contents)
}

fn check_keys(v3: &mut V3Store, warnings: &mut Vec<String>) -> Result<(), String> {
    v3.leases.remove(&0);
    let mut detached = 0;
    for (name, key) in &mut v3.keys {
        if !(1..=KEY_BYTES_MAX).contains(&name.len()) {
            return Err(format!(
                "the key {} has {} bytes, above the limit of {KEY_BYTES_MAX}; delete it in etcd",
                quoted(name),
                name.len()
            ));
        }
        // Such a key never expires in etcd either.
        if key.lease != 0 && !v3.leases.contains_key(&key.lease) {
            key.lease = 0;
            detached += 1;
        }
    }
    if detached > 0 {
        warnings.push(format!(
            "kept {detached} key(s) without their lease, which is missing"
        ));
    }
    Ok(())
}

/// Chooses the users and roles of one store. Combined, they would apply to the keys of both, and
/// could allow what etcd denied.
fn choose_auth(
    v2_nodes: &[Record],
    v2: Vec<Record>,
    v3: &V3Store,
    warnings: &mut Vec<String>,
) -> Result<Vec<Record>, String> {
    let v2_is_enabled = v2.contains(&Record::AuthEnabled);
    // If v2 has authentication, its accounts win unless v3 has it too and has keys to protect. If
    // not, they win only if v3 has no accounts.
    let uses_v2 = match v2_is_enabled {
        true => !v3.accounts.is_enabled || v3.keys.is_empty(),
        false => v3.accounts.is_empty(),
    };
    if uses_v2 {
        if !v3.accounts.is_empty() {
            warnings.push("left out the v3 users and roles; those of v2 apply to both APIs".into());
        }
        if v2_is_enabled && !v3.keys.is_empty() {
            warnings.push("v2 has authentication, so v3 clients now need to log in too".into());
        }
        return Ok(v2);
    }
    let auth = v3.accounts.to_quorate();
    if let roles @ [_, ..] = &*v3.accounts.roles_with_void_permissions() {
        warnings.push(format!(
            "left out permissions of the roles {roles:?} that allow nothing in etcd, because they \
             start at the empty key or have an unknown type"
        ));
    }
    if v2_is_enabled {
        check_no_new_v2_access(v2_nodes, &auth)?;
    }
    if !v2.is_empty() {
        warnings.push("left out the v2 users and roles; those of v3 apply to both APIs".into());
    }
    if auth.is_enabled() && !v2_nodes.is_empty() {
        warnings.push("v3 has authentication, so v2 clients now need a v3 user too".into());
    }
    Ok(auth.backup_records())
}

fn check_no_new_v2_access(v2_nodes: &[Record], auth: &Arc<Auth>) -> Result<(), String> {
    for user in auth.users().keys().filter(|user| !auth.is_root(user)) {
        let permissions = auth.permissions(Some(user));
        let mut paths = v2_nodes.iter().filter_map(|it| Some(&it.node()?.path));
        let is_reached =
            |path: &&Path| permissions.can_read(path, b"") || permissions.can_write(path, b"");
        if let Some(path) = paths.find(is_reached) {
            return Err(format!(
                "the v3 user {user:?} would gain access to the v2 key {}; narrow its roles in \
                 etcd, or {CHOOSE}",
                quoted(path)
            ));
        }
    }
    Ok(())
}

fn combine(
    header: Header,
    v2_nodes: Vec<Record>,
    auth: Vec<Record>,
    mut v3: V3Store,
) -> Result<Contents, String> {
    let (mut v2_keys, mut directories) = (BTreeMap::new(), BTreeMap::new());
    for record in v2_nodes {
        if let Record::Key { node, value, .. } = record {
            v2_keys.insert(node.path.as_key().clone(), (node, value));
        } else if let Some(node) = record.node() {
            check_directory(node, &v3)?;
            directories.insert(node.path.clone(), record);
        }
    }
    // A v3 key that v2 clients can see needs parent directories, so add the missing ones. Neither
    // the key nor such a parent may already be a v2 key.
    for (name, key) in &v3.keys {
        let Some(path) = v2_path(name) else { continue };
        let missing = (path.ancestors())
            .take_while(|parent| !parent.is_root() && !directories.contains_key(parent));
        let missing: Vec<Path> = missing.collect();
        let is_taken = |path: &&Path| v2_keys.contains_key(path.as_key());
        if let Some(taken) = missing.iter().chain([&path]).find(is_taken) {
            return Err(conflict(name, "key", taken));
        }
        for parent in missing {
            let node = node(parent.clone(), key.create_revision, key.create_revision);
            directories.insert(parent, Record::TransientDirectory(node));
        }
    }

    // To v3 clients, the v2 keys appear to have been written at the last revision. Revision 1 is
    // the empty store, so keys need at least 2.
    let revision = v3.revision.max(if v2_keys.is_empty() { 1 } else { 2 });
    for (name, (_, value)) in &v2_keys {
        let key = Key {
            create_revision: revision,
            mod_revision: revision,
            version: 1,
            lease: 0,
            value: Location::Memory(value.clone()),
        };
        v3.insert(name.clone(), key);
    }
    let header = Header {
        index: header.index.max(revision.cast_unsigned()),
        keys: v3.keys.len() as u64,
        ..header
    };
    let mut values = v3.values;
    let keys = v3.keys.into_iter().map(move |(name, key)| {
        let from_v2 = v2_keys.remove(&name).map(|(node, _)| node);
        let from_v3 = || Some(node(v2_path(&name)?, key.create_revision, key.mod_revision));
        Ok(Record::Kv {
            by_v2: from_v2.is_some(),
            node: from_v2.or_else(from_v3),
            kv: KeyValue {
                value: values.read(&key)?,
                key: name,
                create_revision: key.create_revision,
                mod_revision: key.mod_revision,
                version: key.version,
                lease: key.lease,
            },
        })
    });
    // As after a restart of etcd, leases start again with their full TTL.
    let leases = v3.leases.into_iter().map(|(id, ttl)| {
        let granted = ttl.clamp(1, TTL_MAX);
        Record::Lease {
            id,
            granted,
            remaining: Duration::from_secs(granted.unsigned_abs()),
        }
    });
    let rest = directories.into_values().chain(auth).chain(leases);
    let rest = rest.chain(Record::for_auth_revision(v3.accounts.revision));
    let records = std::iter::once(Ok(Record::Revision(revision)));
    Ok(Contents::new(
        header,
        records.chain(keys).chain(rest.map(Ok)),
    ))
}

fn check_directory(directory: &Node, v3: &V3Store) -> Result<(), String> {
    // `0` is the byte after `/`, so this range holds exactly the keys below the directory.
    let [start, end] = [b"/", b"0"].map(|suffix| [&directory.path[..], suffix].concat());
    let below = V3Store::range(&v3.keys, &start, &end).next();
    match below.filter(|_| directory.ttl.is_some()) {
        Some((name, _)) => Err(conflict(name, "directory with a TTL", &directory.path)),
        None => Ok(()),
    }
}

fn conflict(v3_key: &[u8], kind: &str, v2_path: &[u8]) -> String {
    format!(
        "the v3 key {} collides with the v2 {kind} {}, and quorate has one keyspace; delete one of \
         them in etcd, or {CHOOSE}",
        quoted(v3_key),
        quoted(v2_path)
    )
}

fn v2_path(name: &Value) -> Option<Path> {
    Path::from_key(name.clone()).filter(|path| !path.is_root())
}

/// The v2 indexes of a v3 key are its revisions.
const fn node(path: Path, created: i64, modified: i64) -> Node {
    Node {
        path,
        created: created.cast_unsigned(),
        modified: modified.cast_unsigned(),
        ttl: None,
    }
}

fn quoted(key: &[u8]) -> String {
    format!("\"{}\"", key[..key.len().min(200)].escape_ascii())
}
