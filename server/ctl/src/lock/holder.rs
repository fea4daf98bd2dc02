//! Acquires a lock, then runs a command and stops it if the lock is lost.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::pin::pin;
use std::process::ExitStatus;
use std::time::Duration;

use clap::{Args, value_parser};
use quorate_util::values;
use rustix::process::Signal;
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout_at};

use super::contender::Contender;
use super::queue::Queue;
use super::ticket::Ticket;
use crate::error::{Error, Result, exit};
use crate::job::Job;
use crate::output::printable_bytes;
use crate::signals::{self, Signals};

#[derive(Args)]
pub(crate) struct Limits {
    /// Seconds until the next contender takes over from a holder that has died
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u32).range(1..))]
    ttl: u32,
    /// Give up after waiting this long; 0 tries once [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    wait: Option<Duration>,
    /// Let the command read from the terminal; its own children are then not stopped
    #[arg(long)]
    foreground: bool,
}

#[derive(Args)]
pub(crate) struct Holder {
    #[command(flatten)]
    pub(crate) limits: Limits,
    /// The command to run, with QUORATE_FENCING_TOKEN set [default: hold until interrupted]
    #[arg(last = true)]
    pub(crate) command: Vec<OsString>,
}

impl Limits {
    fn ttl(&self) -> Duration {
        Duration::from_secs(self.ttl.into())
    }

    /// How long to wait for one member. A renewal must have time to try another if that one hangs.
    pub(crate) fn attempt_timeout(&self) -> Duration {
        self.ttl() / 5
    }
}

impl Holder {
    /// Acquires the lock and holds it. Without a command to run, calls `announce`.
    pub(crate) async fn run(
        &self,
        queue: &Queue,
        value: &[u8],
        announce: impl AsyncFnOnce(&Contender) -> Result<()>,
    ) -> Result<()> {
        let mut signals = Signals::new()?;
        let ticket = self.acquire(queue, value, &mut signals).await?;
        let result = match self.command.split_first() {
            Some((program, arguments)) => {
                let mut command = Command::new(program);
                self.supervise(command.args(arguments), &ticket, &mut signals)
                    .await
            }
            None => tokio::select! {
                // Only this process's exit tells the user of the loss, so skip the release.
                lost = hold(&ticket) => return Err(lost),
                Err(error) = announce(&ticket.contender) => Err(error),
                _ = signals.recv() => Ok(()),
            },
        };
        ticket.release().await;
        result
    }

    async fn acquire<'a>(
        &self,
        queue: &'a Queue,
        value: &[u8],
        signals: &mut Signals,
    ) -> Result<Ticket<'a>> {
        let mut limit = pin!(sleep(self.limits.wait.unwrap_or(Duration::MAX)));
        loop {
            let ticket = Ticket::join(queue, value, self.limits.ttl()).await?;
            // Give up only behind another contender, so that `--wait 0` can still take a free lock.
            let give_up = async {
                limit.as_mut().await;
                ticket.blocked().await;
            };
            let acquired = tokio::select! {
                acquired = ticket.acquire() => acquired,
                signal = signals.recv() => Err(Error::silent(signals::exit_code(signal.as_raw()))),
                () = give_up => {
                    let message = format!("timed out waiting for {queue}");
                    Err(Error::new(message).with_exit(exit::LOCK_BUSY))
                }
            };
            match acquired {
                Ok(true) => return Ok(ticket),
                // The ticket was removed from the queue, so join again.
                Ok(false) => {}
                Err(error) => {
                    ticket.release().await;
                    return Err(error);
                }
            }
        }
    }

    async fn supervise(
        &self,
        command: &mut Command,
        ticket: &Ticket<'_>,
        signals: &mut Signals,
    ) -> Result<()> {
        // Catch and ignore Ctrl-Z, which would stop the renewals but not the command.
        let _suspend = signal(SignalKind::from_raw(Signal::TSTP.as_raw()))?;
        let key = OsStr::from_bytes(&ticket.contender.key);
        command
            .env("QUORATE_FENCING_TOKEN", ticket.contender.token.to_string())
            .env("QUORATE_LOCK_KEY", key);
        if matches!(ticket.queue, Queue::V3(_)) {
            command
                .env("ETCD_LOCK_REV", ticket.acquired_at.get().to_string())
                .env("ETCD_LOCK_KEY", key);
        }
        let mut job = Job::spawn(command, self.limits.foreground)?;
        let mut holding = pin!(hold(ticket));
        let lost = loop {
            tokio::select! {
                biased;
                lost = &mut holding => break lost,
                status = job.child.wait() => return propagate(status?),
                signal = signals.recv() => job.signal(signal),
            }
        };
        job.signal(Signal::TERM);
        let exit = timeout_at(ticket.kill_deadline(), job.child.wait());
        if exit.await.is_err() {
            job.signal(Signal::KILL);
            job.child.wait().await?;
        }
        Err(lost)
    }
}

async fn hold(ticket: &Ticket<'_>) -> Error {
    let reason = ticket.hold().await;
    let key = printable_bytes(&ticket.contender.key);
    Error::new(format!("lost the lock {key}: {reason}")).with_exit(exit::LOCK_LOST)
}

fn propagate(status: ExitStatus) -> Result<()> {
    if status.success() {
        return Ok(());
    }
    let code = status.code().and_then(|code| u8::try_from(code).ok());
    let code = code.or(status.signal().map(signals::exit_code));
    Err(Error::silent(code.unwrap_or(exit::FAILURE)))
}
