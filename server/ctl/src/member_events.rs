//! `events`: the starts, elections and findings of all members, oldest first.

use std::io::{self, IsTerminal as _};

use http::StatusCode;
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;

use crate::client::{Client, Request};
use crate::error::{Error, Result, exit};
use crate::options::Options;
use crate::output::{self, errln, outln, printable};
use crate::survey::COLLECTION_TIMEOUT;

/// With less width for the text, the terminal's own wrapping is easier to read.
const TEXT_WIDTH_MIN: usize = 20;

#[derive(Deserialize, Serialize)]
struct Events {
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

pub(crate) async fn run(options: &Options) -> Result<()> {
    let request = Request::get("/admin/events").timeout(COLLECTION_TIMEOUT);
    let response = Client::new(options).await?.send(request).await?;
    if response.status == StatusCode::NOT_FOUND {
        let message = "this command needs a quorate server that is newer than 0.4.0";
        return Err(Error::new(message).with_exit(exit::REQUEST_FAILED));
    }
    let all: Events = response.json()?;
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

fn print(events: &[Event]) {
    let source = |event: &Event| match &event.members[..] {
        [only] => printable(only),
        several => format!("({})", several.len()),
    };
    let width = events
        .iter()
        .map(|it| source(it).chars().count())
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
        let (source, kind) = (source(event), printable(&event.kind));
        let start = format!("{hour:02}:{minute:02}:{second:02}  {source:width$}  {kind:8}  ");
        let indent = start.chars().count();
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
