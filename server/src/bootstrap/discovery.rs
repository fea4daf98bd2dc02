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

/// How long the service may take to answer.
const TIMEOUT: Duration = Duration::from_secs(5);

/// How long to wait for somebody else to come before looking again, in case nothing tells of it.
const WATCH_TIMEOUT: Duration = Duration::from_secs(60);

/// How long to leave a service alone that does not answer; twice as long each time.
const PAUSE: Duration = Duration::from_millis(500);

/// The longest such pause.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// Redirects followed per request, as in etcd's client.
const REDIRECTS_MAX: usize = 10;

/// etcd's codes of errors.
const KEY_NOT_FOUND: u64 = 100;
const KEY_EXISTS: u64 = 105;

/// A token of a discovery service.
#[derive(Debug)]
pub(super) struct Discovery {
    caller: ApiClient,
    url: String,
}

/// Who wants to join.
#[derive(Clone, Debug)]
pub(super) struct Candidate {
    /// Never that of another one, and the same after a restart.
    pub(super) id: String,
    pub(super) name: String,
    pub(super) peer_urls: Vec<String>,
}

/// What is written under a token.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Register {
    /// How many members the cluster is to have.
    size: usize,
    /// Who came, in this order.
    entries: Vec<Entry>,
    /// When it was read.
    index: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Entry {
    id: String,
    created: u64,
    members: BTreeMap<String, Vec<String>>,
}

/// Why this member cannot join. Nothing that is tried again would help.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DiscoveryError {
    /// Nobody said how many members there will be.
    #[error(
        "--discovery: {0}/_config/size does not exist; set it to the cluster size, or create a \
         token with GET /new?size=3 on a quorate server"
    )]
    NoSize(String),
    /// What is said there is no number of members.
    #[error("--discovery: {url}/_config/size is {found:?}; expected a positive number of members")]
    BadSize {
        /// The token.
        url: String,
        /// What is there.
        found: String,
    },
    /// All members are there without this one.
    #[error(
        "--discovery: {url}: the cluster is full, with {size} members; to start a new cluster, \
         use a new token"
    )]
    Full {
        /// The token.
        url: String,
        /// How many they are.
        size: usize,
    },
    /// Somebody else goes by the same name, or is reached there.
    #[error(
        "--discovery: {url}: duplicate: {what} is already registered, by another member or by \
         this one before its data directory was emptied; change --name and \
         --initial-advertise-peer-urls, or use a new token"
    )]
    Duplicate {
        /// The token.
        url: String,
        /// The name or the URL.
        what: String,
    },
    /// Something else is there.
    #[error("--discovery: {url} is not a discovery token: {what}")]
    Foreign {
        /// What was asked.
        url: String,
        /// What it said.
        what: String,
    },
    /// TLS with the service is not possible.
    #[error("--discovery: {0}")]
    Tls(String),
}

impl Discovery {
    pub(super) fn new(url: &str) -> Result<Self, DiscoveryError> {
        // An http service may redirect to https, but must also work on a system without CAs.
        let caller =
            ApiClient::new(true, None).or_else(|_| ApiClient::new(url.starts_with("https:"), None));
        let caller = caller.map_err(DiscoveryError::Tls)?;
        let url = url.trim_end_matches('/').to_owned();
        Ok(Self { caller, url })
    }

    /// Whether somebody new may still come.
    pub(super) async fn has_place(&self) -> Result<(), DiscoveryError> {
        let register = self.read().await?;
        if register.founders().len() < register.size {
            return Ok(());
        }
        Err(self.full(&register))
    }

    /// Where the members that came hear peers.
    pub(super) async fn peer_urls(&self) -> Result<Vec<String>, DiscoveryError> {
        let register = self.read().await?;
        let founders = register.founders().into_iter();
        let urls = founders.flat_map(|entry| entry.members.values().flatten());
        Ok(urls.cloned().collect())
    }

