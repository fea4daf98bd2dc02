//! Validates changes to roles and encodes roles as JSON.

use http::StatusCode;
use quorate_core::store::{Auth, AuthEdit, Role};
use serde::Deserialize;

use super::{Change, check_list, check_name, json, write_names};
use crate::http::reply::Failure;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct RequestBody {
    role: String,
    permissions: Permissions,
    grant: Permissions,
    revoke: Permissions,
}

/// Key patterns. `kv` is the only kind of permission in v2.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Permissions {
    kv: Patterns,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Patterns {
    read: Option<Vec<String>>,
    write: Option<Vec<String>>,
}

impl Permissions {
    fn is_empty(&self) -> bool {
        let Patterns { read, write } = &self.kv;
        read.iter().chain(write).all(Vec::is_empty)
    }
}

impl RequestBody {
    /// The validation that needs no stored state.
    pub(super) fn check(&self, name: &str) -> Result<(), Failure> {
        if self.role != name {
            let text = "Role JSON name does not match the name in the URL";
            return Err(Failure::bad(text));
        }
        if self.grants_or_revokes() && !self.permissions.is_empty() {
            let text = "Role JSON contains both permissions and grant/revoke";
            return Err(Failure::bad(text));
        }
        for Permissions { kv } in [&self.permissions, &self.grant, &self.revoke] {
            for list in kv.read.iter().chain(&kv.write) {
                check_list(list)?;
            }
        }
        check_name(name)
    }

    fn grants_or_revokes(&self) -> bool {
        !self.grant.is_empty() || !self.revoke.is_empty()
    }
}

/// Encodes all roles in order, including `root`. Names that begin with `_` are hidden.
pub(super) fn all(auth: &Auth) -> Vec<u8> {
    let mut shown: Vec<&str> = auth.roles().keys().map(String::as_str).collect();
    shown.retain(|name| !name.starts_with('_'));
    shown.push(Auth::ROOT);
    shown.sort_unstable();
    shown.dedup();
    let mut out = b"{\"roles\":".to_vec();
    json::array(&mut out, &shown, |out, name| write(out, auth, name));
    out.extend_from_slice(b"}\n");
    out
}

pub(super) fn one(auth: &Auth, name: &str) -> Result<Vec<u8>, Failure> {
    if !exists(auth, name) {
        return Err(missing(name));
    }
    let mut out = Vec::new();
    write(&mut out, auth, name);
    out.push(b'\n');
    Ok(out)
}

pub(super) fn put(auth: &Auth, request: &RequestBody) -> Result<Change, Failure> {
    let name = &request.role;
    if name == Auth::ROOT {
        return Err(root_is_immutable());
    }
    let before = auth.roles().get(name);
    let (status, role) = if request.grants_or_revokes() {
        let before = before.ok_or_else(|| missing(name))?;
        let (grant, revoke) = (&request.grant.kv, &request.revoke.kv);
        let role = Role {
            read: merge("read", &before.read, &grant.read, &revoke.read)?,
            write: merge("write", &before.write, &grant.write, &revoke.write)?,
        };
        if role == **before {
            let text = "auth: Role not updated. Use grant/revoke to update the role.";
            return Err(Failure::bad(text));
        }
        (StatusCode::OK, role)
    } else if before.is_some() {
        let text = format!("auth: Role {name} already exists.");
        return Err(Failure::new(StatusCode::CONFLICT, text));
    } else {
        let Patterns { read, write } = request.permissions.kv.clone();
        (StatusCode::CREATED, Role { read, write })
    };
    let mut document = Vec::new();
    write_role(&mut document, name, &role);
    document.push(b'\n');
    Ok(Change {
        edits: vec![AuthEdit::Role(name.clone(), Some(role))],
        status,
        document,
    })
}

/// Deletes a role. Users that have it keep the dangling name.
pub(super) fn remove(auth: &Auth, name: &str) -> Result<Change, Failure> {
    if name == Auth::ROOT {
        return Err(root_is_immutable());
    }
    if !auth.roles().contains_key(name) {
        let text = format!("auth: Role {name} doesn't exist.");
        return Err(Failure::missing(text));
    }
    Ok(Change::without_body(vec![AuthEdit::Role(
        name.to_owned(),
        None,
    )]))
}

pub(super) fn exists(auth: &Auth, name: &str) -> bool {
    name == Auth::ROOT || auth.roles().contains_key(name)
}

pub(super) fn missing(name: &str) -> Failure {
    Failure::missing(format!("auth: Role {name} does not exist."))
}

