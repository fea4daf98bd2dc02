//! Translates between a client's request and the failover client: hop-by-hop headers, etcd's
//! proxy errors, and the relayed body.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use http::uri::PathAndQuery;
use http_body::{Frame, SizeHint};
use quorate_client::{Outgoing, ResponseBody, SendError};
use tokio::sync::OwnedSemaphorePermit;

use super::Proxy;
use crate::http::body::{Aborted, Body};
use crate::http::cross_site::PAGE_HEADERS;
use crate::http::reply::{Failure, Reply};
use crate::v2::headers;
use crate::v2::heartbeat::Heartbeat;
use crate::v3;

/// Headers that apply to a single connection (RFC 9110 §7.6.1).
const HOP_BY_HOP: [HeaderName; 8] = [
    header::CONNECTION,
    HeaderName::from_static("keep-alive"),
    header::PROXY_AUTHENTICATE,
    header::PROXY_AUTHORIZATION,
    header::TE,
    header::TRAILER,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
];

impl Proxy {
    pub(super) fn outgoing(&self, head: &Parts, body: Bytes) -> Outgoing {
        let mut headers = head.headers.clone();
        strip_hop_by_hop(&mut headers);
        // The body is already buffered.
        headers.remove(header::EXPECT);
        headers.remove(header::CONTENT_LENGTH);
        // Remove the headers that name the requesting web page. The proxy has checked them against
        // its own `--cors`, and the member sees the proxy's certificate instead of the browser's.
        for name in &PAGE_HEADERS {
            headers.remove(name);
        }
        // HTTP/2 carries the host in the URL. Members check it, and build URLs from it.
        if let Some(host) = head.uri.authority()
            && let Ok(host) = HeaderValue::from_str(host.as_str())
        {
            headers.insert(header::HOST, host);
        }
        let target = head.uri.path_and_query().cloned();
        let target = target.unwrap_or_else(|| PathAndQuery::from_static("/"));
        let mut request = Outgoing::new(head.method.clone(), target, headers, body);
        if matches!(
            v3::gateway_path(head.uri.path()),
            Some("lock/lock" | "election/campaign" | "election/observe")
        ) {
            // These calls wait for other clients before they respond.
            request.timeout = Some(self.read_timeout.unwrap_or(Duration::MAX));
        }
        self.failover.assign_id(&mut request);
        request
    }

    pub(super) async fn forward(&self, request: &Outgoing) -> Reply {
        let Ok(permit) = Arc::clone(&self.in_flight).try_acquire_owned() else {
            return Failure::busy("httpproxy: too many requests in flight").reply();
        };
        match self.failover.send(request).await {
            Ok(mut response) => {
                strip_hop_by_hop(response.headers_mut());
                // `Alt-Svc` names the member's port, not the proxy's.
                response.headers_mut().remove(header::ALT_SVC);
                response.map(|body| {
                    Body::streamed(Relayed {
                        body,
                        idle: self.read_timeout.map(Heartbeat::new),
                        _permit: permit,
                    })
                })
            }
            Err(SendError::Unreachable { available, .. }) => {
                self.counts.dropped(&request.method);
                no_response(available)
            }
            // One member may have executed the request, so no other was tried.
            Err(error @ SendError::Indeterminate(_)) => {
                let mut reply = no_response(1);
                if let Ok(reason) = HeaderValue::try_from(error.to_string()) {
                    reply.headers_mut().insert(headers::REASON, reason);
                }
                reply
            }
        }
    }
}

/// etcd's response when none of `tried` endpoints responded.
fn no_response(tried: usize) -> Reply {
    if tried == 0 {
        return Failure::busy("httpproxy: zero endpoints currently available").reply();
    }
    let text = format!("httpproxy: unable to get response from {tried} endpoint(s)");
    Failure::new(StatusCode::BAD_GATEWAY, text).reply()
}

fn strip_hop_by_hop(headers: &mut HeaderMap) {
    let named = headers.get_all(header::CONNECTION).iter();
    let named = named.filter_map(|names| names.to_str().ok());
    let named: Vec<HeaderName> = named
        .flat_map(|names| names.split(','))
        .filter_map(|name| name.trim().parse().ok())
        .collect();
    for name in named.iter().chain(&HOP_BY_HOP) {
        headers.remove(name);
    }
}

#[derive(Debug)]
struct Relayed {
    body: ResponseBody,
    /// Fires after `--proxy-read-timeout` without a frame.
    idle: Option<Heartbeat>,
    /// The request counts as in flight until its body is dropped.
    _permit: OwnedSemaphorePermit,
}

impl http_body::Body for Relayed {
    type Data = Bytes;
    type Error = Aborted;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Aborted>>> {
        if let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(context) {
            if let Some(idle) = &mut self.idle {
                idle.sent();
            }
            return Poll::Ready(frame.map(|frame| frame.map_err(|_| Aborted)));
        }
        match &mut self.idle {
            Some(idle) => idle.poll(context).map(|()| Some(Err(Aborted))),
            None => Poll::Pending,
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
