//! Clusters of real processes on loopback. Each member has its own ports and directory.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use quorate_harness::{Member, Process, Signal, TimedOut, Wait};

use crate::support::client::{Client, Response};
use crate::support::harness::Scratch;
pub(crate) use crate::support::wait::TIMEOUT;
use crate::support::wait::unless_unavailable;

const PROGRAM: &str = env!("CARGO_BIN_EXE_quorate");

/// Flags for fast elections and little disk usage.
const FLAGS: [&str; 4] = [
    "--heartbeat-interval=50",
    "--election-timeout=300",
    "--wal-segment-bytes=4MiB",
    "--disk-reserve-bytes=0",
];

/// Processes that form a cluster. They are killed when it is dropped.
pub(crate) struct Cluster {
    members: Vec<Member>,
    flags: Vec<String>,
    /// The scheme of the peer URLs.
    scheme: &'static str,
    /// The discovery flag, or `None` to use `--initial-cluster`.
    way: Option<String>,
    scratch: Scratch,
}

impl Cluster {
    /// Prepares `size` members with the additional `flags`, without starting them.
    pub(crate) fn new(size: usize, flags: &[&str]) -> Self {
        let mut cluster = Self {
            members: Vec::new(),
            flags: FLAGS.iter().chain(flags).map(|&it| it.to_owned()).collect(),
            scheme: "http",
            way: None,
            scratch: Scratch::new(),
        };
        for _ in 0..size {
            cluster.allocate();
        }
        cluster
    }

    /// Reserves a name, ports and a directory for one more member, and returns its number.
    pub(crate) fn allocate(&mut self) -> usize {
        let name = format!("m{}", self.members.len());
        let member = Member::new(Path::new(PROGRAM), &name, &self.path(""));
        let mut member = member.expect("free ports");
        member.peer_scheme = self.scheme;
        File::create(&member.log).expect("a log");
        self.members.push(member);
        self.members.len() - 1
    }

    /// Makes a member join the running cluster at its next start.
    pub(crate) fn set_joining(&mut self, position: usize) {
        self.members[position]
            .flags
            .push("--initial-cluster-state=existing".to_owned());
    }

    /// Selects the binary for a member's next start. `None` is the one under test.
    pub(crate) fn set_program(&mut self, position: usize, program: Option<PathBuf>) {
        self.members[position].program = program.unwrap_or_else(|| PROGRAM.into());
    }

    /// Gives a member another peer port for its next start.
    pub(crate) fn change_peer_port(&mut self, position: usize) {
        self.members[position].peers = free_port();
    }

    pub(crate) fn peer_url(&self, position: usize) -> String {
        self.members[position].peer_url()
    }

    /// Uses `https` peer URLs. The members' flags must supply the TLS settings.
    pub(crate) fn secured(mut self) -> Self {
        self.scheme = "https";
        for member in &mut self.members {
            member.peer_scheme = self.scheme;
        }
        self
    }

    /// Bootstraps with the discovery flag `flag` instead of `--initial-cluster`.
    pub(crate) fn found_by(mut self, flag: String) -> Self {
        self.way = Some(flag);
        self
    }

    /// Sets one member's own flags, for its next start.
    pub(crate) fn set_flags(&mut self, position: usize, flags: Vec<String>) {
        self.members[position].flags = flags;
    }

