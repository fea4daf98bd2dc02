//! Starts, signals and observes the member processes. Members are numbered from 0.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{self, Child, Command};
use std::time::Duration;

use crate::Result;
use crate::disk::Disk;
use crate::http::{get, wait_for};
use crate::network::Network;

const INITIAL_MEMBERS: u16 = 3;

const FLAGS: [&str; 3] = [
    "--heartbeat-interval=50",
    "--election-timeout=400",
    "--disk-reserve-bytes=0",
];

/// So little log that lagging members need snapshots.
const SHORT_LOG: [&str; 3] = [
    "--checkpoint-bytes=64KiB",
    "--log-retention-bytes=256KiB",
    "--wal-segment-bytes=1MiB",
];

/// How to run the members.
pub(crate) struct Setup {
    pub(crate) server: PathBuf,
    /// Replaces `server` for the members with odd numbers.
    pub(crate) old_server: Option<PathBuf>,
    /// Whether each member gets its own [`Disk`].
    pub(crate) has_disks: bool,
    /// A library to preload that disables `fdatasync`.
    pub(crate) sync_skipper: Option<PathBuf>,
    /// The delay of peer traffic in each direction.
    pub(crate) delay: Duration,
}

pub(crate) struct Cluster {
    pub(crate) network: Network,
    setup: Setup,
    disks: BTreeMap<u16, Disk>,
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
    pub(crate) fn bootstrap(setup: Setup, directory: &Path) -> Result<Self> {
        let mut cluster = Self {
            network: Network::new(setup.delay),
            setup,
            disks: BTreeMap::new(),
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
        if cluster.setup.sync_skipper.is_some() {
            // Members must lose writes rather than their identity, which they would notice.
            cluster.disks.values().try_for_each(Disk::flush)?;
        }
        Ok(cluster)
    }

    /// Reserves a number, a relay and a disk for a new member.
    pub(crate) fn allocate(&mut self) -> Result<u16> {
        let member = self.allocated;
        self.allocated += 1;
        self.network
            .relay(member, relay_address(member), listen_address(member))?;
        if self.setup.has_disks {
            self.disks.insert(member, Disk::create(self.home(member))?);
        }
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
        let home = self.home(member);
        let log = File::options()
            .create(true)
            .append(true)
            .open(home.with_extension("log"))?;
        let old_server = self.setup.old_server.as_ref();
        let server = old_server.filter(|_| member % 2 == 1);
        let server = server.unwrap_or(&self.setup.server);
        let mut command = Command::new(server);
        command.env_clear().args(FLAGS);
        // An old member must be able to join even after the last one has been removed.
        if let Some(old_server) = old_server
            && (Command::new(old_server).arg("--version").output()?.stdout)
                .starts_with(b"quorate 0.1.")
        {
            command.arg("--cluster-format=3");
        }
        match &self.setup.sync_skipper {
            // A member would refuse to start with a checkpoint that is newer than its log.
            Some(library) => command.env("LD_PRELOAD", library),
            None => command.args(SHORT_LOG),
        };
        let child = command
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
            .arg(home.join("data"))
            .stderr(log)
            .spawn()
            .map_err(|error| format!("cannot run {}: {error}", server.display()))?;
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
        match self.disks.remove(&member) {
            Some(disk) => disk.remove(),
            None => Ok(fs::remove_dir_all(self.home(member))?),
        }
    }

    /// Kills `members`, and makes their disks lose everything that was not synced.
    pub(crate) fn cut_power(&mut self, members: &[u16]) -> Result<()> {
        // Killing comes first, so that no member acts on a sync that the shutdown interrupts.
        for &member in members {
            self.signal(member, "-KILL")?;
        }
        for member in members {
            self.disks[member].cut_power()?;
        }
        for &member in members {
            self.reap(member)?;
            self.disks[&member].restore_power()?;
        }
        Ok(())
    }

    /// The parent of a member's data directory, and the mount point of its disk.
    fn home(&self, member: u16) -> PathBuf {
        self.directory.join(format!("m{member}"))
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
        // Unmounted, the images can be deleted or examined.
        for disk in self.disks.values() {
            let _ = disk.unmount();
        }
    }
}
