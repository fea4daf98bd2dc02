//! A child process that a failing test does not leave behind.

use std::ops::{Deref, DerefMut};
use std::process::{Child, Command};
use std::{env, fs, io};

pub use rustix::process::Signal;
use rustix::process::{Pid, kill_process};

/// A child process, which is killed on drop.
#[derive(Debug)]
pub struct Process(Child);

impl Process {
    /// Starts `command`.
    ///
    /// # Errors
    /// The program cannot be run. The error names it.
    pub fn spawn(command: &mut Command) -> io::Result<Self> {
        command.spawn().map(Self).map_err(|error| {
            let program = command.get_program().display();
            io::Error::new(error.kind(), format!("cannot run {program}: {error}"))
        })
    }

    /// Sends a signal. The process must not have been waited for, or its ID may be another's.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        Ok(kill_process(Pid::from_child(&self.0), signal)?)
    }

    /// Whether all its threads have stopped. SIGSTOP takes effect asynchronously.
    pub fn is_stopped(&self) -> io::Result<bool> {
        for thread in fs::read_dir(format!("/proc/{}/task", self.id()))? {
            // A thread that has just exited has no status; the caller polls again.
            let status = fs::read_to_string(thread?.path().join("status"));
            if !status.is_ok_and(|status| status.contains("State:\tT")) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

impl Deref for Process {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.0
    }
}

impl DerefMut for Process {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.0
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The memory field `name` of a process's status in `/proc`, such as `VmRSS:`, in bytes.
pub fn memory(process: u32, name: &str) -> io::Result<u64> {
    let status = fs::read_to_string(format!("/proc/{process}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix(name));
    let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
    Ok(kib.ok_or_else(|| io::Error::other(format!("no {name}")))? * 1024)
}

/// A cargo command without the variables that cargo sets for the programs that it runs. If the
/// build script of ring saw those, most crates would be compiled again.
#[must_use]
pub fn cargo() -> Command {
    let mut cargo = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    let is_set = |name: &str| name.starts_with("CARGO_PKG_") || name == "CARGO_MANIFEST_DIR";
    for (name, _) in env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_set)) {
        cargo.env_remove(name);
    }
    cargo
}
