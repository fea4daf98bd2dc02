//! Facts that a member reports to `quoratectl doctor` and that are not replicated state: whether
//! its flags require client certificates, when it was last backed up, signs of lost data, and
//! earlier values of its counters.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, UNIX_EPOCH};

use quorate_core::NodeId;
use quorate_core::replica::Impairment;
use quorate_health::status::{MemberTrust, Obstacle, StuckClient};
use quorate_runtime::internal::{BackupKind, forced_from};
use quorate_runtime::{Node, PeerTls, View};
use quorate_storage::layout::WAL;
use quorate_util::addresses::listens_at;
use tracing::error;

use super::counter_history::CounterHistory;
use super::event_log::EventLog;
use super::history_span::HistorySpan;
use super::stuck_clients::StuckClients;
use super::tls_record::TlsRecord;
use crate::config::{ClientTls, Listen, Settings};
use crate::sync::lock;

/// The file in the data directory with the cluster ID and the Unix time of the last snapshot that a
/// client saved. It is not synced, because losing it only makes `doctor` warn of a missing backup.
const SNAPSHOT_FILE: &str = "last-snapshot";

#[derive(Debug, Default)]
pub(crate) struct HealthInputs {
    snapshot_file: PathBuf,
    pub(crate) requires_certificates: bool,
    pub(crate) serves_network_without_tls: bool,
    pub(crate) has_peer_certificates: bool,
    is_in_statefulset: bool,
    peer_listen: Vec<Listen>,
    advertised_peer_urls: Vec<String>,
    /// A timeline with writes that this cluster lacks. The backup sets it through `PUT /admin/log`.
    pub(crate) lost_timeline: Mutex<Option<String>>,
    /// If `--force-new-cluster` created this cluster: the ID of the cluster that it replaced, and
    /// the v2 index up to which it has that cluster's writes.
    pub(crate) forced_from: Option<(String, u64)>,
    /// The names of the backup's alerts, which it sets through `PUT /admin/log`.
    pub(crate) backup_alerts: Mutex<Vec<String>>,
    pub(crate) token_key: Option<String>,
    pub(crate) request_limits: Option<(usize, usize)>,
    pub(crate) settings: BTreeMap<String, String>,
    pub(crate) counters: CounterHistory,
    pub(crate) events: Option<Arc<EventLog>>,
    pub(crate) obstacles: Mutex<Vec<Obstacle>>,
    pub(crate) stuck_watches: StuckClients,
    pub(crate) denied: StuckClients,
    /// Shared with the listeners' TLS, which exists earlier.
    pub(crate) client_tls: Arc<TlsRecord>,
    pub(crate) peer_tls: Arc<TlsRecord>,
    pub(crate) is_on_tmpfs: bool,
    pub(crate) history_span: HistorySpan,
    /// The connected peers whose peer port accepts no TCP connection.
    pub(crate) tcp_blocked: Mutex<BTreeSet<NodeId>>,
}

impl HealthInputs {
    pub(crate) fn new(data_dir: &Path) -> Self {
        Self {
            snapshot_file: data_dir.join(SNAPSHOT_FILE),
            ..Self::default()
        }
    }

    pub(crate) fn load(node: &Node, settings: &Settings) -> Self {
        let asks = settings.client_tls.as_ref().is_some_and(ClientTls::asks);
        let with_keys = settings.listen.iter().filter(|it| it.serves_keys);
        let mut without_tls = with_keys.filter(|it| !it.is_https()).peekable();
        let key = settings.v3.jwt_key.as_ref();
        let key = key.map(|it| it.fingerprint(node.cluster_id()));
        let inputs = Self {
            requires_certificates: asks && without_tls.peek().is_none(),
            serves_network_without_tls: without_tls.any(|it| !it.is_loopback()),
            has_peer_certificates: settings.cluster.tls != PeerTls::SelfMade,
            is_in_statefulset: settings.cluster.statefulset.is_some(),
            peer_listen: settings.cluster.listen.clone(),
            advertised_peer_urls: settings.cluster.peer_urls.clone(),
            forced_from: forced_from(&settings.data_dir),
            is_on_tmpfs: is_on_tmpfs(&settings.data_dir)
                || is_on_tmpfs(&settings.data_dir.join(WAL)),
            token_key: Some(key.unwrap_or_else(|| "none".to_owned())),
            request_limits: Some((settings.value_bytes_max, settings.v3.txn_ops_max)),
            settings: settings.shared_settings.clone(),
            ..Self::new(&settings.data_dir)
        };
        if let Some(age) = inputs.recorded_snapshot_age(node.cluster_id()) {
            node.set_backup_age(BackupKind::Snapshot, Some(age));
        }
        inputs
    }

