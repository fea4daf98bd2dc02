//! The table of unary methods: each request's path, response, and whether it may be repeated.

use bytes::Bytes;
use prost::Message;
use quorate_proto as pb;
use quorate_proto::compare::{CompareTarget, TargetUnion};
use quorate_proto::request_op::Request;
use quorate_proto::response_op::Response;
use tonic::Status;

use crate::codec::decode;

/// How a request may be retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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

    /// The encoded request. This and [`Self::decode_response`] are not generic, so that no caller's
    /// crate compiles them again.
    fn encode_request(&self) -> Bytes;

    /// Decodes the method's response.
    fn decode_response(response: Bytes) -> Result<Self::Response, Status>;

    /// The cluster that has sent a response, or 0 if it does not tell.
    fn cluster_id(response: &Self::Response) -> u64;
}

macro_rules! methods {
    ($($path:literal: $request:ident -> $response:ident, $kind:ident;)*) => {$(
        method!(concat!("/etcdserverpb.", $path), $request -> $response, |_| Kind::$kind);
    )*};
}

/// `$kind` is a function of the request.
macro_rules! method {
    ($path:expr, $request:ident -> $response:ident, $kind:expr) => {
        impl Rpc for pb::$request {
            type Response = pb::$response;
            const PATH: &'static str = $path;

            fn kind(&self) -> Kind {
                let kind: fn(&Self) -> Kind = $kind;
                kind(self)
            }

            fn encode_request(&self) -> Bytes {
                self.encode_to_vec().into()
            }

            fn decode_response(response: Bytes) -> Result<Self::Response, Status> {
                decode(response)
            }

            fn cluster_id(response: &Self::Response) -> u64 {
                response.header.map_or(0, |header| header.cluster_id)
            }
        }
    };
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

method!("/etcdserverpb.KV/Range", RangeRequest -> RangeResponse, |it| {
    if it.serializable { Kind::Local } else { Kind::Repeatable }
});
method!("/etcdserverpb.Cluster/MemberList", MemberListRequest -> MemberListResponse, |it| {
    if it.linearizable { Kind::Repeatable } else { Kind::Local }
});
method!("/quoratepb.Migration/Import", ImportRequest -> ImportResponse, |_| Kind::Write);
method!("/quoratepb.Migration/Move", MoveRequest -> MoveResponse, |_| Kind::Repeatable);
method!("/quoratepb.Migration/Replay", ReplayRequest -> ReplayResponse, |_| Kind::Write);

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
