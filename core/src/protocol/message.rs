//! Peer messages: one variant for each request and response.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::{DiskId, Index, LogId, Term};
use crate::membership::{ClusterFormat, MembershipMessage};
use crate::protocol::{Command, Entries, Entry, Payload};

/// A message between members. The receiver drops it unless the bootstrap record and both disk IDs
/// are the ones it knows, so that a member with a wiped disk cannot act under its old identity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct Message {
    /// The hash of the sender's bootstrap record.
    pub bootstrap: u128,
    /// The sender's disk.
    pub from_disk: DiskId,
    /// The receiver's disk, as the sender knows it.
    pub to_disk: DiskId,
    /// The sender's term. A pre-vote and its grant carry the proposed term instead (thesis §9.6).
    pub term: Term,
    /// The contents.
    pub body: MessageBody,
}

/// The contents of a [`Message`]. Variant numbers must not change, because members of different
/// versions exchange them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub enum MessageBody {
    /// Asks whether the receiver would vote for the sender (thesis §9.6). It changes no state
    /// there.
    PreVote {
        /// The last entry of the sender's log.
        last: LogId,
    },
    /// The reply to [`PreVote`](Self::PreVote).
    PreVoteReply {
        /// Whether the sender would grant its vote.
        granted: bool,
    },
    /// Requests the receiver's vote (Raft §5.2).
    Vote {
        /// The last entry of the candidate's log (Raft §5.4.1).
        last: LogId,
        /// Whether the old leader requested this election. If so, the receiver may vote even though
        /// it has recently heard from a leader (thesis §3.10).
        transfer: bool,
    },
    /// The reply to [`Vote`](Self::Vote), sent only once the vote is durable.
    VoteReply {
        /// Whether the vote was granted.
        granted: bool,
    },
    /// Entries to append (Raft §5.3); without entries, a heartbeat or a probe.
    Append {
        /// The entry just before `entries`.
        previous: LogId,
        /// The entries to append, possibly none.
        entries: Entries,
        /// The leader's commit index.
        committed: Index,
        /// The latest ReadIndex round (thesis §6.4). It never decreases within a term.
        round: u64,
    },
    /// The reply to [`Append`](Self::Append).
    AppendReply {
        /// The result.
        outcome: AppendOutcome,
        /// The ReadIndex round that the follower confirms. The reply may be sent before the entries
        /// are synced; only `outcome` describes durable state.
        round: u64,
    },
    /// The leader asks the receiver to campaign at once (thesis §3.10).
    TimeoutNow,
    /// Forwards clients' writes to the leader. Duplicates are harmless, because each command has a
    /// request ID.
    Propose {
        /// The writes, oldest first.
        requests: Vec<Forwarded>,
    },
    /// The receiver of [`Propose`](Self::Propose) did not append these writes, so they may be
    /// forwarded again.
    ProposeRefused {
        /// The tickets of the refused writes.
        tickets: Vec<u64>,
    },
    /// Requests a read index from the leader, for linearizable reads on the sender (thesis §6.4).
    ReadIndex {
        /// Identifies the request. The sender never reuses it, even across restarts.
        nonce: u64,
        /// Whether the leader may count this request as the sender's confirmation that it still
        /// leads. That is false if the sender may have lost the record of a vote, because it may
        /// then have voted in a later term.
        counts: bool,
    },
    /// The reply to [`ReadIndex`](Self::ReadIndex), sent once leadership is confirmed for the
    /// request.
    ReadIndexReply {
        /// The request's nonce.
        nonce: u64,
        /// The index that the requester must apply before it serves the reads.
        index: Index,
    },
    /// Asserts leadership without referring to the log, so it may overtake appends. Needs cluster
    /// format 2.
    Heartbeat {
        /// The leader's commit index.
        committed: Index,
        /// The newest ReadIndex round.
        round: u64,
        /// Whether the leader refuses writes because too many voters' disks are full.
        quorum_full: bool,
        /// The follower should write its log through this index even if its disk is full, using its
        /// reserved space.
        drain: Index,
        /// The leader has trimmed its log through here, so the follower may trim as far.
        trimmed: Index,
    },
    /// The reply to a [`Heartbeat`](Self::Heartbeat). Also sent unprompted to report disk space.
    HeartbeatReply {
        /// The newest ReadIndex round that the follower confirms.
        round: u64,
        /// Whether the follower's disk is full.
        disk_full: bool,
    },
    /// Handled by [`Replica`](crate::Replica); Raft ignores it.
    Membership(MembershipMessage),
}

