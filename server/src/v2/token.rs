//! `GET /new?size=N`: creates a discovery token for bootstrapping another cluster.

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderValue, Method, StatusCode, header};
use http_body_util::Full;
use quorate_util::random;

use super::keys;
use crate::http::access::OverTls;
use crate::http::query;
use crate::http::reply::{self, Reply};
use crate::member::Member;
use crate::telemetry::timing::RequestTimer;

/// The directory of tokens. The underscore hides it from listings.
const TOKENS: &str = "/_discovery";

const DEFAULT_SIZE: u64 = 3;

/// Creates a token and responds with its URL. The caller needs permission to write the token's key.
pub(crate) async fn handle(member: &Member, head: &Parts, timer: &mut RequestTimer) -> Reply {
    if !matches!(head.method, Method::GET | Method::PUT | Method::POST) {
        return reply::not_allowed("GET,PUT,POST");
    }
    let size = match query::parameter(head.uri.query(), "size").map(|it| it.parse()) {
        None => DEFAULT_SIZE,
        Some(Ok(size @ 1..)) => size,
        Some(_) => return reply::bad_request(": size must be a number of members"),
    };
    let token = format!("{TOKENS}/{:032x}", u128::from_le_bytes(random::bytes()));

    let written = write(member, head, &format!("{token}/_config/size"), size, timer).await;
    if written.status() != StatusCode::CREATED {
        return written;
    }
    let scheme = match head.extensions.get::<OverTls>() {
        Some(OverTls) => "https",
        None => "http",
    };
    let host = head
        .headers
        .get(header::HOST)
        .and_then(|host| host.to_str().ok());
    let host = host.or(head.uri.authority().map(|authority| authority.as_str()));
    let host = host.unwrap_or("127.0.0.1:2379");
    let url = format!("{scheme}://{host}/v2/keys{token}");
    reply::full(StatusCode::OK, reply::TEXT, url)
}

async fn write(
    member: &Member,
    head: &Parts,
    key: &str,
    size: u64,
    timer: &mut RequestTimer,
) -> Reply {
    let mut put = head.clone();
    put.method = Method::PUT;
    put.uri = format!("/v2/keys{key}")
        .parse()
        .expect("letters and digits");
    put.headers.remove(header::EXPECT);
    let form = HeaderValue::from_static("application/x-www-form-urlencoded");
    put.headers.insert(header::CONTENT_TYPE, form);
    let body = Full::<Bytes>::from(format!("value={size}"));
    keys::serve_key(member, &put, key.as_bytes(), body, timer).await
}
