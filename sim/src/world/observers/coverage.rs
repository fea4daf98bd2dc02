//! Observes a run, and records the coverage marks that it reaches.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::protocol::PeerMessage;
use quorate_core::raft::{Entry, Message, MessageBody, Payload, Raft, Role};
use quorate_core::replica::{Output, Reply};
use quorate_core::store::{Action, Body, Content, Operation, Refusal, Response};
use quorate_core::{
    EndReason, HardState, Index, LogId, NodeId, Replica, RequestError, RequestId, Term, V2Index,
    WatchId, Write,
};

use crate::check::progress::forwarding::member_request_id;
use crate::check::{Checks, Verdict, Violation};
use crate::env::clock::Time;
use crate::env::network::VOTE_REPLY;
use crate::faults::kind::{Counters, Fault};
use crate::marks::Mark;
use crate::trace::coverage::Marks;
use crate::world::member::node::{LogTask, Node, PendingRequest, Process, ProcessState};

/// An expiry within this many entries of a leader's first one counts as one of its first actions.
const FIRST_ENTRIES: u64 = 2;

#[derive(Clone, Debug, Default)]
pub(crate) struct CoverageTracker {
    pub marks: Marks,
    /// A mark that the user wants reported as a violation, in order to find a run that reaches it.
    pub failing_mark: Option<Mark>,
    records: Vec<NodeRecord>,
    examined_through: Index,
    examined_changes: usize,
    term_start: LogId,
    /// The term in which each request was last forwarded, by node, incarnation and request.
    forwarded: BTreeMap<(usize, u64, RequestId), Term>,
    /// Vote responses that the network will deliver again: sender, receiver and arrival time.
    replays: BTreeSet<(usize, usize, Time)>,
    started_watches: BTreeSet<WatchId>,
    has_one_way_partition: bool,
}

#[derive(Clone, Debug, Default)]
struct NodeRecord {
    incarnation: u64,
    role_and_term: Option<(Role, Term)>,
    reads: usize,
    /// Whether its log was corrupt and not yet repaired.
    impaired: bool,
    is_disk_full: bool,
    /// The v2 index at which its retained watch history begins.
    oldest_index: V2Index,
    transfer_term: Term,
    submitted_log: Vec<LogId>,
    configurations: Vec<Index>,
    terms_led: BTreeSet<Term>,
    /// The v2 index of the last installed snapshot.
    installed: Option<V2Index>,
    /// Whether it has installed a snapshot and written no entry since.
    just_installed: bool,
    /// Whether a snapshot has replaced its tables but not yet its log.
    installing: bool,
    watches_across_snapshot: BTreeSet<WatchId>,
    // The disk faults that its next recovery must handle.
    torn: bool,
    reordered: bool,
    sync_failed: bool,
}

impl NodeRecord {
    fn truncate_configurations(&mut self, from: Index) -> usize {
        let kept = self.configurations.partition_point(|&index| index < from);
        self.configurations.drain(kept..).len()
    }
}

#[derive(Clone, Debug)]
pub(in crate::world) struct ElectionMessage {
    from: NodeId,
    message: Message,
    before: (HardState, Role),
}

impl CoverageTracker {
    pub(in crate::world) fn new(node_count: usize) -> Self {
        Self {
            records: vec![NodeRecord::default(); node_count],
            ..Self::default()
        }
    }

