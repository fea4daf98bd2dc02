//! Client for etcd's v2 and v3 discovery protocols, which use a key prefix in another cluster.
//!
//! A *token* names that prefix: a URL in v2, a key prefix in v3. The operator stores the cluster
//! size N there, and the first N members to register become the initial members. Each registers
//! under its data directory's disk ID, so that a restarted member finds its own registration.

use std::collections::BTreeMap;
use std::time::Duration;

use http::{Method, StatusCode};
use quorate_client::{ApiClient, ApiResponse};
use quorate_proto::RangeResponse;
use quorate_util::Backoff;
use serde_json::Value;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};
use url::Url;

use super::BootstrapError;
use super::v3::V3Service;
use crate::config::{BootstrapMethod, Cluster, UsageError, parse_members};

const TIMEOUT: Duration = Duration::from_secs(5);

/// How long to watch for new registrations before listing them again, in case an event is missed.
const WATCH_TIMEOUT: Duration = Duration::from_secs(60);

const BACKOFF_INITIAL: Duration = Duration::from_millis(500);

const BACKOFF_MAX: Duration = Duration::from_secs(10);

/// Redirects followed per request, as in etcd's client.
const REDIRECTS_MAX: usize = 10;

const NEW_TOKEN_HINT: &str = ", or create a token with GET /new?size=3 on a quorate server";

const KEY_NOT_FOUND: u64 = 100;
const KEY_EXISTS: u64 = 105;

#[derive(Debug)]
pub(super) struct Discovery {
    service: Service,
    /// The token URL or, with v3 discovery, the token's key prefix.
    url: String,
    /// The cluster token that the members derive from it.
    pub(super) token: String,
}

#[derive(Debug)]
enum Service {
    V2(Box<V2Service>),
    V3(Box<V3Service>),
}

#[derive(Debug)]
struct V2Service {
    client: ApiClient,
    url: String,
}

#[derive(Clone, Debug)]
pub(super) struct Candidate {
    /// Unique, and stable across restarts.
    pub(super) id: String,
    pub(super) name: String,
    pub(super) peer_urls: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Registrations {
    size: usize,
    entries: Vec<Entry>,
    /// The service's index or revision when the directory was read.
    index: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Entry {
    id: String,
    /// The index or revision that created it, which orders the registrations.
    created: u64,
    members: BTreeMap<String, Vec<String>>,
}

/// Why discovery failed. Retrying would not help.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DiscoveryError {
    /// The token has no cluster size.
    #[error(
        "{flag}: {0}/_config/size does not exist; set it to the cluster size{hint}",
        flag = flag_of(.0),
        hint = if is_v3(.0) { "" } else { NEW_TOKEN_HINT }
    )]
    NoSize(String),
    /// The token's cluster size is not a positive number.
    #[error(
        "{flag}: {url}/_config/size is {found:?}; expected a positive number of members",
        flag = flag_of(.url)
    )]
    BadSize {
        /// The token URL.
        url: String,
        /// The stored value.
        found: String,
    },
    /// The cluster is full without this member.
    #[error(
        "{flag}: {url}: the cluster is full, with {size} members; to start a new cluster, use a \
         new token",
        flag = flag_of(.url)
    )]
    Full {
        /// The token URL.
        url: String,
        /// The cluster size.
        size: usize,
    },
    /// Another registration has the same name or peer URL.
    #[error(
        "{flag}: {url}: duplicate: {what} is already registered, by another member or by \
         this one before its data directory was emptied; change --name and \
         --initial-advertise-peer-urls, or use a new token",
        flag = flag_of(.url)
    )]
    Duplicate {
        /// The token URL.
        url: String,
        /// The duplicate name or URL.
        what: String,
    },
    /// The URL does not behave like a discovery token.
    #[error("{flag}: {url} is not a discovery token: {what}", flag = flag_of(.url))]
    Foreign {
        /// The URL.
        url: String,
        /// What was unexpected in the response.
        what: String,
    },
    /// TLS could not be configured.
    #[error("--discovery: {0}")]
    Tls(String),
}

fn is_v3(url: &str) -> bool {
    url.starts_with('/')
}

