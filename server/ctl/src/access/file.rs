//! The YAML of an access file.
//!
//! Its sections are lists and not maps, because a map would silently keep the last of two entries
//! with one name.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quorate_client::v3::KeyRange;
use quorate_core::store::{self, Allowance, Auth};
use quorate_util::text::byte_size;
use quorate_util::{encoding, values};
use serde::{Deserialize, Serialize};

use super::rules::{Mode, Permissions, Range, Rules, Subject, permit};
use crate::input::REQUEST_BYTES_MAX;
use crate::local_input;
use crate::output::printable;

/// bcrypt's limit, which both servers enforce.
const PASSWORD_BYTES_MAX: usize = 72;

type Parsed<T> = Result<T, String>;

/// A parsed access file. A section that it lacks is `None`, and stays as it is in the cluster.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Declaration {
    pub(super) is_enabled: Option<bool>,
    pub(super) roles: Option<BTreeMap<String, Permissions>>,
    pub(super) users: Option<BTreeMap<String, BTreeSet<String>>>,
    pub(super) limits: Option<BTreeMap<Subject, Allowance>>,
    pub(super) passwords: BTreeMap<String, String>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
#[serde(expecting = "authentication, roles, users and limits")]
pub(super) struct Document {
    authentication: Option<bool>,
    roles: Option<Vec<Role>>,
    users: Option<Vec<User>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    limits: Option<Vec<Limit>>,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
#[serde(expecting = "a role, with name and permissions")]
struct Role {
    name: String,
    #[serde(default)]
    permissions: Vec<Permission>,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
#[serde(expecting = "a permission, such as {access: read, prefix: /app/}")]
struct Permission {
    access: Mode,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    prefix: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    from: Option<String>,
    #[serde(default, deserialize_with = "text")]
    #[serde(skip_serializing_if = "Option::is_none")]
    to: Option<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    base64: bool,
}

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
#[serde(expecting = "a user, with name and roles")]
struct User {
    name: String,
    #[serde(default)]
    roles: BTreeSet<String>,
    #[serde(default, deserialize_with = "text", skip_serializing)]
    password_file: Option<String>,
    #[serde(default, deserialize_with = "text", skip_serializing)]
    password_env: Option<String>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
#[serde(expecting = "a limit, such as {prefix: /app/, keys: 1000}")]
struct Limit {
    #[serde(skip_serializing_if = "Option::is_none")]
    prefix: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    base64: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    user: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    bytes: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    keys: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    calls_per_second: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    bytes_per_second: Option<String>,
}

/// Keeps a field whose value was forgotten from counting as absent, which would allow more.
fn text<'a, D: serde::Deserializer<'a>>(field: D) -> Result<Option<String>, D::Error> {
    String::deserialize(field).map(Some)
}

impl Declaration {
    /// Reads a file, or standard input for `-`, and the passwords that it names.
    pub(super) fn read(path: &Path) -> Parsed<Self> {
        let text = read_text(path).map_err(|error| error.to_string())?;
        Self::parse(&text, path.parent().unwrap_or(path))
    }

