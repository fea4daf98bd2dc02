//! Reads the rules of quorate or etcd, and runs the steps of a plan there.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::Method;
use quorate_client::v3::{self, ErrorKind, Rpc};
use quorate_core::store::{Allowance, Auth, Role};
use quorate_health::status::MemberStatus;
use quorate_health::usage::{RuleUse, unescape};
use quorate_proto as pb;
use quorate_proto::permission::Type;
use serde::Deserialize;
use serde_json::json;

use super::plan::{PasswordChange, Step};
use super::rules::{Mode, Permissions, Range, Rules, Subject, permit};
use crate::client::{Client, Request};
use crate::error::{Error, Result};
use crate::options::Options;
use crate::{auth_status, limit};

/// The reads that are in flight at once.
const READS_MAX: usize = 16;

pub(super) struct Cluster {
    v3: v3::Client,
    /// Checks passwords, which must work after the caller's own has changed.
    anonymous: v3::Client,
    /// `None` for etcd, which has neither limits nor v2 patterns beside its v3 permissions.
    quorate: Option<Client>,
    /// The roles that have v2 patterns. v3 lists these as ranges, but cannot revoke them.
    patterns: BTreeMap<String, Role>,
}

impl Cluster {
    pub(super) async fn connect(options: &Options) -> Result<Self> {
        let v3 = options.v3_client().await?;
        v3.log_in().await?;
        if let Err(error) = v3.call(pb::AuthRoleListRequest {}).await {
            let advice = "; this needs a user with the root role, through --user or a certificate";
            let advice = if error.kind.is_denial() { advice } else { "" };
            return Err(Error::new(format!("{}{advice}", Error::from(error))));
        }
        let http = Client::connect_unless_v3_only(options).await?;
        let quorate = http.filter(Client::is_quorate);
        let patterns = match quorate.as_ref().filter(|it| !it.is_v2_disabled()) {
            Some(client) => read_patterns(client).await?,
            None => BTreeMap::new(),
        };
        Ok(Self {
            v3,
            anonymous: options.anonymous().v3_client().await?,
            quorate,
            patterns,
        })
    }

    pub(super) const fn has_limits(&self) -> bool {
        self.quorate.is_some()
    }

    /// See [`Planner::can_replace`](super::plan::Planner::can_replace).
    pub(super) fn can_replace(&self, role: &str) -> bool {
        let lists_patterns = self.quorate.as_ref().is_some_and(|it| !it.is_v2_disabled());
        lists_patterns && !self.patterns.contains_key(role)
    }

    pub(super) async fn rules(&self) -> Result<Rules> {
        let mut roles = self.v3.call(pb::AuthRoleListRequest {}).await?.roles;
        roles.retain(|it| it != Auth::ROOT);
        let roles = stream::iter(roles).map(|name| async move {
            let permissions = self.permissions(&name).await;
            permissions.map(|it| (name, it))
        });
        let users = self.v3.call(pb::AuthUserListRequest {}).await?.users;
        let users = stream::iter(users).map(|name| async move {
            let request = pb::AuthUserGetRequest { name: name.clone() };
            let user = self.v3.call(request).await;
            user.map(|it| (name, it.roles.into_iter().collect()))
        });
        let limits = match &self.quorate {
            Some(client) => limit::read(client).await?,
            None => Vec::new(),
        };
        Ok(Rules {
            is_enabled: auth_status::is_enabled(&self.v3).await?,
            roles: roles.buffered(READS_MAX).try_collect().await?,
            users: users.buffered(READS_MAX).try_collect().await?,
            limits: limits.iter().map(to_limit).collect::<Result<_>>()?,
        })
    }

    /// Leaves out those that allow nothing, which etcd 3.4 has accepted.
    async fn permissions(&self, role: &str) -> Result<Permissions> {
        let request = pb::AuthRoleGetRequest { role: role.into() };
        let mut permissions = Permissions::new();
        for listed in self.v3.call(request).await?.perm {
            let range = Range::new(&listed.key, &listed.range_end);
            let mode = match Type::try_from(listed.perm_type) {
                Ok(Type::Read) => Mode::Read,
                Ok(Type::Write) => Mode::Write,
                Ok(Type::Readwrite) => Mode::Readwrite,
                Err(_) => continue,
            };
            if !range.is_empty() {
                permit(&mut permissions, range, mode);
            }
        }
        Ok(permissions)
    }

    /// Tries a login, which needs authentication to be on. `None` if the password is the user's.
    pub(super) async fn check_password(
        &self,
        name: &str,
        password: &str,
    ) -> Result<Option<PasswordChange>> {
        let (name, password) = (name.to_owned(), password.to_owned());
        let request = pb::AuthenticateRequest { name, password };
        match self.anonymous.call(request).await {
            Ok(_) => Ok(None),
            Err(it) if it.kind == ErrorKind::WrongPassword => Ok(Some(PasswordChange::InPlace)),
            Err(it) if it.kind == ErrorKind::NoPassword => Ok(Some(PasswordChange::Recreate)),
            Err(error) => Err(error.into()),
        }
    }

    /// Whether a certificate is known to log its user in. etcd does not tell.
    pub(super) async fn reads_common_names(&self) -> Result<bool> {
        let Some(client) = &self.quorate else {
            return Ok(false);
        };
        let response = client.send(Request::get("/admin/status")).await?;
        Ok(response.admin_json::<MemberStatus>()?.reads_common_names())
    }

