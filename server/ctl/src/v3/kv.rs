//! `put`, `get`, `del` and `compaction`.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

use clap::{Args, Subcommand};
use quorate_client::v3::{Client, KeyRange};
use quorate_proto as pb;
use quorate_proto::range_request::{SortOrder, SortTarget};
use serde_json::json;

use super::context::Context;
use super::input::{Keys, integer};
use super::long_calls;
use super::print::{Format, Printer, Text, unsupported};
use crate::error::{Error, Result};
use crate::input;
use crate::output::{errln, printable_bytes};
use crate::request::clean_path;

#[derive(Subcommand)]
pub(super) enum Command {
    /// Write a key
    Put(Put),
    /// Print a key or a range of keys
    Get(Get),
    /// Delete a key or a range of keys
    Del(Del),
}

#[derive(Args)]
pub(super) struct Put {
    /// The key, which may be any bytes
    key: OsString,
    /// The value; put `--` before one that starts with a dash [default: standard input]
    pub(super) value: Option<OsString>,
    /// Attach the key to this lease, in hexadecimal
    #[arg(
        long,
        value_name = "ID",
        default_value = "0",
        hide_default_value = true
    )]
    lease: String,
    /// Print the previous key and value
    #[arg(long)]
    prev_kv: bool,
    /// Keep the current value
    #[arg(long)]
    ignore_value: bool,
    /// Keep the current lease
    #[arg(long)]
    ignore_lease: bool,
}

#[derive(Args)]
pub(super) struct Get {
    #[command(flatten)]
    keys: Keys,
    /// `l` for a linearizable read, or `s` for the member's state, which may be stale
    #[arg(long, value_name = "l|s", default_value = "l")]
    consistency: String,
    /// ASCEND or DESCEND
    #[arg(long)]
    order: Option<String>,
    /// KEY, CREATE, MODIFY, VALUE or VERSION
    #[arg(long, value_name = "TARGET")]
    sort_by: Option<String>,
    /// Print at most this many keys; 0 means all
    #[arg(long, default_value_t = 0)]
    limit: i64,
    /// Read at this revision; 0 means the current one
    #[arg(long, value_name = "REVISION", default_value_t = 0)]
    rev: i64,
    /// Only keys created at or after this revision
    #[arg(long, value_name = "REVISION")]
    min_create_rev: Option<i64>,
    /// Only keys created at or before this revision
    #[arg(long, value_name = "REVISION")]
    max_create_rev: Option<i64>,
    /// Only keys last changed at or after this revision
    #[arg(long, value_name = "REVISION")]
    min_mod_rev: Option<i64>,
    /// Only keys last changed at or before this revision
    #[arg(long, value_name = "REVISION")]
    max_mod_rev: Option<i64>,
    /// Leave out the values
    #[arg(long)]
    keys_only: bool,
    /// Only count the keys; needs `--write-out fields`
    #[arg(long)]
    count_only: bool,
    /// Leave out the keys
    #[arg(long)]
    print_value_only: bool,
    /// Receive the keys in several messages, with etcd 3.7's RangeStream
    #[arg(long)]
    stream: bool,
}

#[derive(Args)]
pub(super) struct Del {
    #[command(flatten)]
    keys: Keys,
    /// Print the deleted keys and values
    #[arg(long)]
    prev_kv: bool,
    /// Accepted for compatibility; RANGE_END alone selects a range
    #[arg(long)]
    range: bool,
}

#[derive(Args)]
pub(super) struct Compaction {
    /// The oldest revision to keep
    revision: String,
    /// Wait until etcd has removed the old revisions from its database
    #[arg(long)]
    physical: bool,
}

impl Command {
    pub(super) async fn run(self, context: &Context) -> Result<()> {
        let printer = context.printer;
        printer.require(Format::USUAL)?;
        match self {
            Self::Put(mut put) => {
                // A password on standard input comes before the value.
                context.options.credentials()?;
                if put.value.is_none() && !put.ignore_value {
                    let value = input::value(context.request_bytes_max)?;
                    put.value = (!value.is_empty()).then(|| OsString::from_vec(value));
                }
                let response = context.call(put.request()?).await?;
                print_put(printer, &response);
            }
            Self::Get(get) => {
                let request = get.request()?;
                if get.count_only && printer.format != Format::Fields {
                    let message = "--count-only is only for `--write-out=fields`";
                    return Err(Error::bad_arguments(message));
                }
                if get.print_value_only && printer.format != Format::Simple {
                    let message = "print-value-only is only for `--write-out=simple`";
                    return Err(Error::bad_arguments(message));
                }
                let client = context.connect().await?;
                let response = if get.stream {
                    client.range_stream(request).await?
                } else {
                    client.call(request).await?
                };
                if response.count == 0 {
                    mention_v2_path(client, &get.keys).await;
                }
                match get.print_value_only {
                    true => {
                        printer.text(|it| response.kvs.iter().for_each(|kv| it.data(&kv.value)))
                    }
                    false => print_range(printer, &response),
                }
            }
            Self::Del(del) => {
                let request = del.request()?;
                let client = context.connect().await?;
                let response = long_calls::delete(&client, request).await?;
                if response.deleted == 0 {
                    mention_v2_path(client, &del.keys).await;
                }
                print_delete(printer, &response);
            }
        }
        Ok(())
    }
}

