//! Replays etcd's membership changes. Each one advances the v2 index, and the resulting members
//! form the new cluster under `--import-etcd-data`.
//!
//! etcd keeps its member list in the v2 store, below `/0/members`, and a tombstone for each removed
//! ID below `/0/removed_members`. The log also holds changes that etcd rejected, so this module
//! repeats etcd's validation.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;

use serde::{Deserialize, Serialize};

use super::proto::{MemberChange, Request};
use super::store::Store;

const ADD: i32 = 0;
const REMOVE: i32 = 1;
const UPDATE: i32 = 2;
const ADD_LEARNER: i32 = 3;

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Member {
    name: String,
    #[serde(rename = "peerURLs")]
    peer_urls: Option<Vec<String>>,
    is_learner: bool,
    is_promote: bool,
}

impl Member {
    fn shares_url(&self, other: &Self) -> bool {
        let mut urls = self.peer_urls.iter().flatten();
        urls.any(|url| {
            other
                .peer_urls
                .as_ref()
                .is_some_and(|urls| urls.contains(url))
        })
    }
}

pub(super) fn apply(
    store: &mut Store,
    change: &MemberChange,
    allows_several_learners: bool,
) -> Result<(), Box<dyn Error>> {
    let id = change.member_id;
    // etcd rejects every change for an ID that was removed.
    if store.get(tombstone(id).as_bytes()).is_some() {
        return Ok(());
    }
    let mut others = members(store);
    let current = others.remove(&id);
    if change.kind == REMOVE {
        if current.is_some() {
            store.apply(&request("DELETE", format!("/0/members/{id:x}"), Vec::new()));
            store.apply(&request("PUT", tombstone(id), Vec::new()));
        }
        return Ok(());
    }
    let new: Member = serde_json::from_slice(&change.member)?;
    let urls_are_free = !others.values().any(|other| other.shares_url(&new));
    let accepted = match change.kind {
        // etcd encodes the promotion of a learner as an addition with `isPromote`.
        ADD | ADD_LEARNER if new.is_promote => {
            current
                .filter(|member| member.is_learner)
                .map(|member| Member {
                    is_learner: false,
                    ..member
                })
        }
        ADD | ADD_LEARNER => {
            let second_learner = !allows_several_learners
                && new.is_learner
                && others.values().any(|other| other.is_learner);
            (current.is_none() && urls_are_free && !second_learner).then_some(new)
        }
        UPDATE => (current.is_some() && urls_are_free).then_some(new),
        kind => return Err(format!("unknown membership change {kind}").into()),
    };
    if let Some(member) = accepted {
        let path = format!("/0/members/{id:x}/raftAttributes");
        store.apply(&request("PUT", path, serde_json::to_vec(&member)?));
    }
    Ok(())
}

pub(super) fn is_from_removed(store: &Store, request: &Request) -> bool {
    let id = member_id(&request.path, "/attributes");
    id.is_some_and(|id| store.get(tombstone(id).as_bytes()).is_some())
}

pub(super) fn name_in(change: &MemberChange) -> Option<String> {
    let member: Member = serde_json::from_slice(&change.member).ok()?;
    Some(member.name).filter(|name| !name.is_empty())
}

/// A member of etcd's cluster.
#[derive(Debug)]
pub struct Peer {
    /// The member ID.
    pub id: u64,
    /// Empty if the member was added later and has never started.
    pub name: String,
    /// The peer URLs.
    pub urls: Vec<String>,
    /// Whether it has no vote.
    pub is_learner: bool,
    /// Whether it has published its attributes, which every member does when it starts.
    pub has_started: bool,
}

/// Lists the members. `logged_names` supplies the names that were not published through the v2
/// store, and `started` are the members that published theirs through v3.
pub(super) fn list(
    store: &Store,
    logged_names: &BTreeMap<u64, String>,
    started: &BTreeSet<u64>,
) -> Vec<Peer> {
    let published = |id: u64| {
        let node = store.get(format!("/0/members/{id:x}/attributes").as_bytes())?;
        let member: Member = serde_json::from_slice(node.value.as_ref()?).ok()?;
        Some(member.name).filter(|name| !name.is_empty())
    };
    let peers = members(store).into_iter().map(|(id, member)| Peer {
        id,
        name: (published(id).or_else(|| logged_names.get(&id).cloned())).unwrap_or_default(),
        urls: member.peer_urls.unwrap_or_default(),
        is_learner: member.is_learner,
        has_started: published(id).is_some() || started.contains(&id),
    });
    peers.collect()
}

fn members(store: &Store) -> BTreeMap<u64, Member> {
    let members = store.below(b"/0/members").filter_map(|(path, node)| {
        let id = member_id(path, "/raftAttributes")?;
        Some((id, serde_json::from_slice(node.value.as_ref()?).ok()?))
    });
    members.collect()
}

fn member_id(path: &[u8], suffix: &str) -> Option<u64> {
    let id = str::from_utf8(path)
        .ok()?
        .strip_prefix("/0/members/")?
        .strip_suffix(suffix)?;
    u64::from_str_radix(id, 16).ok()
}

fn tombstone(id: u64) -> String {
    format!("/0/removed_members/{id:x}")
}

fn request(method: &str, path: String, value: Vec<u8>) -> Request {
    Request {
        method: method.to_owned(),
        path: path.into_bytes(),
        value,
        recursive: true,
        ..Request::default()
    }
}
