//! The members of one cluster, as processes on this machine.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::ops::{Index, IndexMut};
use std::path::{Path, PathBuf};

use crate::member::Member;

/// Members by number, running or stopped. Dropping the cluster kills them.
#[derive(Debug)]
pub struct Cluster {
    /// Member `n` is named `mn`.
    pub members: BTreeMap<usize, Member>,
    /// The flags of all members.
    pub flags: Vec<String>,
    /// A discovery flag, or `None` for an `--initial-cluster` that lists all members.
    pub bootstrap_flag: Option<String>,
    program: PathBuf,
    directory: PathBuf,
}

impl Cluster {
    /// Creates a cluster without members. They will keep their data and logs in `directory`.
    #[must_use]
    pub fn new(program: &Path, directory: &Path, flags: &[&str]) -> Self {
        Self {
            members: BTreeMap::new(),
            flags: flags.iter().map(|&flag| flag.to_owned()).collect(),
            bootstrap_flag: None,
            program: program.to_owned(),
            directory: directory.to_owned(),
        }
    }

    /// Prepares a member without starting it.
    pub fn add(&mut self, number: usize) -> io::Result<&mut Member> {
        let member = Member::new(&self.program, &format!("m{number}"), &self.directory)?;
        Ok(self.members.entry(number).or_insert(member))
    }

    /// Starts a stopped member, without waiting for it to serve.
    ///
    /// # Errors
    /// The member has a process already, or the program cannot be run.
    pub fn start(&mut self, number: usize) -> io::Result<()> {
        let initial_cluster = || Member::initial_cluster(self.members.values());
        let bootstrap_flag = self.bootstrap_flag.clone().unwrap_or_else(initial_cluster);
        let flags = [&[bootstrap_flag][..], &self.flags].concat();
        self[number].start(&flags)
    }

    /// The members' client addresses.
    #[must_use]
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.members.values().map(|member| member.clients).collect()
    }
}

impl Index<usize> for Cluster {
    type Output = Member;

    fn index(&self, number: usize) -> &Member {
        &self.members[&number]
    }
}

impl IndexMut<usize> for Cluster {
    fn index_mut(&mut self, number: usize) -> &mut Member {
        self.members.get_mut(&number).expect("a member's number")
    }
}
