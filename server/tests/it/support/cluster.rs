//! Clusters of real processes on loopback. Each member has its own ports and directory.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use quorate_core::store;
use quorate_core::store::backup::{Node, Record};
use quorate_harness::{Member, Process, Signal, TimedOut, Wait};
use quorate_runtime::internal::{RestoreOptions, restore};

use crate::support::authority::Authority;
use crate::support::client::{Client, Response};
use crate::support::harness::Scratch;
use crate::support::process::run;
use crate::support::programs::{server_directory, server_program};
pub(crate) use crate::support::wait::TIMEOUT;
use crate::support::wait::unless_unavailable;

/// For a test of elections, or of the time without a leader. Other tests keep the default timeout,
/// because a busy machine can delay a heartbeat for this long.
pub(crate) const FAST_ELECTIONS: &str = "--election-timeout=300";

const FLAGS: [&str; 3] = [
    "--heartbeat-interval=50",
    "--wal-segment-bytes=4MiB",
    "--disk-reserve-bytes=0",
];

/// Processes that form a cluster, addressed by index. They are killed when it is dropped.
pub(crate) struct Cluster {
    processes: quorate_harness::Cluster,
    scheme: &'static str,
    scratch: Scratch,
}

impl Cluster {
    /// Prepares `size` members with the additional `flags`, without starting them.
    pub(crate) fn new(size: usize, flags: &[&str]) -> Self {
        let (scratch, flags) = (Scratch::new(), [&FLAGS, flags].concat());
        let program = Path::new(server_program());
        let mut cluster = Self {
            processes: quorate_harness::Cluster::new(program, &scratch.join(""), &flags),
            scheme: "http",
            scratch,
        };
        for _ in 0..size {
            cluster.allocate();
        }
        cluster
    }

    /// Reserves a name, ports and a directory for one more member, and returns its index.
    pub(crate) fn allocate(&mut self) -> usize {
        let index = self.addresses().len();
        let member = self.processes.add(index).expect("free ports");
        member.peer_scheme = self.scheme;
        File::create(&member.log).expect("a log");
        index
    }

    pub(crate) fn set_joining(&mut self, index: usize) {
        self.processes[index]
            .flags
            .push("--initial-cluster-state=existing".to_owned());
    }

    /// Selects the binary for a member's next start. `None` is the one under test.
    pub(crate) fn set_program(&mut self, index: usize, program: Option<PathBuf>) {
        self.processes[index].program = program.unwrap_or_else(|| server_program().into());
    }

    /// Gives a member another peer port for its next start.
    pub(crate) fn change_peer_port(&mut self, index: usize) {
        self.processes[index].peers = free_port();
    }

    /// Gives a member the name and the peer address that an existing data directory has recorded.
    pub(crate) fn set_identity(&mut self, index: usize, name: &str, peers: SocketAddr) {
        let member = &mut self.processes[index];
        (member.name, member.peers) = (name.to_owned(), peers);
    }

    pub(crate) fn peer_url(&self, index: usize) -> String {
        self.processes[index].peer_url()
    }

    pub(crate) fn initial_cluster_flag(&self) -> String {
        Member::initial_cluster(self.processes.members.values())
    }

    /// Uses `https` peer URLs. The members' flags must supply the TLS settings.
    pub(crate) fn with_https_peers(mut self) -> Self {
        self.scheme = "https";
        for member in self.processes.members.values_mut() {
            member.peer_scheme = self.scheme;
        }
        self
    }

    /// Creates the CA `name` and a peer certificate, and returns the flags for their files.
    pub(crate) fn peer_tls_flags(&self, name: &str) -> [String; 3] {
        let ca = Authority::new(name);
        let (cert, key) = ca.sign("peer", |_| {});
        [("trusted-ca", ca.pem()), ("cert", cert), ("key", key)].map(|(kind, pem)| {
            let path = self.path(&format!("{name}-{kind}"));
            fs::write(&path, pem).expect("a file");
            format!("--peer-{kind}-file={}", path.display())
        })
    }

    /// Bootstraps with the discovery flag `flag` instead of `--initial-cluster`.
    pub(crate) fn with_bootstrap_flag(mut self, flag: String) -> Self {
        self.processes.bootstrap_flag = Some(flag);
        self
    }

