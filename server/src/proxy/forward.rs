//! Forwards one request, trying members in turn until one responds.
//!
//! A request that may have arrived is retried only if it is a read, or a write that the cluster
//! deduplicates by request ID.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{Method, Request, Response, StatusCode, Uri};
use http_body::{Frame, SizeHint};
use http_body_util::Full;
use hyper::body::Incoming;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Sleep, sleep, timeout};
use tracing::{debug, warn};

use super::Proxy;
use super::endpoints::Url;
use super::request_ids::{Number, Numbers};
use crate::admin::health;
use crate::http::body::{Aborted, Body};
use crate::http::client::causes;
use crate::http::reply::{Failure, Reply};
use crate::v2::{headers, path};

/// How long a member may take to begin its answer where no flag says so, and how long others are
/// asked after one that cannot serve. A member that finds no leader says so after seven seconds;
/// watches begin at once.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a member that is well takes to say so.
const EXAMINATION: Duration = Duration::from_secs(2);

/// Beyond this time a member is suspected: whoever asks next asks another one.
const SUSPICIOUS: Duration = Duration::from_secs(2);

/// What concerns one connection alone (RFC 9110 §7.6.1).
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

/// A request that can be sent any number of times.
#[derive(Clone, Debug)]
pub(super) struct Outgoing {
    pub(super) method: Method,
    /// Path and query.
    pub(super) target: PathAndQuery,
    pub(super) headers: HeaderMap,
    body: Bytes,
    /// Of a write that members know again by it.
    number: Option<Arc<Number>>,
}

impl Outgoing {
    /// A question of the proxy itself.
    pub(super) const fn get(target: PathAndQuery, headers: HeaderMap) -> Self {
        Self {
            method: Method::GET,
            target,
            headers,
            body: Bytes::new(),
            number: None,
        }
    }

    /// What `head` asks for, with its whole body.
    pub(super) fn new(head: &Parts, body: Bytes, numbers: &Arc<Numbers>) -> Self {
        let mut headers = head.headers.clone();
        strip(&mut headers);
        // The body is here, and its length is that of these bytes.
        headers.remove(header::EXPECT);
        headers.remove(header::CONTENT_LENGTH);
        // HTTP/2 has it in the URL. Members make URLs of it, and may know who they are by it.
        if let Some(host) = head.uri.authority()
            && let Ok(host) = HeaderValue::from_str(host.as_str())
        {
            headers.insert(header::HOST, host);
        }
        let target = head.uri.path_and_query().cloned();
        let mut outgoing = Self {
            method: head.method.clone(),
            target: target.unwrap_or_else(|| PathAndQuery::from_static("/")),
            headers,
            body,
            number: None,
        };
        let is_named = [headers::IDEMPOTENCY_KEY, headers::REQUEST]
            .iter()
            .any(|name| outgoing.headers.contains_key(name));
        if !outgoing.is_read() && outgoing.is_of_keys() && !is_named {
            let (number, name) = numbers.next();
            outgoing.headers.insert(headers::REQUEST, name);
            outgoing.number = Some(Arc::new(number));
        }
        outgoing
    }

    fn is_read(&self) -> bool {
        let is_safe = matches!(self.method, Method::GET | Method::HEAD | Method::OPTIONS);
        is_safe && !is_discovery(self.target.path())
    }

    fn is_of_keys(&self) -> bool {
        self.target.path().starts_with("/v2/keys")
    }

    fn to(&self, endpoint: &str) -> Result<Request<Full<Bytes>>, String> {
        let endpoint: Uri = endpoint.parse().map_err(|error| format!("{error}"))?;
        let mut parts = endpoint.into_parts();
        parts.path_and_query = Some(self.target.clone());
        let mut request = Request::new(Full::new(self.body.clone()));
        *request.method_mut() = self.method.clone();
        *request.uri_mut() = Uri::from_parts(parts).map_err(|error| error.to_string())?;
        *request.headers_mut() = self.headers.clone();
        Ok(request)
    }
}

