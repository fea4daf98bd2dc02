//! The two clusters of a move, and the calls that change their parts in it.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use quorate_client::v3::{Client, ErrorKind, KeyRange};
use quorate_health::findings::{samples, series};
use quorate_proto as pb;
use quorate_proto::MoveRole;
use quorate_proto::alarm_request::AlarmAction;
use quorate_util::random;
use tracing::warn;

use super::activity::{Activity, open_calls};
use super::plan::{Phase, Side};
use super::state::{Directory, State, StateFile};
use crate::error::{Error, Result};
use crate::follower::cluster::Cluster;
use crate::options::Options;

const NO_MOVE: &str = "the cluster at --to was not restored with `snapshot restore --for-move`, \
    or its move has finished";

/// How long a member may take to show that it is up.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// A change of the role can lose against one of this process that had an unknown outcome.
const ROLE_ATTEMPTS: usize = 3;

/// The methods whose calls last until their clients end them.
const LASTING_METHODS: [&str; 3] = ["Watch", "LeaseKeepAlive", "Observe"];

/// The methods that change keys or leases. A canceled contender for a lock still has to delete its
/// key, and in etcd, that is part of the call.
const WRITING_METHODS: [&str; 11] = [
    "Put",
    "DeleteRange",
    "Txn",
    "Compact",
    "LeaseGrant",
    "LeaseRevoke",
    "Lock",
    "Unlock",
    "Campaign",
    "Proclaim",
    "Resign",
];

pub(super) struct Stores {
    pub(super) etcd: Cluster,
    pub(super) quorate: Cluster,
    /// A client for each URL of etcd. They stay connected, so that a hold needs no login.
    etcd_members: Vec<Client>,
    etcd_activity: Activity,
    quorate_activity: Activity,
    /// The epoch that replayed writes name.
    epoch: Arc<AtomicU64>,
    /// Like [`State::epoch`], even if that could not be saved.
    requested_epoch: Cell<u64>,
    pub(super) state: StateFile,
}

impl Stores {
    /// Needs neither cluster to respond, unless the directory is new.
    pub(super) async fn open(
        etcd: &Options,
        mut quorate: Options,
        directory: Directory,
        takes_over: bool,
    ) -> Result<Self> {
        let has_same_user = quorate.username.is_none() || quorate.username == etcd.username;
        let etcd = Cluster::new("etcd", etcd, advise).await?;
        if has_same_user {
            quorate.username.clone_from(&etcd.options.username);
        }
        let mut quorate = Cluster::new("quorate", &quorate, advise).await?;
        if !has_same_user {
            quorate.inherit_credentials(&etcd);
        }
        let epoch = Arc::default();
        quorate.replay_in(Arc::clone(&epoch));
        let state = match directory.read()? {
            Some(state) => state,
            None => {
                let state = first_state(&etcd, &quorate, takes_over).await?;
                directory.write(&state)?;
                state
            }
        };
        let etcd_members = etcd.client.urls().iter().map(|url| etcd.client.at(url));
        Ok(Self {
            etcd_members: etcd_members.collect(),
            etcd_activity: Activity::new(&etcd.options).await?,
            quorate_activity: Activity::new(&quorate.options).await?,
            etcd,
            quorate,
            epoch,
            requested_epoch: Cell::new(state.epoch),
            state: StateFile::new(directory, state),
        })
    }

    pub(super) const fn get(&self, side: Side) -> &Cluster {
        match side {
            Side::Etcd => &self.etcd,
            Side::Quorate => &self.quorate,
        }
    }

    pub(super) const fn activity(&self, side: Side) -> &Activity {
        match side {
            Side::Etcd => &self.etcd_activity,
            Side::Quorate => &self.quorate_activity,
        }
    }

    pub(super) fn phase(&self) -> Phase {
        self.state.get().phase
    }

    pub(super) async fn read_role(&self) -> Result<pb::MoveResponse> {
        self.quorate.call(pb::MoveRequest::default()).await
    }

    /// Fails if another state directory directs quorate. A cluster without an owner is new.
    pub(super) fn check_owner(&self, found: &pb::MoveResponse) -> Result<()> {
        if found.role() == MoveRole::Finished && self.phase().primary() == Side::Etcd {
            return Err(Error::new(NO_MOVE));
        }
        if ![0, self.state.get().owner].contains(&found.owner) {
            return Err(Error::new(
                "a `move run` with another --state-dir directs the cluster at --to",
            ));
        }
        if found.epoch > self.requested_epoch.get() {
            return Err(Error::new(
                "--state-dir is an outdated copy; use the current one, or a new one with \
                 --take-over",
            ));
        }
        Ok(())
    }