pub(super) fn flag_of(url: &str) -> &'static str {
    if is_v3(url) {
        "--discovery-token"
    } else {
        "--discovery"
    }
}

impl Discovery {
    pub(super) fn new(url: &str, cluster: &Cluster) -> Result<Self, BootstrapError> {
        let url = url.trim_end_matches('/');
        let (service, token) = match cluster.v3_discovery.as_ref().filter(|_| is_v3(url)) {
            Some(v3) => (Service::V3(Box::new(V3Service::new(v3)?)), &*v3.token),
            // Use only the last segment, because members may know the service by different names.
            None => (
                Service::V2(Box::new(V2Service::new(url)?)),
                url.rsplit('/').next().unwrap_or_default(),
            ),
        };
        Ok(Self {
            service,
            url: url.to_owned(),
            token: token.to_owned(),
        })
    }

    /// For a member that has no data directory yet: fails if all places in the cluster are taken,
    /// unless this member may resume its own earlier registration.
    pub(super) async fn check_not_full(&mut self, cluster: &Cluster) -> Result<(), BootstrapError> {
        let registrations = self.read().await?;
        let initial_members = registrations.initial_members();
        if initial_members.len() < registrations.size {
            return Ok(());
        }
        let is_own = |entry: &&Entry| {
            let mut urls = entry.members.get(&cluster.name).into_iter().flatten();
            urls.any(|url| cluster.peer_urls.contains(url))
        };
        // An initial member has this name and URL, so this member has probably lost its data.
        // `or_exit` means that it must not fall back to running as a proxy.
        if initial_members.iter().any(is_own) {
            let (flag, url, name) = (flag_of(&self.url), &self.url, &cluster.name);
            let message = format!(
                "{flag}: {url}: the cluster is full, and {name:?} is one of its initial members, \
                 but this data directory is empty; correct --data-dir or, if the data is lost, run \
                 `quoratectl member replace {name}` and start with the flags that it prints \
                 instead of {flag}; to start a new cluster, use a new token"
            );
            if matches!(
                cluster.way,
                BootstrapMethod::Discovery { or_exit: true, .. }
            ) {
                if self.can_resume(&registrations) {
                    return Ok(());
                }
                return Err(UsageError::new(message).into());
            }
            warn!("{message}");
        }
        Err(self.full_error(&registrations).into())
    }

    pub(super) async fn peer_urls(&mut self) -> Result<Vec<String>, BootstrapError> {
        let registrations = self.read().await?;
        let initial_members = registrations.initial_members().into_iter();
        let urls = initial_members.flat_map(|entry| entry.members.values().flatten());
        Ok(urls.cloned().collect())
    }

    pub(super) async fn join(
        &mut self,
        candidate: &Candidate,
    ) -> Result<BTreeMap<String, Vec<String>>, BootstrapError> {
        let mut registrations = self.read().await?;
        let own = Entry::parse(&self.url, &candidate.id, &candidate.value(), 0)?.members;
        // Where that is safe, take over the ID of an earlier registration of this name and URLs.
        let mut candidate = candidate.clone();
        if self.can_resume(&registrations)
            && registrations.members_of(&candidate.id).is_none()
            && let Some(earlier) = registrations.entries.iter().find(|it| it.members == own)
        {
            warn!(
                url = self.url,
                "resuming the discovery registration that this name and these peer URLs made with \
                 another data directory; if the cluster has already started, correct --data-dir \
                 or run `quoratectl member replace {}`",
                candidate.name
            );
            candidate.id.clone_from(&earlier.id);
        }
        let candidate = &candidate;
        self.check(&registrations, candidate)?;
        let known = registrations.members_of(&candidate.id);
        // A lagging service may still return the old registration, which is no takeover.
        let mut replaced = known.cloned();
        if known != Some(&candidate.members()) {
            if let Some(known) = known {
                if let Some(what) = registrations.conflict_with_any(candidate) {
                    let url = self.url.clone();
                    return Err(DiscoveryError::Duplicate { url, what }.into());
                }
                warn!(
                    url = self.url,
                    ?known,
                    "updating this member's discovery registration; restart any waiting members \
                     that have read the old one"
                );
            }
            self.write(candidate, known.is_some()).await?;
            registrations = self.read().await?;
        }
        let mut missing = usize::MAX;
        loop {
            let registered = registrations.members_of(&candidate.id);
            if registered == Some(&own) {
                replaced = None;
            } else if let Some(other) = registered.filter(|&it| Some(it) != replaced.as_ref()) {
                // The registration is now the other member's, so it is not withdrawn.
                return Err(self.taken_over_error(other).into());
            }
            if let Err(error) = self.check(&registrations, candidate) {
                // Another member registered first. Withdraw, so that this entry blocks no others.
                self.withdraw(&candidate.id).await;
                return Err(error.into());
            }
            let initial_members = registrations.initial_members();
            if initial_members.len() == registrations.size {
                return Ok(initial_members
                    .into_iter()
                    .flat_map(|entry| entry.members.clone())
                    .collect());
            }
            if registered.is_none() {
                warn!(
                    url = self.url,
                    "this member's discovery registration is missing; registering again"
                );
                self.write(candidate, false).await?;
            }
            let still_missing = registrations.size - initial_members.len();
            if still_missing != missing {
                missing = still_missing;
                info!(
                    url = self.url,
                    missing, "waiting for other members to register"
                );
            }
            self.wait_for_change(registrations.index).await;
            registrations = self.read().await?;
        }
    }

