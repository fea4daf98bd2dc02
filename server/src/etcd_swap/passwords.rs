//! Makes the members' password hashes identical after a conversion.

use std::fs;
use std::path::Path;

use quorate_core::store::{AuthEdit, Command, Operation, User};
use quorate_runtime::Node;

/// A marker file in the converted directory, which exists until [`share_passwords`] has succeeded.
pub(super) const UNSHARED: &str = "etcd-passwords";

/// Writes this member's users through the log once after a conversion, and returns whether nothing
/// is left to do. Each member of etcd 3.4 hashes a password with its own salt, but the members'
/// states must be identical, and a token from one must be valid at the others.
pub(crate) async fn share_passwords(node: &Node, data_dir: &Path) -> bool {
    const USERS_PER_ENTRY: usize = 64;
    let marker = data_dir.join(UNSHARED);
    if matches!(fs::exists(&marker), Ok(false)) {
        return true;
    }
    let names = Vec::from_iter(node.auth().users().keys().cloned());
    for names in names.chunks(USERS_PER_ENTRY) {
        let auth = node.auth();
        let users = names.iter().filter_map(|it| auth.users().get_key_value(it));
        let edits = users.map(|(name, user)| AuthEdit::User(name.clone(), Some(User::clone(user))));
        // No password changes, so the JWTs that etcd accepted stay valid.
        let edits = edits.chain(auth.edit_keeping_revision());
        let command = Command {
            client: None,
            // The entry is refused if a client has changed a user meanwhile.
            admitted: Some(auth.changed()),
            operation: Operation::Authorize(edits.collect()),
        };
        if node.propose(command).await.is_err() {
            return false;
        }
    }
    // If the marker stays, the next start repeats these writes, which is harmless.
    let _ = fs::remove_file(marker);
    true
}
