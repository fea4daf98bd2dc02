//! The protobuf messages in etcd's files, reduced to the fields that an import needs.
//!
//! etcd does not check its string fields for UTF-8, so they are declared as bytes.

use prost::Message;

/// A WAL record.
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

/// Identifies the member that wrote a WAL.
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

/// A Raft log entry.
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

/// The envelope of v3 requests, which can also hold a v2 request.
#[derive(Message)]
pub(super) struct Envelope {
    #[prost(message, optional, tag = 2)]
    pub(super) v2: Option<Request>,
    #[prost(bytes, optional, tag = 4)]
    pub(super) put: Option<Vec<u8>>,
    #[prost(bytes, optional, tag = 6)]
    pub(super) transaction: Option<Vec<u8>>,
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
    /// The v2 store as JSON.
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

/// One revision of a v3 key.
#[derive(Message)]
pub(super) struct KeyValue {
    #[prost(bytes, tag = 1)]
    pub(super) key: Vec<u8>,
}