impl Put {
    pub(super) fn request(self) -> Result<pb::PutRequest> {
        if self.value.is_some() == self.ignore_value {
            return Err(Error::bad_arguments(match self.ignore_value {
                true => "put command needs only 1 argument when 'ignore-value' is set",
                false => "put command needs 1 argument and input from stdin or 2 arguments",
            }));
        }
        let lease = integer(&self.lease, 16).map_err(|error| {
            Error::bad_arguments(format!("bad lease ID ({error}), expecting ID in Hex"))
        })?;
        Ok(pb::PutRequest {
            key: self.key.into_vec().into(),
            value: self.value.unwrap_or_default().into_vec().into(),
            lease,
            prev_kv: self.prev_kv,
            ignore_value: self.ignore_value,
            ignore_lease: self.ignore_lease,
        })
    }
}

impl Get {
    pub(super) fn request(&self) -> Result<pb::RangeRequest> {
        let range = self.keys.range()?;
        if self.keys_only && self.count_only {
            return Err(Error::bad_arguments(
                "`--keys-only` and `--count-only` cannot be set at the same time, choose one",
            ));
        }
        let serializable = is_serializable(&self.consistency)?;
        let order = self.order.as_deref().unwrap_or_default();
        let target = self.sort_by.as_deref().unwrap_or_default();
        let sort_target = match &*target.to_ascii_uppercase() {
            "" | "KEY" => SortTarget::Key,
            "CREATE" => SortTarget::Create,
            "MODIFY" => SortTarget::Mod,
            "VALUE" => SortTarget::Value,
            "VERSION" => SortTarget::Version,
            _ => return Err(unsupported(format!("bad sort target {target}"))),
        };
        let sort_order = match &*order.to_ascii_uppercase() {
            "" => SortOrder::None,
            // This is the natural order, and without a sort etcd reads only up to the limit.
            "ASCEND" if sort_target == SortTarget::Key => SortOrder::None,
            "ASCEND" => SortOrder::Ascend,
            "DESCEND" => SortOrder::Descend,
            _ => return Err(unsupported(format!("bad sort order {order}"))),
        };
        Ok(pb::RangeRequest {
            limit: self.limit,
            revision: self.rev,
            sort_order: sort_order.into(),
            sort_target: sort_target.into(),
            serializable,
            keys_only: self.keys_only,
            count_only: self.count_only,
            min_create_revision: self.min_create_rev.unwrap_or(0),
            max_create_revision: self.max_create_rev.unwrap_or(0),
            min_mod_revision: self.min_mod_rev.unwrap_or(0),
            max_mod_revision: self.max_mod_rev.unwrap_or(0),
            ..range.request()
        })
    }
}

impl Del {
    pub(super) fn request(&self) -> Result<pb::DeleteRangeRequest> {
        Ok(pb::DeleteRangeRequest {
            prev_kv: self.prev_kv,
            ..self.keys.range()?.delete_request()
        })
    }
}

impl Compaction {
    pub(super) async fn run(self, context: &Context) -> Result<()> {
        let revision = integer(&self.revision, 10).map_err(Error::new)?;
        let physical = self.physical;
        let request = pb::CompactionRequest { revision, physical };
        context.call(request).await?;
        let text = format!("compacted revision {revision}");
        context.report(&text, &json!({ "compacted": revision }));
        Ok(())
    }
}

/// v2's `set foo` writes `/foo`. Names such a key, after `keys` have matched none.
async fn mention_v2_path(client: Client, keys: &Keys) {
    let Some(key) = keys.key.to_str() else {
        return;
    };
    let path = clean_path(key);
    if key.is_empty() || path == key {
        return;
    }
    let range = match keys.prefix {
        true => KeyRange::prefix(path.as_bytes()),
        false => KeyRange::single(path.as_bytes()),
    };
    // The result is only a note, so it waits for no quorum, and a failure is ignored.
    let request = pb::RangeRequest {
        limit: 1,
        keys_only: true,
        serializable: true,
        ..range.request()
    };
    if let Ok(response) = client.without_retries().call(request).await
        && let Some(kv) = response.kvs.first()
    {
        errln!(
            "Note: no key matches {}, but {} exists. v2 commands such as `set` start every key \
             with a slash, and v3 commands take a key as it is",
            printable_bytes(key.as_bytes()),
            printable_bytes(&kv.key)
        );
    }
}

pub(super) fn is_serializable(consistency: &str) -> Result<bool> {
    match consistency {
        "l" => Ok(false),
        "s" => Ok(true),
        other => Err(unsupported(format!("unknown consistency flag {other:?}"))),
    }
}

pub(super) fn print_put(printer: Printer, response: &pb::PutResponse) {
    let previous = response.prev_kv.iter();
    let simple = |text: &mut Text| {
        text.line("OK");
        previous.clone().for_each(|kv| text.key_and_value(kv));
    };
    let fields = |text: &mut Text| previous.clone().for_each(|kv| text.kv_fields("Prev", kv));
    printer.response(response, simple, fields);
}

pub(super) fn print_range(printer: Printer, response: &pb::RangeResponse) {
    let simple = |text: &mut Text| response.kvs.iter().for_each(|kv| text.key_and_value(kv));
    printer.response(response, simple, |text| {
        response.kvs.iter().for_each(|kv| text.kv_fields("", kv));
        text.field("More", response.more);
        text.field("Count", response.count);
    });
}

pub(super) fn print_delete(printer: Printer, response: &pb::DeleteRangeResponse) {
    let previous = &response.prev_kvs;
    let simple = |text: &mut Text| {
        text.line(response.deleted);
        previous.iter().for_each(|kv| text.key_and_value(kv));
    };
    printer.response(response, simple, |text| {
        text.field("Deleted", response.deleted);
        previous.iter().for_each(|kv| text.kv_fields("Prev", kv));
    });
}