/// Whether a path makes a new token for discovery, which is a write though it is a GET.
pub(super) fn is_discovery(path: &str) -> bool {
    path::decode(path.as_bytes()).is_ok_and(|path| *path == *b"/new")
}

/// Which member an answer came from.
#[derive(Clone, Debug)]
pub(super) struct Asked(pub(super) Url);

/// Why a member gave no answer.
struct Silence {
    reason: String,
    /// It may have done what it was asked.
    may_be_done: bool,
}

impl Proxy {
    /// Sends a request to one member after the other until one answers.
    pub(super) async fn forward(&self, request: &Outgoing) -> Reply {
        let Ok(way) = Arc::clone(&self.ways).try_acquire_owned() else {
            let text = "httpproxy: too many requests in flight";
            return Failure::new(StatusCode::SERVICE_UNAVAILABLE, text).reply();
        };
        let began = Instant::now();
        let (up, down) = self.endpoints().order(began);
        let tried = up.len();
        let knows_it = request.is_of_keys() && self.is_quorate.load(Ordering::Relaxed);
        let may_be_repeated = request.is_read() || knows_it;
        let mut unable = None;
        for endpoint in up.into_iter().chain(down) {
            let silence = match self.ask(&endpoint, request).await {
                Ok(reply) => {
                    let is_unable = is_unable(request.target.path(), reply.status());
                    if is_unable && may_be_repeated && began.elapsed() < ANSWER_TIMEOUT {
                        unable = Some(reply);
                        continue;
                    }
                    return holding(reply, way);
                }
                Err(silence) => silence,
            };
            self.endpoints().failed(&endpoint, Instant::now());
            let reason = silence.reason;
            if self.throttle.allow(endpoint.to_string()) {
                warn!(%endpoint, reason, "member did not respond; trying another");
            } else {
                debug!(%endpoint, reason, "member did not respond");
            }
            if silence.may_be_done && !may_be_repeated {
                self.lost.notify_one();
                return unfinished(&endpoint);
            }
        }
        self.lost.notify_one();
        if let Some(reply) = unable {
            return holding(reply, way);
        }
        self.counts.dropped(&request.method);
        let failure = match tried {
            0 => {
                let text = "httpproxy: zero endpoints currently available";
                Failure::new(StatusCode::SERVICE_UNAVAILABLE, text)
            }
            _ => Failure::new(StatusCode::BAD_GATEWAY, no_response(tried)),
        };
        failure.reply()
    }

    /// Whether a member that gives signs of life serves, as far as is known: one that is cut off
    /// from the others gives them too, and tells of nothing new. Sees to it that this is known.
    pub(super) fn is_well(self: &Arc<Self>, endpoint: &Url) -> bool {
        let mut endpoints = self.endpoints();
        if endpoints.is_to_be_examined(endpoint, Instant::now()) {
            let (proxy, endpoint) = (Arc::clone(self), Url::clone(endpoint));
            tokio::spawn(async move { proxy.examine(&endpoint).await });
        }
        endpoints.is_well(endpoint, Instant::now())
    }

    async fn examine(&self, endpoint: &Url) {
        let health = Outgoing::get(PathAndQuery::from_static("/health"), HeaderMap::new());
        let health = timeout(EXAMINATION, self.ask(endpoint, &health)).await;
        let is_well = matches!(health, Ok(Ok(reply)) if reply.status() == StatusCode::OK);
        self.endpoints().examined(endpoint, is_well, Instant::now());
    }

