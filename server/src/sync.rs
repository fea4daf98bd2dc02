//! Helpers for state that tasks share.

use quorate_runtime::Node;
pub(crate) use quorate_util::sync::lock;

/// Completes when the member begins to shut down, which closes its channel of membership changes.
pub(crate) async fn stopping(node: &Node) {
    let mut changes = node.member_changes();
    while changes.changed().await.is_ok() {}
}
