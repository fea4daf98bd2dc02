//! The test harness for replicas.
//!
//! A [`Member`] drives one replica over an in-memory disk, and records its outputs. A test uses it
//! in one of three ways:
//!
//! | The member's peers | Start with | File |
//! |---|---|---|
//! | None | [`Member::single`] | `single.rs` |
//! | Scripted by the test, message by message | [`Member::first_of`] | `peers.rs` |
//! | Other members, on an in-memory network | [`Cluster::new`] | `cluster.rs` |

mod cluster;
mod member;
mod outputs;
mod peers;
mod single;

pub(crate) use cluster::{Cluster, PendingRequest};
pub(crate) use member::{Completion, Member, Setup};
pub(crate) use outputs::{EndedWatch, SentMessage};
pub(crate) use peers::entry;
