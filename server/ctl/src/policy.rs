//! Reads a cluster's access rules, as far as the current user may see them.

use std::sync::Arc;

use quorate_backup::tree::Protection;
use quorate_core::store::{Auth, AuthEdit, Path, Role, User};
use serde::Deserialize;

use crate::client::{Client, Request};
use crate::error::Result;
use crate::options::Options;
use crate::v2::subtree;

#[derive(Clone)]
pub(crate) struct Policy {
    pub(crate) auth: Arc<Auth>,
    /// False if only root may list the users and roles. `auth` may then allow too little.
    pub(crate) is_complete: bool,
    /// False for etcd's v3 store, which v2 clients cannot reach.
    pub(crate) serves_v2: bool,
    /// Whether the endpoints refuse clients without a certificate.
    pub(crate) needs_certificate: bool,
}

#[derive(Deserialize)]
struct AuthStatus {
    enabled: bool,
}

#[derive(Deserialize)]
struct Users {
    users: Option<Vec<ListedUser>>,
}

#[derive(Deserialize)]
struct ListedUser {
    user: String,
    roles: Option<Vec<ListedRole>>,
}

#[derive(Deserialize)]
pub(crate) struct ListedRole {
    pub(crate) role: String,
    pub(crate) permissions: ListedPermissions,
}

#[derive(Deserialize)]
pub(crate) struct ListedPermissions {
    pub(crate) kv: Role,
}

impl ListedRole {
    fn into_edit(self) -> AuthEdit {
        AuthEdit::Role(self.role, Some(self.permissions.kv))
    }
}

impl Policy {
    pub(crate) fn new(edits: &[AuthEdit]) -> Self {
        Self {
            auth: Arc::<Auth>::default().edited(edits),
            is_complete: true,
            serves_v2: true,
            needs_certificate: false,
        }
    }

    /// Reads the rules of quorate or of etcd's v2 store. `listed` are the subtrees that the client
    /// is known to be allowed to read.
    pub(crate) async fn read(client: &Client, listed: &[Path]) -> Result<Self> {
        let status = client.send(Request::get("/v2/auth/enable")).await?;
        let policy = if status.json().is_ok_and(|it: AuthStatus| !it.enabled) {
            Self::new(&[])
        } else if let Some(backup) = subtree::read_complete(client, &[]).await? {
            Self::new(&backup.auth)
        } else if let Some(edits) = list_users(client).await? {
            Self::new(&edits)
        } else {
            Self::inferred(client.options(), listed)
        };
        policy.with_transport(client.options()).await
    }

    /// Infers the minimum access from the fact that a client with `options` could read `listed`.
    fn inferred(options: &Options, listed: &[Path]) -> Self {
        let paths = listed.iter().filter_map(|path| str::from_utf8(path).ok());
        let below = |path: &str| format!("{}/*", path.trim_end_matches('/'));
        let role = Role {
            read: Some(paths.map(below).collect()),
            write: None,
        };
        let mut edits = vec![AuthEdit::Enabled(true)];
        // The real role's name is unknown, so a user gets the access through a role named "".
        match user_name(options) {
            Some(name) => edits.extend([
                AuthEdit::Role(String::new(), Some(role)),
                user_edit(name.to_owned(), vec![String::new()]),
            ]),
            // The certificate may have identified a user, so nothing is known about guests.
            None if options.cert_file.is_some() => {}
            None => edits.push(AuthEdit::Role(Auth::GUEST.into(), Some(role))),
        }
        Self {
            is_complete: false,
            ..Self::new(&edits)
        }
    }

    pub(crate) async fn with_transport(mut self, options: &Options) -> Result<Self> {
        if options.cert_file.is_some() {
            let mut anonymous = options.anonymous();
            (anonymous.cert_file, anonymous.key_file) = (None, None);
            let client = Client::new(&anonymous).await?;
            self.needs_certificate = true;
            for url in client.seeds() {
                let request = Request::get("/version").timeout(options.total_timeout);
                self.needs_certificate &= client.send_to(url, request).await.is_err();
            }
        }
        Ok(self)
    }

    pub(crate) fn restricts(&self) -> bool {
        self.auth.is_enabled() || self.needs_certificate
    }

    /// What an export records of these rules; `None` if every client may do everything.
    pub(crate) fn to_protection(&self, cluster_id: String) -> Option<Protection> {
        let guest = self.auth.roles().get(Auth::GUEST);
        let guest = guest.filter(|_| self.auth.admits_guests());
        let mut protection = Protection {
            cluster_id,
            client_certificate: self.needs_certificate,
            guest: (self.auth.is_enabled())
                .then(|| guest.map(|role| Role::clone(role)).unwrap_or_default()),
        };
        let has_all = |patterns: &Option<Vec<_>>| patterns.iter().flatten().any(|it| it == "/*");
        let is_open = |guest: &Role| has_all(&guest.read) && has_all(&guest.write);
        // A guest role that may do everything restricts nothing.
        if protection.guest.as_ref().is_some_and(is_open) {
            protection.guest = None;
        }
        (protection.client_certificate || protection.guest.is_some()).then_some(protection)
    }

    /// The rules that an export has recorded. They name no users.
    pub(crate) fn from_protection(protection: &Protection) -> Self {
        let edits = [
            AuthEdit::Enabled(protection.guest.is_some()),
            AuthEdit::Role(Auth::GUEST.into(), protection.guest.clone()),
        ];
        Self {
            needs_certificate: protection.client_certificate,
            ..Self::new(&edits)
        }
    }
}

async fn list_users(client: &Client) -> Result<Option<Vec<AuthEdit>>> {
    let Ok(Users { users }) = client.send(Request::get("/v2/auth/users")).await?.json() else {
        return Ok(None);
    };
    let mut edits = vec![AuthEdit::Enabled(true)];
    for ListedUser { user, roles } in users.unwrap_or_default() {
        let roles = roles.unwrap_or_default();
        let names = roles.iter().map(|it| it.role.clone()).collect();
        edits.push(user_edit(user, names));
        edits.extend(roles.into_iter().map(ListedRole::into_edit));
    }
    let guest = client.send(Request::get("/v2/auth/roles/guest")).await?;
    edits.extend(guest.json().ok().map(ListedRole::into_edit));
    Ok(Some(edits))
}

pub(crate) fn user_edit(name: String, roles: Vec<String>) -> AuthEdit {
    let user = User {
        password: String::new(),
        roles: Some(roles),
    };
    AuthEdit::User(name, Some(user))
}

pub(crate) fn user_name(options: &Options) -> Option<&str> {
    options.username.as_deref()?.split(':').next()
}