    pub(super) async fn run(&self, step: Step, passwords: &BTreeMap<String, String>) -> Result<()> {
        match step {
            Step::Disable => {
                self.call(pb::AuthDisableRequest {}).await?;
                self.v3.forget_login().await;
                Ok(())
            }
            Step::Enable => self.call(pb::AuthEnableRequest {}).await,
            Step::AddUser(name) => {
                let password = passwords.get(&name).cloned().unwrap_or_default();
                let no_password = password.is_empty();
                self.call(pb::AuthUserAddRequest {
                    name,
                    password,
                    options: Some(pb::UserAddOptions { no_password }),
                    ..Default::default()
                })
                .await
            }
            Step::DeleteUser(name) => self.call(pb::AuthUserDeleteRequest { name }).await,
            Step::SetPassword(name) => {
                let password = passwords.get(&name).cloned().unwrap_or_default();
                self.set_password(name, password).await
            }
            Step::GrantRole(user, role) => {
                self.call(pb::AuthUserGrantRoleRequest { user, role }).await
            }
            Step::RevokeRole(name, role) => {
                let request = pb::AuthUserRevokeRoleRequest { name, role };
                self.call(request).await
            }
            Step::AddRole(name) => self.call(pb::AuthRoleAddRequest { name }).await,
            Step::DeleteRole(role) => self.call(pb::AuthRoleDeleteRequest { role }).await,
            Step::Grant(name, range, mode) => {
                let perm = Some(to_permission(range, mode));
                let request = pb::AuthRoleGrantPermissionRequest { name, perm };
                self.call(request).await
            }
            Step::Revoke(role, range, _) => self.revoke(role, range).await,
            Step::SetLimit(subject, allowance) => {
                let fields = json!({
                    "bytes": allowance.bytes,
                    "keys": allowance.keys,
                    "callsPerSecond": allowance.calls_per_second,
                    "bytesPerSecond": allowance.bytes_per_second,
                });
                let request = limit_request(Method::PUT, &subject).json(&fields);
                self.execute(request).await
            }
            Step::RemoveLimit(subject) => {
                self.execute(limit_request(Method::DELETE, &subject)).await
            }
        }
    }

    async fn call(&self, request: impl Rpc) -> Result<()> {
        Ok(self.v3.call(request).await.map(drop)?)
    }

    async fn execute(&self, request: Request) -> Result<()> {
        let client = self.quorate.as_ref();
        let client = client.ok_or_else(|| Error::new("etcd does not support this"))?;
        client.execute(request).await.map(drop)
    }

    async fn set_password(&self, name: String, password: String) -> Result<()> {
        self.call(pb::AuthUserChangePasswordRequest {
            name: name.clone(),
            password: password.clone(),
            ..Default::default()
        })
        .await?;
        // Older versions of etcd do not say that a user can have no password.
        match self.check_password(&name, &password).await? {
            Some(_) => Err(Error::new("the server has ignored it; delete the user")),
            None => Ok(()),
        }
    }

    async fn revoke(&self, role: String, range: Range) -> Result<()> {
        if let Some(patterns) = self.patterns.get(&role) {
            let [read, write] = [&patterns.read, &patterns.write].map(|list| {
                let list = list.iter().flatten();
                Vec::from_iter(list.filter(|it| pattern_range(it).as_ref() == Some(&range)))
            });
            if !read.is_empty() || !write.is_empty() {
                let kv = json!({ "read": read, "write": write });
                let request = Request::new(Method::PUT, format!("/v2/auth/roles/{role}"));
                let request = request.json(&json!({ "role": role, "revoke": { "kv": kv } }));
                self.execute(request).await?;
                if !self.permissions(&role).await?.contains_key(&range) {
                    return Ok(());
                }
            }
        }
        self.call(pb::AuthRoleRevokePermissionRequest {
            role,
            key: range.key.into(),
            range_end: range.end.into(),
        })
        .await
    }
}

async fn read_patterns(client: &Client) -> Result<BTreeMap<String, Role>> {
    #[derive(Deserialize)]
    struct Roles {
        roles: Option<Vec<crate::policy::ListedRole>>,
    }
    let Roles { roles } = client.send(Request::get("/v2/auth/roles")).await?.json()?;
    let roles = roles.into_iter().flatten();
    let roles = roles.map(|it| (it.role, it.permissions.kv));
    Ok(roles.filter(|it| !it.1.to_grants().is_empty()).collect())
}

fn pattern_range(pattern: &str) -> Option<Range> {
    let read = Some(vec![pattern.to_owned()]);
    let grant = Role { read, write: None }.to_grants().pop()?;
    Some(Range::new(&grant.key, &grant.range_end))
}

fn to_permission(range: Range, mode: Mode) -> pb::Permission {
    let kind = match mode {
        Mode::Read => Type::Read,
        Mode::Write => Type::Write,
        Mode::Readwrite => Type::Readwrite,
    };
    pb::Permission {
        perm_type: kind.into(),
        key: Bytes::from(range.key),
        range_end: Bytes::from(range.end),
    }
}

fn to_limit(rule: &RuleUse) -> Result<(Subject, Allowance)> {
    let subject = match (&rule.prefix, &rule.user) {
        (Some(prefix), _) => unescape(prefix).map(Subject::Prefix),
        (None, Some(user)) => unescape(user)
            .and_then(|it| String::from_utf8(it).ok())
            .map(Subject::User),
        (None, None) => None,
    };
    let allowance = Allowance {
        bytes: rule.bytes,
        keys: rule.keys,
        calls_per_second: rule.calls_per_second,
        bytes_per_second: rule.bytes_per_second,
    };
    let unnamed = || Error::new(format!("the server does not name rule {}", rule.id));
    Ok((subject.ok_or_else(unnamed)?, allowance))
}

fn limit_request(method: Method, subject: &Subject) -> Request {
    match subject {
        Subject::Prefix(prefix) => limit::prefix_request(method, prefix),
        Subject::User(name) => limit::user_request(method, name),
    }
}
