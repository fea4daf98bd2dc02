//! The table of unary methods: each request's path, response, and whether it may be repeated.

use bytes::Bytes;
use prost::Message;
use quorate_proto as pb;
use quorate_proto::compare::{CompareTarget, TargetUnion};
use quorate_proto::request_op::Request;
use quorate_proto::response_op::Response;

/// How a request may be retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Kind {
    /// Must not be applied twice.
    Write,
    /// Needs a leader, and may be sent again.
    Repeatable,
    /// Needs no leader, and may be sent again.
    Local,
}

/// A request that [`Client::call`](super::Client::call) can send.
pub trait Rpc: Message + Clone + 'static {
    /// The method's response.
    type Response: Message + Default + 'static;
    /// The method's gRPC path.
    const PATH: &'static str;

    /// How this request may be retried.
    fn kind(&self) -> Kind;
}

macro_rules! methods {
    ($($path:literal: $request:ident -> $response:ident, $kind:ident;)*) => {$(
        impl Rpc for pb::$request {
            type Response = pb::$response;
            const PATH: &'static str = concat!("/etcdserverpb.", $path);

            fn kind(&self) -> Kind {
                Kind::$kind
            }
        }
    )*};
}

methods! {
    "KV/Put": PutRequest -> PutResponse, Write;
    "KV/DeleteRange": DeleteRangeRequest -> DeleteRangeResponse, Write;
    "KV/Txn": TxnRequest -> TxnResponse, Write;
    "KV/Compact": CompactionRequest -> CompactionResponse, Write;
    // A repeated grant leaves a lease without keys, which expires.
    "Lease/LeaseGrant": LeaseGrantRequest -> LeaseGrantResponse, Repeatable;
    "Lease/LeaseRevoke": LeaseRevokeRequest -> LeaseRevokeResponse, Write;
    "Lease/LeaseKeepAlive": LeaseKeepAliveRequest -> LeaseKeepAliveResponse, Repeatable;
    "Lease/LeaseTimeToLive": LeaseTimeToLiveRequest -> LeaseTimeToLiveResponse, Repeatable;
    "Lease/LeaseLeases": LeaseLeasesRequest -> LeaseLeasesResponse, Repeatable;
    "Cluster/MemberAdd": MemberAddRequest -> MemberAddResponse, Write;
    "Cluster/MemberRemove": MemberRemoveRequest -> MemberRemoveResponse, Write;
    "Cluster/MemberUpdate": MemberUpdateRequest -> MemberUpdateResponse, Write;
    "Cluster/MemberPromote": MemberPromoteRequest -> MemberPromoteResponse, Write;
    "Maintenance/Alarm": AlarmRequest -> AlarmResponse, Local;
    "Maintenance/Status": StatusRequest -> StatusResponse, Local;
    "Maintenance/Defragment": DefragmentRequest -> DefragmentResponse, Local;
    "Maintenance/HashKV": HashKvRequest -> HashKvResponse, Local;
    "Maintenance/MoveLeader": MoveLeaderRequest -> MoveLeaderResponse, Write;
    "Auth/AuthEnable": AuthEnableRequest -> AuthEnableResponse, Write;
    "Auth/AuthDisable": AuthDisableRequest -> AuthDisableResponse, Write;
    "Auth/Authenticate": AuthenticateRequest -> AuthenticateResponse, Repeatable;
    "Auth/AuthStatus": AuthStatusRequest -> AuthStatusResponse, Repeatable;
    "Auth/UserAdd": AuthUserAddRequest -> AuthUserAddResponse, Write;
    "Auth/UserGet": AuthUserGetRequest -> AuthUserGetResponse, Repeatable;
    "Auth/UserList": AuthUserListRequest -> AuthUserListResponse, Repeatable;
    "Auth/UserDelete": AuthUserDeleteRequest -> AuthUserDeleteResponse, Write;
    "Auth/UserChangePassword":
        AuthUserChangePasswordRequest -> AuthUserChangePasswordResponse, Write;
    "Auth/UserGrantRole": AuthUserGrantRoleRequest -> AuthUserGrantRoleResponse, Write;
    "Auth/UserRevokeRole": AuthUserRevokeRoleRequest -> AuthUserRevokeRoleResponse, Write;
    "Auth/RoleAdd": AuthRoleAddRequest -> AuthRoleAddResponse, Write;
    "Auth/RoleGet": AuthRoleGetRequest -> AuthRoleGetResponse, Repeatable;
    "Auth/RoleList": AuthRoleListRequest -> AuthRoleListResponse, Repeatable;
    "Auth/RoleDelete": AuthRoleDeleteRequest -> AuthRoleDeleteResponse, Write;
    "Auth/RoleGrantPermission":
        AuthRoleGrantPermissionRequest -> AuthRoleGrantPermissionResponse, Write;
    "Auth/RoleRevokePermission":
        AuthRoleRevokePermissionRequest -> AuthRoleRevokePermissionResponse, Write;
}

impl Rpc for pb::RangeRequest {
    type Response = pb::RangeResponse;
    const PATH: &'static str = "/etcdserverpb.KV/Range";

    fn kind(&self) -> Kind {
        match self.serializable {
            true => Kind::Local,
            false => Kind::Repeatable,
        }
    }
}

impl Rpc for pb::MemberListRequest {
    type Response = pb::MemberListResponse;
    const PATH: &'static str = "/etcdserverpb.Cluster/MemberList";

    fn kind(&self) -> Kind {
        match self.linearizable {
            true => Kind::Repeatable,
            false => Kind::Local,
        }
    }
}

impl Rpc for pb::ImportRequest {
    type Response = pb::ImportResponse;
    const PATH: &'static str = "/quoratepb.Migration/Import";

    fn kind(&self) -> Kind {
        Kind::Write
    }
}

/// A put. The lease 0 is none.
pub fn put_request(key: Bytes, value: Bytes, lease: i64) -> pb::PutRequest {
    pb::PutRequest {
        key,
        value,
        lease,
        ..Default::default()
    }
}

/// The comparison of one field of `key` with `operand`.
pub fn equals(key: Bytes, operand: TargetUnion) -> pb::Compare {
    let target = match operand {
        TargetUnion::Version(_) => CompareTarget::Version,
        TargetUnion::CreateRevision(_) => CompareTarget::Create,
        TargetUnion::ModRevision(_) => CompareTarget::Mod,
        TargetUnion::Value(_) => CompareTarget::Value,
        TargetUnion::Lease(_) => CompareTarget::Lease,
    };
    pb::Compare {
        key,
        target: target.into(),
        target_union: Some(operand),
        ..Default::default()
    }
}

/// Wraps a request as an operation of a transaction.
pub const fn operation(request: Request) -> pb::RequestOp {
    pb::RequestOp {
        request: Some(request),
    }
}

/// The first key that each Range of a transaction has found.
pub fn range_results(txn: pb::TxnResponse) -> impl Iterator<Item = Option<pb::KeyValue>> {
    txn.responses.into_iter().filter_map(|result| {
        let Some(Response::ResponseRange(range)) = result.response else {
            return None;
        };
        Some(range.kvs.into_iter().next())
    })
}
