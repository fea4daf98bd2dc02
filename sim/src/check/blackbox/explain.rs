//! Describes why a history is not linearizable in the partition `top`.

use std::fmt::Write;

use quorate_core::store::{Body, Path, Tree};

use super::super::consistency::linearizability::{self, Invocation};
use super::history::{History, Record};
use super::intern::PathId;
use super::prepare::{Clocks, Inference, Op, Prepared};
use super::search::{DeadEnd, Outcome, Search};
use super::spec::{NodeView, Observed};
use crate::env::clock::Time;

/// How many related operations a report shows after those that cannot be linearized.
const CONTEXT_MAX: usize = 24;

/// Returns the violated property, and describes the shortest prefix that is not linearizable.
pub(super) fn describe_violation(
    history: &History,
    clocks: &Clocks,
    single_partition: bool,
    top: &Path,
) -> (&'static str, String) {
    let responses = history
        .records()
        .iter()
        .filter_map(|record| record.answer.as_ref());
    let mut return_times: Vec<Time> = responses.map(|(at, _)| *at).collect();
    return_times.sort_unstable();
    // Binary search works because extending a non-linearizable prefix cannot make it valid.
    let valid_prefixes = return_times.partition_point(|&end| {
        find_dead_end(&history.until(end), clocks, single_partition, top).is_none()
    });
    let prefix = return_times
        .get(valid_prefixes)
        .map_or_else(|| history.clone(), |&end| history.until(end));
    let (prepared, dead_end) = find_dead_end(&prefix, clocks, single_partition, top)
        .unwrap_or_else(|| {
            let prepared = Prepared::new(history, clocks, single_partition, Inference::Full);
            (prepared, DeadEnd::default())
        });
    format_report(&prefix, &prepared, top, &dead_end)
}

fn find_dead_end(
    history: &History,
    clocks: &Clocks,
    single_partition: bool,
    top: &Path,
) -> Option<(Prepared, DeadEnd)> {
    let prepared = Prepared::new(history, clocks, single_partition, Inference::Full);
    let partitions = prepared.partitions.iter();
    let mut partitions =
        partitions.filter(|(partition, _)| prepared.interner.info(**partition).path == *top);
    let (_, ops) = partitions.next()?;
    match Search::new(&prepared, ops).run(&[]) {
        Outcome::NotLinearizable(dead_end) => {
            let blocked = dead_end.blocked.iter().map(|&op| ops[op]).collect();
            let dead_end = DeadEnd {
                blocked,
                ..dead_end
            };
            Some((prepared, dead_end))
        }
        Outcome::Linearizable | Outcome::Undecided => None,
    }
}

/// Returns L1 for keys or L2 for directories, and lists the operations that cannot come next.
fn format_report(
    history: &History,
    prepared: &Prepared,
    top: &Path,
    dead_end: &DeadEnd,
) -> (&'static str, String) {
    let records = history.records();
    let blocked: Vec<&Op> = dead_end
        .blocked
        .iter()
        .map(|&op| &prepared.ops[op])
        .collect();
    let has_directory = blocked
        .iter()
        .any(|op| concerns_directory(&records[op.record]));
    let id = if has_directory { "L2" } else { "L1" };
    let mut description = format!(
        "the history of {top} is not linearizable: after {} operations, none of these fits:",
        dead_end.placed
    );
    for op in &blocked {
        match &op.observed {
            Observed::Gap(index, paths) => write_gap(&mut description, prepared, *index, paths),
            Observed::Found(_)
            | Observed::Changed(_)
            | Observed::Refused(_)
            | Observed::Unacknowledged(_) => {
                write_record(&mut description, &records[op.record]);
            }
        }
    }
    let blocked_paths = blocked.iter().fold(0, |all, op| {
        all | prepared.interner.info(op.request.path()).bit
    });
    let is_related = |op: &&Op| {
        let info = prepared.interner.info(op.request.path());
        let shares_path = blocked_paths & (info.ancestry | info.subtree) != 0;
        let is_gap = matches!(op.observed, Observed::Gap(..));
        let is_in_partition = top.is_root() || prepared.interner.info(info.top).path == *top;
        is_in_partition
            && shares_path
            && !is_gap
            && !blocked.iter().any(|other| other.record == op.record)
    };
    let mut related: Vec<&Op> = prepared.ops.iter().filter(is_related).collect();
    related.sort_by_key(|op| (op.returned.min(u64::MAX - 1), op.record));
    related.dedup_by_key(|op| op.record);
    let from = related.len().saturating_sub(CONTEXT_MAX);
    description.push_str("\n  last operations on this path, its ancestors and descendants:");
    for op in &related[from..] {
        write_record(&mut description, &records[op.record]);
    }
    (id, description)
}

fn write_record(description: &mut String, record: &Record) {
    let end = record
        .answer
        .as_ref()
        .map_or_else(|| "never".to_owned(), |(at, _)| at.to_string());
    let _ = write!(
        description,
        "\n    client {} from {} to {end}: {}\n      {}",
        record.client,
        record.invoked,
        format_request(record),
        format_response(record)
    );
}

/// Describes a *gap*: a v2 index that responses show, but that no acknowledged write has.
fn write_gap(
    description: &mut String,
    prepared: &Prepared,
    index: u64,
    paths: &[(PathId, Option<NodeView>)],
) {
    let _ = write!(
        description,
        "\n    the unknown write at index {index}, observed as"
    );
    for &(path, _) in paths {
        let _ = write!(description, " {}", prepared.interner.info(path).path);
    }
}

fn format_request(record: &Record) -> String {
    match &record.asked {
        Invocation::Read(query) => {
            let kind = if query.recursive {
                "recursive read of"
            } else {
                "read"
            };
            format!("{kind} {}", query.path)
        }
        Invocation::Write(command) => match &command.client {
            Some(id) => format!("{:?}, as {id:?}", command.operation),
            None => format!("{:?}", command.operation),
        },
    }
}

fn format_response(record: &Record) -> String {
    match &record.answer {
        None => format!(
            "no response; delivered {} times, rejected {} times",
            record.handed_in, record.refused
        ),
        Some((_, Ok(Body::Changed(event)))) => event.to_string(),
        Some((_, Ok(Body::Done))) => "done".to_owned(),
        Some((_, Ok(Body::Found(tree)))) => {
            let mut text = String::from("found");
            write_listing(&mut text, tree);
            text
        }
        Some((_, Err(error))) => format!("{error}, at {}", error.revision),
    }
}

fn write_listing(text: &mut String, tree: &Tree) {
    let _ = write!(text, " {} {};", tree.path, tree.node);
    for child in &tree.children {
        write_listing(text, child);
    }
}

fn concerns_directory(record: &Record) -> bool {
    match &record.asked {
        Invocation::Read(_) => matches!(
            &record.answer,
            Some((_, Ok(Body::Found(tree)))) if tree.node.is_directory()
        ),
        Invocation::Write(command) => linearizability::concerns_directory(&command.operation),
    }
}
