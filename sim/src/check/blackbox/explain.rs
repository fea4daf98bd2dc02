//! Describes why a history is not linearizable.

use std::fmt::Write;

use quorate_core::store::{Body, Operation, Path, Scope, Tree};

use super::super::linearizability::Invocation;
use super::history::{History, Record};
use super::intern::PathId;
use super::prepare::{Clocks, Depth, Op, Prepared};
use super::search::{DeadEnd, Outcome, Search};
use super::spec::{Answer, Shown};
use crate::env::clock::Time;

/// How many operations to show before the ones that cannot be linearized.
const BEFORE_MAX: usize = 24;

/// Returns the violated property, and a description of the shortest prefix of the history that is
/// not linearizable in the partition of `top`.
pub(super) fn told(
    history: &History,
    clocks: &Clocks,
    whole: bool,
    top: &Path,
) -> (&'static str, String) {
    let answers = history
        .records()
        .iter()
        .filter_map(|record| record.answer.as_ref());
    let mut ends: Vec<Time> = answers.map(|(at, _)| *at).collect();
    ends.sort_unstable();
    // Binary search works because extending a non-linearizable prefix cannot make it valid.
    let legal =
        ends.partition_point(|&end| stuck(&history.until(end), clocks, whole, top).is_none());
    let cut = ends
        .get(legal)
        .map_or_else(|| history.clone(), |&end| history.until(end));
    let (prepared, stuck) = stuck(&cut, clocks, whole, top).unwrap_or_else(|| {
        let prepared = Prepared::new(history, clocks, whole, Depth::Sighted);
        (prepared, DeadEnd::default())
    });
    text(&cut, &prepared, top, &stuck)
}

/// Where the search in the partition of `top` gets stuck, if it does.
fn stuck(
    history: &History,
    clocks: &Clocks,
    whole: bool,
    top: &Path,
) -> Option<(Prepared, DeadEnd)> {
    let prepared = Prepared::new(history, clocks, whole, Depth::Sighted);
    let found = prepared.partitions.iter();
    let mut found = found.filter(|(partition, _)| prepared.names.place(**partition).path == *top);
    let (_, ops) = found.next()?;
    match Search::new(&prepared, ops).run(&[]) {
        Outcome::Illegal(stuck) => {
            // Convert indexes in the partition to indexes in the whole history.
            let blocked = stuck.blocked.iter().map(|&op| ops[op]).collect();
            let stuck = DeadEnd { blocked, ..stuck };
            Some((prepared, stuck))
        }
        Outcome::Legal | Outcome::Undecided => None,
    }
}

fn text(
    history: &History,
    prepared: &Prepared,
    top: &Path,
    stuck: &DeadEnd,
) -> (&'static str, String) {
    let records = history.records();
    let blocked: Vec<&Op> = stuck.blocked.iter().map(|&op| &prepared.ops[op]).collect();
    let is_of_a_directory = blocked.iter().any(|op| is_wide(&records[op.record]));
    let id = if is_of_a_directory { "L2" } else { "L1" };
    let mut description = format!(
        "the history of {top} is not linearizable: after {} operations, none of these fits:",
        stuck.placed
    );
    for op in &blocked {
        match &op.answer {
            Answer::Gap(index, paths) => gap(&mut description, prepared, *index, paths),
            Answer::Found(_) | Answer::Changed(_) | Answer::Refused(_) | Answer::Unseen(_) => {
                line(&mut description, &records[op.record]);
            }
        }
    }
    let concerned = blocked
        .iter()
        .fold(0, |all, op| all | prepared.names.place(op.ask.path()).own);
    let is_before = |op: &&Op| {
        let place = prepared.names.place(op.ask.path());
        let is_near = concerned & (place.way | place.tree) != 0;
        let is_gap = matches!(op.answer, Answer::Gap(..));
        let is_here = top.is_root() || prepared.names.place(place.top).path == *top;
        is_here && is_near && !is_gap && !blocked.iter().any(|other| other.record == op.record)
    };
    let mut before: Vec<&Op> = prepared.ops.iter().filter(is_before).collect();
    before.sort_by_key(|op| (op.returned.min(u64::MAX - 1), op.record));
    before.dedup_by_key(|op| op.record);
    let from = before.len().saturating_sub(BEFORE_MAX);
    description.push_str("\n  last operations on this path, its ancestors and descendants:");
    for op in &before[from..] {
        line(&mut description, &records[op.record]);
    }
    (id, description)
}

fn line(description: &mut String, record: &Record) {
    let end = record
        .answer
        .as_ref()
        .map_or_else(|| "never".to_owned(), |(at, _)| at.to_string());
    let _ = write!(
        description,
        "\n    client {} from {} to {end}: {}\n      {}",
        record.client,
        record.invoked,
        asked(record),
        answer(record)
    );
}

fn gap(
    description: &mut String,
    prepared: &Prepared,
    index: u64,
    paths: &[(PathId, Option<Shown>)],
) {
    let _ = write!(
        description,
        "\n    the unknown write at index {index}, observed as"
    );
    for &(path, _) in paths {
        let _ = write!(description, " {}", prepared.names.place(path).path);
    }
}

fn asked(record: &Record) -> String {
    match &record.asked {
        Invocation::Read(query) => {
            let how = if query.recursive {
                "recursive read of"
            } else {
                "read"
            };
            format!("{how} {}", query.path)
        }
        Invocation::Write(command) => match &command.client {
            Some(id) => format!("{:?}, as {id:?}", command.operation),
            None => format!("{:?}", command.operation),
        },
    }
}

fn answer(record: &Record) -> String {
    match &record.answer {
        None => format!(
            "no response; delivered {} times, rejected {} times",
            record.handed_in, record.refused
        ),
        Some((_, Ok(Body::Changed(event)))) => event.to_string(),
        Some((_, Ok(Body::Done))) => "done".to_owned(),
        Some((_, Ok(Body::Found(tree)))) => {
            let mut text = String::from("found");
            listing(&mut text, tree);
            text
        }
        Some((_, Err(error))) => format!("{error}, at {}", error.revision),
    }
}

fn listing(text: &mut String, tree: &Tree) {
    let _ = write!(text, " {} {};", tree.path, tree.node);
    for child in &tree.children {
        listing(text, child);
    }
}

/// Whether the operation concerns a directory.
fn is_wide(record: &Record) -> bool {
    match &record.asked {
        Invocation::Read(_) => matches!(
            &record.answer,
            Some((_, Ok(Body::Found(tree)))) if tree.node.is_directory()
        ),
        Invocation::Write(command) => match &command.operation {
            Operation::Put(put) => put.content == quorate_core::store::Content::Directory,
            Operation::Append(_) => true,
            Operation::Delete(delete) => {
                matches!(delete.scope, Scope::Tree | Scope::EmptyDirectory)
            }
            Operation::Configure(_)
            | Operation::Publish(_)
            | Operation::Authorize(_)
            | Operation::V3(_)
            | Operation::Guarded { .. } => false,
        },
    }
}
