//! Validates changes to users and encodes users as JSON.

use http::StatusCode;
use quorate_core::store::{Auth, AuthEdit, User};
use serde::Deserialize;

use super::{Change, check_list, check_name, json, roles, write_names};
use crate::http::reply::Failure;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct RequestBody {
    pub(super) user: String,
    /// Replaced by its hash after parsing.
    pub(super) password: String,
    roles: Option<Vec<String>>,
    grant: Vec<String>,
    revoke: Vec<String>,
}

impl RequestBody {
    /// The validation that needs no stored state.
    pub(super) fn check(&self, name: &str) -> Result<(), Failure> {
        if self.user != name {
            let text = "User JSON name does not match the name in the URL";
            return Err(Failure::bad(text));
        }
        if self.sets_roles() && self.grants_or_revokes() {
            let text = "User JSON contains both roles and grant/revoke";
            return Err(Failure::bad(text));
        }
        for list in [&self.grant, &self.revoke].into_iter().chain(&self.roles) {
            check_list(list)?;
        }
        check_name(name)
    }

    fn sets_roles(&self) -> bool {
        self.roles.as_ref().is_some_and(|roles| !roles.is_empty())
    }

    fn grants_or_revokes(&self) -> bool {
        !self.grant.is_empty() || !self.revoke.is_empty()
    }
}

/// Encodes all users. Omits names that begin with `_`, and roles that do not exist.
pub(super) fn all(auth: &Auth) -> Vec<u8> {
    let mut shown = Vec::from_iter(auth.users());
    shown.retain(|(name, _)| !name.starts_with('_'));
    if shown.is_empty() {
        return b"{\"users\":null}\n".to_vec();
    }
    let mut out = b"{\"users\":".to_vec();
    json::array(&mut out, &shown, |out, (name, user)| {
        let mut roles = roles_of(name, user).unwrap_or_default();
        roles.retain(|role| roles::exists(auth, role));
        write_with_roles(out, auth, name, &roles);
    });
    out.extend_from_slice(b"}\n");
    out
}

pub(super) fn one(auth: &Auth, name: &str) -> Result<Vec<u8>, Failure> {
    let user = auth.users().get(name).ok_or_else(|| missing(name, "."))?;
    let roles = roles_of(name, user).unwrap_or_default();
    if let Some(role) = roles.iter().find(|role| !roles::exists(auth, role)) {
        return Err(roles::missing(role));
    }
    let mut out = Vec::new();
    write_with_roles(&mut out, auth, name, &roles);
    out.push(b'\n');
    Ok(out)
}

pub(super) fn put(auth: &Auth, request: &RequestBody) -> Result<Change, Failure> {
    let name = &request.user;
    match auth.users().get(name) {
        Some(user) if !request.sets_roles() => update(name, user, request),
        None if request.grants_or_revokes() => Err(missing(name, ".")),
        Some(_) | None if request.password.is_empty() => {
            let text = format!("auth: Cannot create user {name} with an empty password");
            Err(Failure::bad(text))
        }
        Some(_) => {
            let text = format!("auth: User {name} already exists.");
            Err(Failure::new(StatusCode::CONFLICT, text))
        }
        None => {
            let user = User {
                password: request.password.clone(),
                roles: request.roles.clone(),
            };
            let roles = roles_of(name, &user);
            // etcd responds with 201 only when the new user has no roles.
            let status = if request.sets_roles() {
                StatusCode::OK
            } else {
                StatusCode::CREATED
            };
            Ok(store_user(status, name, user, roles))
        }
    }
}

pub(super) fn remove(auth: &Auth, name: &str) -> Result<Change, Failure> {
    if name == Auth::ROOT && auth.is_enabled() {
        let text = "auth: Cannot delete root user while auth is enabled.";
        return Err(Failure::new(StatusCode::FORBIDDEN, text));
    }
    if !auth.users().contains_key(name) {
        return Err(missing(name, ""));
    }
    Ok(Change::without_body(vec![AuthEdit::User(
        name.to_owned(),
        None,
    )]))
}

fn update(name: &str, user: &User, request: &RequestBody) -> Result<Change, Failure> {
    let before = roles_of(name, user);
    let mut roles = before.clone().unwrap_or_default();
    roles.sort();
    roles.dedup();
    let conflict = |text| Err(Failure::new(StatusCode::CONFLICT, text));
    for role in &request.grant {
        match roles.binary_search(role) {
            Ok(_) => {
                return conflict(format!(
                    "auth: Granting duplicate role {role} for user {name}"
                ));
            }
            Err(position) => roles.insert(position, role.clone()),
        }
    }
    for role in &request.revoke {
        match roles.binary_search(role) {
            Ok(position) => drop(roles.remove(position)),
            Err(_) => {
                return conflict(format!(
                    "auth: Revoking ungranted role {role} for user {name}"
                ));
            }
        }
    }
    check_list(&roles)?;
    let roles = Some(roles);
    if request.password.is_empty() && roles == before {
        let text = "auth: User not updated. Use grant/revoke/password to update the user.";
        return Err(Failure::bad(text));
    }
    let password = if request.password.is_empty() {
        &user.password
    } else {
        &request.password
    };
    let user = User {
        password: password.clone(),
        roles: roles.clone(),
    };
    Ok(store_user(StatusCode::OK, name, user, roles))
}

