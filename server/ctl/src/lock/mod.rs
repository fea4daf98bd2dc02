//! Locks and elections in either API, and the v2 forms of `lock` and `elect`.

mod contender;
mod holder;
mod queue;
mod ticket;
mod v2;
pub(crate) mod v3;

use clap::Args;
use serde_json::json;

pub(crate) use holder::{Holder, Limits};
pub(crate) use queue::Queue;

use crate::client::Client;
use crate::error::{Result, required};
use crate::options::Options;
use crate::output::{self, outln, printable};
use crate::signals::Signals;
use contender::Contender;

pub(crate) const LOCKS: &str = "/_locks";
pub(crate) const ELECTIONS: &str = "/_elections";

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
    pub(crate) listen: bool,
    #[command(flatten)]
    holder: Holder,
}

impl Lock {
    pub(crate) async fn run(self, options: &Options) -> Result<()> {
        let queue = connect(LOCKS, &self.name, &self.holder, options).await?;
        let owner = format!("pid-{}", std::process::id());
        hold(queue, &owner, &self.holder, options).await
    }
}

impl Elect {
    pub(crate) async fn run(self, options: &Options) -> Result<()> {
        let queue = connect(ELECTIONS, &self.name, &self.holder, options).await?;
        if let Some(proposal) = &self.proposal {
            return hold(queue, proposal, &self.holder, options).await;
        }
        let mut signals = Signals::new()?;
        tokio::select! {
            result = queue.observe(|leader| announce(leader, options)) => result,
            _ = signals.recv() => Ok(()),
        }
    }
}

fn directory(parent: &str, name: &str) -> Option<String> {
    match name {
        _ if name.trim_matches('/').is_empty() => None,
        _ if name.starts_with('/') => Some(name.to_owned()),
        _ => Some(format!("{parent}/{name}")),
    }
}

async fn connect(
    parent: &str,
    name: &str,
    holder: &Holder,
    options: &Options,
) -> Result<v2::Queue> {
    let directory = required(directory(parent, name), "the name must not be empty")?;
    let mut options = options.clone();
    options.timeout = options.timeout.min(holder.limits.attempt_timeout());
    Ok(v2::Queue::new(Client::connect(&options).await?, directory))
}

async fn hold(queue: v2::Queue, value: &str, holder: &Holder, options: &Options) -> Result<()> {
    let announce = async |contender: &Contender| {
        announce(contender, options);
        Ok(())
    };
    holder
        .run(&Queue::V2(queue), value.as_bytes(), announce)
        .await
}

fn announce(holder: &Contender, options: &Options) {
    let [key, value] = [&holder.key, &holder.value].map(|text| String::from_utf8_lossy(text));
    if options.is_json() {
        output::json(&json!({ "key": key, "token": holder.token, "value": value }));
    } else {
        outln!("{} {}", holder.token, printable(&value));
    }
}
