//! Helpers for state that tasks share.

use std::sync::{Mutex, MutexGuard, PoisonError};

use quorate_runtime::Node;

/// Locks `mutex` even if it is poisoned, so that one request's panic does not fail all later ones.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Completes when the member begins to shut down, which closes its channel of membership changes.
pub(crate) async fn stopping(node: &Node) {
    let mut changes = node.member_changes();
    while changes.changed().await.is_ok() {}
}
