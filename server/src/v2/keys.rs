//! `/v2/keys`: reads and writes.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::Either;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use http::request::Parts;
use http::{HeaderValue, Method, StatusCode, header};
use http_body::Frame;
use http_body_util::StreamBody;
use quorate_core::RequestError;
use quorate_core::replica::Impairment;
use quorate_core::session::{
    Authorization, Completion, Demand, Need, Permit, Quotas, WatchGuard, WriteWeight,
};
use quorate_core::store::{
    Access, Action, Append, Body, ClientRequest, Command, Compare, Consistency, Content, Delete,
    Event, Operation, Path, Put, Query, Response, Scope, Value, When,
};
use quorate_runtime::Node;
use quorate_runtime::internal::{LazyRead, Owner};
use ring::digest;

use super::error::{Code, Error};
use super::params::{self, Params};
use super::{event_stream, headers, json, listing, watch};
use crate::admission::{Limit, Record, Stopped, rules};
use crate::auth::authorize::{self, Denied};
use crate::auth::caller::certificate_name;
use crate::auth::driver::{proposed, run_with};
use crate::auth::moving::ONLY_V3;
use crate::auth::revocation::WatchAccess;
use crate::config::LocalReads;
use crate::http::body::{self, Aborted};
use crate::http::body_reader::ByteBody;
use crate::http::client_library::needs_broken_connection;
use crate::http::reply::{self, Reply};
use crate::http::streaming::CHUNK_BYTES;
use crate::member::Member;
use crate::telemetry::timing::{Kind, RequestTimer};
use crate::usage::Name;

const ALLOW: &str = "HEAD,GET,PUT,POST,DELETE";

/// Larger forms are parsed on another thread, where they cannot delay heartbeats.
const INLINE_FORM_BYTES_MAX: usize = 64 << 10;

/// A larger value waits for its memory in the client budget before it is encoded.
const UNCHECKED_VALUE_BYTES_MAX: usize = 8 << 10;

/// Some clients change members only after a broken connection, and then retry without a pause.
/// Their refusal stays open this long before it is aborted, so that they do not spin.
const BREAK_DELAY: Duration = Duration::from_millis(100);

/// Handles a keys request. `key` is the decoded, canonical path after `/v2/keys`.
pub(crate) async fn serve_key<B>(
    member: &Member,
    head: &Parts,
    key: &[u8],
    body: B,
    timer: &mut RequestTimer,
) -> Reply
where
    B: http_body::Body<Data = Bytes> + Unpin,
{
    if !is_allowed_method(&head.method) {
        return reply::not_allowed(ALLOW);
    }
    let mut reply = match handle(member, head, key, body, timer).await {
        Ok(reply) => reply,
        Err(error) => {
            let is_read = matches!(head.method, Method::GET | Method::HEAD);
            if Record::of(head).and_then(|it| it.limit()) == Some(Limit::Quota) {
                // 403, because after a 5xx clients try every member and then report an outage.
                let mut reply = refusal(&error);
                *reply.status_mut() = StatusCode::FORBIDDEN;
                reply.headers_mut().remove(header::RETRY_AFTER);
                reply
            } else if error.code == Code::Busy
                || error == RequestError::Stopping.into()
                || is_read && error == RequestError::Dropped.into()
            {
                refuse_for_failover(member, head, error)
            } else {
                refusal(&error)
            }
        }
    };
    let cluster = member.cluster_id.clone();
    reply.headers_mut().insert(headers::CLUSTER_ID, cluster);
    reply
}

