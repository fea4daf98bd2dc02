//! Short descriptions of requests, responses and log entries for the diagram.

use std::fmt::Write as _;

use quorate_core::raft::{Entry, Payload};
use quorate_core::store::v3::WatchUpdate;
use quorate_core::store::{
    Body, Command, Compare, Consistency, Content, Event, Filter, Operation, Query, Response, Scope,
    Tree, When,
};
use quorate_core::{LogId, RequestError, V2Index};

use crate::check::consistency::linearizability::Invocation;
use crate::check::v3::request::Access;

const LABEL_CHARS_MAX: usize = 240;

/// A request's description, its key, and whether it is a write.
#[must_use]
pub(crate) fn request(request: &Invocation) -> (String, String, bool) {
    match request {
        Invocation::Write(command) => {
            let (description, key) = self::command(command);
            (description, key, !Access::of(request).is_read())
        }
        Invocation::Read(query) => (read_query(query), query.path.to_string(), false),
    }
}

/// A command's description and key.
#[must_use]
pub(crate) fn command(command: &Command) -> (String, String) {
    let (description, key) = match &command.operation {
        Operation::Put(put) => {
            let path = &put.path;
            let mut description = match (&put.when, &put.content) {
                (_, Content::Kept) => format!("refresh {path}"),
                (When::Always, Content::Directory) => format!("mkdir {path}"),
                (When::Always, Content::Value(value)) => format!("set {path} = {value}"),
                (When::Missing, Content::Value(value)) => format!("create {path} = {value}"),
                (When::Missing, Content::Directory) => format!("create {path}/"),
                (When::Exists, Content::Value(value)) => format!("update {path} = {value}"),
                (When::Exists, Content::Directory) => format!("update {path}/"),
                (When::Matches(_), Content::Value(value)) => format!("swap {path} = {value}"),
                (When::Matches(_), Content::Directory) => format!("swap {path}/"),
            };
            if let When::Matches(compare) = &put.when {
                description += &condition(compare);
            }
            (description, path)
        }
        Operation::Append(append) => {
            let directory = &append.directory;
            let description = match &append.value {
                Some(value) => format!("post {directory}/… = {value}"),
                None => format!("post {directory}/…/"),
            };
            (description, directory)
        }
        Operation::Delete(delete) => {
            let path = &delete.path;
            let description = match &delete.scope {
                Scope::Key => format!("delete {path}"),
                Scope::EmptyDirectory => format!("rmdir {path}"),
                Scope::Tree => format!("delete {path}/**"),
                Scope::Matches(compare) => format!("delete {path}{}", condition(compare)),
            };
            (description, path)
        }
        Operation::V3(call) => return (truncate(format!("v3 {:?}", call.request)), String::new()),
        Operation::Guarded { .. } => return ("guarded write".to_owned(), String::new()),
        Operation::Configure(_) => return ("settings".to_owned(), String::new()),
        Operation::Capacity(it) => return (format!("capacity of {}", it.member), String::new()),
        Operation::Publish(publish) => return (format!("publish {}", publish.name), String::new()),
        Operation::Authorize(edits) => {
            return (truncate(format!("authorize {edits:?}")), String::new());
        }
    };
    let ttl_suffix = command.granted().map(|ttl| format!(" for {ttl:?}"));
    (
        truncate(description + ttl_suffix.as_deref().unwrap_or("")),
        key.to_string(),
    )
}

fn condition(compare: &Compare) -> String {
    let mut text = " if".to_owned();
    if let Some(value) = &compare.value {
        let _ = write!(text, " = {value}");
    }
    if let Some(modified) = &compare.modified {
        let _ = write!(text, " at {modified}");
    }
    text
}

fn read_query(query: &Query) -> String {
    let Query {
        path,
        recursive,
        consistency,
    } = query;
    let recursive_suffix = if *recursive { "/**" } else { "" };
    let local_suffix = match consistency {
        Consistency::Linearizable => String::new(),
        Consistency::Local { at_least } => format!(" locally, ≥ {at_least}"),
    };
    truncate(format!("get {path}{recursive_suffix}{local_suffix}"))
}

/// An entry's description and key.
#[must_use]
pub(crate) fn entry(entry: &Entry) -> (String, String) {
    match &entry.payload {
        Payload::Empty => ("empty".to_owned(), String::new()),
        Payload::Command(command) => self::command(command),
        Payload::Expire { limit, until } => {
            (format!("expire ≤ {limit} due by {until}"), String::new())
        }
        Payload::Configuration(_) => ("configuration".to_owned(), String::new()),
        Payload::Membership(_) => ("membership".to_owned(), String::new()),
        Payload::Renew { since } => (format!("renew since {since}"), String::new()),
    }
}

/// A response's description, and the last entry applied when it was produced.
#[must_use]
pub(crate) fn response(result: &Result<Response, RequestError>) -> (String, Option<LogId>) {
    match result {
        Ok(Response { header, body }) => {
            let text = match body {
                Body::Done => "done".to_owned(),
                Body::Changed(event) => format!("{} at {}", event.action, event.id.index()),
                Body::Found(tree) => tree_summary(tree),
            };
            (truncate(text), Some(header.applied))
        }
        Err(RequestError::Store { header, error }) => {
            (truncate(error.to_string()), Some(header.applied))
        }
        Err(error) => (error.to_string(), None),
    }
}

fn tree_summary(tree: &Tree) -> String {
    let modified = tree.node.modified.index();
    match &tree.node.value {
        Some(value) => format!("{value} of {modified}"),
        None => {
            let names: Vec<_> = tree
                .children
                .iter()
                .take(6)
                .map(|child| child.path.name().escape_ascii().to_string())
                .collect();
            format!("{} children: {}", tree.children.len(), names.join(" "))
        }
    }
}

/// An event, as a watcher sees it.
#[must_use]
pub(crate) fn event(event: &Event) -> String {
    let value = event
        .node
        .value
        .as_ref()
        .filter(|_| !event.action.removes());
    let value = value.map_or(String::new(), |value| format!(" = {value}"));
    let (action, path) = (event.action, &event.path);
    truncate(format!("{action} {path}{value} at {}", event.id.index()))
}

pub(crate) fn v3_update(update: &WatchUpdate) -> String {
    let WatchUpdate::Events(batch) = update else {
        return format!("{update:?}");
    };
    let events = batch.events().map(|event| {
        let action = if event.is_delete { "delete" } else { "put" };
        format!(
            "{action} {} at {}",
            event.kv.key.escape_ascii(),
            event.kv.mod_revision
        )
    });
    truncate(Vec::from_iter(events).join(", "))
}

/// Describes a v2 watch request.
#[must_use]
pub(crate) fn watch(filter: &Filter, since: Option<V2Index>) -> String {
    let recursive_suffix = if filter.recursive { "/**" } else { "" };
    let since = since.map_or("now".to_owned(), |since| since.to_string());
    truncate(format!(
        "watch {}{recursive_suffix} from {since}",
        filter.path
    ))
}

/// Truncates a long label.
#[must_use]
pub(crate) fn truncate(text: String) -> String {
    match text.char_indices().nth(LABEL_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}