    pub(in crate::world) fn before_message(
        from: NodeId,
        message: &Message,
        replica: &Replica,
    ) -> Option<ElectionMessage> {
        let is_election = matches!(
            message.body,
            MessageBody::PreVoteReply { granted: false }
                | MessageBody::Vote { .. }
                | MessageBody::VoteReply { .. }
                | MessageBody::TimeoutNow
        );
        let raft = replica.raft();
        is_election.then(|| ElectionMessage {
            from,
            message: message.clone(),
            before: (raft.hard_state(), raft.role()),
        })
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "only election messages get here"
    )]
    pub(in crate::world) fn after_message(
        &mut self,
        now: Time,
        (from, to): (usize, usize),
        election: Option<ElectionMessage>,
        raft: &Raft,
    ) {
        let Some(election) = election else {
            return;
        };
        let (message, (before, role_before)) = (election.message, election.before);
        let marks = &mut self.marks;
        let became_follower = |previous| role_before == previous && raft.role() == Role::Follower;
        match message.body {
            MessageBody::PreVoteReply { .. } => {
                marks.add_if(became_follower(Role::PreCandidate), Mark::PreVoteLost);
            }
            MessageBody::VoteReply { granted } => {
                marks.add_if(!granted && became_follower(Role::Candidate), Mark::VoteLost);
                let is_repeated = self.replays.remove(&(from, to, now));
                let is_old = granted && message.term < before.term;
                marks.add_if(is_repeated && is_old, Mark::VoteReplayed);
            }
            MessageBody::Vote {
                last: candidate_last,
                transfer,
            } => {
                let after = raft.hard_state();
                let is_current = after.term == message.term;
                let voted_for_other = before.vote.is_some_and(|vote| vote != election.from);
                let by_vote = voted_for_other && before.term == message.term;
                marks.add_if(by_vote, Mark::VoteRefusedByVote);
                let by_log = is_current && after.vote.is_none() && candidate_last < raft.last();
                marks.add_if(by_log, Mark::VoteRefusedByLog);
                // A member that hears from its leader ignores a higher term, except in a transfer.
                let by_lease = message.term > after.term && !transfer;
                marks.add_if(by_lease, Mark::VoteRefusedByLease);
            }
            MessageBody::TimeoutNow => self.records[to].transfer_term = message.term.next(),
            _ => {}
        }
    }

    /// Notes that the network will deliver a vote response again (N4).
    pub(in crate::world) fn on_replay(
        &mut self,
        from: usize,
        to: usize,
        message_kind: u8,
        replay_at: Option<&Time>,
    ) {
        if message_kind == VOTE_REPLY
            && let Some(&at) = replay_at
        {
            self.replays.insert((from, to, at));
        }
    }

    fn on_write(&mut self, node_index: usize, write: &Write) {
        let record = &mut self.records[node_index];
        if write.install.is_some() {
            record.submitted_log.clear();
            record.configurations.clear();
        }
        let Some(first) = write.entries.first() else {
            return;
        };
        record.just_installed = false;
        let truncated = record.truncate_configurations(first.id.index);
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
            .submitted_log
            .partition_point(|id| id.index < first.id.index);
        let overwritten = record.submitted_log.split_off(kept);
        record
            .submitted_log
            .extend(write.entries.iter().map(|entry| entry.id));
        self.marks
            .add_if(overwritten.len() >= 2, Mark::TwoTruncated);
        let is_own = overwritten
            .iter()
            .any(|id| record.terms_led.contains(&id.term));
        self.marks.add_if(is_own, Mark::LeaderTruncated);
        let has = |is_kind: fn(&Entry) -> bool| write.entries.iter().any(is_kind);
        self.marks
            .add_if(has(is_refresh) && has(is_expiry), Mark::RefreshWithExpiry);
    }

    pub(in crate::world) fn on_durable(&mut self, node_index: usize, writes: &[Write]) {
        if writes.iter().any(|write| write.install.is_some()) {
            self.records[node_index].installing = false;
        }
    }

    pub(in crate::world) fn on_transfer_start(&mut self, resumes: bool) {
        self.marks.add_if(resumes, Mark::SnapshotResumed);
    }

    pub(in crate::world) fn on_install(&mut self, node_index: usize, process: &Process) {
        let record = &mut self.records[node_index];
        let has_watches = !process.watches.is_empty();
        self.marks.add_if(has_watches, Mark::InstalledUnderWatches);
        self.marks
            .add_if(record.just_installed, Mark::InstalledTwice);
        record.just_installed = true;
        record.installing = true;
        record.installed = Some(process.replica.store().revision());
        record
            .watches_across_snapshot
            .extend(process.watches.keys());
    }

    fn on_reply(
        &mut self,
        (node_index, incarnation): (usize, u64),
        request: RequestId,
        is_write: bool,
        result: &Result<Response, RequestError>,
        term: Term,
    ) {
        let forwarded_in = self.forwarded.remove(&(node_index, incarnation, request));
        let marks = &mut self.marks;
        match result {
            Ok(response) => {
                let is_late = forwarded_in.is_some_and(|forwarded_in| forwarded_in < term);
                marks.add_if(is_late, Mark::ForwardOutlivesLeader);
                if let (Body::Changed(event), true) = (&response.body, is_write) {
                    let installed = self.records[node_index].installed;
                    // A write whose effect the snapshot already held must be a retry.
                    let is_in_snapshot = installed.is_some_and(|at| event.id.index() <= at);
                    marks.add_if(is_in_snapshot, Mark::RetryAfterSnapshot);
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

    fn on_watch_end(&mut self, watch: WatchId, reason: EndReason) {
        let had_begun = self.started_watches.remove(&watch);
        match reason {
            EndReason::Cleared { .. } if had_begun => self.marks.add(Mark::SlowWatcherEnded),
            EndReason::Cleared { .. } => self.marks.add(Mark::WatchFromCleared),
            EndReason::Busy => self.marks.add(Mark::WatchesFull),
            EndReason::HistoryLost | EndReason::Stopping => {}
        }
    }

    fn examine_commits(&mut self, checks: &Checks) {
        let (examined_through, term_start) = (&mut self.examined_through, &mut self.term_start);
        while let Some(entry) = checks.ledger.get(examined_through.next()) {
            let index = entry.id.index;
            *examined_through = index;
            if entry.id.term > term_start.term {
                *term_start = entry.id;
            }
            let marks = &mut self.marks;
            marks.add_if(entry.committed_in > entry.id.term, Mark::OlderTermCommitted);
            let has_id = matches!(&entry.payload, Payload::Command(c) if c.client.is_some());
            let is_repeated = has_id && !checks.model.was_executed(index);
            marks.add_if(is_repeated, Mark::RepeatedInLog);
            let has_generated_id =
                matches!(&entry.payload, Payload::Command(c) if member_request_id(c).is_some());
            let is_late = has_generated_id && checks.model.was_id_expired(index);
            marks.add_if(is_late, Mark::NameForgotten);
            let changes = checks.model.changes();
            let unexamined = changes.get(self.examined_changes..).unwrap_or_default();
            let new_changes =
                &unexamined[..unexamined.partition_point(|change| change.by <= index)];
            self.examined_changes += new_changes.len();
            let expired = new_changes
                .iter()
                .filter(|change| change.action == Action::Expire);
            let deadlines: Vec<_> = expired
                .filter_map(|change| change.previous.as_ref()?.lease)
                .map(|lease| lease.deadline)
                .collect();
            let follows_election =
                term_start.term.0 > 1 && index.0 <= term_start.index.0 + FIRST_ENTRIES;
            let expires_keys = !deadlines.is_empty();
            marks.add_if(follows_election && expires_keys, Mark::ExpiryAfterElection);
            let equal = deadlines.windows(2).any(|pair| pair[0] == pair[1]);
            marks.add_if(equal, Mark::EqualDeadlines);
        }
    }

    fn observe_node(&mut self, node_index: usize, node: &Node) {
        let incarnation = node.incarnation;
        let marks = &mut self.marks;
        let Some(process) = node.process() else {
            self.records[node_index].role_and_term = None;
            return;
        };
        let (raft, store) = (process.replica.raft(), process.replica.store());
        let (role, term) = (raft.role(), raft.hard_state().term);
        let record = &mut self.records[node_index];
        let (impaired, is_disk_full) = (node.is_impaired(), process.disk_full);
        let (reads, oldest_index) = (raft.reads(), store.oldest());
        let before = record.role_and_term.replace((role, term));
        if record.incarnation == incarnation {
            let steps_down = matches!(before, Some((Role::Leader, _))) && role != Role::Leader;
            // Without a higher term, the cause must be a lost quorum.
            let in_term = before.is_some_and(|(_, term_before)| term_before == term);
            marks.add_if(steps_down && in_term, Mark::QuorumLost);
            marks.add_if(steps_down && record.reads > 0, Mark::ReadDropped);
            marks.add_if(record.impaired && !impaired, Mark::DamageRecovered);
            marks.add_if(record.is_disk_full && !is_disk_full, Mark::FullRecovered);
            marks.add_if(oldest_index > record.oldest_index, Mark::HistoryMoved);
        }
        record.incarnation = incarnation;
        (record.impaired, record.is_disk_full) = (impaired, is_disk_full);
        (record.reads, record.oldest_index) = (reads, oldest_index);
        if before == Some((role, term)) {
            return;
        }
        if role == Role::Leader {
            marks.add_if(record.transfer_term == term, Mark::HandedOver);
            record.terms_led.insert(term);
        }
        let mut others = self
            .records
            .iter()
            .enumerate()
            .filter(|(other, _)| *other != node_index)
            .filter_map(|(_, record)| record.role_and_term);
        let is_rival = |role_and_term| role_and_term == (role, term);
        match role {
            Role::Leader => {
                let has_two = others.any(|(other_role, other_term)| {
                    other_role == Role::Leader && other_term != term
                });
                marks.add_if(has_two, Mark::TwoLeaders);
            }
            Role::Candidate => marks.add_if(others.any(is_rival), Mark::TwoCandidates),
            Role::Follower | Role::PreCandidate => {}
        }
    }

    /// Returns whether the node has unsynced entries that were `acknowledged` to clients.
    pub(in crate::world) fn before_crash(
        &mut self,
        node_index: usize,
        node: &Node,
        is_sending: bool,
        acknowledged: Index,
    ) -> bool {
        let marks = &mut self.marks;
        let process = match node.state() {
            ProcessState::Down => return false,
            ProcessState::Starting(_) => {
                marks.add(Mark::CrashInRecovery);
                return false;
            }
            ProcessState::Up(process) => process,
        };
        marks.add_if(node.is_impaired(), Mark::CrashWhileImpaired);
        let writing = process.writing.iter().flat_map(|writing| &writing.writes);
        marks.add_if(writing.clone().next().is_some(), Mark::CrashInLogWrite);
        marks.add_if(process.installing().is_some(), Mark::CrashInSwitch);
        marks.add_if(self.records[node_index].installing, Mark::CrashInInstall);
        marks.add_if(process.checkpoint.is_some(), Mark::CrashInCheckpoint);
        marks.add_if(is_sending, Mark::CrashWhileSending);
        let waiting = process.backlog.iter().filter_map(|task| match task {
            LogTask::Append(write) => Some(write),
            LogTask::Trim(_) | LogTask::NoRoom => None,
        });
        writing
            .chain(waiting)
            .flat_map(|write| &*write.entries)
            .any(|entry| entry.id.index <= acknowledged)
    }

    pub(in crate::world) fn after_crash(
        &mut self,
        node_index: usize,
        had_unsynced_acks: bool,
        before: &Counters,
        after: &Counters,
    ) {
        let lost = |fault| after.of(fault) > before.of(fault);
        let record = &mut self.records[node_index];
        let (torn, reordered) = (lost(Fault::TORN_WRITE), lost(Fault::REORDERED_WRITES));
        let lost_data = torn || reordered || lost(Fault::UNSYNCED_LOSS);
        self.marks
            .add_if(had_unsynced_acks && lost_data, Mark::AcknowledgedInFlight);
        *record = NodeRecord {
            torn: record.torn || torn,
            sync_failed: record.sync_failed,
            reordered: record.reordered || reordered,
            terms_led: std::mem::take(&mut record.terms_led),
            configurations: std::mem::take(&mut record.configurations),
            ..NodeRecord::default()
        };
    }

    pub(in crate::world) fn on_sync_error(&mut self, node_index: usize) {
        self.records[node_index].sync_failed = true;
    }

    pub(in crate::world) fn on_start(&mut self, node_index: usize, replica: &Replica) {
        let raft = replica.raft();
        let record = &mut self.records[node_index];
        let lost = record.truncate_configurations(raft.last().index.next());
        self.marks
            .add_if(lost >= 2, Mark::TwoConfigurationsTruncated);
        let torn = std::mem::take(&mut record.torn);
        let sync_failed = std::mem::take(&mut record.sync_failed);
        self.marks.add_if(sync_failed, Mark::SyncErrorRecovered);
        self.marks.add_if(torn, Mark::TornRecovered);
        let reordered = std::mem::take(&mut record.reordered);
        self.marks.add_if(reordered, Mark::ReorderedRecovered);
        let indexes = raft.log_start().index.0 + 1..=raft.last().index.0;
        let entries = indexes.filter_map(|index| raft.entry(Index(index)));
        record.submitted_log = entries.map(|entry| entry.id).collect();
    }

    pub(crate) const fn on_one_way_partition(&mut self) {
        self.has_one_way_partition = true;
    }

    pub(crate) const fn on_healed(&mut self) {
        self.marks
            .add_if(self.has_one_way_partition, Mark::OneWayHealed);
    }

    pub(in crate::world) fn update(
        &mut self,
        nodes: &[Node],
        checks: &Checks,
        node_index: Option<usize>,
    ) {
        for node_index in node_index.map_or(0..nodes.len(), |it| it..it + 1) {
            self.observe_node(node_index, &nodes[node_index]);
        }
        self.examine_commits(checks);
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "the others have no mark")]
    pub(in crate::world) fn on_output(
        &mut self,
        nodes: &[Node],
        node_index: usize,
        output: &Output,
    ) {
        let incarnation = nodes[node_index].incarnation;
        let Some(process) = nodes[node_index].process() else {
            return;
        };
        let term = process.replica.raft().hard_state().term;
        match output {
            Output::Persist(write) => self.on_write(node_index, write),
            Output::Send {
                message: PeerMessage::Raft(message),
                ..
            } => match &message.body {
                MessageBody::Propose { requests } => {
                    for request in requests {
                        let key = (node_index, incarnation, RequestId(request.ticket));
                        self.forwarded.insert(key, term);
                    }
                }
                MessageBody::ProposeRefused { .. } => self.marks.add(Mark::ForwardRefused),
                _ => {}
            },
            Output::Reply { request, result } => {
                let caller = process.requests.get(request);
                let is_write = caller.is_some_and(PendingRequest::is_write);
                let result = result.clone().and_then(Reply::into_response);
                self.on_reply((node_index, incarnation), *request, is_write, &result, term);
            }
            Output::Watching { watch, .. } => {
                self.started_watches.insert(*watch);
            }
            Output::Notify { watches, .. } => {
                let watches_across_snapshot = &self.records[node_index].watches_across_snapshot;
                let continues = watches
                    .iter()
                    .any(|watch| watches_across_snapshot.contains(watch));
                self.marks.add_if(continues, Mark::WatchAcrossSnapshot);
            }
            Output::WatchEnd { watch, reason, .. } => self.on_watch_end(*watch, *reason),
            Output::DropSnapshot { .. } => self.marks.add(Mark::SnapshotDropped),
            Output::ReadHistory { .. } => self.marks.add(Mark::HistoryRead),
            _ => {}
        }
    }

    /// Adds the mark for a request to watch from the v2 index `since`, if that is beyond the next.
    pub(in crate::world) fn on_watch(
        &mut self,
        nodes: &[Node],
        node_index: usize,
        since: Option<V2Index>,
    ) {
        let store = nodes[node_index].process().map(|p| p.replica.store());
        let v2_index = store.map(quorate_core::store::Store::revision);
        let next_index = v2_index.map(V2Index::next);
        let is_future = matches!((since, next_index), (Some(start), Some(next)) if start > next);
        self.marks.add_if(is_future, Mark::WatchFromFuture);
    }

    pub(in crate::world) fn check_failing_mark(&self, checks: &Checks) -> Verdict {
        let is_reached =
            |&mark: &Mark| self.marks.contains(mark) || checks.model.marks.contains(mark);
        match self.failing_mark.filter(is_reached) {
            Some(mark) => Err(Violation::new("mark", &[], format!("{mark:?} is reached"))),
            None => Ok(()),
        }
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

impl Checks {
    pub(in crate::world) fn cover_if(&mut self, is_reached: bool, mark: Mark) {
        self.model.marks.add_if(is_reached, mark);
    }
}
