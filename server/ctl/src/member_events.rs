//! `events`: the starts, restores, elections and findings of all members, oldest first.

use std::fmt::Alignment;
use std::io::{self, IsTerminal as _};

use clap::Args;
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;
use unicode_width::UnicodeWidthStr as _;

use crate::client::{Client, Request};
use crate::columns::pad;
use crate::error::Result;
use crate::history::point::{Point, now_ms};
use crate::options::Options;
use crate::output::{self, errln, outln, printable};
use crate::survey::COLLECTION_TIMEOUT;

/// With less width for the text, the terminal's own wrapping is easier to read.
const TEXT_WIDTH_MIN: usize = 20;

#[derive(Args)]
pub(crate) struct Events {
    /// Show only the events since this long ago or this time: 2h, 2026-01-31T14:05:00Z
    #[arg(long = "since", value_name = "TIME", value_parser = parse_since)]
    since_ms: Option<i64>,
}

#[derive(Deserialize, Serialize)]
struct Document {
    events: Vec<Event>,
    missing: Vec<Missing>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct Event {
    time_ms: i64,
    kind: String,
    members: Vec<String>,
    text: String,
}

#[derive(Deserialize, Serialize)]
struct Missing {
    name: String,
    error: String,
}

impl Events {
    pub(crate) async fn run(self, options: &Options) -> Result<()> {
        let request = Request::get("/admin/events").timeout(COLLECTION_TIMEOUT);
        let client = Client::new(options).await?;
        let mut all: Document = client.send(request).await?.admin_json()?;
        if let Some(since_ms) = self.since_ms {
            all.events.retain(|it| it.time_ms >= since_ms);
        }
        if options.is_json() {
            output::json(&all);
        } else {
            print(&all.events);
        }
        for Missing { name, error } in all.missing {
            errln!("Warning: the events of {name} are missing, because {error}");
        }
        Ok(())
    }
}

fn parse_since(text: &str) -> std::result::Result<i64, &'static str> {
    let time = Point::parse(text).ok().and_then(|it| it.time(now_ms()));
    time.ok_or("expected a duration such as 2h, or a time such as 2026-01-31T14:05:00Z")
}

fn print(events: &[Event]) {
    let source = |event: &Event| match &event.members[..] {
        [only] => printable(only),
        several => format!("({})", several.len()),
    };
    let width = events
        .iter()
        .map(|it| source(it).width())
        .max()
        .unwrap_or(0);
    let size = crossterm::terminal::size()
        .ok()
        .filter(|_| io::stdout().is_terminal());
    let mut last_date = None;
    for event in events {
        let time = OffsetDateTime::from_unix_timestamp(event.time_ms / 1000);
        let time = time.unwrap_or(OffsetDateTime::UNIX_EPOCH);
        if last_date.replace(time.date()) != Some(time.date()) {
            outln!("{} UTC", time.date());
        }
        let (hour, minute, second) = time.to_hms();
        let source = pad(&source(event), width, Alignment::Left);
        let kind = printable(&event.kind);
        let start = format!("{hour:02}:{minute:02}:{second:02}  {source}  {kind:8}  ");
        let indent = start.width();
        let text_width = size.and_then(|(columns, _)| usize::from(columns).checked_sub(indent));
        let text_width = text_width.filter(|&it| it >= TEXT_WIDTH_MIN);
        let lines = wrap(&printable(&event.text), text_width.unwrap_or(usize::MAX));
        outln!("{start}{}", lines.join(&format!("\n{:indent$}", "")));
    }
}

fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines = Vec::<String>::new();
    for word in text.split(' ') {
        match lines.last_mut() {
            Some(line) if line.len() + word.len() < width => *line += &format!(" {word}"),
            Some(_) | None => lines.push(word.to_owned()),
        }
    }
    lines
}
