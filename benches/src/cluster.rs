//! A quorate or etcd cluster of up to five members for a load test. The harness launches it.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use quorate_harness::{Member, Wait};
use tempfile::TempDir;

use crate::server::Server;

/// A cluster of local processes. Dropping it kills them, and then removes their data and logs.
#[derive(Debug)]
pub struct Cluster {
    /// The members.
    pub members: Vec<Server>,
    /// Declared after `members`, so that it is dropped after them.
    _directory: TempDir,
}

/// The network and the disks of a cluster's members.
#[derive(Clone, Debug)]
pub struct Site {
    /// The address on which members listen for their peers.
    pub listening: Ipv4Addr,
    /// The address through which their peers reach them.
    pub advertised: Ipv4Addr,
    /// The time that is added to each sync. It needs strace.
    pub sync_delay: Duration,
}

impl Site {
    /// No added latency.
    pub const LOOPBACK: Self = Self {
        listening: Ipv4Addr::LOCALHOST,
        advertised: Ipv4Addr::LOCALHOST,
        sync_delay: Duration::ZERO,
    };

    /// The command that runs each member. With `-D`, strace leaves the member its process ID.
    ///
    /// strace stops a thread at every system call until the thread has made a traced one. Threads
    /// that never sync would stay slow, so it also traces `sigaltstack`, which every thread of a
    /// Rust or Go program calls when it starts.
    fn wrapper(&self) -> Vec<String> {
        if self.sync_delay.is_zero() {
            return Vec::new();
        }
        let (calls, delay) = ("fdatasync,fsync", self.sync_delay.as_micros());
        let command = format!(
            "strace -Dfqq --seccomp-bpf --output=/dev/null --trace={calls},sigaltstack \
             --inject={calls}:delay_exit={delay}"
        );
        command.split(' ').map(str::to_owned).collect()
    }
}

const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];

impl Cluster {
    /// Starts up to five members of a program that takes etcd's flags.
    ///
    /// # Errors
    /// If the members are not healthy within 30 seconds.
    pub fn start(program: &Path, size: usize, flags: &[&str]) -> io::Result<Self> {
        Self::at_site(&Site::LOOPBACK, program, &vec![flags; size])
    }

    /// As [`Self::start`], with the network and the disks of `site`, and flags for each member.
    /// In a flag, `{name}` stands for the member's name and `{url}` for its client URL. A
    /// `--listen-client-urls` adds to that URL instead of replacing it.
    ///
    /// # Errors
    /// If the members are not healthy within 30 seconds.
    pub fn at_site(site: &Site, program: &Path, flags: &[&[impl AsRef<str>]]) -> io::Result<Self> {
        let directory = TempDir::with_prefix("quorate-bench-")?;
        let mut launcher = quorate_harness::Cluster::new(program, directory.path(), &[]);
        for (number, (name, flags)) in NAMES.into_iter().zip(flags).enumerate() {
            let member = launcher.add(number)?;
            name.clone_into(&mut member.name);
            member.flags = flags.iter().map(|it| expand(it.as_ref(), member)).collect();
            member.variables = std::env::vars_os().collect();
            member.peers.set_ip(site.listening.into());
            member.advertised_peers = Some((site.advertised, member.peers.port()).into());
            member.wrapper = site.wrapper();
        }
        for number in 0..launcher.members.len() {
            launcher.start(number)?;
        }
        let initial_cluster = Member::initial_cluster(launcher.members.values());
        let server = |member| Server::when_healthy(member, &initial_cluster);
        let members = launcher.members.into_values().map(server);
        Ok(Self {
            members: members.collect::<io::Result<_>>()?,
            _directory: directory,
        })
    }

    /// The members' client addresses.
    #[must_use]
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.members.iter().map(|member| member.address).collect()
    }

    /// Processor time that all members have used so far, user and system.
    pub fn processor_time(&self) -> io::Result<Duration> {
        self.members.iter().map(Server::processor_time).sum()
    }

    /// The current leader.
    ///
    /// # Errors
    /// If none is elected within 10 seconds.
    pub fn leader(&self) -> io::Result<&Server> {
        if let [only] = self.members.as_slice() {
            return Ok(only);
        }
        let find = || {
            self.members.iter().find_map(|member| {
                let leads = member.metric("etcd_server_is_leader").map(|it| it > 0.0);
                leads.map(|leads| leads.then_some(member)).transpose()
            })
        };
        let wait = Wait::up_to(Duration::from_secs(10)).every(Duration::from_millis(100));
        wait.blocking("the cluster has a leader", find)?
    }
}

/// Completes a flag for `member`, as [`Cluster::at_site`] describes.
fn expand(flag: &str, member: &Member) -> String {
    let url = format!("http://{}", member.clients);
    let mut flag = flag.replace("{name}", &member.name).replace("{url}", &url);
    if flag.starts_with("--listen-client-urls=") && !flag.contains(&url) {
        flag += &format!(",{url}");
    }
    flag
}
