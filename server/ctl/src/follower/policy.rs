//! Reads the users and roles of etcd's v3 store.

use std::collections::BTreeSet;

use quorate_backup::etcd::grant;
use quorate_client::v3::ErrorKind;
use quorate_core::store::{Auth, AuthEdit, Role};
use quorate_proto as pb;

use super::cluster::Cluster;
use crate::auth_status;
use crate::error::Result;
use crate::policy::{Policy, user_edit, user_name};

/// The source's rules. A user other than root can read only their own permissions.
pub(crate) async fn read(source: &Cluster) -> Result<Policy> {
    let (mut edits, mut is_complete) = (Vec::new(), true);
    if is_enabled(source).await? {
        let users = match source.retry(pb::AuthUserListRequest {}).await {
            Ok(pb::AuthUserListResponse { users, .. }) => users,
            Err(error) if error.kind == ErrorKind::PermissionDenied => {
                is_complete = false;
                Vec::from_iter(user_name(&source.options).map(str::to_owned))
            }
            Err(error) => return Err(source.explain(&error)),
        };
        edits = read_users(source, users).await?;
    }
    let policy = Policy {
        is_complete,
        serves_v2: false,
        ..Policy::new(&edits)
    };
    policy.with_transport(&source.options).await
}

pub(crate) async fn is_enabled(source: &Cluster) -> Result<bool> {
    let is_enabled = auth_status::is_enabled(&source.client).await;
    is_enabled.map_err(|error| source.explain(&error))
}

/// See [`auth_status::checks_logins`].
pub(crate) async fn checks_logins(source: &Cluster) -> Result<bool> {
    let checks_logins = auth_status::checks_logins(&source.client).await;
    checks_logins.map_err(|error| source.explain(&error))
}

async fn read_users(source: &Cluster, users: Vec<String>) -> Result<Vec<AuthEdit>> {
    let (mut edits, mut roles) = (vec![AuthEdit::Enabled(true)], BTreeSet::new());
    for name in users {
        let request = pb::AuthUserGetRequest { name: name.clone() };
        let user = source.call(request).await?;
        roles.extend(user.roles.iter().cloned());
        edits.push(user_edit(name, user.roles));
    }
    roles.remove(Auth::ROOT);
    for role in roles {
        let request = pb::AuthRoleGetRequest { role: role.clone() };
        let permissions = match source.retry(request).await {
            Ok(pb::AuthRoleGetResponse { perm, .. }) => perm,
            Err(error) if error.kind == ErrorKind::NameNotFound => continue,
            Err(error) => return Err(source.explain(&error)),
        };
        let grants = permissions.iter().filter_map(grant);
        edits.push(AuthEdit::Role(role.clone(), Some(Role::default())));
        edits.push(AuthEdit::Grants(role, grants.collect()));
    }
    Ok(edits)
}
