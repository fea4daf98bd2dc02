//! Explains each decision in one line.
//!
//! A supervisor may restart the member between any two steps of an advice. So a step that empties a
//! directory always comes after one that keeps the member from bootstrapping.

use alloc::format;
use alloc::string::{String, ToString as _};

use super::member::peer_ahead;
use super::new_member::ignored_data;
use super::{Action, Decision, Facts, Files, Force, OtherKind, PeerState, Permit, Replacement};

/// How a member with obsolete data joins another cluster.
const REJOIN: &str = "first set --initial-cluster-state existing, and list that cluster's members \
    in --initial-cluster; only then move the data directory away, and run `member add` there";

impl Decision {
    /// The reason and, for a refusal, what to do. `facts` are those that led to this decision.
    #[must_use]
    pub fn explain(self, facts: &Facts) -> String {
        let reason = self.reason(facts);
        match self.warning(facts) {
            Some(warning) => format!("{reason}; {warning}"),
            None => reason,
        }
    }

    /// The part of the explanation that needs attention although the process starts.
    #[must_use]
    pub fn warning(self, facts: &Facts) -> Option<String> {
        let parts = [self.ignored_force(facts), self.ignored_id(facts)];
        let parts = parts.into_iter().flatten();
        parts.reduce(|first, second| format!("{first}; {second}"))
    }

    fn ignored_force(self, facts: &Facts) -> Option<String> {
        let cause = match self.action() {
            _ if facts.flags.force != Force::Here => return None,
            Action::Resume => &format!(
                "the previous start had it too; remove the flag, or delete {}/forced and restart \
                 to force another new cluster",
                facts.directory.path
            ),
            Action::Bootstrap | Action::Join => "the data directory is not initialized",
            Action::Proxy => "a proxy has no data",
            Action::Restore | Action::Convert | Action::Force | Action::Wait | Action::Refuse => {
                return None;
            }
        };
        Some(format!("ignoring --force-new-cluster: {cause}"))
    }

    fn ignored_id(self, facts: &Facts) -> Option<String> {
        let id = facts.flags.replaces?;
        let keeps_origin = self.action() == Action::Resume || self == Self::ForceAlone;
        (keeps_origin && facts.directory.origin != Some(id)).then(|| {
            format!("ignoring --replaces-cluster: this cluster was not forced from {id:x}")
        })
    }

