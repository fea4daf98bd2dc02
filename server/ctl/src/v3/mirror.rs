//! `make-mirror`: copies keys to another cluster, and then their changes. Leases are not copied.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Args;
use quorate_client::v3::{Client, KeyRange, Scan, Watch, put_request};
use quorate_proto as pb;
use quorate_proto::event::EventType;
use quorate_util::values;

use super::context::{Context, Globals};
use super::watch::cancel_reason;
use crate::error::{Error, Result};
use crate::output::{outln, printable};

const REPORT_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Args)]
pub(super) struct MakeMirror {
    /// Comma-separated endpoints of the destination
    destination: String,
    /// Copy only the keys that start with this text
    #[arg(long)]
    prefix: Option<OsString>,
    /// Replace --prefix with this text in the destination
    #[arg(long, value_name = "PREFIX")]
    dest_prefix: Option<OsString>,
    /// Remove --prefix from the keys in the destination
    #[arg(long)]
    no_dest_prefix: bool,
    /// Copy only the changes from this revision on, instead of the current keys first
    #[arg(long, value_name = "REVISION", default_value_t = 0)]
    rev: i64,
    // Each change is written by itself, so no transaction exceeds this.
    #[arg(id = "max_txn_ops", long = "max-txn-ops", hide = true)]
    _max_txn_ops: Option<u64>,
    /// CA bundle for verifying the destination
    #[arg(long, value_name = "FILE")]
    dest_cacert: Option<PathBuf>,
    /// Client certificate for the destination
    #[arg(long, value_name = "FILE")]
    dest_cert: Option<PathBuf>,
    /// Private key of that certificate
    #[arg(long, value_name = "FILE")]
    dest_key: Option<PathBuf>,
    /// Reach the destination without TLS, unless a TLS flag is given [default: true]
    #[arg(long, value_name = "BOOL", value_parser = values::boolean)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    dest_insecure_transport: Option<bool>,
    /// Credentials for the destination
    #[arg(long, value_name = "USER[:PASSWORD]")]
    dest_user: Option<String>,
    /// The password of --dest-user
    #[arg(long, value_name = "PASSWORD")]
    dest_password: Option<String>,
}

struct Destination<'a> {
    client: Client,
    source_prefix: &'a [u8],
    prefix: &'a [u8],
    copied: u64,
    reported: Instant,
}

impl MakeMirror {
    pub(super) async fn run(self, context: &Context) -> Result<()> {
        let source_prefix = self
            .prefix
            .as_deref()
            .unwrap_or_default()
            .as_encoded_bytes();
        let replacement = self.dest_prefix.as_deref().filter(|it| !it.is_empty());
        let prefix = match (replacement, self.no_dest_prefix) {
            (None, false) => source_prefix,
            (None, true) => b"",
            (Some(prefix), false) => prefix.as_encoded_bytes(),
            (Some(_), true) => {
                return Err(Error::bad_arguments(
                    "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, \
                     choose one",
                ));
            }
        };
        let source = context.connect().await?;
        let mut destination = Destination {
            client: self.connect(context).await?,
            source_prefix,
            prefix,
            copied: 0,
            reported: Instant::now(),
        };

        let range = KeyRange::prefix(source_prefix);
        let mut start = self.rev;
        // Revision 1 is the empty store, so the current keys give the same result as every change.
        if start <= 1 {
            let mut scan = Scan::new(&source, vec![range.clone()]);
            while let Some(kv) = scan.next().await? {
                destination.apply(EventType::Put, kv).await?;
            }
            start = scan.revision.saturating_add(1);
        }
        let mut watch = Watch::new(&source, range.watch_request(start));
        loop {
            let response = watch.next().await?;
            if response.canceled {
                return Err(Error::new(printable(cancel_reason(&response))));
            }
            for event in response.events {
                destination
                    .apply(event.r#type(), event.kv.unwrap_or_default())
                    .await?;
            }
        }
    }

    async fn connect(&self, source: &Context) -> Result<Client> {
        let mut globals = Globals::default();
        globals.endpoints.push(self.destination.clone());
        globals.ca_file.clone_from(&self.dest_cacert);
        globals.cert_file.clone_from(&self.dest_cert);
        globals.key_file.clone_from(&self.dest_key);
        globals.insecure_transport = self.dest_insecure_transport;
        globals.username.clone_from(&self.dest_user);
        globals.password.clone_from(&self.dest_password);
        let mut context = globals.into_context()?;
        context.options.timeout = source.options.timeout;
        context.options.total_timeout = source.options.total_timeout;
        context.connect().await
    }
}

impl Destination<'_> {
    async fn apply(&mut self, change: EventType, kv: pb::KeyValue) -> Result<()> {
        let rest = kv.key.strip_prefix(self.source_prefix).unwrap_or(&kv.key);
        let key = Bytes::from([self.prefix, rest].concat());
        if change == EventType::Put {
            let request = put_request(key, kv.value, 0);
            self.client.call_idempotent(request).await?;
        } else {
            let request = KeyRange::single(&key).delete_request();
            self.client.call_idempotent(request).await?;
        }
        self.copied += 1;
        if self.reported.elapsed() >= REPORT_INTERVAL {
            self.reported = Instant::now();
            outln!("{}", self.copied);
        }
        Ok(())
    }
}
