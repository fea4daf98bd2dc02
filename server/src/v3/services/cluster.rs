//! The Cluster service: lists and changes members.

use http::Uri;
use quorate_core::membership::{MembershipChange, MembershipError};
use quorate_core::store::Refusal;
use quorate_core::{NodeId, RequestError};
use quorate_proto as pb;
use quorate_runtime::Node;
use tonic::{Code, Result, Status};
use tracing::warn;

use crate::v3::call::Call;
use crate::v3::error::{etcd, from_request, invalid, precondition};

pub(crate) async fn list(
    call: &Call,
    request: pb::MemberListRequest,
) -> Result<pb::MemberListResponse> {
    let node = &call.node;
    if request.linearizable {
        node.catch_up().await.map_err(from_request)?;
    }
    call.caller.admit_identified(node).await?;
    let members = members(node);
    let header = call.local_header();
    Ok(pb::MemberListResponse { header, members })
}

pub(crate) async fn add(
    call: &Call,
    request: pb::MemberAddRequest,
) -> Result<pb::MemberAddResponse> {
    let (node, urls) = (&call.node, peer_urls(&request.peer_ur_ls)?);
    call.authorize_root_with_quorum().await?;
    let added = node.add_member(urls, request.is_learner).await;
    let id = added.map_err(from_change)?;
    let members = members(node);
    Ok(pb::MemberAddResponse {
        header: call.local_header(),
        member: members.iter().find(|member| member.id == id.0).cloned(),
        members,
    })
}

pub(crate) async fn remove(call: &Call, request: pb::MemberRemoveRequest) -> Changed {
    let id = NodeId(request.id);
    let mut response = change(call, MembershipChange::Remove { id }).await?;
    // A member that removes itself may stop before it applies the final membership.
    response.members.retain(|member| member.id != request.id);
    Ok(response)
}

pub(crate) async fn update(call: &Call, request: pb::MemberUpdateRequest) -> Changed {
    let (id, peer_urls) = (NodeId(request.id), peer_urls(&request.peer_ur_ls)?);
    change(call, MembershipChange::UpdateUrls { id, peer_urls }).await
}

pub(crate) async fn promote(call: &Call, request: pb::MemberPromoteRequest) -> Changed {
    let id = NodeId(request.id);
    change(call, MembershipChange::Promote { id }).await
}

/// The response to any change. All list the resulting members, and so are the same on the wire.
type Changed = Result<pb::MemberListResponse>;

async fn change(call: &Call, change: MembershipChange) -> Changed {
    let node = &call.node;
    call.authorize_root_with_quorum().await?;
    node.change_membership(change).await.map_err(from_change)?;
    let (header, members) = (call.local_header(), members(node));
    Ok(pb::MemberListResponse { header, members })
}

fn members(node: &Node) -> Vec<pb::Member> {
    let (membership, attributes) = (node.membership(), node.member_attributes());
    let members = membership.members().iter().map(|(id, info)| {
        let published = attributes.get(id);
        // A member that is added as a voter starts as a learner, and is promoted automatically.
        // Until it has started, it is listed as a voter, as etcd would list it.
        let is_unstarted_voter = info.auto_promote && info.identity.is_none();
        pb::Member {
            id: id.0,
            name: published.map(|it| it.name.clone()).unwrap_or_default(),
            peer_ur_ls: info.peer_urls.clone(),
            client_ur_ls: published.map_or_else(Vec::new, |it| it.client_urls.clone()),
            is_learner: membership.is_learner(*id) && !is_unstarted_voter,
        }
    });
    members.collect()
}

/// Accepts only `http[s]://HOST:PORT`.
fn peer_urls(urls: &[String]) -> Result<Vec<String>> {
    let parse = |url: &String| {
        let uri: Uri = url.trim().parse().ok()?;
        let scheme = uri
            .scheme_str()
            .filter(|it| ["http", "https"].contains(it))?;
        Some(format!("{scheme}://{}:{}", uri.host()?, uri.port()?)).filter(|it| it == url.trim())
    };
    let urls: Option<Vec<_>> = urls.iter().map(parse).collect();
    urls.filter(|urls| !urls.is_empty())
        .ok_or_else(|| invalid("given member URLs are invalid"))
}

/// Returns etcd's error for a refused change, and logs the more precise reason.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "etcd has no text for the other refusals"
)]
fn from_change(error: RequestError) -> Status {
    let RequestError::Store { error: refused, .. } = &error else {
        return from_request(error);
    };
    let Refusal::Membership(reason) = &refused.reason else {
        return from_request(error);
    };
    warn!(%reason, "membership request failed");
    match reason {
        MembershipError::NotFound(_) | MembershipError::Removed(_) => {
            etcd(Code::NotFound, "member not found")
        }
        MembershipError::PeerUrlExists(_) => precondition("Peer URLs already exists"),
        MembershipError::InvalidMember => invalid("given member URLs are invalid"),
        MembershipError::NotALearner(_) => precondition("can only promote a learner member"),
        MembershipError::LearnerNotReady(_) => {
            precondition("can only promote a learner member which is in sync with leader")
        }
        MembershipError::UnstartedMember(_) | MembershipError::LastVoter => etcd(
            Code::Unknown,
            "re-configuration failed due to not enough started members",
        ),
        MembershipError::QuorumAtRisk { .. } => etcd(Code::Unavailable, "unhealthy cluster"),
        other => precondition(&other.to_string()),
    }
}
