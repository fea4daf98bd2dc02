//! Clusters of real processes on loopback. Each member has its own ports and directory.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::future::Future;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use crate::support::client::{Client, Response};
use crate::support::harness::Scratch;
use crate::support::process::command;

/// The timeout for every wait.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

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

/// A member, running or stopped.
struct Member {
    name: String,
    clients: SocketAddr,
    peers: SocketAddr,
    data_dir: PathBuf,
    log: PathBuf,
    /// Flags in addition to the cluster's.
    flags: Vec<String>,
    program: Option<PathBuf>,
    variables: Vec<(&'static str, PathBuf)>,
    process: Option<Child>,
}

impl Cluster {
    /// Prepares `size` members with the additional `flags`, without starting them.
    pub(crate) fn new(size: usize, flags: &[&str]) -> Self {
        let mut cluster = Self {
            members: Vec::new(),
            flags: flags.iter().map(|&flag| flag.to_owned()).collect(),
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
        let log = self.scratch.join(&format!("{name}.log"));
        File::create(&log).expect("a log");
        self.members.push(Member {
            clients: free_port(),
            peers: free_port(),
            data_dir: self.scratch.join(&name),
            log,
            flags: Vec::new(),
            program: None,
            variables: Vec::new(),
            process: None,
            name,
        });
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
        self.members[position].program = program;
    }

    /// Gives a member another peer port for its next start.
    pub(crate) fn change_peer_port(&mut self, position: usize) {
        self.members[position].peers = free_port();
    }

    pub(crate) fn peer_url(&self, position: usize) -> String {
        format!("{}://{}", self.scheme, self.peers(position))
    }

    /// Uses `https` peer URLs. The members' flags must supply the TLS settings.
    pub(crate) fn secured(mut self) -> Self {
        self.scheme = "https";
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
    pub(crate) fn set_variable(&mut self, position: usize, name: &'static str, value: PathBuf) {
        self.members[position].variables.push((name, value));
    }

    /// Starts a stopped member, without waiting for it to serve.
    pub(crate) fn run(&mut self, position: usize) {
        let all = self.members.iter();
        let scheme = self.scheme;
        let all = all.map(|member| format!("{}={scheme}://{}", member.name, member.peers));
        let all = all.collect::<Vec<_>>().join(",");
        let way = self.way.clone();
        let way = way.unwrap_or_else(|| format!("--initial-cluster={all}"));
        let member = &mut self.members[position];
        assert!(member.process.is_none(), "{} runs", member.name);
        let log = File::options().create(true).append(true).open(&member.log);
        let mut command = command(&member.data_dir, &[]);
        if let Some(program) = &member.program {
            let default = std::mem::replace(&mut command, Command::new(program));
            command.args(default.get_args()).env_clear();
        }
        command
            .args(["--heartbeat-interval=50", "--election-timeout=300"])
            .arg(format!("--name={}", member.name))
            .arg(format!("--listen-client-urls=http://{}", member.clients))
            .arg(format!("--advertise-client-urls=http://{}", member.clients))
            .arg(format!("--listen-peer-urls={scheme}://{}", member.peers))
            .arg(format!(
                "--initial-advertise-peer-urls={scheme}://{}",
                member.peers
            ))
            .arg(way)
            .args(&self.flags)
            .args(&member.flags)
            .envs(member.variables.iter().cloned())
            .stderr(Stdio::from(log.expect("a log")));
        member.process = Some(command.spawn().expect("the program runs"));
    }

    /// Kills a member with SIGKILL, and waits until it is dead.
    pub(crate) fn kill(&mut self, position: usize) {
        let mut process = self.members[position]
            .process
            .take()
            .expect("the process runs");
        process.kill().expect("killed");
        process.wait().expect("dead");
    }

    /// Sends SIGTERM to a member, waits for it to exit and returns its status.
    pub(crate) async fn stop(&mut self, position: usize) -> Option<i32> {
        let process = self.members[position]
            .process
            .as_ref()
            .expect("the process runs");
        let id = process.id().to_string();
        let sent = Command::new("kill").args(["-TERM", &id]).status();
        assert!(sent.expect("kill").success());
        self.ended(position).await
    }

    /// Waits for a member to exit and returns its status.
    pub(crate) async fn ended(&mut self, position: usize) -> Option<i32> {
        // The process stays registered until it exits, so that a failing test still kills it.
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let process = self.members[position]
                .process
                .as_mut()
                .expect("the process runs");
            if let Some(status) = process.try_wait().expect("a child") {
                self.members[position].process = None;
                return status.code();
            }
            assert!(
                Instant::now() < deadline,
                "no exit:\n{}",
                self.log(position)
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Pauses a member with SIGSTOP.
    pub(crate) async fn put_to_sleep(&self, position: usize) {
        let id = self.signal(position, "-STOP");
        // The signal is asynchronous, so wait until all threads have stopped.
        let sleeps = || async { is_stopped(id).then_some(()) };
        self.until("a member sleeps", sleeps).await;
    }

    /// Resumes a paused member.
    pub(crate) fn wake(&self, position: usize) {
        self.signal(position, "-CONT");
    }

    fn signal(&self, position: usize, signal: &str) -> u32 {
        let process = self.members[position]
            .process
            .as_ref()
            .expect("the process runs");
        let id = process.id();
        let sent = Command::new("kill")
            .args([signal, &id.to_string()])
            .status();
        assert!(sent.expect("kill").success());
        id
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
                let metrics = self.ask(position, "GET", "/metrics", "").await.body;
                let number = |name: &str| {
                    let line = metrics.lines().find_map(|line| line.strip_prefix(name));
                    line.and_then(|rest| rest.trim().parse::<u64>().ok())
                };
                // A member that is still starting does not export these metrics yet.
                states.insert((
                    number("etcd_server_proposals_applied_total ")?,
                    number("quorate_state_hash ")?,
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
        let logged = || {
            let log = self.log(position);
            async move { log.contains(expected_text).then_some(()) }
        };
        self.until(expected_text, logged).await;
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
    pub(crate) async fn until<T, F>(&self, description: &str, mut probe: impl FnMut() -> F) -> T
    where
        F: Future<Output = Option<T>>,
    {
        let end = Instant::now() + TIMEOUT;
        loop {
            if let Some(answer) = probe().await {
                return answer;
            }
            if Instant::now() >= end {
                let logs = (0..self.members.len()).map(|position| self.log(position));
                panic!("not in time: {description}\n{}", logs.collect::<String>());
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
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

impl Drop for Cluster {
    fn drop(&mut self) {
        for process in self.members.iter_mut().filter_map(|m| m.process.as_mut()) {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

/// A port on 127.0.0.1 that is free for TCP and UDP. It is below the ephemeral range, so the kernel
/// cannot assign it to another socket while its server is stopped.
pub(crate) fn free_port() -> SocketAddr {
    const FIRST: u32 = 10_000;
    const COUNT: u32 = 22_000;
    static NEXT: AtomicU32 = AtomicU32::new(0);
    // Test processes that run at the same time start at different ports.
    let start = std::process::id().wrapping_mul(7919) % COUNT;
    loop {
        let port = FIRST + (start + NEXT.fetch_add(1, Ordering::Relaxed)) % COUNT;
        let address = SocketAddr::from(([127, 0, 0, 1], u16::try_from(port).expect("a port")));
        if TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok() {
            return address;
        }
    }
}

/// Waits until a local read on a member returns `value`, and returns that read's age.
pub(crate) async fn has(cluster: &Cluster, position: usize, value: &str) -> u64 {
    let expected = format!("\"value\":\"{value}\"");
    let probe = || async {
        let target = "/v2/keys/k?quorum=false";
        let answer = cluster.ask(position, "GET", target, "").await;
        let age = answer.header("X-Quorate-Age-Ms")?.parse().ok()?;
        answer.body.contains(&expected).then_some(age)
    };
    cluster.until(value, probe).await
}

/// Whether all threads of a process are stopped.
fn is_stopped(process: u32) -> bool {
    let threads = fs::read_dir(format!("/proc/{process}/task")).expect("the process runs");
    threads.into_iter().all(|thread| {
        let status = thread.expect("a thread").path().join("status");
        // A thread that has just exited has no status; the caller polls again.
        fs::read_to_string(status).is_ok_and(|status| status.contains("State:\tT"))
    })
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
    matches!(answer.status, 200 | 201).then_some(())
}