    /// Sets one member's own flags, for its next start.
    pub(crate) fn set_flags(&mut self, index: usize, flags: Vec<String>) {
        self.processes[index].flags = flags;
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.scratch.join(name)
    }

    pub(crate) fn data_dir(&self, index: usize) -> &Path {
        &self.processes[index].data_dir
    }

    pub(crate) fn peer_address(&self, index: usize) -> SocketAddr {
        self.processes[index].peers
    }

    /// Like [`Cluster::new`], but starts the members and waits for a leader.
    pub(crate) async fn start(size: usize, flags: &[&str]) -> Self {
        let mut cluster = Self::new(size, flags);
        cluster.run_all();
        cluster.leader().await;
        cluster
    }

    /// Sets an environment variable for a member's next start.
    pub(crate) fn set_variable(&mut self, index: usize, name: &str, value: PathBuf) {
        let variable = (name.into(), value.into());
        self.processes[index].variables.push(variable);
    }

    /// Compiles `support/NAME.c` to `NAME.so`, which a member loads at its next start.
    pub(crate) fn preload(&mut self, index: usize, name: &str) {
        let source = server_directory().join(format!("tests/it/support/{name}.c"));
        let library = self.path(&format!("{name}.so"));
        if !library.exists() {
            run(Command::new("cc")
                .args(["-shared", "-fPIC", "-o"])
                .args([&library, &source]));
        }
        self.set_variable(index, "LD_PRELOAD", library);
    }

    /// Starts a stopped member, without waiting for it to serve.
    pub(crate) fn run(&mut self, index: usize) {
        self.processes
            .start(index)
            .expect("a stopped member starts");
    }

    pub(crate) fn run_with(&mut self, index: usize, flags: &[&str]) {
        self.set_flags(index, flags.iter().map(|&flag| flag.to_owned()).collect());
        self.run(index);
    }

    /// Starts a member, and waits until the new process logs `text`.
    pub(crate) async fn run_until_logged(&mut self, index: usize, text: &str) {
        let since = self.log(index).len();
        self.run(index);
        self.wait_for_log_since(index, since, text).await;
    }

    pub(crate) async fn run_until_serving(&mut self, index: usize) {
        self.run(index);
        self.wait_until_serving(index).await;
    }

    pub(crate) fn run_all(&mut self) {
        (0..self.addresses().len()).for_each(|index| self.run(index));
    }

    pub(crate) fn wipe(&mut self, index: usize) {
        self.kill(index);
        fs::remove_dir_all(self.data_dir(index)).expect("a data directory");
    }

    /// Copies the data directory of a stopped member, for [`Cluster::revert_data`].
    pub(crate) fn save_data(&self, index: usize) {
        let paths = [self.data_dir(index), &self.path("copy")];
        run(Command::new("cp").arg("-a").args(paths));
    }

    /// Kills a member, and replaces its data directory with the saved copy.
    pub(crate) fn revert_data(&mut self, index: usize) {
        self.wipe(index);
        fs::rename(self.path("copy"), self.data_dir(index)).expect("a copy");
    }

    /// Initializes a member's data directory as if from a backup that holds only this key. The
    /// backup's checksum is left empty, so members with different values still form a cluster.
    pub(crate) fn restore_key(&self, index: usize, key: &str, value: &str) {
        let node = Node {
            path: store::Path::new(key.as_bytes()).expect("a path"),
            created: 1,
            modified: 1,
            ttl: None,
        };
        let (version, value) = (1, value.into());
        let record = Record::Key {
            node,
            version,
            value,
        };
        let options = RestoreOptions {
            index: 1,
            new_index: 10,
            ..RestoreOptions::default()
        };
        let records = [Ok(record)].into_iter();
        restore(self.data_dir(index), options, records, String::new).expect("restored");
    }

    /// Kills a member with SIGKILL, and waits until it is dead.
    pub(crate) fn kill(&mut self, index: usize) {
        let process = self.processes[index].process.take();
        drop(process.expect("the process runs"));
    }

    pub(crate) fn kill_and_run(&mut self, index: usize) {
        self.kill(index);
        self.run(index);
    }

    /// Kills a member, starts it again and waits until it serves.
    pub(crate) async fn crash(&mut self, index: usize) {
        self.kill_and_run(index);
        self.wait_until_serving(index).await;
    }

