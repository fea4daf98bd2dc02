//! Finds the user and class to which the memory of a request is charged, without waiting.

use std::sync::Arc;

use http::request::Parts;
use quorate_core::session::{Class, Need, Permit};
use quorate_runtime::Node;

use super::authorize::Claim;
use super::caller::Caller;
use super::passwords::Passwords;

/// A class, and a user if authentication is on.
pub(crate) type Payer = (Class, Option<Arc<str>>);

/// Probes have no user, so each connection has its own share of the reserve.
pub(crate) const ESSENTIAL: Payer = (Class::Essential, None);

/// Shared by all clients without valid credentials. No user has this name.
const GUESTS: &str = "";

/// The payer of a request that needs no credentials and can have a body. They all share one limit,
/// which leaves some of the reserve for probes and keepalives.
pub(crate) fn of_login() -> Payer {
    (Class::Essential, Some(GUESTS.into()))
}

/// The payer of a v3 call. The keepalives of a user may use the reserve.
pub(crate) fn of_caller(node: &Node, caller: &Caller, is_keepalive: bool) -> Payer {
    match caller.check(node.auth(), Need::User) {
        Ok(permit) => match of_permit(&permit) {
            (Class::Ordinary, user) if is_keepalive => (Class::Essential, user),
            payer => payer,
        },
        Err(_) => (Class::Ordinary, Some(GUESTS.into())),
    }
}

/// The payer of any other request.
pub(crate) fn of_request(node: &Node, passwords: &Passwords, head: &Parts) -> Payer {
    let auth = node.auth();
    if !auth.is_enabled() {
        return (Class::Ordinary, None);
    }
    let claim = Claim::of(head);
    // The first request with a password is a login, and may turn out to be root's.
    let Some(identity) = claim.recall(&auth, passwords) else {
        return of_login();
    };
    match Permit::new(auth, identity, Need::User) {
        Ok(permit) => of_permit(&permit),
        // Administration also accepts a v3 token.
        Err(_) => of_caller(node, &Caller::new(head, node, passwords), false),
    }
}

fn of_permit(permit: &Permit) -> Payer {
    match permit.user() {
        None if permit.auth().is_enabled() => (Class::Root, None),
        user => (Class::Ordinary, user.map(Arc::from)),
    }
}
