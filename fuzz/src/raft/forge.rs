//! Forges a faulty peer's messages, close enough to the receiver's state not to be simply rejected.

use quorate_core::raft::{AppendOutcome, Entry, Message, MessageBody, Payload, Raft};
use quorate_core::{Index, LogId, NodeId, Term};
use quorate_core_testing::Member as _;

use super::member::Member;
use crate::narrow::{below, narrow_command, stays_huge};

pub(super) fn forge(receiver: &Member, from: NodeId, message: Message) -> (NodeId, Message) {
    let (bootstrap, raft) = (receiver.bootstrap(), receiver.replica().raft());
    let from = receiver.narrow_node_id(from);
    let disk_of = |node| Some(bootstrap.initial_member(node)?.disk);
    let mut body = message.body;
    make_plausible(&mut body, raft);
    let term = near_term(message.term, raft);
    // One in eight keeps its arbitrary cluster and disk IDs.
    let message = if message.bootstrap.is_multiple_of(8) {
        Message {
            term,
            body,
            ..message
        }
    } else {
        Message {
            bootstrap: bootstrap.hash(),
            from_disk: disk_of(from).unwrap_or(message.from_disk),
            to_disk: disk_of(raft.id()).expect("the receiver is a member"),
            term,
            body,
        }
    };
    (from, message)
}

fn make_plausible(body: &mut MessageBody, raft: &Raft) {
    match body {
        MessageBody::PreVote { last } | MessageBody::Vote { last, .. } => {
            *last = near_id(*last, raft);
        }
        MessageBody::Append {
            previous,
            entries,
            committed,
            round,
        } => {
            *previous = near_id(*previous, raft);
            *committed = near_index(*committed, raft);
            *round = below(*round, 2);
            *entries = consecutive_entries(*previous, entries, raft).into();
        }
        MessageBody::AppendReply { outcome, round } => {
            *round = below(*round, 2);
            match outcome {
                AppendOutcome::Matched { through } | AppendOutcome::Repairing { through } => {
                    *through = near_index(*through, raft);
                }
                AppendOutcome::Conflict { refused, hint } => {
                    *refused = near_index(*refused, raft);
                    *hint = near_id(*hint, raft);
                }
            }
        }
        MessageBody::Propose { requests } => {
            for request in requests {
                let mut command = (*request.command).clone();
                narrow_command(&mut command);
                request.command = command.into();
            }
        }
        MessageBody::ProposeRefused { tickets } => {
            for ticket in tickets {
                *ticket %= 8;
            }
        }
        MessageBody::Heartbeat {
            committed,
            round,
            drain,
            ..
        } => {
            *committed = near_index(*committed, raft);
            *drain = near_index(*drain, raft);
            *round = below(*round, 2);
        }
        MessageBody::HeartbeatReply { round, .. } => *round = below(*round, 2),
        MessageBody::ReadIndexReply { index, .. } => *index = near_index(*index, raft),
        MessageBody::PreVoteReply { .. }
        | MessageBody::VoteReply { .. }
        | MessageBody::TimeoutNow
        | MessageBody::Membership(_)
        | MessageBody::ReadIndex { .. } => {}
    }
}

/// Entries that could validly follow `previous`. Three in four copy the receiver's own.
fn consecutive_entries(previous: LogId, entries: &[Entry], raft: &Raft) -> Vec<Entry> {
    let mut last = previous;
    let mut stamp = raft.entry(previous.index).map(|entry| entry.stamp);
    let mut log = Vec::new();
    for entry in entries {
        let index = Index(last.index.0.saturating_add(1));
        let existing = raft
            .entry(index)
            .filter(|existing| existing.id.term >= last.term);
        let entry = match existing {
            Some(existing) if !entry.stamp.0.is_multiple_of(4) => existing.clone(),
            Some(_) | None => {
                let term = near_term(entry.id.term, raft).max(last.term).max(Term(1));
                let mut next_stamp = stamp.unwrap_or_default();
                next_stamp.0 = next_stamp.0.saturating_add(below(entry.stamp.0, 1 << 30));
                Entry {
                    id: LogId { term, index },
                    stamp: next_stamp,
                    payload: narrow_payload(&entry.payload),
                }
            }
        };
        last = entry.id;
        stamp = Some(entry.stamp);
        log.push(entry);
    }
    log
}

fn narrow_payload(payload: &Payload) -> Payload {
    match payload {
        Payload::Command(command) => {
            let mut command = (**command).clone();
            narrow_command(&mut command);
            Payload::Command(command.into())
        }
        Payload::Empty
        | Payload::Expire { .. }
        | Payload::Configuration(_)
        | Payload::Membership(_)
        | Payload::Renew { .. } => payload.clone(),
    }
}

/// An entry ID near the end of the receiver's log. Three in four match that log.
fn near_id(raw: LogId, raft: &Raft) -> LogId {
    let index = near_index(raw.index, raft);
    let existing = if index == raft.log_start().index {
        Some(raft.log_start())
    } else {
        raft.entry(index).map(|entry| entry.id)
    };
    match existing {
        Some(existing) if !raw.term.0.is_multiple_of(4) => existing,
        Some(_) | None => LogId {
            term: near_term(raw.term, raft),
            index,
        },
    }
}

/// An index from seven before to four after the end of the receiver's log.
fn near_index(raw: Index, raft: &Raft) -> Index {
    if stays_huge(raw.0) {
        return raw;
    }
    let end = raft.last().index.0 + 4;
    Index(end.saturating_sub(raw.0 % 12))
}

/// A term from one before to two after the receiver's. The two later terms are twice as likely.
fn near_term(raw: Term, raft: &Raft) -> Term {
    if stays_huge(raw.0) {
        return raw;
    }
    let end = raft.hard_state().term.0.saturating_add(2);
    Term(end.saturating_sub(raw.0 % 6 % 4))
}
