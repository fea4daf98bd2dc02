//! The Auth service: enabling, disabling and login. Users and roles are in the submodules.

pub(crate) mod roles;
pub(crate) mod users;

use std::sync::Arc;

use quorate_core::session::{Credentials as _, Identity, Need, Permit};
use quorate_core::store::{Auth, AuthEdit};
use quorate_proto as pb;
use tonic::{Code, Result, Status};

use crate::auth::authorize::is_outdated;
use crate::auth::caller::AuthError;
use crate::auth::driver::{self, proposed, try_catch_up};
use crate::auth::outage::local_auth;
use crate::auth::passwords::PasswordError;
use crate::auth::{LIST_BYTES_MAX, LIST_MAX, jwt, token};
use crate::v3::api::Availability;
use crate::v3::call::{Ack, Call};
use crate::v3::error::{etcd, from_request, from_v3, invalid, precondition};

const WRONG_PASSWORD: &str = "authentication failed, invalid user ID or password";

const NO_PASSWORD_USER: &str =
    "auth: authentication failed, password was given for no password user";

/// Turns authentication on. It turns v2 guest access off even if authentication is already on.
pub(crate) async fn enable(call: &Call, _: pb::AuthEnableRequest) -> Ack {
    change(call, &|auth| {
        if !auth.users().contains_key(Auth::ROOT) {
            return Err(precondition("root user does not exist"));
        }
        if !users::roles_of(auth, Auth::ROOT).contains(Auth::ROOT) {
            return Err(precondition("root user does not have root role"));
        }
        let mut edits = vec![AuthEdit::Enabled(true), AuthEdit::GuestAccess(false)];
        if auth.token_secret().is_none() {
            edits.push(token::new_secret(auth.log_revision()));
        }
        Ok(edits)
    })
    .await
}

pub(crate) async fn disable(call: &Call, _: pb::AuthDisableRequest) -> Ack {
    change(call, &|_| Ok(vec![AuthEdit::Enabled(false)])).await
}

/// As in etcd 3.7, any client may ask, so that it can find out whether it must log in.
pub(crate) async fn status(
    call: &Call,
    _: pb::AuthStatusRequest,
) -> Result<pb::AuthStatusResponse> {
    let node = &call.node;
    let identity = call.caller.identify(&node.auth());
    let auth = if matches!(identity, Identity::Anonymous | Identity::Certificate(_)) {
        try_catch_up(node).await;
        node.recovered_auth().unwrap_or_else(|| node.auth())
    } else {
        read(call, |_, _| true).await?
    };
    Ok(pb::AuthStatusResponse {
        header: call.local_header(),
        enabled: auth.is_enabled(),
        auth_revision: auth.revision(),
    })
}

/// Checks a password and issues a token. This works without a quorum, so that operators can request
/// Status and a backup. That is safe, because members that know a newer password reject the token.
pub(crate) async fn authenticate(
    call: &Call,
    request: pb::AuthenticateRequest,
) -> Result<pb::AuthenticateResponse> {
    // Skip catching up if the member already knows that there is no leader. etcdctl gives a login
    // only two seconds, and the attempt would waste much of that.
    if *call.api.availability.borrow() != Availability::Leaderless {
        try_catch_up(&call.node).await;
    }
    loop {
        let auth = match call.api.has_leader() {
            true => call.node.auth(),
            false => local_auth(&call.node).await.map_err(from_request)?,
        };
        if !auth.is_enabled() {
            return Err(precondition("authentication is not enabled"));
        }
        let hash = auth.users().get(&request.name).map(|user| &*user.password);
        if hash == Some("") {
            return Err(Status::unknown(NO_PASSWORD_USER));
        }
        let (name, password) = (&request.name, request.password.as_bytes());
        let check = (call.member().passwords).check_for(Some(&call.record), name, password, hash);
        if !check.await.map_err(from_password)? {
            return Err(invalid(WRONG_PASSWORD));
        }
        if let Some(token) = issue_token(call, &auth, &request.name)? {
            return Ok(pb::AuthenticateResponse {
                header: call.local_header(),
                token,
            });
        }
        // The cluster has no secret to sign tokens with, as after a restore or if authentication
        // was enabled through v2. Commit one, and start over.
        call.node.v3_ready().await.map_err(from_v3)?;
        let secret = token::new_secret(auth.log_revision());
        let permit = Permit::new(auth, Identity::User(&request.name), Need::User);
        let command = permit.map_err(AuthError::from)?.edit(vec![secret]);
        match call.node.propose(command).await {
            Err(error) if !is_outdated(&error) => return Err(from_request(error)),
            Ok(_) | Err(_) => {}
        }
    }
}

/// `None` if the cluster has no token secret yet.
fn issue_token(call: &Call, auth: &Auth, user: &str) -> Result<Option<String>> {
    let (node, options) = (&call.node, &call.api.options);
    let token = match &options.jwt_key {
        _ if options.is_verify_only => Err(jwt::VerifyOnly),
        Some(key) => jwt::issue(key, auth, node, user, options.token_ttl),
        None => Ok(token::issue(auth, user, options.token_ttl)),
    };
    token.map_err(|error| Status::unknown(error.to_string()))
}

