//! Detects the situations that coverage marks stand for.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::protocol::PeerMessage;
use quorate_core::raft::{Entry, Message, MessageBody, Payload, Raft, Role};
use quorate_core::replica::{Output, Reply};
use quorate_core::store::{Action, Body, Content, Operation, Refusal, Response};
use quorate_core::{
    EndReason, HardState, Index, LogId, NodeId, Replica, RequestError, RequestId, Term, V2Index,
    WatchId, Write,
};

use super::World;
use crate::check::Checks;
use crate::check::forwarding::drawn;
use crate::env::clock::Time;
use crate::env::network::VOTE_REPLY;
use crate::faults::kind::{Counters, Fault};
use crate::trace::coverage::{Mark, Marks};
use crate::world::node::{LogTask, Node, Process, ProcessState};

/// An expiry within this many entries of a leader's first one counts as one of its first actions.
const FIRST_ENTRIES: u64 = 2;

/// The coverage marks reached, and the state needed to detect them.
#[derive(Clone, Debug, Default)]
pub(crate) struct CoverageTracker {
    /// The marks reached so far.
    pub marks: Marks,
    records: Vec<NodeRecord>,
    /// The last entry and the number of changes examined, and the first entry of the latest term.
    seen: (Index, usize, LogId),
    /// The term in which each request was last forwarded, by node, incarnation and request.
    forwarded: BTreeMap<(usize, u64, RequestId), Term>,
    /// Vote responses that will be replayed (N4): sender, receiver and time.
    replays: BTreeSet<(usize, usize, Time)>,
    /// Watches that have begun.
    begun: BTreeSet<WatchId>,
    /// Whether a member has a one-way partition that lasts until the others have healed.
    one_way: bool,
}

/// The tracked state of one member.
#[derive(Clone, Debug, Default)]
struct NodeRecord {
    /// Its incarnation, role and number of pending reads when last observed.
    incarnation: u64,
    standing: Option<(Role, Term)>,
    reads: usize,
    impaired: bool,
    full: bool,
    oldest: V2Index,
    /// The term in which leadership was last transferred to it.
    asked: Term,
    /// The log as last submitted to its disk.
    handed: Vec<LogId>,
    /// The indexes of the configuration entries among those.
    configurations: Vec<Index>,
    /// The terms in which it led.
    led: BTreeSet<Term>,
    /// The v2 index of the last installed snapshot, and whether no entry was written since.
    installed: Option<V2Index>,
    just_installed: bool,
    /// Whether a snapshot has replaced its tables but not yet its log.
    installing: bool,
    /// The watches that were open when a snapshot was installed.
    across: BTreeSet<WatchId>,
    /// The disk faults that its next recovery must handle.
    torn: bool,
    reordered: bool,
    failed: bool,
}

impl NodeRecord {
    /// Forgets the configuration entries from index `from` on, and returns their number.
    fn cut_configurations(&mut self, from: Index) -> usize {
        let kept = self.configurations.partition_point(|&index| index < from);
        self.configurations.drain(kept..).len()
    }
}

/// An election message, and its receiver's state before handling it.
#[derive(Clone, Debug)]
pub(super) struct Heard {
    from: NodeId,
    message: Message,
    before: (HardState, Role),
}

impl CoverageTracker {
    pub(super) fn new(node_count: usize) -> Self {
        Self {
            records: vec![NodeRecord::default(); node_count],
            ..Self::default()
        }
    }

    /// Captures the state before `replica` handles an election message.
    pub(super) fn hears(from: NodeId, message: &Message, replica: &Replica) -> Option<Heard> {
        let is_election = match &message.body {
            MessageBody::PreVoteReply { granted } => !granted,
            MessageBody::Vote { .. } | MessageBody::VoteReply { .. } | MessageBody::TimeoutNow => {
                true
            }
            MessageBody::PreVote { .. }
            | MessageBody::Heartbeat { .. }
            | MessageBody::HeartbeatReply { .. }
            | MessageBody::Membership(_)
            | MessageBody::Append { .. }
            | MessageBody::AppendReply { .. }
            | MessageBody::Propose { .. }
            | MessageBody::ProposeRefused { .. }
            | MessageBody::ReadIndex { .. }
            | MessageBody::ReadIndexReply { .. } => false,
        };
        let raft = replica.raft();
        is_election.then(|| Heard {
            from,
            message: message.clone(),
            before: (raft.hard_state(), raft.role()),
        })
    }

