//! Log replication and commitment (Raft §5.3, §5.4.2).

use alloc::vec::Vec;

use crate::ids::{Index, LogId, NodeId};
use crate::protocol::PeerFault;
use crate::raft::clock::Anchor;
use crate::raft::pipeline::Window;
use crate::raft::progress::{Due, Progress};
use crate::raft::quorum;
use crate::raft::role::{PendingReply, RoleState};
use crate::raft::timers::Timer;
use crate::raft::{AppendOutcome, Entry, Forwarded, MessageBody, Payload, Raft, RaftOutput};
use crate::time::Instant;

enum Reconciled {
    /// The log now holds all its entries.
    Agrees { has_appended: bool },
    /// The log lacks the previous entry, and matches the leader's at `hint` at most.
    Conflicts { hint: LogId },
}

impl Raft {
    pub(super) fn on_append(
        &mut self,
        now: Instant,
        from: NodeId,
        previous: LogId,
        entries: &[Entry],
        committed: Index,
        round: u64,
    ) {
        if let Err(fault) = self.follow(now, from) {
            return self.fault(from, fault);
        }
        if self.closed {
            // Accept no more entries during shutdown, or under load the log would never be sealed.
            return;
        }
        self.track_lag(now, committed);
        let reconciled = match self.reconcile(now, previous, entries) {
            Ok(reconciled) => reconciled,
            Err(what) => return self.fault(from, PeerFault::Malformed { what }),
        };
        let last = self.log.last().index;
        let RoleState::Follower(Some(following)) = &mut self.role else {
            unreachable!("follows {from}");
        };
        match reconciled {
            Reconciled::Conflicts { hint } => {
                let refused = previous.index;
                following.answer = Some(PendingReply::Conflict { refused, hint });
            }
            Reconciled::Agrees { has_appended } => {
                let through = entries
                    .last()
                    .map_or(previous.index, |entry| entry.id.index);
                following.matched = following.matched.max(through);
                // New entries are acknowledged once they are durable, but a read round must not
                // wait for the disk. Replies during a repair confirm no round, so a round that
                // arrived then needs another reply once the repair has ended.
                let is_unconfirmed = self.held.is_none() && round > following.confirmed_round;
                if !has_appended || round > following.round || is_unconfirmed {
                    following.answer = Some(PendingReply::Matched);
                }
            }
        }
        following.round = following.round.max(round);
        following.committed = following.committed.max(committed);
        assert!(
            following.matched <= last,
            "matched {} past {last}",
            following.matched
        );
        // Raft §5.3: entries after the last known match may be stale ones from another leader.
        let committed = committed.min(following.matched);
        self.commit_to(committed);
        if self.disk_full {
            self.report_disk_space();
        }
        self.maybe_commit_as_follower();
    }

    /// Replies to the leader of an older term, only to inform it of the current one (Raft §5.1).
    ///
    /// Otherwise a member whose term ran ahead could never rejoin: peers with an active leader
    /// ignore its pre-votes, and so never learn its term.
    pub(super) fn refuse_old_leader(&mut self, from: NodeId) {
        // The receiver may be the leader of the current term by the time this arrives, so use a
        // position that is valid for any leader's log.
        let outcome = AppendOutcome::Conflict {
            refused: Index(1),
            hint: LogId::ZERO,
        };
        let term = self.hard_state.term;
        self.send_when_durable(from, term, MessageBody::AppendReply { outcome, round: 0 });
    }

    /// The pending reply to the leader's appends, if any. It acknowledges only durable entries.
    pub(super) fn poll_acknowledgement(&mut self) -> Option<(NodeId, MessageBody)> {
        // Even the reply to a heartbeat carries the term, which must therefore be durable.
        if !self.durability.has_synced(self.hard_state) {
            return None;
        }
        let persisted = self.durability.persisted();
        let is_repairing = self.held.is_some();
        let RoleState::Follower(Some(following)) = &mut self.role else {
            return None;
        };
        let through = following.matched.min(persisted);
        let is_progress = through > following.acknowledged;
        let outcome = match following.answer.take() {
            Some(PendingReply::Conflict { refused, hint }) => {
                AppendOutcome::Conflict { refused, hint }
            }
            None if !is_progress => return None,
            Some(PendingReply::Matched) | None => {
                following.acknowledged = through;
                if is_repairing {
                    AppendOutcome::Repairing { through }
                } else {
                    AppendOutcome::Matched { through }
                }
            }
        };
        // A member under repair may have forgotten a vote, so it cannot confirm a leader.
        let round = if is_repairing { 0 } else { following.round };
        following.confirmed_round = round;
        Some((
            following.leader,
            MessageBody::AppendReply { outcome, round },
        ))
    }

