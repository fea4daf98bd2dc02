//! Finds the [`Payer`] of a request: the client whose memory budget it is charged to, and the
//! reserve that it may use. This never waits for a password check.

use std::net::IpAddr;

use http::request::Parts;
use quorate_core::session::{Class, Need, Permit};
use quorate_runtime::Node;

use super::authorize::Claim;
use super::caller::Caller;
use super::passwords::Passwords;
use crate::http::budget::{Client, Payer};

/// The payer of probes and logins, which need no credentials and may use the reserve.
pub(crate) const ESSENTIAL: Payer = Payer {
    class: Class::Essential,
    client: Client::Guest,
};

/// The payer of other requests while authentication is off, and of those that a proxy forwards.
pub(crate) const UNCHECKED: Payer = Payer {
    class: Class::Ordinary,
    client: Client::Unchecked,
};

const GUEST: Payer = Payer {
    class: Class::Ordinary,
    client: Client::Guest,
};

/// The payer of a v3 call. The keepalives of a user may use the reserve.
pub(crate) fn of_caller(node: &Node, caller: &Caller, is_keepalive: bool) -> Payer {
    let Ok(permit) = caller.check(node.auth(), Need::User) else {
        return GUEST;
    };
    let mut payer = of_permit(&permit);
    if is_keepalive && payer.class == Class::Ordinary {
        payer.class = Class::Essential;
    }
    payer
}

/// The payer of any other request.
pub(crate) fn of_request(
    node: &Node,
    passwords: &Passwords,
    head: &Parts,
    address: Option<IpAddr>,
) -> Payer {
    let auth = node.auth();
    if !auth.is_enabled() {
        return UNCHECKED;
    }
    let claim = Claim::of(head);
    // The first request with a password is a login, and may turn out to be root's.
    let Some(identity) = claim.verify_cached(&auth, passwords) else {
        return ESSENTIAL;
    };
    match Permit::new(auth, identity, Need::User) {
        Ok(permit) => of_permit(&permit),
        // Administration also accepts a v3 token.
        Err(_) => of_caller(node, &Caller::new(head, address, node, passwords), false),
    }
}

fn of_permit(permit: &Permit) -> Payer {
    match permit.user() {
        Some(user) => Payer {
            class: Class::Ordinary,
            client: Client::User(user.into()),
        },
        None if permit.auth().is_enabled() => Payer {
            class: Class::Root,
            client: Client::Root,
        },
        None => UNCHECKED,
    }
}