    /// Whether a member with a new data directory may use its earlier registration, as in etcd's v3
    /// discovery. That is safe only if there are other members: should the cluster have started
    /// meanwhile, they refuse the new directory during bootstrap. In a cluster of one, nothing
    /// would stop the member from starting again without its data.
    fn can_resume(&self, registrations: &Registrations) -> bool {
        is_v3(&self.url) && registrations.size > 1
    }

    fn check(
        &self,
        registrations: &Registrations,
        candidate: &Candidate,
    ) -> Result<(), DiscoveryError> {
        if let Some(what) = registrations.conflict_with_earlier(candidate) {
            let url = self.url.clone();
            return Err(DiscoveryError::Duplicate { url, what });
        }
        let initial_members = registrations.initial_members();
        let is_initial_member = initial_members.iter().any(|entry| entry.id == candidate.id);
        if !is_initial_member && initial_members.len() == registrations.size {
            return Err(self.full_error(registrations));
        }
        Ok(())
    }

    fn full_error(&self, registrations: &Registrations) -> DiscoveryError {
        DiscoveryError::Full {
            url: self.url.clone(),
            size: registrations.size,
        }
    }

    /// Registrations are keyed by disk ID, so `other` must have a copy of this data directory.
    fn taken_over_error(&self, other: &BTreeMap<String, Vec<String>>) -> UsageError {
        let (flag, url) = (flag_of(&self.url), &self.url);
        UsageError::new(format!(
            "{flag}: {url}: this member's registration was taken over by {other:?}, which uses a \
             copy of the same data directory; start this member again with an empty --data-dir"
        ))
    }

    async fn read(&mut self) -> Result<Registrations, BootstrapError> {
        let found = match &mut self.service {
            Service::V2(service) => service.size().await?,
            Service::V3(service) => service.size().await?,
        };
        let found = found.ok_or_else(|| DiscoveryError::NoSize(self.url.clone()))?;
        let Some(size) = found.trim().parse::<usize>().ok().filter(|&size| size > 0) else {
            let url = self.url.clone();
            return Err(DiscoveryError::BadSize { url, found }.into());
        };
        let (mut entries, index) = match &mut self.service {
            Service::V2(service) => service.entries().await?,
            Service::V3(service) => v3_entries(&self.url, &service.members().await?)?,
        };
        entries.sort_by_key(|entry| entry.created);
        Ok(Registrations {
            size,
            entries,
            index,
        })
    }

    /// Creates the registration, or updates it in place, which keeps its position.
    async fn write(
        &mut self,
        candidate: &Candidate,
        is_update: bool,
    ) -> Result<(), BootstrapError> {
        let (id, value) = (&candidate.id, candidate.value());
        match &mut self.service {
            Service::V2(service) => service.write(id, &value, is_update).await?,
            Service::V3(service) => service.write(id, value).await?,
        }
        Ok(())
    }

