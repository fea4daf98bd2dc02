//! Reports what v2 clients may do without credentials while authentication is on.

use quorate_core::store::Auth;
use quorate_runtime::Node;
use tracing::warn;

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct GuestRights {
    pub(crate) read: Vec<String>,
    pub(crate) write: Vec<String>,
    /// The number of v3 grants of the guest role.
    pub(crate) ranges: usize,
}

impl GuestRights {
    pub(crate) fn of(auth: &Auth) -> Self {
        match auth.roles().get(Auth::GUEST) {
            Some(role) if auth.is_enabled() && auth.admits_guests() => Self {
                read: role.read.clone().unwrap_or_default(),
                write: role.write.clone().unwrap_or_default(),
                ranges: auth.grants(Auth::GUEST).len(),
            },
            _ => Self::default(),
        }
    }
}

/// Logs the rights of guests at startup and whenever they change.
pub(crate) async fn warn_about_guests(node: &Node) {
    let mut changes = node.auth_changes();
    let mut logged = GuestRights::default();
    loop {
        let rights = GuestRights::of(&node.auth());
        if rights != logged && rights != GuestRights::default() {
            warn!(
                read = ?rights.read,
                write = ?rights.write,
                ranges = rights.ranges,
                "v2 guests can access keys without credentials, including keys written through \
                 v3; restrict the guest role, or run `etcdctl auth enable` to turn guests off"
            );
        }
        logged = rights;
        if changes.changed().await.is_err() {
            return;
        }
    }
}
