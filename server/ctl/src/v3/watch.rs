//! `watch`: prints changes, runs a command for each, or reads its requests from standard input.

use std::env;
use std::ffi::{OsStr, OsString};
use std::process::Stdio;
use std::thread;

use clap::{Args, Parser};
use futures_util::future::select_all;
use quorate_client::v3::{self, Client, KeyRange};
use quorate_proto as pb;
use tokio::process::Command;
use tokio::sync::mpsc;

use super::context::Context;
use super::input::{RequestText, parse_line};
use super::print::{Format, Printer, Text, go, to_json};
use crate::error::{Error, Result, exit};
use crate::output::{errln, outln, printable, printable_bytes};

#[derive(Args)]
pub(super) struct Watch {
    /// Read lines of `watch ARGUMENTS` and `progress` from standard input
    #[arg(long, short)]
    interactive: bool,
    #[command(flatten)]
    request: Request,
}

#[derive(Args)]
struct Request {
    /// The key, or the first key of the range [default: ETCDCTL_WATCH_KEY]
    key: Option<OsString>,
    /// The end of the range, which is not part of it [default: ETCDCTL_WATCH_RANGE_END]
    range_end: Option<OsString>,
    /// A command to run for each change, which it finds in the ETCD_WATCH_* variables
    #[arg(last = true)]
    command: Vec<OsString>,
    /// Watch the keys that start with KEY
    #[arg(long)]
    prefix: bool,
    /// Start with this revision; 0 means now
    #[arg(long, value_name = "REVISION", default_value_t = 0)]
    rev: i64,
    /// Also print the key and value before each change
    #[arg(long)]
    prev_kv: bool,
    /// Print the revision periodically while nothing changes
    #[arg(long)]
    progress_notify: bool,
}

#[derive(Parser)]
#[command(
    args_override_self = true,
    disable_help_subcommand = true,
    disable_help_flag = true
)]
enum Line {
    Watch(Request),
    Progress,
}

struct Subscription {
    watch: v3::Watch,
    command: Vec<OsString>,
    printer: Printer,
}

impl Watch {
    pub(super) async fn run(self, context: &Context) -> Result<()> {
        let printer = context.printer;
        printer.require(Format::USUAL)?;
        let client = context.connect().await?;
        if self.interactive {
            return interact(&client, printer, context.request_bytes_max).await;
        }
        let mut subscription = self.request.subscribe(&client, printer)?;
        loop {
            let response = subscription.watch.next().await?;
            if !subscription.handle(&response).await? {
                let error = Error::new("watch is canceled by the server");
                return Err(error.with_exit(exit::v3::INTERRUPTED));
            }
        }
    }
}

async fn interact(client: &Client, printer: Printer, request_bytes_max: u64) -> Result<()> {
    let (sender, mut lines) = mpsc::channel(1);
    thread::spawn(move || {
        loop {
            let mut line = Vec::new();
            let line = match RequestText::new(request_bytes_max).read_line(&mut line) {
                Ok(true) => Ok(line.trim_ascii().to_vec()),
                Ok(false) => return,
                Err(error) => Err(error),
            };
            if sender.blocking_send(line).is_err() {
                return;
            }
        }
    });
    let mut subscriptions: Vec<Subscription> = Vec::new();
    loop {
        let has_watches = !subscriptions.is_empty();
        let next_response = async {
            let responses = subscriptions.iter_mut().map(|it| Box::pin(it.watch.next()));
            let (response, position, _) = select_all(responses).await;
            (response, position)
        };
        let (response, position) = tokio::select! {
            received = next_response, if has_watches => received,
            line = lines.recv() => {
                let line = line.unwrap_or_else(|| Err(Error::new("EOF"))).map_err(|error| {
                    let error = Error::new(format!("error reading watch request line: {error}"));
                    error.with_exit(exit::v3::INVALID_INPUT)
                })?;
                let Some(mut added) = execute(&line, &subscriptions, client, printer) else {
                    continue;
                };
                // Wait until the watch is created, because the next line may ask for its progress.
                let created = added.watch.next().await;
                subscriptions.push(added);
                (created, subscriptions.len() - 1)
            }
        };
        // Moving it to the end keeps a busy watch from starving the others.
        let subscription = subscriptions.remove(position);
        if subscription.handle(&response?).await? {
            subscriptions.push(subscription);
        }
    }
}

fn execute(
    line: &[u8],
    subscriptions: &[Subscription],
    client: &Client,
    printer: Printer,
) -> Option<Subscription> {
    let reason = match parse_line(line) {
        Ok(Line::Progress) => {
            subscriptions
                .iter()
                .for_each(|it| it.watch.request_progress());
            return None;
        }
        Ok(Line::Watch(request)) => match request.subscribe(client, printer) {
            Ok(subscription) => return Some(subscription),
            Err(error) => error.to_string(),
        },
        Err(_) if line.is_empty() => return None,
        Err(reason) => reason,
    };
    errln!("Invalid command {} ({reason})", printable_bytes(line));
    None
}

