//! Opens an S3 bucket, and gives `object_store` an HTTP client for it.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{env, io};

use async_trait::async_trait;
use bytes::Bytes;
use http::request::Parts;
use http::{Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_util::client::legacy::connect::HttpConnector as TcpConnector;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ClientOptions, ObjectStore, RetryConfig};
use quorate_client::http1::{self, Hosts, carrier, causes};
use quorate_tls::{PemFile, Verifier};
use quorate_util::{Backoff, LogThrottle};
use tokio::time::{Instant, timeout};
use tracing::warn;

use super::{Error, Location, other};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The time limit for a response to begin, and for each further piece of it.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A request also gets the time to send its body at this rate, which is 128 kbit/s.
const BYTES_PER_SECOND_MIN: u64 = 16_000;

const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// How long a read waits for a store that throttles. It exceeds the time for which `object_store`
/// retries, so that does not begin again. A failed write is reported, and repeated by its caller.
const THROTTLING_MAX: Duration = Duration::from_secs(120);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(8));
const NOTICE_INTERVAL: Duration = Duration::from_secs(15);

pub(super) fn open(target: &str, location: &Location) -> Result<Arc<dyn ObjectStore>, Error> {
    let (bucket, prefix) = target.split_once('/').unwrap_or((target, ""));
    let mut builder = AmazonS3Builder::from_env().with_bucket_name(bucket);
    if let Some(endpoint) = &location.s3_endpoint {
        builder = builder.with_config(Key::S3Endpoint, endpoint);
    }
    check(&builder)?;

    let from_environment = env::var_os("SSL_CERT_FILE").filter(|it| !it.is_empty());
    let ca_file = (location.s3_ca_file.clone()).or(from_environment.map(PathBuf::from));
    let verifier = match PemFile::read_ca(ca_file.as_deref(), "--s3-ca-file") {
        Ok(bundle) => Verifier::new(&bundle).map_err(other)?,
        // A plain HTTP endpoint needs no CA bundle, so the system's may be missing.
        Err(_) if ca_file.is_none() && endpoint(&builder).is_some_and(is_http) => {
            Verifier::default()
        }
        Err(error) => return Err(other(error)),
    };
    let mut tcp = TcpConnector::new_with_resolver(Hosts::default());
    tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
    tcp.set_nodelay(true);
    let client = carrier(tcp, verifier, None, rustls::ALL_VERSIONS).map_err(other)?;
    let retry = RetryConfig {
        max_retries: 3,
        retry_timeout: REQUEST_TIMEOUT,
        ..RetryConfig::default()
    };
    let builder = builder.with_http_connector(Client {
        http: client,
        on_wait: location.on_wait.unwrap_or(|notice| warn!("{notice}")),
        notices: Arc::new(LogThrottle::new(1, NOTICE_INTERVAL)),
    });
    let prefix = Path::parse(prefix).map_err(other)?;
    let store = builder.with_retry(retry).build()?;
    Ok(Arc::new(PrefixStore::new(store, prefix)))
}

fn endpoint(builder: &AmazonS3Builder) -> Option<String> {
    let specific = builder.get_config_value(&Key::S3Endpoint);
    specific.or_else(|| builder.get_config_value(&Key::Endpoint))
}

fn has_credentials(builder: &AmazonS3Builder) -> bool {
    let has = |key| builder.get_config_value(&key).is_some();
    has(Key::AccessKeyId)
        || has(Key::WebIdentityTokenFile) && has(Key::RoleArn)
        || has(Key::ContainerCredentialsRelativeUri)
        || has(Key::ContainerCredentialsFullUri) && has(Key::ContainerAuthorizationTokenFile)
        || has(Key::MetadataEndpoint)
}

/// Whether the environment has S3 credentials or an S3 endpoint. Other `AWS_*` variables, such as
/// a CA bundle, are often set for a whole host.
pub fn is_s3_configured() -> bool {
    let builder = AmazonS3Builder::from_env();
    has_credentials(&builder) || endpoint(&builder).is_some()
}

fn is_http(endpoint: String) -> bool {
    endpoint.starts_with("http://")
}

