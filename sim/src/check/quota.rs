//! B7: the quota refuses the writes that would grow the live data beyond it, and no others.

use quorate_core::store::v3::Request;
use quorate_core::store::{Command, Content, Operation, Path, Refusal, Response, When};
use quorate_core::{Index, Replica, RequestError};

use super::linearizability::is_refusal;
use super::model::Model;
use super::v3::request::{adds_data, call_in};
use super::{Verdict, ensure};

/// The documented overhead of a key or directory.
const NODE_BYTES: usize = 128;
/// The documented size of a v3 lease.
const LEASE_BYTES: usize = 136;

/// Whether the quota must refuse `command`, or must not. `None` if that depends on writes in
/// flight, or on whether it is a retry.
pub(super) fn must_refuse(command: &Command, replica: &Replica, model: &Model) -> Option<bool> {
    let quota = replica.policy().quota_bytes?;
    let at = replica.store().applied().index;
    if replica.store().is_mid_entry() {
        return None;
    }
    let growth = match call_in(command).map(|call| &call.request) {
        // Such a put cannot add data, so it does not matter which error it gets.
        None if targets_shadowed_key(&command.operation, at, model) => return None,
        None => growth(&command.operation, at, model),
        Some(request) if !adds_data(request) => 0,
        Some(Request::Grant { .. }) => LEASE_BYTES,
        // The store may overestimate a transaction, whose branch is not yet known.
        Some(_) => return None,
    };
    let live = live_bytes(at, model);
    if growth == 0 {
        Some(false)
    } else if (live + growth) as u64 > quota {
        command.client.is_none().then_some(true)
    } else {
        (replica.queues().writes == 0).then_some(false)
    }
}

/// Checks a response against [`must_refuse`]. Another refusal may come before the quota's.
pub(super) fn responds(
    seat: usize,
    must_refuse: bool,
    result: &Result<Response, RequestError>,
) -> Verdict {
    ensure(
        is_exceeded(result) == must_refuse || is_refusal(result),
        "B7",
        &[seat],
        || {
            let side = if must_refuse { "beyond" } else { "within" };
            format!("n{seat} responds to a write {side} the quota with {result:?}")
        },
    )
}

/// Whether this is a refusal by the quota.
pub(crate) const fn is_exceeded(result: &Result<Response, RequestError>) -> bool {
    let Err(RequestError::Store { error, .. }) = result else {
        return false;
    };
    matches!(error.reason, Refusal::QuotaExceeded { .. })
}

fn targets_shadowed_key(operation: &Operation, at: Index, model: &Model) -> bool {
    let Operation::Put(put) = operation else {
        return false;
    };
    model
        .node_at(at, &put.path)
        .is_some_and(|node| node.value.is_none())
        && model
            .v3
            .all(model.v3.revision_at(at))
            .any(|kv| kv.key == *put.path.as_key())
}

fn live_bytes(at: Index, model: &Model) -> usize {
    let tree: usize = model.paths().filter_map(|path| size(path, at, model)).sum();
    let only_in_v3 = model.v3.all(model.v3.revision_at(at)).filter(|kv| {
        let node = Path::new(&kv.key).and_then(|path| model.node_at(at, &path));
        node.is_none_or(|node| node.value.is_none())
    });
    let keys: usize = only_in_v3
        .map(|kv| NODE_BYTES + kv.key.len() + kv.value.len())
        .sum();
    tree + keys + model.v3.leases(at).count() * LEASE_BYTES
}

fn size(path: &Path, at: Index, model: &Model) -> Option<usize> {
    let value = model.node_at(at, path)?.value.as_ref();
    Some(NODE_BYTES + path.len() + value.map_or(0, |value| value.len()))
}

/// The bytes that `operation` adds if it succeeds, including the parents that it needs.
fn growth(operation: &Operation, at: Index, model: &Model) -> usize {
    let (path, value) = if let Operation::Put(put) = operation {
        match &put.content {
            Content::Value(value) => (put.path.clone(), value.len()),
            Content::Kept if put.when != When::Missing => return 0,
            Content::Kept | Content::Directory => (put.path.clone(), 0),
        }
    } else if let Operation::Append(append) = operation {
        let value = append.value.as_ref().map_or(0, |value| value.len());
        (append.directory.child(&[b'0'; 20]), value)
    } else {
        return 0;
    };
    let is_missing = |path: &Path| model.node_at(at, path).is_none_or(|it| it.value.is_some());
    let parents = path.ancestors().filter(is_missing);
    let parents: usize = parents.map(|parent| NODE_BYTES + parent.len()).sum();
    (parents + NODE_BYTES + path.len() + value).saturating_sub(size(&path, at, model).unwrap_or(0))
}
