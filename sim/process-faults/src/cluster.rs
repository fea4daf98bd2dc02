//! The harness's cluster, with UDP relays, disks that can lose power, and crash detection.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process;
use std::time::Duration;

use quorate_harness::Signal;

use crate::Result;
use crate::disk::Disk;
use crate::http::{get, wait_for};
use crate::network::Network;

const INITIAL_MEMBERS: usize = 3;

const FLAGS: [&str; 3] = [
    "--heartbeat-interval=50",
    "--election-timeout=400",
    "--disk-reserve-bytes=0",
];

/// Flags that retain so little log that lagging members need snapshots.
const SHORT_LOG: [&str; 3] = [
    "--checkpoint-bytes=64KiB",
    "--log-retention-bytes=256KiB",
    "--wal-segment-bytes=1MiB",
];

pub(crate) struct Setup {
    pub(crate) server: PathBuf,
    /// Replaces `server` for the members with odd numbers.
    pub(crate) old_server: Option<PathBuf>,
    pub(crate) has_disks: bool,
    /// A library to preload that disables `fdatasync`.
    pub(crate) sync_skipper: Option<PathBuf>,
    pub(crate) delay: Duration,
}

pub(crate) struct Cluster {
    pub(crate) network: Network,
    setup: Setup,
    disks: BTreeMap<usize, Disk>,
    directory: PathBuf,
    processes: quorate_harness::Cluster,
    /// How many member numbers have been used. They are never reused.
    allocated: usize,
}

/// The loopback address comes from the process ID, so that concurrent runs do not compete.
fn address(member: usize, offset: usize) -> SocketAddr {
    let port = u16::try_from(10_000 + 3 * member + offset).expect("a port");
    let [_, high, middle, low] = process::id().to_be_bytes();
    SocketAddr::from(([127, high + 1, middle, low], port))
}

fn client_address(member: usize) -> SocketAddr {
    address(member, 0)
}

fn relay_address(member: usize) -> SocketAddr {
    address(member, 1)
}

fn listen_address(member: usize) -> SocketAddr {
    address(member, 2)
}

pub(crate) fn peer_url(member: usize) -> String {
    format!("http://{}", relay_address(member))
}

impl Cluster {
    pub(crate) fn bootstrap(setup: Setup, directory: &Path) -> Result<Self> {
        let processes = quorate_harness::Cluster::new(&setup.server, directory, &FLAGS);
        let mut cluster = Self {
            network: Network::new(setup.delay),
            setup,
            disks: BTreeMap::new(),
            directory: directory.to_owned(),
            processes,
            allocated: 0,
        };
        for _ in 0..INITIAL_MEMBERS {
            let member = cluster.allocate()?;
            cluster.add(member)?;
        }
        cluster.heal()?;
        cluster.wait_until_healthy()?;
        if cluster.setup.sync_skipper.is_some() {
            // The self-test must lose only later writes. A member that lost the files of its
            // bootstrap would notice that itself, before the checker could.
            cluster.disks.values().try_for_each(Disk::flush)?;
        }
        Ok(cluster)
    }

    pub(crate) fn allocate(&mut self) -> Result<usize> {
        let member = self.allocated;
        self.allocated += 1;
        self.network
            .relay(member, relay_address(member), listen_address(member))?;
        if self.setup.has_disks {
            self.disks.insert(member, Disk::create(self.home(member))?);
        }
        Ok(member)
    }

    pub(crate) fn members(&self) -> Vec<usize> {
        self.processes.members.keys().copied().collect()
    }

    pub(crate) fn endpoints(&self) -> Vec<SocketAddr> {
        self.processes.addresses()
    }

