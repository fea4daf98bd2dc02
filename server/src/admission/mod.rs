//! Decides who may use how much of a member or proxy.
//!
//! A connection counts as a guest until its first request with valid credentials or, while
//! authentication is off, for data.
//!
//! A request passes these limits, in this order:
//!
//! | | `Limit` | Bounds | Beyond it |
//! |---|---|---|---|
//! | 1 | `Connections` | Sockets | An idle connection gets GOAWAY, or a guest is closed |
//! | 2 | `Memory` | The bytes of connections, requests and responses | The charge waits |
//! | 3 | `Passwords` | One hash at a time, in `auth::passwords` | The login waits |
//! | 4 | `Rate` | The calls and bytes a second of a user or prefix | The request waits |
//! | 5 | `WriteWindow` | The changes and bytes of the writes in flight | The write waits |
//! | 5 | `Backups` | The snapshots in progress | The request waits |
//! | 6 | `Quota` | The bytes and keys under a prefix | The write is refused |
//! | 7 | `Pending` | The member's own queues, in core | The request is refused |
//! | | `Backstop` | The measured memory of the process | Suspects are closed |
//!
//! - A request waits in a fair order until its deadline. It is refused sooner if waiting would
//!   exceed the budget, or if its charge is unlikely to be granted.
//! - Clients are evicted only while memory or connections are scarce. Guests and clients that make
//!   no progress go before the others.
//! - A stream is ended rather than its connection, and an idle connection gets GOAWAY.
//! - Each refusal and eviction is counted and logged with its limit and client, and the client gets
//!   the limit's name in `LIMIT_HEADER`.
//!
//! Core's [`Admission`](quorate_core::session::Admission) makes the decisions about memory and
//! connections, without I/O. `Budget` drives it, and the `Node` drives its counterparts for rates
//! and quotas.

mod account;
mod budget;
mod charge;
mod connection;
mod outdated;
mod record;
mod report;
mod resident;
pub(crate) mod rules;
mod work;
mod write_window;

pub(crate) use crate::sync::lock;
pub(crate) use budget::{Budget, address_key};
pub(crate) use charge::{Charge, Refused, attach};
pub(crate) use connection::ConnectionRecord;
pub(crate) use outdated::{Outdated, Sample};
pub(crate) use quorate_core::session::ChargeKind;
pub(crate) use record::{Record, User};
pub(crate) use report::{Action, LIMIT_HEADER, Limit, RULE_HEADER};
pub(crate) use rules::Stopped;
pub(crate) use work::{Bulky, SMALL_BYTES_MAX, SMALL_ITEMS_MAX, offload_future};