    /// Also raises the epoch, so that no earlier request of the move can be applied afterwards.
    pub(super) async fn set_role(&self, role: MoveRole) -> Result<()> {
        let (owner, mut found) = (self.state.get().owner, self.read_role().await?);
        for _ in 0..ROLE_ATTEMPTS {
            self.check_owner(&found)?;
            match found.role() {
                MoveRole::Finished if role == MoveRole::Finished => return Ok(()),
                MoveRole::Finished => return Err(Error::new(NO_MOVE)),
                _ if found.owner == 0 && self.phase().primary() == Side::Quorate => {
                    return Err(Error::new(
                        "the cluster at --to is newly restored, and not the one that was serving",
                    ));
                }
                MoveRole::Unchanged | MoveRole::Copy | MoveRole::Handover | MoveRole::Primary => {}
            }
            let epoch = found.epoch;
            self.requested_epoch.set(epoch + 1);
            // A full disk must not keep a switch from being undone.
            if let Err(error) = self.state.update(|state| state.epoch = epoch + 1) {
                warn!(%error, "cannot save the state; a restart may need --take-over");
            }
            found = self.quorate.call(change(role, owner, epoch)).await?;
            if (found.role(), found.owner) == (role, owner) && found.epoch > epoch {
                self.epoch.store(found.epoch, Ordering::Relaxed);
                return Ok(());
            }
        }
        Err(Error::new("quorate's role keeps changing"))
    }

    /// Returns the ID of the responding member, if `--from` still leads to the same cluster.
    pub(super) async fn identify_etcd(&self) -> Result<u64> {
        let header = self.etcd.header(b"").await?;
        let (found, expected) = (header.cluster_id, self.state.get().etcd_cluster);
        if found != expected {
            return Err(Error::new(format!(
                "--from leads to the cluster {found:x}, but this move began with {expected:x}"
            )));
        }
        Ok(header.member_id)
    }

    pub(super) async fn fence(&self) -> Result<()> {
        let request = corrupt_alarm(AlarmAction::Activate, self.identify_etcd().await?);
        self.etcd.call(request).await.map(drop)
    }

    /// A switch does not begin while etcd has an alarm, so any that it has now is the fence.
    pub(super) async fn unfence(&self) -> Result<()> {
        self.identify_etcd().await?;
        for alarm in alarms(&self.etcd).await? {
            let request = corrupt_alarm(AlarmAction::Deactivate, alarm.member_id);
            self.etcd.call(request).await?;
        }
        Ok(())
    }

    /// Whether a store may be serving clients: a member has a leader, or enough respond to elect
    /// one. Each is asked on its own, because one frozen member must not make the store seem down.
    pub(super) async fn is_up(&self, side: Side) -> bool {
        let client = &self.get(side).client;
        let leaders = client.urls().iter().map(async |url| {
            let member = client.at(url).with_total_timeout(PROBE_TIMEOUT);
            let status = member.call(pb::StatusRequest {}).await;
            status.ok().map(|it| it.leader)
        });
        let leaders = Vec::from_iter(join_all(leaders).await.into_iter().flatten());
        2 * leaders.len() > client.urls().len() || leaders.iter().any(|&it| it != 0)
    }

    /// Records that the fence has not held, if there is one.
    pub(super) fn note_disarmed(&self) -> Result<()> {
        if self.phase() != Phase::Fenced {
            return Ok(());
        }
        warn!("etcd's alarm was disarmed; see `quoratectl move status`");
        self.state.update(|state| state.phase = Phase::Disarmed)
    }

    /// Waits until the writes that etcd's members have proposed are applied, or lost for good.
    ///
    /// A write outlives its call: it may still be on its way to the leader, where neither the
    /// metrics nor a linearizable read show it. Listing the alarms takes the same way through Raft,
    /// and makes no revision. Each member has its own way, so each needs its own call.
    pub(super) async fn barrier(&self) -> Result<()> {
        let passes = self.etcd_members.iter().map(async |member| {
            // A learner takes no writes, and refuses to list the alarms.
            if !member
                .call_idempotent(pb::StatusRequest {})
                .await?
                .is_learner
            {
                member.call_idempotent(pb::AlarmRequest::default()).await?;
            }
            Ok(())
        });
        let mut errors = join_all(passes).await.into_iter().filter_map(|it| it.err());
        errors
            .next()
            .map_or(Ok(()), |it| Err(self.etcd.explain(&it)))
    }

    /// The writes and streams at the members of a store, apart from the copy's own watch. Fails
    /// for a member that does not respond only once the others have none.
    pub(super) async fn open_calls(&self, side: Side) -> Result<u64> {
        let (mut count, mut failure) = (0, None);
        for (url, metrics) in self.activity(side).scrape().await {
            let metrics = match metrics {
                Ok(metrics) => metrics,
                Err(error) => {
                    failure = Some(Error::new(format!("{url}: {error}")));
                    continue;
                }
            };
            let methods = LASTING_METHODS.iter().chain(&WRITING_METHODS);
            count += methods.map(|it| open_calls(&metrics, it)).sum::<u64>();
            // In quorate, a canceled contender deletes its key after the call.
            let contenders = series(&metrics, "quorate_lock_contenders");
            count += contenders.map(|(_, value)| value).sum::<u64>();
        }
        match (count.saturating_sub(1), failure) {
            (0, Some(error)) => Err(error),
            (count, _) => Ok(count),
        }
    }
}

