//! Finds the members of a cluster whose advertised URLs may lead to another.
//!
//! During a move, etcd and quorate both advertise the relays, which lead to only one of them.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use quorate_client::v3::Client;
use quorate_health::findings::Member;
use quorate_proto as pb;
use quorate_util::endpoint::uses_tls;

use crate::error::Result;
use crate::options::Options;

/// Why a member has no URL after [`Responders::locate`].
pub(crate) const UNLOCATED: &str =
    "no known URL leads to it; during a move, list all members in --endpoints";

/// The ID of the member that responds at each endpoint and each advertised URL.
pub(crate) struct Responders<'a> {
    endpoints: &'a [String],
    ids: BTreeMap<String, String>,
}

impl<'a> Responders<'a> {
    pub(crate) async fn ask(
        endpoints: &'a [String],
        members: &[Member],
        options: &Options,
    ) -> Self {
        // Credentials that were meant for TLS must not travel without it.
        let allows_http = endpoints.iter().any(|url| !uses_tls(url));
        let advertised = members.iter().flat_map(|it| &it.client_urls);
        let advertised = advertised.filter(|url| allows_http || uses_tls(url));
        let urls = BTreeSet::from_iter(endpoints.iter().chain(advertised));
        let ask = async |url: &String| {
            // The pin would take the other cluster for a mistake, and end the command.
            let unpinned = Options {
                endpoints: Some(url.clone()),
                discovery_srv: None,
                pin: None,
                total_timeout: options.timeout,
                ..options.clone()
            };
            let client = unpinned.v3_client().await.ok()?.without_retries();
            let status = client.call(pb::StatusRequest {}).await.ok()?;
            Some((url.clone(), format!("{:x}", status.header?.member_id)))
        };
        let ids = join_all(urls.into_iter().map(ask)).await;
        let ids = ids.into_iter().flatten().collect();
        Self { endpoints, ids }
    }

    /// Whether an advertised URL leads to a server that is none of `members`.
    pub(crate) fn are_diverted(&self, members: &[Member]) -> bool {
        let advertised = members.iter().flat_map(|it| &it.client_urls);
        let mut ids = advertised.filter_map(|url| self.ids.get(url));
        ids.any(|id| members.iter().all(|it| it.id != *id))
    }

    /// Replaces the URLs of each member by one at which it has responded. A member without one gets
    /// the endpoints that are silent, because it may be down.
    pub(crate) fn locate(&self, members: &mut [Member]) {
        let silent = self
            .endpoints
            .iter()
            .filter(|it| !self.ids.contains_key(*it));
        for member in members.iter_mut().filter(|it| !it.client_urls.is_empty()) {
            let mut urls = self.endpoints.iter().chain(&member.client_urls);
            member.client_urls = match urls.find(|url| self.ids.get(*url) == Some(&member.id)) {
                Some(url) => vec![url.clone()],
                None => silent.clone().cloned().collect(),
            };
        }
    }
}

/// The members as the endpoint knows them, which needs no leader.
pub(crate) async fn known_members(client: &Client) -> Result<pb::MemberListResponse> {
    let request = pb::MemberListRequest {
        linearizable: false,
    };
    Ok(client.call(request).await?)
}

pub(crate) fn converted(list: &pb::MemberListResponse) -> Vec<Member> {
    Vec::from_iter(list.members.iter().map(|member| Member {
        id: format!("{:x}", member.id),
        name: member.name.clone(),
        peer_urls: member.peer_ur_ls.clone(),
        client_urls: member.client_ur_ls.clone(),
        is_learner: member.is_learner,
    }))
}
