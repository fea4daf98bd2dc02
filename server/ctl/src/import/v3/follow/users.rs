//! Copies the source's users and roles. Only its Snapshot call reveals the password hashes.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Seek as _, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::stream;
use prost::Message;
use quorate_backup::etcd::permission;
use quorate_core::store::{Auth, Grant, User};
use quorate_proto as pb;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tonic::Code;

use crate::error::{Error, Result};
use crate::import::v3::cluster::Cluster;
use crate::import::v3::policy;
use crate::output::{self, errln};
use crate::snapshot::input::Input;

/// A snapshot may take any time as long as data keeps arriving.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const SKIP: &str = "or pass --skip-users and create the users yourself";

macro_rules! auth_call {
    ($cluster:expr, $method:literal, $request:expr) => {
        call($cluster, concat!("/etcdserverpb.Auth/", $method), $request).await?
    };
}

/// Sends an auth request. "Already exists" and "not found" are transient errors here: they follow a
/// repeated request or a concurrent change, and the next attempt lists the names again.
async fn call<R: Message + Default + 'static>(
    cluster: &Cluster,
    path: &'static str,
    request: impl Message + Clone + 'static,
) -> Result<R> {
    cluster.retry(path, request).await.map_err(|status| {
        let (error, message) = (cluster.explain(&status), status.message());
        match message.ends_with("name already exists") || message.ends_with("name not found") {
            true => Error::unavailable(error),
            false => error,
        }
    })
}

/// Why the source's rules are read, which decides how much that may cost.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SyncTrigger {
    /// Keys are about to be written. They must not arrive before the rules that protect them.
    Write,
    Tick,
    Cutover,
}

pub(super) struct Users<'a> {
    source: &'a Cluster,
    target: &'a Cluster,
    /// Whether there is a password for the target.
    can_log_in: bool,
    /// The [`Self::version`] that was last copied.
    copied: Option<Vec<u8>>,
    /// Whether the version changes with each password, which it does not with etcd 3.4.
    detects_passwords: bool,
    /// The source's users and roles at that version.
    auth: Arc<Auth>,
}

impl<'a> Users<'a> {
    pub(super) fn new(source: &'a Cluster, target: &'a Cluster, can_log_in: bool) -> Self {
        Self {
            source,
            target,
            can_log_in,
            copied: None,
            detects_passwords: true,
            auth: Arc::default(),
        }
    }

    /// False if the copy would replace the users that protect the target with inactive ones.
    pub(super) async fn can_copy(&self) -> Result<bool> {
        if !policy::is_enabled(self.source).await? {
            return Ok(!policy::is_enabled(self.target).await?);
        }
        let list = (self.source).retry("/etcdserverpb.Auth/UserList", pb::AuthUserListRequest {});
        match list.await {
            Ok(pb::AuthUserListResponse { .. }) => {}
            Err(status) if status.code() == Code::PermissionDenied => {
                let advice = "to copy users, --from-username must have the root role";
                return Err(Error::new(format!("{advice}; {SKIP}")));
            }
            Err(status) => return Err(self.source.explain(&status)),
        }
        if !self.can_log_in && self.target.options().cert_file.is_none() {
            return Err(Error::new(format!(
                "once the users are copied, the cluster needs root's credentials: pass --username \
                 or --cert-file, {SKIP}"
            )));
        }
        Ok(true)
    }

    pub(super) async fn exist_in_target(&self) -> Result<bool> {
        let (users, roles) = names(self.target).await?;
        Ok(!users.is_empty() || !roles.is_empty())
    }

    /// Copies the users and roles if they have changed.
    pub(super) async fn sync(&mut self, trigger: SyncTrigger) -> Result<()> {
        if trigger == SyncTrigger::Write {
            // With etcd 3.4, the version takes a request for each user and role.
            let is_due = if self.auth.is_enabled() {
                self.detects_passwords
            } else {
                policy::checks_logins(self.source).await?
            };
            if !is_due {
                return Ok(());
            }
        }
        let version = self.version().await?;
        let may_miss_passwords =
            trigger == SyncTrigger::Cutover && self.auth.is_enabled() && !self.detects_passwords;
        if self.copied.as_ref() == Some(&version) && !may_miss_passwords {
            return Ok(());
        }
        let (users, roles) = names(self.source).await?;
        let auth = match users.is_empty() && roles.is_empty() {
            true => Arc::default(),
            false => self.download().await?,
        };
        // `copied` is cleared first, because a failed write may be partly applied in the target.
        let is_equal = self.copied.take().is_some() && auth == self.auth;
        if !auth.is_enabled() && policy::is_enabled(self.target).await? {
            errln!("Warning: the source has turned authentication off; the cluster keeps it on");
        } else if !is_equal {
            self.write(&auth).await?;
        }
        (self.copied, self.auth) = (Some(version), auth);
        Ok(())
    }

