//! Renders a run as a space-time diagram in one self-contained HTML page.
//!
//! The page embeds the run as JSON, together with the scripts in this directory that draw it. Each
//! item is an array of numbers, in the order in which `things.js` decodes them. An enum is
//! the position of its variant, so the scripts must change with the enums.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::{Value, json};

use crate::env::clock::{Time, nanos};
use crate::faults::kind::kinds;
use crate::options::Options;
use crate::run::Report;
use crate::trace::event::Event;
use crate::trace::labels;
use crate::trace::timeline::{
    Band, Change, MESSAGE_KINDS, Mark, Message, Notice, Operation, Progress, Recording, Ring,
    Standing, Timeline, Transfer, Try, Writing,
};
use crate::world::member::node::node_ids;

const PAGE: &str = include_str!("page.html");
const STYLE: &str = include_str!("page.css");
const SCRIPT: [&str; 12] = [
    include_str!("palette.js"),
    include_str!("things.js"),
    include_str!("view.js"),
    include_str!("lanes.js"),
    include_str!("messages.js"),
    include_str!("work.js"),
    include_str!("labels.js"),
    include_str!("overview.js"),
    include_str!("facts.js"),
    include_str!("story.js"),
    include_str!("moving.js"),
    include_str!("page.js"),
];

/// Renders a run that was recorded with a timeline. `replay` is the command that reruns it.
#[must_use]
pub fn page(options: &Options, report: &Report, replay: &str) -> String {
    let data = data(options, report, replay);
    let mut page = String::with_capacity(100_000 + data.len());
    for piece in PAGE.split_inclusive("-->") {
        match piece.rsplit_once("<!--") {
            Some((before, "style-->")) => page.extend([before, STYLE]),
            Some((before, "script-->")) => page.extend([&[before], &SCRIPT[..]].concat()),
            Some((before, "data-->")) => page.extend([before, data.as_str()]),
            Some(_) | None => page.push_str(piece),
        }
    }
    page
}

/// The run as JSON, escaped so that no value can close the enclosing script element.
fn data(options: &Options, report: &Report, replay: &str) -> String {
    let mut json = JsonWriter::default();
    let empty = Recording::default();
    let recording = match &report.timeline {
        Timeline::Off => &empty,
        Timeline::On(recording) => recording,
    };
    json.field("run", report.run.to_string());
    json.field("replay", replay);
    json.field("header", options.to_string());
    json.field("members", options.nodes());
    let ids: Vec<_> = node_ids(options)
        .iter()
        .map(|id| id.0.to_string())
        .collect();
    json.field("ids", ids);
    json.field("clients", options.clients);
    json.field("unit", nanos(options.election_timeout_max()) / 1_000);
    json.field(
        "heartbeat",
        nanos(options.config.heartbeat_interval) / 1_000,
    );
    json.field("end", micros(recording.now));
    json.field("from", micros(recording.span.from));
    json.field("steps", report.steps);
    json.field("failure", failure(report, recording));
    json.field("counters", report.counters.to_string());
    let faults = kinds().map(|kind| (kind.fault.to_string(), json!(kind.what)));
    json.field("faults", Value::Object(faults.collect()));
    json.field("kinds", MESSAGE_KINDS);
    json.ring("messages", &recording.messages, message_json);
    json.ring("standings", &recording.standings, role_json);
    json.ring("progress", &recording.progress, log_indexes_json);
    json.ring("writings", &recording.writings, disk_job_json);
    json.ring("bands", &recording.bands, fault_interval_json);
    json.ring("marks", &recording.marks, point_event_json);
    json.ring("transfers", &recording.transfers, transfer_json);
    json.ring("notices", &recording.notices, notification_json);
    json.list("operations", recording.operations.values(), operation_json);
    json.list(
        "entries",
        &recording.entries,
        |strings, (id, (text, key))| {
            json!([
                id.index.0,
                id.term.0,
                strings.intern(text),
                strings.intern(key)
            ])
        },
    );
    json.end()
}

fn failure(report: &Report, recording: &Recording) -> Value {
    let Some(failure) = &report.failure else {
        return Value::Null;
    };
    let event = match &recording.event {
        None => String::new(),
        Some(Event::Deliver { to, from, .. }) => format!("n{to} receives from n{from}"),
        Some(event) => labels::truncate(format!("{event:?}")),
    };
    json!({
        "id": failure.violation.id,
        "what": failure.violation.what,
        "nodes": failure.violation.nodes,
        "step": failure.step,
        "time": micros(failure.time),
        // The step under which that event is recorded.
        "began": recording.step,
        "event": event,
    })
}

#[derive(Default)]
struct JsonWriter {
    out: String,
    strings: StringTable,
}

#[derive(Default)]
struct StringTable {
    positions: BTreeMap<String, usize>,
    list: Vec<String>,
}

impl StringTable {
    fn intern(&mut self, text: &str) -> usize {
        if let Some(&position) = self.positions.get(text) {
            return position;
        }
        let position = self.list.len();
        self.positions.insert(text.to_owned(), position);
        self.list.push(text.to_owned());
        position
    }
}