    /// What is written there now. Waits for a service that does not answer.
    async fn read(&self) -> Result<Register, DiscoveryError> {
        let size = self.ask(Method::GET, "/_config/size", "").await?;
        if size.error() == Some(KEY_NOT_FOUND) {
            return Err(DiscoveryError::NoSize(self.url.clone()));
        }
        let found = self.node(&size)?["value"].as_str().unwrap_or_default();
        let number = found.trim().parse().ok().filter(|&size| size > 0);
        let size = number.ok_or_else(|| DiscoveryError::BadSize {
            url: self.url.clone(),
            found: found.to_owned(),
        })?;
        let listing = self.ask(Method::GET, "", "").await?;
        let none = Vec::new();
        let nodes = self.node(&listing)?["nodes"].as_array().unwrap_or(&none);
        let mut entries: Vec<_> = nodes
            .iter()
            .map(|node| self.entry(node))
            .collect::<Result<_, _>>()?;
        entries.sort_by_key(|entry| entry.created);
        Ok(Register {
            size,
            entries,
            index: listing.index,
        })
    }

    /// Writes `candidate` down, and waits until all members are there: who they are.
    pub(super) async fn join(
        &self,
        candidate: &Candidate,
    ) -> Result<BTreeMap<String, Vec<String>>, DiscoveryError> {
        let mut register = self.read().await?;
        self.check(&register, candidate)?;
        let known = register.members_of(&candidate.id);
        if known != Some(&candidate.members()) {
            if let Some(known) = known {
                if let Some(what) = register.taken_by_any(candidate) {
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
            register = self.read().await?;
        }
        let mut missing = usize::MAX;
        loop {
            if let Err(error) = self.check(&register, candidate) {
                // Somebody was faster: the place is free for others again.
                let _ = self
                    .ask(Method::DELETE, &format!("/{}", candidate.id), "")
                    .await;
                return Err(error);
            }
            let founders = register.founders();
            if founders.len() == register.size {
                return Ok(founders
                    .into_iter()
                    .flat_map(|entry| entry.members.clone())
                    .collect());
            }
            let now = register.size - founders.len();
            if now != missing {
                missing = now;
                info!(
                    url = self.url,
                    missing, "waiting for other members to register"
                );
            }
            self.wait_for_change(register.index).await;
            register = self.read().await?;
        }
    }

    /// Whether `candidate` has a place among the founders, or may still get one.
    fn check(&self, register: &Register, candidate: &Candidate) -> Result<(), DiscoveryError> {
        if let Some(what) = register.taken(candidate) {
            let url = self.url.clone();
            return Err(DiscoveryError::Duplicate { url, what });
        }
        let founders = register.founders();
        let is_founder = founders.iter().any(|entry| entry.id == candidate.id);
        if !is_founder && founders.len() == register.size {
            return Err(self.full(register));
        }
        Ok(())
    }

    fn full(&self, register: &Register) -> DiscoveryError {
        DiscoveryError::Full {
            url: self.url.clone(),
            size: register.size,
        }
    }

    /// Writes `candidate` down, or anew in the place that it has.
    async fn write(&self, candidate: &Candidate, is_known: bool) -> Result<(), DiscoveryError> {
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
        let path = format!("/{id}?prevExist={is_known}");
        let written = self.ask(Method::PUT, &path, &form).await?;
        // An answer that was lost is asked for again, and then it is there.
        if !is_known && written.error() == Some(KEY_EXISTS) {
            return Ok(());
        }
        self.node(&written).map(drop)
    }

    /// Waits until something happens after `index`, or might have.
    async fn wait_for_change(&self, index: u64) {
        let wait = format!(
            "{}?wait=true&recursive=true&waitIndex={}",
            self.url,
            index + 1
        );
        let asked = self.follow(Method::GET, &wait, "", WATCH_TIMEOUT);
        if !matches!(asked.await, Ok(answer) if answer.status == StatusCode::OK) {
            sleep(PAUSE).await;
        }
    }

    /// Asks until there is an answer.
    async fn ask(&self, method: Method, path: &str, form: &str) -> Result<Answer, DiscoveryError> {
        let url = format!("{}{path}", self.url);
        let mut pause = PAUSE;
        loop {
            let asked = self.follow(method.clone(), &url, form, TIMEOUT);
            let reason = match asked.await {
                Ok(answer) if !answer.status.is_server_error() => return Ok(answer),
                Ok(answer) => answer.status.to_string(),
                Err(error) => error,
            };
            warn!(url, reason, "discovery request failed; retrying");
            sleep(pause).await;
            pause = PAUSE_MAX.min(2 * pause);
        }
    }

    /// Sends a request and follows redirects. Like etcd's client, it repeats the method and body
    /// whatever the status.
    async fn follow(
        &self,
        method: Method,
        url: &str,
        form: &str,
        timeout: Duration,
    ) -> Result<Answer, String> {
        let mut url = url.to_owned();
        for _ in 0..=REDIRECTS_MAX {
            let answer = self.caller.ask(method.clone(), &url, form, timeout).await?;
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

    /// The node that an answer is about.
    fn node<'a>(&self, answer: &'a Answer) -> Result<&'a Value, DiscoveryError> {
        if answer.status.is_success() && answer.body["node"].is_object() {
            return Ok(&answer.body["node"]);
        }
        let message = answer.body["message"].as_str();
        Err(self.foreign(format!(
            "the server returned {}{}",
            answer.status,
            message.map_or_else(String::new, |message| format!(", {message:?}"))
        )))
    }

    fn entry(&self, node: &Value) -> Result<Entry, DiscoveryError> {
        let (key, value) = (node["key"].as_str(), node["value"].as_str());
        let (Some(key), Some(value)) = (key, value) else {
            return Err(
                self.foreign("it contains an entry that is not a member registration".to_owned())
            );
        };
        let members = parse_members(value)
            .ok()
            .filter(|members| !members.is_empty());
        Ok(Entry {
            id: key.rsplit('/').next().unwrap_or_default().to_owned(),
            created: node["createdIndex"].as_u64().unwrap_or(0),
            members: members
                .ok_or_else(|| self.foreign(format!("{key} is {value:?}; expected NAME=URL")))?,
        })
    }

    fn foreign(&self, what: String) -> DiscoveryError {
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
    /// The code of an error in etcd's words.
    fn error(&self) -> Option<u64> {
        self.body["errorCode"].as_u64()
    }
}

impl Register {
    /// What who came under this id has written.
    fn members_of(&self, id: &str) -> Option<&BTreeMap<String, Vec<String>>> {
        let mut entries = self.entries.iter();
        let entry = entries.find(|entry| entry.id == id)?;
        Some(&entry.members)
    }

    /// Those of the first so many who clash with nobody before them. Who does leaves again.
    fn founders(&self) -> Vec<&Entry> {
        let mut founders: Vec<&Entry> = Vec::new();
        for entry in &self.entries {
            if founders.len() < self.size && founders.iter().all(|one| one.clash(entry).is_none()) {
                founders.push(entry);
            }
        }
        founders
    }

    /// What `candidate` has in common with somebody who came before it.
    fn taken(&self, candidate: &Candidate) -> Option<String> {
        let own = candidate.entry();
        let mut before = self.entries.iter().take_while(|entry| entry.id != own.id);
        before.find_map(|entry| entry.clash(&own))
    }

    /// What `candidate` has in common with anybody else.
    fn taken_by_any(&self, candidate: &Candidate) -> Option<String> {
        let own = candidate.entry();
        let mut others = self.entries.iter().filter(|entry| entry.id != own.id);
        others.find_map(|entry| entry.clash(&own))
    }
}

impl Entry {
    /// A name or a URL that both have.
    fn clash(&self, other: &Self) -> Option<String> {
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