impl MessageBody {
    /// Whether the transport should send this ahead of queued bulk messages. An empty append is not
    /// a control message: if it overtook a batch, the leader would assume that the batch was lost.
    #[must_use]
    pub const fn is_control(&self) -> bool {
        !matches!(self, Self::Append { .. } | Self::Propose { .. })
    }
}

/// A client's write, forwarded to the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub struct Forwarded {
    /// Identifies the write in a refusal.
    pub ticket: u64,
    /// The command, which must have a request ID.
    pub command: Arc<Command>,
}

impl Forwarded {
    /// The ticket of a forwarded write for which no client is waiting.
    pub const UNAWAITED: u64 = u64::MAX;
}

/// A follower's result for an append. Variant numbers must not change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "arbitrary", derive(arbitrary::Arbitrary))]
pub enum AppendOutcome {
    /// The follower's log matches the leader's and is durable through an index.
    Matched {
        /// The last matching, durable index.
        through: Index,
    },
    /// The follower's log does not contain `previous` (Raft §5.3).
    Conflict {
        /// The index of the rejected `previous`, by which the leader recognizes stale replies.
        refused: Index,
        /// The last entry at which the logs may still match.
        hint: LogId,
    },
    /// Like `Matched`, from a member that lost synced entries. Replication continues from this
    /// index, but the member does not count toward a quorum until it is repaired.
    Repairing {
        /// The last matching, durable index.
        through: Index,
    },
}

impl Message {
    /// The maximum term, index or round. No correct member sends a larger one, and accepting it
    /// would risk overflow.
    pub(crate) const NUMBER_MAX: u64 = u64::MAX >> 1;

    /// Checks that the message is self-consistent, regardless of the receiver's state.
    ///
    /// # Errors
    /// A description of the inconsistency.
    pub fn check(&self) -> Result<(), &'static str> {
        if self.term.0 == 0 || self.term.0 > Self::NUMBER_MAX {
            return Err("a term out of range");
        }
        match &self.body {
            MessageBody::PreVote { last } | MessageBody::Vote { last, .. } => {
                check_id(*last)?;
                // This also holds for a pre-vote, whose proposed term is above that of any entry.
                if last.term >= self.term {
                    return Err("a candidate's log is not older than its term");
                }
            }
            MessageBody::Append {
                previous,
                entries,
                committed,
                round,
            } => {
                check_number(committed.0)?;
                check_number(*round)?;
                check_entries(*previous, entries)?;
                if entries.last().map_or(*previous, |last| last.id).term > self.term {
                    return Err("an entry of a later term than its leader's");
                }
            }
            MessageBody::AppendReply { outcome, round } => {
                check_number(*round)?;
                outcome.check()?;
            }
            MessageBody::ReadIndexReply { index, .. } => check_number(index.0)?,
            MessageBody::Propose { requests } => {
                if requests
                    .iter()
                    .any(|request| request.command.client.is_none())
                {
                    return Err("a forwarded request without an id");
                }
            }
            MessageBody::Heartbeat { round, .. } | MessageBody::HeartbeatReply { round, .. } => {
                check_number(*round)?
            }
            MessageBody::Membership(MembershipMessage::Request { change, .. })
                if !change.is_valid() =>
            {
                return Err("an invalid membership change");
            }
            MessageBody::Membership(MembershipMessage::Reminder(reminder)) => {
                check_number(reminder.term.0)?;
                check_id(reminder.acknowledged)?;
                check_id(reminder.committed)?;
            }
            MessageBody::Membership(_)
            | MessageBody::PreVoteReply { .. }
            | MessageBody::VoteReply { .. }
            | MessageBody::TimeoutNow
            | MessageBody::ProposeRefused { .. }
            | MessageBody::ReadIndex { .. } => {}
        }
        Ok(())
    }
}