/// Refuses a request that has had no effect. If this member has stepped aside or is stopping, the
/// response makes the client try another member.
fn refuse_for_failover(member: &Member, head: &Parts, error: Error) -> Reply {
    let limit = match member.node.impairment() {
        Some(_) => Some(Limit::SteppedAside),
        None => (error == RequestError::Busy.into()).then_some(Limit::Pending),
    };
    if let (Some(record), Some(limit)) = (Record::of(head), limit)
        && record.limit().is_none()
    {
        record.refuse(limit);
    }
    // Replace the text of an overload with the real cause.
    let cause = stepped_aside(member).filter(|_| error == RequestError::Busy.into());
    let error = cause.map_or(error, |cause| Error::new(Code::Busy, cause));
    let reply = refusal(&error);
    let is_leaving = member.node.impairment().is_some() || error == RequestError::Stopping.into();
    if !is_leaving || !needs_broken_connection(&head.headers) {
        return reply;
    }
    // This client changes members only after a broken connection, so abort the response.
    let document = stream::iter([Ok(Frame::data(Bytes::from(error.document())))]);
    let abort = stream::once(tokio::time::sleep(BREAK_DELAY)).map(|()| Err(Aborted));
    reply.map(|_| body::Body::streamed(StreamBody::new(document.chain(abort))))
}

/// Why this member refuses requests as if it were overloaded, if it is lagging or corrupt.
pub(crate) fn stepped_aside(member: &Member) -> Option<String> {
    use Impairment::{Corrupt, DirectoryLost, Lagging};
    let cause = member.node.impairment();
    let cause = cause.filter(|it| matches!(it, Lagging | Corrupt | DirectoryLost))?;
    Some(format!(
        "quorate: this member has stepped aside because {cause}; use another member"
    ))
}

async fn handle(
    member: &Member,
    head: &Parts,
    key: &[u8],
    body: impl ByteBody,
    timer: &mut RequestTimer,
) -> Result<Reply, Error> {
    let params = read_params(member, head, body).await?;
    if member.node.impairment() == Some(Impairment::Corrupt) {
        // Core would still serve a local read from the corrupt data.
        return Err(RequestError::Busy.into());
    }
    let path = path(key)?;
    let is_read = matches!(head.method, Method::GET | Method::HEAD);
    if let Some(record) = Record::of(head) {
        record.facts(|facts| (facts.key, facts.is_write) = (Some(Name::new(key)), !is_read));
    }
    let access = Access {
        key,
        write: !is_read,
        recursive: params.recursive,
    };
    if !(is_read && params.wait) {
        timer.understood(Kind::of(&head.method, params.quorum == Some(true)));
    }
    if !is_read {
        write(member, head, access, path, &params, timer).await
    } else if params.wait {
        Box::pin(start_watch(member, head, access, &path, &params)).await
    } else {
        get(member, head, access, &path, &params, timer).await
    }
}

async fn start_watch(
    member: &Member,
    head: &Parts,
    access: Access<'_>,
    path: &Path,
    params: &Params,
) -> Result<Reply, Error> {
    let start = |permit: Permit| async move {
        let guard = WatchGuard::new(access, &permit);
        let access = WatchAccess::new(&member.node, &member.passwords, head, guard);
        let started = watch::serve(member, path.clone(), params, permit.kinds(), head).await;
        started.map(|reply| watch::revocable(reply, access, &head.headers))
    };
    let authorizer = member.authorizer(head);
    let started = authorizer.run(Need::Watch(access), start, |_| Completion::Done);
    match started.await {
        Err(Denied::Busy) if event_stream::is_wanted(&head.headers) => {
            Ok(watch::put_off(&Denied::Busy.into()))
        }
        started => started?,
    }
}

