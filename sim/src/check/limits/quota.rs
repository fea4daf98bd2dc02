//! Checks that the storage quota refuses exactly the writes that would grow the live data beyond it
//! (B7). A member also reserves quota for each pending write. The checker knows only bounds on
//! those reservations, so it predicts a result only where the bounds decide it.

use std::collections::BTreeMap;

use quorate_core::store::v3::{Op, Request};
use quorate_core::store::{Command, Content, Operation, Path, Refusal, Response, Value, When};
use quorate_core::{Index, Replica, RequestError, RequestId};

use crate::check::consistency::linearizability::is_refusal;
use crate::check::hooks::rule::{Apply, Rules};
use crate::check::model::Model;
use crate::check::v3::request::{adds_data, call_in};
use crate::check::{Checks, Verdict, ensure};

/// The documented overhead of a key or directory.
const NODE_BYTES: usize = 128;
/// The documented size of a v3 lease.
const LEASE_BYTES: usize = 136;

pub(in crate::check) const RULES: Rules = Rules {
    audit: &[live_bytes_match, only_members_limit_the_data],
    ..Rules::NONE
};

/// The range of bytes that a member may count against the quota for a write.
#[derive(Clone, Copy, Debug)]
struct Bounds {
    min: usize,
    max: usize,
}

impl Bounds {
    const ZERO: Self = Self::exactly(0);
    const UNKNOWN: Self = Self {
        min: 0,
        max: u32::MAX as usize,
    };

    const fn exactly(bytes: usize) -> Self {
        Self {
            min: bytes,
            max: bytes,
        }
    }