    async fn withdraw(&mut self, id: &str) {
        match &mut self.service {
            Service::V2(service) => {
                service.request(Method::DELETE, &format!("/{id}"), "").await;
            }
            Service::V3(service) => {
                let _ = service.delete(id).await;
            }
        }
    }

    async fn wait_for_change(&self, index: u64) {
        let has_changed = match &self.service {
            Service::V2(service) => service.watch(index).await,
            Service::V3(service) => {
                timeout(WATCH_TIMEOUT, service.watch(index)).await == Ok(Some(()))
            }
        };
        if !has_changed {
            sleep(BACKOFF_INITIAL).await;
        }
    }
}

fn v3_entries(url: &str, found: &RangeResponse) -> Result<(Vec<Entry>, u64), DiscoveryError> {
    let mut entries = Vec::new();
    for kv in &found.kvs {
        let key = String::from_utf8_lossy(&kv.key);
        let value = String::from_utf8_lossy(&kv.value);
        if value.contains('=') {
            let created = kv.create_revision.cast_unsigned();
            entries.push(Entry::parse(url, &key, &value, created)?);
        } else {
            // etcd's members skip it too.
            warn!(%key, %value, "ignoring a discovery registration that is not NAME=URL");
        }
    }
    let revision = found.header.as_ref().map_or(0, |header| header.revision);
    Ok((entries, revision.cast_unsigned()))
}

impl V2Service {
    fn new(url: &str) -> Result<Self, DiscoveryError> {
        // An http service may redirect to https, but must also work on a system without CAs.
        let client =
            ApiClient::new(true, None).or_else(|_| ApiClient::new(url.starts_with("https:"), None));
        let client = client.map_err(DiscoveryError::Tls)?;
        let url = url.to_owned();
        Ok(Self { client, url })
    }

    async fn size(&self) -> Result<Option<String>, DiscoveryError> {
        let size = self.request(Method::GET, "/_config/size", "").await;
        if size.error() == Some(KEY_NOT_FOUND) {
            return Ok(None);
        }
        let found = self.node(&size)?["value"].as_str().unwrap_or_default();
        Ok(Some(found.to_owned()))
    }

    async fn entries(&self) -> Result<(Vec<Entry>, u64), DiscoveryError> {
        let listing = self.request(Method::GET, "", "").await;
        let nodes = self.node(&listing)?["nodes"].as_array();
        let entries = nodes.into_iter().flatten().map(|node| self.entry(node));
        Ok((entries.collect::<Result<_, _>>()?, listing.index))
    }

    async fn write(&self, id: &str, value: &str, is_update: bool) -> Result<(), DiscoveryError> {
        let form = form_urlencoded::Serializer::new(String::new())
            .append_pair("value", value)
            .finish();
        let path = format!("/{id}?prevExist={is_update}");
        let written = self.request(Method::PUT, &path, &form).await;
        // The key exists if an earlier attempt succeeded but its response was lost.
        if !is_update && written.error() == Some(KEY_EXISTS) {
            return Ok(());
        }
        self.node(&written).map(drop)
    }

    async fn watch(&self, index: u64) -> bool {
        let wait = format!(
            "{}?wait=true&recursive=true&waitIndex={}",
            self.url,
            index.saturating_add(1)
        );
        let response = self.request_with_redirects(Method::GET, &wait, "", WATCH_TIMEOUT);
        matches!(response.await, Ok(response) if response.status == StatusCode::OK)
    }

    async fn request(&self, method: Method, path: &str, form: &str) -> ApiResponse {
        let url = format!("{}{path}", self.url);
        let mut backoff = Backoff::new(BACKOFF_INITIAL, BACKOFF_MAX);
        loop {
            let response = self.request_with_redirects(method.clone(), &url, form, TIMEOUT);
            let reason = match response.await {
                Ok(response) if !response.status.is_server_error() => return response,
                Ok(response) => response.status.to_string(),
                Err(error) => error,
            };
            warn!(url, reason, "discovery request failed; retrying");
            sleep(backoff.next_pause()).await;
        }
    }

