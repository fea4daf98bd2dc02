//! Asks all members, this one too, for a report over the peer connections. A web page may call only
//! its own member, and a client behind a load balancer cannot choose one.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use http::request::Parts;
use quorate_core::session::{Identity, Need, Permit};
use quorate_core::store::Auth;
use quorate_core::{Duration, NodeId};
use quorate_runtime::Node;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::history::parameter;
use crate::auth::driver::try_catch_up;
use crate::http::reply::Failure;

/// Travels as JSON, so that releases can differ. The response is a `Result` with a text as error.
#[derive(Debug, Deserialize, Serialize)]
pub(super) enum Query {
    Top {
        reader: Reader,
        ago: Duration,
        length: Duration,
    },
    Health {
        root: Option<Reader>,
    },
    Traffic,
    Events,
}

/// A client that the asking member has authenticated. Its credentials stay there.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Reader {
    /// `None` for the root role, or with authentication off.
    user: Option<String>,
    auth_version: u64,
}

pub(super) struct Collected<T> {
    pub(super) id: NodeId,
    /// Empty until the member has started.
    pub(super) name: String,
    /// The report, or why it is unknown.
    pub(super) report: Result<T, String>,
}

/// Whether the request has `members=all`.
pub(super) fn is_wanted(head: &Parts) -> Result<bool, Failure> {
    let all = parameter(head, "members", "all", |it| (it == "all").then_some(()))?;
    Ok(all.is_some())
}

/// One result for each member, ordered by name.
pub(super) async fn from_all<T: DeserializeOwned>(node: &Node, query: &Query) -> Vec<Collected<T>> {
    let (membership, request) = (node.membership(), json!(query).to_string());
    let published = node.view().await.map(|it| it.members).unwrap_or_default();
    // A member that is joining may not have applied its own addition yet.
    let ids = BTreeSet::from_iter(membership.members().keys().copied().chain([node.id()]));
    let ask = |id: NodeId| {
        let identity = (membership.members().get(&id)).and_then(|it| it.identity.as_ref());
        let name = published.get(&id).map(|it| &it.name);
        let name = name.or(identity.map(|it| &it.name)).cloned();
        let response = node.query_member(id, request.clone().into());
        async move {
            let report = response.await.map_err(|error| error.to_string());
            let report = report.and_then(|bytes| {
                serde_json::from_slice(&bytes)
                    .unwrap_or_else(|_| Err("its response cannot be decoded".to_owned()))
            });
            let name = name.unwrap_or_default();
            Collected { id, name, report }
        }
    };
    let mut all = join_all(Vec::from_iter(ids.into_iter().map(ask))).await;
    all.sort_by(|a, b| a.name.cmp(&b.name));
    all
}

impl Reader {
    pub(super) fn new(user: Option<&str>, auth: &Auth) -> Self {
        Self {
            user: user.map(str::to_owned),
            auth_version: auth.changed().0,
        }
    }

    /// The reader's permit on this member. The asking member's check counts only if both have the
    /// same users and roles: one that lags could still accept a revoked password or role.
    pub(super) async fn admit(&self, node: &Node) -> Option<Permit> {
        let agrees = |auth: &Auth| {
            auth.changed().0 == self.auth_version || !auth.is_enabled() && self.user.is_none()
        };
        if !agrees(&node.auth()) {
            try_catch_up(node).await;
        }
        let (recovered, auth) = (node.recovered_auth(), node.auth());
        if !agrees(&auth) || recovered.is_some_and(|it| !agrees(&it)) {
            return None;
        }
        // The user root stands for everyone with that role.
        let identity = Identity::User(self.user.as_deref().unwrap_or("root"));
        Permit::new(auth, identity, Need::User).ok()
    }
}