    fn reason(self, facts: &Facts) -> String {
        let directory = &facts.directory;
        let (path, cluster) = (&directory.path, directory.cluster_id);
        let etcd = facts.etcd.as_ref().map_or("", |it| &it.path);
        let text = match self {
            Self::Resume | Self::LeftoverForce => {
                "data directory already initialized; ignoring --initial-* and --discovery* flags"
            }
            Self::Bootstrap if facts.flags.may_become_proxy => {
                "there is no data, so this member forms a new, empty cluster, or becomes a proxy \
                 if discovery finds that one full"
            }
            Self::Bootstrap => {
                "there is no data, so this member forms a new, empty cluster, unless its initial \
                 members have formed it before"
            }
            Self::Join if facts.flags.permit == Permit::Missing => &format!(
                "there is no data, so this member waits to join its cluster. {}",
                missing_permit(path)
            ),
            Self::Join => "there is no data, and --initial-cluster-state is existing",
            Self::Restore => "the data directory was restored, and its cluster has yet to form",
            Self::Convert => &format!("{etcd} holds etcd's data"),
            Self::FinishConversion => &format!("the conversion of {etcd} is unfinished"),
            Self::Force | Self::ForceCopy => &format!(
                "--force-new-cluster: this member leaves cluster {cluster:x}, and keeps its data"
            ),
            Self::ForceAlone => {
                "--force-new-cluster: this is already the only member, so it keeps its IDs"
            }
            Self::ForceRestored => {
                "--force-new-cluster: this member serves the restored data alone"
            }
            Self::FinishForce => "an earlier start with --force-new-cluster was interrupted",
            Self::Proxy => "--proxy is set",
            Self::StillProxy => {
                "starting as a proxy: discovery found the cluster full on an earlier start"
            }
            Self::AwaitPods => "--statefulset: the start depends on what the other pods hold",
            Self::AwaitPeer | Self::YieldToPeer => &format!(
                "the member at {} is starting, and may be forcing a new cluster too; if that does \
                 not end, stop it",
                peer_in(facts, PeerState::Starting)
            ),
            Self::Unusable => directory.obstacle.as_deref().unwrap_or_default(),
            Self::UnrestoredBackup => &format!(
                "--data-dir holds a backup; run `quoratectl snapshot restore {} --data-dir NEW`, \
                 and start on that directory",
                directory.backup_file.as_deref().unwrap_or_default()
            ),
            Self::EtcdIsNewer => &format!(
                "{etcd}/member was restored or used by etcd after quorate's data in {path} was \
                 written, and starting would ignore it. To keep quorate's data, move {etcd}/member \
                 away. To use etcd's, move quorate's files out of {path} on every member, and \
                 start with --import-etcd-data"
            ),
            Self::EtcdDiverged => &format!(
                "etcd has run in {etcd}, or its subdirectory `member` was restored, since quorate \
                 converted it, so the two have diverged. On every member, move away either \
                 `member` to keep quorate's data, or `quorate` to convert etcd's data with \
                 --import-etcd-data"
            ),
            Self::AlreadyConverted => &format!(
                "a cluster was already formed from etcd's data in {etcd}, which lacks all later \
                 writes. To replace this member, run `quoratectl member replace NAME`, and start \
                 it with --initial-cluster-state existing. To go back to etcd's data, delete \
                 `quorate` and `quorate.etcd-source` in that directory on every member"
            ),
            Self::DataElsewhere => &data_elsewhere(facts).unwrap_or_default(),
            Self::NothingToRecover => &format!(
                "it holds no data, but {} needs a member's. Check --data-dir, the working \
                 directory and the mounts. Remove that flag only if this member is meant to be \
                 empty",
                (facts.flags.replaces).map_or("--bump-revision", |_| "--replaces-cluster")
            ),
            Self::NothingToJoin => "it holds no data, and --initial-cluster lists no other member",
            Self::MissingPermit => &format!("it holds no data. {}", missing_permit(path)),
            Self::MissingListenUrls => {
                "--listen-client-urls or --listen-peer-urls is not set, so no other machine could \
                 reach a member that may have served some. In the image, pass \
                 --listen-client-urls http://0.0.0.0:2379, or http://localhost:2379 to serve no \
                 client from outside. Beside --config-file, ETCD_LISTEN_CLIENT_URLS and \
                 ETCD_LISTEN_PEER_URLS are ignored, so set those URLs in the file"
            }
            Self::AlreadyBootstrapped => &format!(
                "it holds no data, but the member at {} has already bootstrapped this cluster",
                peer_in(facts, PeerState::SameCluster)
            ),
            Self::Replaced => &directory.replacement.clone().unwrap_or_default().explain(),
            Self::CopiedDirectory => &copied_directory(facts),
            Self::AmbiguousForce => &format!(
                "the previous start had --force-new-cluster too, and it is unclear whether the \
                 flag is only left over. To force a new cluster, as for a rehearsal on a copy, \
                 keep the flag and delete {path}/forced. Only if this is the real member, and is \
                 to stay in cluster {cluster:x}, remove the flag"
            ),
            Self::WrongCluster => &format!(
                "it belongs to cluster {cluster:x}, but --replaces-cluster names {:x}; nothing was \
                 changed. Check the ID and --data-dir. If the recovery is already done, remove \
                 that flag",
                facts.flags.replaces.unwrap_or_default()
            ),
            Self::MissingForce => &format!(
                "it still belongs to cluster {cluster:x}, which --replaces-cluster names. Add \
                 --force-new-cluster on the one survivor that `quoratectl doctor` has chosen, and \
                 remove --replaces-cluster on any other member"
            ),
            Self::EmptyLog => "it has no data; use another member or a backup",
            Self::CorruptLog => "its WAL is corrupt; use another member or a backup",
            Self::AlreadyForced => &format!(
                "the member at {} already serves a forced cluster, and two would not share their \
                 writes. Remove --force-new-cluster here now, or it takes effect once that member \
                 is down. To join its cluster, {REJOIN}",
                peer_in(facts, PeerState::ForcedCluster)
            ),
            Self::NoticeReceived => &format!(
                "the member at {} already serves a forced cluster, which has replaced this one. \
                 This member keeps its data, and does not start again. Remove --force-new-cluster. \
                 To join that cluster, {REJOIN}",
                peer_in(facts, PeerState::ForcedCluster)
            ),
            Self::PeerIsAhead => match peer_ahead(facts).ok().flatten() {
                Some(peer) if peer.is_position_unknown => &format!(
                    "the member at {} runs an older version, and may have acknowledged writes that \
                     this one lacks. Remove --force-new-cluster now, or it takes effect once that \
                     member is down. If the majority is lost for good, upgrade all survivors, and \
                     `quoratectl doctor` names the one to force",
                    peer.url
                ),
                peer => &format!(
                    "the member at {} runs, and has acknowledged writes that this one lacks. \
                     Remove --force-new-cluster now, or it takes effect once that member is down. \
                     If the majority is lost for good, `quoratectl doctor` names the survivor to \
                     force",
                    peer.map_or("", |it| &it.url)
                ),
            },
            Self::MajorityRuns => &format!(
                "a majority of cluster {cluster:x} runs without this member, including the one at \
                 {}, so nothing needs to be recovered. Remove --force-new-cluster now, or it takes \
                 effect when the others are down. Only to give up the writes that this member \
                 lacks, stop the other members, and then start it with the flag",
                peer_in(facts, PeerState::SameCluster)
            ),
            Self::NothingToReplace => {
                "--replaces-cluster has no effect on restored or converted data, because only a \
                 forced survivor can stop the old members. Stop them yourself, and then remove \
                 that flag"
            }
            Self::UndecidedV2Keys => &format!(
                "etcd's data in {etcd} has v2 keys, which v3 clients would see too. If etcd still \
                 served them, set --enable-v2=true on every member to keep them. If it did not, \
                 set --enable-v2=false to leave them out"
            ),
            Self::PurgedWithEtcd => &format!(
                "refusing to create data in {}, because purging Debian's package etcd-server \
                 deletes /var/lib/etcd. Stop the service, move any data that is there to a \
                 directory such as /var/lib/quorate, and name that in --data-dir or --wal-dir",
                facts.purged_path.as_deref().unwrap_or_default()
            ),
        };
        text.to_string()
    }
}