    /// A path in this cluster's scratch directory.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.scratch.join(name)
    }

    pub(crate) fn data_dir(&self, position: usize) -> &Path {
        &self.members[position].data_dir
    }

    /// A member's peer address.
    pub(crate) fn peers(&self, position: usize) -> SocketAddr {
        self.members[position].peers
    }

    /// Like [`Cluster::new`], but starts the members and waits for a leader.
    pub(crate) async fn start(size: usize, flags: &[&str]) -> Self {
        let mut cluster = Self::new(size, flags);
        for position in 0..size {
            cluster.run(position);
        }
        cluster.leader().await;
        cluster
    }

    /// Sets an environment variable for a member's next start.
    pub(crate) fn set_variable(&mut self, position: usize, name: &str, value: PathBuf) {
        let variable = (name.into(), value.into());
        self.members[position].variables.push(variable);
    }

    /// Starts a stopped member, without waiting for it to serve.
    pub(crate) fn run(&mut self, position: usize) {
        let way = self.way.clone();
        let way = way.unwrap_or_else(|| Member::initial_cluster(&self.members));
        let flags = [&[way][..], &self.flags].concat();
        let started = self.members[position].start(&flags);
        started.expect("a stopped member starts");
    }

    /// Kills a member with SIGKILL, and waits until it is dead.
    pub(crate) fn kill(&mut self, position: usize) {
        let process = self.members[position].process.take();
        drop(process.expect("the process runs"));
    }

    /// Sends SIGTERM to a member, waits for it to exit and returns its status.
    pub(crate) async fn stop(&mut self, position: usize) -> Option<i32> {
        self.signal(position, Signal::TERM);
        self.ended(position).await
    }

    /// Waits for a member to exit and returns its status.
    pub(crate) async fn ended(&mut self, position: usize) -> Option<i32> {
        let process = self.members[position].process.take();
        let mut process = process.expect("the process runs");
        let exits = || std::future::ready(process.try_wait().expect("a child"));
        self.until("a member exits", exits).await.code()
    }

    /// Pauses a member with SIGSTOP.
    pub(crate) async fn put_to_sleep(&self, position: usize) {
        let process = self.signal(position, Signal::STOP);
        let sleeps = || async { process.is_stopped().expect("a process").then_some(()) };
        self.until("a member sleeps", sleeps).await;
    }

    /// Resumes a paused member.
    pub(crate) fn wake(&self, position: usize) {
        self.signal(position, Signal::CONT);
    }

    fn signal(&self, position: usize, signal: Signal) -> &Process {
        let process = self.members[position].process.as_ref();
        let process = process.expect("the process runs");
        process.signal(signal).expect("the signal is sent");
        process
    }

    /// The members' client addresses.
    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        self.members.iter().map(|member| member.clients).collect()
    }

    /// Waits until a member serves a local read.
    pub(crate) async fn serves(&self, position: usize) {
        let address = self.members[position].clients;
        let probe = || async move {
            let mut client = Client::try_connect(address).await?;
            client.try_ask("GET", "/v2/keys/?quorum=false").await
        };
        self.until("a member serves", probe).await;
    }

    /// Waits until all members have the same applied index and state hash, and returns both.
    pub(crate) async fn agreement(&self) -> (u64, u64) {
        let probe = || async {
            let mut states = BTreeSet::new();
            for position in 0..self.members.len() {
                let metrics = self.ask(position, "GET", "/metrics", "").await;
                let number = |name| metrics.metric(name)?.parse::<u64>().ok();
                // A member that is still starting does not export these metrics yet.
                states.insert((
                    number("etcd_server_proposals_applied_total")?,
                    number("quorate_state_hash")?,
                ));
            }
            states.first().copied().filter(|_| states.len() == 1)
        };
        self.until("all agree", probe).await
    }

    /// What a member has logged so far.
    pub(crate) fn log(&self, position: usize) -> String {
        fs::read_to_string(&self.members[position].log).expect("a log")
    }

    /// Waits until a member's log contains `expected_text`.
    pub(crate) async fn says(&self, position: usize, expected_text: &str) {
        self.logs(position, 0, expected_text).await;
    }

    /// Connects to a member, retrying until it listens.
    pub(crate) async fn client(&self, position: usize) -> Client {
        let address = self.members[position].clients;
        self.until("a connection", || Client::try_connect(address))
            .await
    }

    /// Sends one request to a member on a new connection.
    pub(crate) async fn ask(
        &self,
        position: usize,
        method: &str,
        target: &str,
        form: &str,
    ) -> Response {
        self.client(position).await.ask(method, target, form).await
    }

    /// A field of the Raft state in a member's `/debug/vars`.
    pub(crate) async fn raft(&self, position: usize, name: &str) -> serde_json::Value {
        let answer = self.ask(position, "GET", "/debug/vars", "").await;
        let vars: serde_json::Value = serde_json::from_str(&answer.body).expect("JSON");
        vars["quorate"]["raft"][name].clone()
    }

    /// Whether a member's series `name`, including its exact labels, is non-zero.
    pub(crate) async fn counts(&self, position: usize, name: &str) -> bool {
        let answer = self.ask(position, "GET", "/metrics", "").await;
        let value = answer.body.lines().find_map(|line| line.strip_prefix(name));
        value.is_some_and(|value| value.trim() != "0")
    }

    /// Waits until a member's log contains `expected_text` after the byte offset `since`.
    pub(crate) async fn logs(&self, position: usize, since: usize, expected_text: &str) {
        let says = || {
            let log = self.log(position);
            async move { log[since..].contains(expected_text).then_some(()) }
        };
        self.until(expected_text, says).await;
    }

    /// Waits until all running members agree on a running leader, and returns its number.
    pub(crate) async fn leader(&self) -> usize {
        self.until("a leader", || self.known_leader()).await
    }

    /// Polls `probe` until it returns a value.
    ///
    /// # Panics
    ///
    /// After [`TIMEOUT`], with the members' logs in the message.
    pub(crate) async fn until<T, F>(&self, description: &str, probe: impl FnMut() -> F) -> T
    where
        F: Future<Output = Option<T>>,
    {
        let fail = |error: TimedOut| {
            let logs = (0..self.members.len()).map(|position| self.log(position));
            panic!("{error}\n{}", logs.collect::<String>())
        };
        let result = Wait::up_to(TIMEOUT).until(description, probe).await;
        result.unwrap_or_else(fail)
    }

    async fn known_leader(&self) -> Option<usize> {
        let (mut known, mut leads) = (BTreeSet::new(), None);
        for (position, member) in self.members.iter().enumerate() {
            if member.process.is_none() {
                continue;
            }
            let mut client = self.client(position).await;
            let answer = client.try_ask("GET", "/v2/stats/self").await?;
            let this: serde_json::Value = serde_json::from_str(&answer.body).expect("JSON");
            let leader = this["leaderInfo"]["leader"].as_str().unwrap_or_default();
            known.insert(leader.to_owned());
            if !leader.is_empty() && this["id"] == *leader {
                leads = Some(position);
            }
        }
        leads.filter(|_| known.len() == 1)
    }
}