    pub(super) fn on_append_reply(
        &mut self,
        now: Instant,
        from: NodeId,
        outcome: AppendOutcome,
        round: u64,
    ) {
        let last = self.log.last().index;
        let RoleState::Leader(leadership) = &mut self.role else {
            return;
        };
        let reported_index = match outcome {
            AppendOutcome::Matched { through } | AppendOutcome::Repairing { through } => through,
            AppendOutcome::Conflict { refused, .. } => refused,
        };
        if reported_index > last || round > leadership.reads.round() {
            let what = "an answer to what was never sent";
            return self.fault(from, PeerFault::Malformed { what });
        }
        let Some(progress) = leadership.progress.get_mut(&from) else {
            return;
        };
        progress.on_contact(now, round);
        let mut needs_padding = false;
        match outcome {
            AppendOutcome::Matched { through } => {
                progress.on_matched(through);
                progress.health.on_matched(now, through, last);
            }
            AppendOutcome::Repairing { through } => {
                progress.on_repairing(through);
                needs_padding = through == last;
            }
            AppendOutcome::Conflict { refused, hint } => {
                let agreement = self.log.last_possible_match(hint).map(|id| id.index);
                if progress.on_conflict(refused, agreement) {
                    self.outputs
                        .push_back(RaftOutput::NeedsSnapshot { to: from });
                }
            }
        }
        self.maybe_commit(now);
        self.maybe_finish_round();
        if needs_padding {
            // The peer once held uncommitted entries beyond the end of this log. Its repair ends
            // only when its log is that long again, so without client writes it would never vote or
            // count toward a quorum. Empty entries make up the length.
            for _ in 0..self.thresholds.repair_padding {
                drop(self.propose(now, Payload::Empty));
            }
        }
    }

    /// Appends forwarded writes, and reports refused ones so that the sender can retry.
    pub(super) fn on_propose(&mut self, now: Instant, from: NodeId, requests: Vec<Forwarded>) {
        let mut tickets = Vec::new();
        for Forwarded { ticket, command } in requests {
            let payload = Payload::Command(command);
            let is_delayed = self.delay_forwarded(now, (from, ticket), &payload);
            if !is_delayed && self.propose(now, payload).is_err() {
                tickets.push(ticket);
            }
        }
        self.refuse_forwarded(from, tickets);
    }

    pub(super) fn refuse_forwarded(&mut self, from: NodeId, tickets: Vec<u64>) {
        // If the refusal cannot be sent now, the sender retries after its timeout instead.
        if !tickets.is_empty() && self.durability.has_synced(self.hard_state) {
            let term = self.hard_state.term;
            self.send_when_durable(from, term, MessageBody::ProposeRefused { tickets });
        }
    }

    /// Appends the lease renewals among writes that were forwarded in an earlier term. A member
    /// whose disk is stalled cannot store the current term, so its messages still carry the old
    /// one. Accepting its renewals keeps its clients' leases alive. That is safe, because a renewal
    /// promises nothing about its sender's state, and only delays expiry.
    pub(super) fn on_outdated_propose(&mut self, now: Instant, requests: Vec<Forwarded>) {
        for Forwarded { command, .. } in requests {
            if command.is_renewal() {
                // A refusal needs no reply, because the sender repeats the renewal.
                drop(self.propose(now, Payload::Command(command)));
            }
        }
    }

