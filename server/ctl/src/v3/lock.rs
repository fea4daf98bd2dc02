//! `lock` and `elect` with etcdctl v3's keys and output. `crate::lock` supervises the command.

use std::ffi::{OsStr, OsString};

use clap::Args;
use quorate_client::v3::KeyRange;

use super::context::Context;
use super::kv::print_range;
use super::print::Format;
use crate::error::{Error, Result};
use crate::lock::{Holder, Limits, Queue, v3};
use crate::signals::Signals;

#[derive(Args)]
pub(super) struct Lock {
    /// Contenders write their keys below NAME/
    name: OsString,
    /// The command to run, with QUORATE_FENCING_TOKEN, ETCD_LOCK_KEY and ETCD_LOCK_REV set; put
    /// `--` before one that has flags [default: hold until interrupted]
    command: Vec<OsString>,
    #[command(flatten)]
    limits: Limits,
}

#[derive(Args)]
pub(super) struct Elect {
    /// Candidates write their keys below NAME/
    name: OsString,
    /// The value that observers see while this candidate leads
    proposal: Option<OsString>,
    /// The command to run, with QUORATE_FENCING_TOKEN set [default: lead until interrupted]
    #[arg(last = true)]
    command: Vec<OsString>,
    /// Print the leader each time it changes, without campaigning
    #[arg(long, short)]
    pub(super) listen: bool,
    #[command(flatten)]
    limits: Limits,
}

impl Lock {
    pub(super) async fn run(self, context: &Context) -> Result<()> {
        let holder = Holder {
            limits: self.limits,
            command: self.command,
        };
        hold(context, &holder, &self.name, b"").await
    }
}

impl Elect {
    pub(super) async fn run(self, context: &Context) -> Result<()> {
        let holder = Holder {
            limits: self.limits,
            command: self.command,
        };
        match (self.proposal, self.listen) {
            (Some(proposal), false) => {
                let proposal = proposal.as_encoded_bytes();
                hold(context, &holder, &self.name, proposal).await
            }
            (None, true) => {
                context.printer.require(Format::USUAL)?;
                let queue = v3::Queue::new(context.connect().await?, self.name.as_encoded_bytes());
                let mut signals = Signals::new()?;
                tokio::select! {
                    result = queue.observe(|leader| print_range(context.printer, leader)) => result,
                    _ = signals.recv() => Ok(()),
                }
            }
            (None, false) => Err(Error::bad_arguments("no proposal argument but -l not set")),
            (Some(_), true) => Err(Error::bad_arguments("proposal given but -l is set")),
        }
    }
}

async fn hold(context: &Context, holder: &Holder, name: &OsStr, value: &[u8]) -> Result<()> {
    context.printer.require(Format::USUAL)?;
    let client = context.connect().await?;
    let renewing = client
        .clone()
        .with_attempt_timeout(holder.limits.attempt_timeout());
    let queue = Queue::V3(v3::Queue::new(renewing, name.as_encoded_bytes()));
    holder
        .run(&queue, value, async |contender| {
            let request = KeyRange::single(&contender.key).request();
            print_range(context.printer, &client.call(request).await?);
            Ok(())
        })
        .await
}
