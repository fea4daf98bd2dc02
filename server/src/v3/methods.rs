//! The method table: the paths, traits and handler of every v3 method.

use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, stream};
use prost::Message;
use prost_reflect::{DescriptorPool, MethodDescriptor};
use quorate_proto::DESCRIPTORS;
use quorate_proto::request_op::Request;
use tonic::{Result, Status};

use super::call::{Call, Encoded, Messages, Unary};
use super::services::auth::{self, roles, users};
use super::services::{
    cluster, election, health, import, kv, lease, lock, maintenance, moving, range_stream, watch,
};
use crate::admission::ChargeKind;
use crate::telemetry::security::Kind::{self, Admin, Login, Read, Write};

pub(super) struct Method {
    pub(super) path: &'static str,
    /// Relative to `/v3/`.
    pub(super) gateway_paths: &'static [&'static str],
    pub(super) handler: Handler,
    /// Its kind in the security log.
    pub(super) kind: Kind,
    traits: u16,
}

// The traits of a method.
/// It uses the keys, and so is refused if this member's data is corrupt.
pub(super) const KV: u16 = 1;
/// Its request has operations, which may all be reads.
pub(super) const TXN: u16 = 1 << 1;
/// It is a read if its action is `GET`.
pub(super) const ALARM: u16 = 1 << 2;
/// It examines this very member, so that no other could take its place.
pub(super) const LOCAL: u16 = 1 << 3;
/// Its duration says nothing about the member's speed.
pub(super) const UNTIMED: u16 = 1 << 4;
/// Without a leader, it does not wait for the v3 API to be activated. That takes a log entry, which
/// a member that restarts without a quorum may be unable to apply again.
pub(super) const EARLY: u16 = 1 << 5;
/// It never waits for that.
pub(super) const PROBE: u16 = 1 << 6;
/// Its request takes twenty times its size once decoded, and so has a lower limit.
pub(super) const SHORT: u16 = 1 << 7;
/// Credentials in it do not end its connection's guest status.
pub(super) const GUEST: u16 = 1 << 8;
/// See [`ChargeKind`].
const LASTING: u16 = 1 << 9;
const KEEPALIVE: u16 = 1 << 10;
/// Its request is a range, a put, a delete or a transaction.
pub(super) const OPERATION: u16 = 1 << 11;

/// Resolves to the responses of a streaming call, or to an error before the first.
type OpenStream = BoxFuture<'static, Result<Messages<Encoded>>>;

pub(super) type UnaryHandler = fn(&Call, Bytes) -> BoxFuture<'_, Result<Unary>>;

/// A handler that takes protobuf and returns the call's wire format.
#[derive(Clone, Copy)]
pub(super) enum Handler {
    Unary(UnaryHandler),
    ServerStream(fn(Arc<Call>, Bytes) -> OpenStream),
    BidiStream(fn(Arc<Call>, Messages<Bytes>) -> Messages<Encoded>),
}

macro_rules! method {
    ($path:literal, $gateway:expr, $kind:ident $(| $trait:ident)*, $handler:expr) => {
        Method {
            path: $path,
            gateway_paths: &$gateway,
            handler: $handler,
            kind: $kind,
            traits: 0 $(| $trait)*,
        }
    };
}

macro_rules! unary {
    ($handler:path) => {
        Handler::Unary(|call, request| {
            Box::pin(async move {
                let response = $handler(call, decode(request)?).await?;
                call.encode(response).await.map(Unary::Encoded)
            })
        })
    };
}

macro_rules! server_stream {
    ($handler:path) => {
        Handler::ServerStream(|call, request| {
            Box::pin(async move {
                let responses = $handler(Arc::clone(&call), decode(request)?).await?;
                Ok(encode_each(call, responses))
            })
        })
    };
}

macro_rules! bidi_stream {
    ($handler:path) => {
        Handler::BidiStream(|call, requests| $handler(call, requests.map(|it| decode(it?)).boxed()))
    };
}

/// A method that can also be an operation of a transaction.
macro_rules! kv_op {
    ($op:path) => {
        Handler::Unary(|call, request| Box::pin(kv::run(call, decode(request).map($op))))
    };
}

