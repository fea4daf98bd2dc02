//! Translates between etcd's messages and the types that the checker reads. It shares no code with
//! the server's conversions, so that a mistake there cannot cancel out.

use prost::bytes::Bytes;
use quorate_core::store::Value;
use quorate_core::store::v3::{
    Compare, Delete, KeyValue, Op, OpResult, Put, Range, Relation, SortBy, Target, Txn, Watch,
};
use quorate_sim::check::blackbox::v3::Event;

use super::pb;
use super::pb::compare::{CompareResult, CompareTarget, TargetUnion};
use super::pb::range_request::{SortOrder, SortTarget};
use super::pb::request_op::Request;
use super::pb::response_op::Response;
use super::pb::watch_create_request::FilterType;

pub(super) fn bytes(value: &Value) -> Bytes {
    Bytes::copy_from_slice(value)
}

pub(super) fn revision(header: Option<pb::ResponseHeader>) -> i64 {
    header.unwrap_or_default().revision
}

pub(super) fn range(range: &Range) -> pb::RangeRequest {
    let sort_target = match range.sort_by {
        SortBy::Key => SortTarget::Key,
        SortBy::Version => SortTarget::Version,
        SortBy::Create => SortTarget::Create,
        SortBy::Mod => SortTarget::Mod,
        SortBy::Value => SortTarget::Value,
    };
    let sort_order = match range.descending {
        true => SortOrder::Descend,
        false => SortOrder::Ascend,
    };
    pb::RangeRequest {
        key: bytes(&range.keys.key),
        range_end: bytes(&range.keys.end),
        limit: range.limit,
        revision: range.revision,
        sort_order: sort_order.into(),
        sort_target: sort_target.into(),
        serializable: range.serializable,
        keys_only: range.keys_only,
        count_only: range.count_only,
        min_mod_revision: range.min_mod_revision,
        max_mod_revision: range.max_mod_revision,
        min_create_revision: range.min_create_revision,
        max_create_revision: range.max_create_revision,
    }
}

pub(super) fn put(put: &Put) -> pb::PutRequest {
    pb::PutRequest {
        key: bytes(&put.key),
        value: bytes(&put.value),
        lease: put.lease,
        prev_kv: put.prev_kv,
        ignore_value: put.ignore_value,
        ignore_lease: put.ignore_lease,
    }
}

pub(super) fn delete(delete: &Delete) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest {
        key: bytes(&delete.keys.key),
        range_end: bytes(&delete.keys.end),
        prev_kv: delete.prev_kv,
    }
}

pub(super) fn txn(txn: &Txn) -> pb::TxnRequest {
    pb::TxnRequest {
        compare: txn.compare.iter().map(compare).collect(),
        success: txn.success.iter().map(request_op).collect(),
        failure: txn.failure.iter().map(request_op).collect(),
    }
}

fn request_op(op: &Op) -> pb::RequestOp {
    let request = Some(match op {
        Op::Range(it) => Request::RequestRange(range(it)),
        Op::Put(it) => Request::RequestPut(put(it)),
        Op::Delete(it) => Request::RequestDeleteRange(delete(it)),
        Op::Txn(it) => Request::RequestTxn(txn(it)),
    });
    pb::RequestOp { request }
}

fn compare(compare: &Compare) -> pb::Compare {
    let result = match compare.relation {
        Relation::Equal => CompareResult::Equal,
        Relation::Greater => CompareResult::Greater,
        Relation::Less => CompareResult::Less,
        Relation::NotEqual => CompareResult::NotEqual,
    };
    let (target, operand) = match compare.target {
        Target::Version(it) => (CompareTarget::Version, TargetUnion::Version(it)),
        Target::Create(it) => (CompareTarget::Create, TargetUnion::CreateRevision(it)),
        Target::Mod(it) => (CompareTarget::Mod, TargetUnion::ModRevision(it)),
        Target::Value(ref it) => (CompareTarget::Value, TargetUnion::Value(bytes(it))),
        Target::Lease(it) => (CompareTarget::Lease, TargetUnion::Lease(it)),
    };
    pb::Compare {
        result: result.into(),
        target: target.into(),
        key: bytes(&compare.keys.key),
        range_end: bytes(&compare.keys.end),
        target_union: Some(operand),
    }
}

pub(super) fn watch(watch: &Watch) -> pb::WatchCreateRequest {
    let filters = [
        watch.no_put.then_some(FilterType::Noput),
        watch.no_delete.then_some(FilterType::Nodelete),
    ];
    pb::WatchCreateRequest {
        key: bytes(&watch.keys.key),
        range_end: bytes(&watch.keys.end),
        start_revision: watch.start_revision,
        filters: filters.into_iter().flatten().map(i32::from).collect(),
        prev_kv: true,
        ..Default::default()
    }
}

pub(super) fn result(response: Response) -> OpResult {
    match response {
        Response::ResponseRange(it) => OpResult::Range {
            revision: revision(it.header),
            kvs: it.kvs.into_iter().map(key_value).collect(),
            more: it.more,
            count: it.count,
        },
        Response::ResponsePut(it) => OpResult::Put {
            revision: revision(it.header),
            prev_kv: it.prev_kv.map(key_value),
        },
        Response::ResponseDeleteRange(it) => OpResult::Delete {
            revision: revision(it.header),
            deleted: it.deleted,
            prev_kvs: it.prev_kvs.into_iter().map(key_value).collect(),
        },
        Response::ResponseTxn(it) => {
            let responses = it.responses.into_iter().filter_map(|op| op.response);
            OpResult::Txn {
                succeeded: it.succeeded,
                results: responses.map(result).collect(),
            }
        }
    }
}

pub(super) fn event(event: pb::Event) -> Event {
    Event::new(
        event.r#type() == pb::event::EventType::Delete,
        key_value(event.kv.unwrap_or_default()),
        event.prev_kv.map(key_value),
    )
}

fn key_value(kv: pb::KeyValue) -> KeyValue {
    KeyValue {
        key: Value::new(&kv.key),
        value: Value::new(&kv.value),
        create_revision: kv.create_revision,
        mod_revision: kv.mod_revision,
        version: kv.version,
        lease: kv.lease,
    }
}
