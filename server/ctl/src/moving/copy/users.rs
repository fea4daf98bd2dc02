//! Copies etcd's users and roles to the target of a move. etcd's Auth API does not return password
//! hashes, so they are read from a snapshot of the source. That is expensive, and so happens only
//! when a cheap fingerprint, the *version*, has changed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use prost::Message as _;
use quorate_backup::etcd::{Inventory, grant, permission};
use quorate_client::v3::{ErrorKind, Rpc};
use quorate_core::store::{Auth, Grant, User};
use quorate_proto as pb;
use tokio::task::spawn_blocking;

use crate::error::{Error, Result};
use crate::follower::cluster::Cluster;
use crate::follower::policy;
use crate::moving::snapshot;

/// Sends an auth request. "Already exists" and "not found" are transient errors here: they follow a
/// repeated request or a concurrent change, and the next attempt lists the names again.
async fn call<R: Rpc>(cluster: &Cluster, request: R) -> Result<R::Response> {
    cluster.retry(request).await.map_err(|error| {
        if matches!(error.kind, ErrorKind::NameExists | ErrorKind::NameNotFound) {
            Error::unavailable(cluster.explain(&error))
        } else {
            cluster.explain(&error)
        }
    })
}

/// The occasion for reading the source's access rules. Frequent ones allow only cheap checks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SyncTrigger {
    /// Keys are about to be written. They must not arrive before the rules that protect them.
    Write,
    Tick,
    /// The last copy before a switch, which must miss no change.
    Switch,
}

pub(super) struct Users<'a> {
    source: &'a Cluster,
    target: &'a Cluster,
    /// The [`Self::version`] that was last copied.
    copied: Option<Vec<u8>>,
    /// Whether the version changes with each password, which it does not with etcd 3.4.
    detects_passwords: bool,
    auth: Arc<Auth>,
}

impl<'a> Users<'a> {
    /// The target will equal the source, even if that turns its authentication off.
    pub(super) fn new(source: &'a Cluster, target: &'a Cluster) -> Self {
        Self {
            source,
            target,
            copied: None,
            detects_passwords: true,
            auth: Arc::default(),
        }
    }

    pub(super) async fn sync(&mut self, trigger: SyncTrigger) -> Result<()> {
        if trigger == SyncTrigger::Write {
            // With etcd 3.4, `version` takes a request for each user and role, which is too slow
            // before every write. While authentication is off, only check that it still is.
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
            trigger == SyncTrigger::Switch && self.auth.is_enabled() && !self.detects_passwords;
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
        let was_turned_off = !auth.is_enabled() && policy::is_enabled(self.target).await?;
        if was_turned_off {
            call(self.target, pb::AuthDisableRequest {}).await?;
        }
        if was_turned_off || !is_equal {
            self.write(&auth).await?;
        }
        if self.detects_passwords {
            self.catch_up_revision().await?;
        }
        (self.copied, self.auth) = (Some(version), auth);
        Ok(())
    }

    /// Raises the target's auth revision to the source's, or a JWT that the source has ended would
    /// work in the target. One copy stands for any number of changes, so it may raise it too
    /// little. The restore began at the source's revision, which bounds the number of rounds.
    async fn catch_up_revision(&self) -> Result<()> {
        const ROLE: &str = "quorate-move-revision";
        let revision = async |cluster: &Cluster| {
            let status = call(cluster, pb::AuthStatusRequest {}).await;
            status.map(|it| it.auth_revision)
        };
        let wanted = revision(self.source).await?;
        while revision(self.target).await? < wanted {
            let (name, role) = (ROLE.to_owned(), ROLE.to_owned());
            call(self.target, pb::AuthRoleAddRequest { name }).await?;
            call(self.target, pb::AuthRoleDeleteRequest { role }).await?;
        }
        Ok(())
    }

    async fn version(&mut self) -> Result<Vec<u8>> {
        let source = self.source;
        match source.retry(pb::AuthStatusRequest {}).await {
            Ok(status) => {
                return Ok(pb::AuthStatusResponse {
                    header: None,
                    ..status
                }
                .encode_to_vec());
            }
            Err(error) if error.kind == ErrorKind::Unimplemented => self.detects_passwords = false,
            Err(error) => return Err(source.explain(&error)),
        }
        let (users, roles) = names(source).await?;
        let mut lines = vec![format!("{}", policy::is_enabled(source).await?)];
        for name in users {
            lines.push(format!("{name:?} {:?}", roles_of(source, &name).await?));
        }
        for role in roles {
            let request = pb::AuthRoleGetRequest { role: role.clone() };
            let found = call(source, request).await?;
            lines.push(format!("{role:?} {:?}", found.perm));
        }
        Ok(lines.join("\n").into())
    }

    async fn download(&self) -> Result<Arc<Auth>> {
        let file = snapshot::download(self.source, "Reading users", None).await?;
        let read = spawn_blocking(|| Inventory::read_auth(file).map_err(Error::new));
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
            call(target, request).await?;
        }
        for name in auth.roles().keys() {
            if name != Auth::ROOT || !old_roles.contains(name) {
                let request = pb::AuthRoleAddRequest { name: name.clone() };
                call(target, request).await?;
            }
            for permission in distinct(auth.grants(name)).iter().filter_map(permission) {
                let request = pb::AuthRoleGrantPermissionRequest {
                    name: name.clone(),
                    perm: Some(permission),
                };
                call(target, request).await?;
            }
        }
        let mut demoted = Vec::new();
        for (name, user) in auth.users() {
            let is_root = old_users.contains(name) && self.is_root(name).await?;
            if old_users.contains(name) && !is_root {
                self.delete(name).await?;
            }
            self.write_user(auth, name, user, is_root).await?;
            if is_root && !user.roles.iter().flatten().any(|it| it == Auth::ROOT) {
                demoted.push(name);
            }
        }
        for name in demoted.into_iter().filter(|name| *name != Auth::ROOT) {
            let request = pb::AuthUserRevokeRoleRequest {
                name: name.clone(),
                role: Auth::ROOT.to_owned(),
            };
            call(target, request).await?;
        }
        for name in old_users
            .iter()
            .filter(|it| !auth.users().contains_key(*it))
        {
            self.delete(name).await?;
        }
        if auth.is_enabled() {
            call(target, pb::AuthEnableRequest {}).await?;
            target.client.forget_login().await;
        }
        Ok(())
    }

