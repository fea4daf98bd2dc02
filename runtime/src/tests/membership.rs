//! Clusters that form, grow, shrink and change format, with all members in one process.

use std::fs;

use quorate_core::NodeId;
use quorate_core::membership::{ClusterFormat, MembershipChange};
use quorate_core::wal::metadata_file;
use quorate_harness::free_address;

use super::*;
use crate::StopError;
use crate::internal::{PeerError, PeerErrorKind};
use quorate_storage::files::Directory;

struct Host {
    options: Options,
    member: Option<(Node, Running)>,
    scratch: Scratch,
}

impl Host {
    fn new(name: &str) -> Self {
        let scratch = Scratch::new();
        let mut host = Self {
            options: options(scratch.path()),
            member: None,
            scratch,
        };
        host.options.name = name.to_owned();
        host.options.core.heartbeat_interval = Duration::from_millis(50);
        host.change_port();
        host
    }

    fn change_port(&mut self) {
        self.options.peer_listen = vec![free_address().expect("a port")];
        self.options.cluster = [(self.options.name.clone(), self.urls())].into();
    }

    fn urls(&self) -> Vec<String> {
        vec![format!("http://{}", self.options.peer_listen[0])]
    }

    fn node(&self) -> &Node {
        &self.member.as_ref().expect("the member is running").0
    }

    async fn first(name: &str) -> Self {
        let mut host = Self::new(name);
        host.start().await;
        host.write("/first").await;
        host
    }

    async fn try_start(&mut self) -> Result<(), StartError> {
        let started = eventually("a free port", async || {
            match crate::start(self.options.clone()).await {
                // A member stopped during bootstrap may still hold its directory or socket.
                Err(StartError::InUse { .. } | StartError::Listen { .. }) => None,
                started => Some(started),
            }
        });
        self.member = Some(started.await?);
        Ok(())
    }

    async fn start(&mut self) {
        self.try_start().await.expect("the member starts");
    }

    async fn kill(&mut self) {
        let (_, running) = self.member.take().expect("the member is running");
        running.kill().await;
    }

    async fn add(&self, mut host: Self) -> Self {
        let id = eventually("member add", async || {
            let _ = self.node().add_member(host.urls(), false).await;
            self.node().membership().find_by_urls(&host.urls())
        })
        .await;
        host.options.cluster.insert("any".to_owned(), self.urls());
        host.options.token = "ignored".to_owned();
        host.options.join = true;
        host.start().await;
        assert_eq!(host.node().id(), id);
        let votes = async || (!host.node().membership().is_learner(id)).then_some(());
        eventually("promotion", votes).await;
        host
    }

    async fn remove(&self, id: NodeId) {
        eventually("member remove", async || {
            let removal = MembershipChange::Remove { id };
            let _ = self.node().change_membership(removal).await;
            self.node().membership().is_removed(id).then_some(())
        })
        .await;
    }

    async fn expect_stop_after_removal(&mut self) {
        let (node, mut running) = self.member.take().expect("the member was running");
        assert_eq!(timeout(TIMEOUT, running.wait()).await, Ok(Ok(())));
        assert!(node.is_removed());
    }

    async fn write(&self, key: &str) {
        eventually("a write", async || put(self.node(), key, "v").await.ok()).await;
    }

    async fn wait_for_key(&self, key: &str) {
        eventually(key, async || get(self.node(), key).await.ok()).await;
    }

    fn directory_format(&self) -> Vec<u8> {
        let files = Directory::new(self.scratch.path().to_owned(), DiskSpace::default().disk());
        metadata_file::load(&files, "version").expect("readable")
    }

    async fn peer_error(&self, peer: NodeId) -> Option<PeerError> {
        let mut report = self.node().diagnostics().await.expect("the member runs");
        report.peers.remove(&peer)?.error
    }
}

