//! `user`, `role` and `auth` through the v2 API.

use clap::{Args, Subcommand};
use http::Method;
use serde_json::{Value, json};

use super::role_ranges;
use crate::client::{Client, Request};
use crate::error::{Error, Result, required};
use crate::options::Options;
use crate::output::errln;
use crate::request::clean_path;

#[derive(Subcommand)]
pub(crate) enum UserCommand {
    /// Create a user from NAME:PASSWORD, or prompt for the password
    Add { name: Option<String> },
    /// Show a user's roles
    Get { name: Option<String> },
    /// List all users
    List,
    /// Remove a user
    Remove { name: Option<String> },
    /// Grant roles to a user
    Grant(UserRoles),
    /// Revoke roles from a user
    Revoke(UserRoles),
    /// Change a user's password
    Passwd { name: Option<String> },
}

#[derive(Args)]
pub(crate) struct UserRoles {
    name: Option<String>,
    /// Comma-separated role names
    #[arg(long, value_delimiter = ',')]
    roles: Vec<String>,
}

#[derive(Subcommand)]
pub(crate) enum RoleCommand {
    /// Create a role
    Add { name: Option<String> },
    /// Show a role's permissions
    Get { name: Option<String> },
    /// List all roles
    List,
    /// Remove a role
    Remove { name: Option<String> },
    /// Grant a role access to a path
    Grant(Permission),
    /// Revoke a role's access to a path
    Revoke(Permission),
}

#[derive(Args)]
pub(crate) struct Permission {
    name: Option<String>,
    /// A key, or a prefix followed by `*`
    #[arg(long)]
    path: Option<String>,
    /// Read access
    #[arg(long)]
    read: bool,
    /// Write access
    #[arg(long)]
    write: bool,
    /// Read and write access
    #[arg(long, visible_alias = "rw")]
    readwrite: bool,
}

#[derive(Subcommand)]
pub(crate) enum AuthCommand {
    /// Enable authentication; the user root must exist
    Enable,
    /// Disable authentication
    Disable,
}

struct Collection<'a> {
    client: Client,
    options: &'a Options,
    kind: &'static str,
}

impl<'a> Collection<'a> {
    async fn connect(kind: &'static str, options: &'a Options) -> Result<Self> {
        let client = Client::connect(options).await?;
        Ok(Self {
            client,
            options,
            kind,
        })
    }

    fn request(&self, method: Method, name: &str) -> Request {
        Request::new(method, format!("/v2/auth/{}s/{name}", self.kind))
    }

    async fn get(&self, name: &str) -> Result<Value> {
        self.client
            .send(self.request(Method::GET, name))
            .await?
            .json()
    }

    async fn list(&self) -> Result<()> {
        let plural = format!("{}s", self.kind);
        let request = Request::get(&format!("/v2/auth/{plural}"));
        let mut list: Value = self.client.send(request).await?.json()?;
        if self.options.json {
            self.add_ranges(&mut list).await;
        }
        self.options
            .print(&names(&list[&plural], self.kind).join("\n"), &list);
        Ok(())
    }

    async fn add_ranges(&self, document: &mut Value) {
        if self.client.is_quorate()
            && let Err(error) = role_ranges::add(self.options, document).await
        {
            errln!("Warning: v3 ranges are not shown, because reading them failed: {error}");
        }
    }

    async fn put(&self, name: &str, mut body: Value, confirmation: &str) -> Result<()> {
        body[self.kind] = name.into();
        let request = self.request(Method::PUT, name).json(&body);
        let result: Value = self.client.send(request).await?.json()?;
        self.options.print(confirmation, &result);
        Ok(())
    }

    async fn remove(&self, name: &str, confirmation: &str) -> Result<()> {
        let request = self.request(Method::DELETE, name);
        self.client.execute(request).await?;
        self.options
            .print(confirmation, &json!({ "removed": name }));
        Ok(())
    }
}

fn names<'a>(list: &'a Value, field: &str) -> Vec<&'a str> {
    let items = list.as_array().into_iter().flatten();
    items
        .filter_map(|item| item.as_str().or(item[field].as_str()))
        .collect()
}

fn user_name(name: Option<String>) -> Result<String> {
    required(name, "Please provide a username")
}

fn role_name(name: Option<String>) -> Result<String> {
    required(name, "Please provide a role name")
}

