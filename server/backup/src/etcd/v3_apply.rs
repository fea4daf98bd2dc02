//! Replays the v3 requests that are in etcd's log but not yet in its database.
//!
//! The log holds requests, including those that failed, and not their results. Each must therefore
//! succeed or fail here as it did in etcd, or later revisions would differ.

use std::cmp::Ordering;
use std::error::Error;

use prost::Message as _;
use quorate_core::store::Value;
use quorate_core::store::v3::TTL_MAX;
use quorate_proto as pb;
use quorate_proto::alarm_request::AlarmAction;
use quorate_proto::compare::{CompareResult, CompareTarget, TargetUnion};
use quorate_proto::request_op::Request as Op;

use super::proto::{V3Command, V3Request};
use super::v3_auth;
use super::v3_store::{Key, Location, V3Store};

/// etcd's shortest TTL with the default election timeout.
const TTL_MIN: i64 = 2;

pub(super) fn is_write(entry: &[u8]) -> bool {
    V3Request::decode(entry)
        .is_ok_and(|request| request.command.is_some() || request.auth.is_some())
}

pub(super) fn apply(store: &mut V3Store, entry: &[u8]) -> Result<(), Box<dyn Error>> {
    let V3Request {
        header,
        command,
        auth,
    } = V3Request::decode(entry)?;
    if let Some(change) = auth {
        return v3_auth::change(store, &header, change);
    }
    let Some(command) = command else {
        return Ok(());
    };
    if is_blocked(store, &command) || !v3_auth::permits(store, &header, &command)? {
        return Ok(());
    }
    match command {
        V3Command::Put(put) => write(store, Op::RequestPut(put))?,
        V3Command::Delete(delete) => write(store, Op::RequestDeleteRange(delete))?,
        // `write` refuses the whole transaction if it reads at a compacted or future revision,
        // which matches the error that the client got. etcd 3.6 and earlier differ when they replay
        // their own log: they skip that check, and apply the refused writes.
        V3Command::Txn(txn) => write(store, Op::RequestTxn(txn))?,
        V3Command::Compact(pb::CompactionRequest { revision, .. }) => {
            if revision <= store.revision {
                store.compacted = store.compacted.max(revision);
            }
        }
        V3Command::Grant(pb::LeaseGrantRequest { id, ttl }) => {
            if id != 0 && ttl <= TTL_MAX {
                store.leases.entry(id).or_insert(ttl.max(TTL_MIN));
            }
        }
        V3Command::Revoke(pb::LeaseRevokeRequest { id }) => {
            if store.leases.remove(&id).is_some() {
                let names = store.keys_of(id).cloned().collect();
                store.revision += i64::from(remove_all(store, names));
            }
        }
        V3Command::Alarm(request) => {
            let alarm = (request.alarm, request.member_id);
            match request.action() {
                AlarmAction::Activate => _ = store.alarms.insert(alarm),
                AlarmAction::Deactivate => _ = store.alarms.remove(&alarm),
                AlarmAction::Get => {}
            }
        }
    }
    Ok(())
}

fn is_blocked(store: &V3Store, command: &V3Command) -> bool {
    let adds_data = match command {
        // Before 3.7, etcd does not look for puts in nested transactions here.
        V3Command::Txn(txn) => has_put(txn, store.is_3_7()),
        V3Command::Put(_) | V3Command::Grant(_) => true,
        V3Command::Delete(_) | V3Command::Compact(_) | V3Command::Revoke(_) => false,
        V3Command::Alarm(_) => return false,
    };
    store.has_alarm(pb::AlarmType::Corrupt) || adds_data && store.has_alarm(pb::AlarmType::Nospace)
}

fn has_put(txn: &pb::TxnRequest, searches_nested: bool) -> bool {
    let mut ops = txn.success.iter().chain(&txn.failure);
    ops.any(|op| match &op.request {
        Some(Op::RequestPut(_)) => true,
        Some(Op::RequestTxn(nested)) => searches_nested && has_put(nested, searches_nested),
        Some(Op::RequestRange(_) | Op::RequestDeleteRange(_)) | None => false,
    })
}

/// Applies an operation as one revision, or not at all.
fn write(store: &mut V3Store, op: Op) -> Result<(), String> {
    let mut chosen = Vec::new();
    choose_ops(store, op, &mut chosen)?;
    if !chosen.iter().all(|op| can_run(store, op)) {
        return Ok(());
    }
    let mut has_changed = false;
    for op in chosen {
        has_changed |= match op {
            Op::RequestPut(request) => put(store, &request).map(|()| true)?,
            Op::RequestDeleteRange(delete) => {
                let keys = V3Store::range(&store.keys, &delete.key, &delete.range_end);
                let names = keys.map(|(name, _)| name.clone()).collect();
                remove_all(store, names)
            }
            Op::RequestRange(_) | Op::RequestTxn(_) => false,
        };
    }
    store.revision += i64::from(has_changed);
    Ok(())
}

/// Flattens the branches that are taken. All comparisons see the state before the request.
fn choose_ops(store: &mut V3Store, op: Op, chosen: &mut Vec<Op>) -> Result<(), String> {
    let Op::RequestTxn(txn) = op else {
        chosen.push(op);
        return Ok(());
    };
    let mut succeeds = true;
    for compare in &txn.compare {
        succeeds = succeeds && holds(store, compare)?;
    }
    let branch = if succeeds { txn.success } else { txn.failure };
    let mut ops = branch.into_iter().filter_map(|op| op.request);
    ops.try_for_each(|op| choose_ops(store, op, chosen))
}