    /// Returns a fingerprint of the source's users and roles. With etcd 3.4, it does not change
    /// when a password does.
    async fn version(&mut self) -> Result<Vec<u8>> {
        let source = self.source;
        let status = source.retry("/etcdserverpb.Auth/AuthStatus", pb::AuthStatusRequest {});
        match status.await {
            Ok(status @ pb::AuthStatusResponse { .. }) => {
                return Ok(pb::AuthStatusResponse {
                    header: None,
                    ..status
                }
                .encode_to_vec());
            }
            Err(status) if status.code() == Code::Unimplemented => self.detects_passwords = false,
            Err(status) => return Err(source.explain(&status)),
        }
        let (users, roles) = names(source).await?;
        let mut lines = vec![format!("{}", policy::is_enabled(source).await?)];
        for name in users {
            lines.push(format!("{name:?} {:?}", roles_of(source, &name).await?));
        }
        for role in roles {
            let request = pb::AuthRoleGetRequest { role: role.clone() };
            let found: pb::AuthRoleGetResponse = auth_call!(source, "RoleGet", request);
            lines.push(format!("{role:?} {:?}", found.perm));
        }
        Ok(lines.join("\n").into())
    }

    async fn download(&self) -> Result<Arc<Auth>> {
        let failed = |status| self.source.explain(&status);
        let request = stream::iter([pb::SnapshotRequest {}]);
        let messages = (self.source).stream("/etcdserverpb.Maintenance/Snapshot", request);
        let mut messages = messages.await.map_err(failed)?;
        let unwritable = |error| {
            Error::new(format!(
                "cannot store the source's snapshot: {error}; set TMPDIR, {SKIP}"
            ))
        };
        // The file has no name, so no copy of the database remains if the process is killed.
        let mut file = tempfile::tempfile().map_err(unwritable)?;
        let progress = output::byte_progress("Reading users", None);
        while let Some(pb::SnapshotResponse { blob, .. }) =
            timeout(IDLE_TIMEOUT, messages.message())
                .await
                .map_err(|_| Error::unavailable("the source stopped sending its snapshot"))?
                .map_err(failed)?
        {
            file.write_all(&blob).map_err(unwritable)?;
            progress.inc(blob.len() as u64);
        }
        file.rewind().map_err(unwritable)?;
        let read = spawn_blocking(move || {
            let input = Input::from_file(file, Path::new("the source's snapshot"), true)
                .map_err(|error| Error::new(format!("{error}, {SKIP}")))?;
            let mut edits = Vec::new();
            for record in input.into_contents().records {
                edits.extend(record.map_err(Error::new)?.to_auth_edit());
            }
            Ok(Arc::<Auth>::default().edited(&edits))
        });
        read.await.map_err(Error::new)?
    }

    /// Replaces the target's users and roles with `auth`. Roles are deleted and added again, which
    /// also revokes them from all users. Users lose the root role last, because this process may
    /// depend on it.
    async fn write(&self, auth: &Auth) -> Result<()> {
        let target = self.target;
        let (old_users, old_roles) = names(target).await?;
        for role in old_roles.iter().filter(|role| *role != Auth::ROOT) {
            let request = pb::AuthRoleDeleteRequest { role: role.clone() };
            let _: pb::AuthRoleDeleteResponse = auth_call!(target, "RoleDelete", request);
        }
        for name in auth.roles().keys() {
            if name != Auth::ROOT || !old_roles.contains(name) {
                let request = pb::AuthRoleAddRequest { name: name.clone() };
                let _: pb::AuthRoleAddResponse = auth_call!(target, "RoleAdd", request);
            }
            for permission in distinct(auth.grants(name)).iter().filter_map(permission) {
                let request = pb::AuthRoleGrantPermissionRequest {
                    name: name.clone(),
                    perm: Some(permission),
                };
                let _: pb::AuthRoleGrantPermissionResponse =
                    auth_call!(target, "RoleGrantPermission", request);
            }
        }
        let mut demoted = Vec::new();
        for (name, user) in auth.users() {
            let is_root = old_users.contains(name) && self.is_root(name).await?;
            if old_users.contains(name) && !is_root {
                self.delete(name).await?;
            }
            self.write_user(auth, name, user, is_root).await?;
            demoted.extend(
                (is_root && !user.roles.iter().flatten().any(|it| it == Auth::ROOT))
                    .then_some(name),
            );
        }
        for name in demoted.into_iter().filter(|name| *name != Auth::ROOT) {
            let request = pb::AuthUserRevokeRoleRequest {
                name: name.clone(),
                role: Auth::ROOT.to_owned(),
            };
            let _: pb::AuthUserRevokeRoleResponse = auth_call!(target, "UserRevokeRole", request);
        }
        for name in old_users
            .iter()
            .filter(|it| !auth.users().contains_key(*it))
        {
            self.delete(name).await?;
        }
        if auth.is_enabled() {
            let _: pb::AuthEnableResponse =
                auth_call!(target, "AuthEnable", pb::AuthEnableRequest {});
            target.forget_login().await;
        }
        Ok(())
    }