/// Encodes a role, which must exist.
pub(super) fn write(out: &mut Vec<u8>, auth: &Auth, name: &str) {
    let everything = || Some(vec!["/*".to_owned()]);
    match auth.roles().get(name).filter(|_| name != Auth::ROOT) {
        Some(role) => write_role(out, name, role),
        None => {
            let role = Role {
                read: everything(),
                write: everything(),
            };
            write_role(out, name, &role);
        }
    }
}

fn write_role(out: &mut Vec<u8>, name: &str, role: &Role) {
    out.extend_from_slice(b"{\"role\":");
    json::string(out, name.as_bytes());
    out.extend_from_slice(b",\"permissions\":{\"kv\":{\"read\":");
    write_names(out, role.read.as_deref());
    out.extend_from_slice(b",\"write\":");
    write_names(out, role.write.as_deref());
    out.extend_from_slice(b"}}}");
}

/// The sorted patterns after applying `grant` and `revoke`. Revoking an absent one is no error.
fn merge(
    kind: &str,
    before: &Option<Vec<String>>,
    grant: &Option<Vec<String>>,
    revoke: &Option<Vec<String>>,
) -> Result<Option<Vec<String>>, Failure> {
    let mut patterns = before.clone().unwrap_or_default();
    patterns.sort();
    patterns.dedup();
    for pattern in grant.iter().flatten() {
        match patterns.binary_search(pattern) {
            Ok(_) => {
                let text = format!("auth: Granting duplicate {kind} permission {pattern}");
                return Err(Failure::new(StatusCode::CONFLICT, text));
            }
            Err(position) => patterns.insert(position, pattern.clone()),
        }
    }
    patterns.retain(|pattern| !revoke.iter().flatten().any(|revoked| revoked == pattern));
    check_list(&patterns)?;
    Ok(Some(patterns))
}

fn root_is_immutable() -> Failure {
    let text = "auth: Cannot modify role root: is root role.";
    Failure::new(StatusCode::FORBIDDEN, text)
}

#[cfg(test)]
mod tests {
    use super::super::parse;
    use super::super::testing::Table;
    use super::*;

    fn shown(name: &str, read: &str, write: &str) -> String {
        format!(r#"{{"role":"{name}","permissions":{{"kv":{{"read":{read},"write":{write}}}}}}}"#)
    }

    /// The expected responses are those of etcd 3.4 to the same sequence of requests.
    #[test]
    fn roles_are_changed_as_in_etcd() {
        let not_updated = "auth: Role not updated. Use grant/revoke to update the role.";
        let duplicate = "auth: Granting duplicate read permission /a";
        let revoke = r#"{"role":"d","revoke":{"kv":{"read":["/q"]}}}"#;
        let mut table = Table::default();
        for (document, status, expected) in [
            (r#"{"role":"d"}"#, 201, &*shown("d", "null", "null")),
            (revoke, 200, &shown("d", "[]", "[]")),
            (revoke, 400, not_updated),
            (
                r#"{"role":"d","grant":{"kv":{"read":["/a","/a"]}}}"#,
                409,
                duplicate,
            ),
            (
                r#"{"role":"d","grant":{"kv":{"read":["/b","/a"]}}}"#,
                200,
                &shown("d", r#"["/a","/b"]"#, "[]"),
            ),
            (
                r#"{"role":"d","grant":{"kv":{"read":["/c"]}},"revoke":{"kv":{"read":["/c"]}}}"#,
                400,
                not_updated,
            ),
            (
                r#"{"role":"d","grant":{},"revoke":{}}"#,
                409,
                "auth: Role d already exists.",
            ),
            (
                r#"{"role":"f","permissions":{"kv":{"read":["x","*",""]}}}"#,
                201,
                &shown("f", r#"["x","*",""]"#, "null"),
            ),
            (
                r#"{"role":"root"}"#,
                403,
                "auth: Cannot modify role root: is root role.",
            ),
        ] {
            let request: RequestBody = parse(document.as_bytes()).expect(document);
            let change = put(table.auth(), &request);
            let (found, text) = table.apply(change);
            assert_eq!((found, text.trim_end()), (status, expected), "{document}");
        }
    }

    #[test]
    fn permissions_cannot_be_set_and_changed_at_once() {
        let check = |document: &str| {
            let request: RequestBody = parse(document.as_bytes()).expect(document);
            request.check("g").is_ok()
        };
        let change = r#""grant":{"kv":{"read":["/x"]}}"#;
        let with =
            |read| format!(r#"{{"role":"g","permissions":{{"kv":{{"read":{read}}}}},{change}}}"#);
        assert!(check(&with("[]")) && !check(&with(r#"["/a"]"#)));
        assert!(!check(r#"{"role":"x"}"#));
    }
}