    /// Makes an allocated member part of the cluster if it is not yet, without starting it.
    pub(crate) fn add(&mut self, number: usize) -> Result<()> {
        if self.processes.members.contains_key(&number) {
            return Ok(());
        }
        let data_dir = self.home(number).join("data");
        let member = self.processes.add(number)?;
        member.data_dir = data_dir;
        member.clients = client_address(number);
        member.peers = listen_address(number);
        member.advertised_peers = Some(relay_address(number));
        if let Some(old_server) = &self.setup.old_server
            && number % 2 == 1
        {
            member.program.clone_from(old_server);
        }
        if number >= INITIAL_MEMBERS {
            member.flags.push("--initial-cluster-state=existing".into());
        }
        match &self.setup.sync_skipper {
            // No `SHORT_LOG` with skipped syncs: its frequent checkpoints could be newer than the
            // log that survives, and the member would refuse to start.
            Some(library) => member.variables.push(("LD_PRELOAD".into(), library.into())),
            None => member.flags.extend(SHORT_LOG.map(str::to_owned)),
        }
        Ok(())
    }

    pub(crate) fn start(&mut self, member: usize) -> Result<()> {
        if self.processes[member].process.is_none() {
            self.processes.start(member)?;
        }
        let process = self.processes[member].process.as_ref();
        self.network
            .register(member, process.expect("started").id());
        Ok(())
    }

    /// Sends `signal` to `member` if it is running. Fails if it has crashed.
    pub(crate) fn signal(&mut self, member: usize, signal: Signal) -> Result<()> {
        let Some(process) = &mut self.processes[member].process else {
            return Ok(());
        };
        match process.try_wait()? {
            None => Ok(process.signal(signal)?),
            Some(status) if status.success() => Ok(()),
            Some(status) => Err(format!("member {member} failed: {status}").into()),
        }
    }

    /// Waits for `member` to exit with status 0 or by a signal from this test.
    pub(crate) fn reap(&mut self, member: usize) -> Result<()> {
        use std::os::unix::process::ExitStatusExt as _;
        const SIGKILL: i32 = 9;
        const SIGTERM: i32 = 15;

        if let Some(mut process) = self.processes[member].process.take() {
            let status = wait_for(&format!("member {member} to exit"), || {
                process.try_wait().ok()?
            })?;
            if !status.success() && !matches!(status.signal(), Some(SIGKILL | SIGTERM)) {
                return Err(format!("member {member} failed: {status}").into());
            }
        }
        Ok(())
    }

    pub(crate) fn retire(&mut self, member: usize) -> Result<()> {
        self.reap(member)?;
        self.processes.members.remove(&member);
        match self.disks.remove(&member) {
            Some(disk) => disk.remove(),
            None => Ok(fs::remove_dir_all(self.home(member))?),
        }
    }

    pub(crate) fn cut_power(&mut self, members: &[usize]) -> Result<()> {
        // Killing comes first, so that no member acts on a sync that the shutdown interrupts.
        for &member in members {
            self.signal(member, Signal::KILL)?;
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
    fn home(&self, member: usize) -> PathBuf {
        self.directory.join(format!("m{member}"))
    }

    pub(crate) fn heal(&mut self) -> Result<()> {
        self.network.heal();
        for member in self.members() {
            self.signal(member, Signal::CONT)?;
            self.start(member)?;
        }
        Ok(())
    }

    /// Waits until each member serves linearizable reads and lists exactly the expected voters.
    pub(crate) fn wait_until_healthy(&self) -> Result<()> {
        let members = self.members();
        for &member in &members {
            wait_for(&format!("member {member} to be healthy"), || {
                get(client_address(member), "/health")?;
                let list = get(client_address(member), "/v2/members")?;
                let list = list["members"].as_array()?;
                let is_voter = |expected: &usize| {
                    let name = format!("m{expected}");
                    list.iter()
                        .any(|m| m["name"] == name && m["isLearner"] != true)
                };
                (list.len() == members.len() && members.iter().all(is_voter)).then_some(())
            })?;
        }
        Ok(())
    }

    pub(crate) fn leader(&self) -> Result<usize> {
        let leads = |&member: &usize| get(client_address(member), "/v2/stats/leader").is_some();
        wait_for("a leader", || self.members().into_iter().find(leads))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // Dropping the members kills their processes, which must end before the unmount.
        self.processes.members.clear();
        // Unmounted, the images can be deleted or examined.
        for disk in self.disks.values() {
            let _ = disk.unmount();
        }
    }
}