async fn write(
    member: &Member,
    head: &Parts,
    access: Access<'_>,
    path: Path,
    params: &Params,
    timer: &mut RequestTimer,
) -> Result<Reply, Error> {
    let (operation, path) = (&operation(&head.method, path.clone(), params), &path);
    // A malformed ID is reported only after authorization, inside `propose`.
    let client = &client_request(head);
    let need = Need::Write {
        access,
        operation,
        has_id: matches!(client, Ok(Some(_))),
    };
    let node = &member.node_for(&head.headers);
    let propose = |permit: Permit| async move {
        if permit.auth().move_state().is_some() {
            return Err(Error::new(Code::RootIsReadOnly, ONLY_V3));
        }
        let command = permit.write(client.clone()?, operation.clone());
        let command = command.ok_or(Denied::Credentials)?;
        if permit.auth().rules().is_empty()
            && let Some(record) = Record::of(head)
            && let Some(_turn) = record.try_start_write(node, WriteWeight::of_command(&command))
        {
            return Ok(node.propose(command).await);
        }
        Box::pin(propose_under_limits(
            member, head, node, &permit, path, command,
        ))
        .await
    };
    let (mut state, authorizer) = (Authorization::default(), member.authorizer(head));
    let result = run_with(
        &mut state,
        &member.node,
        &authorizer,
        need,
        propose,
        proposed,
    )
    .await;
    let result = match result {
        // The write was submitted, and then denied on a retry. The first attempt may have taken
        // effect, so report an unknown outcome: a denial would promise that nothing was written.
        Err(_) if state.may_have_written() => Err(RequestError::Dropped),
        result => result??,
    };
    timer.answered();
    let response = match result {
        Err(error @ RequestError::NotLeader { .. }) => {
            return Ok(refuse_for_failover(member, head, error.into()));
        }
        result => result?,
    };
    member.calendar.observe(response.header.now);
    Ok(write_reply(member, params, &response))
}

/// Waits for the write's rates and for the write window, and then proposes it within its quotas.
async fn propose_under_limits(
    member: &Member,
    head: &Parts,
    node: &Node,
    permit: &Permit,
    path: &Path,
    command: Command,
) -> Result<Result<Response, RequestError>, Error> {
    pace(member, head, permit, path, Some(&command)).await?;
    let has_quota = Quotas::apply_to_command(permit.auth().rules(), &command);
    let weight = WriteWeight::of_command(&command);
    let proposal = {
        let (node, record) = (node.clone(), Record::of(head).cloned());
        async move {
            if has_quota {
                rules::write_v2(&node, record.as_ref(), command).await
            } else {
                Ok(node.propose(command).await)
            }
        }
    };
    let Some(record) = Record::of(head) else {
        return Ok(proposal.await?);
    };
    let owner = Owner::Client(record.client());
    let turn = record.write_turn(node, owner, weight);
    let in_turn = async { turn.await?.run(proposal).await };
    match in_turn.await {
        Ok(proposed) => Ok(proposed?),
        Err(error) => Ok(Err(error)),
    }
}

async fn pace(
    member: &Member,
    head: &Parts,
    permit: &Permit,
    path: &Path,
    command: Option<&Command>,
) -> Result<(), Stopped> {
    let Some(record) = Record::of(head) else {
        return Ok(());
    };
    // Find the user whose rate applies. While authentication is off, nobody has checked the
    // password, so only a certificate's name can be trusted.
    let user = if permit.auth().is_enabled() {
        authorize::claimed(head)
    } else {
        certificate_name(head)
    };
    member.identify(head);
    let demand = Demand::of_path(permit.auth(), user.as_deref(), path, command);
    rules::pace(&member.node, record, demand).await
}

async fn read_params(member: &Member, head: &Parts, body: impl ByteBody) -> Result<Params, Error> {
    let kind = head.headers.get(header::CONTENT_TYPE);
    let form = if params::is_form(&head.method, kind.map(HeaderValue::as_bytes))? {
        Some(member.intake.read_for(head, body).await?)
    } else {
        None
    };
    let query = head.uri.query().unwrap_or_default();
    let bytes_max = member.value_bytes_max;
    if form
        .as_ref()
        .is_none_or(|form| form.len() <= INLINE_FORM_BYTES_MAX)
    {
        return Params::read(&head.method, query.as_bytes(), form.as_deref(), bytes_max);
    }
    let (method, query) = (head.method.clone(), query.to_owned());
    let parse = move || Params::read(&method, query.as_bytes(), form.as_deref(), bytes_max);
    let parsed = Box::pin(member.node.offload(Owner::Client(None), parse)).await;
    parsed.ok_or(RequestError::Stopping)?
}