pub(crate) fn free_port() -> SocketAddr {
    quorate_harness::free_address().expect("a free port")
}

/// Waits until a local read on a member returns `value`, and returns that read's age.
pub(crate) async fn has(cluster: &Cluster, position: usize, value: &str) -> u64 {
    let expected = format!("\"value\":\"{value}\"");
    let probe = || async {
        let target = "/v2/keys/k?quorum=false";
        let answer = cluster.ask(position, "GET", target, "").await;
        let age = answer.age()?;
        answer.body.contains(&expected).then_some(age)
    };
    cluster.until(value, probe).await
}

/// Writes through the leader.
pub(crate) async fn write(cluster: &Cluster, value: &str) {
    let probe = || async { put(cluster, cluster.leader().await, value).await };
    cluster.until(value, probe).await;
}

/// Writes through any member.
pub(crate) async fn write_through(cluster: &Cluster, position: usize, value: &str) {
    cluster.until(value, || put(cluster, position, value)).await;
}

async fn put(cluster: &Cluster, position: usize, value: &str) -> Option<()> {
    let form = format!("value={value}");
    let answer = cluster.ask(position, "PUT", "/v2/keys/k", &form).await;
    let answer = unless_unavailable(answer)?;
    assert!(matches!(answer.status, 200 | 201), "{answer:?}");
    Some(())
}
