//! Child processes that cannot outlive quoratectl.

use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::process::{self, Stdio};

use rustix::process::{Pid, Signal, getpgid, kill_process, kill_process_group};
use tokio::process::{Child, Command};

use crate::error::{Error, Result};

/// The script of each command's *guard*, a shell that reads a pipe from quoratectl. It reads the
/// command's process ID and waits for end of input, which comes even if quoratectl dies of SIGKILL.
/// It then kills the command, any group the command has created, and its own group.
const GUARD: &str = "trap '' INT TERM HUP TTIN TTOU; read id; read _; \
                     kill -s KILL -- $id ${id:+-$id} 0";

/// A command and its descendants. Dropping the job kills them.
pub(crate) struct Job {
    pub(crate) child: Child,
    pid: Pid,
    /// Leads the process group, so the command is guarded from its first instruction.
    guard: process::Child,
}

impl Job {
    /// Starts a command in a new process group. A `foreground` job stays in the current group, so
    /// it can read from the terminal, but signals do not reach its descendants.
    pub(crate) fn spawn(command: &mut Command, foreground: bool) -> Result<Self> {
        let guard = process::Command::new("/bin/sh")
            .args(["-c", GUARD])
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map_err(|error| Error::new(format!("cannot run /bin/sh: {error}")))?;
        if !foreground {
            command.process_group(guard.id().cast_signed());
        }
        let child = command.spawn().map_err(|error| {
            let program = command.as_std().get_program().display();
            Error::new(format!("cannot run {program}: {error}"))
        })?;
        let id = child.id().expect("not reaped yet").cast_signed();
        let pid = Pid::from_raw(id).expect("not zero");
        let job = Self { child, pid, guard };
        // One write, so that the guard can never read half a number.
        let target = format!("{id}\n");
        job.guard
            .stdin
            .as_ref()
            .expect("piped")
            .write_all(target.as_bytes())?;
        Ok(job)
    }

    pub(crate) fn signal(&self, signal: Signal) {
        // Some programs, such as timeout(1), move to a group of their own.
        let groups = [self.pid, Pid::from_child(&self.guard)];
        // The command still runs, but has joined a third group, so it needs a signal of its own.
        let is_outside = self.child.id().is_some()
            && getpgid(Some(self.pid)).is_ok_and(|group| !groups.contains(&group));
        // A stopped process handles a signal only once it continues. Errors mean it has exited.
        for signal in [signal, Signal::CONT] {
            if is_outside {
                let _ = kill_process(self.pid, signal);
            }
            for group in groups {
                let _ = kill_process_group(group, signal);
            }
        }
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
        let _ = self.guard.wait();
    }
}
