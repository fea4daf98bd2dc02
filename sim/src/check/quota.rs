//! B7: the quota refuses the writes that would grow the live data beyond it, and no others.

use quorate_core::store::{Command, Content, Operation, Path, Refusal, Response, When};
use quorate_core::{Index, Replica, RequestError};

use super::linearizability::is_refusal;
use super::model::Model;
use super::{Verdict, ensure};

/// The documented overhead of a key or directory.
const NODE_BYTES: usize = 128;

/// Whether the quota must refuse `command`, or must not. `None` if that depends on writes in
/// flight, or on whether it is a retry.
pub(super) fn must_refuse(command: &Command, replica: &Replica, model: &Model) -> Option<bool> {
    let quota = replica.policy().quota_bytes?;
    let at = replica.store().applied().index;
    let growth = growth(&command.operation, at, model);
    let live: usize = model.paths().filter_map(|path| size(path, at, model)).sum();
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
