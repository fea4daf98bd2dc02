//! Ends a v2 watch when its client loses access.

use alloc::boxed::Box;

use super::permit::{Denial, Identity, Need, Permit};
use crate::ids::Index;
use crate::store::{Access, Auth, NodeKinds};

/// The permission of one open v2 watch.
///
/// Take an event from the watch first, and send it only once the guard
/// [`is_current`](Self::is_current). A member publishes a change to users or roles before any
/// later event, so no event that follows a revocation in the log is sent.
#[derive(Clone, Debug)]
pub struct WatchGuard {
    key: Box<[u8]>,
    recursive: bool,
    kinds: NodeKinds,
    allowed_at: Index,
}

impl WatchGuard {
    /// Guards the watch that `permit` has allowed.
    #[must_use]
    pub fn new(access: Access<'_>, permit: &Permit) -> Self {
        Self {
            key: access.key.into(),
            recursive: access.recursive,
            kinds: permit.kinds(),
            allowed_at: permit.version(),
        }
    }

    /// Whether this version of the users and roles has been checked.
    #[must_use]
    pub fn is_current(&self, version: Index) -> bool {
        self.allowed_at == version
    }

    /// Authorizes the watch again. `identity` must have been verified against `auth`.
    ///
    /// # Errors
    /// The reason to end the watch.
    pub fn check(&mut self, auth: &Auth, identity: Identity<'_>) -> Result<(), Denial> {
        let access = Access {
            key: &self.key,
            write: false,
            recursive: self.recursive,
        };
        Need::Kinds(access, self.kinds).check(auth, identity)?;
        self.allowed_at = auth.changed();
        Ok(())
    }
}
