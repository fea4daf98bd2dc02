//! The protobuf messages in etcd's files, reduced to the fields that an import needs.
//!
//! etcd does not check its string fields for UTF-8, so they are declared as bytes.

use prost::{Message, Oneof};
use quorate_proto as pb;

#[derive(Message)]
pub(super) struct Record {
    #[prost(int64, tag = 1)]
    pub(super) kind: i64,
    /// The CRC-32C of the data of all records up to this one.
    #[prost(uint32, tag = 2)]
    pub(super) crc: u32,
    #[prost(bytes, tag = 3)]
    pub(super) data: Vec<u8>,
}

#[derive(Message)]
pub(super) struct Metadata {
    #[prost(uint64, tag = 1)]
    pub(super) member_id: u64,
    #[prost(uint64, tag = 2)]
    pub(super) cluster_id: u64,
}

#[derive(Message)]
pub(super) struct HardState {
    #[prost(uint64, tag = 3)]
    pub(super) commit: u64,
}

pub(super) const NORMAL: i32 = 0;
pub(super) const MEMBER_CHANGE: i32 = 1;

#[derive(Message)]
pub(super) struct Entry {
    #[prost(int32, tag = 1)]
    pub(super) kind: i32,
    #[prost(uint64, tag = 2)]
    pub(super) term: u64,
    #[prost(uint64, tag = 3)]
    pub(super) index: u64,
    #[prost(bytes, tag = 4)]
    pub(super) data: Vec<u8>,
}

#[derive(Message)]
pub(super) struct MemberChange {
    #[prost(int32, tag = 2)]
    pub(super) kind: i32,
    #[prost(uint64, tag = 3)]
    pub(super) member_id: u64,
    /// The member as JSON.
    #[prost(bytes, tag = 4)]
    pub(super) member: Vec<u8>,
}

#[derive(Message)]
pub(super) struct Envelope {
    #[prost(message, optional, tag = 2)]
    pub(super) v2: Option<Request>,
    #[prost(message, optional, tag = 1301)]
    pub(super) publication: Option<Publication>,
}

/// How a member publishes its name from etcd 3.6 on.
#[derive(Message)]
pub(super) struct Publication {
    #[prost(uint64, tag = 1)]
    pub(super) member_id: u64,
    #[prost(message, required, tag = 2)]
    pub(super) attributes: Attributes,
}

#[derive(Message)]
pub(super) struct Attributes {
    #[prost(string, tag = 1)]
    pub(super) name: String,
}

/// The fields of a normal entry that change the v3 store.
#[derive(Message)]
pub(super) struct V3Request {
    #[prost(message, required, tag = 100)]
    pub(super) header: RequestHeader,
    #[prost(oneof = "V3Command", tags = "4, 5, 6, 7, 8, 9, 10")]
    pub(super) command: Option<V3Command>,
    #[prost(
        oneof = "AuthCommand",
        tags = "1000, 1011, 1100, 1101, 1103, 1104, 1105, 1200, 1201, 1203, 1204"
    )]
    pub(super) auth: Option<AuthCommand>,
}

#[derive(Message)]
pub(super) struct RequestHeader {
    #[prost(string, tag = 2)]
    pub(super) user: String,
    #[prost(uint64, tag = 3)]
    pub(super) auth_revision: u64,
}

#[derive(Oneof)]
pub(super) enum V3Command {
    #[prost(message, tag = 4)]
    Put(pb::PutRequest),
    #[prost(message, tag = 5)]
    Delete(pb::DeleteRangeRequest),
    #[prost(message, tag = 6)]
    Txn(pb::TxnRequest),
    #[prost(message, tag = 7)]
    Compact(pb::CompactionRequest),
    #[prost(message, tag = 8)]
    Grant(pb::LeaseGrantRequest),
    #[prost(message, tag = 9)]
    Revoke(pb::LeaseRevokeRequest),
    #[prost(message, tag = 10)]
    Alarm(pb::AlarmRequest),
}

#[derive(Oneof)]
pub(super) enum AuthCommand {
    #[prost(message, tag = 1000)]
    Enable(pb::AuthEnableRequest),
    #[prost(message, tag = 1011)]
    Disable(pb::AuthDisableRequest),
    #[prost(message, tag = 1100)]
    UserAdd(pb::AuthUserAddRequest),
    #[prost(message, tag = 1101)]
    UserDelete(pb::AuthUserDeleteRequest),
    #[prost(message, tag = 1103)]
    ChangePassword(pb::AuthUserChangePasswordRequest),
    #[prost(message, tag = 1104)]
    GrantRole(pb::AuthUserGrantRoleRequest),
    #[prost(message, tag = 1105)]
    RevokeRole(pb::AuthUserRevokeRoleRequest),
    #[prost(message, tag = 1200)]
    RoleAdd(pb::AuthRoleAddRequest),
    #[prost(message, tag = 1201)]
    RoleDelete(pb::AuthRoleDeleteRequest),
    #[prost(message, tag = 1203)]
    GrantPermission(pb::AuthRoleGrantPermissionRequest),
    #[prost(message, tag = 1204)]
    RevokePermission(pb::AuthRoleRevokePermissionRequest),
}

/// A v2 request. Times are nanoseconds since the Unix epoch.
#[derive(Message)]
pub(super) struct Request {
    #[prost(string, tag = 2)]
    pub(super) method: String,
    #[prost(bytes, tag = 3)]
    pub(super) path: Vec<u8>,
    #[prost(bytes, tag = 4)]
    pub(super) value: Vec<u8>,
    #[prost(bool, tag = 5)]
    pub(super) dir: bool,
    #[prost(bytes, tag = 6)]
    pub(super) prev_value: Vec<u8>,
    #[prost(uint64, tag = 7)]
    pub(super) prev_index: u64,
    #[prost(bool, optional, tag = 8)]
    pub(super) prev_exist: Option<bool>,
    #[prost(int64, tag = 9)]
    pub(super) expiration: i64,
    /// Unused, but declared so that the bytes of `POST` do not decode as a request.
    #[prost(bool, tag = 10)]
    pub(super) wait: bool,
    #[prost(bool, tag = 12)]
    pub(super) recursive: bool,
    #[prost(int64, tag = 15)]
    pub(super) time: i64,
    #[prost(bool, tag = 17)]
    pub(super) refresh: bool,
}

#[derive(Message)]
pub(super) struct SnapshotFile {
    #[prost(uint32, tag = 1)]
    pub(super) crc: u32,
    #[prost(bytes, tag = 2)]
    pub(super) snapshot: Vec<u8>,
}

#[derive(Message)]
pub(super) struct Snapshot {
    #[prost(bytes, tag = 1)]
    pub(super) store: Vec<u8>,
    #[prost(message, required, tag = 2)]
    pub(super) last: Position,
}

/// The last entry that a snapshot contains.
#[derive(Message)]
pub(super) struct Position {
    #[prost(uint64, tag = 2)]
    pub(super) index: u64,
    #[prost(uint64, tag = 3)]
    pub(super) term: u64,
}
