//! `history`: lists the changes to a prefix with their times. `undo` shares its submodules.

pub(crate) mod advice;
pub(crate) mod filter;
pub(crate) mod neighbors;
pub(crate) mod pages;
pub(crate) mod point;
pub(crate) mod resolve;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use serde_json::{Value, json};

use crate::client::Client;
use crate::error::{Error, Result, exit};
use crate::options::Options;
use crate::output::{self, errln, outln, printable_bytes};
use filter::KeyFilter;
use pages::{Change, Kind, Next, Pages};
use point::{Point, format_time};
use resolve::{Resolver, advice_for_revision};

const EXCERPT_BYTES: usize = 60;

#[derive(Args)]
pub(crate) struct History {
    #[command(flatten)]
    keys: KeyFilter,
    /// Start at this revision, time or duration before now [default: the oldest]
    #[arg(long, value_name = "POINT", value_parser = Point::parse)]
    since: Option<Point>,
    /// End at this revision, time or duration before now [default: now]
    #[arg(long, value_name = "POINT", value_parser = Point::parse)]
    until: Option<Point>,
    /// Stop after this many changes
    #[arg(long, value_name = "N")]
    limit: Option<usize>,
    /// Leave out the values
    #[arg(long)]
    keys_only: bool,
}

impl History {
    pub(crate) async fn run(self, options: &Options) -> Result<()> {
        self.keys.check()?;
        let client = Client::connect(options).await?;
        let resolver = Resolver::new(&client, &self.keys, [self.since, self.until]).await?;
        // If the server cannot convert `--since` to a revision, changes are filtered by this time.
        let mut earliest_ms = None;
        let from = match self.since {
            None => None,
            Some(Point::Revision(revision)) => Some(revision),
            Some(time) => match resolver.resolve("--since", time).await? {
                Ok(found) => Some(found.revision.saturating_add(1)),
                Err(unknown) => {
                    errln!("Warning: {unknown}; starting at the oldest change");
                    earliest_ms = resolver.time(time);
                    None
                }
            },
        };
        let mut pages = Pages::new(&client, self.keys.range(), from);
        pages.has_values = !self.keys_only;
        if let Some(until) = self.until {
            let found = resolver
                .resolve("--until", until)
                .await?
                .map_err(|unknown| {
                    let command = advice::command_line("");
                    let message =
                        format!("{unknown}. This lists the changes up to now:\n  {command}");
                    Error::new(message).with_exit(exit::REQUEST_FAILED)
                });
            pages.to = found?.revision;
        }
        let selects = |change: &&Change| {
            let is_early = change.time_ms.is_some() && change.time_ms < earliest_ms;
            !is_early && self.keys.contains(&change.kv.key)
        };
        let mut remaining = self.limit.unwrap_or(usize::MAX);
        while remaining > 0 {
            match pages.next().await? {
                Next::Changes(changes) => {
                    let selected = changes.iter().filter(selects);
                    for change in selected.take(remaining) {
                        self.print(options, change);
                        remaining -= 1;
                    }
                }
                Next::Gap(reason) => errln!("Warning: {reason}"),
                Next::End => break,
            }
        }
        for (flag, point) in [("--since", self.since), ("--until", self.until)] {
            if let (Some(Point::Revision(revision)), Some(current)) = (point, pages.current)
                && revision > current
            {
                let advice = advice_for_revision(revision);
                errln!(
                    "Warning: {flag} {revision} is after the current revision {current}; {advice}"
                );
            }
        }
        Ok(())
    }

    fn print(&self, options: &Options, change: &Change) {
        let kind = change.action();
        let (kv, time) = (&change.kv, change.time_ms.and_then(format_time));
        let value = (change.kind == Kind::Put && !self.keys_only).then_some(&kv.value);
        if !options.is_json() {
            let value = value.map(|value| format!(" = {}", excerpt(value)));
            return outln!(
                "{:24}  {}  {kind}  {}{}",
                time.as_deref().unwrap_or("unknown"),
                change.revision,
                printable_bytes(&kv.key),
                value.unwrap_or_default()
            );
        }
        let mut line = json!({ "revision": change.revision, "time": time, "type": kind });
        let previous = change.previous.as_ref().filter(|_| !self.keys_only);
        set_bytes(&mut line, "key", Some(&kv.key));
        set_bytes(&mut line, "value", value.map(|it| &it[..]));
        set_bytes(&mut line, "prevValue", previous.map(|it| &it.value[..]));
        if kv.lease != 0 {
            line["lease"] = format!("{:016x}", kv.lease).into();
        }
        output::json(&line);
    }
}

pub(crate) fn set_bytes(object: &mut Value, name: &str, bytes: Option<&[u8]>) {
    let Some(bytes) = bytes else {
        return;
    };
    match str::from_utf8(bytes) {
        Ok(text) => object[name] = text.into(),
        Err(_) => object[format!("{name}Base64")] = STANDARD.encode(bytes).into(),
    }
}

pub(crate) fn excerpt(value: &[u8]) -> String {
    let size = value.len();
    match str::from_utf8(value) {
        Ok(text) if !text.contains('\0') => {
            let end = (0..=EXCERPT_BYTES).rfind(|&end| text.is_char_boundary(end));
            match text.split_at(end.unwrap_or(0)) {
                (all, "") => output::printable(all),
                (start, _) => format!("{}... ({size} bytes)", output::printable(start)),
            }
        }
        Ok(_) | Err(_) => format!("(binary, {size} bytes)"),
    }
}