    async fn ask(&self, endpoint: &Url, request: &Outgoing) -> Result<Reply, Silence> {
        let path = request.target.path();
        let mut request = request.to(endpoint).map_err(|reason| Silence {
            reason,
            may_be_done: false,
        })?;
        request.headers_mut().append(header::VIA, self.via.clone());
        let patience = self.read_timeout.unwrap_or(ANSWER_TIMEOUT);
        let mut answer = pin!(self.for_clients.current().request(request));
        let mut answered = timeout(patience.min(SUSPICIOUS), &mut answer).await;
        if answered.is_err() && patience > SUSPICIOUS {
            // It may still answer, and its client may not wait so long: the next one must not find
            // out anew.
            self.endpoints().failed(endpoint, Instant::now());
            answered = timeout(patience - SUSPICIOUS, answer).await;
        }
        let response = match answered {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => {
                return Err(Silence {
                    reason: causes(&error),
                    may_be_done: !error.is_connect(),
                });
            }
            Err(_) => {
                return Err(Silence {
                    reason: format!("timed out after {patience:?}"),
                    may_be_done: true,
                });
            }
        };
        if response.status() == StatusCode::LOOP_DETECTED {
            return Err(Silence {
                reason: "the endpoint is this proxy itself".to_owned(),
                may_be_done: false,
            });
        }
        let is_unable = is_unable(path, response.status());
        Ok(self.relayed(endpoint, response, is_unable))
    }

    /// The answer of a member, as its client gets it.
    fn relayed(&self, endpoint: &Url, response: Response<Incoming>, is_unable: bool) -> Reply {
        if is_unable {
            self.endpoints().failed(endpoint, Instant::now());
        } else {
            self.endpoints().served(endpoint);
        }
        let mut reply = response.map(|body| {
            Body::streamed(Relayed {
                body,
                patience: self.read_timeout.map(Patience::new),
            })
        });
        strip(reply.headers_mut());
        reply.extensions_mut().insert(Asked(Url::clone(endpoint)));
        reply
    }
}

/// Whether a member says that it has no leader, or is ill: another one may be well.
fn is_unable(path: &str, status: StatusCode) -> bool {
    match status {
        StatusCode::INTERNAL_SERVER_ERROR => true,
        StatusCode::SERVICE_UNAVAILABLE => health::is_probe(path),
        _ => false,
    }
}

/// The answer, which keeps its way to a member until it is read.
fn holding(mut reply: Reply, way: OwnedSemaphorePermit) -> Reply {
    if let Body::Relayed(relayed) = reply.body_mut() {
        relayed.hold(way);
    }
    reply
}

/// etcd's words for it.
fn no_response(tried: usize) -> String {
    format!("httpproxy: unable to get response from {tried} endpoint(s)")
}

/// The answer to a write of which nobody knows whether it was done.
fn unfinished(endpoint: &Url) -> Reply {
    let mut reply = Failure::new(StatusCode::BAD_GATEWAY, no_response(1)).reply();
    let reason = format!("connection to {endpoint} was lost; the request may have been applied");
    if let Ok(reason) = HeaderValue::try_from(reason) {
        reply.headers_mut().insert(headers::REASON, reason);
    }
    reply
}

/// Takes away what was meant for the last connection alone.
fn strip(headers: &mut HeaderMap) {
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

/// The body of a member's answer, piece by piece as it comes.
#[derive(Debug)]
struct Relayed {
    body: Incoming,
    /// `--proxy-read-timeout`.
    patience: Option<Patience>,
}

#[derive(Debug)]
struct Patience {
    longest: Duration,
    timer: Pin<Box<Sleep>>,
}

impl Patience {
    fn new(longest: Duration) -> Self {
        let timer = Box::pin(sleep(longest));
        Self { longest, timer }
    }
}

impl http_body::Body for Relayed {
    type Data = Bytes;
    type Error = Aborted;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Aborted>>> {
        if let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(context) {
            if let Some(patience) = &mut self.patience {
                *patience = Patience::new(patience.longest);
            }
            return Poll::Ready(frame.map(|frame| frame.map_err(|_| Aborted)));
        }
        match &mut self.patience {
            Some(patience) => patience
                .timer
                .as_mut()
                .poll(context)
                .map(|()| Some(Err(Aborted))),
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
