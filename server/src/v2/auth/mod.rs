//! `/v2/auth`: user and role management.
//!
//! A change is computed from a snapshot of the users and roles, and applied only if they are
//! unchanged at its log position. Otherwise it is computed again.

mod roles;
mod users;

use bytes::Bytes;
use http::request::Parts;
use http::{Method, StatusCode};
use quorate_core::RequestError;
use quorate_core::session::{Need, Permit};
use quorate_core::store::{Auth, AuthEdit, Role};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::json;
use super::members::with_cluster_id;
use crate::auth::driver::proposed;
use crate::auth::moving::refuse_during_move;
use crate::auth::passwords::PasswordError;
use crate::auth::{LIST_BYTES_MAX, LIST_MAX};
use crate::http::reply::{self, Failure, Reply};
use crate::member::Member;

const ALLOW_ONE: &str = "GET,PUT,DELETE";

#[derive(Clone, Debug, PartialEq, Eq)]
struct Change {
    edits: Vec<AuthEdit>,
    status: StatusCode,
    document: Vec<u8>,
}

impl Change {
    fn without_body(edits: Vec<AuthEdit>) -> Self {
        Self {
            edits,
            status: StatusCode::OK,
            document: Vec::new(),
        }
    }
}

/// Handles a request. `rest` is the path after `/v2/auth`.
pub(crate) async fn handle<B>(member: &Member, head: &Parts, rest: &[u8], body: B) -> Reply
where
    B: http_body::Body<Data = Bytes> + Unpin,
{
    let rest = String::from_utf8_lossy(rest);
    // A trailing slash is ignored, except after `enable`.
    let names: Vec<&str> = rest.strip_suffix('/').unwrap_or(&rest).split('/').collect();
    let method = &head.method;
    let result = match names[..] {
        ["", "enable"] if !rest.ends_with('/') => match *method {
            Method::GET => Ok(enabled(member)),
            Method::PUT | Method::DELETE => {
                let enable = *method == Method::PUT;
                serve_change(member, head, |auth| set_enabled(auth, enable)).await
            }
            _ => return reply::not_allowed(ALLOW_ONE),
        },
        ["", "users" | "roles"] if *method != Method::GET => return reply::not_allowed("GET"),
        ["", "users"] => serve_read(member, head, |auth| Ok(users::all(auth))).await,
        ["", "roles"] => serve_read(member, head, |auth| Ok(roles::all(auth))).await,
        ["", kind @ ("users" | "roles"), name] => match *method {
            Method::GET if kind == "users" => {
                serve_read(member, head, |auth| users::one(auth, name)).await
            }
            Method::GET => serve_read(member, head, |auth| roles::one(auth, name)).await,
            Method::DELETE if kind == "users" => {
                serve_change(member, head, |auth| users::remove(auth, name)).await
            }
            Method::DELETE => serve_change(member, head, |auth| roles::remove(auth, name)).await,
            Method::PUT if kind == "users" => put_user(member, head, name, body).await,
            Method::PUT => put_role(member, head, name, body).await,
            _ => return reply::not_allowed(ALLOW_ONE),
        },
        ["", "users" | "roles", ..] => return Failure::bad("Invalid path").reply(),
        _ => return reply::not_found(),
    };
    with_cluster_id(member, result)
}

fn enabled(member: &Member) -> Reply {
    let enabled = member.node.auth().is_enabled();
    reply::json(StatusCode::OK, format!("{{\"enabled\":{enabled}}}\n"))
}

/// A missing guest role is created empty. etcd gives it all keys, but here that would include the
/// keys for which v3 demands a login.
fn set_enabled(auth: &Auth, enable: bool) -> Result<Change, Failure> {
    let conflict = |text| Err(Failure::new(StatusCode::CONFLICT, text));
    match (auth.is_enabled(), enable) {
        (true, true) => return conflict("auth: already enabled"),
        (false, false) => return conflict("auth: already disabled"),
        (false, true) if !auth.users().contains_key(Auth::ROOT) => {
            return conflict("auth: No root user available, please create one");
        }
        (_, _) => {}
    }
    let mut edits = vec![AuthEdit::Enabled(enable)];
    if enable && !auth.admits_guests() {
        edits.push(AuthEdit::GuestAccess(true));
    }
    if enable && !auth.roles().contains_key(Auth::GUEST) {
        let role = Role {
            read: Some(Vec::new()),
            write: Some(Vec::new()),
        };
        edits.push(AuthEdit::Role(Auth::GUEST.to_owned(), Some(role)));
    }
    Ok(Change::without_body(edits))
}

