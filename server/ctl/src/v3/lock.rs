//! `lock` and `elect` with etcdctl v3's keys and output. `crate::lock` supervises the command.

use std::ffi::{OsStr, OsString};

use clap::Args;
use futures_util::future::join_all;
use quorate_client::dial::uses_tls;
use quorate_client::v3::{Client as V3Client, KeyRange};
use quorate_proto::MemberListRequest;

use super::context::Context;
use super::kv::print_range;
use super::print::Format;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::lock::{self, Holder, Limits, Queue, v2, v3};
use crate::options::{Options, Selection};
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
        hold(context, &holder, lock::LOCKS, &self.name, b"").await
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
                hold(context, &holder, lock::ELECTIONS, &self.name, proposal).await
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

async fn hold(
    context: &Context,
    holder: &Holder,
    v2_parent: &str,
    name: &OsStr,
    value: &[u8],
) -> Result<()> {
    context.printer.require(Format::USUAL)?;
    let client = context.connect().await?;
    let renewing = client
        .clone()
        .with_attempt_timeout(holder.limits.attempt_timeout());
    let mut queues = vec![Queue::V3(v3::Queue::new(renewing, name.as_encoded_bytes()))];
    let shared = v2_queue(context, &client, holder, v2_parent, name)
        .await
        .map_err(|error| {
            Error::new(format!(
                "cannot look for v2 contenders, which --api v3 would ignore: {error}"
            ))
        })?;
    queues.extend(shared.map(Queue::V2));
    holder
        .run(&queues, value, async |contender| {
            let request = KeyRange::single(&contender.key).request();
            print_range(context.printer, &client.call(request).await?);
            Ok(())
        })
        .await
}

/// The v2 queue of the same name, if its contenders must be excluded too. The same command line
/// takes the v2 lock in quoratectl 0.1.0, or when `ETCDCTL_API=3` is not set. If this process held
/// only the v3 lock, such a client would run its command at the same time.
async fn v2_queue(
    context: &Context,
    v3_client: &V3Client,
    holder: &Holder,
    parent: &str,
    name: &OsStr,
) -> Result<Option<v2::Queue>> {
    let options = &context.options;
    let is_v3_only = options.selection == Selection::V3ByFlag || options.grpc.skips_verification;
    let name = name.to_str().filter(|_| !is_v3_only);
    let Some(directory) = name.and_then(|name| lock::directory(parent, name)) else {
        return Ok(None);
    };
    let mut options = options.requiring_v2();
    options.timeout = options.timeout.min(holder.limits.attempt_timeout());
    let client = match Client::connect(&options).await {
        Err(error) if error.is_needs_v3() => other_v2_member(v3_client, &options).await,
        client => Some(client?),
    };
    let Some(queue) = client.map(|client| v2::Queue::new(client, directory)) else {
        return Ok(None);
    };
    // With `ETCDCTL_API=3`, a client that uses only v3 must create no v2 keys.
    let is_needed = options.selection != Selection::V3ByVariable || queue.exists().await?;
    Ok(is_needed.then_some(queue))
}

/// A client for a member that still serves v2, while v2 is being turned off one member at a time.
async fn other_v2_member(v3_client: &V3Client, options: &Options) -> Option<Client> {
    let members = v3_client.call(MemberListRequest::default()).await.ok()?;
    let is_secure = options.has_tls_endpoint();
    let urls = members.members.into_iter().flat_map(|it| it.client_ur_ls);
    let urls = urls.filter(|url| !is_secure || uses_tls(url));
    let attempts = urls.map(async |url| {
        let mut options = options.clone();
        (options.endpoints, options.discovery_srv) = (Some(url), None);
        options.total_timeout = options.timeout;
        Client::connect(&options).await.ok()
    });
    join_all(attempts).await.into_iter().flatten().next()
}
