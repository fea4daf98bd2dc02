//! Checks a [`History`] of v3 and v2 calls on shared keys, using only what the clients observed.
//!
//! v3 needs no search, because revisions give the order. The checker rebuilds the store's past from
//! the watch events, and then checks these properties:
//!
//! - every watch of either API delivered exactly its part of that past (A4, A5, W1);
//! - every acknowledged write is in it, and every response matches it at its revision (A1);
//! - every other revision has a cause: a call without a response, which takes effect at most once
//!   (L5), or an expiry that is not early (T1);
//! - no call saw an older revision than any client had observed before the call began (L3);
//! - a lease ends once and with all its keys, and a lock is granted only to its oldest key;
//! - in a calm period, a lease does not end late (T2).
//!
//! The `Log` is that past, and the `Order` says when clients first observed each revision. All
//! clients must share one clock, and write unique values to the keys that v2 calls use. Only a
//! lease whose ID is granted once has promises. Imports are not modeled, and a call that a
//! compaction or a permission refuses is left out.

mod causes;
mod history;
mod lateness;
mod leases;
mod log;
mod order;
mod recorder;
mod responses;
#[cfg(test)]
mod tests;

pub use history::{Call, Event, History, Response, WatchId};
pub(crate) use recorder::Recorder;

use self::leases::Leases;
use self::log::Log;
use self::order::Order;
use crate::check::Verdict;

/// Checks `history`. Its watches on all keys must together cover every revision in its responses.
pub fn check(history: &History) -> Verdict {
    let log = Log::from_watches(history)?;
    log.check_watches(history)?;
    let order = Order::new(history, &log);
    for record in &history.records {
        responses::check(record, &log, &order)?;
    }
    let mut leases = Leases::new(history);
    causes::check(history, &log, &order, &mut leases)?;
    leases.check(&log)?;
    lateness::check(history)
}
