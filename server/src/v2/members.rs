//! `/v2/members` and `/v2/machines`: the cluster's member list.

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderValue, Method, StatusCode, header};
use quorate_core::{Founder, NodeId};
use serde::Serialize;
use serde_json::{Map, Value};

use super::headers;
use crate::http::reply::{self, Failure, Reply};
use crate::state::App;
use crate::version;

/// The methods served.
const ALLOW: &str = "GET,POST,DELETE,PUT";

/// What a well-formed change is told.
const NOT_SERVED: &str = "quorate: members cannot be changed in this version";

/// A member as documents show it.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Member {
    id: String,
    name: String,
    #[serde(rename = "peerURLs")]
    peer_urls: Vec<String>,
    #[serde(rename = "clientURLs")]
    client_urls: Vec<String>,
}

/// All members, by id.
#[derive(Debug, Serialize)]
struct Members {
    members: Vec<Member>,
}

/// Answers a request for what follows `/v2/members`.
pub async fn serve<B>(app: &App, head: &Parts, rest: &[u8], body: B) -> Reply
where
    B: http_body::Body<Data = Bytes> + Unpin,
{
    if !matches!(
        head.method,
        Method::GET | Method::POST | Method::PUT | Method::DELETE
    ) {
        return reply::not_allowed(ALLOW);
    }
    if head.method != Method::GET
        && let Err(denied) = app.admit_root(head).await
    {
        return Failure::from(denied).reply();
    }
    let of_all = matches!(rest, b"" | b"/");
    let answered = match head.method {
        Method::GET => list(app, rest).await,
        Method::PUT | Method::DELETE if of_all => Ok(reply::method_not_allowed()),
        Method::POST => add(app, head, body).await,
        Method::PUT => update(app, head, rest, body).await,
        _ => remove(app, rest),
    };
    let mut reply = answered.unwrap_or_else(|failure| failure.reply());
    let cluster = app.cluster_id.clone();
    reply.headers_mut().insert(headers::CLUSTER_ID, cluster);
    reply
}

/// A member as peers of etcd show it.
#[derive(Debug, Serialize)]
struct Peer {
    id: u64,
    #[serde(rename = "peerURLs")]
    peer_urls: Vec<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    name: String,
    #[serde(rename = "clientURLs", skip_serializing_if = "Vec::is_empty")]
    client_urls: Vec<String>,
}

/// What is asked for by peer URLs: `/members`, by which a proxy finds out where clients are served,
/// and `/version`.
pub async fn for_peers(app: &App, head: &Parts) -> Reply {
    if head.uri.path() == "/version" {
        return version::serve(&head.method);
    }
    if head.method != Method::GET {
        return reply::not_allowed("GET");
    }
    let peer = |member: Member| Peer {
        id: u64::from_str_radix(&member.id, 16).expect("an id in hexadecimal"),
        peer_urls: member.peer_urls,
        name: member.name,
        client_urls: member.client_urls,
    };
    let peers: Vec<_> = members(app).await.into_iter().map(peer).collect();
    let mut reply = document(&peers);
    let cluster = app.cluster_id.clone();
    reply.headers_mut().insert(headers::CLUSTER_ID, cluster);
    reply
}

/// `GET /v2/machines`: the URLs of all members.
pub async fn machines(app: &App, method: &Method) -> Reply {
    if !matches!(*method, Method::GET | Method::HEAD) {
        return reply::not_allowed("GET,HEAD");
    }
    let members = members(app).await;
    let mut urls: Vec<_> = members.into_iter().flat_map(|m| m.client_urls).collect();
    urls.sort();
    reply::full(StatusCode::OK, reply::TEXT, urls.join(", "))
}

async fn list(app: &App, rest: &[u8]) -> Result<Reply, Failure> {
    match rest {
        b"" | b"/" => {
            let members = members(app).await;
            Ok(document(&Members { members }))
        }
        b"/leader" => {
            let view = app.node.view().await.ok();
            let leader = view.and_then(|view| view.status.leader);
            let leader = leader.map(|id| id.to_string());
            let members = members(app).await;
            let found = members.iter().find(|m| Some(&m.id) == leader.as_ref());
            let during = || Failure::new(StatusCode::SERVICE_UNAVAILABLE, "During election");
            found.map(document).ok_or_else(during)
        }
        _ => Err(Failure::missing("Not found")),
    }
}

async fn add<B>(app: &App, head: &Parts, body: B) -> Result<Reply, Failure>
where
    B: http_body::Body<Data = Bytes> + Unpin,
{
    let urls = wanted(app, head, body).await?;
    check_free(app, &urls, None)?;
    Err(Failure::refused(NOT_SERVED))
}