    const fn plus(self, other: Self) -> Self {
        Self {
            min: self.min + other.min,
            max: self.max + other.max,
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(in crate::check) struct Writes {
    /// Whether the quota must refuse or must accept each write. Uncertain writes have no entry.
    must_refuse: BTreeMap<RequestId, bool>,
    reserved: BTreeMap<RequestId, Bounds>,
    /// Whether the member's own reservations are known to match `reserved`. That holds only while
    /// it is idle: otherwise it may have released one for a response that it has not yet sent.
    pub is_exact: bool,
}

impl Writes {
    pub(in crate::check) fn admit(
        &mut self,
        request: RequestId,
        command: &Command,
        replica: &Replica,
        model: &Model,
    ) {
        let Some(quota) = replica.policy().quota_bytes else {
            self.must_refuse.insert(request, false);
            return;
        };
        let Bounds { min, max } = write_bounds(command, replica, model);
        // A write with a request ID may be a retry, which adds nothing.
        let min = if command.client.is_some() { 0 } else { min };
        let reserved = self
            .reserved
            .values()
            .copied()
            .fold(Bounds::ZERO, Bounds::plus);
        let reserved_min = if self.is_exact { reserved.min } else { 0 };
        let exceeds = |bytes: usize| replica.store().live_bytes() + bytes as u64 > quota;
        // It must be accepted if even the upper bounds fit, and refused if even the lower do not.
        if max == 0 || !exceeds(reserved.max + max) {
            self.must_refuse.insert(request, false);
        } else if min > 0 && exceeds(reserved_min + min) {
            self.must_refuse.insert(request, true);
        }
        self.reserved.insert(request, Bounds { min, max });
    }

    /// Records a write that the member checks against the quota at an unknown later time.
    pub(in crate::check) fn admit_later(&mut self, request: RequestId) {
        self.reserved.insert(request, Bounds::UNKNOWN);
    }

    pub(in crate::check) fn release(&mut self, request: RequestId) {
        self.reserved.remove(&request);
    }

    /// Any other refusal passes, because the member may test that reason before the quota.
    pub(in crate::check) fn on_response(
        &mut self,
        node_index: usize,
        request: RequestId,
        result: &Result<Response, RequestError>,
    ) -> Verdict {
        self.release(request);
        let Some(must_refuse) = self.must_refuse.remove(&request) else {
            return Ok(());
        };
        let is_expected = is_exceeded(result) == must_refuse || is_refusal(result);
        ensure(is_expected, "B7", &[node_index], || {
            let side = if must_refuse { "beyond" } else { "within" };
            format!("n{node_index} responds to a write {side} the quota with {result:?}")
        })
    }
}

/// The bytes that the member may count against the quota for `command`.
fn write_bounds(command: &Command, replica: &Replica, model: &Model) -> Bounds {
    let at = replica.store().applied().index;
    match call_in(command).map(|call| &call.request) {
        Some(request) if !adds_data(request) => Bounds::exactly(0),
        // The store has applied part of an entry, and the model has no such state to compare with.
        _ if replica.store().is_mid_entry() => Bounds::UNKNOWN,
        // A v2 put on a shadowed key adds no data, so a quota error is as good as any other.
        None if targets_shadowed_key(&command.operation, at, model) => Bounds::UNKNOWN,
        None if matches!(command.operation, Operation::Guarded { .. }) => Bounds::UNKNOWN,
        None => Bounds::exactly(growth(&command.operation, at, model)),
        Some(Request::Kv(op)) => op_bounds(op, at, model),
        Some(Request::Import { kvs, .. }) => kvs
            .iter()
            .map(|kv| put_bounds(&kv.key, &kv.value, at, model))
            .fold(Bounds::ZERO, Bounds::plus),
        // The only other request that adds data is a lease grant.
        Some(_) => Bounds::exactly(LEASE_BYTES),
    }
}

/// The member does not know a transaction's branch yet, so it must allow for the larger one.
fn op_bounds(op: &Op, at: Index, model: &Model) -> Bounds {
    let branch = |ops: &[Op]| {
        ops.iter()
            .map(|op| op_bounds(op, at, model))
            .fold(Bounds::ZERO, Bounds::plus)
    };
    match op {
        Op::Range(_) | Op::Delete(_) => Bounds::ZERO,
        Op::Put(put) => put_bounds(&put.key, &put.value, at, model),
        Op::Txn(txn) => {
            let (success, failure) = (branch(&txn.success), branch(&txn.failure));
            Bounds {
                min: success.min.max(failure.min),
                max: success.max.max(failure.max),
            }
        }
    }
}

/// The bounds for a v3 put. A new key may also create each of its parents as a v2 directory.
fn put_bounds(key: &Value, value: &Value, at: Index, model: &Model) -> Bounds {
    if let Some(old) = model.v3.get_at(at, key) {
        let growth = value.len().saturating_sub(old.value.len());
        return Bounds::exactly(growth);
    }
    let own = NODE_BYTES + key.len() + value.len();
    let parents = key.iter().filter(|&&byte| byte == b'/').count();
    Bounds {
        min: own,
        max: own + parents * (NODE_BYTES + key.len()),
    }
}

fn live_bytes_match(checks: &mut Checks, apply: &Apply<'_>) -> Verdict {
    let (node_index, found) = (apply.node_index, apply.replica.store().live_bytes());
    let expected = live_bytes(apply.index, &checks.model);
    ensure(found == expected as u64, "B7", &[node_index], || {
        format!(
            "at index {}, n{node_index} counts {found} live bytes; expected {expected}",
            apply.index
        )
    })
}

/// The smallest capacity is every member's limit, so replacing a small member must raise that.
fn only_members_limit_the_data(checks: &mut Checks, apply: &Apply<'_>) -> Verdict {
    let (node_index, store) = (apply.node_index, apply.replica.store());
    let is_removed = |id| (store.membership()).is_some_and(|it| !it.configuration().contains(id));
    let mut removed = checks.ids.iter().filter(|&&id| is_removed(id));
    let capacity = removed.find_map(|&id| store.capacity_of(id));
    ensure(capacity.is_none(), "B7", &[node_index], || {
        format!("n{node_index} is still limited by a removed member: {capacity:?}")
    })
}

pub(crate) const fn is_exceeded(result: &Result<Response, RequestError>) -> bool {
    matches!(result, Err(error) if is_quota_error(error))
}

pub(crate) const fn is_quota_error(error: &RequestError) -> bool {
    let RequestError::Store { error, .. } = error else {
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
        && model.v3.get_at(at, put.path.as_key()).is_some()
}

/// The size of the v2 tree, the v3 keys that it does not show, and the leases.
fn live_bytes(at: Index, model: &Model) -> usize {
    let tree: usize = model
        .paths()
        .filter_map(|path| node_bytes(path, at, model))
        .sum();
    let only_in_v3 = model.v3.all(model.v3.revision_at(at)).filter(|kv| {
        let node = Path::new(&kv.key).and_then(|path| model.node_at(at, &path));
        node.is_none_or(|node| node.value.is_none())
    });
    let keys: usize = only_in_v3
        .map(|kv| NODE_BYTES + kv.key.len() + kv.value.len())
        .sum();
    tree + keys + model.v3.leases(at).count() * LEASE_BYTES
}

fn node_bytes(path: &Path, at: Index, model: &Model) -> Option<usize> {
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
        // An in-order key's name has 20 digits.
        (append.directory.child(&[b'0'; 20]), value)
    } else {
        return 0;
    };
    let is_missing = |path: &Path| model.node_at(at, path).is_none_or(|it| it.value.is_some());
    let parents = path.ancestors().filter(is_missing);
    let parents: usize = parents.map(|parent| NODE_BYTES + parent.len()).sum();
    (parents + NODE_BYTES + path.len() + value)
        .saturating_sub(node_bytes(&path, at, model).unwrap_or(0))
}
