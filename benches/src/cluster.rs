//! Starts a quorate or etcd cluster of up to three members for a load test.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::server::{Server, etcd_binary, free_address, quorate_binary};

/// A cluster of processes on loopback, killed on drop.
#[derive(Debug)]
pub struct Cluster {
    /// The members.
    pub members: Vec<Server>,
}

/// The network and the disks of a cluster's members.
#[derive(Clone, Debug)]
#[non_exhaustive]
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

    /// Returns the program to start. With `-D`, strace leaves the member its process ID.
    fn wrap(&self, program: &Path, arguments: &mut Vec<String>) -> PathBuf {
        if self.sync_delay.is_zero() {
            return program.to_owned();
        }
        let (calls, delay) = ("fdatasync,fsync", self.sync_delay.as_micros());
        let flags = format!(
            "-Dfqq --seccomp-bpf --output=/dev/null --trace={calls} \
             --inject={calls}:delay_exit={delay}"
        );
        let flags = flags.split(' ').map(str::to_owned);
        arguments.splice(..0, flags.chain([program.display().to_string()]));
        "strace".into()
    }
}

const NAMES: [&str; 3] = ["a", "b", "c"];

impl Cluster {
    /// Starts three members of this project, built in release mode.
    ///
    /// # Errors
    /// If the members cannot be built, or do not respond within 30 seconds.
    pub fn quorate(flags: &[&str]) -> io::Result<Self> {
        Self::start(&quorate_binary()?, "quorate", flags)
    }

    /// Starts three members of another build of this project.
    ///
    /// # Errors
    /// If the members do not respond within 30 seconds.
    pub fn build(program: &Path, name: &str) -> io::Result<Self> {
        Self::start(program, name, &[])
    }

    /// Starts three members of the `etcd` on `PATH`, if there is one.
    ///
    /// # Errors
    /// If the members do not respond within 30 seconds.
    pub fn etcd() -> io::Result<Option<Self>> {
        let flags = ["--enable-v2=true", "--log-level=error"];
        let cluster = etcd_binary().map(|program| Self::start(&program, "etcd", &flags));
        cluster.transpose()
    }

    /// The members' client addresses.
    #[must_use]
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.members.iter().map(|member| member.address).collect()
    }

    /// Processor time that all members have used so far, user and system.
    ///
    /// # Errors
    /// Fails if a member has exited.
    pub fn processor_time(&self) -> io::Result<Duration> {
        self.members.iter().map(Server::processor_time).sum()
    }

    /// The current leader.
    ///
    /// # Errors
    /// If none is elected within 10 seconds.
    pub fn leader(&self) -> io::Result<&Server> {
        for _ in 0..100 {
            for member in &self.members {
                if self.members.len() == 1 || member.leads()? {
                    return Ok(member);
                }
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        Err(io::Error::other("the cluster has no leader"))
    }

    fn start(program: &Path, name: &str, flags: &[&str]) -> io::Result<Self> {
        Self::of_size(NAMES.len(), program, name, flags)
    }

    /// Starts up to three members of a program that takes etcd's flags.
    ///
    /// # Errors
    /// If the members are not healthy within 30 seconds.
    pub fn of_size(size: usize, program: &Path, name: &str, flags: &[&str]) -> io::Result<Self> {
        Self::at_site(&Site::LOOPBACK, size, program, name, flags)
    }

    /// As [`Self::of_size`], with the network and the disks of `site`.
    ///
    /// # Errors
    /// If the members are not healthy within 30 seconds.
    pub fn at_site(
        site: &Site,
        size: usize,
        program: &Path,
        name: &str,
        flags: &[&str],
    ) -> io::Result<Self> {
        let flags = Vec::from_iter(flags.iter().map(|&flag| flag.to_owned()));
        Self::with_member_flags(site, program, name, vec![flags; size])
    }

    /// As [`Self::at_site`], with one list of flags for each member.
    ///
    /// # Errors
    /// If the members are not healthy within 30 seconds.
    pub fn with_member_flags(
        site: &Site,
        program: &Path,
        name: &str,
        flags: Vec<Vec<String>>,
    ) -> io::Result<Self> {
        let mut peers = Vec::new();
        for name in NAMES.into_iter().take(flags.len()) {
            peers.push((name, free_address()?.port()));
        }
        let url = |port| format!("http://{}:{port}", site.advertised);
        let all: Vec<_> = peers
            .iter()
            .map(|&(n, port)| format!("{n}={}", url(port)))
            .collect();
        let all = all.join(",");
        let mut members = Vec::new();
        for ((member, port), flags) in peers.into_iter().zip(flags) {
            let mut arguments = vec![
                format!("--name={member}"),
                format!("--listen-peer-urls=http://{}:{port}", site.listening),
                format!("--initial-advertise-peer-urls={}", url(port)),
                format!("--initial-cluster={all}"),
            ];
            arguments.extend(flags);
            let name = format!("{name}-{member}");
            let program = site.wrap(program, &mut arguments);
            members.push(Server::begin(program, &name, arguments)?);
        }
        for member in &members {
            member.wait_until_healthy()?;
        }
        Ok(Self { members })
    }
}