    pub(super) fn poll_append(&mut self, now: Instant) -> Option<(NodeId, MessageBody)> {
        let (last, start) = (self.log.last().index, self.log.start().index);
        let limits = self.batch_limits();
        let uses_heartbeats = self.uses_heartbeats();
        let RoleState::Leader(leadership) = &mut self.role else {
            return None;
        };
        let round = leadership.reads.round();
        for (&to, progress) in &mut leadership.progress {
            if progress.next() <= start {
                progress.on_trimmed();
            }
            // Do not pipeline to a peer whose responses do not arrive. It must fall behind, because
            // only then does it notice the problem and send its clients to other members.
            let responds = now.since(progress.last_contact()) < self.config.election_timeout;
            // Before cluster format 2, a heartbeat would wait behind every batch in flight.
            let window = match responds && uses_heartbeats {
                true => self.round_trips.window_to(to, &self.thresholds),
                false => Window::SINGLE,
            };
            // A peer that responds but leaves its window full has a stalled disk. It gets a larger
            // window, because it can still apply committed entries from memory.
            let slot = progress.slot(last, self.committed, window).or_else(|| {
                let delay = self.config.heartbeat_interval / 2;
                let is_stalled = responds && uses_heartbeats && progress.has_responded_after(delay);
                let window = Window::stalled(&self.thresholds);
                is_stalled.then(|| progress.slot(last, self.committed, window))?
            });
            let has_slot = slot.is_some_and(|at| at <= now);
            if !has_slot && let Some(at) = slot {
                self.timers.set_no_later(Timer::Pipeline, at);
            }
            let Some(due) = progress.due(last, round, has_slot) else {
                continue;
            };
            if has_slot {
                progress.on_slot_used(now, window);
            }
            let after = progress.previous(start);
            let previous = self.log.id_at(after).expect("at or after the log's start");
            let through = match due {
                Due::Entries => last,
                Due::Empty => after,
            };
            let entries = self.log.slice(after, through, limits);
            progress.on_sent(due, &entries, self.committed, round);
            if progress.next() > last {
                progress.on_sent_all();
            }
            let committed = self.committed;
            return Some((
                to,
                MessageBody::Append {
                    previous,
                    entries,
                    committed,
                    round,
                },
            ));
        }
        None
    }

    pub(super) fn on_heartbeat_timer(&mut self, now: Instant) {
        let RoleState::Leader(leadership) = &mut self.role else {
            unreachable!("only a leader sends heartbeats");
        };
        for progress in leadership.progress.values_mut() {
            progress.on_heartbeat();
        }
        self.report_synced();
        self.update_quorum_full(now);
        self.recall_delayed_writes(now);
        self.maybe_hand_over_stalled(now);
        self.maybe_hand_over_throttled(now);
        self.timers
            .set(Timer::Heartbeat, now + self.config.heartbeat_interval);
        self.maybe_trim();
    }

    /// Stamps never decrease, because each is estimated from that of the last entry.
    pub(super) fn next_entry(&self, now: Instant, payload: Payload) -> Entry {
        let id = LogId {
            term: self.hard_state.term,
            index: self.log.last().index.next(),
        };
        Entry {
            id,
            stamp: self.cluster_time(now),
            payload: payload.appended_at(id.index),
        }
    }

    pub(super) fn append_as_leader(&mut self, now: Instant, entry: Entry) {
        // A leader that transfers leadership or removes itself needs a successor with the whole
        // log. That peer could never catch up if the log kept growing.
        assert!(
            !self.is_handing_over(),
            "appends while it transfers leadership"
        );
        assert!(
            !(self.is_leaving() && matches!(entry.payload, Payload::Command(_))),
            "accepts a write after its own removal"
        );
        assert!(self.is_leader(), "only a leader appends by itself");
        let is_change = entry.payload.configuration().is_some();
        let index = entry.id.index;
        self.append(now, entry);
        if is_change {
            self.update_tracked_peers(now, index);
            self.update_quorum_full(now);
        }
    }

    /// Commits what a quorum has on disk (Raft §5.3, §5.4).
    pub(super) fn maybe_commit(&mut self, now: Instant) {
        let RoleState::Leader(leadership) = &self.role else {
            return;
        };
        let configuration = self.configurations.in_force();
        let through = quorum::reached(configuration, |node| {
            if node == self.id {
                // The leader counts only its durable entries, and may lag (thesis §10.2.1).
                return self.durability.persisted();
            }
            leadership
                .progress
                .get(&node)
                .map_or(Index::ZERO, Progress::quorum_index)
        });
        // Raft §5.4.2: count replicas only for an entry of the current term; older ones commit with
        // it.
        if through > self.committed && self.log.term_at(through) == Some(self.hard_state.term) {
            self.commit_to(through);
        }
        self.maybe_leave(now);
    }

    /// Whether the leader has committed an entry of its own term, which makes its commit index
    /// current (Raft §8; thesis §6.4).
    pub(super) fn has_committed_in_term(&self) -> bool {
        self.log.term_at(self.committed) == Some(self.hard_state.term)
    }