impl Replacement {
    /// Why the member does not run, and the operator's choices.
    #[must_use]
    pub fn explain(&self) -> String {
        let (successor, undo) = match self.cluster_id {
            Some(id) => (
                format!("cluster {id:x}, started by {:?},", self.initial_member),
                format!("start one old member with --force-new-cluster --replaces-cluster {id:x}"),
            ),
            None => (
                "another cluster".to_string(),
                "restore that file with a --bump-revision above its revision".to_string(),
            ),
        };
        format!(
            "{successor} has replaced this member's cluster. The data is kept, and may have writes \
             that the new cluster lacks: save them with `quoratectl snapshot save --data-dir DIR \
             FILE`. To join the new cluster, {REJOIN}. To go back to this data instead, stop the \
             new cluster for good, and {undo}"
        )
    }
}

fn peer_in(facts: &Facts, state: PeerState) -> &str {
    let found = facts.peers.iter().flatten().find(|it| it.state == state);
    found.map_or("", |it| &it.url)
}

fn missing_permit(path: &str) -> String {
    format!(
        "A configuration from `quoratectl init` forms a cluster only once. If the data is lost, \
         check --data-dir and the mounts, and then run `quoratectl member replace NAME`, or \
         restore a backup if the majority is lost. Only if the cluster has never run, create the \
         empty file {path}/{} on each member, and restart it",
        Permit::FILE
    )
}

fn data_elsewhere(facts: &Facts) -> Option<String> {
    let found = ignored_data(facts)?;
    let (path, other, connection) = (&facts.directory.path, &found.path, &found.connection);
    let problem = format!("refusing to start with an empty store in {path}: {other} holds");
    let (owner, fix) = match found.kind {
        OtherKind::Quorate => ("quorate", "make it the data directory"),
        OtherKind::Etcd => (
            "etcd",
            "import it first: make it the data directory, and pass --import-etcd-data",
        ),
        OtherKind::Forbidden => ("unreadable", "run as the user that owns it"),
        OtherKind::Unreadable => ("unreadable", "repair the disk, the mount or the link"),
        OtherKind::Replaced => {
            return Some(format!(
                "{problem} this member's data, whose cluster was replaced. To join the new \
                 cluster, set --initial-cluster-state existing, list its members in \
                 --initial-cluster, and run `member add` there. Only to form an unrelated, empty \
                 cluster, move that data to another place"
            ));
        }
    };
    Some(format!(
        "{problem} {owner} data ({connection}). To keep that data, {fix}. To start empty, move it \
         away, or set data-dir to the new directory in every place, including any configuration \
         file"
    ))
}

fn copied_directory(facts: &Facts) -> String {
    let (path, last) = (&facts.directory.path, &facts.directory.last_start);
    let (original, step) = match last.files {
        Files::Duplicate => (&*last.path, format!(", and delete {path}/last-start")),
        Files::Same | Files::Transferred => ("a running member's directory", String::new()),
    };
    format!(
        "it is a copy of {original}, and would take that member's place in its cluster. For a \
         rehearsal, use `quoratectl snapshot save` and `snapshot restore`. If the member itself is \
         moving here, stop the original for good, copy its directory again{step}"
    )
}
