//! Catches the signals that ask a process to stop, so that a command can clean up first.

use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, io, process};

use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind, signal};

/// Whether the command has taken over SIGINT and SIGTERM. As with tokio's handlers, that is final.
static CATCHES_INTERRUPT: AtomicBool = AtomicBool::new(false);
static CATCHES_TERMINATE: AtomicBool = AtomicBool::new(false);

pub(crate) struct Signals {
    interrupt: unix::Signal,
    terminate: unix::Signal,
    hangup: Option<unix::Signal>,
}

impl Signals {
    pub(crate) fn new() -> io::Result<Self> {
        CATCHES_TERMINATE.store(true, Ordering::Relaxed);
        Ok(Self {
            interrupt: interrupts()?,
            terminate: signal(SignalKind::terminate())?,
            hangup: (!is_hangup_ignored())
                .then(|| signal(SignalKind::hangup()))
                .transpose()?,
        })
    }

    pub(crate) async fn recv(&mut self) -> Signal {
        tokio::select! {
            _ = self.interrupt.recv() => Signal::INT,
            _ = self.terminate.recv() => Signal::TERM,
            Some(()) = async { self.hangup.as_mut()?.recv().await } => Signal::HUP,
        }
    }
}

pub(crate) fn interrupts() -> io::Result<unix::Signal> {
    CATCHES_INTERRUPT.store(true, Ordering::Relaxed);
    signal(SignalKind::interrupt())
}

/// Linux drops the signals for which a container's first process has no handler. In that process,
/// this exits on SIGINT and SIGTERM, unless the command catches them.
pub(crate) fn exit_as_init() -> io::Result<()> {
    if process::id() != 1 {
        return Ok(());
    }
    for (kind, is_caught) in [
        (SignalKind::interrupt(), &CATCHES_INTERRUPT),
        (SignalKind::terminate(), &CATCHES_TERMINATE),
    ] {
        let mut received = signal(kind)?;
        tokio::spawn(async move {
            if received.recv().await.is_some() && !is_caught.load(Ordering::Relaxed) {
                process::exit(exit_code(kind.as_raw_value()).into());
            }
        });
    }
    Ok(())
}

/// Whether the process runs under nohup(1), which a handler would defeat. Detected only on Linux.
fn is_hangup_ignored() -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    mask.is_some_and(|mask| mask & (1 << (Signal::HUP.as_raw() - 1)) != 0)
}

pub(crate) fn exit_code(signal: i32) -> u8 {
    u8::try_from(128 + signal).unwrap_or(u8::MAX)
}