async fn put_user<B>(member: &Member, head: &Parts, name: &str, body: B) -> Result<Reply, Failure>
where
    B: http_body::Body<Data = Bytes> + Unpin,
{
    member.admit_root(head).await?;
    let mut request: users::RequestBody = read(member, head, body).await?;
    request.check(name)?;
    if !request.password.is_empty() {
        let hash = member.passwords.hash(std::mem::take(&mut request.password));
        request.password = hash.await.map_err(|error| match error {
            PasswordError::Busy => Failure::busy(error.to_string()),
            PasswordError::Unfit | PasswordError::TooLong => Failure::bad(error.to_string()),
        })?;
    }
    serve_change(member, head, |auth| users::put(auth, &request)).await
}

async fn put_role<B>(member: &Member, head: &Parts, name: &str, body: B) -> Result<Reply, Failure>
where
    B: http_body::Body<Data = Bytes> + Unpin,
{
    member.admit_root(head).await?;
    let request: roles::RequestBody = read(member, head, body).await?;
    request.check(name)?;
    serve_change(member, head, |auth| roles::put(auth, &request)).await
}

async fn serve_read(
    member: &Member,
    head: &Parts,
    show: impl Fn(&Auth) -> Result<Vec<u8>, Failure>,
) -> Result<Reply, Failure> {
    let permit = member.admit_root(head).await?;
    Ok(reply::json(StatusCode::OK, show(permit.auth())?))
}

async fn serve_change(
    member: &Member,
    head: &Parts,
    decide: impl Fn(&Auth) -> Result<Change, Failure>,
) -> Result<Reply, Failure> {
    // Changes to users and roles run one at a time. Only root may join that queue.
    member.admit_root(head).await?;
    let turn = member.node.auth_turn().await;
    let _turn = turn.map_err(|error| Failure::busy(format!("quorate: {error}")))?;
    let propose = |permit: Permit| {
        let change = refuse_during_move(permit.auth()).and_then(|()| decide(permit.auth()));
        async move {
            let change = change?;
            let result = member
                .node_for(&head.headers)
                .propose(permit.edit(change.edits))
                .await;
            Ok::<_, Failure>(result.map(|_| reply::json(change.status, change.document)))
        }
    };
    let authorizer = member.authorizer(head);
    let result = authorizer.run(Need::Root, propose, proposed).await??;
    result.map_err(|error| {
        if matches!(error, RequestError::Busy | RequestError::DiskFull) {
            Failure::busy(format!("quorate: {error}"))
        } else {
            Failure::refused(format!("quorate: {error}"))
        }
    })
}

