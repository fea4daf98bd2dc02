//! The decisions that belong to one client request or stream: authorization, watch streams, locks
//! and elections.
//!
//! These state machines are stepped by the task that serves the connection, so they add no work to
//! the replica's thread. They see a member only through its published users and roles, the replies
//! to their requests, and a [`WatchLink`]. Passwords, tokens and wire formats stay with the caller.
//!
//! | Machine | Decides |
//! |---|---|
//! | [`Authorization`] | Whether a request of either API may run, and when to submit it again |
//! | [`WatchGuard`] | When a v2 watch has lost its permission |
//! | [`WatchSet`] | Credit and progress requests for the v3 watches that share a queue |
//! | [`WatchSession`] | The responses of one v3 Watch call: IDs, order and revocation |
//! | [`Renewal`], [`RenewalPattern`] | The request for a stream's keepalives, and how they arrive |
//! | [`Admission`] | When a client gets memory, and which clients lose theirs |
//! | [`Quotas`], [`Rates`] | Whether a write fits its prefix, and when a request may start |
//! | [`Allowance`] | How much an HTTP/2 connection may send |
//! | [`FairQueue`] | Whose turn it is for a write or for large work |
//! | [`Contender`], [`Observer`] | Locks and elections |
//! | [`Credit`], [`Outbox`], [`Pacer`] | Flow control and pacing of the events of both APIs |

mod admission;
mod authorization;
mod contender;
mod delivery;
mod observer;
mod permit;
mod queue;
mod renewal;
mod responses;
mod watch_guard;
mod watch_session;
mod watch_set;
mod windows;

pub use admission::{
    AccountId, Admission, AdmissionOutput, Allowance, BODY_COPIES, Cause, ChargeKind, Claim,
    Demand, Direction, Eviction, FairQueue, Measure, OpenAccount, Prepaid, QueuePlace, Quotas,
    RATE_MIN, Rates, Reservation, RuleCounts, SILENCE_MAX, Vacancy, WAIT_MAX, WaitId, WriteWeight,
};
pub use authorization::{Authorization, Completion, Step};
pub use contender::{Contender, ContenderStep};
pub use delivery::{Credit, Outbox, Pacer};
pub use observer::{Observer, ObserverStep};
pub use permit::{Credentials, Denial, Identity, Need, Permit};
pub use queue::{Queue, QueueError, QueueReply, Ticket};
pub use renewal::{Renewal, RenewalPattern};
pub use responses::{CancelReason, WatchOptions, WatchResponse};
pub use watch_guard::WatchGuard;
pub use watch_session::WatchSession;
pub use watch_set::{StreamLimits, WatchControl, WatchLink, WatchSet};
