//! The user methods of the Auth service.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quorate_core::store::{Auth, AuthEdit, User};
use quorate_proto as pb;
use tonic::Result;

use super::{change, check_list, check_name, from_password, protect_root, read, read_latest};
use crate::auth::passwords::{PasswordError, is_hash};
use crate::v3::call::{Ack, Call};
use crate::v3::error::precondition;

/// A hash that no password matches. Unlike the empty hash of a `no_password` user, it can change.
const LOCKED: &str = "!";

pub(crate) async fn add(call: &Call, request: pb::AuthUserAddRequest) -> Ack {
    let password = match request.options {
        Some(options) if options.no_password => String::new(),
        _ => hash(call, &request.password, &request.hashed_password).await?,
    };
    change(call, &|auth| {
        check_name("user", &request.name)?;
        if auth.users().contains_key(&request.name) {
            return Err(precondition("user name already exists"));
        }
        let user = User {
            password: password.clone(),
            roles: Some(Vec::new()),
        };
        Ok(vec![AuthEdit::User(request.name.clone(), Some(user))])
    })
    .await
}

pub(crate) async fn get(
    call: &Call,
    request: pb::AuthUserGetRequest,
) -> Result<pb::AuthUserGetResponse> {
    let auth = read(call, |_, user| user == request.name).await?;
    find(&auth, &request.name)?;
    Ok(pb::AuthUserGetResponse {
        header: call.local_header(),
        roles: Vec::from_iter(roles_of(&auth, &request.name)),
    })
}

pub(crate) async fn list(
    call: &Call,
    _: pb::AuthUserListRequest,
) -> Result<pb::AuthUserListResponse> {
    let auth = read_latest(call).await?;
    Ok(pb::AuthUserListResponse {
        header: call.local_header(),
        users: auth.users().keys().cloned().collect(),
    })
}

pub(crate) async fn delete(call: &Call, request: pb::AuthUserDeleteRequest) -> Ack {
    change(call, &|auth| {
        protect_root(auth, &request.name)?;
        find(auth, &request.name)?;
        Ok(vec![AuthEdit::User(request.name.clone(), None)])
    })
    .await
}

/// As in etcd, an empty password locks the user out, and a `no_password` user never gets one.
pub(crate) async fn change_password(
    call: &Call,
    request: pb::AuthUserChangePasswordRequest,
) -> Ack {
    let password = match (&*request.password, &*request.hashed_password) {
        ("", "") => LOCKED.to_owned(),
        (plain, hashed) => hash(call, plain, hashed).await?,
    };
    change(call, &|auth| {
        let mut user = find(auth, &request.name)?.clone();
        if !user.password.is_empty() {
            user.password.clone_from(&password);
        }
        Ok(vec![AuthEdit::User(request.name.clone(), Some(user))])
    })
    .await
}

pub(crate) async fn grant_role(call: &Call, request: pb::AuthUserGrantRoleRequest) -> Ack {
    change(call, &|auth| {
        let user = find(auth, &request.user)?;
        if request.role != Auth::ROOT && !auth.roles().contains_key(&request.role) {
            return Err(precondition("role name not found"));
        }
        let mut roles = roles_of(auth, &request.user);
        roles.insert(request.role.clone());
        check_list("the roles of a user", roles.iter().map(String::len))?;
        Ok(vec![set_roles(&request.user, user, roles)])
    })
    .await
}

pub(crate) async fn revoke_role(call: &Call, request: pb::AuthUserRevokeRoleRequest) -> Ack {
    change(call, &|auth| {
        if request.name == Auth::ROOT {
            protect_root(auth, &request.role)?;
        }
        find(auth, &request.name)?;
        let edit = without_role(auth, &request.name, &request.role)
            .ok_or_else(|| precondition("role is not granted to the user"))?;
        Ok(vec![edit])
    })
    .await
}

/// A user's roles. v2 gives `root` its role without storing it.
pub(super) fn roles_of(auth: &Auth, name: &str) -> BTreeSet<String> {
    let is_from_v2 = find(auth, name).is_ok_and(|user| user.roles.is_none());
    let implied = (name == Auth::ROOT && (auth.is_enabled() || is_from_v2)).then(|| name.into());
    auth.roles_of(name).iter().cloned().chain(implied).collect()
}

/// The edit that revokes a role from a user, if the user has it.
pub(super) fn without_role(auth: &Auth, name: &str, role: &str) -> Option<AuthEdit> {
    let user = auth.users().get(name)?;
    let mut roles = roles_of(auth, name);
    roles.remove(role).then(|| set_roles(name, user, roles))
}

fn set_roles(name: &str, user: &User, roles: BTreeSet<String>) -> AuthEdit {
    let user = User {
        password: user.password.clone(),
        roles: Some(Vec::from_iter(roles)),
    };
    AuthEdit::User(name.to_owned(), Some(user))
}

fn find<'a>(auth: &'a Auth, name: &str) -> Result<&'a User> {
    let user = auth.users().get(name);
    Ok(user.ok_or_else(|| precondition("user name not found"))?)
}

/// The hash to store, from a password or from a hash in base64.
async fn hash(call: &Call, plain: &str, hashed: &str) -> Result<String> {
    // Hashing is expensive, so authorize first.
    call.caller.authorize_root(&call.node).await?;
    if !plain.is_empty() || hashed.is_empty() {
        let hashing = call.member().passwords.hash(plain.to_owned());
        return hashing.await.map_err(from_password);
    }
    match STANDARD.decode(hashed).map(String::from_utf8) {
        Ok(Ok(hash)) if is_hash(&hash) == Ok(true) => Ok(hash),
        _ => Err(from_password(PasswordError::Unfit)),
    }
}
