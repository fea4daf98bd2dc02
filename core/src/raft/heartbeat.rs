//! Sends and handles heartbeats, which also report full disks.
//!
//! An empty append refers to the last entry in flight. It therefore detects a lost batch, but must
//! queue behind that batch on a slow link. From cluster format 2 on, the leader also sends a
//! `Heartbeat`, which does not refer to the log and may safely overtake appends.

use crate::ids::{Index, NodeId};
use crate::membership::ClusterFormat;
use crate::protocol::PeerFault;
use crate::raft::progress::Progress;
use crate::raft::role::RoleState;
use crate::raft::{MessageBody, Raft, quorum};
use crate::time::Instant;

impl Raft {
    /// Whether full disks leave no quorum that could store a client's write.
    #[must_use]
    pub fn is_quorum_full(&self) -> bool {
        match &self.role {
            RoleState::Leader(leadership) => leadership.quorum_full,
            RoleState::Follower(Some(following)) => following
                .quorum_full_until
                .is_some_and(|until| following.last_contact < until),
            RoleState::Follower(None) | RoleState::PreCandidate(_) | RoleState::Candidate(_) => {
                false
            }
        }
    }

    /// Whether this member refuses its clients' new data instead of forwarding it. A follower with
    /// a full disk may stop receiving entries, and would then never learn the result.
    pub(crate) fn refuses_new_data(&self) -> bool {
        self.is_quorum_full() || self.disk_full && !self.is_leader()
    }

    pub(super) fn uses_heartbeats(&self) -> bool {
        self.membership().format() >= ClusterFormat::V2
    }

    pub(super) fn poll_heartbeat(&mut self) -> Option<(NodeId, MessageBody)> {
        let (RoleState::Leader(leadership), true) = (&self.role, self.uses_heartbeats()) else {
            return None;
        };
        let (round, quorum_full) = (leadership.reads.round(), leadership.quorum_full);
        let trimmed = self.log.start().index;
        let mut peers = leadership.progress.iter();
        let (&to, progress) =
            peers.find(|(_, peer)| peer.is_heartbeat_due(round, quorum_full, trimmed))?;
        let drain = match quorum_full {
            true => self.drain_target(progress),
            false => Index::ZERO,
        };
        self.progress_mut(to)?
            .on_heartbeat_sent(round, quorum_full, trimmed);
        let body = MessageBody::Heartbeat {
            committed: self.committed,
            round,
            quorum_full,
            drain,
            trimmed,
        };
        Some((to, body))
    }

    /// How far a peer should write its log despite its full disk, while no quorum has space. Zero
    /// requests nothing.
    fn drain_target(&self, progress: &Progress) -> Index {
        if self.can_drain(progress) {
            return self.log.last().index;
        }
        // The peer lacks too much to drain the whole log. But reads wait for the entries that
        // followers may commit by themselves (see `follower_commit`), so request those if they fit.
        let (needed, bytes_max) = (
            self.committed_anywhere(),
            self.thresholds.leftover_bytes_max,
        );
        let fits = self
            .log
            .fits_in_bytes(progress.matched(), needed, bytes_max);
        match needed > self.committed && fits {
            true => needed,
            false => Index::ZERO,
        }
    }

    /// Whether the entries that a peer lacks are few enough for it to drain them. Expiry, deletes
    /// and membership changes would otherwise wait behind writes that the leader has already
    /// accepted.
    pub(super) fn can_drain(&self, progress: &Progress) -> bool {
        let matched = progress.matched();
        self.uncommitted_bytes() <= self.thresholds.drain_bytes_max
            && matched >= self.log.start().index
            && self
                .log
                .fits_in_bytes(matched, self.committed, self.thresholds.leftover_bytes_max)
    }

    pub(super) fn on_heartbeat(
        &mut self,
        now: Instant,
        from: NodeId,
        committed: Index,
        round: u64,
        quorum_full: bool,
        drain: Index,
    ) {
        if let Err(fault) = self.follow(now, from) {
            return self.fault(from, fault);
        }
        let (RoleState::Follower(Some(following)), false) = (&mut self.role, self.closed) else {
            return;
        };
        following.round = following.round.max(round);
        following.committed = following.committed.max(committed);
        following.heartbeat_reply_due = true;
        // The alarm expires, in case the heartbeat that clears it is lost.
        following.quorum_full_until = quorum_full.then(|| now + self.config.election_timeout);
        following.drain = following.drain.max(drain);
        let committed = committed.min(following.matched);
        self.commit_to(committed);
    }

    pub(super) fn poll_heartbeat_reply(&mut self) -> Option<(NodeId, MessageBody)> {
        let RoleState::Follower(Some(following)) = &mut self.role else {
            return None;
        };
        if !following.heartbeat_reply_due || !self.durability.has_synced(self.hard_state) {
            return None;
        }
        following.heartbeat_reply_due = false;
        // A member that lost synced data may have forgotten a vote, so it cannot confirm a leader.
        following.confirmed_round = if self.held.is_some() {
            0
        } else {
            following.round
        };
        let body = MessageBody::HeartbeatReply {
            round: following.confirmed_round,
            disk_full: self.disk_full,
        };
        Some((following.leader, body))
    }

    pub(super) fn on_heartbeat_reply(
        &mut self,
        now: Instant,
        from: NodeId,
        round: u64,
        disk_full: bool,
    ) {
        if matches!(&self.role, RoleState::Leader(leader) if round > leader.reads.round()) {
            let what = "a reply to a heartbeat that was never sent";
            return self.fault(from, PeerFault::Malformed { what });
        }
        if let Some(progress) = self.progress_mut(from) {
            progress.on_contact(now, round);
            progress.health.disk_full = disk_full;
            self.update_quorum_full(now);
            self.maybe_finish_round();
        }
    }

    pub(super) fn report_disk_space(&mut self) {
        if self.uses_heartbeats()
            && let RoleState::Follower(Some(following)) = &mut self.role
        {
            following.heartbeat_reply_due = true;
        }
    }

    /// Recomputes whether the reachable voters with free space are still a quorum.
    pub(super) fn update_quorum_full(&mut self, now: Instant) {
        let RoleState::Leader(leadership) = &mut self.role else {
            return;
        };
        let configuration = self.configurations.in_force();
        let is_full = |node| match leadership.progress.get(&node) {
            Some(progress) => progress.health.disk_full,
            None => node == self.id && self.disk_full,
        };
        let is_up = |node| match leadership.progress.get(&node) {
            Some(progress) => progress.health.silence(now) < self.config.election_timeout,
            None => node == self.id,
        };
        let mut voters = configuration.voters.iter().chain(&configuration.outgoing);
        leadership.quorum_full = voters.any(|&node| is_full(node))
            && !quorum::reached(configuration, |node| is_up(node) && !is_full(node));
    }
}