fn path(key: &[u8]) -> Result<Path, Error> {
    let key = key.strip_suffix(b"/").unwrap_or(key);
    if key.is_empty() {
        return Ok(Path::root());
    }
    // The path is already canonical, so only its size can be invalid.
    Path::new(key).ok_or_else(Error::path_too_long)
}

/// The request ID that the client or its proxy supplied for retries. It is scoped by the claimed
/// user rather than the authenticated one, so it does not change if authentication is enabled
/// between two attempts.
fn client_request(head: &Parts) -> Result<Option<ClientRequest>, Error> {
    let user_name = authorize::claimed(head);
    let user_name = user_name.as_deref();
    if let Some(key) = head.headers.get(headers::IDEMPOTENCY_KEY) {
        let limit = ClientRequest::OPAQUE_BYTES_MAX;
        if key.is_empty() || key.len() > limit {
            let cause = format!("Idempotency-Key must have 1 to {limit} bytes");
            return Err(Error::new(Code::InvalidField, cause));
        }
        let sum = digest_for(user_name, key.as_bytes());
        return Ok(Some(ClientRequest::Opaque(Value::new(sum.as_ref()))));
    }
    let Some(request) = head.headers.get(headers::REQUEST) else {
        return Ok(None);
    };
    let [session, sequence, acked] = numbers(request).ok_or_else(|| {
        let cause = "X-Quorate-Request must be SESSION:SEQUENCE:ACKED";
        Error::new(Code::InvalidField, cause)
    })?;
    let sum = digest_for(user_name, &session.to_le_bytes());
    let client = sum.as_ref().first_chunk().expect("32 bytes");
    Ok(Some(ClientRequest::Numbered {
        client: u64::from_le_bytes(*client),
        sequence,
        acked,
    }))
}

fn numbers(text: &HeaderValue) -> Option<[u64; 3]> {
    let mut numbers = text.to_str().ok()?.splitn(3, ':').map(str::parse);
    let mut next = || numbers.next()?.ok();
    Some([next()?, next()?, next()?])
}

/// Hashes a request ID with its user, so that one user cannot read another's cached response.
fn digest_for(user_name: Option<&str>, name: &[u8]) -> digest::Digest {
    // No user has the empty name, so it can stand for guests.
    let user_name = user_name.unwrap_or_default();
    let mut sum = digest::Context::new(&digest::SHA256);
    sum.update(&(user_name.len() as u64).to_le_bytes());
    sum.update(user_name.as_bytes());
    sum.update(name);
    sum.finish()
}

fn operation(method: &Method, path: Path, params: &Params) -> Operation {
    match *method {
        Method::POST => Operation::Append(Append {
            directory: path,
            value: (!params.dir).then(|| params.value.clone()),
            ttl: params.ttl,
        }),
        Method::DELETE => Operation::Delete(Delete {
            path,
            scope: match compare(params) {
                Some(compare) => Scope::Matches(compare),
                None if params.recursive => Scope::Tree,
                None if params.dir => Scope::EmptyDirectory,
                None => Scope::Key,
            },
        }),
        _ => Operation::Put(put(path, params)),
    }
}

fn put(path: Path, params: &Params) -> Put {
    let when = match (params.prev_exist, compare(params)) {
        (Some(false), _) => When::Missing,
        (None | Some(true), Some(compare)) => When::Matches(compare),
        (Some(true), None) => When::Exists,
        (None, None) => When::Always,
    };
    // `dir` applies only if the request can create the node, and `refresh` only if it can exist.
    let content = match when {
        When::Always | When::Exists | When::Matches(_) if params.refresh => Content::Kept,
        When::Always | When::Missing if params.dir => Content::Directory,
        When::Always | When::Missing | When::Exists | When::Matches(_) => {
            Content::Value(params.value.clone())
        }
    };
    Put {
        path,
        content,
        when,
        ttl: params.ttl,
    }
}

fn compare(params: &Params) -> Option<Compare> {
    let compare = Compare {
        value: params.prev_value.clone(),
        modified: params.prev_index,
    };
    (compare.value.is_some() || compare.modified.is_some()).then_some(compare)
}

