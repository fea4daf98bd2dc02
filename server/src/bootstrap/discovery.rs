//! Client for etcd's discovery protocol, which uses a directory in another cluster.
//!
//! The operator stores the cluster size N there. Each member registers its name and peer URLs and
//! waits. The first N to register become the initial members.

use std::collections::BTreeMap;
use std::time::Duration;

use http::{Method, StatusCode};
use serde_json::Value;
use tokio::time::sleep;
use tracing::{info, warn};
use url::Url;

use crate::config::parse_members;
use crate::http::client::{Answer, ApiClient};

/// The timeout for a request to the discovery service.
const TIMEOUT: Duration = Duration::from_secs(5);

/// How long to watch for new registrations before listing them again, in case an event is missed.
const WATCH_TIMEOUT: Duration = Duration::from_secs(60);

/// The initial backoff after a failed request. It doubles with each failure.
const BACKOFF_INITIAL: Duration = Duration::from_millis(500);

/// The maximum backoff.
const BACKOFF_MAX: Duration = Duration::from_secs(10);

/// Redirects followed per request, as in etcd's client.
const REDIRECTS_MAX: usize = 10;

/// etcd's v2 error codes.
const KEY_NOT_FOUND: u64 = 100;
const KEY_EXISTS: u64 = 105;

/// A client for one discovery token URL.
#[derive(Debug)]
pub(super) struct Discovery {
    client: ApiClient,
    url: String,
}

/// The member that is registering.
#[derive(Clone, Debug)]
pub(super) struct Candidate {
    /// Unique, and stable across restarts.
    pub(super) id: String,
    pub(super) name: String,
    pub(super) peer_urls: Vec<String>,
}

/// The contents of a token's directory.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Registrations {
    /// The cluster size.
    size: usize,
    /// The registrations, oldest first.
    entries: Vec<Entry>,
    /// The service's index when the directory was read.
    index: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Entry {
    id: String,
    created: u64,
    members: BTreeMap<String, Vec<String>>,
}

/// Why discovery failed. Retrying would not help.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DiscoveryError {
    /// The token has no cluster size.
    #[error(
        "--discovery: {0}/_config/size does not exist; set it to the cluster size, or create a \
         token with GET /new?size=3 on a quorate server"
    )]
    NoSize(String),
    /// The token's cluster size is not a positive number.
    #[error("--discovery: {url}/_config/size is {found:?}; expected a positive number of members")]
    BadSize {
        /// The token URL.
        url: String,
        /// The stored value.
        found: String,
    },
    /// The cluster is full without this member.
    #[error(
        "--discovery: {url}: the cluster is full, with {size} members; to start a new cluster, \
         use a new token"
    )]
    Full {
        /// The token URL.
        url: String,
        /// The cluster size.
        size: usize,
    },
    /// Another registration has the same name or peer URL.
    #[error(
        "--discovery: {url}: duplicate: {what} is already registered, by another member or by \
         this one before its data directory was emptied; change --name and \
         --initial-advertise-peer-urls, or use a new token"
    )]
    Duplicate {
        /// The token URL.
        url: String,
        /// The duplicate name or URL.
        what: String,
    },
    /// The URL does not behave like a discovery token.
    #[error("--discovery: {url} is not a discovery token: {what}")]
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

impl Discovery {
    pub(super) fn new(url: &str) -> Result<Self, DiscoveryError> {
        // An http service may redirect to https, but must also work on a system without CAs.
        let client =
            ApiClient::new(true, None).or_else(|_| ApiClient::new(url.starts_with("https:"), None));
        let client = client.map_err(DiscoveryError::Tls)?;
        let url = url.trim_end_matches('/').to_owned();
        Ok(Self { client, url })
    }

    /// Fails if the cluster is already full.
    pub(super) async fn check_not_full(&self) -> Result<(), DiscoveryError> {
        let registrations = self.read().await?;
        if registrations.initial_members().len() < registrations.size {
            return Ok(());
        }
        Err(self.full_error(&registrations))
    }

    /// The peer URLs of the initial members registered so far.
    pub(super) async fn peer_urls(&self) -> Result<Vec<String>, DiscoveryError> {
        let registrations = self.read().await?;
        let initial_members = registrations.initial_members().into_iter();
        let urls = initial_members.flat_map(|entry| entry.members.values().flatten());
        Ok(urls.cloned().collect())
    }

