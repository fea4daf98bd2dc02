//! The protobuf messages of the etcd v3 API, generated from this crate's `.proto` files.
//!
//! To regenerate them, run `UPDATE_EXPECT=1 cargo test --workspace generated_messages_are_current`.
//!
//! This crate is internal to quorate, and promises nothing: any release may change its API.

#![forbid(unsafe_code)]

#[rustfmt::skip]
#[allow(missing_docs, unused_qualifications, clippy::all, clippy::use_self, reason = "generated")]
mod generated {
    pub(crate) mod authpb;
    pub(crate) mod etcdserverpb;
    pub(crate) mod grpc_health_v1;
    pub(crate) mod mvccpb;
    pub(crate) mod quoratepb;
    pub(crate) mod v3electionpb;
    pub(crate) mod v3lockpb;
}

pub use generated::{
    authpb::*, etcdserverpb::*, grpc_health_v1::*, mvccpb::*, quoratepb::*, v3electionpb::*,
    v3lockpb::*,
};

/// The encoded `FileDescriptorSet` of all services and messages.
pub const DESCRIPTORS: &[u8] = include_bytes!("generated/descriptors.binpb");