async fn update<B>(app: &App, head: &Parts, rest: &[u8], body: B) -> Result<Reply, Failure>
where
    B: http_body::Body<Data = Bytes> + Unpin,
{
    let id = parse_id(rest)?;
    let urls = wanted(app, head, body).await?;
    let Some(founder) = app.node.birth().founder(id) else {
        return Err(unknown(&id.to_string()));
    };
    check_free(app, &urls, Some(founder))?;
    if sorted(&urls) == sorted(&founder.peer_urls) {
        return Ok(reply::empty(StatusCode::NO_CONTENT));
    }
    Err(Failure::refused(NOT_SERVED))
}

fn remove(app: &App, rest: &[u8]) -> Result<Reply, Failure> {
    let id = parse_id(rest)?;
    if app.node.birth().founder(id).is_none() {
        return Err(unknown(&id.to_string()));
    }
    if app.node.birth().founders.len() > 1 {
        return Err(Failure::refused(NOT_SERVED));
    }
    // etcd's own words: nobody would be left to ask.
    let mut reply = Failure::refused("Internal Server Error").reply();
    let reason = HeaderValue::from_static("the only member cannot be removed");
    reply.headers_mut().insert(headers::REASON, reason);
    Ok(reply)
}

/// Whether nobody has one of these URLs, besides the member that asks for them.
fn check_free(app: &App, urls: &[String], but: Option<&Founder>) -> Result<(), Failure> {
    let others = app.node.birth().founders.iter();
    let others = others.filter(|founder| but.is_none_or(|but| but.disk != founder.disk));
    if others
        .flat_map(|f| &f.peer_urls)
        .any(|url| urls.contains(url))
    {
        let text = "membership: peerURL exists";
        return Err(Failure::new(StatusCode::CONFLICT, text));
    }
    Ok(())
}

fn sorted(urls: &[String]) -> Vec<String> {
    let mut urls = urls.to_vec();
    urls.sort();
    urls
}

/// The members in order of their ids: those that founded the cluster, as they published themselves.
async fn members(app: &App) -> Vec<Member> {
    let published = app.node.view().await.map(|view| view.members);
    let published = published.unwrap_or_default();
    let mut members: Vec<_> = app.node.birth().nodes().collect();
    members.sort_by_key(|&(id, _)| id);
    let member = |(id, founder): (NodeId, &Founder)| {
        let published = published.get(&id);
        Member {
            id: id.to_string(),
            name: published.map_or_else(String::new, |member| member.name.clone()),
            peer_urls: sorted(&founder.peer_urls),
            client_urls: published.map_or_else(Vec::new, |member| sorted(&member.client_urls)),
        }
    };
    members.into_iter().map(member).collect()
}

/// Reads what a change asks for.
///
/// # Errors
/// The answer to what is not well-formed, in etcd's order of checks.
async fn wanted<B>(app: &App, head: &Parts, body: B) -> Result<Vec<String>, Failure>
where
    B: http_body::Body<Data = Bytes> + Unpin,
{
    let kind = head.headers.get(header::CONTENT_TYPE);
    let kind = media_type(&String::from_utf8_lossy(
        kind.map_or(b"", HeaderValue::as_bytes),
    ));
    if kind != "application/json" {
        let text = format!("Bad Content-Type {kind}, accept application/json");
        return Err(Failure::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, text));
    }
    let waits = head.headers.contains_key(header::EXPECT);
    let body = app.intake.read(body, waits).await;
    let body = body.map_err(|error| Failure::bad(error.to_string()))?;
    let wanted = peer_urls(&body).map_err(Failure::bad)?;
    if wanted.is_empty() {
        return Err(Failure::bad("no valid URLs given"));
    }
    let urls: Vec<_> = wanted.iter().map(|url| url.trim().to_owned()).collect();
    for url in &urls {
        check_url(url).map_err(Failure::bad)?;
    }
    Ok(urls)
}

/// The `peerURLs` of a document, whatever the case of that name; other fields are ignored.
fn peer_urls(body: &[u8]) -> Result<Vec<String>, String> {
    if body.trim_ascii().is_empty() {
        return Err("unexpected end of JSON input".to_owned());
    }
    let document = serde_json::from_slice::<Map<String, Value>>(body);
    let document = document.map_err(|error| error.to_string())?;
    let mut fields = document.into_iter();
    let urls = fields.find(|(name, _)| name.eq_ignore_ascii_case("peerURLs"));
    let urls = urls.map_or(Value::Null, |(_, urls)| urls);
    let urls = serde_json::from_value::<Option<Vec<String>>>(urls);
    Ok(urls.map_err(|error| error.to_string())?.unwrap_or_default())
}

/// As etcd reads it: as it is, unless parameters follow.
fn media_type(header: &str) -> String {
    match header.split_once(';') {
        None => header.to_owned(),
        Some((kind, _)) => kind.trim().to_lowercase(),
    }
}

