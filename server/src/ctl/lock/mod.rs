//! `lock` and `elect`: wait for a turn, then run a command only while the turn lasts.

mod ticket;

use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt as _;
use std::pin::pin;
use std::process::ExitStatus;
use std::time::Duration;

use clap::{Args, value_parser};
use quorate::client::parse_duration;
use rustix::process::Signal;
use serde_json::json;
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout_at};

use crate::client::Client;
use crate::error::{Error, Result, exit};
use crate::event::Node;
use crate::job::Job;
use crate::options::Options;
use crate::output::{self, outln, printable};
use crate::signals::{self, Signals};
use ticket::{Queue, Ticket};

#[derive(Args)]
pub(crate) struct Lock {
    /// A name under /_locks, or the absolute path of a directory
    name: String,
    #[command(flatten)]
    holder: Holder,
}

#[derive(Args)]
pub(crate) struct Elect {
    /// A name under /_elections, or the absolute path of a directory
    name: String,
    /// The value that observers see while this candidate leads
    #[arg(required_unless_present = "listen")]
    proposal: Option<String>,
    /// Print the leader each time it changes, without campaigning
    #[arg(long, short, conflicts_with_all = ["proposal", "command"])]
    listen: bool,
    #[command(flatten)]
    holder: Holder,
}

#[derive(Args)]
struct Holder {
    /// Seconds until the next contender takes over from a holder that has died
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u32).range(1..))]
    ttl: u32,
    /// Give up after waiting this long; 0 tries once [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    wait: Option<Duration>,
    /// Let the command read from the terminal; its own children are then not stopped
    #[arg(long)]
    foreground: bool,
    /// The command to run, with QUORATE_FENCING_TOKEN set [default: hold until interrupted]
    #[arg(last = true)]
    command: Vec<OsString>,
}

impl Lock {
    pub(crate) async fn run(self, options: &Options) -> Result<()> {
        let queue = self.holder.queue("/_locks", &self.name, options).await?;
        let owner = format!("pid-{}", std::process::id());
        self.holder.run(&queue, &owner, options).await
    }
}

impl Elect {
    pub(crate) async fn run(self, options: &Options) -> Result<()> {
        let queue = self
            .holder
            .queue("/_elections", &self.name, options)
            .await?;
        if let Some(proposal) = &self.proposal {
            return self.holder.run(&queue, proposal, options).await;
        }
        let mut signals = Signals::new()?;
        tokio::select! {
            result = observe(&queue, options) => result,
            _ = signals.recv() => Ok(()),
        }
    }
}

async fn observe(queue: &Queue, options: &Options) -> Result<()> {
    let mut announced = String::new();
    loop {
        let (nodes, index) = queue.contenders().await?;
        if let Some(leader) = nodes.first().filter(|leader| leader.key != announced) {
            announce(leader, options);
            announced.clone_from(&leader.key);
        }
        queue.changed(&queue.directory, index).await;
    }
}

fn announce(holder: &Node, options: &Options) {
    let token = holder.created_index;
    if options.is_json() {
        output::json(&json!({ "key": holder.key, "token": token, "value": holder.value }));
    } else {
        outln!("{token} {}", printable(&holder.value));
    }
}

impl Holder {
    fn ttl(&self) -> Duration {
        Duration::from_secs(self.ttl.into())
    }

    async fn queue(&self, parent: &str, name: &str, options: &Options) -> Result<Queue> {
        if name.trim_matches('/').is_empty() {
            return Err(Error::new("the name must not be empty"));
        }
        let directory = if name.starts_with('/') {
            name.to_owned()
        } else {
            format!("{parent}/{name}")
        };
        // A renewal needs time to get past a member that hangs.
        let mut options = options.clone();
        options.timeout = options.timeout.min(self.ttl() / 5);
        let client = Client::connect(&options).await?;
        Ok(Queue { client, directory })
    }

    async fn run(&self, queue: &Queue, value: &str, options: &Options) -> Result<()> {
        let mut signals = Signals::new()?;
        let ticket = self.acquire(queue, value, &mut signals).await?;
        let result = if let Some((program, arguments)) = self.command.split_first() {
            self.supervise(Command::new(program).args(arguments), &ticket, &mut signals)
                .await
        } else {
            announce(&ticket.node, options);
            tokio::select! {
                // Exiting is the only notice of the loss, so it must not wait for a release.
                reason = ticket.hold() => return Err(lost(&ticket, &reason)),
                _ = signals.recv() => Ok(()),
            }
        };
        ticket.release().await;
        result
    }

    async fn acquire<'a>(
        &self,
        queue: &'a Queue,
        value: &str,
        signals: &mut Signals,
    ) -> Result<Ticket<'a>> {
        let mut limit = pin!(sleep(self.wait.unwrap_or(Duration::MAX)));
        loop {
            let ticket = queue.join(value, self.ttl()).await?;
            let give_up = async {
                limit.as_mut().await;
                ticket.blocked().await;
            };
            let acquired = tokio::select! {
                acquired = ticket.acquire() => acquired,
                signal = signals.recv() => Err(Error::silent(signals::exit_code(signal.as_raw()))),
                () = give_up => {
                    let message = format!("timed out waiting for {}", queue.directory);
                    Err(Error::new(message).with_exit(exit::LOCK_BUSY))
                }
            };
            match acquired {
                Ok(true) => return Ok(ticket),
                Ok(false) => {}
                Err(error) => {
                    ticket.release().await;
                    return Err(error);
                }
            }
        }
    }

    /// Runs the command until it exits or the lock is lost.
    async fn supervise(
        &self,
        command: &mut Command,
        ticket: &Ticket<'_>,
        signals: &mut Signals,
    ) -> Result<()> {
        // Ctrl-Z would stop the renewals but not the command.
        let _suspend = signal(SignalKind::from_raw(Signal::TSTP.as_raw()))?;
        command
            .env(
                "QUORATE_FENCING_TOKEN",
                ticket.node.created_index.to_string(),
            )
            .env("QUORATE_LOCK_KEY", &ticket.node.key);
        let mut job = Job::spawn(command, self.foreground)?;
        let mut hold = pin!(ticket.hold());
        let reason = loop {
            tokio::select! {
                biased;
                reason = &mut hold => break reason,
                status = job.child.wait() => return propagate(status?),
                signal = signals.recv() => job.signal(signal),
            }
        };
        job.signal(Signal::TERM);
        if timeout_at(ticket.kill_deadline(), job.child.wait())
            .await
            .is_err()
        {
            job.signal(Signal::KILL);
            job.child.wait().await?;
        }
        Err(lost(ticket, &reason))
    }
}

fn lost(ticket: &Ticket<'_>, reason: &Error) -> Error {
    Error::new(format!("lost the lock {}: {reason}", ticket.node.key)).with_exit(exit::LOCK_LOST)
}

/// Makes the command's exit status that of quoratectl.
fn propagate(status: ExitStatus) -> Result<()> {
    if status.success() {
        return Ok(());
    }
    let code = status.code().and_then(|code| u8::try_from(code).ok());
    let code = code.or(status.signal().map(signals::exit_code));
    Err(Error::silent(code.unwrap_or(exit::FAILURE)))
}