    /// Writes one user. If it `exists`, this process may be logged in as that user, so it is
    /// changed in place.
    async fn write_user(&self, auth: &Auth, name: &str, user: &User, exists: bool) -> Result<()> {
        let target = self.target;
        let has_hash = user.password.starts_with('$');
        let hashed_password = STANDARD.encode(if has_hash { &*user.password } else { "" });
        if !exists {
            let no_password = user.password.is_empty();
            let request = pb::AuthUserAddRequest {
                name: name.to_owned(),
                hashed_password: hashed_password.clone(),
                options: Some(pb::UserAddOptions { no_password }),
                ..Default::default()
            };
            let _: pb::AuthUserAddResponse = auth_call!(target, "UserAdd", request);
        }
        // Without a hash, this locks the user out.
        if exists || !has_hash {
            let request = pb::AuthUserChangePasswordRequest {
                name: name.to_owned(),
                hashed_password,
                ..Default::default()
            };
            let _: pb::AuthUserChangePasswordResponse =
                auth_call!(target, "UserChangePassword", request);
        }
        let implied = (name == Auth::ROOT && auth.is_enabled()).then(|| name.to_owned());
        for role in user.roles.iter().flatten().chain(&implied) {
            if role == Auth::ROOT || auth.roles().contains_key(role) {
                let request = pb::AuthUserGrantRoleRequest {
                    user: name.to_owned(),
                    role: role.clone(),
                };
                let _: pb::AuthUserGrantRoleResponse = auth_call!(target, "UserGrantRole", request);
            }
        }
        Ok(())
    }

    async fn is_root(&self, name: &str) -> Result<bool> {
        let roles = roles_of(self.target, name).await?;
        Ok(roles.iter().any(|role| role == Auth::ROOT))
    }

    async fn delete(&self, name: &str) -> Result<()> {
        let request = pb::AuthUserDeleteRequest {
            name: name.to_owned(),
        };
        let _: pb::AuthUserDeleteResponse = auth_call!(self.target, "UserDelete", request);
        Ok(())
    }
}

/// One grant for each range that contains keys. etcd can list a range twice, and a second grant of
/// it would replace the first.
fn distinct(grants: &[Grant]) -> Vec<Grant> {
    let mut merged = BTreeMap::new();
    for grant in grants
        .iter()
        .filter(|it| !it.key.is_empty() && !it.is_empty())
    {
        let entry = merged.entry((&grant.key, &grant.range_end));
        let kept = entry.or_insert_with(|| grant.clone());
        (kept.read, kept.write) = (kept.read || grant.read, kept.write || grant.write);
    }
    merged.into_values().collect()
}

/// The names of a cluster's users, and of its roles.
async fn names(cluster: &Cluster) -> Result<(BTreeSet<String>, BTreeSet<String>)> {
    let users: pb::AuthUserListResponse =
        auth_call!(cluster, "UserList", pb::AuthUserListRequest {});
    let roles: pb::AuthRoleListResponse =
        auth_call!(cluster, "RoleList", pb::AuthRoleListRequest {});
    Ok((
        BTreeSet::from_iter(users.users),
        BTreeSet::from_iter(roles.roles),
    ))
}

async fn roles_of(cluster: &Cluster, name: &str) -> Result<Vec<String>> {
    let request = pb::AuthUserGetRequest {
        name: name.to_owned(),
    };
    let user: pb::AuthUserGetResponse = auth_call!(cluster, "UserGet", request);
    Ok(user.roles)
}