async fn get(
    member: &Member,
    head: &Parts,
    access: Access<'_>,
    path: &Path,
    params: &Params,
    timer: &mut RequestTimer,
) -> Result<Reply, Error> {
    // Reads are linearizable, unless the client and `--local-reads` both allow otherwise.
    let local = params.quorum == Some(false) && member.local_reads == LocalReads::Asked;
    let query = || Query {
        path: path.clone(),
        recursive: params.recursive,
        consistency: if local {
            Consistency::Local {
                at_least: params.min_index,
            }
        } else {
            Consistency::Linearizable
        },
    };
    let node = &member.node_for(&head.headers);
    let read = |permit: Permit| {
        if permit.auth().rules().is_empty() {
            return Either::Left(node.read_lazy(query()).map(Ok::<_, Stopped>));
        }
        Either::Right(Box::pin(async move {
            pace(member, head, &permit, path, None).await?;
            Ok(node.read_lazy(query()).await)
        }))
    };
    let authorizer = member.authorizer(head);
    let result = authorizer
        .run(Need::Read(access), read, read_completion)
        .await??;
    timer.answered();
    member.counts.read(params.recursive, result.is_ok());
    let read = result?;
    let Response { header, body } = read.response;
    member.calendar.observe(header.now);
    let Body::Found(top) = body else {
        unreachable!("a read returns a node")
    };
    let length = top.node.value.as_ref().map_or(0, |value| value.len());
    let _charge = match Record::of(head) {
        Some(record) if length > UNCHECKED_VALUE_BYTES_MAX => {
            Some(Box::pin(record.wait_for(length.min(CHUNK_BYTES))).await)
        }
        Some(_) | None => None,
    };
    let mut reply = listing::respond(member, head, top, read.listing, header.now).await?;
    headers::position(reply.headers_mut(), header.revision, &header);
    // The age is unknown if this member has not heard from any leader yet.
    if local && let Some(age) = read.age {
        let millis = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        let fields = reply.headers_mut();
        fields.insert(headers::AGE_MS, HeaderValue::from(millis));
    }
    Ok(reply)
}

const fn read_completion(
    result: &Result<Result<LazyRead, RequestError>, Stopped>,
) -> Completion<'_> {
    match result {
        Ok(Ok(read)) => Completion::Found {
            is_directory: read.listing.is_some(),
        },
        Ok(Err(error)) => Completion::Failed(error),
        Err(_) => Completion::Done,
    }
}

fn write_reply(member: &Member, params: &Params, response: &Response) -> Reply {
    let event = match &response.body {
        Body::Changed(event) => event,
        Body::Done | Body::Found(_) => unreachable!("a write of a key is an event"),
    };
    let mut document = json::buffer(&event.path, event.previous.iter().chain([&event.node]));
    if params.no_value_on_success && !event.action.removes() {
        json::bare(&mut document, json::action(event.action));
    } else {
        json::event(&mut document, event, &member.calendar);
    }
    let mut reply = reply::json(status(event), document);
    headers::position(reply.headers_mut(), event.id.index(), &response.header);
    reply
}

fn status(event: &Event) -> StatusCode {
    match (event.action, &event.previous) {
        (Action::Create, _) | (Action::Set, None) => StatusCode::CREATED,
        _ => StatusCode::OK,
    }
}

pub(crate) fn refusal(error: &Error) -> Reply {
    let mut reply = reply::json(error.code.status(), error.document());
    let index = HeaderValue::from(error.index.0);
    reply.headers_mut().insert(headers::ETCD_INDEX, index);
    if error.code == Code::Busy {
        return reply::with_header(reply, header::RETRY_AFTER, "1");
    }
    reply
}

fn is_allowed_method(method: &Method) -> bool {
    matches!(
        *method,
        Method::HEAD | Method::GET | Method::PUT | Method::POST | Method::DELETE
    )
}

#[cfg(test)]
mod tests {
    use quorate_core::V2Index;
    use quorate_core::time::Duration;