    /// Password files are relative to `directory`.
    pub(super) fn parse(text: &str, directory: &Path) -> Parsed<Self> {
        let document: Document = serde_norway::from_str(text).map_err(|it| it.to_string())?;
        let mut passwords = BTreeMap::new();
        let user = |user: User| {
            let label = format!("user {}", printable(&user.name));
            let password = user.password(directory);
            let password = password.map_err(|error| format!("{label}: {error}"))?;
            passwords.extend(password.map(|it| (user.name.clone(), it)));
            Ok((checked_name(user.name)?, user.roles))
        };
        let declaration = Self {
            is_enabled: document.authentication,
            roles: section("roles", document.roles, Role::parse)?,
            users: section("users", document.users, user)?,
            limits: section("limits", document.limits, Limit::parse)?,
            passwords,
        };
        if declaration == Self::default() {
            return Err(
                "it declares nothing; expected authentication, roles, users or limits".into(),
            );
        }
        Ok(declaration)
    }
}

fn read_text(path: &Path) -> io::Result<String> {
    let (mut bytes, input) = (Vec::new(), local_input::open(path)?);
    if input.take(REQUEST_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > REQUEST_BYTES_MAX {
        let message = format!("it exceeds {}", byte_size(REQUEST_BYTES_MAX));
        return Err(io::Error::other(message));
    }
    Ok(encoding::decode(&bytes)?.into_owned())
}

fn section<T, K: Ord, V>(
    name: &str,
    entries: Option<Vec<T>>,
    mut parse: impl FnMut(T) -> Parsed<(K, V)>,
) -> Parsed<Option<BTreeMap<K, V>>> {
    let Some(entries) = entries else {
        return Ok(None);
    };
    let mut parsed = BTreeMap::new();
    for (position, entry) in entries.into_iter().enumerate() {
        let (key, value) = parse(entry).map_err(|error| format!("{name}[{position}]: {error}"))?;
        if parsed.insert(key, value).is_some() {
            return Err(format!("{name}[{position}] repeats an earlier entry"));
        }
    }
    Ok(Some(parsed))
}

fn checked_name(name: String) -> Parsed<String> {
    match name.is_empty() {
        true => Err("the name is empty".into()),
        false => Ok(name),
    }
}

fn decode_key(text: &str, is_base64: bool) -> Parsed<Vec<u8>> {
    match is_base64 {
        true => STANDARD.decode(text).map_err(|it| format!("base64: {it}")),
        false => Ok(text.into()),
    }
}

/// Besides bytes that are no text, this covers the characters that a JSON export leaves unescaped,
/// and that YAML then refuses or reads as a line break.
fn needs_base64(key: &[u8]) -> bool {
    let is_unsafe = |it| {
        matches!(
            it,
            '\u{7f}'..='\u{9f}' | '\u{2028}' | '\u{2029}' | '\u{fffe}' | '\u{ffff}'
        )
    };
    str::from_utf8(key).map_or(true, |it| it.contains(is_unsafe))
}

fn encode_key(key: &[u8], is_base64: bool) -> String {
    match is_base64 {
        true => STANDARD.encode(key),
        false => String::from_utf8_lossy(key).into_owned(),
    }
}

impl Role {
    fn parse(self) -> Parsed<(String, Permissions)> {
        let name = printable(&self.name);
        if self.name == Auth::ROOT {
            return Err(
                "the role root is built in, and allows everything; remove its entry".into(),
            );
        }
        let mut permissions = Permissions::new();
        for (position, permission) in self.permissions.iter().enumerate() {
            let in_role = |error| format!("role {name}: permissions[{position}]: {error}");
            let range = permission.range().map_err(in_role)?;
            permit(&mut permissions, range, permission.access);
        }
        Ok((checked_name(self.name)?, permissions))
    }
}

impl Permission {
    fn range(&self) -> Parsed<Range> {
        let key = |text: &String| decode_key(text, self.base64);
        let range = Range::from(match (&self.key, &self.prefix, &self.from, &self.to) {
            (Some(only), None, None, None) => KeyRange::single(&key(only)?),
            (None, Some(prefix), None, None) => KeyRange::prefix(&key(prefix)?),
            (None, None, Some(from), None) => KeyRange::starting_at(&key(from)?),
            (None, None, Some(from), Some(to)) if !to.is_empty() => {
                KeyRange::new(key(from)?.as_slice().max(b"\0"), &key(to)?)
            }
            _ => return Err("expected key, or prefix, or from with an optional to".into()),
        });
        match range.is_empty() {
            true => Err("the range contains no key".into()),
            false => Ok(range),
        }
    }

    fn new(range: &Range, access: Mode) -> Self {
        let is_bounded = !range.end.is_empty() && !range.is_unbounded();
        let (key, prefix, from, to) = match range.prefix() {
            Some(prefix) => (None, Some(prefix), None, None),
            None if range.end.is_empty() => (Some(&*range.key), None, None, None),
            None => (
                None,
                None,
                Some(&*range.key),
                is_bounded.then_some(&*range.end),
            ),
        };
        let parts = [key, prefix, from, to];
        let base64 = parts.iter().flatten().any(|it| needs_base64(it));
        let [key, prefix, from, to] = parts.map(|it| Some(encode_key(it?, base64)));
        Self {
            access,
            key,
            prefix,
            from,
            to,
            base64,
        }
    }
}

impl User {
    fn password(&self, directory: &Path) -> Parsed<Option<String>> {
        let (source, text) = match (&self.password_file, &self.password_env) {
            (None, None) => return Ok(None),
            (Some(empty), None) | (None, Some(empty)) if empty.is_empty() => {
                return Err("password-file or password-env has no value".into());
            }
            (Some(file), None) => {
                // The dot keeps a file named `-` from meaning standard input.
                let path = PathBuf::from_iter([Path::new("."), directory, Path::new(file)]);
                let text = read_text(&path).map_err(|error| error.to_string());
                (format!("password-file {}", printable(file)), text)
            }
            (None, Some(name)) => {
                let text = std::env::var(name).map_err(|error| error.to_string());
                (format!("password-env {}", printable(name)), text)
            }
            (Some(_), Some(_)) => return Err("give password-file or password-env, not both".into()),
        };
        let text = text.map_err(|error| format!("{source}: {error}"))?;
        let password = text.trim_end_matches(['\r', '\n']);
        if !(1..=PASSWORD_BYTES_MAX).contains(&password.len()) || password.contains('\n') {
            return Err(format!(
                "{source}: expected one line of 1 to {PASSWORD_BYTES_MAX} bytes"
            ));
        }
        // quorate would store it as the hash, and etcd as the password. Neither can be checked.
        if password.parse::<bcrypt::HashParts>().is_ok() || password.starts_with("$argon2") {
            return Err(format!("{source}: expected the password, not its hash"));
        }
        Ok(Some(password.to_owned()))
    }
}

impl Limit {
    fn parse(self) -> Parsed<(Subject, Allowance)> {
        let (subject, stored) = match (self.prefix, self.user) {
            (Some(prefix), None) => {
                let prefix = decode_key(&prefix, self.base64)?;
                let stored = store::Subject::Prefix(prefix.clone().into());
                (Subject::Prefix(prefix), stored)
            }
            (None, Some(user)) => (Subject::User(user.clone()), store::Subject::User(user)),
            _ => return Err("expected either prefix or user".into()),
        };
        let size = |text: Option<String>| text.map(|it| values::bytes(&it)).transpose();
        let allowance = Allowance {
            bytes: size(self.bytes)?,
            keys: self.keys,
            calls_per_second: self.calls_per_second,
            bytes_per_second: size(self.bytes_per_second)?,
        };
        // The server's own check, so that an invalid limit is found before anything is changed.
        let checked = Auth::default().set_rule(stored, allowance);
        checked.map_err(|error| error.to_string())?;
        Ok((subject, allowance))
    }

    fn new(subject: &Subject, allowance: Allowance) -> Self {
        let mut limit = Self {
            bytes: allowance.bytes.map(exact_size),
            keys: allowance.keys,
            calls_per_second: allowance.calls_per_second,
            bytes_per_second: allowance.bytes_per_second.map(exact_size),
            ..Self::default()
        };
        match subject {
            Subject::Prefix(prefix) => {
                limit.base64 = needs_base64(prefix);
                limit.prefix = Some(encode_key(prefix, limit.base64));
            }
            Subject::User(name) => limit.user = Some(name.clone()),
        }
        limit
    }
}

/// A size in the largest unit that needs no rounding.
pub(super) fn exact_size(bytes: u64) -> String {
    let mut units = [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)].into_iter();
    let unit = units.find(|&(_, shift)| bytes > 0 && bytes.trailing_zeros() >= shift);
    let (unit, shift) = unit.unwrap_or(("B", 0));
    format!("{}{unit}", bytes >> shift)
}

impl Document {
    /// Without `has_limits`, as from etcd, the file leaves the limits of another cluster alone.
    pub(super) fn new(rules: &Rules, has_limits: bool) -> Self {
        let role = |(name, permissions): (&String, &Permissions)| Role {
            name: name.clone(),
            permissions: Vec::from_iter(permissions.iter().map(|it| Permission::new(it.0, *it.1))),
        };
        let user = |(name, roles): (&String, &BTreeSet<String>)| User {
            name: name.clone(),
            roles: roles.clone(),
            password_file: None,
            password_env: None,
        };
        let limits = rules.limits.iter().map(|it| Limit::new(it.0, *it.1));
        Self {
            authentication: Some(rules.is_enabled),
            roles: Some(rules.roles.iter().map(role).collect()),
            users: Some(rules.users.iter().map(user).collect()),
            limits: has_limits.then(|| limits.collect()),
        }
    }
}