/// Refuses settings that cannot go into a request, and the lack of credentials. Without
/// credentials, `object_store` would ask the cloud's metadata service, which is slow to fail and
/// which the user has not chosen.
fn check(builder: &AmazonS3Builder) -> Result<(), Error> {
    let get = |key| builder.get_config_value(&key);
    let is_name = |it: char| it.is_ascii_alphanumeric() || "-._".contains(it);
    for (name, key) in [("bucket", Key::Bucket), ("region", Key::Region)] {
        if let Some(value) = get(key).filter(|it| it.is_empty() || !it.chars().all(is_name)) {
            return Err(other(format!("invalid S3 {name} {value:?}")));
        }
    }
    let mut headers = [Key::AccessKeyId, Key::Token].into_iter().filter_map(get);
    if headers.any(|value| value.contains(char::is_control)) {
        return Err(other(
            "AWS_ACCESS_KEY_ID or AWS_SESSION_TOKEN contains a line break; remove it",
        ));
    }
    let is_url = |text: &String| {
        url::Url::parse(text).is_ok_and(|url| matches!(url.scheme(), "http" | "https"))
            && text.parse::<Uri>().is_ok()
    };
    if let Some(endpoint) = endpoint(builder).filter(|it| !is_url(it)) {
        return Err(other(format!(
            "invalid S3 endpoint {endpoint:?}; expected a URL such as https://s3.example.com"
        )));
    }
    if !has_credentials(builder) {
        return Err(other(
            "no S3 credentials; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or \
             AWS_METADATA_ENDPOINT to use an instance's role",
        ));
    }
    Ok(())
}

#[derive(Clone, Debug)]
struct Client {
    http: http1::HttpClient,
    on_wait: fn(&str),
    notices: Arc<LogThrottle>,
}

impl HttpConnector for Client {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Client {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        let (began, mut backoff) = (Instant::now(), BACKOFF);
        loop {
            let response = self.send(head.clone(), body.clone()).await?;
            let status = response.status();
            let is_throttled = matches!(
                status,
                StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS
            );
            if !is_throttled || !head.method.is_safe() || began.elapsed() >= THROTTLING_MAX {
                return Ok(response);
            }
            if self.notices.allow(()) {
                (self.on_wait)(&format!(
                    "the S3 store responds with {status}; waiting up to {} s for each read",
                    THROTTLING_MAX.as_secs()
                ));
            }
            backoff.wait().await;
        }
    }
}

impl Client {
    async fn send(&self, head: Parts, body: Bytes) -> Result<HttpResponse, HttpError> {
        let failed = |kind, text| HttpError::new(kind, io::Error::other::<String>(text));
        let limit = REQUEST_TIMEOUT + Duration::from_secs(body.len() as u64 / BYTES_PER_SECOND_MIN);
        let late = |elapsed| HttpError::new(HttpErrorKind::Timeout, elapsed);
        let response = self
            .http
            .request(Request::from_parts(head, Full::new(body)));
        let response = timeout(limit, response).await.map_err(late)?;
        let response = response.map_err(|it| failed(HttpErrorKind::Request, causes(&it)))?;
        let (head, body) = response.into_parts();
        let (mut body, mut bytes) = (Limited::new(body, RESPONSE_BYTES_MAX), Vec::new());
        while let Some(frame) = timeout(REQUEST_TIMEOUT, body.frame()).await.map_err(late)? {
            let frame = frame.map_err(|it| failed(HttpErrorKind::Interrupted, causes(&*it)))?;
            bytes.extend_from_slice(&frame.into_data().unwrap_or_default());
        }
        Ok(Response::from_parts(head, bytes.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_checked_before_any_request() {
        let anonymous = AmazonS3Builder::new().with_bucket_name("backups");
        let problem = |builder: &AmazonS3Builder| check(builder).unwrap_err().to_string();
        assert!(problem(&anonymous).contains("no S3 credentials"));
        let valid = anonymous.with_access_key_id("id");
        assert!(check(&valid).is_ok());
        for (key, value, expected) in [
            (Key::Bucket, "a b", "invalid S3 bucket"),
            (Key::Endpoint, "127.0.0.1:1", "invalid S3 endpoint"),
            (Key::AccessKeyId, "id\n", "line break"),
        ] {
            assert!(problem(&valid.clone().with_config(key, value)).contains(expected));
        }
    }
}