async fn three() -> [Host; 3] {
    let a = Host::first("a").await;
    let b = a.add(Host::new("b")).await;
    let c = b.add(Host::new("c")).await;
    [a, b, c]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrap_waits_for_a_missing_or_wiped_member() {
    let [mut a, mut b, mut c] = ["a", "b", "c"].map(Host::new);
    for peer in [&b, &c] {
        a.options.cluster.extend(peer.options.cluster.clone());
    }
    b.options.cluster = a.options.cluster.clone();
    c.options.cluster = a.options.cluster.clone();
    let early = timeout(Duration::from_millis(700), async {
        tokio::join!(a.start(), c.start())
    });
    assert!(early.await.is_err(), "b is missing");
    // Wipe c after a has seen its disk ID. The cluster has not served yet, so nothing is lost.
    eventually("c to stop", async || {
        fs::remove_dir_all(c.scratch.path()).ok()
    })
    .await;
    tokio::join!(a.start(), b.start(), c.start());
    a.write("/k").await;
    for host in [&b, &c] {
        host.wait_for_key("/k").await;
        let metrics = host.node().metrics().encode();
        assert!(!metrics.contains("etcd_server_leader_changes_seen_total 0"));
    }
}

#[tokio::test]
async fn a_cluster_outlives_its_first_member() {
    let [mut a, mut b, mut c] = three().await;
    let id = a.node().id();
    let mentions_a = async || {
        b.node().view().await.expect("the member is running");
        b.node().metrics().encode().contains("peer=\"a\"")
    };
    assert!(mentions_a().await);
    let changes = b.node().member_changes();
    b.remove(id).await;
    a.expect_stop_after_removal().await;
    assert!(changes.has_changed().expect("the member is running"));
    eventually("metrics", async || (!mentions_a().await).then_some(())).await;

    for host in [&mut b, &mut c] {
        host.kill().await;
        host.start().await;
    }
    c.wait_for_key("/first").await;
    assert!(!c.node().membership().members().contains_key(&id));
    a.start().await;
    a.expect_stop_after_removal().await;
}

#[tokio::test]
async fn a_member_removed_while_down_stops_when_it_returns() {
    let mut a = Host::first("a").await;
    let [mut b, mut c] = [a.add(Host::new("b")).await, a.add(Host::new("c")).await];
    let id = c.node().id();
    c.kill().await;
    a.remove(id).await;
    a.remove(b.node().id()).await;
    b.expect_stop_after_removal().await;
    a.kill().await;
    a.start().await;
    c.start().await;
    c.expect_stop_after_removal().await;
}

#[tokio::test]
async fn peers_follow_a_new_url_and_explain_its_failure() {
    let [a, _b, mut c] = three().await;
    let id = c.node().id();
    c.kill().await;
    c.change_port();
    let peer_urls = c.urls();
    let update = MembershipChange::UpdateUrls { id, peer_urls };
    let send = async || a.node().change_membership(update.clone()).await.ok();
    eventually("member update", send).await;
    let address = c.options.peer_listen[0];
    let bind = async || std::net::TcpListener::bind(address).ok();
    let _tcp_only = eventually("the TCP port", bind).await;
    let is_blocked = |error: &PeerError| error.kind == PeerErrorKind::UdpBlocked;
    let error = async || a.peer_error(id).await.filter(is_blocked);
    let message = eventually("a peer error", error).await.message;
    assert!(message.contains(&address.to_string()), "{message}");
    c.start().await;
    c.write("/moved").await;
}

#[tokio::test]
async fn a_member_that_waits_for_its_disk_is_not_taken_for_a_firewall() {
    let [a, _b, mut c] = three().await;
    let id = c.node().id();
    c.kill().await;
    // A pipe in place of this file blocks the start until the test opens it.
    let [file, saved] = ["version", "saved"].map(|name| c.scratch.path().join(name));
    fs::rename(&file, &saved).expect("renamed");
    let made = std::process::Command::new("mkfifo").arg(&file).status();
    assert!(made.expect("mkfifo runs").success());
    let _tcp = std::net::TcpListener::bind(c.options.peer_listen[0]).expect("the TCP port");
    let observe = async {
        eventually("the peer to be reported as starting", async || {
            let error = a.peer_error(id).await?;
            assert_ne!(error.kind, PeerErrorKind::UdpBlocked);
            error.message.contains("is still starting").then_some(())
        })
        .await;
        fs::File::create(&file).expect("the member opens the pipe");
    };
    let (started, ()) = tokio::join!(c.try_start(), observe);
    assert!(started.is_err(), "the pipe was empty");
    fs::rename(&saved, &file).expect("renamed");
    c.start().await;
    c.write("/started").await;
}

#[tokio::test]
async fn members_compare_their_state_hashes_without_a_server() {
    let [mut a, mut b] = ["a", "b"].map(Host::new);
    (a.options.completes_start, b.options.completes_start) = (true, true);
    a.start().await;
    let _b = a.add(b).await;
    let comparisons = &a.node().metrics().hashes.comparisons;
    let equal = || comparisons.get_or_create(&[("result", "equal")]).get();
    eventually("a comparison", async || (equal() > 0).then_some(())).await;
}

#[tokio::test]
async fn leadership_moves_to_the_named_member() {
    let hosts = three().await;
    let target = hosts[1].node().id();
    eventually("the transfer", async || {
        let leader = hosts[0].node().view().await.ok()?.status.leader?;
        let leader = hosts.iter().find(|host| host.node().id() == leader)?;
        leader.node().transfer_leadership(target).await.ok()?;
        let report = hosts[1].node().diagnostics().await.ok()?;
        assert!(report.disk.wal_bytes > 0);
        let peers = report.peers.values();
        let current = peers.filter(|peer| peer.is_connected && peer.lag == Some(0));
        (current.count() == 2).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_force_flag_left_in_place_does_not_split_the_regrown_cluster() {
    let mut a = Host::first("a").await;
    a.kill().await;
    a.options.force_new_cluster = true;
    a.start().await;
    let b = a.add(Host::new("b")).await;
    let regrown = b.node().cluster_id();
    // A start without the flag makes it effective again.
    for (is_set, stays) in [(true, true), (false, true), (true, false)] {
        a.kill().await;
        a.options.force_new_cluster = is_set;
        a.start().await;
        assert_eq!(a.node().cluster_id() == regrown, stays);
        a.wait_for_key("/first").await;
    }
}

#[tokio::test]
async fn a_replaced_member_reports_its_successor() {
    let mut a = Host::first("a").await;
    let mut b = a.add(Host::new("b")).await;
    a.kill().await;
    a.options.force_new_cluster = true;
    a.options.replaces_cluster = Some(b.node().cluster_id());
    a.start().await;
    let (_node, mut running) = b.member.take().expect("the member was running");
    let ended = timeout(TIMEOUT, running.wait()).await;
    let Ok(Err(StopError::Replaced(successor))) = ended else {
        panic!("{ended:?}");
    };
    assert_eq!(successor.cluster_id, a.node().cluster_id());
}

#[tokio::test]
async fn an_interrupted_force_is_finished_by_the_next_start() {
    let mut a = Host::first("a").await;
    let mut b = a.add(Host::new("b")).await;
    let old = a.node().bootstrap_record().clone();
    a.kill().await;
    b.kill().await;
    // A directory in the way fails the last write, after the tables and the WAL have changed.
    let obstacle = a.scratch.path().join("birth.new");
    fs::create_dir(&obstacle).expect("made");
    a.options.force_new_cluster = true;
    a.try_start().await.expect_err("it cannot write");
    fs::remove_dir(&obstacle).expect("removed");
    a.options.force_new_cluster = false;
    a.start().await;
    assert_ne!(a.node().bootstrap_record(), &old);
    a.wait_for_key("/first").await;
}

#[tokio::test]
async fn a_new_cluster_activates_format_5_even_if_an_option_names_a_lower_one() {
    let [mut a, mut b] = ["a", "b"].map(Host::new);
    a.options.cluster.extend(b.options.cluster.clone());
    b.options.cluster = a.options.cluster.clone();
    b.options.cluster_format = ClusterFormat::V1;
    tokio::join!(a.start(), b.start());
    for host in [&a, &b] {
        host.write("/key").await;
        assert_eq!(host.node().membership().format(), ClusterFormat::V5);
        let is_marked = || host.directory_format() == [7];
        eventually("the directory's format", async || is_marked().then_some(())).await;
    }
}
