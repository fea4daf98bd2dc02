//! The data that Raft, the store and the log share: commands, entries, peer messages and errors.
//!
//! postcard encodes enum variants by position, so the order of variants is part of the stored
//! formats. New kinds go into these enums, and may be used once the cluster format that
//! introduces them is active:
//!
//! | New kind of | Add a variant to |
//! |---|---|
//! | Log entry | [`v3::Request`], which gets forwarding, request IDs and authorization for free |
//! | Peer message | [`PeerMessage`] |
//! | Table row | `SystemTable` |

mod auth;
mod command;
mod entry;
mod error;
mod failover;
mod header;
mod kept_revision;
mod message;
mod path;
mod peer_message;
mod revision_anchor;
pub mod v3;
mod value;
mod write;

pub use auth::{AuthEdit, Grant, Role, User};
pub use command::{
    Append, Capacity, ClientRequest, Command, Compare, Content, Delete, GuardedWrite, Operation,
    Publish, Put, Scope, Settings, When,
};
pub use entry::{Entries, Entry, Payload};
pub use error::{EndReason, PeerFault, Refusal, RequestError, StoreError};
pub use failover::Failover;
pub use header::Header;
pub(crate) use kept_revision::KeptRevision;
pub use message::{AppendOutcome, Forwarded, Message, MessageBody};
pub(crate) use path::below;
pub use path::{Path, hidden};
pub use peer_message::PeerMessage;
pub(crate) use revision_anchor::RevisionAnchor;
pub use value::Value;
pub use write::{HardState, Write};