/// Whether an error of [`authenticate`] refuses the credentials.
pub(crate) fn is_failed_login(status: &Status) -> bool {
    status.message() == NO_PASSWORD_USER
        || status.message().strip_prefix("etcdserver: ") == Some(WRONG_PASSWORD)
}

/// Admits root, and other users if `is_own` says that they are reading about themselves.
async fn read(call: &Call, is_own: impl Fn(&Auth, &str) -> bool) -> Result<Arc<Auth>> {
    try_catch_up(&call.node).await;
    let check = |auth| {
        let permit = call.caller.check(auth, Need::User)?;
        match permit.user() {
            Some(user) if !is_own(permit.auth(), user) => Err(AuthError::PermissionDenied),
            _ => Ok(Arc::clone(permit.auth())),
        }
    };
    // A restarted member may not have applied its whole log again. The users and roles at the end
    // of that log must allow the read too, or a restart could undo a revocation.
    if let Some(recovered) = call.node.recovered_auth() {
        check(recovered)?;
    }
    Ok(check(call.node.auth())?)
}

/// Root's view of the users and roles. Unlike [`read`], which the console needs for signing in
/// during an outage, it fails rather than return stale ones.
async fn read_latest(call: &Call) -> Result<Arc<Auth>> {
    call.node.catch_up().await.map_err(from_request)?;
    read(call, |_, _| false).await
}

type Edits = Result<Vec<AuthEdit>>;

/// Computes a change from the current users and roles and commits it. `decide` runs again if
/// another change commits first. A change without an effect is not logged, because it would
/// raise the auth revision, which revokes the JWTs of other issuers.
async fn change(call: &Call, decide: &(dyn Fn(&Auth) -> Edits + Sync)) -> Ack {
    // Catch up first. An error from `decide` is returned without going through the log, so nothing
    // else would notice that it rests on outdated users and roles.
    call.node.catch_up().await.map_err(from_request)?;
    // Changes to users and roles run one at a time. Only root may join that queue.
    call.caller.authorize_root(&call.node).await?;
    let _turn = call.node.auth_turn().await.map_err(from_request)?;
    let propose = |permit: Permit| async move {
        if !permit.auth().move_allows(call.move_epoch) {
            return Err(AuthError::Moving.into());
        }
        let edits = decide(permit.auth())?;
        if edits.iter().all(|edit| is_in_effect(permit.auth(), edit)) {
            return Ok(Ok(()));
        }
        let command = permit.edit(edits);
        if command.weight() > 2 * LIST_BYTES_MAX {
            return Err(invalid(
                "the change affects too many users; revoke the role from some first",
            ));
        }
        Ok(call.node.propose(command).await.map(drop))
    };
    driver::run(&call.node, &call.caller, Need::Root, propose, proposed)
        .await??
        .map_err(from_request)?;
    call.ack(call.node.v3_header())
}

fn is_in_effect(auth: &Auth, edit: &AuthEdit) -> bool {
    match edit {
        AuthEdit::Enabled(is_enabled) => auth.is_enabled() == *is_enabled,
        AuthEdit::User(name, user) => auth.users().get(name).map(Arc::as_ref) == user.as_ref(),
        AuthEdit::Grants(role, grants) => auth.grants(role) == grants,
        AuthEdit::GuestAccess(is_allowed) => auth.admits_guests() == *is_allowed,
        // Adding a role that exists fails, as does deleting one that does not. A secret is random.
        AuthEdit::Role(..) | AuthEdit::TokenSecret(_) => false,
    }
}

fn check_name(kind: &str, name: &str) -> Result<()> {
    let limit = Auth::NAME_BYTES_MAX;
    match name.len() {
        0 => Err(invalid(&format!("{kind} name is empty"))),
        1..=Auth::NAME_BYTES_MAX => Ok(()),
        _ => Err(invalid(&format!(
            "{kind} name is longer than {limit} bytes"
        ))),
    }
}

fn check_list(items: &str, sizes: impl ExactSizeIterator<Item = usize>) -> Result<()> {
    if sizes.len() > LIST_MAX || sizes.sum::<usize>() > LIST_BYTES_MAX {
        return Err(invalid(&format!(
            "{items} are limited to {LIST_MAX} entries and {LIST_BYTES_MAX} bytes"
        )));
    }
    Ok(())
}

/// Refuses to remove the root user or role while authentication is on.
fn protect_root(auth: &Auth, name: &str) -> Result<()> {
    if auth.is_enabled() && name == Auth::ROOT {
        return Err(invalid("invalid auth management"));
    }
    Ok(())
}

fn from_password(error: PasswordError) -> Status {
    match error {
        PasswordError::Busy => etcd(Code::ResourceExhausted, "too many requests"),
        PasswordError::Unfit => Status::invalid_argument(error.to_string()),
        PasswordError::TooLong => Status::unknown(error.to_string()),
    }
}
