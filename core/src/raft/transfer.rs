//! Leadership transfer (thesis §3.10), and shutdown.

use core::cmp::Reverse;

use crate::ids::{Index, NodeId};
use crate::protocol::PeerFault;
use crate::raft::role::{RoleState, Transfer};
use crate::raft::timers::Timer;
use crate::raft::{MessageBody, Raft};
use crate::time::Instant;

impl Raft {
    /// Transfers leadership to `to` once it has caught up. Proposals fail with `Busy` meanwhile,
    /// and the attempt is abandoned after an election timeout. Does nothing unless this member is
    /// the leader, `to` is another voter and no transfer is in progress.
    pub fn transfer(&mut self, now: Instant, to: NodeId) {
        let is_voter = self.configurations.in_force().is_voter(to);
        let RoleState::Leader(leadership) = &mut self.role else {
            return;
        };
        if !is_voter || !leadership.progress.contains_key(&to) || leadership.transfer.is_some() {
            return;
        }
        leadership.transfer = Some(Transfer {
            to,
            is_notified: false,
        });
        leadership.last_transfer_target = to;
        self.timers
            .set(Timer::Transfer, now + self.config.election_timeout);
    }

    /// Reports whether the disk has no space for more log. While it is full, a leader refuses new
    /// data and transfers leadership, and a follower writes a limited amount of client data and
    /// then stops acknowledging. Both resume as soon as there is space.
    pub fn disk_full(&mut self, now: Instant, is_full: bool) {
        let was_full = core::mem::replace(&mut self.disk_full, is_full);
        if is_full != was_full {
            self.report_disk_space();
            self.update_quorum_full(now);
        }
        if is_full && !was_full {
            self.transfer_to_best_voter(now);
        }
    }

    /// Begins shutdown: refuses proposals, transfers leadership and stops campaigning. The member
    /// continues as a follower.
    pub(crate) fn retire(&mut self, now: Instant) {
        self.stopping = true;
        self.transfer_to_best_voter(now);
    }

    /// Continues shutdown: also stops accepting entries, and seals the log.
    pub fn shutdown(&mut self, now: Instant) {
        self.closed = true;
        self.retire(now);
    }

    /// Stops leading or following at once, and does not campaign before [`Self::rejoin`].
    pub(crate) fn withdraw(&mut self, now: Instant) {
        self.become_follower(now, self.hard_state.term);
        self.stopping = true;
    }

    /// Ends a withdrawal. As at a start, a sole voter campaigns at once.
    pub(crate) fn rejoin(&mut self, now: Instant) {
        self.stopping = false;
        self.arm_election(now);
        if self.is_promotable() && self.is_quorum_alone() {
            self.pre_campaign(now);
        }
    }

    /// Whether shutdown has nothing left to wait for: no leadership transfer is in progress, and
    /// the log is durable and sealed. A full disk is not waited for, since it may stay full
    /// indefinitely and the unwritten entries were never acknowledged.
    #[must_use]
    pub(crate) fn is_settled(&self) -> bool {
        let is_written = self.durability.has_synced(self.hard_state)
            && self.durability.persisted() == self.log.last().index
            && !self.durability.is_writing()
            && self.durability.is_sealed();
        !self.is_handing_over() && (is_written || self.disk_full)
    }

    /// Reports that the transport failed to reach `peer`, so messages in flight are probably lost.
    pub fn unreachable(&mut self, peer: NodeId) {
        if let RoleState::Leader(leadership) = &mut self.role
            && let Some(progress) = leadership.progress.get_mut(&peer)
        {
            progress.on_unreachable();
        }
    }

    /// Transfers leadership if a write has been in flight for an election timeout. The peers are
    /// then committing without this disk, so one of them makes a better leader.
    pub(super) fn maybe_hand_over_stalled(&mut self, now: Instant) {
        let since = self.durability.writing_since();
        if since.is_some_and(|since| now.since(since) >= self.config.election_timeout) {
            self.transfer_to_best_voter(now);
        }
    }

    /// Whether this leader is transferring leadership.
    #[must_use]
    pub fn is_handing_over(&self) -> bool {
        match &self.role {
            RoleState::Leader(leadership) => leadership.transfer.is_some(),
            RoleState::Follower(_) | RoleState::PreCandidate(_) | RoleState::Candidate(_) => false,
        }
    }

