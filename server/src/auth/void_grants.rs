//! Removes the grants that start at the empty key.
//!
//! No API creates such a grant, but an earlier release imported them from etcd 3.4. There they
//! allow nothing, whereas here they give access. They cannot simply be ignored: permissions decide
//! the result of some log entries, and members that still run that release must reach the same
//! result. So they are removed through the log.

use std::time::Duration;

use quorate_core::store::{AuthEdit, Command, Operation};
use quorate_runtime::Node;
use tokio::time::sleep;
use tracing::warn;

const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Runs until the member shuts down.
pub(crate) async fn remove_void_grants(node: &Node) {
    let mut changes = node.auth_changes();
    loop {
        let auth = node.auth();
        let is_affected = |role: &&String| auth.grants(role).iter().any(|it| it.key.is_empty());
        let Some(role) = auth.roles().keys().find(is_affected) else {
            if changes.changed().await.is_err() {
                return;
            }
            continue;
        };
        let mut grants = auth.grants(role).to_vec();
        grants.retain(|grant| !grant.key.is_empty());
        let command = Command {
            client: None,
            // The entry is refused if a client or another member has changed the roles meanwhile.
            admitted: Some(auth.changed()),
            operation: Operation::Authorize(vec![AuthEdit::Grants(role.clone(), grants)]),
        };
        if node.propose(command).await.is_ok() {
            warn!(
                ?role,
                "removed a permission that starts at the empty key: it allowed nothing in etcd, \
                 but gave this role access here"
            );
        } else {
            sleep(RETRY_PAUSE).await;
        }
    }
}