impl JsonWriter {
    fn field(&mut self, name: &str, value: impl Serialize) {
        self.out.push(if self.out.is_empty() { '{' } else { ',' });
        self.out.push_str(&format!("\n\"{name}\":{}", json!(value)));
    }

    fn list<T>(
        &mut self,
        name: &str,
        items: impl IntoIterator<Item = T>,
        to_json: impl Fn(&mut StringTable, T) -> Value,
    ) {
        self.out.push_str(&format!(",\n\"{name}\":["));
        let mut comma = "";
        for item in items {
            let json = to_json(&mut self.strings, item);
            self.out.push_str(&format!("{comma}{json}"));
            comma = ",";
        }
        self.out.push(']');
    }

    fn ring<T>(&mut self, name: &str, ring: &Ring<T>, to_json: fn(&mut StringTable, &T) -> Value) {
        self.list(name, ring.iter(), to_json);
        self.field(&format!("{name}_dropped"), ring.dropped());
    }

    fn end(mut self) -> String {
        let strings = json!(self.strings.list);
        self.field("words", strings);
        self.out.push_str("\n}");
        self.out.replace('<', "\\u003c")
    }
}

const fn micros(time: Time) -> u64 {
    time.0 / 1_000
}

fn optional_time(time: Option<Time>) -> Value {
    time.map_or(json!(-1), |time| json!(micros(time)))
}

fn optional_node(node_index: Option<usize>) -> Value {
    node_index.map_or(json!(-1), |node_index| json!(node_index))
}

fn message_json(strings: &mut StringTable, message: &Message) -> Value {
    json!([
        message.from,
        message.to,
        micros(message.sent),
        optional_time(message.arrived),
        message.step,
        message.kind,
        message.term,
        strings.intern(&message.text),
        message.indexes.0,
        message.indexes.1,
        strings.intern(&message.fate)
    ])
}

fn role_json(strings: &mut StringTable, change: &Change<Standing>) -> Value {
    let state = &change.now;
    json!([
        change.node_index,
        micros(change.at),
        change.step,
        state.part as u8,
        state.term,
        optional_node(state.vote),
        optional_node(state.leader),
        strings.intern(&change.why)
    ])
}

fn log_indexes_json(strings: &mut StringTable, change: &Change<Progress>) -> Value {
    let state = &change.now;
    json!([
        change.node_index,
        micros(change.at),
        change.step,
        state.last.index.0,
        state.last.term.0,
        state.persisted,
        state.committed,
        state.applied,
        strings.intern(&change.why)
    ])
}

fn disk_job_json(strings: &mut StringTable, disk_job: &Writing) -> Value {
    let (after, through) = disk_job.indexes;
    json!([
        disk_job.node_index,
        disk_job.job as u8,
        micros(disk_job.from),
        optional_time(disk_job.to),
        disk_job.step,
        disk_job.ended,
        strings.intern(&disk_job.text),
        after,
        through,
        u8::from(disk_job.durable)
    ])
}

fn fault_interval_json(strings: &mut StringTable, interval: &Band) -> Value {
    let to = (interval.to < Time(u64::MAX)).then_some(interval.to);
    let fault = strings.intern(&interval.fault.to_string());
    let text = strings.intern(&interval.text);
    json!([
        interval.node_index,
        fault,
        micros(interval.from),
        optional_time(to),
        text
    ])
}

fn point_event_json(strings: &mut StringTable, mark: &Mark) -> Value {
    json!([
        mark.sign as u8,
        optional_node(mark.node_index),
        micros(mark.at),
        mark.step,
        strings.intern(&mark.text)
    ])
}

fn transfer_json(strings: &mut StringTable, transfer: &Transfer) -> Value {
    json!([
        transfer.from,
        transfer.to,
        micros(transfer.begun),
        optional_time(transfer.ended),
        transfer.step,
        u8::from(transfer.arrived),
        strings.intern(&transfer.text)
    ])
}

fn notification_json(strings: &mut StringTable, notification: &Notice) -> Value {
    let text = strings.intern(&notification.text);
    let (at, index) = (micros(notification.at), notification.index);
    json!([
        notification.client,
        notification.node_index,
        at,
        notification.step,
        text,
        index
    ])
}

fn operation_json(strings: &mut StringTable, operation: &Operation) -> Value {
    let tries: Vec<_> = operation
        .tries
        .iter()
        .map(|attempt| attempt_json(strings, attempt))
        .collect();
    json!([
        operation.client,
        operation.number & u64::from(u32::MAX),
        micros(operation.begun),
        optional_time(operation.over),
        operation.step,
        u8::from(operation.writes),
        strings.intern(&operation.asked),
        strings.intern(&operation.key),
        operation.outcome as u8,
        strings.intern(&operation.answer),
        operation.at.map_or(0, |at| at.index.0),
        operation.at.map_or(0, |at| at.term.0),
        tries
    ])
}

fn attempt_json(strings: &mut StringTable, attempt: &Try) -> Value {
    json!([
        attempt.node_index,
        micros(attempt.asked),
        optional_time(attempt.arrived),
        optional_time(attempt.answered),
        optional_time(attempt.ended),
        strings.intern(&attempt.text)
    ])
}