fn holds(store: &mut V3Store, compare: &pb::Compare) -> Result<bool, String> {
    let target = CompareTarget::try_from(compare.target).ok();
    // An operand of another kind than the target counts as zero or empty.
    let (number, bytes): (i64, &[u8]) = match (target, &compare.target_union) {
        (Some(CompareTarget::Value), Some(TargetUnion::Value(value))) => (0, value),
        (Some(CompareTarget::Version), Some(TargetUnion::Version(number)))
        | (Some(CompareTarget::Create), Some(TargetUnion::CreateRevision(number)))
        | (Some(CompareTarget::Mod), Some(TargetUnion::ModRevision(number)))
        | (Some(CompareTarget::Lease), Some(TargetUnion::Lease(number))) => (*number, b""),
        _ => (0, b""),
    };
    let accepts = |order: Ordering| match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order.is_eq(),
        Ok(CompareResult::NotEqual) => order.is_ne(),
        Ok(CompareResult::Greater) => order.is_gt(),
        Ok(CompareResult::Less) => order.is_lt(),
        Err(_) => true,
    };
    let mut keys = V3Store::range(&store.keys, &compare.key, &compare.range_end).peekable();
    // As in etcd, a missing key fails any comparison of values, and its numbers count as zero.
    if keys.peek().is_none() {
        return Ok(target != Some(CompareTarget::Value) && accepts(0.cmp(&number)));
    }
    for (_, key) in keys {
        let order = match target {
            Some(CompareTarget::Value) => (*store.values.read(key)?).cmp(bytes),
            Some(CompareTarget::Version) => key.version.cmp(&number),
            Some(CompareTarget::Create) => key.create_revision.cmp(&number),
            Some(CompareTarget::Mod) => key.mod_revision.cmp(&number),
            Some(CompareTarget::Lease) => key.lease.cmp(&number),
            None => Ordering::Equal,
        };
        if !accepts(order) {
            return Ok(false);
        }
    }
    Ok(true)
}

fn can_run(store: &V3Store, op: &Op) -> bool {
    match op {
        Op::RequestPut(put) => {
            let needs_key = put.ignore_value || put.ignore_lease;
            (!needs_key || store.keys.contains_key(&*put.key))
                && (put.lease == 0 || store.leases.contains_key(&put.lease))
        }
        Op::RequestRange(range) => {
            range.revision == 0 || (store.compacted..=store.revision).contains(&range.revision)
        }
        Op::RequestDeleteRange(_) | Op::RequestTxn(_) => true,
    }
}

fn put(store: &mut V3Store, request: &pb::PutRequest) -> Result<(), String> {
    let revision = store.revision + 1;
    let mut key = Key {
        create_revision: revision,
        mod_revision: revision,
        version: 1,
        lease: request.lease,
        value: Location::Memory(Value::new(&request.value)),
    };
    if let Some(old) = store.keys.get(&*request.key) {
        (key.create_revision, key.version) = (old.create_revision, old.version + 1);
        if request.ignore_lease {
            key.lease = old.lease;
        }
        if request.ignore_value {
            key.value = Location::Memory(store.values.read(old)?);
        }
    }
    store.insert(Value::new(&request.key), key);
    Ok(())
}

fn remove_all(store: &mut V3Store, names: Vec<Value>) -> bool {
    names.iter().for_each(|name| store.remove(name));
    !names.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn txn(ops: impl IntoIterator<Item = Op>) -> pb::TxnRequest {
        let ops = ops
            .into_iter()
            .map(|op| pb::RequestOp { request: Some(op) });
        pb::TxnRequest {
            success: ops.collect(),
            ..pb::TxnRequest::default()
        }
    }

    fn put() -> Op {
        Op::RequestPut(pb::PutRequest {
            key: "a".into(),
            ..pb::PutRequest::default()
        })
    }

    fn replay(store: &mut V3Store, txn: pb::TxnRequest) {
        let request = V3Request {
            command: Some(V3Command::Txn(txn)),
            ..V3Request::default()
        };
        apply(store, &request.encode_to_vec()).unwrap();
    }

    #[test]
    fn etcd_3_7_refuses_a_nested_put_when_it_has_no_space() {
        for (minor_version, is_refused) in [(None, false), (Some(7), true)] {
            let mut store = V3Store::default();
            store.minor_version = minor_version;
            store.alarms.insert((pb::AlarmType::Nospace.into(), 1));
            replay(&mut store, txn([Op::RequestTxn(txn([put()]))]));
            assert_eq!(store.keys.is_empty(), is_refused);
        }
    }

    #[test]
    fn a_read_at_an_unavailable_revision_fails_the_transaction() {
        for (revision, writes) in [(0, 1), (4, 0), (5, 1), (9, 1), (10, 0)] {
            let read = Op::RequestRange(pb::RangeRequest {
                key: "a".into(),
                revision,
                ..pb::RangeRequest::default()
            });
            for read in [read.clone(), Op::RequestTxn(txn([read]))] {
                let mut store = V3Store::default();
                (store.compacted, store.revision) = (5, 9);
                replay(&mut store, txn([put(), read]));
                assert_eq!(store.revision, 9 + writes, "{revision}");
                assert_eq!(store.keys.is_empty(), writes == 0, "{revision}");
            }
        }
    }
}
