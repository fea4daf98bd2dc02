//! Reads a subtree of keys from a running quorate or etcd.

use std::collections::BTreeMap;
use std::time::Duration;

use http::Method;
use quorate_backup::format::Reader;
use quorate_backup::tree::{self, Entry, Keys, Tree};
use quorate_client::etcd_index;
use quorate_client::v3::Subtree;
use quorate_core::store::backup::Record;
use quorate_core::store::{AuthEdit, Path};

use crate::client::{Client, Request};
use crate::error::{Error, KEY_NOT_FOUND, Result};
use crate::output;
use crate::snapshot::download;

pub(crate) const NOT_A_DIRECTORY: u64 = 104;

/// Long enough for etcd to build a large listing, and for a cluster to elect a leader.
const TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) fn parse_key(key: &str) -> std::result::Result<Path, String> {
    tree::parse_path(key.as_bytes())
}

pub(crate) fn request(method: Method, path: &Path) -> Request {
    Request::new(method, [b"/v2/keys", &**path].concat()).timeout(TIMEOUT)
}

pub(crate) fn contains(root: &Path, path: &Path) -> bool {
    path == root || path.below(root).is_some()
}

/// Lists each of `roots` recursively. Also returns the store's index at each listing.
pub(crate) async fn list(client: &Client, roots: &[Path]) -> Result<(Tree, Vec<u64>)> {
    let progress = output::count_progress("Listing", None);
    progress.enable_steady_tick(Duration::from_millis(100));
    let (mut nodes, mut indexes) = (Tree::new(), Vec::new());
    for root in roots {
        let request = request(Method::GET, root)
            .query("recursive", true)
            .query("quorum", true);
        match client.send(request).await?.success() {
            Ok(response) => {
                let invalid =
                    |error| Error::new(format!("cannot use the listing of {root}: {error}"));
                nodes.extend(tree::parse(&response.body).map_err(invalid)?);
                indexes.push(etcd_index(&response.headers).unwrap_or(0));
            }
            Err(error) if matches!(error.code(), Some(KEY_NOT_FOUND | NOT_A_DIRECTORY)) => {
                indexes.push(error.index());
            }
            Err(error) if error.code().is_some() || error.is_transient() => return Err(error),
            Err(error) => {
                let advice = "etcd 3.4 and later serve the v2 API only with --enable-v2";
                return Err(Error::new(format!("cannot list {root}: {error}; {advice}")));
            }
        }
        progress.set_position(nodes.len() as u64);
    }
    Ok((nodes, indexes))
}

pub(crate) struct Complete {
    pub(crate) nodes: Tree,
    pub(crate) index: u64,
    /// The keys in the subtrees that only v3 can see, and that `nodes` therefore lacks.
    pub(crate) v3_only: Keys,
    pub(crate) auth: Vec<AuthEdit>,
}

/// Reads everything at and below `roots` from a backup, which unlike a listing has hidden keys and
/// binary values. Returns `None` if the server refuses a backup.
pub(crate) async fn read_complete(client: &Client, roots: &[Path]) -> Result<Option<Complete>> {
    let download = match download::start(client).await {
        Ok(download) => download,
        Err(error) if error.is_transient() => return Err(error),
        Err(_) => return Ok(None),
    };
    let subtrees: Vec<_> = roots.iter().map(|root| Subtree::new(root)).collect();
    let roots = roots.to_vec();
    let read = download.process(move |body| {
        let reader = Reader::new(body)?;
        let header = reader.header();
        let (mut nodes, mut v3_only, mut auth) = (Tree::new(), Keys::new(), Vec::new());
        let (mut leased, mut leases) = (Vec::new(), BTreeMap::new());
        let seconds = |ttl: Duration| {
            ttl.as_secs()
                .saturating_add((ttl.subsec_nanos() > 0).into())
        };
        for record in output::count_progress("Reading", Some(header.keys)).wrap_iter(reader) {
            let record = record?;
            auth.extend(record.to_auth_edit());
            if let Some(node) = record.node()
                && roots.iter().any(|root| contains(root, &node.path))
            {
                let entry = Entry {
                    value: record.value().cloned(),
                    ttl: node.ttl.map(seconds),
                };
                // v3 allows both a key `/a` and keys below `/a/`. v2 then shows only the directory,
                // so the key that it replaces here becomes v3-only.
                if let Some(hidden) = nodes.insert(node.path.clone(), entry) {
                    v3_only.insert(node.path.to_vec(), hidden);
                }
            } else if let Record::Kv { kv, node: None, .. } = &record
                && subtrees.iter().any(|subtree| subtree.contains(&kv.key))
            {
                let value = Some(kv.value.clone());
                v3_only.insert(kv.key.to_vec(), Entry { value, ttl: None });
                if kv.lease != 0 {
                    leased.push((kv.key.clone(), kv.lease));
                }
            } else if let Record::Lease { id, remaining, .. } = &record {
                leases.insert(*id, seconds(*remaining));
            }
        }
        for (key, lease) in leased {
            if let Some(entry) = v3_only.get_mut(&*key) {
                entry.ttl = leases.get(&lease).copied();
            }
        }
        Ok(Some(Complete {
            nodes,
            index: header.index,
            v3_only,
            auth,
        }))
    });
    read.await
}
