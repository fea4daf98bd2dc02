//! The Maintenance service: status, alarms, hashes, snapshots and leadership transfer.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use http_body_util::BodyExt as _;
use quorate_core::session::Need;
use quorate_core::store::v3::{Reply, Request};
use quorate_core::{NodeId, RequestError};
use quorate_proto as pb;
use quorate_proto::alarm_request::AlarmAction;
use quorate_runtime::Node;
use quorate_runtime::internal::DefragmentError;
use tokio::time::timeout;
use tonic::{Code, Result, Status};
use tracing::warn;

use crate::admission::Limit;
use crate::auth::outage::{local_auth, with_signing_key};
use crate::backup_stream;
use crate::member::is_out_of_space;
use crate::v3::call::{Ack, Call, Messages};
use crate::v3::error::{etcd, from_request, invalid, precondition};
use crate::v3::execute::execute;
use crate::v3::wire::grpc;
use crate::version::Versions;

/// The timeout of a defragmentation whose client has set none.
const DEFRAGMENT_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) async fn status(call: &Call, _: pb::StatusRequest) -> Result<pb::StatusResponse> {
    let node = &call.node;
    call.caller.admit_identified(node).await?;
    let raft = node.progress().map_err(from_request)?;
    let mut errors = Vec::new();
    if raft.leader.is_none() {
        errors.push("etcdserver: no leader".to_owned());
    }
    for alarm in alarms(node) {
        let (member, kind) = (alarm.member_id, alarm.alarm().as_str_name());
        errors.push(format!("memberID:{member} alarm:{kind} "));
    }
    // Tools compare `db_size` with the quota, and defragment if `db_size_in_use` is smaller. So
    // both report the size of the current keys and values, which is what the quota limits.
    let size = i64::try_from(node.live_bytes()).unwrap_or(i64::MAX);
    let quota = node.quota_bytes().unwrap_or(0);
    let reported = call.api.options.etcd_version;
    Ok(pb::StatusResponse {
        header: call.local_header(),
        version: reported.server().to_owned(),
        db_size: size,
        db_size_in_use: size,
        leader: raft.leader.map_or(0, |leader| leader.0),
        raft_index: raft.committed.0,
        raft_term: raft.term.0,
        raft_applied_index: raft.applied.0,
        errors,
        is_learner: node.membership().is_learner(node.id()),
        storage_version: Versions::of(reported).cluster.to_owned(),
        db_size_quota: i64::try_from(quota).unwrap_or(i64::MAX),
        downgrade_info: Some(pb::DowngradeInfo::default()),
    })
}

/// An alarm reports what this member has observed. Unlike in etcd, it blocks nothing itself.
pub(crate) async fn alarm(call: &Call, request: pb::AlarmRequest) -> Result<pb::AlarmResponse> {
    let node = &call.node;
    let action =
        AlarmAction::try_from(request.action).map_err(|_| invalid("unknown alarm action"))?;
    if action == AlarmAction::Get {
        call.caller.admit_identified(node).await?;
    } else {
        call.caller.authorize_root(node).await?;
    }
    let mut listed = alarms(node);
    match action {
        AlarmAction::Get if request.alarm() == pb::AlarmType::None => {}
        AlarmAction::Get => listed.retain(|it| it.alarm == request.alarm),
        AlarmAction::Activate => {
            let text = "alarms cannot be raised manually";
            return Err(etcd(Code::Unimplemented, text));
        }
        AlarmAction::Deactivate => {
            let member = NodeId(request.member_id);
            match request.alarm() {
                pb::AlarmType::Nospace if member == node.id() => node.clear_quota_refusal(),
                pb::AlarmType::Corrupt => {
                    let member = Some(member).filter(|&it| it != NodeId::ZERO);
                    node.disarm_corruption(member).await;
                }
                pb::AlarmType::Nospace | pb::AlarmType::None => {}
            }
            // The response lists the alarms that this call has cleared.
            let remaining = alarms(node);
            listed.retain(|it| !remaining.contains(it));
        }
    }
    Ok(pb::AlarmResponse {
        header: call.local_header(),
        alarms: listed,
    })
}

/// The alarms that this member lists. As in etcd, member ID 0 stands for an unknown corrupt member.
fn alarms(node: &Node) -> Vec<pb::AlarmMember> {
    let alarm = |kind: pb::AlarmType| {
        move |member: NodeId| pb::AlarmMember {
            member_id: member.0,
            alarm: kind.into(),
        }
    };
    let full = is_out_of_space(node).then(|| node.id());
    let corruption = node.corruption();
    let unknown = corruption.is_unattributed.then_some(NodeId::ZERO);
    let corrupt = corruption.corrupt.into_iter().chain(unknown);
    let full = full.into_iter().map(alarm(pb::AlarmType::Nospace));
    full.chain(corrupt.map(alarm(pb::AlarmType::Corrupt)))
        .collect()
}

