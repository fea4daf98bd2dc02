//! The method table: the gRPC path, gateway paths and handler of every v3 method.

use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, stream};
use prost::Message;
use prost_reflect::{DescriptorPool, MethodDescriptor};
use quorate_proto::DESCRIPTORS;
use quorate_proto::request_op::Request;
use tonic::Status;

use super::call::{Call, Encoded, Messages, Unary};
use super::services::auth::{self, roles, users};
use super::services::{
    cluster, election, health, import, kv, lease, lock, maintenance, range_stream, watch,
};
use crate::admission::ChargeKind;

/// One method of a service.
pub(super) struct Method {
    pub(super) path: &'static str,
    /// Relative to `/v3/`.
    pub(super) gateway_paths: &'static [&'static str],
    pub(super) handler: Handler,
}

/// Resolves to the responses of a streaming call, or to an error before the first.
type OpenStream = BoxFuture<'static, Result<Messages<Encoded>, Status>>;

pub(super) type UnaryHandler = fn(&Call, Bytes) -> BoxFuture<'_, Result<Unary, Status>>;

/// A handler that takes protobuf and returns the call's wire format.
#[derive(Clone, Copy)]
pub(super) enum Handler {
    Unary(UnaryHandler),
    ServerStream(fn(Arc<Call>, Bytes) -> OpenStream),
    BidiStream(fn(Arc<Call>, Messages<Bytes>) -> OpenStream),
}

macro_rules! method {
    ($path:literal, $gateway:expr, $kind:ident, |$call:ident, $input:ident| $body:expr) => {
        Method {
            path: $path,
            gateway_paths: &$gateway,
            handler: Handler::$kind(|$call, $input| Box::pin(async move { $body })),
        }
    };
}

macro_rules! unary {
    ($path:literal, $gateway:expr, $handler:path) => {
        method!($path, $gateway, Unary, |call, request| {
            let response = $handler(call, decode(request)?).await?;
            call.encode(response).await.map(Unary::Encoded)
        })
    };
}

macro_rules! server_stream {
    ($path:literal, $gateway:expr, $handler:path) => {
        method!($path, $gateway, ServerStream, |call, request| {
            let responses = $handler(Arc::clone(&call), decode(request)?).await?;
            Ok(encode_each(call, responses))
        })
    };
}

macro_rules! bidi_stream {
    ($path:literal, $gateway:expr, $handler:path) => {
        method!($path, $gateway, BidiStream, |call, requests| {
            let requests = requests.map(|request| decode(request?));
            Ok($handler(call, requests.boxed()))
        })
    };
}

/// A method that can also be a step of a transaction.
macro_rules! kv_op {
    ($path:literal, $gateway:expr, $op:path) => {
        method!($path, $gateway, Unary, |call, request| {
            kv::run(call, $op(decode(request)?)).await
        })
    };
}

