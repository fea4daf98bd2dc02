//! Reads the users and roles of etcd's v3 store.

use std::collections::BTreeSet;

use quorate_backup::etcd::grant;
use quorate_core::store::{Auth, AuthEdit, Role};
use quorate_proto as pb;
use tonic::Code;

use super::cluster::{Cluster, is_temporary};
use crate::error::Result;
use crate::policy::{Policy, user_edit, user_name};

/// The source's rules. A user other than root can read only their own permissions.
pub(super) async fn read(source: &Cluster) -> Result<Policy> {
    let (mut edits, mut is_complete) = (Vec::new(), true);
    if is_enabled(source).await? {
        let list = source.retry("/etcdserverpb.Auth/UserList", pb::AuthUserListRequest {});
        let users = match list.await {
            Ok(pb::AuthUserListResponse { users, .. }) => users,
            Err(status) if status.code() == Code::PermissionDenied => {
                is_complete = false;
                Vec::from_iter(user_name(source.options()).map(str::to_owned))
            }
            Err(status) => return Err(source.explain(&status)),
        };
        edits = read_users(source, users).await?;
    }
    let policy = Policy {
        is_complete,
        serves_v2: false,
        ..Policy::new(&edits)
    };
    policy.with_transport(source.options()).await
}

pub(super) async fn is_enabled(source: &Cluster) -> Result<bool> {
    let status = source.retry("/etcdserverpb.Auth/AuthStatus", pb::AuthStatusRequest {});
    match status.await {
        Ok(pb::AuthStatusResponse { enabled, .. }) => Ok(enabled),
        Err(status) if status.code() == Code::PermissionDenied => Ok(true),
        // etcd before 3.5 lacks this call.
        Err(status) if status.code() == Code::Unimplemented => checks_logins(source).await,
        Err(status) => Err(source.explain(&status)),
    }
}

/// Like [`is_enabled`], by attempting a login, which adds no entry to etcd's log.
pub(super) async fn checks_logins(source: &Cluster) -> Result<bool> {
    let request = pb::AuthenticateRequest::default();
    let login = source.retry("/etcdserverpb.Auth/Authenticate", request);
    match login.await {
        Ok(pb::AuthenticateResponse { .. }) => Ok(true),
        Err(status) if status.message().ends_with("authentication is not enabled") => Ok(false),
        Err(status) if is_temporary(&status) => Err(source.explain(&status)),
        Err(_) => Ok(true),
    }
}

async fn read_users(source: &Cluster, users: Vec<String>) -> Result<Vec<AuthEdit>> {
    let (mut edits, mut roles) = (vec![AuthEdit::Enabled(true)], BTreeSet::new());
    for name in users {
        let request = pb::AuthUserGetRequest { name: name.clone() };
        let user: pb::AuthUserGetResponse =
            source.call("/etcdserverpb.Auth/UserGet", request).await?;
        roles.extend(user.roles.iter().cloned());
        edits.push(user_edit(name, user.roles));
    }
    roles.remove(Auth::ROOT);
    for role in roles {
        let request = pb::AuthRoleGetRequest { role: role.clone() };
        let permissions = match source.retry("/etcdserverpb.Auth/RoleGet", request).await {
            Ok(pb::AuthRoleGetResponse { perm, .. }) => perm,
            Err(status) if status.message().ends_with("role name not found") => continue,
            Err(status) => return Err(source.explain(&status)),
        };
        let grants = permissions.iter().filter_map(grant);
        edits.push(AuthEdit::Role(role.clone(), Some(Role::default())));
        edits.push(AuthEdit::Grants(role, grants.collect()));
    }
    Ok(edits)
}
