//! `history`: lists the changes to a prefix with their times. `undo` shares its submodules.

pub(crate) mod filter;
pub(crate) mod pages;
pub(crate) mod point;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use serde_json::{Value, json};

use crate::client::Client;
use crate::error::Result;
use crate::options::Options;
use crate::output::{self, errln, outln, printable_bytes};
use filter::KeyFilter;
use pages::{Change, Kind, Next, Pages, resolve};
use point::{Point, format_time};

/// The most bytes of a value in a line of text.
const EXCERPT_BYTES: usize = 60;

#[derive(Args)]
pub(crate) struct History {
    #[command(flatten)]
    keys: KeyFilter,
    /// Start at this revision, time (RFC 3339) or duration before now [default: the oldest]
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
        let from = match self.since {
            None => None,
            Some(Point::Revision(revision)) => Some(revision),
            Some(time) => match resolve(&client, time).await? {
                Ok(revision) => Some(revision.saturating_add(1)),
                Err(unknown) => {
                    errln!("Warning: {unknown}; starting at the oldest change");
                    None
                }
            },
        };
        let mut pages = Pages::new(&client, self.keys.range(), from);
        pages.has_values = !self.keys_only;
        if let Some(until) = self.until {
            pages.to = resolve(&client, until).await??;
        }
        let mut remaining = self.limit.unwrap_or(usize::MAX);
        while remaining > 0 {
            match pages.next().await? {
                Next::Changes(changes) => {
                    let selected = changes.iter().filter(|it| self.selects(it));
                    for change in selected.take(remaining) {
                        self.print(options, change);
                        remaining -= 1;
                    }
                }
                Next::Gap(reason) => errln!("Warning: {reason}"),
                Next::End => break,
            }
        }
        Ok(())
    }

    fn selects(&self, change: &Change) -> bool {
        // Matters only if the revision at `--since` was unknown.
        let is_early = matches!(
            (self.since, change.time_ms),
            (Some(Point::Time(since)), Some(time)) if time < since
        );
        !is_early && self.keys.contains(&change.kv.key)
    }

    fn print(&self, options: &Options, change: &Change) {
        let kind = match (change.kind, &change.previous) {
            (Kind::Put, None) => "create",
            (Kind::Put, Some(_)) => "update",
            (Kind::Delete, _) if change.expired => "expire",
            (Kind::Delete, _) => "delete",
        };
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

/// Sets the field `name`, or `nameBase64` if the bytes are not UTF-8.
pub(crate) fn set_bytes(object: &mut Value, name: &str, bytes: Option<&[u8]>) {
    let Some(bytes) = bytes else {
        return;
    };
    match str::from_utf8(bytes) {
        Ok(text) => object[name] = text.into(),
        Err(_) => object[format!("{name}Base64")] = STANDARD.encode(bytes).into(),
    }
}

/// A value for a line of text: its start if it is text, and its size unless that is all of it.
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