impl Request {
    fn subscribe(self, client: &Client, printer: Printer) -> Result<Subscription> {
        let variable = |name| env::var_os(name).filter(|value| !value.is_empty());
        let (key, end) = match (self.key, variable("ETCDCTL_WATCH_KEY")) {
            (Some(key), None) => (key, self.range_end),
            (None, Some(key)) => (key, variable("ETCDCTL_WATCH_RANGE_END")),
            (None, None) => return Err(Error::bad_arguments("bad number of arguments")),
            (Some(_), Some(_)) => {
                let message = "a key is given both as an argument and in ETCDCTL_WATCH_KEY";
                return Err(Error::bad_arguments(message));
            }
        };
        let key = key.as_encoded_bytes();
        let range = match (self.prefix, end.as_deref().map(OsStr::as_encoded_bytes)) {
            (false, end) => KeyRange::new(key, end.unwrap_or_default()),
            (true, None) => KeyRange::prefix(key),
            (true, Some(_)) => {
                let message = "`range_end` and `--prefix` are mutually exclusive";
                return Err(Error::bad_arguments(message));
            }
        };
        let request = pb::WatchCreateRequest {
            prev_kv: self.prev_kv,
            progress_notify: self.progress_notify,
            ..range.watch_request(self.rev)
        };
        Ok(Subscription {
            watch: v3::Watch::new(client, request),
            command: self.command,
            printer,
        })
    }
}

impl Subscription {
    async fn handle(&self, response: &pb::WatchResponse) -> Result<bool> {
        let revision = response.header.unwrap_or_default().revision;
        if response.canceled {
            errln!(
                "watch was canceled ({})",
                printable(cancel_reason(response))
            );
        } else if response.created {
            return Ok(true);
        } else if response.events.is_empty() && !self.printer.is_only_json {
            outln!("progress notify: {revision}");
        }
        self.printer
            .text(|text| write(text, self.printer.format, response));
        for event in &response.events {
            self.run_command(event, revision).await?;
        }
        Ok(!response.canceled)
    }

    async fn run_command(&self, event: &pb::Event, revision: i64) -> Result<()> {
        let (Some((program, arguments)), Some(kv)) = (self.command.split_first(), &event.kv) else {
            return Ok(());
        };
        let status = Command::new(program)
            .args(arguments)
            .env("ETCD_WATCH_REVISION", revision.to_string())
            .env(
                "ETCD_WATCH_EVENT_TYPE",
                format!("\"{}\"", event.r#type().as_str_name()),
            )
            .env("ETCD_WATCH_KEY", go::quote(&kv.key))
            .env("ETCD_WATCH_VALUE", go::quote(&kv.value))
            .stdin(Stdio::null())
            .status();
        let problem = match status.await {
            Ok(status) if status.success() => return Ok(()),
            Ok(status) => status.to_string(),
            Err(error) => error.to_string(),
        };
        Err(Error::new(format!(
            "command {:?} error ({problem})",
            self.command
        )))
    }
}

pub(super) fn cancel_reason(response: &pb::WatchResponse) -> &str {
    match response.compact_revision {
        0 => &response.cancel_reason,
        _ => "etcdserver: mvcc: required revision has been compacted",
    }
}

fn write(text: &mut Text, format: Format, response: &pb::WatchResponse) {
    match format {
        Format::Simple | Format::Table => {
            for event in &response.events {
                text.line(event.r#type().as_str_name());
                let kvs = event.prev_kv.iter().chain(&event.kv);
                kvs.for_each(|kv| text.key_and_value(kv));
            }
        }
        Format::Fields => {
            text.header(response.header);
            for event in &response.events {
                text.field("Type", event.r#type().as_str_name());
                event
                    .prev_kv
                    .iter()
                    .for_each(|kv| text.kv_fields("Prev", kv));
                event.kv.iter().for_each(|kv| text.kv_fields("", kv));
            }
        }
        Format::Json => {
            let header = to_json(&response.header.unwrap_or_default());
            let events: Vec<_> = response.events.iter().map(to_json).collect();
            let (mut events, mut rest) = (format!("[{}]", events.join(",")), "");
            if text.is_3_7 {
                // A cancellation that has a reason is reported as an error instead.
                rest = r#","CancelReason":"""#;
                if response.events.is_empty() {
                    "null".clone_into(&mut events);
                }
            }
            text.line(format_args!(
                "{{\"Header\":{header},\"Events\":{events},\"CompactRevision\":{},\
                 \"Canceled\":{},\"Created\":false{rest}}}",
                response.compact_revision, response.canceled
            ));
        }
        Format::Protobuf => text.protobuf(response),
    }
}