impl UserCommand {
    pub(crate) async fn run(self, options: &Options) -> Result<()> {
        let users = Collection::connect("user", options).await?;
        let credentials = |name| options.user_and_password(&user_name(name)?, "New password: ");
        match self {
            Self::List => users.list().await,
            Self::Add { name } => {
                let (name, password) = credentials(name)?;
                let body = json!({ "password": password });
                users
                    .put(&name, body, &format!("User {name} created"))
                    .await
            }
            Self::Passwd { name } => {
                let (name, password) = credentials(name)?;
                let body = json!({ "password": password });
                users.put(&name, body, "Password updated").await
            }
            Self::Get { name } => {
                let name = user_name(name)?;
                let mut user = users.get(&name).await?;
                if options.json {
                    users.add_ranges(&mut user).await;
                }
                let mut roles = names(&user["roles"], "role");
                // etcdctl puts one extra space per role in front of the list.
                roles.splice(..0, vec![""; roles.len()]);
                options.print(&format!("User: {name}\nRoles: {}", roles.join(" ")), &user);
                Ok(())
            }
            Self::Remove { name } => {
                let name = user_name(name)?;
                users.remove(&name, &format!("User {name} removed")).await
            }
            Self::Grant(change) => change.apply("grant", &users).await,
            Self::Revoke(change) => change.apply("revoke", &users).await,
        }
    }
}

impl UserRoles {
    async fn apply(self, verb: &str, users: &Collection<'_>) -> Result<()> {
        if self.roles.is_empty() {
            return Err(Error::new("No roles specified; please use `--roles`"));
        }
        let name = user_name(self.name)?;
        let body = json!({ verb: self.roles });
        users
            .put(&name, body, &format!("User {name} updated"))
            .await
    }
}

impl RoleCommand {
    pub(crate) async fn run(self, options: &Options) -> Result<()> {
        let roles = Collection::connect("role", options).await?;
        match self {
            Self::List => roles.list().await,
            Self::Add { name } => {
                let name = role_name(name)?;
                if roles.get(&name).await.is_ok() {
                    return Err(Error::new(format!("Role {name} already exists")));
                }
                roles
                    .put(&name, json!({}), &format!("Role {name} created"))
                    .await
            }
            Self::Get { name } => {
                let name = role_name(name)?;
                let mut role = roles.get(&name).await?;
                roles.add_ranges(&mut role).await;
                let mut lines = vec![format!("Role: {name}")];
                for (heading, access) in [("KV Read:", "read"), ("KV Write:", "write")] {
                    let paths = names(&role["permissions"]["kv"][access], "path");
                    lines.push(heading.to_owned());
                    lines.extend(paths.iter().map(|path| format!("\t{path}")));
                    let ranges = names(&role["permissions"]["v3"][access], "range");
                    lines.extend(ranges.iter().map(|range| format!("\tv3: {range}")));
                }
                options.print(&lines.join("\n"), &role);
                Ok(())
            }
            Self::Remove { name } => {
                let name = role_name(name)?;
                roles.remove(&name, &format!("Role {name} removed")).await
            }
            Self::Grant(permission) => permission.apply("grant", &roles).await,
            Self::Revoke(permission) => permission.apply("revoke", &roles).await,
        }
    }
}

impl Permission {
    async fn apply(self, verb: &str, roles: &Collection<'_>) -> Result<()> {
        let path = self.path.filter(|path| !path.is_empty());
        let path = required(path, "No path specified; please use `--path`")?;
        let canonical = clean_path(&path);
        if canonical != path {
            return Err(Error::new(format!(
                "Not canonical path; please use `--path={canonical}`"
            )));
        }
        let access = match (self.read, self.write, self.readwrite) {
            (true, false, false) => json!({ "read": [path] }),
            (false, true, false) => json!({ "write": [path] }),
            (false, false, true) => json!({ "read": [path], "write": [path] }),
            _ => {
                return Err(Error::new(
                    "Please specify exactly one of --read, --write or --readwrite",
                ));
            }
        };
        let name = role_name(self.name)?;
        let body = json!({ verb: { "kv": access } });
        roles
            .put(&name, body, &format!("Role {name} updated"))
            .await
    }
}

impl AuthCommand {
    pub(crate) async fn run(self, options: &Options) -> Result<()> {
        let (method, confirmation) = match self {
            Self::Enable => (Method::PUT, "Authentication Enabled"),
            Self::Disable => (Method::DELETE, "Authentication Disabled"),
        };
        let client = Client::connect(options).await?;
        let request = Request::new(method, "/v2/auth/enable");
        client.execute(request).await?;
        options.print(
            confirmation,
            &json!({ "enabled": matches!(self, Self::Enable) }),
        );
        Ok(())
    }
}
