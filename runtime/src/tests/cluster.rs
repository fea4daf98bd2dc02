//! Three members in one process, each with a directory and a UDP port of its own.

use std::collections::BTreeSet;
use std::net::{SocketAddr, UdpSocket};
use std::time::{Duration as StdDuration, Instant as StdInstant};

use quorate_core::NodeId;
use quorate_harness::free_address;

use super::*;
use quorate_storage::testing::Scratch;

const TIMEOUT: StdDuration = StdDuration::from_secs(30);

/// How long a test waits to confirm that bootstrap does not finish.
const QUIET_PERIOD: StdDuration = StdDuration::from_millis(700);

type Member = (Node, Running);

struct ThreeMembers {
    names: [&'static str; 3],
    listen: [SocketAddr; 3],
    scratch: Scratch,
}

impl ThreeMembers {
    fn new() -> Self {
        Self {
            names: ["a", "b", "c"],
            listen: [(); 3].map(|()| free_address().expect("a port")),
            scratch: Scratch::new(),
        }
    }

    fn directory(&self, position: usize) -> std::path::PathBuf {
        self.scratch.path().join(self.names[position])
    }

    fn options(&self, position: usize) -> Options {
        let pairs = self.names.iter().zip(&self.listen);
        let base = options(&self.directory(position));
        Options {
            name: self.names[position].to_owned(),
            cluster: pairs
                .map(|(name, listen)| ((*name).to_owned(), vec![format!("http://{listen}")]))
                .collect(),
            peer_listen: vec![self.listen[position]],
            core: Config {
                heartbeat_interval: Duration::from_millis(20),
                election_timeout: Duration::from_millis(200),
                ..base.core
            },
            ..base
        }
    }

    /// Starts a member, as soon as its directory and its port are free.
    async fn start(&self, position: usize) -> Result<Member, StartError> {
        let end = StdInstant::now() + TIMEOUT;
        loop {
            match start_in(
                self.options(position),
                ExtendedOptions::default(),
                DiskSpace::default().disk(),
            )
            .await
            {
                // A member stopped during bootstrap may still hold its directory or socket.
                Err(StartError::InUse { .. } | StartError::Listen { .. }) => pause().await,
                started => return started,
            }
            assert!(
                StdInstant::now() < end,
                "the directory or port is still in use"
            );
        }
    }