    /// Adds the marks for a message that `to` has just handled.
    pub(super) fn heard(
        &mut self,
        now: Time,
        (from, to): (usize, usize),
        heard: Option<Heard>,
        raft: &Raft,
    ) {
        let Some(Heard {
            from: id,
            message,
            before: (before, role),
        }) = heard
        else {
            return;
        };
        let marks = &mut self.marks;
        let follows_again = |of| role == of && raft.role() == Role::Follower;
        match message.body {
            MessageBody::PreVoteReply { .. } => {
                marks.add_if(follows_again(Role::PreCandidate), Mark::PreVoteLost);
            }
            MessageBody::VoteReply { granted } => {
                marks.add_if(!granted && follows_again(Role::Candidate), Mark::VoteLost);
                let is_again = self.replays.remove(&(from, to, now));
                let is_old = granted && message.term < before.term;
                marks.add_if(is_again && is_old, Mark::VoteReplayed);
            }
            MessageBody::Vote { last, transfer } => {
                let after = raft.hard_state();
                let is_current = after.term == message.term;
                let by_vote = before.vote.is_some_and(|vote| vote != id);
                let by_vote = by_vote && before.term == message.term;
                marks.add_if(by_vote, Mark::VoteRefusedByVote);
                let by_log = is_current && after.vote.is_none() && last < raft.last();
                marks.add_if(by_log, Mark::VoteRefusedByLog);
                let by_lease = message.term > after.term && !transfer;
                marks.add_if(by_lease, Mark::VoteRefusedByLease);
            }
            MessageBody::TimeoutNow => self.records[to].asked = message.term.next(),
            MessageBody::PreVote { .. }
            | MessageBody::Heartbeat { .. }
            | MessageBody::HeartbeatReply { .. }
            | MessageBody::Membership(_)
            | MessageBody::Append { .. }
            | MessageBody::AppendReply { .. }
            | MessageBody::Propose { .. }
            | MessageBody::ProposeRefused { .. }
            | MessageBody::ReadIndex { .. }
            | MessageBody::ReadIndexReply { .. } => {}
        }
    }

    /// Records when a vote response will be replayed (N4).
    pub(super) fn replays(&mut self, from: usize, to: usize, kind: u8, last: Option<&Time>) {
        if let Some(&at) = last.filter(|_| kind == VOTE_REPLY) {
            self.replays.insert((from, to, at));
        }
    }

    /// Records a write that a member submits to its disk.
    fn writes(&mut self, node_index: usize, write: &Write) {
        let record = &mut self.records[node_index];
        if write.install.is_some() {
            record.handed.clear();
            record.configurations.clear();
        }
        let Some(first) = write.entries.first() else {
            return;
        };
        record.just_installed = false;
        let truncated = record.cut_configurations(first.id.index);
        self.marks
            .add_if(truncated > 0, Mark::ConfigurationTruncated);
        let changes = write
            .entries
            .iter()
            .filter(|entry| entry.payload.configuration().is_some());
        record
            .configurations
            .extend(changes.map(|entry| entry.id.index));
        let kept = record
            .handed
            .partition_point(|id| id.index < first.id.index);
        let gone = record.handed.split_off(kept);
        record
            .handed
            .extend(write.entries.iter().map(|entry| entry.id));
        self.marks.add_if(gone.len() >= 2, Mark::TwoTruncated);
        let own = gone.iter().any(|id| record.led.contains(&id.term));
        self.marks.add_if(own, Mark::LeaderTruncated);
        let has = |is: fn(&Entry) -> bool| write.entries.iter().any(is);
        let both = has(is_refresh) && has(is_expiry);
        self.marks.add_if(both, Mark::RefreshWithExpiry);
    }

    /// Records that `writes` became durable.
    pub(super) fn durable(&mut self, node_index: usize, writes: &[Write]) {
        if writes.iter().any(|write| write.install.is_some()) {
            self.records[node_index].installing = false;
        }
    }

    /// Records the start of a snapshot transfer, which `resumes` an interrupted one or not.
    pub(super) fn resumed(&mut self, resumes: bool) {
        self.marks.add_if(resumes, Mark::SnapshotResumed);
    }

    /// Records that a snapshot replaced a member's tables, before the WAL records it.
    pub(super) fn installed(&mut self, node_index: usize, process: &Process) {
        let record = &mut self.records[node_index];
        let has_watches = !process.watches.is_empty();
        self.marks.add_if(has_watches, Mark::InstalledUnderWatches);
        self.marks
            .add_if(record.just_installed, Mark::InstalledTwice);
        record.just_installed = true;
        record.installing = true;
        record.installed = Some(process.replica.store().revision());
        record.across.extend(process.watches.keys());
    }

