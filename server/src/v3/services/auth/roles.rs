//! The role methods of the Auth service. They list a role's v2 patterns, but never edit them.

use bytes::Bytes;
use quorate_core::store::{Auth, AuthEdit, Grant, Role};
use quorate_proto as pb;
use quorate_proto::permission::Type;
use tonic::Result;

use super::{change, check_list, check_name, protect_root, read, read_latest, users};
use crate::v3::call::{Ack, Call};
use crate::v3::error::{invalid, precondition};

pub(crate) async fn add(call: &Call, request: pb::AuthRoleAddRequest) -> Ack {
    change(call, &|auth| {
        check_name("role", &request.name)?;
        if auth.roles().contains_key(&request.name) {
            return Err(precondition("role name already exists"));
        }
        let role = Some(Role::default());
        Ok(vec![AuthEdit::Role(request.name.clone(), role)])
    })
    .await
}

pub(crate) async fn get(
    call: &Call,
    request: pb::AuthRoleGetRequest,
) -> Result<pb::AuthRoleGetResponse> {
    let is_own = |auth: &Auth, user: &str| auth.roles_of(user).contains(&request.role);
    let auth = read(call, is_own).await?;
    let mut grants = find(&auth, &request.role)?.to_grants();
    grants.extend_from_slice(auth.grants(&request.role));
    grants.sort_by(|a, b| a.key.cmp(&b.key));
    Ok(pb::AuthRoleGetResponse {
        header: call.local_header(),
        perm: grants.iter().map(to_permission).collect(),
    })
}

pub(crate) async fn list(
    call: &Call,
    _: pb::AuthRoleListRequest,
) -> Result<pb::AuthRoleListResponse> {
    let auth = read_latest(call).await?;
    Ok(pb::AuthRoleListResponse {
        header: call.local_header(),
        roles: auth.roles().keys().cloned().collect(),
    })
}

pub(crate) async fn delete(call: &Call, request: pb::AuthRoleDeleteRequest) -> Ack {
    change(call, &|auth| {
        protect_root(auth, &request.role)?;
        find(auth, &request.role)?;
        let revoke = |user: &String| users::without_role(auth, user, &request.role);
        let mut edits = Vec::from_iter(auth.users().keys().filter_map(revoke));
        edits.push(AuthEdit::Role(request.role.clone(), None));
        Ok(edits)
    })
    .await
}

pub(crate) async fn grant(call: &Call, request: pb::AuthRoleGrantPermissionRequest) -> Ack {
    change(call, &|auth| {
        let new = to_grant(request.perm.as_ref())?;
        find(auth, &request.name)?;
        let mut grants = auth.grants(&request.name).to_vec();
        // A role that came from etcd can list a range several times.
        let is_replaced = |old: &Grant| old.has_range(&new.key, &new.range_end);
        let position = grants.iter().position(is_replaced).unwrap_or(grants.len());
        grants.retain(|old| !is_replaced(old));
        grants.insert(position, new);
        let sizes = grants.iter().map(|it| it.key.len() + it.range_end.len());
        check_list("the permissions of a role", sizes)?;
        Ok(vec![AuthEdit::Grants(request.name.clone(), grants)])
    })
    .await
}

pub(crate) async fn revoke(call: &Call, request: pb::AuthRoleRevokePermissionRequest) -> Ack {
    let is_named = |grant: &Grant| grant.has_range(&request.key, &request.range_end);
    change(call, &|auth| {
        let role = find(auth, &request.role)?;
        let mut grants = auth.grants(&request.role).to_vec();
        if !grants.iter().any(is_named) {
            return Err(precondition(if role.to_grants().iter().any(is_named) {
                "permission is a v2 pattern; revoke it through v2, or delete the role"
            } else {
                "permission is not granted to the role"
            }));
        }
        grants.retain(|grant| !is_named(grant));
        Ok(vec![AuthEdit::Grants(request.role.clone(), grants)])
    })
    .await
}

fn find<'a>(auth: &'a Auth, name: &str) -> Result<&'a Role> {
    let role = auth.roles().get(name);
    Ok(role.ok_or_else(|| precondition("role name not found"))?)
}

fn to_grant(permission: Option<&pb::Permission>) -> Result<Grant> {
    let permission = permission.ok_or_else(|| invalid("permission not given"))?;
    let grant = Type::try_from(permission.perm_type).map(|kind| {
        let (read, write) = (kind != Type::Write, kind != Type::Read);
        Grant::new(&permission.key, &permission.range_end, read, write)
    });
    match grant {
        Ok(grant) if !grant.key.is_empty() && !grant.is_empty() => Ok(grant),
        _ => Err(invalid("invalid auth management")),
    }
}

fn to_permission(grant: &Grant) -> pb::Permission {
    let kind = match (grant.read, grant.write) {
        (true, true) => Type::Readwrite,
        (false, true) => Type::Write,
        (_, false) => Type::Read,
    };
    pb::Permission {
        perm_type: kind.into(),
        key: Bytes::copy_from_slice(&grant.key),
        range_end: Bytes::copy_from_slice(&grant.range_end),
    }
}