    /// The URLs on which this member listens for peers, if none of the `listed` ones leads there.
    pub(crate) fn unlisted_peer_urls(&self, listed: &[String]) -> Vec<String> {
        let addresses = Vec::from_iter(self.peer_listen.iter().flat_map(|it| it.addresses.clone()));
        let own = Vec::from_iter(self.peer_listen.iter().map(|it| it.url.clone()));
        let leads_here = |url: &String| match url.rsplit('/').next().map(str::parse) {
            Some(Ok(address)) => listens_at(&addresses, address),
            // A status must not wait for DNS, so a host name counts if the flags have it.
            Some(Err(_)) | None => own.contains(url) || self.advertised_peer_urls.contains(url),
        };
        if listed.iter().any(leads_here) {
            Vec::new()
        } else {
            own
        }
    }

    /// Why this member refuses to demote any member, if it does.
    pub(crate) fn demotion_obstacle(&self) -> Option<String> {
        let reason = "with --statefulset all members vote, or a rollout would never end";
        self.is_in_statefulset.then(|| reason.to_owned())
    }

    pub(crate) fn stuck_clients(&self, view: &View, now: Instant) -> Vec<StuckClient> {
        let mut stuck = self.stuck_watches.report(now);
        for watch in &mut stuck {
            watch.detail += &format!(", dropped by a compaction or {}", history_limit(view));
        }
        stuck.extend(self.client_tls.refused.report(now));
        stuck
    }

    pub(crate) fn trust(&self) -> MemberTrust {
        MemberTrust {
            client: lock(&self.client_tls.loaded).clone(),
            peer: lock(&self.peer_tls.loaded).clone(),
        }
    }

    /// Records that a client has saved a snapshot whose state is `age` old, unless a newer snapshot
    /// is known. Blocks to write the file.
    pub(crate) fn record_snapshot(&self, node: &Node, age: Duration) {
        let known = node.backup_age(BackupKind::Snapshot);
        let age = known.map_or(age, |known| known.min(age));
        node.set_backup_age(BackupKind::Snapshot, Some(age));
        if node.impairment() == Some(Impairment::DirectoryLost) {
            return;
        }
        let taken_at = unix_time().saturating_sub(age).as_secs();
        let record = format!("{:x} {taken_at}\n", node.cluster_id());
        let mut options = File::options();
        options.write(true).create(true).truncate(true).mode(0o600);
        let file = options.open(&self.snapshot_file);
        if let Err(error) = file.and_then(|mut file| file.write_all(record.as_bytes())) {
            error!(%error, "cannot record the snapshot's time; doctor forgets it at a restart");
        }
    }

    /// `None` if the file is missing, belongs to another cluster or has a time in the future.
    fn recorded_snapshot_age(&self, cluster_id: u64) -> Option<Duration> {
        let record = fs::read_to_string(&self.snapshot_file).ok()?;
        let taken_at = record.strip_prefix(&format!("{cluster_id:x} "))?;
        unix_time().checked_sub(Duration::from_secs(taken_at.trim().parse().ok()?))
    }
}

/// The limit that history is closest to.
pub(crate) fn history_limit(view: &View) -> String {
    let settings = &view.settings;
    let events = view.status.revision.0.saturating_sub(view.oldest.0) + 1;
    if settings.history_events > 0 && events > settings.history_events / 2 {
        format!("--history-events={}", settings.history_events)
    } else if view.history_bytes >= settings.history_bytes / 2 {
        format!("--history-bytes={}", settings.history_bytes)
    } else {
        format!(
            "--history-age={}s, or before a restore or swap",
            settings.history_age.as_secs()
        )
    }
}

#[cfg(target_os = "linux")]
fn is_on_tmpfs(path: &Path) -> bool {
    const TMPFS_MAGIC: i128 = 0x0102_1994;
    rustix::fs::statfs(path).is_ok_and(|it| i128::from(it.f_type) == TMPFS_MAGIC)
}

#[cfg(not(target_os = "linux"))]
const fn is_on_tmpfs(_: &Path) -> bool {
    false
}

fn unix_time() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}
