//! `du`: which prefixes and keys fill a cluster or a backup file.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::{Args, value_parser};
use http_body_util::BodyExt as _;
use quorate_client::ResponseBody;
use quorate_core::store::backup::Record;
use quorate_health::usage::{Breakdown, Entry, Space, SpaceQuery, Tally};
use quorate_util::text::{byte_size, counted};
use tokio::time::timeout;

use crate::atomic_file::in_file;
use crate::client::{Client, Request};
use crate::error::{Error, Result};
use crate::limit;
use crate::options::Options;
use crate::output::{self, errln, outln, printable};
use crate::snapshot::input::Input;

const KEYS_SHOWN: usize = 5;

/// The time without progress.
const TIMEOUT_MIN: Duration = Duration::from_secs(60);

/// A count starts over if its member fails, or if users change meanwhile.
const ATTEMPTS: usize = 3;

#[derive(Args)]
pub(crate) struct Du {
    /// Count only the keys that start with this
    prefix: Option<OsString>,
    /// List the prefixes down to this many levels below PREFIX
    #[arg(long, value_name = "N", default_value_t = 2)]
    #[arg(value_parser = value_parser!(u8).range(..=64))]
    depth: u8,
    /// List this many prefixes
    #[arg(long, value_name = "N", default_value_t = 20)]
    #[arg(value_parser = value_parser!(u16).range(..=1000))]
    limit: u16,
    /// Read a quorate backup or an etcd snapshot instead of a cluster
    #[arg(long)]
    file: Option<PathBuf>,
}

impl Du {
    pub(crate) async fn run(self, options: &Options) -> Result<()> {
        let query = SpaceQuery {
            prefix: self.prefix.unwrap_or_default().into_vec(),
            depth: self.depth.into(),
            limit: self.limit.into(),
        };
        let space = match &self.file {
            Some(path) => of_file(path, query)?,
            None => of_cluster(options, &query).await?,
        };
        if options.is_json() {
            output::json(&space);
        } else {
            print(&space);
        }
        Ok(())
    }
}

async fn of_cluster(options: &Options, query: &SpaceQuery) -> Result<Space> {
    let limit = options.total_timeout.max(TIMEOUT_MIN);
    let request = Request::get("/admin/du")
        .query("prefix", STANDARD.encode(&query.prefix))
        .query("depth", query.depth)
        .query("limit", query.limit)
        .query("history", true)
        .query("progress", true)
        .timeout(limit);
    let client = Client::connect(options).await?;
    let mut attempts = 1..ATTEMPTS;
    loop {
        let response = client.begin(request.clone()).await?;
        if !response.status().is_success() {
            return client.read(response).await?.admin_json();
        }
        match follow(response.into_body(), limit).await {
            Err(error) if error.is_transient() && attempts.next().is_some() => {}
            result => return result,
        }
    }
}

/// Shows the lines that report progress, and returns the result that follows them.
async fn follow(mut body: ResponseBody, limit: Duration) -> Result<Space> {
    let (progress, mut unread) = (output::count_progress("Counting", None), Vec::new());
    loop {
        let Some(end) = unread.iter().position(|&byte| byte == b'\n') else {
            let stalled = |_| Error::unavailable(format!("the count has stalled for {limit:?}"));
            let frame = timeout(limit, body.frame()).await.map_err(stalled)?;
            let frame = frame.ok_or_else(|| Error::unavailable("the response is incomplete"))?;
            unread.extend(
                frame
                    .map_err(Error::unavailable)?
                    .into_data()
                    .unwrap_or_default(),
            );
            continue;
        };
        let line: serde_json::Value = serde_json::from_slice(&unread[..end]).map_err(Error::new)?;
        unread.drain(..=end);
        match (line["visited"].as_u64(), line["error"].as_str()) {
            (Some(keys), _) => progress.set_position(keys),
            (None, Some(error)) => return Err(Error::unavailable(error)),
            (None, None) => return serde_json::from_value(line).map_err(Error::new),
        }
    }
}

fn of_file(path: &Path, query: SpaceQuery) -> Result<Space> {
    let (mut tally, mut space) = (Tally::new(query), Space::default());
    for record in Input::open(path, false)?.into_contents().records {
        let record = record.map_err(in_file(path))?;
        if let Record::Kv { kv, .. } = &record {
            tally.add_key(&kv.key, kv.value.len());
        } else if let Record::Key { node, value, .. } = &record {
            tally.add_key(&node.path, value.len());
        }
    }
    space.keys = tally.finish();
    Ok(space)
}

fn print(space: &Space) {
    let (keys, size) = (
        counted(space.keys.count, "key"),
        byte_size(space.keys.bytes),
    );
    match space.quota_bytes {
        Some(quota) => outln!("Keys: {size} in {keys}; the quota is {}", byte_size(quota)),
        None => outln!("Keys: {size} in {keys}"),
    }
    print_tables(&space.keys, "KEYS", "LARGEST KEYS");
    if !space.limits.is_empty() {
        outln!("");
        limit::print(&space.limits);
    }
    if let Some(history) = &space.history {
        let about = if history.is_estimate { "about " } else { "" };
        let (changes, size) = (history.changes.count, byte_size(history.changes.bytes));
        outln!("\nHistory: {about}{size} in {}", counted(changes, "change"));
        print_tables(&history.changes, "CHANGES", "BUSIEST KEYS");
    }
    if let Some(error) = &space.history_error {
        errln!("Warning: {}", printable(error));
    }
}

fn print_tables(all: &Breakdown, unit: &str, keys_heading: &str) {
    let row = |entry: &Entry| {
        let share = format!("{:.0}%", 100.0 * entry.bytes as f64 / all.bytes as f64);
        vec![
            byte_size(entry.bytes),
            share,
            entry.count.to_string(),
            entry.name.clone(),
        ]
    };
    let largest = &all.largest[..all.largest.len().min(KEYS_SHOWN)];
    for (heading, entries) in [("PREFIX", &all.prefixes[..]), (keys_heading, largest)] {
        if !entries.is_empty() {
            let rows = Vec::from_iter(entries.iter().map(row));
            outln!("");
            output::table(&["SIZE", "SHARE", unit, heading], &rows);
        }
    }
}