/// Searched in order, so the frequent methods come first.
#[rustfmt::skip]
pub(super) static METHODS: &[Method] = &[
    method!("/etcdserverpb.KV/Range", ["kv/range"], Read | KV | OPERATION,
        kv_op!(Request::RequestRange)),
    method!("/etcdserverpb.KV/Put", ["kv/put"], Write | KV | OPERATION,
        kv_op!(Request::RequestPut)),
    method!("/etcdserverpb.KV/Txn", ["kv/txn"], Write | KV | OPERATION | TXN,
        kv_op!(Request::RequestTxn)),
    method!("/etcdserverpb.KV/DeleteRange", ["kv/deleterange"], Write | KV | OPERATION,
        kv_op!(Request::RequestDeleteRange)),
    method!("/etcdserverpb.KV/Compact", ["kv/compaction"], Admin | KV, unary!(kv::compact)),
    method!("/etcdserverpb.KV/RangeStream", [], Read | KV,
        server_stream!(range_stream::range_stream)),

    method!("/etcdserverpb.Watch/Watch", ["watch"], Read | LASTING, bidi_stream!(watch::watch)),

    method!("/etcdserverpb.Lease/LeaseGrant", ["lease/grant"], Write, unary!(lease::grant)),
    method!("/etcdserverpb.Lease/LeaseRevoke", ["lease/revoke", "kv/lease/revoke"], Write,
        unary!(lease::revoke)),
    method!("/etcdserverpb.Lease/LeaseKeepAlive", ["lease/keepalive"], Read | KEEPALIVE,
        bidi_stream!(lease::keep_alive)),
    method!("/etcdserverpb.Lease/LeaseTimeToLive", ["lease/timetolive", "kv/lease/timetolive"],
        Read, unary!(lease::time_to_live)),
    method!("/etcdserverpb.Lease/LeaseLeases", ["lease/leases", "kv/lease/leases"], Read,
        unary!(lease::list)),

    method!("/etcdserverpb.Cluster/MemberList", ["cluster/member/list"], Read | EARLY | SHORT,
        unary!(cluster::list)),
    method!("/etcdserverpb.Cluster/MemberAdd", ["cluster/member/add"], Admin | SHORT,
        unary!(cluster::add)),
    method!("/etcdserverpb.Cluster/MemberRemove", ["cluster/member/remove"], Admin | SHORT,
        unary!(cluster::remove)),
    method!("/etcdserverpb.Cluster/MemberUpdate", ["cluster/member/update"], Admin | SHORT,
        unary!(cluster::update)),
    method!("/etcdserverpb.Cluster/MemberPromote", ["cluster/member/promote"], Admin | SHORT,
        unary!(cluster::promote)),

    method!("/etcdserverpb.Maintenance/Status", ["maintenance/status"], Read | LOCAL | EARLY,
        unary!(maintenance::status)),
    method!("/etcdserverpb.Maintenance/Alarm", ["maintenance/alarm"], Admin | ALARM | LOCAL,
        unary!(maintenance::alarm)),
    method!("/etcdserverpb.Maintenance/Defragment", ["maintenance/defragment"], Admin | LOCAL,
        unary!(maintenance::defragment)),
    method!("/etcdserverpb.Maintenance/Hash", ["maintenance/hash"], Read | LOCAL,
        unary!(maintenance::hash)),
    method!("/etcdserverpb.Maintenance/Snapshot", ["maintenance/snapshot"], Admin | LOCAL | EARLY,
        server_stream!(maintenance::snapshot)),
    method!("/etcdserverpb.Maintenance/HashKV", ["maintenance/hashkv"], Read | LOCAL,
        unary!(maintenance::hash_kv)),
    method!("/etcdserverpb.Maintenance/MoveLeader", ["maintenance/transfer-leadership"],
        Admin | LOCAL, unary!(maintenance::move_leader)),

    method!("/etcdserverpb.Auth/Authenticate", ["auth/authenticate"], Login | EARLY | GUEST,
        unary!(auth::authenticate)),
    method!("/etcdserverpb.Auth/AuthEnable", ["auth/enable"], Admin, unary!(auth::enable)),
    method!("/etcdserverpb.Auth/AuthDisable", ["auth/disable"], Admin, unary!(auth::disable)),
    method!("/etcdserverpb.Auth/AuthStatus", ["auth/status"], Read, unary!(auth::status)),
    method!("/etcdserverpb.Auth/UserAdd", ["auth/user/add"], Admin, unary!(users::add)),
    method!("/etcdserverpb.Auth/UserGet", ["auth/user/get"], Read, unary!(users::get)),
    method!("/etcdserverpb.Auth/UserList", ["auth/user/list"], Read, unary!(users::list)),
    method!("/etcdserverpb.Auth/UserDelete", ["auth/user/delete"], Admin, unary!(users::delete)),
    method!("/etcdserverpb.Auth/RoleAdd", ["auth/role/add"], Admin, unary!(roles::add)),
    method!("/etcdserverpb.Auth/RoleGet", ["auth/role/get"], Read, unary!(roles::get)),
    method!("/etcdserverpb.Auth/RoleList", ["auth/role/list"], Read, unary!(roles::list)),
    method!("/etcdserverpb.Auth/RoleDelete", ["auth/role/delete"], Admin, unary!(roles::delete)),
    method!("/etcdserverpb.Auth/UserChangePassword", ["auth/user/changepw"], Admin,
        unary!(users::change_password)),
    method!("/etcdserverpb.Auth/UserGrantRole", ["auth/user/grant"], Admin,
        unary!(users::grant_role)),
    method!("/etcdserverpb.Auth/UserRevokeRole", ["auth/user/revoke"], Admin,
        unary!(users::revoke_role)),
    method!("/etcdserverpb.Auth/RoleGrantPermission", ["auth/role/grant"], Admin,
        unary!(roles::grant)),
    method!("/etcdserverpb.Auth/RoleRevokePermission", ["auth/role/revoke"], Admin,
        unary!(roles::revoke)),

    method!("/v3lockpb.Lock/Lock", ["lock/lock"], Write | UNTIMED | LASTING, unary!(lock::lock)),
    method!("/v3lockpb.Lock/Unlock", ["lock/unlock"], Write | UNTIMED, unary!(lock::unlock)),

    method!("/v3electionpb.Election/Campaign", ["election/campaign"], Write | UNTIMED | LASTING,
        unary!(election::campaign)),
    method!("/v3electionpb.Election/Proclaim", ["election/proclaim"], Write | UNTIMED,
        unary!(election::proclaim)),
    method!("/v3electionpb.Election/Leader", ["election/leader"], Read | UNTIMED,
        unary!(election::leader)),
    method!("/v3electionpb.Election/Observe", ["election/observe"], Read | UNTIMED | LASTING,
        server_stream!(election::observe)),
    method!("/v3electionpb.Election/Resign", ["election/resign"], Write | UNTIMED,
        unary!(election::resign)),

    method!("/grpc.health.v1.Health/Check", [], Read | LOCAL | UNTIMED | PROBE | GUEST,
        unary!(health::check)),
    method!("/grpc.health.v1.Health/Watch", [], Read | LOCAL | UNTIMED | PROBE | LASTING,
        server_stream!(health::watch)),
    method!("/quoratepb.Migration/Import", [], Write | UNTIMED, unary!(import::import)),
    method!("/quoratepb.Migration/Move", ["migration/move"], Write | UNTIMED | SHORT,
        unary!(moving::change)),
    method!("/quoratepb.Migration/Replay", [], Write | KV | UNTIMED, unary!(moving::replay)),
];