/// Begins a move, or takes over one whose state directory is lost.
async fn first_state(etcd: &Cluster, quorate: &Cluster, takes_over: bool) -> Result<State> {
    let source = etcd.header(b"").await?;
    let found = quorate.call(pb::MoveRequest::default()).await?;
    let target = found.header.unwrap_or_default();
    if source.cluster_id == target.cluster_id {
        return Err(Error::new("--from and --to name the same cluster"));
    }
    if found.role() == MoveRole::Finished {
        return Err(Error::new(NO_MOVE));
    }
    let mut state = State {
        phase: Phase::Etcd,
        owner: 1 + random::below(u64::MAX),
        epoch: found.epoch + 1,
        etcd_cluster: source.cluster_id,
        restored: 0,
        confirmed: source.revision.min(target.revision),
        broken: None,
    };
    if found.owner == 0 {
        return Ok(state);
    }
    if !takes_over {
        return Err(Error::new(
            "this move has another --state-dir; pass that, or --take-over if it is lost",
        ));
    }
    let is_fenced = is_fenced(etcd).await?;
    state.phase = match found.role() {
        // Whether the last writes were copied is unknown, so `move fence` must be repeated.
        MoveRole::Copy if is_fenced => Phase::Disarmed,
        // A switch to etcd makes quorate the copy before etcd has caught up.
        MoveRole::Copy if target.revision <= etcd.revision().await? => Phase::Etcd,
        MoveRole::Copy | MoveRole::Handover | MoveRole::Primary => Phase::Quorate,
        MoveRole::Unchanged | MoveRole::Finished => return Err(Error::new(NO_MOVE)),
    };
    if state.phase == Phase::Quorate && source.revision > target.revision {
        return Err(Error::new(
            "etcd has writes that quorate lacks, as after a forced switch; restore quorate again",
        ));
    }
    let claim = change(found.role(), state.owner, found.epoch);
    if quorate.call(claim).await?.owner != state.owner {
        return Err(Error::new("the other `move run` is active; stop it first"));
    }
    Ok(state)
}

fn change(role: MoveRole, owner: u64, epoch: u64) -> pb::MoveRequest {
    pb::MoveRequest {
        role: role.into(),
        owner,
        epoch,
    }
}

fn corrupt_alarm(action: AlarmAction, member_id: u64) -> pb::AlarmRequest {
    pb::AlarmRequest {
        action: action.into(),
        member_id,
        alarm: pb::AlarmType::Corrupt.into(),
    }
}

pub(super) async fn alarms(cluster: &Cluster) -> Result<Vec<pb::AlarmMember>> {
    Ok(cluster.call(pb::AlarmRequest::default()).await?.alarms)
}

pub(super) async fn is_fenced(etcd: &Cluster) -> Result<bool> {
    let alarms = alarms(etcd).await?;
    Ok(alarms.iter().any(|it| it.alarm() == pb::AlarmType::Corrupt))
}

/// Whether a cluster has compacted a revision, which must not be in its future.
pub(super) async fn is_compacted(cluster: &Cluster, revision: i64) -> Result<bool> {
    let request = pb::RangeRequest {
        revision: revision.max(1),
        count_only: true,
        ..KeyRange::single(b"\0").request()
    };
    match cluster.retry(request).await {
        Ok(_) => Ok(false),
        Err(error) if error.kind == ErrorKind::Compacted => Ok(true),
        Err(error) => Err(cluster.explain(&error)),
    }
}

/// The ID of the member at `url`, from its metrics, which need no login.
pub(super) async fn member_id(activity: &Activity, url: &str) -> Result<u64> {
    let metrics = activity.metrics(url).await?;
    let mut ids = samples(&metrics, "etcd_server_id");
    let id = ids.find_map(|(id, _)| u64::from_str_radix(id, 16).ok());
    id.ok_or_else(|| Error::new("/metrics names no member"))
}

#[expect(clippy::wildcard_enum_match_arm, reason = "others need no advice")]
pub(super) const fn advise(kind: ErrorKind) -> &'static str {
    match kind {
        ErrorKind::NoUser | ErrorKind::PermissionDenied => {
            "; a move needs the root role, through --username or a certificate"
        }
        ErrorKind::WrongPassword => {
            "; if only etcd has a new password, pass that as --from-username, and the old one as \
             --username"
        }
        ErrorKind::TooLarge => "; raise its --max-request-bytes above the other store's",
        ErrorKind::TooManyOps => "; give both stores the same --max-txn-ops",
        ErrorKind::Unimplemented => "; --from needs etcd 3.4 or later, and --to a current quorate",
        ErrorKind::Tls(_) => "; check --ca-file and --cert-file, or their --from-* forms for etcd",
        _ => "",
    }
}
