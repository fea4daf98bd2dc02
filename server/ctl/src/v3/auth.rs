//! `user`, `role` and `auth` through the v3 API, with etcdctl's arguments and output.

use clap::Subcommand;
use quorate_client::v3::{Client, ErrorKind, KeyRange, Rpc};
use quorate_core::store::Auth;
use quorate_proto as pb;
use quorate_proto::permission::Type;
use quorate_util::values;
use serde_json::json;

use super::context::Context;
use super::input::Keys;
use super::print::{Format, Printer, Response, Text, go};
use crate::error::{Error, Result};
use crate::input;
use crate::options::Options;
use crate::output::outln;

#[derive(Subcommand)]
pub(super) enum UserCommand {
    /// Create a user from NAME:PASSWORD, or prompt for the password
    Add {
        name: String,
        /// The password, in which case NAME may contain a colon
        #[arg(long, value_name = "PASSWORD")]
        new_user_password: Option<String>,
        /// Create a user who can log in only with a client certificate
        #[arg(long)]
        no_password: bool,
        #[command(flatten)]
        prompt: Prompt,
    },
    /// Delete a user
    Delete { name: String },
    /// Show a user's roles
    Get {
        name: String,
        /// Also show the permissions of these roles
        #[arg(long)]
        detail: bool,
    },
    /// List all users
    List,
    /// Change a user's password
    Passwd {
        name: String,
        #[command(flatten)]
        prompt: Prompt,
    },
    /// Grant a role to a user
    GrantRole { name: String, role: String },
    /// Revoke a role from a user
    RevokeRole { name: String, role: String },
}

#[derive(clap::Args)]
pub(super) struct Prompt {
    /// With `=false`, read the password from standard input once, without prompts
    #[arg(long, value_name = "BOOL", value_parser = values::boolean)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    interactive: Option<bool>,
}

#[derive(Subcommand)]
pub(super) enum RoleCommand {
    /// Create a role
    Add { name: String },
    /// Delete a role
    Delete { name: String },
    /// Show a role's permissions
    Get { name: String },
    /// List all roles
    List,
    /// Grant a role access to a key or range
    GrantPermission {
        name: String,
        /// read, write or readwrite
        access: String,
        #[command(flatten)]
        keys: Keys,
    },
    /// Revoke a role's access to a key or range
    RevokePermission {
        name: String,
        #[command(flatten)]
        keys: Keys,
    },
}

#[derive(Subcommand)]
pub(super) enum AuthCommand {
    /// Enable authentication, and refuse clients without credentials; the user root must exist
    Enable,
    /// Disable authentication
    Disable,
    /// Show whether authentication is enabled
    Status,
}

async fn change<R>(context: &Context, request: R, line: impl AsRef<[u8]>) -> Result<()>
where
    R: Rpc<Response: Response>,
{
    context.printer.require(Format::USUAL)?;
    let response = context.call(request).await?;
    context.printer.confirmation(&response, line);
    Ok(())
}

impl Prompt {
    fn new_password(&self, name: &str, options: &Options) -> Result<String> {
        // Read the password of `--user` before the new one.
        options.credentials()?;
        if self.interactive == Some(false) {
            return Ok(input::short_line()?.unwrap_or_default());
        }
        let password = options.read_password(&format!("Password of {name}: "))?;
        if password.is_empty() {
            return Err(Error::bad_arguments("empty password"));
        }
        let prompt = format!("Type password of {name} again for confirmation: ");
        if options.read_password(&prompt)? != password {
            return Err(Error::bad_arguments("given passwords are different"));
        }
        Ok(password)
    }
}

impl UserCommand {
    pub(super) async fn run(self, context: &Context) -> Result<()> {
        let (printer, options) = (context.printer, &context.options);
        match self {
            Self::Add {
                name,
                new_user_password,
                no_password,
                prompt,
            } => {
                let given = new_user_password.filter(|password| !password.is_empty());
                let (name, password) = match (given, name.split_once(':')) {
                    _ if no_password => (&*name, String::new()),
                    (Some(password), _) => (&*name, password),
                    (None, Some((name, password))) => (name, password.to_owned()),
                    (None, None) => (&*name, prompt.new_password(&name, options)?),
                };
                if name.is_empty() {
                    return Err(Error::bad_arguments("empty user name is not allowed"));
                }
                let request = pb::AuthUserAddRequest {
                    name: name.to_owned(),
                    password,
                    options: Some(pb::UserAddOptions { no_password }),
                    ..Default::default()
                };
                change(context, request, format!("User {name} created")).await
            }
            Self::Delete { name } => {
                let line = format!("User {name} deleted");
                change(context, pb::AuthUserDeleteRequest { name }, line).await
            }
            Self::Get { name, detail } => {
                printer.require(&[Format::Protobuf])?;
                show_user(context, &name, detail).await
            }
            Self::List => {
                printer.require(&[Format::Protobuf])?;
                let list = context.call(pb::AuthUserListRequest {}).await?;
                printer.response(
                    &list,
                    |text| list.users.iter().for_each(|it| text.line(it)),
                    |_| {},
                );
                Ok(())
            }
            Self::Passwd { name, prompt } => {
                let request = pb::AuthUserChangePasswordRequest {
                    password: prompt.new_password(&name, options)?,
                    name,
                    ..Default::default()
                };
                change(context, request, "Password updated").await
            }
            Self::GrantRole { name, role } => {
                let line = format!("Role {role} is granted to user {name}");
                change(
                    context,
                    pb::AuthUserGrantRoleRequest { user: name, role },
                    line,
                )
                .await
            }
            Self::RevokeRole { name, role } => {
                let line = format!("Role {role} is revoked from user {name}");
                change(context, pb::AuthUserRevokeRoleRequest { name, role }, line).await
            }
        }
    }
}

