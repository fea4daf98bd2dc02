//! Starts, signals and observes the member processes. Members are numbered from 0.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{self, Child, Command};

use crate::Result;
use crate::http::{get, wait_for};
use crate::network::Network;

const INITIAL_MEMBERS: u16 = 3;

/// Fast elections, and so little log that lagging members need snapshots.
const FLAGS: [&str; 6] = [
    "--heartbeat-interval=50",
    "--election-timeout=400",
    "--checkpoint-bytes=64KiB",
    // Must cover the writes made during a snapshot transfer, or the receiver never catches up.
    "--log-retention-bytes=256KiB",
    "--wal-segment-bytes=1MiB",
    "--disk-reserve-bytes=0",
];

pub(crate) struct Cluster {
    pub(crate) network: Network,
    server: PathBuf,
    directory: PathBuf,
    /// `None` for a member that is not running.
    processes: BTreeMap<u16, Option<Child>>,
    allocated: u16,
}

/// Each run has its own loopback address, so that concurrent runs do not compete for ports.
fn address(port: u16) -> SocketAddr {
    let [_, high, middle, low] = process::id().to_be_bytes();
    SocketAddr::from(([127, high + 1, middle, low], port))
}

pub(crate) fn client_address(member: u16) -> SocketAddr {
    address(10_000 + 3 * member)
}

fn relay_address(member: u16) -> SocketAddr {
    address(10_001 + 3 * member)
}

fn listen_address(member: u16) -> SocketAddr {
    address(10_002 + 3 * member)
}

pub(crate) fn peer_url(member: u16) -> String {
    format!("http://{}", relay_address(member))
}

impl Cluster {
    pub(crate) fn bootstrap(server: PathBuf, directory: &Path) -> Result<Self> {
        fs::create_dir(directory)?;
        let mut cluster = Self {
            network: Network::default(),
            server,
            directory: directory.to_owned(),
            processes: BTreeMap::new(),
            allocated: 0,
        };
        for _ in 0..INITIAL_MEMBERS {
            let member = cluster.allocate()?;
            cluster.processes.insert(member, None);
        }
        cluster.heal()?;
        cluster.wait_until_healthy()?;
        Ok(cluster)
    }

    /// Reserves a number and a relay for a new member.
    pub(crate) fn allocate(&mut self) -> Result<u16> {
        let member = self.allocated;
        self.allocated += 1;
        self.network
            .relay(member, relay_address(member), listen_address(member))?;
        Ok(member)
    }

    pub(crate) fn members(&self) -> Vec<u16> {
        self.processes.keys().copied().collect()
    }

    pub(crate) fn endpoints(&self) -> Vec<SocketAddr> {
        self.processes.keys().copied().map(client_address).collect()
    }

    /// Starts `member` unless it has a process.
    pub(crate) fn start(&mut self, member: u16) -> Result<()> {
        if self.processes.entry(member).or_default().is_some() {
            return Ok(());
        }
        let entry = |&member: &u16| format!("m{member}={}", peer_url(member));
        let members: Vec<_> = self.processes.keys().map(entry).collect();
        let state = if member < INITIAL_MEMBERS {
            "new"
        } else {
            "existing"
        };
        let data_dir = self.directory.join(format!("m{member}"));
        let log = File::options()
            .create(true)
            .append(true)
            .open(data_dir.with_extension("log"))?;
        let child = Command::new(&self.server)
            .env_clear()
            .args(FLAGS)
            .arg(format!("--name=m{member}"))
            .arg(format!(
                "--listen-client-urls=http://{}",
                client_address(member)
            ))
            .arg(format!(
                "--listen-peer-urls=http://{}",
                listen_address(member)
            ))
            .args(["--initial-advertise-peer-urls", &peer_url(member)])
            .args(["--initial-cluster", &members.join(",")])
            .args(["--initial-cluster-state", state, "--data-dir"])
            .arg(data_dir)
            .stderr(log)
            .spawn()
            .map_err(|error| format!("cannot run {}: {error}", self.server.display()))?;
        self.network.register(member, child.id());
        self.processes.insert(member, Some(child));
        Ok(())
    }

    /// Sends `signal` to `member` if it is running. Fails if it has crashed.
    pub(crate) fn signal(&mut self, member: u16, signal: &str) -> Result<()> {
        let Some(Some(child)) = self.processes.get_mut(&member) else {
            return Ok(());
        };
        if let Some(status) = child.try_wait()? {
            // A removed member exits with status 0.
            if !status.success() {
                return Err(format!("member {member} failed: {status}").into());
            }
        } else if !Command::new("kill")
            .args([signal, &child.id().to_string()])
            .status()?
            .success()
        {
            return Err(format!("cannot send {signal} to member {member}").into());
        }
        Ok(())
    }

    /// Waits for `member` to exit with status 0 or by a signal from this test.
    pub(crate) fn reap(&mut self, member: u16) -> Result<()> {
        use std::os::unix::process::ExitStatusExt as _;
        const SIGKILL: i32 = 9;
        const SIGTERM: i32 = 15;

        if let Some(Some(child)) = self.processes.get_mut(&member) {
            let status = wait_for(&format!("member {member} to exit"), || {
                child.try_wait().ok()?
            })?;
            if !status.success() && !matches!(status.signal(), Some(SIGKILL | SIGTERM)) {
                return Err(format!("member {member} failed: {status}").into());
            }
            self.processes.insert(member, None);
        }
        Ok(())
    }

    /// Waits for a removed member to exit on its own, and deletes its data.
    pub(crate) fn retire(&mut self, member: u16) -> Result<()> {
        self.reap(member)?;
        self.processes.remove(&member);
        Ok(fs::remove_dir_all(
            self.directory.join(format!("m{member}")),
        )?)
    }

    /// Ends all partitions, resumes paused members and restarts stopped ones.
    pub(crate) fn heal(&mut self) -> Result<()> {
        self.network.heal();
        for member in self.members() {
            self.signal(member, "-CONT")?;
            self.start(member)?;
        }
        Ok(())
    }

    /// Waits until each member serves linearizable reads and lists exactly the expected voters.
    pub(crate) fn wait_until_healthy(&self) -> Result<()> {
        for member in self.members() {
            wait_for(&format!("member {member} to be healthy"), || {
                get(client_address(member), "/health")?;
                let list = get(client_address(member), "/v2/members")?;
                let list = list["members"].as_array()?;
                let is_voter = |expected: &u16| {
                    let name = format!("m{expected}");
                    list.iter()
                        .any(|m| m["name"] == name && m["isLearner"] != true)
                };
                (list.len() == self.processes.len() && self.processes.keys().all(is_voter))
                    .then_some(())
            })?;
        }
        Ok(())
    }

    pub(crate) fn leader(&self) -> Result<u16> {
        let leads = |&member: &u16| get(client_address(member), "/v2/stats/leader").is_some();
        wait_for("a leader", || self.members().into_iter().find(leads))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for child in self.processes.values_mut().flatten() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
