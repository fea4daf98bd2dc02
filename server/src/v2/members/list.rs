//! Builds the member list from the replicated membership and the published names and URLs.

use http::{HeaderValue, StatusCode};
use quorate_client::headers::{MEMBERS_VERSION, MOVING};
use quorate_core::NodeId;
use quorate_core::membership::ClusterFormat;
use quorate_runtime::Node;
use ring::digest;
use serde::{Serialize, Serializer};

use crate::http::reply::{self, Failure, Reply};

#[derive(Debug, Serialize)]
pub(super) struct Member {
    #[serde(serialize_with = "hexadecimal")]
    id: NodeId,
    name: String,
    #[serde(rename = "peerURLs")]
    peer_urls: Vec<String>,
    #[serde(rename = "clientURLs")]
    client_urls: Vec<String>,
    #[serde(rename = "isLearner", skip_serializing_if = "std::ops::Not::not")]
    is_learner: bool,
}

impl Member {
    pub(super) fn unstarted(id: NodeId, mut peer_urls: Vec<String>, is_learner: bool) -> Self {
        peer_urls.sort();
        Self {
            id,
            name: String::new(),
            peer_urls,
            client_urls: Vec::new(),
            is_learner,
        }
    }
}

/// An entry of `/members` on the peer port, where etcd uses another format.
#[derive(Debug, Serialize)]
struct Peer<'a> {
    id: u64,
    #[serde(rename = "peerURLs")]
    peer_urls: &'a [String],
    #[serde(skip_serializing_if = "str::is_empty")]
    name: &'a str,
    #[serde(rename = "clientURLs", skip_serializing_if = "<[_]>::is_empty")]
    client_urls: &'a [String],
}

/// The members that this member has applied, in order of their IDs.
#[derive(Debug, Serialize)]
pub(super) struct MemberList {
    pub(super) members: Vec<Member>,
    /// The cluster ID and a hash of `members`, so it is the same on all up-to-date members.
    #[serde(skip)]
    pub(super) version: String,
    #[serde(skip)]
    leader: Option<NodeId>,
    #[serde(skip)]
    format: ClusterFormat,
    #[serde(skip)]
    is_moving: bool,
}

impl MemberList {
    pub(super) async fn read(node: &Node) -> Result<Self, Failure> {
        let view = node
            .view()
            .await
            .map_err(|error| Failure::busy(format!("quorate: {error}")))?;
        let membership = node.membership();
        let mut members = Vec::new();
        for (&id, info) in membership.members() {
            // A member that is added as a voter is a learner until it has caught up. Before it has
            // started, it is listed as a voter, as in etcd.
            let is_pending = info.auto_promote && info.identity.is_none();
            let is_learner = membership.is_learner(id) && !is_pending;
            let mut member = Member::unstarted(id, info.peer_urls.clone(), is_learner);
            if let Some(published) = view.members.get(&id) {
                member.name.clone_from(&published.name);
                member.client_urls.clone_from(&published.client_urls);
                member.client_urls.sort();
            }
            members.push(member);
        }
        let hash = digest::digest(&digest::SHA256, &to_json(&members));
        let hash = u64::from_be_bytes(*hash.as_ref().first_chunk().expect("32 bytes"));
        Ok(Self {
            members,
            version: format!("{}{hash:x}", version_prefix(node)),
            leader: view.status.leader,
            format: membership.format(),
            is_moving: node.auth().move_state().is_some(),
        })
    }

    pub(super) fn leader(&self) -> Option<&Member> {
        self.members
            .iter()
            .find(|member| Some(member.id) == self.leader)
    }

    pub(super) fn client_urls(self) -> Vec<String> {
        let mut urls: Vec<_> = self
            .members
            .into_iter()
            .flat_map(|m| m.client_urls)
            .collect();
        urls.sort();
        urls
    }

    pub(super) fn reply(&self) -> Reply {
        self.reply_with(self)
    }

    pub(super) fn peer_reply(&self) -> Reply {
        let peers = self.members.iter().map(|member| Peer {
            id: member.id.0,
            peer_urls: &member.peer_urls,
            name: &member.name,
            client_urls: &member.client_urls,
        });
        self.reply_with(&peers.collect::<Vec<_>>())
    }

    fn reply_with(&self, body: &impl Serialize) -> Reply {
        let mut reply = document(StatusCode::OK, body);
        let version = HeaderValue::try_from(&self.version).expect("hexadecimal digits");
        let headers = reply.headers_mut();
        headers.insert(MEMBERS_VERSION, version);
        headers.insert("x-quorate-cluster-format", u16::from(self.format.0).into());
        if self.is_moving {
            headers.insert(MOVING, HeaderValue::from_static("true"));
        }
        reply
    }
}

pub(super) fn version_prefix(node: &Node) -> String {
    format!("{:x}-", node.cluster_id())
}

pub(super) fn document(status: StatusCode, value: &impl Serialize) -> Reply {
    reply::json(status, to_json(value))
}

pub(super) fn to_json(value: &impl Serialize) -> Vec<u8> {
    let mut json = serde_json::to_vec(value).expect("strings and lists");
    json.push(b'\n');
    json
}

fn hexadecimal<S: Serializer>(id: &NodeId, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(id)
}
