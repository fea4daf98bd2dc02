//! Finds the party whose large reads take turns with those of others.

use std::net::SocketAddr;

use http::request::Parts;
use quorate_core::session::{Need, Permit};
use quorate_runtime::{Node, Owner};

use super::authorize::Claim;
use super::passwords::Passwords;

/// The owner of a v2 request that has been authorized. Its own permit names no user.
pub(crate) fn of_request(node: &Node, passwords: &Passwords, head: &Parts) -> Owner {
    let (auth, claim) = (node.auth(), Claim::of(head));
    let identity = claim.recall(&auth, passwords);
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