/// Frees the disk space of garbage, and keeps all history. If that takes longer than the client's
/// timeout, the call still succeeds and the work continues. Otherwise a routine defragmentation job
/// would start to fail as the store grows.
pub(crate) async fn defragment(call: &Call, _: pb::DefragmentRequest) -> Ack {
    let node = &call.node;
    call.caller.authorize_root(node).await?;
    let requested = grpc::timeout(call.head.headers.get("grpc-timeout"));
    let limit = requested.ok().flatten().unwrap_or(DEFRAGMENT_TIMEOUT);
    // Respond after three quarters of the client's timeout, so that the response arrives in time.
    match timeout(limit / 4 * 3, node.defragment()).await {
        Ok(Ok(())) | Err(_) => call.ack(node.v3_header()),
        Ok(Err(DefragmentError::Request(error))) => Err(from_request(error)),
        Ok(Err(error)) => Err(Status::internal(error.to_string())),
    }
}

pub(crate) async fn hash(call: &Call, _: pb::HashRequest) -> Result<pb::HashResponse> {
    let pb::HashKvResponse { header, hash, .. } = hash_kv(call, Default::default()).await?;
    Ok(pb::HashResponse { header, hash })
}

pub(crate) async fn hash_kv(call: &Call, request: pb::HashKvRequest) -> Result<pb::HashKvResponse> {
    let response = execute(call, Request::HashKv(request.revision)).await?;
    let Reply::Hash {
        hash,
        compact_revision,
    } = response.reply
    else {
        return Err(Status::internal("unexpected reply to HashKV"));
    };
    Ok(pb::HashKvResponse {
        header: call.header(response.header),
        hash,
        compact_revision,
        hash_revision: match request.revision {
            ..=0 => response.header.revision,
            revision => revision,
        },
    })
}

/// Streams a snapshot. Its size is not known in advance, so `remaining_bytes` counts only the
/// next message. It is zero exactly in the last one.
pub(crate) async fn snapshot(
    call: Arc<Call>,
    _: pb::SnapshotRequest,
) -> Result<Messages<pb::SnapshotResponse>> {
    let check = |auth| call.caller.check(auth, Need::Root);
    // As in etcd, a member without a quorum serves what it holds.
    let (snapshot, age) = if backup_stream::reaches_quorum(&call.node).await {
        check(call.node.auth())?;
        let snapshot = call.node.snapshot().await.map_err(from_request)?;
        // Users or roles may have changed before the snapshot was taken.
        check(call.node.auth())?;
        (snapshot, None)
    } else {
        check(local_auth(&call.node).await.map_err(from_request)?)?;
        let state = call.node.local_state().await.map_err(from_request)?;
        let state = state.ok_or_else(|| etcd(Code::Unavailable, backup_stream::NO_DATA))?;
        check(with_signing_key(state.snapshot.auth()))?;
        let _ = (call.stale_age_ms).set(state.age.as_millis().try_into().unwrap_or(u64::MAX));
        (state.snapshot, Some(state.age))
    };
    let revision = snapshot.v3_revision();
    let mut header = call.node.v3_header();
    header.revision = revision;
    let header = call.header(header);
    let version = Versions::of(call.api.options.etcd_version).cluster;
    // The snapshot is in etcd's file format or in quorate's own. The former needs memory for each
    // key, so only a few may be sent at once.
    let reply = if call.api.options.etcd_snapshots {
        let turn = Arc::clone(&call.api.snapshots).acquire_owned();
        let Ok(Ok(permit)) = tokio::time::timeout_at(call.record.deadline(), turn).await else {
            call.record.refuse(Limit::Backups);
            return Err(from_request(RequestError::Busy));
        };
        backup_stream::respond_as_etcd(
            call.member(),
            &call.head,
            &call.record,
            snapshot,
            age,
            permit,
        )
        .await
    } else {
        backup_stream::respond(call.member(), &call.head, Some(&call.record), snapshot, age).await
    };
    let reply = reply.ok_or_else(|| from_request(RequestError::Busy))?;
    let chunks = reply.into_body().into_data_stream();
    let messages = stream::unfold(chunks.peekable(), move |mut chunks| async move {
        let blob = chunks.next().await?;
        let next = Pin::new(&mut chunks).peek().await.cloned().transpose();
        let message = match (blob, next) {
            (Ok(blob), Ok(next)) => Ok(pb::SnapshotResponse {
                header,
                remaining_bytes: next.map_or(0, |next| next.len() as u64),
                blob,
                version: version.to_owned(),
            }),
            _ => Err(etcd(Code::Unavailable, "the snapshot was read too slowly")),
        };
        Some((message, chunks))
    });
    Ok(messages.boxed())
}

pub(crate) async fn move_leader(call: &Call, request: pb::MoveLeaderRequest) -> Ack {
    let node = &call.node;
    call.authorize_root_with_quorum().await?;
    match node.transfer_leadership(NodeId(request.target_id)).await {
        Ok(()) => call.ack(node.v3_header()),
        Err(RequestError::NotLeader { .. }) => Err(precondition("not leader")),
        Err(RequestError::Store { error, .. }) => {
            warn!(reason = %error, "leadership transfer refused");
            Err(precondition("bad leader transferee"))
        }
        Err(error) => Err(from_request(error)),
    }
}
