//! Launches the members of a cluster as processes. It uses only flags that etcd has too.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::ports::free_address;
use crate::process::Process;

/// A quorate or etcd member, running or stopped. Changes take effect at its next start.
#[derive(Debug)]
pub struct Member {
    /// Its `--name`.
    pub name: String,
    /// The server program.
    pub program: PathBuf,
    /// A command, such as strace, that runs the program under its own process ID. May be empty.
    pub wrapper: Vec<String>,
    /// The address for clients.
    pub clients: SocketAddr,
    /// The address on which it listens for peers.
    pub peers: SocketAddr,
    /// The address through which peers reach it, if that is not `peers`.
    pub advertised_peers: Option<SocketAddr>,
    /// The scheme of the peer URLs.
    pub peer_scheme: &'static str,
    /// Its `--data-dir`.
    pub data_dir: PathBuf,
    /// The file to which every start appends its standard error.
    pub log: PathBuf,
    /// Flags that override all others.
    pub flags: Vec<String>,
    /// Its whole environment.
    pub variables: Vec<(OsString, OsString)>,
    /// `None` while it is stopped. Dropping the process kills it.
    pub process: Option<Process>,
}

impl Member {
    /// Prepares a member with free ports, and with its data and its log in `directory`.
    pub(crate) fn new(program: &Path, name: &str, directory: &Path) -> io::Result<Self> {
        Ok(Self {
            name: name.to_owned(),
            program: program.to_owned(),
            wrapper: Vec::new(),
            clients: free_address()?,
            peers: free_address()?,
            advertised_peers: None,
            peer_scheme: "http",
            data_dir: directory.join(name),
            log: directory.join(format!("{name}.log")),
            flags: Vec::new(),
            variables: Vec::new(),
            process: None,
        })
    }

    /// The `--initial-cluster` flag that lists `members`.
    pub fn initial_cluster<'a>(members: impl IntoIterator<Item = &'a Self>) -> String {
        let entry = |member: &Self| format!("{}={}", member.name, member.peer_url());
        let entries = Vec::from_iter(members.into_iter().map(entry));
        format!("--initial-cluster={}", entries.join(","))
    }

    /// The peer URL that it advertises.
    #[must_use]
    pub fn peer_url(&self) -> String {
        let address = self.advertised_peers.unwrap_or(self.peers);
        format!("{}://{address}", self.peer_scheme)
    }

    /// Starts the process, without waiting for it to serve. `cluster_flags` are those that all
    /// members have, such as [`Member::initial_cluster`].
    ///
    /// # Errors
    /// The member has a process already, or the program cannot be run.
    pub fn start(&mut self, cluster_flags: &[String]) -> io::Result<()> {
        if self.process.is_some() {
            return Err(io::Error::other(format!("{} is running", self.name)));
        }
        let mut command = Command::new(&self.program);
        if let Some((wrapper, arguments)) = self.wrapper.split_first() {
            command = Command::new(wrapper);
            command.args(arguments).arg(&self.program);
        }
        let (scheme, peers) = (self.peer_scheme, self.peers);
        command
            .arg(format!("--name={}", self.name))
            .arg("--data-dir")
            .arg(&self.data_dir)
            .arg(format!("--listen-client-urls=http://{}", self.clients))
            .arg(format!("--advertise-client-urls=http://{}", self.clients))
            .arg(format!("--listen-peer-urls={scheme}://{peers}"))
            .arg(format!("--initial-advertise-peer-urls={}", self.peer_url()))
            .args(cluster_flags)
            .args(&self.flags)
            .env_clear()
            .envs(self.variables.iter().cloned())
            .stdout(Stdio::null())
            .stderr(File::options().create(true).append(true).open(&self.log)?);
        self.process = Some(Process::spawn(&mut command)?);
        Ok(())
    }
}
