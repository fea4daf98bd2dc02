//! Requests to the Kubernetes API and to the other pods.

use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use std::{env, fs};

use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt as _, Full, Limited};
use quorate_client::Connector;
use quorate_client::http1::{HttpClient, causes};
use quorate_runtime::tls::Source;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::timeout;

use crate::config::Trust;

const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const TIMEOUT: Duration = Duration::from_secs(3);
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// An HTTP client that follows changes to its TLS files.
pub(super) struct JsonClient {
    connector: Connector,
    current: Mutex<Option<(<Connector as Source>::Read, HttpClient)>>,
}

impl JsonClient {
    pub(super) fn new(trust: Trust) -> Self {
        let connector = Connector {
            trust,
            tls_versions: rustls::ALL_VERSIONS.to_vec(),
            dial_timeout: Some(TIMEOUT),
            write_timeout: Some(TIMEOUT),
        };
        Self {
            connector,
            current: Mutex::default(),
        }
    }

    fn client(&self) -> Result<HttpClient, String> {
        let files = self.connector.read()?;
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, client)) = current.as_ref().filter(|(known, _)| *known == files) {
            return Ok(client.clone());
        }
        let client = self.connector.make(&files)?;
        *current = Some((files, client.clone()));
        Ok(client)
    }

    pub(super) async fn get<T: DeserializeOwned>(
        &self,
        url: &str,
        token: Option<&str>,
    ) -> Result<T, String> {
        let (status, body) = self.send(Method::GET, url, token, &Value::Null).await?;
        parse(status, &body).map_err(|error| format!("GET {url}: {error}"))
    }

    /// Whether a GET gets a successful response.
    pub(super) async fn succeeds(&self, url: &str) -> bool {
        let response = self.send(Method::GET, url, None, &Value::Null).await;
        response.is_ok_and(|(status, _)| status.is_success())
    }

    /// A null `body` is not sent.
    async fn send(
        &self,
        method: Method,
        url: &str,
        token: Option<&str>,
        body: &Value,
    ) -> Result<(StatusCode, Bytes), String> {
        let mut request = Request::builder().method(&method).uri(url);
        if let Some(token) = token {
            request = request.header(AUTHORIZATION, format!("Bearer {token}"));
        }
        let request = if body.is_null() {
            request.body(Full::default())
        } else {
            let kind = if method == Method::PATCH {
                "application/merge-patch+json"
            } else {
                "application/json"
            };
            let request = request.header(CONTENT_TYPE, kind);
            request.body(Full::from(body.to_string()))
        };
        let exchange = async {
            let request = request.map_err(|e| causes(&e))?;
            let response = self.client()?.request(request).await;
            let (head, body) = response.map_err(|e| causes(&e))?.into_parts();
            let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
            let body = body.map_err(|error| causes(&*error))?;
            Ok((head.status, body.to_bytes()))
        };
        let result = timeout(TIMEOUT, exchange).await;
        let result = result.unwrap_or_else(|_| Err(format!("timed out after {TIMEOUT:?}")));
        result.map_err(|error| format!("{method} {url}: {error}"))
    }
}

fn parse<T: DeserializeOwned>(status: StatusCode, body: &[u8]) -> Result<T, String> {
    if !status.is_success() {
        let body: Value = serde_json::from_slice(body).unwrap_or_default();
        let message = body["message"].as_str().unwrap_or_default();
        return Err(format!("{status} {message}"));
    }
    serde_json::from_slice(body).map_err(|error| error.to_string())
}

/// The `scale` subresource of a StatefulSet. Both fields are required, so that another document
/// cannot pass for a scale of zero.
#[derive(Debug, Deserialize)]
pub(super) struct Scale {
    /// The desired pods.
    pub(super) spec: Replicas,
    /// The existing pods.
    pub(super) status: Replicas,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Replicas {
    pub(super) replicas: u32,
    selector: String,
}

/// The Kubernetes API, with the pod's service account.
pub(super) struct Kubernetes {
    client: JsonClient,
    origin: String,
    namespace: String,
}

impl Kubernetes {
    pub(super) fn from_environment() -> Result<Self, String> {
        let variable = |name| env::var(name).map_err(|error| format!("{name}: {error}"));
        let host = variable("KUBERNETES_SERVICE_HOST")?;
        let port = variable("KUBERNETES_SERVICE_PORT")?;
        let origin = if host.contains(':') {
            format!("https://[{host}]:{port}")
        } else {
            format!("https://{host}:{port}")
        };
        let trust = Trust {
            trusted_ca: Some(Path::new(SERVICE_ACCOUNT).join("ca.crt")),
            pair: None,
        };
        Ok(Self {
            client: JsonClient::new(trust),
            origin,
            namespace: service_account("namespace")?,
        })
    }

    pub(super) async fn scale(&self, set: &str) -> Result<Scale, String> {
        let resource = format!("statefulsets/{set}/scale");
        self.get("apis/apps/v1", &resource).await
    }

    /// The name of a volume claim that the StatefulSet has kept from a larger scale, if any.
    pub(super) async fn surplus_claim(&self, scale: &Scale) -> Result<Option<String>, String> {
        let selector = scale.status.selector.as_bytes();
        let selector: String = form_urlencoded::byte_serialize(selector).collect();
        let resource = format!("persistentvolumeclaims?labelSelector={selector}");
        let list: Value = self.get("api/v1", &resource).await?;
        let is_surplus = |name: &&str| {
            let ordinal = name.rsplit('-').next().and_then(|it| it.parse().ok());
            ordinal.is_some_and(|ordinal: u32| ordinal >= scale.spec.replicas)
        };
        let claims = list["items"].as_array().into_iter().flatten();
        let mut names = claims.filter_map(|claim| claim["metadata"]["name"].as_str());
        Ok(names.find(is_surplus).map(str::to_owned))
    }

    /// Returns the resulting object, or `None` if the resource does not exist.
    pub(super) async fn request(
        &self,
        method: Method,
        api: &str,
        resource: &str,
        body: Value,
    ) -> Result<Option<Value>, String> {
        let (url, token) = self.url_and_token(api, resource)?;
        let response = self.client.send(method.clone(), &url, Some(&token), &body);
        match response.await? {
            (StatusCode::NOT_FOUND, _) => Ok(None),
            (status, body) => parse(status, &body).map_err(|it| format!("{method} {url}: {it}")),
        }
    }

    async fn get<T: DeserializeOwned>(&self, api: &str, resource: &str) -> Result<T, String> {
        let (url, token) = self.url_and_token(api, resource)?;
        self.client.get(&url, Some(&token)).await
    }

    fn url_and_token(&self, api: &str, resource: &str) -> Result<(String, String), String> {
        let (origin, namespace) = (&self.origin, &self.namespace);
        let url = format!("{origin}/{api}/namespaces/{namespace}/{resource}");
        // The kubelet rotates the token.
        Ok((url, service_account("token")?))
    }
}

fn service_account(file: &str) -> Result<String, String> {
    let path = Path::new(SERVICE_ACCOUNT).join(file);
    let text = fs::read_to_string(&path).map_err(|error| format!("{}: {error}", path.display()))?;
    Ok(text.trim().to_owned())
}