    /// Adds the marks for a member's response.
    fn replies(
        &mut self,
        (node_index, incarnation): (usize, u64),
        request: RequestId,
        is_write: bool,
        result: &Result<Response, RequestError>,
        term: Term,
    ) {
        let passed_on = self.forwarded.remove(&(node_index, incarnation, request));
        let marks = &mut self.marks;
        match result {
            Ok(response) => {
                let is_late = passed_on.is_some_and(|passed_on| passed_on < term);
                marks.add_if(is_late, Mark::ForwardOutlivesLeader);
                if let (Body::Changed(event), true) = (&response.body, is_write) {
                    let installed = self.records[node_index].installed;
                    let is_old = installed.is_some_and(|at| event.id.index() <= at);
                    marks.add_if(is_old, Mark::RetryAfterSnapshot);
                }
            }
            Err(RequestError::Busy) if is_write => marks.add(Mark::WritesFull),
            Err(RequestError::Busy) => marks.add(Mark::ReadsFull),
            Err(RequestError::DiskFull) => marks.add(Mark::DiskFullRefused),
            Err(RequestError::Stopping) => marks.add(Mark::StoppingRefused),
            Err(RequestError::Dropped) => marks.add_if(is_write, Mark::OutcomeUnknown),
            Err(RequestError::Store { error, .. }) => {
                marks.add_if(error.reason == Refusal::Expired, Mark::AnswerForgotten);
            }
            Err(RequestError::NotLeader { .. }) => {}
        }
    }

    /// Adds the marks for the end of a watch.
    fn watch_ends(&mut self, watch: WatchId, reason: EndReason) {
        let had_begun = self.begun.remove(&watch);
        match reason {
            EndReason::Cleared { .. } if had_begun => self.marks.add(Mark::SlowWatcherEnded),
            EndReason::Cleared { .. } => self.marks.add(Mark::WatchFromCleared),
            EndReason::Busy => self.marks.add(Mark::WatchesFull),
            EndReason::HistoryLost | EndReason::Stopping => {}
        }
    }

    /// Adds the marks for newly committed entries.
    fn committed(&mut self, checks: &Checks) {
        let (through, changes, first) = &mut self.seen;
        while let Some(entry) = checks.ledger.get(through.next()) {
            *through = entry.id.index;
            if entry.id.term > first.term {
                *first = entry.id;
            }
            let marks = &mut self.marks;
            marks.add_if(entry.committed_in > entry.id.term, Mark::OlderTermCommitted);
            let is_named = matches!(&entry.payload, Payload::Command(c) if c.client.is_some());
            let is_again = is_named && !checks.model.is_done(*through);
            marks.add_if(is_again, Mark::RepeatedInLog);
            let is_drawn = matches!(&entry.payload, Payload::Command(c) if drawn(c).is_some());
            let is_late = is_drawn && checks.model.is_late(*through);
            marks.add_if(is_late, Mark::NameForgotten);
            let made = checks.model.changes().get(*changes..).unwrap_or_default();
            let made = &made[..made.partition_point(|change| change.by <= *through)];
            *changes += made.len();
            let expired = made.iter().filter(|change| change.action == Action::Expire);
            let deadlines = expired.filter_map(|change| change.previous.as_ref()?.lease);
            let deadlines: Vec<_> = deadlines.map(|lease| lease.deadline).collect();
            let is_first = first.term.0 > 1 && through.0 <= first.index.0 + FIRST_ENTRIES;
            let is_first = is_first && !deadlines.is_empty();
            marks.add_if(is_first, Mark::ExpiryAfterElection);
            let equal = deadlines.windows(2).any(|two| two[0] == two[1]);
            marks.add_if(equal, Mark::EqualDeadlines);
        }
    }