fn roles_of(name: &str, user: &User) -> Option<Vec<String>> {
    let mut roles = user.roles.clone();
    if name == Auth::ROOT {
        let roles = roles.get_or_insert_default();
        if !roles.iter().any(|role| role == Auth::ROOT) {
            roles.push(Auth::ROOT.to_owned());
        }
    }
    roles
}

fn store_user(status: StatusCode, name: &str, user: User, roles: Option<Vec<String>>) -> Change {
    let mut document = b"{\"user\":".to_vec();
    json::string(&mut document, name.as_bytes());
    document.extend_from_slice(b",\"roles\":");
    write_names(&mut document, roles.as_deref());
    document.extend_from_slice(b"}\n");
    Change {
        edits: vec![AuthEdit::User(name.to_owned(), Some(user))],
        status,
        document,
    }
}

/// Encodes a user with its roles expanded. They must exist.
fn write_with_roles(out: &mut Vec<u8>, auth: &Auth, name: &str, roles: &[String]) {
    out.extend_from_slice(b"{\"user\":");
    json::string(out, name.as_bytes());
    if !roles.is_empty() {
        out.extend_from_slice(b",\"roles\":");
        json::array(out, roles, |out, role| roles::write(out, auth, role));
    }
    out.push(b'}');
}

/// The error for an unknown user. etcd ends it with a period everywhere except on deletion.
fn missing(name: &str, end: &str) -> Failure {
    Failure::missing(format!("auth: User {name} does not exist{end}"))
}

#[cfg(test)]
mod tests {
    use super::super::parse;
    use super::super::testing::Table;
    use super::*;

    /// The expected responses are those of etcd 3.4 to the same sequence of requests.
    #[test]
    fn users_are_changed_as_in_etcd() {
        let duplicate = "auth: Granting duplicate role r1 for user b";
        let not_updated = "auth: User not updated. Use grant/revoke/password to update the user.";
        let empty = "auth: Cannot create user b with an empty password";
        let mut table = Table::default();
        for (document, status, expected) in [
            (
                r#"{"user":"a","password":"x","roles":[]}"#,
                201,
                r#"{"user":"a","roles":[]}"#,
            ),
            (r#"{"user":"a"}"#, 400, not_updated),
            (
                r#"{"user":"b","password":"x"}"#,
                201,
                r#"{"user":"b","roles":null}"#,
            ),
            (r#"{"user":"b"}"#, 200, r#"{"user":"b","roles":[]}"#),
            (r#"{"user":"b"}"#, 400, not_updated),
            (r#"{"user":"b","grant":["r1","r1"]}"#, 409, duplicate),
            (
                r#"{"user":"b","grant":["r2"],"revoke":["r2"]}"#,
                400,
                not_updated,
            ),
            (
                r#"{"user":"b","revoke":["r2"]}"#,
                409,
                "auth: Revoking ungranted role r2 for user b",
            ),
            (
                r#"{"user":"b","password":"y","grant":["r5","r4"]}"#,
                200,
                r#"{"user":"b","roles":["r4","r5"]}"#,
            ),
            (r#"{"user":"b","roles":["z"]}"#, 400, empty),
            (
                r#"{"user":"b","password":"y","roles":["z"]}"#,
                409,
                "auth: User b already exists.",
            ),
            (
                r#"{"user":"c","password":"x","roles":["z","z","a"]}"#,
                200,
                r#"{"user":"c","roles":["z","z","a"]}"#,
            ),
            (
                r#"{"user":"c","grant":["q"]}"#,
                200,
                r#"{"user":"c","roles":["a","q","z"]}"#,
            ),
            (
                r#"{"user":"d","password":"x","grant":["q"]}"#,
                404,
                "auth: User d does not exist.",
            ),
            (
                r#"{"user":"root","password":"x","roles":["dev"]}"#,
                200,
                r#"{"user":"root","roles":["dev","root"]}"#,
            ),
            (
                r#"{"user":"root","grant":["root"]}"#,
                409,
                "auth: Granting duplicate role root for user root",
            ),
            (
                r#"{"user":"root","revoke":["root"]}"#,
                200,
                r#"{"user":"root","roles":["dev"]}"#,
            ),
            (
                r#"{"user":"root","revoke":["dev"]}"#,
                200,
                r#"{"user":"root","roles":["root"]}"#,
            ),
        ] {
            let request: RequestBody = parse(document.as_bytes()).expect(document);
            let change = put(table.auth(), &request);
            let (found, text) = table.apply(change);
            assert_eq!((found, text.trim_end()), (status, expected), "{document}");
        }
    }

    #[test]
    fn an_invalid_user_is_refused_first() {
        let check = |document: &str, name: &str| {
            let request: RequestBody = parse(document.as_bytes()).expect(document);
            request.check(name).is_ok()
        };
        assert!(check(r#"{"user":"a"}"#, "a"));
        assert!(!check(r#"{"user":"a"}"#, "b"));
        assert!(check(r#"{"user":"a","roles":[],"grant":["x"]}"#, "a"));
        assert!(!check(r#"{"user":"a","roles":["y"],"grant":["x"]}"#, "a"));
        let long = "x".repeat(Auth::NAME_BYTES_MAX + 1);
        assert!(!check(&format!(r#"{{"user":"{long}"}}"#), &long));
    }
}
