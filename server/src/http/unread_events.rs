//! Charges the events that a watch's client has not read yet to the client's memory account.

use std::sync::{Arc, Mutex, PoisonError};

use quorate_runtime::UnreadMeter;

use super::budget::Account;

/// Returns the callback that updates the charge. The events are already allocated, so they may
/// overdraw the budget, which then closes connections.
pub(crate) fn meter(account: &Account) -> UnreadMeter {
    let charge = Mutex::new(account.charge(0));
    Arc::new(move |bytes| {
        let mut charge = charge.lock().unwrap_or_else(PoisonError::into_inner);
        charge.resize(bytes);
    })
}
