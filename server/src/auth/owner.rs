//! Finds the [`Owner`] of a request: the user or connection that it counts as when large reads are
//! scheduled fairly.

use std::net::SocketAddr;

use http::request::Parts;
use quorate_core::session::{Need, Permit};
use quorate_runtime::{Node, Owner};

use super::authorize::Claim;
use super::passwords::Passwords;

/// The owner of an authorized v2 request. The user is looked up again, because a v2 permit names
/// none.
pub(crate) fn of_request(node: &Node, passwords: &Passwords, head: &Parts) -> Owner {
    let (auth, claim) = (node.auth(), Claim::of(head));
    let identity = claim.verify_cached(&auth, passwords);
    let permit = identity.and_then(|identity| Permit::new(auth, identity, Need::User).ok());
    permit.map_or(Owner::Client(None), |permit| of_permit(&permit, None))
}

/// The owner of a v3 permit. `client` tells connections apart while authentication is off.
pub(crate) fn of_permit(permit: &Permit, client: Option<SocketAddr>) -> Owner {
    match permit.user() {
        Some(user) => Owner::User(user.into()),
        None if permit.auth().is_enabled() => Owner::Root,
        None => Owner::Client(client),
    }
}