    /// Reads the cluster size and the registrations, retrying until the service responds.
    async fn read(&self) -> Result<Registrations, DiscoveryError> {
        let size = self.request(Method::GET, "/_config/size", "").await?;
        if size.error() == Some(KEY_NOT_FOUND) {
            return Err(DiscoveryError::NoSize(self.url.clone()));
        }
        let found = self.node(&size)?["value"].as_str().unwrap_or_default();
        let number = found.trim().parse().ok().filter(|&size| size > 0);
        let size = number.ok_or_else(|| DiscoveryError::BadSize {
            url: self.url.clone(),
            found: found.to_owned(),
        })?;
        let listing = self.request(Method::GET, "", "").await?;
        let empty = Vec::new();
        let nodes = self.node(&listing)?["nodes"].as_array().unwrap_or(&empty);
        let mut entries: Vec<_> = nodes
            .iter()
            .map(|node| self.entry(node))
            .collect::<Result<_, _>>()?;
        entries.sort_by_key(|entry| entry.created);
        Ok(Registrations {
            size,
            entries,
            index: listing.index,
        })
    }

    /// Registers `candidate` and waits until the cluster is full. Returns the initial members.
    pub(super) async fn join(
        &self,
        candidate: &Candidate,
    ) -> Result<BTreeMap<String, Vec<String>>, DiscoveryError> {
        let mut registrations = self.read().await?;
        self.check(&registrations, candidate)?;
        let known = registrations.members_of(&candidate.id);
        if known != Some(&candidate.members()) {
            if let Some(known) = known {
                if let Some(what) = registrations.conflict_with_any(candidate) {
                    let url = self.url.clone();
                    return Err(DiscoveryError::Duplicate { url, what });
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
            if let Err(error) = self.check(&registrations, candidate) {
                // Another member registered first. Withdraw, so that this entry blocks no others.
                let _ = self
                    .request(Method::DELETE, &format!("/{}", candidate.id), "")
                    .await;
                return Err(error);
            }
            let initial_members = registrations.initial_members();
            if initial_members.len() == registrations.size {
                return Ok(initial_members
                    .into_iter()
                    .flat_map(|entry| entry.members.clone())
                    .collect());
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

    /// Fails unless `candidate` is, or can still become, an initial member.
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

    /// Creates the registration, or updates it in place, which keeps its position.
    async fn write(&self, candidate: &Candidate, is_update: bool) -> Result<(), DiscoveryError> {
        let Candidate {
            id,
            name,
            peer_urls,
        } = candidate;
        let members: Vec<_> = peer_urls
            .iter()
            .map(|url| format!("{name}={url}"))
            .collect();
        let form = form_urlencoded::Serializer::new(String::new())
            .append_pair("value", &members.join(","))
            .finish();
        let path = format!("/{id}?prevExist={is_update}");
        let written = self.request(Method::PUT, &path, &form).await?;
        // The key exists if an earlier attempt succeeded but its response was lost.
        if !is_update && written.error() == Some(KEY_EXISTS) {
            return Ok(());
        }
        self.node(&written).map(drop)
    }

    /// Waits for a change after `index`. May also return without one.
    async fn wait_for_change(&self, index: u64) {
        let wait = format!(
            "{}?wait=true&recursive=true&waitIndex={}",
            self.url,
            index + 1
        );
        let response = self.request_with_redirects(Method::GET, &wait, "", WATCH_TIMEOUT);
        if !matches!(response.await, Ok(answer) if answer.status == StatusCode::OK) {
            sleep(BACKOFF_INITIAL).await;
        }
    }

    /// Sends a request, retrying with backoff on network errors and 5xx responses.
    async fn request(
        &self,
        method: Method,
        path: &str,
        form: &str,
    ) -> Result<Answer, DiscoveryError> {
        let url = format!("{}{path}", self.url);
        let mut backoff = BACKOFF_INITIAL;
        loop {
            let response = self.request_with_redirects(method.clone(), &url, form, TIMEOUT);
            let reason = match response.await {
                Ok(answer) if !answer.status.is_server_error() => return Ok(answer),
                Ok(answer) => answer.status.to_string(),
                Err(error) => error,
            };
            warn!(url, reason, "discovery request failed; retrying");
            sleep(backoff).await;
            backoff = BACKOFF_MAX.min(2 * backoff);
        }
    }

    /// Sends a request and follows redirects. Like etcd's client, it repeats the method and body
    /// whatever the status.
    async fn request_with_redirects(
        &self,
        method: Method,
        url: &str,
        form: &str,
        timeout: Duration,
    ) -> Result<Answer, String> {
        let mut url = url.to_owned();
        for _ in 0..=REDIRECTS_MAX {
            let answer = self.client.ask(method.clone(), &url, form, timeout).await?;
            let Some(location) = &answer.location else {
                return Ok(answer);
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

    /// The `node` of a successful response.
    fn node<'a>(&self, answer: &'a Answer) -> Result<&'a Value, DiscoveryError> {
        if answer.status.is_success() && answer.body["node"].is_object() {
            return Ok(&answer.body["node"]);
        }
        let message = answer.body["message"].as_str();
        Err(self.not_a_token_error(format!(
            "the server returned {}{}",
            answer.status,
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
        let members = parse_members(value)
            .ok()
            .filter(|members| !members.is_empty());
        Ok(Entry {
            id: key.rsplit('/').next().unwrap_or_default().to_owned(),
            created: node["createdIndex"].as_u64().unwrap_or(0),
            members: members.ok_or_else(|| {
                self.not_a_token_error(format!("{key} is {value:?}; expected NAME=URL"))
            })?,
        })
    }

    fn not_a_token_error(&self, what: String) -> DiscoveryError {
        let url = self.url.clone();
        DiscoveryError::Foreign { url, what }
    }
}

impl Candidate {
    fn members(&self) -> BTreeMap<String, Vec<String>> {
        BTreeMap::from([(self.name.clone(), self.peer_urls.clone())])
    }

    fn entry(&self) -> Entry {
        Entry {
            id: self.id.clone(),
            created: 0,
            members: self.members(),
        }
    }
}

impl Answer {
    /// The etcd error code, if the response is an error.
    fn error(&self) -> Option<u64> {
        self.body["errorCode"].as_u64()
    }
}

impl Registrations {
    /// The name and peer URLs registered under `id`.
    fn members_of(&self, id: &str) -> Option<&BTreeMap<String, Vec<String>>> {
        let mut entries = self.entries.iter();
        let entry = entries.find(|entry| entry.id == id)?;
        Some(&entry.members)
    }

    /// The first `size` registrations, skipping any that share a name or URL with an earlier one.
    /// Such duplicates withdraw.
    fn initial_members(&self) -> Vec<&Entry> {
        let mut initial_members: Vec<&Entry> = Vec::new();
        for entry in &self.entries {
            if initial_members.len() < self.size
                && initial_members
                    .iter()
                    .all(|one| one.conflict(entry).is_none())
            {
                initial_members.push(entry);
            }
        }
        initial_members
    }

    /// A name or URL that `candidate` shares with an earlier registration.
    fn conflict_with_earlier(&self, candidate: &Candidate) -> Option<String> {
        let own = candidate.entry();
        let mut before = self.entries.iter().take_while(|entry| entry.id != own.id);
        before.find_map(|entry| entry.conflict(&own))
    }

    /// A name or URL that `candidate` shares with any other registration.
    fn conflict_with_any(&self, candidate: &Candidate) -> Option<String> {
        let own = candidate.entry();
        let mut others = self.entries.iter().filter(|entry| entry.id != own.id);
        others.find_map(|entry| entry.conflict(&own))
    }
}

impl Entry {
    /// A name or URL that both registrations have.
    fn conflict(&self, other: &Self) -> Option<String> {
        let same_name = other
            .members
            .keys()
            .find(|name| self.members.contains_key(*name));
        same_name
            .map(|name| format!("the name {name:?}"))
            .or_else(|| {
                let mut urls = other.members.values().flatten();
                let is_ours =
                    |url: &&String| self.members.values().flatten().any(|own| own == *url);
                urls.find(is_ours).cloned()
            })
    }
}