    use super::*;

    fn check(method: Method, query: &str, expected: Operation) {
        let params = Params::read(&method, query.as_bytes(), None, 64).expect("good parameters");
        let path = path(b"/a/").expect("a good path");
        assert_eq!(
            operation(&method, path, &params),
            expected,
            "{method} {query}"
        );
    }

    #[test]
    fn an_overloaded_member_responds_with_503_and_retry_after() {
        let reply = refusal(&RequestError::Busy.into());
        assert_eq!(reply.status(), StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(reply.headers()[header::RETRY_AFTER], "1");
    }

    fn a_put(content: Content, when: When) -> Operation {
        Operation::Put(Put {
            path: Path::new(b"/a").expect("clean"),
            content,
            when,
            ttl: None,
        })
    }

    fn matching(value: Option<&str>, modified: Option<u64>) -> Compare {
        Compare {
            value: value.map(Value::from),
            modified: modified.map(V2Index),
        }
    }

    fn value(text: &str) -> Content {
        Content::Value(Value::from(text))
    }

    #[test]
    fn puts_are_classified_as_in_etcd() {
        let check = |query, content, when| check(Method::PUT, query, a_put(content, when));
        check("value=1", value("1"), When::Always);
        check("dir=true&value=1", Content::Directory, When::Always);
        check(
            "prevExist=false&value=1&prevIndex=4",
            value("1"),
            When::Missing,
        );
        check("prevExist=false&dir=1", Content::Directory, When::Missing);
        check("prevExist=true&dir=1", value(""), When::Exists);
        check("prevIndex=0&value=1", value("1"), When::Always);
        let both = matching(Some("x"), Some(7));
        check(
            "prevIndex=7&prevValue=x&dir=1",
            value(""),
            When::Matches(both),
        );
        let index = matching(None, Some(7));
        check(
            "prevExist=true&prevIndex=7&value=1",
            value("1"),
            When::Matches(index),
        );
    }

    #[test]
    fn a_refresh_keeps_the_value_unless_the_key_must_be_new() {
        let check = |query: &str, content, when| {
            let query = format!("{query}&refresh=true&ttl=5");
            let put = Put {
                path: Path::new(b"/a").expect("clean"),
                content,
                when,
                ttl: Some(Duration::from_secs(5)),
            };
            check(Method::PUT, &query, Operation::Put(put));
        };
        check("", Content::Kept, When::Always);
        check("prevExist=true", Content::Kept, When::Exists);
        let index = matching(None, Some(7));
        check("prevIndex=7", Content::Kept, When::Matches(index));
        check("prevExist=false", value(""), When::Missing);
    }

    #[test]
    fn delete_parameters_select_the_scope() {
        let check = |query, scope| {
            let path = Path::new(b"/a").expect("clean");
            check(
                Method::DELETE,
                query,
                Operation::Delete(Delete { path, scope }),
            );
        };
        check("", Scope::Key);
        check("dir=true", Scope::EmptyDirectory);
        check("recursive=true", Scope::Tree);
        check("recursive=true&dir=true", Scope::Tree);
        let compare = matching(Some("x"), None);
        check("prevValue=x&recursive=true", Scope::Matches(compare));
    }

    #[test]
    fn posts_append() {
        let append = |value: Option<&str>| {
            Operation::Append(Append {
                directory: Path::new(b"/a").expect("clean"),
                value: value.map(Value::from),
                ttl: None,
            })
        };
        check(Method::POST, "value=1&prevExist=true", append(Some("1")));
        check(Method::POST, "value=1&dir=true", append(None));
    }

    #[test]
    fn paths_end_without_a_slash_and_are_neither_too_deep_nor_too_long() {
        assert_eq!(path(b""), Ok(Path::root()));
        assert_eq!(path(b"/"), Ok(Path::root()));
        assert!(path("/a".repeat(Path::NAMES_MAX).as_bytes()).is_ok());
        assert!(path("/a".repeat(Path::NAMES_MAX + 1).as_bytes()).is_err());
    }
}