/// Parses the first JSON document of a body, regardless of its content type. As in Go, field names
/// are case-insensitive.
async fn read<T, B>(member: &Member, head: &Parts, body: B) -> Result<T, Failure>
where
    T: DeserializeOwned,
    B: http_body::Body<Data = Bytes> + Unpin,
{
    // A role may list thousands of paths.
    const BYTES_MAX: usize = 1 << 20;
    let body = member.intake.read_document(head, body, BYTES_MAX).await;
    let body = body.map_err(|error| Failure::bad(error.to_string()))?;
    parse(&body).ok_or_else(|| Failure::bad("Invalid JSON in request body."))
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Option<T> {
    let mut documents = serde_json::Deserializer::from_slice(body).into_iter::<Value>();
    let document = match documents.next()?.ok()? {
        // As in Go, `null` leaves all fields at their defaults.
        Value::Null => Value::Object(serde_json::Map::new()),
        document @ Value::Object(_) => lower_case(document),
        Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Array(_) => return None,
    };
    serde_json::from_value(document).ok()
}

fn lower_case(document: Value) -> Value {
    let Value::Object(fields) = document else {
        return document;
    };
    let fields = fields.into_iter().filter(|(_, value)| !value.is_null());
    let fields = fields.map(|(name, value)| (name.to_lowercase(), lower_case(value)));
    Value::Object(fields.collect())
}

/// Writes a list of names, or `null` if it was never set, as etcd does.
fn write_names(out: &mut Vec<u8>, names: Option<&[String]>) {
    let Some(names) = names else {
        return out.extend_from_slice(b"null");
    };
    json::array(out, names, |out, name| json::string(out, name.as_bytes()));
}

fn check_name(name: &str) -> Result<(), Failure> {
    let limit = Auth::NAME_BYTES_MAX;
    if name.len() <= limit {
        return Ok(());
    }
    Err(Failure::bad(format!(
        "quorate: a name has at most {limit} bytes"
    )))
}

/// Refuses an oversized list. Applied both to a request's lists and to the merged result.
fn check_list(list: &[String]) -> Result<(), Failure> {
    let bytes: usize = list.iter().map(String::len).sum();
    if list.len() <= LIST_MAX && bytes <= LIST_BYTES_MAX {
        return Ok(());
    }
    let text = format!("quorate: a list has at most {LIST_MAX} names, and {LIST_BYTES_MAX} bytes");
    Err(Failure::bad(text))
}

#[cfg(test)]
mod testing {
    use super::*;
    use quorate_core::Index;
    use quorate_core::store::Store;
    use quorate_core::store::{Command, Operation};
    use quorate_core::{ClusterTime, LogId, Term};

    #[derive(Debug, Default)]
    pub(super) struct Table(Store);

    impl Table {
        pub(super) fn auth(&self) -> &Auth {
            self.0.auth()
        }

        pub(super) fn apply(&mut self, change: Result<Change, Failure>) -> (u16, String) {
            let change = match change {
                Ok(change) => change,
                Err(failure) => {
                    let (status, text) = failure.into_parts();
                    return (status.as_u16(), text);
                }
            };
            let id = LogId {
                term: Term(1),
                index: Index(self.0.applied().index.0 + 1),
            };
            let command = Command {
                client: None,
                admitted: Some(self.auth().changed()),
                operation: Operation::Authorize(change.edits),
            };
            let applied = self.0.apply(id, ClusterTime::ZERO, &command);
            applied.expect("the change was validated against this state");
            let text = String::from_utf8(change.document).expect("JSON");
            (change.status.as_u16(), text)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::testing::Table;
    use super::*;

    #[test]
    fn enabling_needs_a_root_user_and_creates_an_empty_guest_role() {
        let mut table = Table::default();
        let mut toggle = |enable| table.apply(set_enabled(table.auth(), enable));
        assert_eq!(toggle(false), (409, "auth: already disabled".into()));
        let missing = "auth: No root user available, please create one";
        assert_eq!(toggle(true), (409, missing.into()));
        let root = parse(br#"{"user":"root","password":"x"}"#).expect("a user");
        let change = users::put(table.auth(), &root);
        assert_eq!(table.apply(change).0, 201);
        let mut toggle = |enable| table.apply(set_enabled(table.auth(), enable));
        assert_eq!(toggle(true), (200, String::new()));
        assert_eq!(toggle(true), (409, "auth: already enabled".into()));
        assert_eq!(toggle(false), (200, String::new()));
        let guest = &table.auth().roles()["guest"];
        assert_eq!([&guest.read, &guest.write], [&Some(Vec::new()); 2]);
    }

    #[test]
    fn documents_are_read_as_go_reads_them() {
        let name = |text: &str| parse::<users::RequestBody>(text.as_bytes()).map(|it| it.user);
        for (text, expected) in [
            (r#"{"USER":"a","x":1} rest"#, Some("a")),
            (r#"{"user":"a","roles":null}"#, Some("a")),
            ("null", Some("")),
            ("{}", Some("")),
            ("", None),
            ("[]", None),
            (r#"{"user":5}"#, None),
        ] {
            assert_eq!(name(text).as_deref(), expected, "{text}");
        }
    }
}
