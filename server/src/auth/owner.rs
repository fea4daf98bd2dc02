//! Finds the [`Owner`] of a request: the user or connection that it counts as when memory and
//! threads are shared fairly. This never waits for a password check.

use std::net::SocketAddr;

use http::request::Parts;
use quorate_core::session::{Need, Permit};
use quorate_runtime::{Node, Owner};

use super::authorize::Claim;
use super::caller::Caller;
use super::passwords::Passwords;
use crate::admission::Account;

/// The owner of a v3 call; `None` without a login.
pub(crate) fn of_caller(node: &Node, caller: &Caller, client: Option<SocketAddr>) -> Option<Owner> {
    let permit = caller.check(node.auth(), Need::User).ok()?;
    Some(of_permit(&permit, client))
}

/// The owner of any other request; `None` without a login, or if its password is yet to be checked.
pub(crate) fn of_request(node: &Node, passwords: &Passwords, head: &Parts) -> Option<Owner> {
    let (auth, claim) = (node.auth(), Claim::of(head));
    if !auth.is_enabled() {
        return Some(Owner::Client(None));
    }
    let identity = claim.verify_cached(&auth, passwords)?;
    if let Ok(permit) = Permit::new(auth, identity, Need::User) {
        return Some(of_permit(&permit, None));
    }
    // Administration also accepts a v3 token.
    let address = Account::of(head).map(Account::address);
    of_caller(node, &Caller::new(head, address, node, passwords), None)
}

/// The owner of a v3 permit. `client` tells connections apart while authentication is off.
pub(crate) fn of_permit(permit: &Permit, client: Option<SocketAddr>) -> Owner {
    match permit.user() {
        Some(user) => Owner::User(user.into()),
        None if permit.auth().is_enabled() => Owner::Root,
        None => Owner::Client(client),
    }
}
