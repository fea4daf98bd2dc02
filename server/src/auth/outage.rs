//! The users and roles for logins and backups on a member that has no quorum.

use std::sync::{Arc, LazyLock};

use quorate_core::RequestError;
use quorate_core::store::{Auth, AuthEdit};
use quorate_runtime::Node;

use super::token;

/// The users and roles as of the end of this member's log, with a key that signs tokens.
pub(crate) async fn local_auth(node: &Node) -> Result<Arc<Auth>, RequestError> {
    Ok(with_signing_key(&node.local_auth().await?))
}

/// Returns `auth` with a key that signs tokens. A cluster creates its key at the first login, which
/// needs a quorum. Until then, this process uses a key of its own. Only a backup without a quorum
/// accepts those tokens.
pub(crate) fn with_signing_key(auth: &Arc<Auth>) -> Arc<Auth> {
    static OWN_KEY: LazyLock<[AuthEdit; 1]> = LazyLock::new(|| [token::new_secret(0)]);
    match auth.token_secret() {
        Some(_) => Arc::clone(auth),
        None => auth.edited(&*OWN_KEY),
    }
}
