//! Charges the events that wait for a watch's client to its account.

use std::sync::{Arc, Mutex, PoisonError};

use quorate_runtime::UnreadMeter;

use super::budget::Account;

/// The events already exist, so they can overdraw the budget, which then closes connections.
pub(crate) fn meter(account: &Account) -> UnreadMeter {
    let charge = Mutex::new(account.charge(0));
    Arc::new(move |bytes| {
        let mut charge = charge.lock().unwrap_or_else(PoisonError::into_inner);
        charge.resize(bytes);
    })
}