impl AppendOutcome {
    fn check(&self) -> Result<(), &'static str> {
        match *self {
            Self::Matched { through } | Self::Repairing { through } => check_number(through.0),
            Self::Conflict { refused, hint } => {
                check_number(refused.0)?;
                check_id(hint)?;
                if hint.index >= refused {
                    return Err("rejection hint is not below the rejected index");
                }
                Ok(())
            }
        }
    }
}

fn check_number(number: u64) -> Result<(), &'static str> {
    if number > Message::NUMBER_MAX {
        Err("a number out of range")
    } else {
        Ok(())
    }
}

fn check_id(id: LogId) -> Result<(), &'static str> {
    check_number(id.index.0)?;
    if (id.index.0 == 0) == (id.term.0 == 0) {
        Ok(())
    } else {
        Err("term 0 is valid only at index 0")
    }
}

fn check_entries(previous: LogId, entries: &[Entry]) -> Result<(), &'static str> {
    check_id(previous)?;
    let mut last = previous;
    let mut stamp = None;
    for entry in entries {
        check_id(entry.id)?;
        if entry.id.index != last.index.next() {
            return Err("entries with a gap");
        }
        if entry.id.term < last.term {
            return Err("entry terms decrease");
        }
        // `stamp` is the previous entry's. For the first entry it is `None`, which compares lower.
        if stamp > Some(entry.stamp) {
            return Err("entry timestamps decrease");
        }
        let configuration = entry.payload.configuration();
        if configuration.is_some_and(|configuration| configuration.voters.is_empty()) {
            return Err("a configuration without voters");
        }
        if let Payload::Membership(membership) = &entry.payload
            && !(ClusterFormat::V2..=ClusterFormat::MAX).contains(&membership.format())
        {
            return Err("a membership entry of an unsupported cluster format");
        }
        last = entry.id;
        stamp = Some(entry.stamp);
    }
    Ok(())
}

impl fmt::Display for MessageBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::PreVote { last } => write!(f, "pre-vote? {last}"),
            Self::PreVoteReply { granted } => write!(f, "pre-vote {}", yes(*granted)),
            Self::Vote {
                last,
                transfer: false,
            } => write!(f, "vote? {last}"),
            Self::Vote {
                last,
                transfer: true,
            } => write!(f, "vote? {last} by transfer"),
            Self::VoteReply { granted } => write!(f, "vote {}", yes(*granted)),
            Self::Append {
                previous,
                entries,
                committed,
                round,
            } => {
                match entries.last() {
                    Some(last) => write!(f, "append ({previous}, {}]", last.id)?,
                    None => write!(f, "heartbeat {previous}")?,
                }
                write!(f, " committed {committed}")?;
                if *round > 0 {
                    write!(f, " round {round}")
                } else {
                    Ok(())
                }
            }
            Self::AppendReply { outcome, round } => {
                write!(f, "{outcome}")?;
                if *round > 0 {
                    write!(f, " round {round}")
                } else {
                    Ok(())
                }
            }
            Self::Heartbeat {
                committed,
                round,
                quorum_full,
                drain,
                trimmed: _,
            } => {
                write!(f, "ping committed {committed} round {round}")?;
                match quorum_full {
                    true => write!(f, " quorum full, drain {drain}"),
                    false => Ok(()),
                }
            }
            Self::HeartbeatReply { round, disk_full } => {
                let full = if *disk_full { " disk full" } else { "" };
                write!(f, "pong round {round}{full}")
            }
            Self::Membership(message) => message.fmt(f),
            Self::TimeoutNow => write!(f, "timeout now"),
            Self::Propose { requests } => write!(f, "propose {}", requests.len()),
            Self::ProposeRefused { tickets } => write!(f, "{} refused", tickets.len()),
            Self::ReadIndex { nonce, .. } => write!(f, "read index? {nonce:x}"),
            Self::ReadIndexReply { nonce, index } => write!(f, "read index {nonce:x}: {index}"),
        }
    }
}

impl fmt::Display for AppendOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Matched { through } => write!(f, "matched {through}"),
            Self::Conflict { refused, hint } => write!(f, "conflict at {refused}, try {hint}"),
            Self::Repairing { through } => write!(f, "repairing {through}"),
        }
    }
}

fn yes(granted: bool) -> &'static str {
    if granted { "yes" } else { "no" }
}
