//! Requests to the Kubernetes API.

pub mod rollout;

use std::path::Path;
use std::time::Duration;
use std::{env, fs};

use http::{Method, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::connector::Trust;
use crate::json_client::{JsonClient, parse};

/// The time between two looks at a StatefulSet and its pods.
pub const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The largest cluster that core accepts.
pub const REPLICAS_MAX: u32 = 64;

const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// The `scale` subresource of a StatefulSet. Both fields are required, so that another document
/// cannot pass for a scale of zero.
#[derive(Debug, Deserialize)]
pub struct Scale {
    /// The wanted scale.
    pub spec: Replicas,
    /// The current scale.
    pub status: Replicas,
}

/// The part that `spec` and `status` have in common.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Replicas {
    /// The number of pods.
    pub replicas: u32,
    selector: String,
}

/// A client for the namespace of this pod, with its service account.
#[derive(Debug)]
pub struct Kubernetes {
    client: JsonClient,
    origin: String,
    namespace: String,
}

impl Kubernetes {
    /// Fails outside a pod, or without a mounted service account.
    pub fn from_environment() -> Result<Self, String> {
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

    /// The scale of the StatefulSet with this name.
    pub async fn scale(&self, set: &str) -> Result<Scale, String> {
        let resource = format!("statefulsets/{set}/scale");
        self.get("apis/apps/v1", &resource).await
    }

    /// The name of a volume claim that the StatefulSet has kept from a larger scale, if any.
    pub async fn surplus_claim(&self, scale: &Scale) -> Result<Option<String>, String> {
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
    pub(crate) async fn request(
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
        // Read the token for each request, because the kubelet rotates it.
        Ok((url, service_account("token")?))
    }
}

fn service_account(file: &str) -> Result<String, String> {
    let path = Path::new(SERVICE_ACCOUNT).join(file);
    let text = fs::read_to_string(&path).map_err(|error| format!("{}: {error}", path.display()))?;
    Ok(text.trim().to_owned())
}
