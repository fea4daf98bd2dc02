//! Routes a gRPC or gateway request to its method.

use std::sync::Arc;

use http::request::Parts;
use http::{HeaderMap, StatusCode};
use quorate_util::task::spawn;
use tonic::Status;

use super::api::Api;
use super::call::Format;
use super::methods::{Handler, METHOD_DESCRIPTORS, METHODS, Method};
use super::metrics::Metrics;
use super::serve::serve;
use super::wire::{grpc, json};
use super::{error, tasks};
use crate::config::Settings;
use crate::http::body_reader::pass_over;
use crate::http::reply::{self, Reply};
use crate::http::{Connection, Incoming, websocket};
use crate::member::Member;
use crate::telemetry::security::SecurityLog;

pub(crate) fn start(
    member: Arc<Member>,
    settings: &Settings,
    security_log: Arc<SecurityLog>,
) -> Arc<Api> {
    let methods = METHODS.iter().map(Method::labels);
    let register = |registry: &mut _| Metrics::new(registry, methods);
    let metrics = member.node.metrics().register(register);
    let api = Arc::new(Api::new(member, settings, metrics, security_log));
    spawn(tasks::run(Arc::clone(&api), settings.enable_v2));
    api
}

pub(crate) fn refuse_unavailable(head: &Parts) -> Reply {
    if grpc::is_grpc(head) {
        grpc::refusal(error::no_leader())
    } else {
        reply::signed(json::refusal(&error::no_leader()))
    }
}

/// Responds to a gRPC call. That skips the gatekeeper's checks, such as `--host-whitelist`. Those
/// protect against web pages without TLS, which cannot send gRPC.
pub(crate) async fn respond_grpc(
    api: &Arc<Api>,
    head: Parts,
    body: Incoming,
    connection: &Connection,
) -> Reply {
    connection.keep_open();
    let path = head.uri.path();
    match METHODS.iter().position(|method| method.path == path) {
        Some(method) => serve(api, head, body, connection, method, None).await,
        None => grpc::refusal(Status::unimplemented(format!("unknown method {path:.200}"))),
    }
}

pub(crate) async fn respond_json(
    api: &Arc<Api>,
    mut head: Parts,
    mut body: Incoming,
    connection: &Connection,
) -> Reply {
    let mut cors = HeaderMap::new();
    api.member.gatekeeper.allow(&head, &mut cors);
    let mut reply = match route_gateway(api, &head) {
        Ok(method) => {
            json::adopt_metadata(&mut head.headers);
            let format = Format::Json(&METHOD_DESCRIPTORS[method]);
            serve(api, head, body, connection, method, Some(format)).await
        }
        Err(reply) => {
            // Discard the body, so that the connection can be reused.
            pass_over(&mut body).await;
            *reply
        }
    };
    reply.headers_mut().extend(cors);
    reply::signed(reply)
}

/// Returns the index in `METHODS` of a gateway request's method, or the response to send instead.
fn route_gateway(api: &Api, head: &Parts) -> Result<usize, Box<Reply>> {
    if let Some(refusal) = api.member.gatekeeper.refuse(head) {
        return Err(refusal.into());
    }
    let path = json::gateway_path(head.uri.path()).unwrap_or_default();
    let method = METHODS
        .iter()
        .position(|it| it.gateway_paths.contains(&path));
    match (method.filter(|_| api.options.enable_gateway), &head.method) {
        (_, &http::Method::OPTIONS) => Err(reply::empty(StatusCode::OK).into()),
        (Some(method), &http::Method::POST) => Ok(method),
        (Some(method), _) if websocket::is_requested(&head.method, head.version, &head.headers) => {
            let messages = match METHODS[method].handler {
                Handler::BidiStream(_) => websocket::Messages::Many,
                Handler::Unary(_) | Handler::ServerStream(_) => websocket::Messages::One,
            };
            Err(websocket::accept(head, messages).into())
        }
        (Some(_), _) => Err(reply::not_allowed("POST").into()),
        (None, _) => Err(reply::not_found().into()),
    }
}