    async fn start_all(&self) -> [Member; 3] {
        let all = async { tokio::join!(self.start(0), self.start(1), self.start(2)) };
        let (a, b, c) = tokio::time::timeout(TIMEOUT, all)
            .await
            .expect("bootstrap completes");
        [a, b, c].map(|member| member.expect("the member bootstraps"))
    }
}

async fn pause() {
    tokio::time::sleep(StdDuration::from_millis(5)).await;
}

async fn leader(members: &[Member]) -> usize {
    let end = StdInstant::now() + TIMEOUT;
    loop {
        let mut known = BTreeSet::new();
        for (node, _) in members {
            known.insert(node.view().await.expect("the member runs").status.leader);
        }
        let ids: Vec<NodeId> = members.iter().map(|(node, _)| node.id()).collect();
        if let (1, Some(Some(leader))) = (known.len(), known.first())
            && let Some(position) = ids.iter().position(|id| id == leader)
        {
            return position;
        }
        assert!(StdInstant::now() < end, "no leader: {known:?}");
        pause().await;
    }
}

/// Writes through the current leader, retrying on errors.
async fn write(members: &[Member], key: &str, value: &str) {
    let end = StdInstant::now() + TIMEOUT;
    loop {
        let position = leader(members).await;
        match put(&members[position].0, key, value).await {
            Ok(_) => return,
            Err(error) => assert!(StdInstant::now() < end, "{error}"),
        }
    }
}

/// Waits until all `members` have the same applied index and state hash.
async fn wait_for_agreement(members: &[Member]) {
    let end = StdInstant::now() + TIMEOUT;
    loop {
        let mut states = BTreeSet::new();
        for (node, _) in members {
            let status = node.view().await.expect("the member runs").status;
            states.insert((status.applied, status.revision, status.state_hash));
        }
        if states.len() == 1 {
            return;
        }
        assert!(StdInstant::now() < end, "they differ: {states:?}");
        pause().await;
    }
}

async fn read_local(node: &Node, key: &str) -> (Option<String>, Option<Duration>) {
    let query = Query {
        path: path(key),
        recursive: false,
        consistency: Consistency::Local {
            at_least: V2Index::ZERO,
        },
    };
    let (response, age) = node.read_aged(query).await.expect("the key exists");
    let Body::Found(tree) = response.body else {
        panic!("unexpected response to a read: {response:?}");
    };
    (tree.node.value.map(|value| value.to_string()), age)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_members_bootstrap_agree_and_restart() {
    let three = ThreeMembers::new();
    let members = three.start_all().await;
    let bootstraps: BTreeSet<_> = members
        .iter()
        .map(|(node, _)| node.birth().hash())
        .collect();
    assert_eq!(bootstraps.len(), 1, "one cluster");
    let ids: Vec<_> = members.iter().map(|(node, _)| node.id()).collect();
    write(&members, "/k", "one").await;
    wait_for_agreement(&members).await;
    for (node, _) in &members {
        let (value, age) = read_local(node, "/k").await;
        assert_eq!(value.as_deref(), Some("one"));
        assert!(age.expect("the member has had contact with a leader") < TIMEOUT);
    }
    let first = leader(&members).await;
    let text = members[first].0.metrics().encode();
    assert!(
        !text.contains("etcd_server_leader_changes_seen_total 0"),
        "{text}"
    );
    let view = members[first].0.view().await.expect("the member runs");
    assert_eq!(view.traffic.followers.len(), 2);

    // Kill one member. The others continue, and it catches up after a restart.
    let [a, b, c] = members;
    c.1.kill().await;
    let two = [a, b];
    write(&two, "/k", "two").await;
    let [a, b] = two;
    let members = [
        a,
        b,
        three
            .start(2)
            .await
            .expect("the member is already initialized"),
    ];
    wait_for_agreement(&members).await;
    assert_eq!(
        read_local(&members[2].0, "/k").await.0.as_deref(),
        Some("two")
    );

    // Stop all members in turn, then restart them.
    for (_, running) in members {
        running.stop().await.expect("a clean shutdown");
    }
    let members = three.start_all().await;
    let again: Vec<_> = members.iter().map(|(node, _)| node.id()).collect();
    assert_eq!(again, ids);
    write(&members, "/k", "three").await;
    wait_for_agreement(&members).await;
    assert_eq!(
        read_local(&members[1].0, "/k").await.0.as_deref(),
        Some("three")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrap_waits_for_a_missing_or_wiped_member() {
    let three = ThreeMembers::new();
    let early = async { tokio::join!(three.start(0), three.start(2)) };
    assert!(
        tokio::time::timeout(QUIET_PERIOD, early).await.is_err(),
        "b is missing"
    );
    // Wipe c after a has seen its disk ID. The cluster has not served yet, so nothing is lost.
    let end = StdInstant::now() + TIMEOUT;
    while std::fs::remove_dir_all(three.directory(2)).is_err() {
        assert!(StdInstant::now() < end, "c does not stop");
        pause().await;
    }
    let members = three.start_all().await;
    write(&members, "/k", "v").await;
    wait_for_agreement(&members).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_wiped_after_bootstrap_gets_advice() {
    let three = ThreeMembers::new();
    let [a, b, c] = three.start_all().await;
    c.1.stop().await.expect("a clean shutdown");
    std::fs::remove_dir_all(three.directory(2)).expect("wiped");
    let started = tokio::time::timeout(TIMEOUT, three.start(2)).await;
    let error = started
        .expect("an answer")
        .map(drop)
        .expect_err("another disk");
    let error = error.to_string();
    for expected_text in ["member c has already", "member remove", "member add"] {
        assert!(error.contains(expected_text), "{error}");
    }
    let two = [a, b];
    write(&two, "/k", "v").await;
    wait_for_agreement(&two).await;
}

#[tokio::test]
async fn a_port_in_use_is_named() {
    let three = ThreeMembers::new();
    let _other = UdpSocket::bind(three.listen[0]).expect("the port is free");
    let started = start_in(
        three.options(0),
        ExtendedOptions::default(),
        DiskSpace::default().disk(),
    )
    .await;
    let error = started.map(drop).expect_err("not free");
    let port = three.listen[0].port().to_string();
    assert!(error.to_string().contains(&port), "{error}");
}
