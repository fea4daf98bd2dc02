//! Carries one streaming `POST` over a WebSocket, for clients that cannot stream a request body.
//!
//! A handler agrees to the upgrade with [`accept`]. It then gets the same request again as a
//! `POST`, whose body consists of the client's messages. Each chunk of its response is sent as a
//! text message.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_sink::Sink;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use http::{Method, Request, StatusCode, Version};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use ring::digest;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_websockets::{Error, Limits, Message, ServerBuilder, WebSocketStream};

use super::connection::{Handler, Session};
use super::incoming::Incoming;
use super::reply::{self, Reply};
use crate::admission::attach;

const MESSAGE_BYTES_MAX: usize = 128 << 10;

/// How long a client may take to confirm that the WebSocket is closed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Appended to the client's key before it is hashed (RFC 6455 §1.3).
const ACCEPT_GUID: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

type Socket = WebSocketStream<TokioIo<Upgraded>>;

/// How many of the client's messages make up the request body. [`accept`] attaches this to its
/// response as an extension, which tells the connection to upgrade.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Messages {
    One,
    Many,
}

pub(crate) fn is_requested(method: &Method, version: Version, headers: &HeaderMap) -> bool {
    version == Version::HTTP_11
        && method == Method::GET
        && tokens(headers, &header::UPGRADE).any(|it| it.eq_ignore_ascii_case("websocket"))
}

pub(crate) fn accept(head: &Parts, messages: Messages) -> Reply {
    if head
        .headers
        .get(header::SEC_WEBSOCKET_VERSION)
        .is_none_or(|it| it != "13")
    {
        let refusal = reply::empty(StatusCode::UPGRADE_REQUIRED);
        return reply::with_header(refusal, header::SEC_WEBSOCKET_VERSION, "13");
    }
    let Some(key) = head.headers.get(header::SEC_WEBSOCKET_KEY) else {
        return reply::bad_request(": missing Sec-WebSocket-Key header");
    };
    let proof = [key.as_bytes(), ACCEPT_GUID].concat();
    let proof = STANDARD.encode(digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, &proof));
    let mut reply = reply::empty(StatusCode::SWITCHING_PROTOCOLS);
    let headers = reply.headers_mut();
    headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    let proof = proof.try_into().expect("base64 is printable");
    headers.insert(header::SEC_WEBSOCKET_ACCEPT, proof);
    if bearer_token(&head.headers).is_some() {
        let protocol = HeaderValue::from_static("Bearer");
        headers.insert(header::SEC_WEBSOCKET_PROTOCOL, protocol);
    }
    reply.extensions_mut().insert(messages);
    reply
}

/// Browsers cannot set headers on a WebSocket, so they offer the subprotocols `Bearer, TOKEN`.
fn bearer_token(headers: &HeaderMap) -> Option<HeaderValue> {
    let mut protocols = tokens(headers, &header::SEC_WEBSOCKET_PROTOCOL);
    protocols.next().filter(|&first| first == "Bearer")?;
    protocols.next()?.try_into().ok()
}

fn tokens<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> impl Iterator<Item = &'a str> + use<'a> {
    let values = headers.get_all(name).into_iter();
    let tokens = values.flat_map(|value| value.to_str().unwrap_or_default().split(','));
    tokens
        .inspect(|it| crate::parse_work::count(1 + it.len()))
        .map(str::trim)
}

pub(super) struct Upgrade {
    socket: OnUpgrade,
    /// The head of the `POST`.
    request: Request<()>,
}

impl Upgrade {
    pub(super) fn of<B>(request: &mut Request<B>) -> Option<Box<Self>> {
        if !is_requested(request.method(), request.version(), request.headers()) {
            return None;
        }
        let mut post = Request::new(());
        *post.method_mut() = Method::POST;
        *post.uri_mut() = request.uri().clone();
        *post.headers_mut() = request.headers().clone();
        if let Some(token) = bearer_token(request.headers()) {
            post.headers_mut().insert(header::AUTHORIZATION, token);
        }
        Some(Box::new(Self {
            socket: hyper::upgrade::on(request),
            request: post,
        }))
    }

    /// Serves the request until its response ends or the client leaves.
    pub(super) async fn serve(self, messages: Messages, session: &Session<impl Handler>) {
        let Ok(socket) = self.socket.await else {
            return;
        };
        let mut socket = ServerBuilder::new()
            .limits(Limits::default().max_payload_len(Some(MESSAGE_BYTES_MAX)))
            .serve(TokioIo::new(socket));
        if let Err(error) = relay(&mut socket, self.request, messages, session).await {
            tracing::debug!(%error, "WebSocket failed");
        }
        let close = poll_fn(|context| Pin::new(&mut socket).poll_close(context));
        let _ = timeout(CLOSE_TIMEOUT, close).await;
    }
}

async fn relay(
    socket: &mut Socket,
    request: Request<()>,
    messages: Messages,
    session: &Session<impl Handler>,
) -> Result<(), Error> {
    let (sender, mut receiver) = mpsc::channel::<Bytes>(1);
    let count = match messages {
        Messages::One => 1,
        Messages::Many => usize::MAX,
    };
    let frames = stream::poll_fn(move |context| receiver.poll_recv(context))
        .map(|message| Ok::<_, Infallible>(Frame::data(message)))
        .take(count);
    let request = request.map(|()| StreamBody::new(frames));
    let request = Incoming::receive_from(&session.connection, request);
    let record = session.connection.record();
    let response = async move {
        let reply = session.respond(request).await;
        reply.into_body().into_data_stream()
    };
    let mut chunks = pin!(response.flatten_stream());
    // A message that the handler has not taken yet. No further one is read meanwhile.
    let mut unread: Option<Bytes> = None;
    loop {
        tokio::select! {
            chunk = chunks.next() => {
                let Some(Ok(chunk)) = chunk else {
                    return Ok(());
                };
                let text = chunk.slice(..chunk.trim_ascii_end().len());
                Pin::new(&mut *socket).start_send(Message::text(text))?;
            }
            slot = sender.reserve(), if unread.is_some() => {
                if let (Some(message), Ok(slot)) = (unread.take(), slot) {
                    slot.send(message);
                }
            }
            message = socket.next(), if unread.is_none() => match message.transpose()? {
                Some(message) if message.is_text() || message.is_binary() => {
                    // A copy, so that a message does not keep the read buffer alive.
                    let payload = Bytes::copy_from_slice(message.as_payload());
                    let charge = record.charge(payload.len());
                    unread = Some(attach(payload, charge));
                }
                Some(message) if !message.is_close() => {}
                _ => return Ok(()),
            },
        }
        // Thousands of small frames can arrive in one read.
        tokio::task::coop::consume_budget().await;
        // A client that stops reading stops this loop, so neither messages nor pongs pile up.
        poll_fn(|context| Pin::new(&mut *socket).poll_flush(context)).await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parse_work::{Grammar, assert_linear};

    #[test]
    fn parsing_the_upgrade_header_is_linear() {
        let grammar = Grammar::new(b"", &[",", " ", "h2c, "], b",websocket");
        assert_linear(&grammar, 1, |pieces| {
            let value = HeaderValue::from_bytes(&pieces.concat()).ok()?;
            let headers = HeaderMap::from_iter([(header::UPGRADE, value)]);
            Some(is_requested(&Method::GET, Version::HTTP_11, &headers))
        });
    }
}
