//! Describes an etcd snapshot, even one that exceeds quorate's limits.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_core::store::{Auth, Path};

use super::v3_store::{Location, Storage, V3Store};

/// What the quota adds for each key, directory and lease.
const OVERHEAD_BYTES: usize = 128;

/// The current state in a snapshot.
#[derive(Debug)]
pub struct Inventory {
    /// The last revision.
    pub revision: i64,
    /// The number of keys.
    pub keys: usize,
    /// Slightly more than the size that quorate's quota would count.
    pub live_bytes: u64,
    /// The number of keys whose lease is missing.
    pub orphans: usize,
    /// The lowest TTL of a lease, in seconds.
    pub shortest_ttl: Option<i64>,
    /// The users and roles.
    pub auth: Arc<Auth>,
}

impl Inventory {
    /// Reads a snapshot, and holds the names of its keys in memory meanwhile.
    pub fn read(file: impl Storage + 'static) -> Result<Self, String> {
        let store = V3Store::load(file).map_err(|it| it.to_string())?;
        let (mut bytes, mut directories) = (store.leases.len() * OVERHEAD_BYTES, BTreeSet::new());
        for (name, key) in &store.keys {
            if let Location::File { length, .. } = key.value {
                bytes += length + OVERHEAD_BYTES;
            }
            let path = Path::from_key(name.clone());
            let parents = path.iter().flat_map(Path::ancestors);
            let added = parents.take_while(|it| directories.insert(it.clone()));
            bytes += added.map(|it| it.len() + OVERHEAD_BYTES).sum::<usize>();
        }
        Ok(Self {
            revision: store.revision,
            keys: store.keys.len(),
            live_bytes: bytes as u64,
            orphans: store.missing_leases().count(),
            shortest_ttl: store.leases.values().copied().min(),
            auth: store.accounts.to_quorate(),
        })
    }

    /// Reads only the users and roles, which takes no memory for the keys.
    pub fn read_auth(file: impl Storage + 'static) -> Result<Arc<Auth>, String> {
        let store = V3Store::load_through(file, 0).map_err(|it| it.to_string())?;
        Ok(store.accounts.to_quorate())
    }
}