    /// Sends SIGTERM to a member, waits for it to exit and returns its status.
    pub(crate) async fn stop(&mut self, index: usize) -> Option<i32> {
        self.signal(index, Signal::TERM);
        self.wait_for_exit(index).await
    }

    /// Like [`Cluster::stop`], and expects status 0.
    pub(crate) async fn shut_down(&mut self, index: usize) {
        assert_eq!(self.stop(index).await, Some(0), "{}", self.log(index));
    }

    pub(crate) async fn expect_exit(&mut self, index: usize, code: i32) {
        let found = self.wait_for_exit(index).await;
        assert_eq!(found, Some(code), "{}", self.log(index));
    }

    pub(crate) async fn wait_for_exit(&mut self, index: usize) -> Option<i32> {
        let process = self.processes[index].process.take();
        let mut process = process.expect("the process runs");
        let exits = || std::future::ready(process.try_wait().expect("a child"));
        self.until("a member exits", exits).await.code()
    }

    /// Waits until a member logs `text` after the byte offset `since`, or exits. Returns whether it
    /// is still running.
    pub(crate) async fn logs_or_exits(&mut self, index: usize, since: usize, text: &str) -> bool {
        let mut process = self.processes[index]
            .process
            .take()
            .expect("the process runs");
        let outcome = || {
            let has_exited = process.try_wait().expect("a child").is_some();
            let has_logged = self.log(index)[since..].contains(text);
            std::future::ready((has_exited || has_logged).then_some(!has_exited))
        };
        let is_running = self.until(text, outcome).await;
        self.processes[index].process = is_running.then_some(process);
        is_running
    }

    /// Pauses a member with SIGSTOP.
    pub(crate) async fn pause(&self, index: usize) {
        let process = self.signal(index, Signal::STOP);
        let is_stopped = async || process.is_stopped().expect("a process");
        self.eventually("a member is paused", is_stopped).await;
    }

    pub(crate) fn resume(&self, index: usize) {
        self.signal(index, Signal::CONT);
    }

    fn signal(&self, index: usize, signal: Signal) -> &Process {
        let process = self.processes[index].process.as_ref();
        let process = process.expect("the process runs");
        process.signal(signal).expect("the signal is sent");
        process
    }