    /// Like etcd's client, this repeats the method and body whatever the redirect's status.
    async fn request_with_redirects(
        &self,
        method: Method,
        url: &str,
        form: &str,
        timeout: Duration,
    ) -> Result<ApiResponse, String> {
        let mut url = url.to_owned();
        for _ in 0..=REDIRECTS_MAX {
            let response = self.client.ask(method.clone(), &url, form, timeout).await?;
            let Some(location) = &response.location else {
                return Ok(response);
            };
            let next = Url::parse(&url).and_then(|url| url.join(location));
            let next =
                next.map_err(|error| format!("invalid redirect to {location:?}: {error}"))?;
            if url.starts_with("https:") && next.scheme() != "https" {
                return Err(format!("refusing a redirect from https to {next}"));
            }
            url = next.into();
        }
        Err(format!("more than {REDIRECTS_MAX} redirects"))
    }

    fn node<'a>(&self, response: &'a ApiResponse) -> Result<&'a Value, DiscoveryError> {
        if response.status.is_success() && response.body["node"].is_object() {
            return Ok(&response.body["node"]);
        }
        let message = response.body["message"].as_str();
        Err(self.not_a_token_error(format!(
            "the server returned {}{}",
            response.status,
            message.map_or_else(String::new, |message| format!(", {message:?}"))
        )))
    }

    fn entry(&self, node: &Value) -> Result<Entry, DiscoveryError> {
        let (key, value) = (node["key"].as_str(), node["value"].as_str());
        let (Some(key), Some(value)) = (key, value) else {
            return Err(self.not_a_token_error(
                "it contains an entry that is not a member registration".to_owned(),
            ));
        };
        let created = node["createdIndex"].as_u64().unwrap_or(0);
        Entry::parse(&self.url, key, value, created)
    }

    fn not_a_token_error(&self, what: String) -> DiscoveryError {
        let url = self.url.clone();
        DiscoveryError::Foreign { url, what }
    }
}

impl Candidate {
    fn value(&self) -> String {
        let urls = self.peer_urls.iter();
        Vec::from_iter(urls.map(|url| format!("{}={url}", self.name))).join(",")
    }

    fn members(&self) -> BTreeMap<String, Vec<String>> {
        BTreeMap::from([(self.name.clone(), self.peer_urls.clone())])
    }
}

impl Registrations {
    fn members_of(&self, id: &str) -> Option<&BTreeMap<String, Vec<String>>> {
        let mut entries = self.entries.iter();
        let entry = entries.find(|entry| entry.id == id)?;
        Some(&entry.members)
    }

    /// The first `size` registrations, without the duplicates, which withdraw.
    fn initial_members(&self) -> Vec<&Entry> {
        let mut initial_members: Vec<&Entry> = Vec::new();
        for entry in &self.entries {
            if initial_members.len() < self.size
                && initial_members
                    .iter()
                    .all(|one| one.conflict(&entry.members).is_none())
            {
                initial_members.push(entry);
            }
        }
        initial_members
    }

    fn conflict_with_earlier(&self, candidate: &Candidate) -> Option<String> {
        let mut before = self
            .entries
            .iter()
            .take_while(|entry| entry.id != candidate.id);
        before.find_map(|entry| entry.conflict(&candidate.members()))
    }

    fn conflict_with_any(&self, candidate: &Candidate) -> Option<String> {
        let mut others = self.entries.iter().filter(|entry| entry.id != candidate.id);
        others.find_map(|entry| entry.conflict(&candidate.members()))
    }
}

impl Entry {
    fn parse(url: &str, key: &str, value: &str, created: u64) -> Result<Self, DiscoveryError> {
        let members = parse_members(value)
            .ok()
            .filter(|members| !members.is_empty());
        Ok(Self {
            id: key.rsplit('/').next().unwrap_or_default().to_owned(),
            created,
            members: members.ok_or_else(|| DiscoveryError::Foreign {
                url: url.to_owned(),
                what: format!("{key} is {value:?}; expected NAME=URL"),
            })?,
        })
    }

    fn conflict(&self, others: &BTreeMap<String, Vec<String>>) -> Option<String> {
        if let Some(name) = others.keys().find(|name| self.members.contains_key(*name)) {
            return Some(format!("the name {name:?}"));
        }
        let is_ours = |url: &&String| self.members.values().flatten().any(|own| own == *url);
        others.values().flatten().find(is_ours).cloned()
    }
}