/// The descriptors of [`METHODS`], in the same order. Only the gateway needs them.
pub(super) static METHOD_DESCRIPTORS: LazyLock<Vec<MethodDescriptor>> = LazyLock::new(|| {
    let pool = DescriptorPool::decode(DESCRIPTORS).expect("generated descriptors are valid");
    let find = |method: &Method| {
        let [service, name, _] = method.labels();
        let service = pool.get_service_by_name(service)?;
        service.methods().find(|method| method.name() == name)
    };
    let descriptor = |method| find(method).expect("every method is in a .proto file");
    METHODS.iter().map(descriptor).collect()
});

impl Method {
    pub(super) const fn has(&self, any: u16) -> bool {
        self.traits & any != 0
    }

    /// Whether the call changes something and then returns, as opposed to reading, streaming or
    /// waiting in a queue.
    pub(super) const fn is_change(&self) -> bool {
        matches!(self.kind, Write | Admin)
            && matches!(self.handler, Handler::Unary(_))
            && !self.has(LASTING)
    }

    pub(super) const fn charge_kind(&self) -> ChargeKind {
        match self.traits & (LASTING | KEEPALIVE) {
            0 => ChargeKind::Brief,
            LASTING => ChargeKind::Lasting,
            _ => ChargeKind::Keepalive,
        }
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

pub(super) fn decode<M: Message + Default>(message: Bytes) -> Result<M> {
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