fn check_url(url: &str) -> Result<(), String> {
    if url.starts_with(|first: char| !first.is_ascii_alphabetic())
        && url
            .split('/')
            .next()
            .is_some_and(|first| first.contains(':'))
    {
        let what = "first path segment in URL cannot contain colon";
        return Err(format!("parse {url:?}: {what}"));
    }
    let scheme = format!("URL scheme must be http, https, unix, or unixs: {url}");
    let (kind, rest) = url.split_once("://").ok_or_else(|| scheme.clone())?;
    match kind {
        "http" | "https" => {}
        "unix" | "unixs" => return Ok(()),
        _ => return Err(scheme),
    }
    let host = rest.find(['/', '?', '#']).map_or(rest, |end| &rest[..end]);
    let port = host.rsplit_once(':').map(|(_, port)| port);
    let Some(port) = port.filter(|port| !port.contains(']')) else {
        return Err(format!(
            "URL address does not have the form \"host:port\": {url}"
        ));
    };
    if !port.bytes().all(|byte| byte.is_ascii_digit()) {
        let port = format!(":{port}");
        return Err(format!("parse {url:?}: invalid port {port:?} after host"));
    }
    if rest[host.len()..].starts_with('/') {
        return Err(format!("URL must not contain a path: {url}"));
    }
    Ok(())
}

/// The id in the path of a request.
fn parse_id(rest: &[u8]) -> Result<NodeId, Failure> {
    let text = String::from_utf8_lossy(rest.strip_prefix(b"/").unwrap_or(rest)).into_owned();
    // No sign: what the standard library takes, etcd does not.
    let digits = text.bytes().all(|b| b.is_ascii_hexdigit());
    match u64::from_str_radix(&text, 16) {
        Ok(id) if digits => Ok(NodeId(id)),
        Ok(_) | Err(_) => Err(unknown(&text)),
    }
}

fn unknown(id: &str) -> Failure {
    Failure::missing(format!("No such member: {id}"))
}

fn document(value: &impl Serialize) -> Reply {
    let mut document = serde_json::to_vec(value).expect("strings and lists");
    document.push(b'\n');
    reply::json(StatusCode::OK, document)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_checked_in_etcds_words() {
        for good in [
            "http://127.0.0.1:9",
            "https://[::1]:2380",
            "unix://localhost:1",
        ] {
            assert_eq!(check_url(good), Ok(()), "{good}");
        }
        for (url, words) in [
            ("foo", "URL scheme must be http, https, unix, or unixs: "),
            (
                "ftp://127.0.0.1:9",
                "URL scheme must be http, https, unix, or unixs: ",
            ),
            (
                "http://127.0.0.1",
                "URL address does not have the form \"host:port\": ",
            ),
            (
                "http://[::1]",
                "URL address does not have the form \"host:port\": ",
            ),
            ("http://127.0.0.1:9/path", "URL must not contain a path: "),
        ] {
            assert_eq!(check_url(url), Err(format!("{words}{url}")));
        }
    }

    #[test]
    fn what_is_no_url_at_all_is_told_in_gos_words() {
        assert_eq!(
            check_url("127.0.0.1:2380"),
            Err(
                "parse \"127.0.0.1:2380\": first path segment in URL cannot contain colon"
                    .to_owned()
            )
        );
        assert_eq!(
            check_url("http://127.0.0.1:x"),
            Err("parse \"http://127.0.0.1:x\": invalid port \":x\" after host".to_owned())
        );
    }

    #[test]
    fn the_type_is_taken_as_it_is_unless_parameters_follow() {
        for (header, kind) in [
            ("application/json", "application/json"),
            ("Application/JSON; charset=utf-8", "application/json"),
            ("Text/Plain", "Text/Plain"),
            ("", ""),
        ] {
            assert_eq!(media_type(header), kind);
        }
    }

    #[test]
    fn urls_are_read_as_go_reads_them() {
        let read = |text: &str| peer_urls(text.as_bytes());
        let one = Ok(vec!["a".to_owned()]);
        assert_eq!(read(r#"{"peerURLs": ["a"], "name": 7}"#), one);
        assert_eq!(read(r#"{"PeerURLs": ["a"]}"#), one);
        assert_eq!(read(r#"{"peerURLs": null}"#), Ok(vec![]));
        assert_eq!(read("{}"), Ok(vec![]));
        for bad in ["", "[]", "{", "{} x", r#"{"peerURLs": "a"}"#] {
            assert!(read(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn ids_are_hexadecimal() {
        assert_eq!(parse_id(b"/00fF").ok(), Some(NodeId(255)));
        for bad in [&b"/xyz"[..], b"/+f", b"/f/", b"/", b"/12345678901234567"] {
            assert!(parse_id(bad).is_err(), "{}", bad.escape_ascii());
        }
    }
}
