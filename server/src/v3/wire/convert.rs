//! Converts between protobuf messages and core's v3 types.

use bytes::Bytes;
use quorate_core::store::Value;
use quorate_core::store::v3::{self, KeyRange, Op, Relation, SortBy, Target};
use quorate_proto as pb;
use quorate_proto::compare::{CompareResult, CompareTarget, TargetUnion};
use quorate_proto::range_request::{SortOrder, SortTarget};
use quorate_proto::request_op::Request;
use quorate_proto::watch_create_request::FilterType;
use tonic::Result;

use crate::v3::error;

/// Converts an operation. The protobuf decoder has already limited its depth.
pub(crate) fn op(request: Request) -> Result<Op> {
    Ok(match request {
        Request::RequestRange(request) => Op::Range(range(&request)?),
        Request::RequestPut(put) => Op::Put(v3::Put {
            key: Value::new(&put.key),
            value: Value::new(&put.value),
            lease: put.lease,
            prev_kv: put.prev_kv,
            ignore_value: put.ignore_value,
            ignore_lease: put.ignore_lease,
        }),
        Request::RequestDeleteRange(delete) => Op::Delete(v3::Delete {
            keys: KeyRange::new(&delete.key, &delete.range_end),
            prev_kv: delete.prev_kv,
        }),
        Request::RequestTxn(txn) => Op::Txn(v3::Txn {
            compare: txn
                .compare
                .into_iter()
                .map(compare)
                .collect::<Result<_>>()?,
            success: branch(txn.success)?,
            failure: branch(txn.failure)?,
        }),
    })
}

fn branch(ops: Vec<pb::RequestOp>) -> Result<Vec<Op>> {
    // etcd reports an empty operation as a missing key.
    let empty = || error::rejected(v3::Error::KeyNotFound);
    ops.into_iter()
        .map(|entry| op(entry.request.ok_or_else(empty)?))
        .collect()
}

fn range(request: &pb::RangeRequest) -> Result<v3::Range> {
    let invalid = |_| error::invalid("invalid sort option");
    Ok(v3::Range {
        keys: KeyRange::new(&request.key, &request.range_end),
        limit: request.limit,
        revision: request.revision,
        sort_by: match SortTarget::try_from(request.sort_target).map_err(invalid)? {
            SortTarget::Key => SortBy::Key,
            SortTarget::Version => SortBy::Version,
            SortTarget::Create => SortBy::Create,
            SortTarget::Mod => SortBy::Mod,
            SortTarget::Value => SortBy::Value,
        },
        descending: SortOrder::try_from(request.sort_order).map_err(invalid)? == SortOrder::Descend,
        serializable: request.serializable,
        keys_only: request.keys_only,
        count_only: request.count_only,
        min_mod_revision: request.min_mod_revision,
        max_mod_revision: request.max_mod_revision,
        min_create_revision: request.min_create_revision,
        max_create_revision: request.max_create_revision,
    })
}

fn compare(compare: pb::Compare) -> Result<v3::Compare> {
    let invalid = |_| error::invalid("invalid compare option");
    let relation = match CompareResult::try_from(compare.result).map_err(invalid)? {
        CompareResult::Equal => Relation::Equal,
        CompareResult::Greater => Relation::Greater,
        CompareResult::Less => Relation::Less,
        CompareResult::NotEqual => Relation::NotEqual,
    };
    let field = CompareTarget::try_from(compare.target).map_err(invalid)?;
    // As in etcd, an operand that is missing or belongs to another target is the zero value.
    let target = match (field, compare.target_union) {
        (CompareTarget::Version, Some(TargetUnion::Version(n))) => Target::Version(n),
        (CompareTarget::Version, _) => Target::Version(0),
        (CompareTarget::Create, Some(TargetUnion::CreateRevision(n))) => Target::Create(n),
        (CompareTarget::Create, _) => Target::Create(0),
        (CompareTarget::Mod, Some(TargetUnion::ModRevision(n))) => Target::Mod(n),
        (CompareTarget::Mod, _) => Target::Mod(0),
        (CompareTarget::Value, Some(TargetUnion::Value(value))) => {
            Target::Value(Value::new(&value))
        }
        (CompareTarget::Value, _) => Target::Value(Value::default()),
        (CompareTarget::Lease, Some(TargetUnion::Lease(id))) => Target::Lease(id),
        (CompareTarget::Lease, _) => Target::Lease(0),
    };
    Ok(v3::Compare {
        keys: KeyRange::new(&compare.key, &compare.range_end),
        relation,
        target,
    })
}

pub(crate) fn watch(request: &pb::WatchCreateRequest) -> v3::Watch {
    // As in etcd, an empty key stands for the smallest valid key.
    let key: &[u8] = if request.key.is_empty() {
        b"\0"
    } else {
        &request.key
    };
    v3::Watch {
        keys: KeyRange::new(key, &request.range_end),
        start_revision: request.start_revision,
        no_put: request.filters.contains(&FilterType::Noput.into()),
        no_delete: request.filters.contains(&FilterType::Nodelete.into()),
    }
}

pub(crate) fn key_value(kv: v3::KeyValue) -> pb::KeyValue {
    pb::KeyValue {
        key: bytes(kv.key),
        create_revision: kv.create_revision,
        mod_revision: kv.mod_revision,
        version: kv.version,
        value: bytes(kv.value),
        lease: kv.lease,
    }
}

/// Shares the store's allocation.
pub(crate) fn bytes(value: Value) -> Bytes {
    struct Owner(Value);

    impl AsRef<[u8]> for Owner {
        fn as_ref(&self) -> &[u8] {
            &self.0
        }
    }

    if value.is_empty() {
        Bytes::new()
    } else {
        Bytes::from_owner(Owner(value))
    }
}
