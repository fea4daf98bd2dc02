//! The two clusters of a move, and the calls that change their parts in it.

use std::cell::Cell;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use quorate_client::dial;
use quorate_client::v3::{ErrorKind, KeyRange};
use quorate_health::findings::series;
use quorate_proto as pb;
use quorate_proto::MoveRole;
use quorate_proto::alarm_request::AlarmAction;
use quorate_util::random;
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;
use tracing::warn;
use url::Url;

use super::plan::{Phase, Side};
use super::state::{Directory, State, StateFile};
use crate::error::{Error, Result};
use crate::follower::activity::{Activity, open_calls};
use crate::follower::cluster::Cluster;
use crate::options::Options;

const NO_MOVE: &str = "the cluster at --to was not restored with `snapshot restore --for-move`, \
    or its move has finished";

/// A change of the role can lose against one of this process that had an unknown outcome.
const ROLE_ATTEMPTS: usize = 3;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The methods whose calls last until their clients end them.
const LASTING_METHODS: [&str; 3] = ["Watch", "LeaseKeepAlive", "Observe"];

pub(super) struct Stores {
    pub(super) etcd: Cluster,
    pub(super) quorate: Cluster,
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
        Ok(Self {
            etcd_activity: Activity::new(&etcd).await?,
            quorate_activity: Activity::new(&quorate).await?,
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

    /// Whether every member of etcd refuses connections.
    pub(super) async fn has_etcd_stopped(&self) -> bool {
        let fenced = self.state.get().fenced_urls;
        let members = self
            .etcd
            .client
            .urls()
            .iter()
            .chain(&fenced)
            .map(|url| is_stopped(url));
        join_all(members).await.into_iter().all(|it| it)
    }

    /// The streams and waiting locks at all members of a store, apart from the copy's own watch.
    pub(super) async fn open_streams(&self, side: Side) -> Result<u64> {
        let mut count = 0;
        for (url, metrics) in self.activity(side).scrape().await {
            let metrics = match metrics {
                Err(_) if is_stopped(url).await => continue,
                metrics => metrics.map_err(|error| Error::new(format!("{url}: {error}")))?,
            };
            let lasting = LASTING_METHODS.map(|method| open_calls(&metrics, method));
            count += lasting.iter().sum::<u64>();
            // A canceled contender still has to delete its key. In etcd, that is part of the call.
            count += match side {
                Side::Etcd => open_calls(&metrics, "Lock") + open_calls(&metrics, "Campaign"),
                Side::Quorate => {
                    let gauge = series(&metrics, "quorate_lock_contenders");
                    gauge.map(|(_, value)| value).sum()
                }
            };
        }
        Ok(count.saturating_sub(1))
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
        fenced_urls: Vec::new(),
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
        // A switch to etcd makes quorate the copy before etcd has caught up.
        MoveRole::Copy if target.revision <= etcd.revision().await? => Phase::Etcd,
        MoveRole::Handover if is_fenced => Phase::Fenced,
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

/// Whether nothing listens at `url`. A member that is only out of reach may still have clients.
pub(super) async fn is_stopped(url: &str) -> bool {
    let connect = async {
        if let Some(path) = dial::uri(url).ok().and_then(|it| dial::socket_path(&it)) {
            return UnixStream::connect(path).await.err();
        }
        let url = Url::parse(url).ok()?;
        let address = format!("{}:{}", url.host_str()?, url.port_or_known_default()?);
        TcpStream::connect(address).await.err()
    };
    let error = timeout(CONNECT_TIMEOUT, connect).await.ok().flatten();
    let refusals = [io::ErrorKind::ConnectionRefused, io::ErrorKind::NotFound];
    error.is_some_and(|it| refusals.contains(&it.kind()))
}

#[expect(clippy::wildcard_enum_match_arm, reason = "others need no advice")]
pub(super) const fn advise(kind: ErrorKind, _: bool) -> &'static str {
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
