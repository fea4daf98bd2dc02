//! Adds, updates, promotes, demotes and removes members, and transfers leadership.

use http::request::Parts;
use http::{HeaderValue, Method, StatusCode};
use quorate_core::membership::{MembershipChange, MembershipError};
use quorate_core::store::Refusal;
use quorate_core::{NodeId, RequestError};
use quorate_runtime::Node;
use tracing::warn;

use super::list::{self, document};
use super::request::{Fields, parse_id, unknown};
use crate::http::body_reader::ByteBody;
use crate::http::reply::{self, Failure, Reply};
use crate::member::Member;
use crate::v2::headers;

const NO_QUORUM: &str = "this member cannot reach a quorum, so nothing was changed; restart the \
                         missing members, or run `quoratectl doctor`";

const UNKNOWN_OUTCOME: &str = "the request timed out and may still take effect; check the member \
                               list before you retry";

enum Action {
    Add {
        peer_urls: Vec<String>,
        is_learner: bool,
    },
    Update(NodeId, Vec<String>),
    Promote(NodeId),
    Demote(NodeId),
    Remove(NodeId),
    TransferLeadership(NodeId),
}

/// Handles a POST, PUT or DELETE, with checks in etcd's order.
pub(super) async fn serve(
    member: &Member,
    head: &Parts,
    rest: &[u8],
    body: impl ByteBody,
) -> Result<Reply, Failure> {
    member.admit_root(head).await?;
    let fields = Fields::read(member, head, body);
    let action = match (&head.method, rest, rest.strip_suffix(b"/promote")) {
        (&Method::POST, _, Some(id)) => Action::Promote(parse_id(id)?),
        (&Method::POST, ..) => match rest.strip_suffix(b"/demote") {
            Some(id) => Action::Demote(parse_id(id)?),
            None => {
                let fields = fields.await?;
                Action::Add {
                    peer_urls: fields.peer_urls()?,
                    is_learner: fields.get("isLearner")?,
                }
            }
        },
        (_, b"" | b"/", _) => return Ok(reply::method_not_allowed()),
        (&Method::PUT, b"/leader", _) => {
            let id: String = fields.await?.get("id")?;
            Action::TransferLeadership(parse_id(id.as_bytes())?)
        }
        (&Method::PUT, ..) => Action::Update(parse_id(rest)?, fields.await?.peer_urls()?),
        _ => Action::Remove(parse_id(rest)?),
    };
    // Unlike writes, these changes are not authorized again when they are applied. A lagging
    // member must not accept one under outdated users and roles.
    match member.node.catch_up().await {
        Ok(()) => member.admit_root(head).await?,
        Err(RequestError::NotLeader { .. } | RequestError::Dropped) => {
            return Ok(refuse(&internal_error(), NO_QUORUM));
        }
        Err(error) => return Ok(action.error_reply(&error)),
    };
    if let Action::Demote(_) = action
        && let Some(obstacle) = member.monitoring.health.demotion_obstacle()
    {
        return Err(Failure::new(StatusCode::CONFLICT, obstacle));
    }
    let result = action.perform(&member.node).await;
    Ok(result.unwrap_or_else(|error| action.error_reply(&error)))
}

impl Action {
    async fn perform(&self, node: &Node) -> Result<Reply, RequestError> {
        match *self {
            Self::Add {
                ref peer_urls,
                is_learner,
            } => {
                let id = node.add_member(peer_urls.clone(), is_learner).await?;
                let added = list::Member::unstarted(id, peer_urls.clone(), is_learner);
                return Ok(document(StatusCode::CREATED, &added));
            }
            // An update that changes nothing needs no log entry.
            Self::Update(id, ref urls) if has_urls(node, id, urls) => {}
            Self::Update(id, ref urls) => {
                let peer_urls = urls.clone();
                node.change_membership(MembershipChange::UpdateUrls { id, peer_urls })
                    .await?;
            }
            Self::Promote(id) => {
                node.change_membership(MembershipChange::Promote { id })
                    .await?
            }
            Self::Demote(id) => {
                node.change_membership(MembershipChange::Demote { id })
                    .await?
            }
            Self::Remove(id) => {
                node.change_membership(MembershipChange::Remove { id })
                    .await?
            }
            Self::TransferLeadership(id) => node.transfer_leadership(id).await?,
        }
        Ok(reply::empty(StatusCode::NO_CONTENT))
    }

    fn error_reply(&self, error: &RequestError) -> Reply {
        match error {
            RequestError::Store { error, .. } => {
                refuse(&self.failure(&error.reason), &error.to_string())
            }
            RequestError::NotLeader { .. } if matches!(self, Self::TransferLeadership(_)) => {
                Failure::new(StatusCode::FORBIDDEN, "not current leader").reply()
            }
            RequestError::NotLeader { .. } => refuse(&internal_error(), NO_QUORUM),
            RequestError::Dropped => refuse(&internal_error(), UNKNOWN_OUTCOME),
            RequestError::Stopping => refuse(&internal_error(), &error.to_string()),
            RequestError::Busy | RequestError::DiskFull => {
                Failure::busy(format!("quorate: {error}")).reply()
            }
        }
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "etcd reports all other refusals as 500"
    )]
    fn failure(&self, refusal: &Refusal) -> Failure {
        let Refusal::Membership(error) = refusal else {
            return internal_error();
        };
        match error {
            MembershipError::NotFound(id) => unknown(&id.to_string()),
            MembershipError::Removed(id) if matches!(self, Self::Remove(_)) => Failure::new(
                StatusCode::GONE,
                format!("Member permanently removed: {id}"),
            ),
            MembershipError::LastVoter if matches!(self, Self::Demote(_)) => {
                Failure::new(StatusCode::CONFLICT, "cannot demote the only voting member")
            }
            MembershipError::IdExists(_) => {
                Failure::new(StatusCode::CONFLICT, "membership: ID exists")
            }
            MembershipError::PeerUrlExists(_) => {
                Failure::new(StatusCode::CONFLICT, "membership: peerURL exists")
            }
            MembershipError::InvalidMember => Failure::bad(format!("quorate: {error}")),
            _ => internal_error(),
        }
    }
}

fn has_urls(node: &Node, id: NodeId, urls: &[String]) -> bool {
    node.membership().members().get(&id).is_some_and(|member| {
        member.peer_urls.len() == urls.len()
            && urls.iter().all(|url| member.peer_urls.contains(url))
    })
}

fn internal_error() -> Failure {
    Failure::refused("Internal Server Error")
}

/// Responds as etcd does, and puts the actual reason in a header and in the log.
fn refuse(failure: &Failure, reason: &str) -> Reply {
    warn!(reason, "membership request failed");
    let mut reply = failure.reply();
    if let Ok(reason) = HeaderValue::try_from(reason) {
        reply.headers_mut().insert(headers::REASON, reason);
    }
    reply
}