    /// Adds the marks for a member's state after an event.
    fn stands(&mut self, position: usize, node: &Node) {
        let incarnation = node.incarnation;
        let marks = &mut self.marks;
        let Some(process) = node.process() else {
            self.records[position].standing = None;
            return;
        };
        let (raft, store) = (process.replica.raft(), process.replica.store());
        let (role, term) = (raft.role(), raft.hard_state().term);
        let record = &mut self.records[position];
        let (impaired, full) = (node.is_impaired(), process.disk_full);
        let (reads, oldest) = (raft.reads(), store.oldest());
        let before = record.standing.replace((role, term));
        if record.incarnation == incarnation {
            let steps_down = matches!(before, Some((Role::Leader, _))) && role != Role::Leader;
            let in_term = before.is_some_and(|(_, before)| before == term);
            marks.add_if(steps_down && in_term, Mark::QuorumLost);
            marks.add_if(steps_down && record.reads > 0, Mark::ReadDropped);
            marks.add_if(record.impaired && !impaired, Mark::DamageRecovered);
            marks.add_if(record.full && !full, Mark::FullRecovered);
            marks.add_if(oldest > record.oldest, Mark::HistoryMoved);
        }
        record.incarnation = incarnation;
        (record.impaired, record.full) = (impaired, full);
        (record.reads, record.oldest) = (reads, oldest);
        if before == Some((role, term)) {
            return;
        }
        if role == Role::Leader {
            marks.add_if(record.asked == term, Mark::HandedOver);
            record.led.insert(term);
        }
        let others = self.records.iter().enumerate();
        let others = others.filter(|(other, _)| *other != position);
        let mut others = others.filter_map(|(_, record)| record.standing);
        let is_like = |standing| standing == (role, term);
        match role {
            Role::Leader => {
                let two = others.any(|(other, at)| other == Role::Leader && at != term);
                marks.add_if(two, Mark::TwoLeaders);
            }
            Role::Candidate => marks.add_if(others.any(is_like), Mark::TwoCandidates),
            Role::Follower | Role::PreCandidate => {}
        }
    }

    /// Adds the marks for an imminent crash. Returns whether the node has unsynced entries that
    /// were acknowledged to clients.
    fn crashes(
        &mut self,
        node_index: usize,
        node: &Node,
        sends: bool,
        acknowledged: Index,
    ) -> bool {
        let marks = &mut self.marks;
        let process = match &node.life {
            ProcessState::Down => return false,
            ProcessState::Starting { .. } => {
                marks.add(Mark::CrashInRecovery);
                return false;
            }
            ProcessState::Up(process) => process,
        };
        marks.add_if(node.is_impaired(), Mark::CrashWhileImpaired);
        let writing = process.writing.iter().flat_map(|writing| &writing.writes);
        marks.add_if(writing.clone().next().is_some(), Mark::CrashInLogWrite);
        marks.add_if(process.switching.is_some(), Mark::CrashInSwitch);
        marks.add_if(self.records[node_index].installing, Mark::CrashInInstall);
        marks.add_if(process.checkpoint.is_some(), Mark::CrashInCheckpoint);
        marks.add_if(!process.storing.is_empty(), Mark::CrashWhileStoring);
        marks.add_if(sends, Mark::CrashWhileSending);
        let waiting = process.backlog.iter().filter_map(|task| match task {
            LogTask::Append(write) => Some(write),
            LogTask::Trim(_) | LogTask::NoRoom => None,
        });
        let mut entries = writing.chain(waiting).flat_map(|write| &*write.entries);
        entries.any(|entry| entry.id.index <= acknowledged)
    }

    /// Adds the marks after a crash. The fault counters `before` and `after` show what was lost.
    fn crashed(&mut self, node_index: usize, was_due: bool, before: &Counters, after: &Counters) {
        let lost = |fault| after.of(fault) > before.of(fault);
        let record = &mut self.records[node_index];
        let (torn, reordered) = (lost(Fault::D4), lost(Fault::D5));
        let any = torn || reordered || lost(Fault::D3);
        let both = was_due && any;
        self.marks.add_if(both, Mark::AcknowledgedInFlight);
        *record = NodeRecord {
            torn: record.torn || torn,
            failed: record.failed,
            reordered: record.reordered || reordered,
            led: std::mem::take(&mut record.led),
            configurations: std::mem::take(&mut record.configurations),
            ..NodeRecord::default()
        };
    }

    /// Records a failed fsync (D11).
    pub(super) fn failed(&mut self, node_index: usize) {
        self.records[node_index].failed = true;
    }

    /// Adds the marks for a completed recovery.
    pub(super) fn started(&mut self, node_index: usize, replica: &Replica) {
        let raft = replica.raft();
        let record = &mut self.records[node_index];
        let lost = record.cut_configurations(raft.last().index.next());
        self.marks
            .add_if(lost >= 2, Mark::TwoConfigurationsTruncated);
        let torn = std::mem::take(&mut record.torn);
        let failed = std::mem::take(&mut record.failed);
        self.marks.add_if(failed, Mark::SyncErrorRecovered);
        self.marks.add_if(torn, Mark::TornRecovered);
        let reordered = std::mem::take(&mut record.reordered);
        self.marks.add_if(reordered, Mark::ReorderedRecovered);
        let indexes = raft.log_start().index.0 + 1..=raft.last().index.0;
        let entries = indexes.filter_map(|index| raft.entry(Index(index)));
        record.handed = entries.map(|entry| entry.id).collect();
    }