async fn show_user(context: &Context, name: &str, detail: bool) -> Result<()> {
    let (client, printer) = (&context.connect().await?, context.printer);
    let user = client
        .call(pb::AuthUserGetRequest { name: name.into() })
        .await?;
    if !detail {
        let roles: String = user.roles.iter().flat_map(|role| [" ", role]).collect();
        printer.confirmation(&user, format!("User: {name}\nRoles:{roles}"));
        return Ok(());
    }
    context.report(&format!("User: {name}"), &json!({ "roles": user.roles }));
    for role in &user.roles {
        if !printer.is_only_json {
            outln!("");
        }
        show_role(client, printer, role).await?;
    }
    Ok(())
}

async fn show_role(client: &Client, printer: Printer, name: &str) -> Result<()> {
    let role = client
        .call(pb::AuthRoleGetRequest { role: name.into() })
        .await?;
    let simple = |text: &mut Text| {
        text.line(format_args!("Role {name}"));
        for (heading, other) in [("KV Read:", Type::Write), ("KV Write:", Type::Read)] {
            text.line(heading);
            if text.is_3_7 && name == "root" && role.perm.is_empty() {
                text.line("\t[, <open ended>");
            }
            for permission in role.perm.iter().filter(|it| it.perm_type() != other) {
                let range = KeyRange::new(&permission.key, &permission.range_end);
                text.raw_line(&[b"\t", &*range.describe()].concat());
            }
        }
    };
    printer.response(&role, simple, |text| {
        for permission in &role.perm {
            text.field(
                "PermType",
                format_args!(" {}", permission.perm_type().as_str_name()),
            );
            text.quoted_field("Key", &permission.key);
            text.quoted_field("RangeEnd", &permission.range_end);
        }
    });
    Ok(())
}

impl RoleCommand {
    pub(super) async fn run(self, context: &Context) -> Result<()> {
        let printer = context.printer;
        printer.require(Format::USUAL)?;
        match self {
            Self::Add { name } => {
                let line = format!("Role {name} created");
                change(context, pb::AuthRoleAddRequest { name }, line).await
            }
            Self::Delete { name } => {
                let line = format!("Role {name} deleted");
                change(context, pb::AuthRoleDeleteRequest { role: name }, line).await
            }
            Self::Get { name } => show_role(&context.connect().await?, printer, &name).await,
            Self::List => {
                let list = context.call(pb::AuthRoleListRequest {}).await?;
                let simple = |text: &mut Text| list.roles.iter().for_each(|it| text.line(it));
                printer.response(&list, simple, |text| {
                    let quoted = list.roles.iter().map(|role| go::quote(role.as_bytes()));
                    let quoted: String = quoted.map(|role| " ".to_owned() + &role).collect();
                    text.line(format_args!("\"Roles\" :{quoted}"));
                });
                Ok(())
            }
            Self::GrantPermission { name, access, keys } => {
                let access =
                    Type::from_str_name(&access.to_ascii_uppercase()).ok_or_else(|| {
                        Error::bad_arguments(format!("invalid permission type: {access}"))
                    })?;
                let (range, line) = (keys.range()?, format!("Role {name} updated"));
                let perm = Some(pb::Permission {
                    perm_type: access.into(),
                    key: range.key,
                    range_end: range.end,
                });
                change(
                    context,
                    pb::AuthRoleGrantPermissionRequest { name, perm },
                    line,
                )
                .await
            }
            Self::RevokePermission { name, keys } => {
                let (range, key) = (keys.range()?, keys.key.as_encoded_bytes());
                let subject = match &*range.end {
                    b"" => [b"key ", key].concat(),
                    b"\0" => [b"range [", key, b", <open ended>"].concat(),
                    end => [b"range [", key, b", ", end, b")"].concat(),
                };
                let rest = format!(" is revoked from role {name}");
                let line = [b"Permission of ", &*subject, rest.as_bytes()].concat();
                let request = pb::AuthRoleRevokePermissionRequest {
                    role: name,
                    key: range.key,
                    range_end: range.end,
                };
                change(context, request, line).await
            }
        }
    }
}

impl AuthCommand {
    pub(super) async fn run(self, context: &Context) -> Result<()> {
        let client = context.connect().await?;
        match self {
            Self::Enable => {
                enable(&client).await?;
                context.report("Authentication Enabled", &json!({ "enabled": true }));
            }
            Self::Disable => {
                client.call(pb::AuthDisableRequest {}).await?;
                context.report("Authentication Disabled", &json!({ "enabled": false }));
            }
            Self::Status => {
                context.printer.require(&[Format::Protobuf])?;
                let status = client.call(pb::AuthStatusRequest {}).await?;
                let (enabled, revision) = (status.enabled, status.auth_revision);
                let lines = format!("Authentication Status: {enabled}\nAuthRevision: {revision}");
                context.printer.confirmation(&status, lines);
            }
        }
        Ok(())
    }
}

/// Enables authentication, and first gives the user root its role if it lacks it.
async fn enable(client: &Client) -> Result<()> {
    match client.call(pb::AuthEnableRequest {}).await {
        Err(error) if error.kind == ErrorKind::RootLacksRole => {}
        result => return Ok(result.map(drop)?),
    }
    let root = || Auth::ROOT.to_owned();
    if let Err(error) = client.call(pb::AuthRoleAddRequest { name: root() }).await
        && error.kind != ErrorKind::NameExists
    {
        return Err(error.into());
    }
    let (user, role) = (root(), root());
    client
        .call(pb::AuthUserGrantRoleRequest { user, role })
        .await?;
    client.call(pb::AuthEnableRequest {}).await?;
    Ok(())
}
