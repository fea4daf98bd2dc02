//! Finds the [`Owner`] of a request: the user or connection that it counts as when memory and
//! threads are shared fairly. This never waits for a password check.

use std::net::SocketAddr;

use http::HeaderValue;
use http::request::Parts;
use quorate_core::session::{Credentials as _, Identity, Need, Permit};
use quorate_runtime::Node;
use quorate_runtime::internal::Owner;

use super::authorize::Claim;
use super::caller::{Caller, certificate_name};
use super::passwords::Passwords;
use crate::admission::{Record, User};
use crate::http::grpc_metadata::Metadata;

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
    of_caller(node, &Caller::new(head, node, passwords), None)
}

/// The owner of a v3 permit. `client` tells connections apart while authentication is off.
pub(crate) fn of_permit(permit: &Permit, client: Option<SocketAddr>) -> Owner {
    match permit.user() {
        Some(user) => Owner::User(user.into()),
        None if permit.auth().is_enabled() => Owner::Root,
        None => Owner::Client(client),
    }
}

/// Makes a request count for its client in `top`. Only a verified name is used, so that no client
/// can shift the blame to another. A v3 call passes its `caller`. Returns whether authentication is
/// on.
pub(crate) fn identify(
    record: &Record,
    node: &Node,
    passwords: &Passwords,
    (head, metadata): (&Parts, &Metadata<'_>),
    caller: Option<&Caller>,
) -> bool {
    let user_of = |identity: Identity<'_>| match identity {
        Identity::User(name) | Identity::Certificate(name) => User::Named(name.to_owned()),
        Identity::Anonymous => User::Anonymous,
        Identity::Invalid => User::Unverified,
    };
    let auth = node.auth();
    let [agent, token, other] = [metadata.user_agent, metadata.token, metadata.authorization]
        .map(|it| it.map_or(&[][..], HeaderValue::as_bytes));
    let credentials = auth
        .is_enabled()
        .then(|| (auth.changed().0, [token, other]));
    record.identify(agent, credentials, || {
        if !auth.is_enabled() {
            return certificate_name(head).map_or(User::Anonymous, User::Named);
        }
        if let Some(caller) = caller {
            return user_of(caller.identify(&auth));
        }
        match Claim::of(head).verify_cached(&auth, passwords) {
            // Administration also accepts a v3 token.
            Some(Identity::Invalid) if head.uri.path().starts_with("/admin/") => {
                let caller = Caller::new(head, node, passwords);
                user_of(caller.identify(&auth))
            }
            identity => identity.map_or(User::Unverified, user_of),
        }
    });
    auth.is_enabled()
}
