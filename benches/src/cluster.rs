//! Starts a quorate or etcd cluster of up to three members for a load test.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use crate::server::{Server, etcd_binary, free_address, quorate_binary};

/// A cluster of processes on loopback, killed on drop.
#[derive(Debug)]
pub struct Cluster {
    /// The members.
    pub members: Vec<Server>,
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
        let mut peers = Vec::new();
        for name in NAMES.into_iter().take(size) {
            peers.push((name, format!("http://{}", free_address()?)));
        }
        let all: Vec<_> = peers.iter().map(|(n, url)| format!("{n}={url}")).collect();
        let all = all.join(",");
        let mut members = Vec::new();
        for (member, url) in &peers {
            let mut arguments = vec![
                format!("--name={member}"),
                format!("--listen-peer-urls={url}"),
                format!("--initial-advertise-peer-urls={url}"),
                format!("--initial-cluster={all}"),
            ];
            arguments.extend(flags.iter().map(|&flag| flag.to_owned()));
            let name = format!("{name}-{member}");
            members.push(Server::begin(program.to_owned(), &name, arguments)?);
        }
        for member in &members {
            member.wait_until_healthy()?;
        }
        Ok(Self { members })
    }
}