    /// The members' client addresses.
    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        self.processes.addresses()
    }

    /// Waits until a member serves a local read.
    pub(crate) async fn wait_until_serving(&self, index: usize) {
        let address = self.processes[index].clients;
        let probe = || async move {
            let mut client = Client::try_connect(address).await?;
            client.try_ask("GET", "/v2/keys/?quorum=false").await
        };
        self.until("a member serves", probe).await;
    }

    /// Waits until all members have the same applied index and state hash, and returns both.
    pub(crate) async fn wait_for_agreement(&self) -> (u64, u64) {
        let probe = || async {
            let mut states = BTreeSet::new();
            for index in 0..self.addresses().len() {
                let metrics = self.get(index, "/metrics").await;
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

    /// Waits until `member` serves linearizable reads.
    pub(crate) async fn wait_for_health(&self, member: usize) {
        let is_healthy = async || self.get(member, "/health").await.status == 200;
        self.eventually("the member is healthy", is_healthy).await;
    }

    pub(crate) async fn metric_value(&self, member: usize, name: &str) -> String {
        let metrics = self.get(member, "/metrics").await;
        metrics
            .metric(name)
            .unwrap_or_else(|| panic!("no metric {name}"))
            .to_owned()
    }

    pub(crate) async fn wait_for_equal_state(&self, members: &[usize]) {
        let agree = || async {
            let mut hashes = BTreeSet::new();
            for &member in members {
                hashes.insert(self.metric_value(member, "quorate_state_hash").await);
            }
            (hashes.len() == 1).then_some(())
        };
        self.until("equal state hashes", agree).await;
    }

    pub(crate) fn log(&self, index: usize) -> String {
        fs::read_to_string(&self.processes[index].log).expect("a log")
    }

    pub(crate) async fn wait_for_log(&self, index: usize, expected_text: &str) {
        self.wait_for_log_since(index, 0, expected_text).await;
    }

    /// Connects to a member, retrying until it listens.
    pub(crate) async fn client(&self, index: usize) -> Client {
        let address = self.processes[index].clients;
        self.until("a connection", || Client::try_connect(address))
            .await
    }

    /// Sends one request to a member on a new connection.
    pub(crate) async fn ask(
        &self,
        index: usize,
        method: &str,
        target: &str,
        form: &str,
    ) -> Response {
        self.client(index).await.ask(method, target, form).await
    }

    pub(crate) async fn get(&self, index: usize, target: &str) -> Response {
        self.ask(index, "GET", target, "").await
    }

    pub(crate) async fn put(&self, index: usize, target: &str, form: &str) -> Response {
        self.ask(index, "PUT", target, form).await
    }

    pub(crate) async fn create(&self, index: usize, target: &str, form: &str) {
        let response = self.put(index, target, form).await;
        assert_eq!(response.status, 201, "{response:?}");
    }

    /// A field of the Raft state in a member's `/debug/vars`.
    pub(crate) async fn raft_field(&self, index: usize, name: &str) -> serde_json::Value {
        let vars = self.get(index, "/debug/vars").await.document();
        vars["quorate"]["raft"][name].clone()
    }

    /// Whether a member's series `name`, including its exact labels, is non-zero.
    pub(crate) async fn metric_is_nonzero(&self, index: usize, name: &str) -> bool {
        let metrics = self.get(index, "/metrics").await;
        metrics.metric(name).is_some_and(|value| value != "0")
    }

    /// Waits until a member's log contains `expected_text` after the byte offset `since`.
    pub(crate) async fn wait_for_log_since(&self, index: usize, since: usize, expected_text: &str) {
        let is_logged = async || self.log(index)[since..].contains(expected_text);
        self.eventually(expected_text, is_logged).await;
    }

    /// Waits until all running members agree on a running leader, and returns its index.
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
            let logs = (0..self.addresses().len()).map(|index| self.log(index));
            panic!("{error}\n{}", logs.collect::<String>())
        };
        let result = Wait::up_to(TIMEOUT).until(description, probe).await;
        result.unwrap_or_else(fail)
    }

    /// Like [`Cluster::until`], for a condition.
    pub(crate) async fn eventually(&self, description: &str, condition: impl AsyncFn() -> bool) {
        let probe = || async { condition().await.then_some(()) };
        self.until(description, probe).await;
    }

    async fn known_leader(&self) -> Option<usize> {
        let (mut reported_leaders, mut leader_index) = (BTreeSet::new(), None);
        for (&index, member) in &self.processes.members {
            if member.process.is_none() {
                continue;
            }
            let mut client = self.client(index).await;
            let response = client.try_ask("GET", "/v2/stats/self").await?;
            let stats = response.document();
            let leader = stats["leaderInfo"]["leader"].as_str().unwrap_or_default();
            reported_leaders.insert(leader.to_owned());
            if !leader.is_empty() && stats["id"] == *leader {
                leader_index = Some(index);
            }
        }
        leader_index.filter(|_| reported_leaders.len() == 1)
    }
}

pub(crate) fn free_port() -> SocketAddr {
    quorate_harness::free_address().expect("a free port")
}

/// Waits until a local read of the key `/k` on a member returns `value`. Returns the staleness that
/// the member reports for that read, in milliseconds.
pub(crate) async fn wait_for_value(cluster: &Cluster, index: usize, value: &str) -> u64 {
    let expected = format!("\"value\":\"{value}\"");
    let probe = || async {
        let target = "/v2/keys/k?quorum=false";
        let response = cluster.get(index, target).await;
        let age = response.age()?;
        response.body.contains(&expected).then_some(age)
    };
    cluster.until(value, probe).await
}

/// Sets the key `/k` on the leader, retrying while the cluster is unavailable.
pub(crate) async fn write(cluster: &Cluster, value: &str) {
    let probe = || async { put(cluster, cluster.leader().await, value).await };
    cluster.until(value, probe).await;
}

/// Like [`write()`], but sends the request to the given member.
pub(crate) async fn write_via_member(cluster: &Cluster, index: usize, value: &str) {
    cluster.until(value, || put(cluster, index, value)).await;
}

async fn put(cluster: &Cluster, index: usize, value: &str) -> Option<()> {
    let form = format!("value={value}");
    let response = cluster.put(index, "/v2/keys/k", &form).await;
    let response = unless_unavailable(response)?;
    assert!(matches!(response.status, 200 | 201), "{response:?}");
    Some(())
}
