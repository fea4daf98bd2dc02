//! The optional human-readable event log.

use std::collections::VecDeque;

use quorate_core::protocol::PeerMessage;
use quorate_core::replica::{Input, Output, Reply};

use super::labels;
use crate::env::clock::Time;

/// The number of lines kept for a failure report.
pub const FAILURE_LOG_LINES: usize = 20_000;

/// The event log.
#[derive(Debug, Default)]
pub enum Log {
    /// Logging is disabled.
    #[default]
    Off,
    /// The most recent lines, up to the given limit.
    Keep(usize, VecDeque<Line>),
}

/// One line.
#[derive(Clone, Debug)]
pub struct Line {
    nodes: Vec<usize>,
    text: String,
}

impl Log {
    /// A log that keeps the last `lines_max` lines.
    #[must_use]
    pub(crate) const fn new(lines_max: usize) -> Self {
        match lines_max {
            0 => Self::Off,
            lines_max => Self::Keep(lines_max, VecDeque::new()),
        }
    }

    /// Logs an event that concerns `nodes`.
    pub(crate) fn line(
        &mut self,
        now: Time,
        step: u64,
        nodes: &[usize],
        description: impl FnOnce() -> String,
    ) {
        if let Self::Keep(lines_max, lines) = self {
            if lines.len() == *lines_max {
                lines.pop_front();
            }
            lines.push_back(Line {
                nodes: nodes.to_vec(),
                text: format!("{step:>8} {now} {}", description()),
            });
        }
    }

    /// Changes the text of every line.
    pub(crate) fn rewrite(&mut self, change: impl Fn(&str) -> String) {
        if let Self::Keep(_, lines) = self {
            lines
                .iter_mut()
                .for_each(|line| line.text = change(&line.text));
        }
    }

    /// The last `count` lines that concern `nodes`, or any node if `nodes` is empty.
    #[must_use]
    pub fn last(&self, nodes: &[usize], count: usize) -> Vec<&str> {
        let Self::Keep(_, lines) = self else {
            return Vec::new();
        };
        let is_relevant =
            |line: &&Line| nodes.is_empty() || line.nodes.iter().any(|node| nodes.contains(node));
        let mut last: Vec<&str> = lines
            .iter()
            .rev()
            .filter(is_relevant)
            .take(count)
            .map(|line| line.text.as_str())
            .collect();
        last.reverse();
        last
    }
}

#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "the others are short enough"
)]
pub(crate) fn input_line(node_index: usize, input: &Input) -> String {
    match input {
        Input::SnapshotReceived { store } => {
            format!("n{node_index} < snapshot of {}", store.applied())
        }
        Input::CheckpointFailed { changes } => {
            format!("n{node_index} < checkpoint of {} failed", changes.applied)
        }
        Input::HistoryRead { slice, events } | Input::HistoryReadFor { slice, events, .. } => {
            format!("n{node_index} < slice {slice}: {}", events.is_ok())
        }
        Input::HistorySearched(it) => {
            format!("n{node_index} < slice {}: {}", it.slice(), !it.is_lost())
        }
        Input::Propose { request, command } => {
            let (description, _) = labels::command(command);
            format!("n{node_index} < {request} {description}")
        }
        Input::CacheView(_) => format!("n{node_index} < cache a view"),
        _ => format!("n{node_index} < {input:?}"),
    }
}

#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "the others are short enough"
)]
pub(crate) fn output_line(node_index: usize, output: &Output) -> String {
    match output {
        Output::Persist(write) => format!("n{node_index} > persist {write}"),
        Output::Send {
            to,
            message: PeerMessage::Raft(message),
        } => {
            format!("n{node_index} > {to} @{} {}", message.term, message.body)
        }
        Output::Checkpoint(changes) => format!("n{node_index} > checkpoint of {}", changes.applied),
        Output::Reply { request, result } => {
            let result = result.clone().and_then(Reply::into_response);
            let (description, _) = labels::response(&result);
            format!("n{node_index} > {request} {description}")
        }
        Output::WatchUpdate(it) => {
            let update = labels::v3_update(&it.update);
            format!(
                "n{node_index} > stream {} {:?} {update}",
                it.stream, it.watch
            )
        }
        Output::Free(slices) => format!("n{node_index} > free {} slices", slices.len()),
        Output::FreeViews(views) => format!("n{node_index} > free {} views", views.len()),
        _ => format!("n{node_index} > {output:?}"),
    }
}