    /// Checks an append against the log and stores its new entries, truncating conflicting ones.
    ///
    /// # Errors
    /// Describes how the append violates the protocol. The log is unchanged in that case.
    fn reconcile(
        &mut self,
        now: Instant,
        previous: LogId,
        entries: &[Entry],
    ) -> Result<Reconciled, &'static str> {
        let last = self.log.last().index;
        match self.log.term_at(previous.index) {
            Some(term) if term == previous.term => {}
            // Entries before the log's start are committed, so they match any leader's.
            None if previous.index < self.log.start().index => {}
            Some(_) if previous.index <= self.committed => {
                return Err("a previous entry that contradicts what is committed");
            }
            Some(_) | None => {
                let below = Index(previous.index.0 - 1).min(last);
                let limit = LogId {
                    term: previous.term,
                    index: below,
                };
                let hint = self
                    .log
                    .last_possible_match(limit)
                    .ok_or("terms older than what is committed")?;
                return Ok(Reconciled::Conflicts { hint });
            }
        }
        let Some(new) = self.first_new(entries) else {
            return Ok(Reconciled::Agrees {
                has_appended: false,
            });
        };
        self.check_new(&new[0])?;
        // Raft §5.3: only a true conflict removes entries; a shorter or repeated append does not.
        if new[0].id.index <= last {
            self.truncate(now, new[0].id.index);
        }
        for entry in new {
            self.append(now, entry.clone());
        }
        Ok(Reconciled::Agrees { has_appended: true })
    }

    fn first_new<'a>(&self, entries: &'a [Entry]) -> Option<&'a [Entry]> {
        let start = self.log.start().index;
        let known = entries.iter().take_while(|entry| {
            entry.id.index < start || self.log.term_at(entry.id.index) == Some(entry.id.term)
        });
        let new = &entries[known.count()..];
        (!new.is_empty()).then_some(new)
    }

    fn check_new(&self, entry: &Entry) -> Result<(), &'static str> {
        let RoleState::Follower(Some(following)) = &self.role else {
            unreachable!("only a follower is sent entries");
        };
        if entry.id.index <= self.committed {
            return Err("an entry that contradicts what is committed");
        }
        // Leader Append-Only (Raft figure 3).
        if entry.id.index <= following.matched {
            return Err("an entry that contradicts what its leader sent before");
        }
        let before = Index(entry.id.index.0 - 1);
        if self.log.term_at(before) > Some(entry.id.term) {
            return Err("an entry of an older term than the one before it");
        }
        if self.log.stamp_at(before) > Some(entry.stamp) {
            return Err("an entry stamped before the one before it");
        }
        Ok(())
    }

    fn append(&mut self, now: Instant, entry: Entry) {
        if self.configurations.append_entry(&entry) {
            self.learn_disks();
        }
        self.track_ttl(now, &entry);
        self.anchor = Anchor {
            stamp: entry.stamp,
            at: now,
        };
        self.log.append(entry);
    }

    fn truncate(&mut self, now: Instant, from: Index) {
        assert!(
            from > self.committed,
            "truncating at {from}, committed {}",
            self.committed
        );
        let RoleState::Follower(Some(following)) = &mut self.role else {
            panic!("only a follower cuts its log (Raft §5.3, Leader Append-Only)");
        };
        following.acknowledged = following.acknowledged.min(Index(from.0 - 1));
        self.log.truncate(from);
        self.configurations.truncate(from);
        self.durability.truncate(from);
        self.last_ttl = self.last_ttl.min(self.log.last().index);
        self.anchor = Anchor {
            stamp: self.log.last_stamp(),
            at: now,
        };
    }

    pub(super) fn commit_to(&mut self, through: Index) {
        assert!(
            through <= self.log.last().index,
            "committing {through}, which is not there"
        );
        self.committed = self.committed.max(through);
    }

    pub(super) fn update_tracked_peers(&mut self, now: Instant, next: Index) {
        let members: Vec<NodeId> = self
            .configurations
            .in_force()
            .members()
            .filter(|node| *node != self.id && self.disks.contains_key(node))
            .filter(|&node| !self.membership().is_unstarted(node))
            .collect();
        let RoleState::Leader(leadership) = &mut self.role else {
            unreachable!("only a leader keeps progress");
        };
        leadership.progress.retain(|node, _| members.contains(node));
        for node in members {
            leadership
                .progress
                .entry(node)
                .or_insert_with(|| Progress::new(now, next));
        }
    }
}