/// Searched in order, so the frequent methods come first.
#[rustfmt::skip]
pub(super) static METHODS: &[Method] = &[
    kv_op!("/etcdserverpb.KV/Range", ["kv/range"], Request::RequestRange),
    kv_op!("/etcdserverpb.KV/Put", ["kv/put"], Request::RequestPut),
    kv_op!("/etcdserverpb.KV/Txn", ["kv/txn"], Request::RequestTxn),
    kv_op!("/etcdserverpb.KV/DeleteRange", ["kv/deleterange"], Request::RequestDeleteRange),
    unary!("/etcdserverpb.KV/Compact", ["kv/compaction"], kv::compact),
    server_stream!("/etcdserverpb.KV/RangeStream", [], range_stream::range_stream),

    bidi_stream!("/etcdserverpb.Watch/Watch", ["watch"], watch::watch),

    unary!("/etcdserverpb.Lease/LeaseGrant", ["lease/grant"], lease::grant),
    unary!("/etcdserverpb.Lease/LeaseRevoke", ["lease/revoke", "kv/lease/revoke"], lease::revoke),
    bidi_stream!("/etcdserverpb.Lease/LeaseKeepAlive", ["lease/keepalive"], lease::keep_alive),
    unary!("/etcdserverpb.Lease/LeaseTimeToLive", ["lease/timetolive", "kv/lease/timetolive"],
        lease::time_to_live),
    unary!("/etcdserverpb.Lease/LeaseLeases", ["lease/leases", "kv/lease/leases"], lease::list),

    unary!("/etcdserverpb.Cluster/MemberList", ["cluster/member/list"], cluster::list),
    unary!("/etcdserverpb.Cluster/MemberAdd", ["cluster/member/add"], cluster::add),
    unary!("/etcdserverpb.Cluster/MemberRemove", ["cluster/member/remove"], cluster::remove),
    unary!("/etcdserverpb.Cluster/MemberUpdate", ["cluster/member/update"], cluster::update),
    unary!("/etcdserverpb.Cluster/MemberPromote", ["cluster/member/promote"], cluster::promote),

    unary!("/etcdserverpb.Maintenance/Status", ["maintenance/status"], maintenance::status),
    unary!("/etcdserverpb.Maintenance/Alarm", ["maintenance/alarm"], maintenance::alarm),
    unary!("/etcdserverpb.Maintenance/Defragment", ["maintenance/defragment"],
        maintenance::defragment),
    unary!("/etcdserverpb.Maintenance/Hash", ["maintenance/hash"], maintenance::hash),
    server_stream!("/etcdserverpb.Maintenance/Snapshot", ["maintenance/snapshot"],
        maintenance::snapshot),
    unary!("/etcdserverpb.Maintenance/HashKV", ["maintenance/hashkv"], maintenance::hash_kv),
    unary!("/etcdserverpb.Maintenance/MoveLeader", ["maintenance/transfer-leadership"],
        maintenance::move_leader),

    unary!("/etcdserverpb.Auth/Authenticate", ["auth/authenticate"], auth::authenticate),
    unary!("/etcdserverpb.Auth/AuthEnable", ["auth/enable"], auth::enable),
    unary!("/etcdserverpb.Auth/AuthDisable", ["auth/disable"], auth::disable),
    unary!("/etcdserverpb.Auth/AuthStatus", ["auth/status"], auth::status),
    unary!("/etcdserverpb.Auth/UserAdd", ["auth/user/add"], users::add),
    unary!("/etcdserverpb.Auth/UserGet", ["auth/user/get"], users::get),
    unary!("/etcdserverpb.Auth/UserList", ["auth/user/list"], users::list),
    unary!("/etcdserverpb.Auth/UserDelete", ["auth/user/delete"], users::delete),
    unary!("/etcdserverpb.Auth/RoleAdd", ["auth/role/add"], roles::add),
    unary!("/etcdserverpb.Auth/RoleGet", ["auth/role/get"], roles::get),
    unary!("/etcdserverpb.Auth/RoleList", ["auth/role/list"], roles::list),
    unary!("/etcdserverpb.Auth/RoleDelete", ["auth/role/delete"], roles::delete),
    unary!("/etcdserverpb.Auth/UserChangePassword", ["auth/user/changepw"], users::change_password),
    unary!("/etcdserverpb.Auth/UserGrantRole", ["auth/user/grant"], users::grant_role),
    unary!("/etcdserverpb.Auth/UserRevokeRole", ["auth/user/revoke"], users::revoke_role),
    unary!("/etcdserverpb.Auth/RoleGrantPermission", ["auth/role/grant"], roles::grant),
    unary!("/etcdserverpb.Auth/RoleRevokePermission", ["auth/role/revoke"], roles::revoke),

    unary!("/v3lockpb.Lock/Lock", ["lock/lock"], lock::lock),
    unary!("/v3lockpb.Lock/Unlock", ["lock/unlock"], lock::unlock),

    unary!("/v3electionpb.Election/Campaign", ["election/campaign"], election::campaign),
    unary!("/v3electionpb.Election/Proclaim", ["election/proclaim"], election::proclaim),
    unary!("/v3electionpb.Election/Leader", ["election/leader"], election::leader),
    server_stream!("/v3electionpb.Election/Observe", ["election/observe"], election::observe),
    unary!("/v3electionpb.Election/Resign", ["election/resign"], election::resign),

    unary!("/grpc.health.v1.Health/Check", [], health::check),
    server_stream!("/grpc.health.v1.Health/Watch", [], health::watch),
    unary!("/quoratepb.Migration/Import", [], import::import),
];

/// The descriptors of [`METHODS`], in the same order. Only the gateway needs them.
pub(super) static METHOD_DESCRIPTORS: LazyLock<Vec<MethodDescriptor>> = LazyLock::new(|| {
    let pool = DescriptorPool::decode(DESCRIPTORS).expect("generated descriptors are valid");
    let find = |method: &Method| {
        let [service, name, _] = method.labels();
        pool.get_service_by_name(service)?
            .methods()
            .find(|method| method.name() == name)
    };
    METHODS
        .iter()
        .map(|method| find(method).expect("every method is in a .proto file"))
        .collect()
});

impl Method {
    /// Whether valid credentials in this call end its connection's guest status in the client
    /// memory budget, and how long the call holds its memory. See `crate::admission`.
    pub(super) fn admission(&self) -> (bool, ChargeKind) {
        match self.name() {
            "Authenticate" | "Check" => (false, ChargeKind::Brief),
            "LeaseKeepAlive" => (true, ChargeKind::Keepalive),
            "Lock" | "Campaign" | "Observe" | "Watch" => (true, ChargeKind::Lasting),
            _ => (true, ChargeKind::Brief),
        }
    }

    /// The method's name without its service, such as `Put`. Every call needs it, and it is short,
    /// so the path is searched from the end.
    pub(super) fn name(&self) -> &'static str {
        let slash = self.path.bytes().rposition(|byte| byte == b'/');
        &self.path[slash.map_or(0, |at| at + 1)..]
    }

    /// The service, the method's name and its streaming type.
    pub(super) fn labels(&self) -> [&'static str; 3] {
        let (service, name) = self.path[1..].split_once('/').unwrap_or_default();
        let kind = match self.handler {
            Handler::Unary(_) => "unary",
            Handler::ServerStream(_) => "server_stream",
            Handler::BidiStream(_) => "bidi_stream",
        };
        [service, name, kind]
    }
}

pub(super) fn decode<M: Message + Default>(message: Bytes) -> Result<M, Status> {
    M::decode(message).map_err(|error| Status::invalid_argument(format!("grpc: {error}")))
}

fn encode_each<M: Message + 'static>(call: Arc<Call>, messages: Messages<M>) -> Messages<Encoded> {
    stream::unfold((call, messages), |(call, mut messages)| async move {
        let encoded = match messages.next().await? {
            Ok(message) => call.encode(message).await,
            Err(status) => Err(status),
        };
        Some((encoded, (call, messages)))
    })
    .boxed()
}