    /// Records a one-way partition that lasts until the other members have healed.
    pub(crate) const fn goes_one_way(&mut self) {
        self.one_way = true;
    }

    /// Records that the whole cluster has healed.
    pub(crate) const fn ends(&mut self) {
        self.marks.add_if(self.one_way, Mark::OneWayHealed);
    }
}

impl World {
    /// Adds the marks after an event at `node_index`, or checks all nodes if it is `None`.
    pub(super) fn mark_standing(&mut self, node_index: Option<usize>) {
        match node_index {
            Some(node_index) => self.marking.stands(node_index, &self.nodes[node_index]),
            None => {
                for (node_index, node) in self.nodes.iter().enumerate() {
                    self.marking.stands(node_index, node);
                }
            }
        }
        self.marking.committed(&self.checks);
    }

    /// Adds the marks for a member's output.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the others have no mark")]
    pub(super) fn mark_output(&mut self, node_index: usize, output: &Output) {
        let incarnation = self.nodes[node_index].incarnation;
        let Some(process) = self.nodes[node_index].process() else {
            return;
        };
        let term = process.replica.raft().hard_state().term;
        let marking = &mut self.marking;
        match output {
            Output::Persist(write) => marking.writes(node_index, write),
            Output::Send {
                message: PeerMessage::Raft(message),
                ..
            } => match &message.body {
                MessageBody::Propose { requests } => {
                    for request in requests {
                        let name = (node_index, incarnation, RequestId(request.ticket));
                        marking.forwarded.insert(name, term);
                    }
                }
                MessageBody::ProposeRefused { .. } => marking.marks.add(Mark::ForwardRefused),
                MessageBody::PreVote { .. }
                | MessageBody::PreVoteReply { .. }
                | MessageBody::Vote { .. }
                | MessageBody::VoteReply { .. }
                | MessageBody::Append { .. }
                | MessageBody::AppendReply { .. }
                | MessageBody::TimeoutNow
                | MessageBody::Heartbeat { .. }
                | MessageBody::HeartbeatReply { .. }
                | MessageBody::Membership(_)
                | MessageBody::ReadIndex { .. }
                | MessageBody::ReadIndexReply { .. } => {}
            },
            Output::Reply { request, result } => {
                let caller = process.requests.get(request);
                let is_write = caller.is_some_and(|caller| caller.handed.is_some());
                let result = result.clone().map(Reply::into_response);
                marking.replies((node_index, incarnation), *request, is_write, &result, term);
            }
            Output::Watching { watch, .. } => {
                marking.begun.insert(*watch);
            }
            Output::Notify { watches, .. } => {
                let across = &marking.records[node_index].across;
                let goes_on = watches.iter().any(|watch| across.contains(watch));
                marking.marks.add_if(goes_on, Mark::WatchAcrossSnapshot);
            }
            Output::WatchEnd { watch, reason, .. } => marking.watch_ends(*watch, *reason),
            Output::DropSnapshot { .. } => marking.marks.add(Mark::SnapshotDropped),
            Output::ReadHistory { .. } => marking.marks.add(Mark::HistoryRead),
            _ => {}
        }
    }

    /// Call before a crash. Returns whether acknowledged entries are unsynced, and the fault
    /// counters so far.
    pub(super) fn mark_crash(&mut self, node_index: usize) -> (bool, Counters) {
        let sends = self.is_sending(node_index);
        let acknowledged = self.checks.witness.acknowledged();
        let node = &self.nodes[node_index];
        let owes = self.marking.crashes(node_index, node, sends, acknowledged);
        (owes, self.fates.counters.clone())
    }

    /// Call after a crash, with the result of `mark_crash`.
    pub(super) fn mark_crashed(&mut self, node_index: usize, (owes, before): &(bool, Counters)) {
        let after = &self.fates.counters;
        self.marking.crashed(node_index, *owes, before, after);
    }

    /// Adds the marks for a watch request.
    pub(super) fn mark_watch(&mut self, node_index: usize, since: Option<V2Index>) {
        let store = self.nodes[node_index].process().map(|p| p.replica.store());
        let now = store.map(quorate_core::store::Store::revision);
        let future = since > now.map(V2Index::next) && now.is_some();
        self.marking.marks.add_if(future, Mark::WatchFromFuture);
    }
}

fn is_refresh(entry: &Entry) -> bool {
    let Payload::Command(command) = &entry.payload else {
        return false;
    };
    matches!(&command.operation, Operation::Put(put) if put.content == Content::Kept)
}

const fn is_expiry(entry: &Entry) -> bool {
    matches!(entry.payload, Payload::Expire { .. })
}