    /// If the user `exists`, this process may be logged in with it, so it is changed in place.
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
            call(target, request).await?;
        }
        // Without a bcrypt hash, the empty one prevents any login by password.
        if exists || !has_hash {
            let request = pb::AuthUserChangePasswordRequest {
                name: name.to_owned(),
                hashed_password,
                ..Default::default()
            };
            call(target, request).await?;
        }
        // Enabling authentication needs the user root to have the root role, so grant it then.
        let implied = (name == Auth::ROOT && auth.is_enabled()).then(|| name.to_owned());
        for role in user.roles.iter().flatten().chain(&implied) {
            if role == Auth::ROOT || auth.roles().contains_key(role) {
                let request = pb::AuthUserGrantRoleRequest {
                    user: name.to_owned(),
                    role: role.clone(),
                };
                call(target, request).await?;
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
        call(self.target, request).await?;
        Ok(())
    }
}

/// Describes whether authentication is on, and each user and role, for a comparison of two
/// clusters. It cannot cover passwords.
pub(in crate::moving) async fn describe(cluster: &Cluster) -> Result<BTreeMap<String, String>> {
    let is_enabled = policy::is_enabled(cluster).await?;
    let mut items = BTreeMap::from([("authentication".to_owned(), is_enabled.to_string())]);
    let (users, mut roles) = names(cluster).await?;
    for name in users {
        let granted = BTreeSet::from_iter(roles_of(cluster, &name).await?);
        items.insert(format!("user {name}"), format!("{granted:?}"));
    }
    // The root role allows everything, whatever permissions it lists.
    roles.remove(Auth::ROOT);
    for role in roles {
        let found = call(cluster, pb::AuthRoleGetRequest { role: role.clone() }).await?;
        let grants = distinct(&Vec::from_iter(found.perm.iter().filter_map(grant)));
        let permissions = Vec::from_iter(grants.iter().filter_map(permission));
        items.insert(format!("role {role}"), format!("{permissions:?}"));
    }
    Ok(items)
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

async fn names(cluster: &Cluster) -> Result<(BTreeSet<String>, BTreeSet<String>)> {
    let users = call(cluster, pb::AuthUserListRequest {}).await?;
    let roles = call(cluster, pb::AuthRoleListRequest {}).await?;
    Ok((
        BTreeSet::from_iter(users.users),
        BTreeSet::from_iter(roles.roles),
    ))
}

async fn roles_of(cluster: &Cluster, name: &str) -> Result<Vec<String>> {
    let request = pb::AuthUserGetRequest {
        name: name.to_owned(),
    };
    let user = call(cluster, request).await?;
    Ok(user.roles)
}