    pub(super) fn on_timeout_now(&mut self, now: Instant, from: NodeId) {
        let is_from_leader = match &self.role {
            RoleState::Follower(Some(following)) => following.leader == from,
            // This message may overtake the leader's first append.
            RoleState::Follower(None) | RoleState::PreCandidate(_) => true,
            RoleState::Candidate(_) => return,
            RoleState::Leader(_) => false,
        };
        if !is_from_leader {
            let term = self.hard_state.term;
            return self.fault(from, PeerFault::TwoLeaders { term });
        }
        if self.is_promotable() {
            self.slow_backoff.on_handover(now);
            self.campaign(now, true);
        }
    }

    /// Sends `TimeoutNow` to the transfer's target, once, when it has the entire log.
    pub(super) fn poll_timeout_now(&mut self) -> Option<(NodeId, MessageBody)> {
        let last = self.log.last().index;
        let RoleState::Leader(leadership) = &mut self.role else {
            return None;
        };
        let transfer = leadership
            .transfer
            .as_mut()
            .filter(|transfer| !transfer.is_notified)?;
        if leadership.progress.get(&transfer.to)?.quorum_index() < last {
            return None;
        }
        assert!(
            self.configurations.in_force().is_voter(transfer.to),
            "transfers leadership to a member that cannot lead"
        );
        transfer.is_notified = true;
        Some((transfer.to, MessageBody::TimeoutNow))
    }

    /// Handles a failed transfer, or retries one on a full disk. After a failed transfer, the
    /// member steps down in two cases: it is stopping, or its disk is full and client writes block
    /// its log. Its heartbeats would otherwise keep the others from electing a working leader.
    pub(super) fn on_transfer_timeout(&mut self, now: Instant) {
        let RoleState::Leader(leadership) = &mut self.role else {
            unreachable!("only a leader hands over");
        };
        let was_tried = leadership.transfer.take().is_some();
        if self.stopping && was_tried {
            self.become_follower(now, self.hard_state.term);
        } else if self.disk_full && was_tried && self.is_blocked_by_client_writes() {
            // Stepping down forces a new term. The blocking writes then belong to an earlier one,
            // and members write those even to a full disk.
            self.become_follower(now, self.hard_state.term);
        } else if self.disk_full && was_tried {
            // Pause before the next attempt. Writes fail with `Busy` during a transfer, so if all
            // disks are full, constant attempts would hide the real error, `DiskFull`.
            self.timers
                .set(Timer::Transfer, now + self.config.election_timeout);
        } else if self.disk_full {
            self.transfer_to_best_voter(now);
        }
    }

    /// Whether uncommitted client writes block the log, and are small enough that full disks would
    /// write them once they belong to an earlier term. If no quorum has space, internal entries
    /// wait behind them until the term changes.
    fn is_blocked_by_client_writes(&self) -> bool {
        let last = self.log.last().index;
        let mut rest = (self.committed.0 + 1..=last.0).filter_map(|at| self.log.get(Index(at)));
        rest.any(|entry| entry.payload.is_refused_when_full())
            && self
                .log
                .fits_in_bytes(self.committed, last, self.thresholds.leftover_bytes_max)
    }

    /// If this member is leader, starts a transfer to the active voter with the highest priority,
    /// or else to the most up-to-date one. On a full disk, the attempt is repeated. Ties rotate by
    /// ID so that every voter gets a turn, because a target whose disk is also full transfers
    /// leadership again.
    pub(super) fn transfer_to_best_voter(&mut self, now: Instant) {
        let RoleState::Leader(leadership) = &self.role else {
            return;
        };
        let configuration = self.configurations.in_force();
        let best = leadership
            .progress
            .iter()
            .filter(|&(&node, progress)| {
                let is_also_full = self.disk_full && progress.health.disk_full && !self.stopping;
                !is_also_full
                    && configuration.is_voter(node)
                    && now.since(progress.last_contact()) < self.config.election_timeout
            })
            .max_by_key(|(node, progress)| {
                // Ties go to the next ID after the previous target.
                let steps = node
                    .0
                    .wrapping_sub(leadership.last_transfer_target.0)
                    .wrapping_sub(1);
                let is_untried = **node != leadership.last_transfer_target;
                // The previous target gets no priority, since the transfer to it may have failed.
                let priority = if is_untried {
                    self.priority_of(now, **node)
                } else {
                    0
                };
                (priority, progress.quorum_index(), Reverse(steps))
            });
        if let Some((&to, _)) = best {
            self.transfer(now, to);
        } else if self.disk_full {
            self.timers
                .set(Timer::Transfer, now + self.config.election_timeout);
        }
    }
}
