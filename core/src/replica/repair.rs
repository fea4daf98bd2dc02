//! Repairs a member that has lost a cold value, with a snapshot from the leader.
//!
//! Single values cannot be fetched, because a peer may have collected them. The member's log is
//! intact, so Raft sees no need for a snapshot, and replication continues meanwhile. But the store
//! must not go back, so the member stops applying, and asks for a snapshot from that entry on.

use alloc::collections::BTreeMap;

use super::{Output, Replica};
use crate::ids::{Index, NodeId};
use crate::membership::MembershipMessage;
use crate::raft::MessageBody;
use crate::time::Instant;

/// A leader whose next entry has waited this many election timeouts for values transfers
/// leadership.
const STALL_TIMEOUTS: u32 = 2;

/// After a snapshot, its receiver's requests are ignored for this many election timeouts. Some are
/// still on their way, and a failed transfer must not be repeated at full speed.
const REST_TIMEOUTS: u32 = 2;

#[derive(Clone, Debug, Default)]
pub(super) struct Repairs {
    /// Whether this member's checkpoint refers to a value that it has nowhere.
    pub(super) is_needed: bool,
    next_request: Instant,
    /// Whether the checkpoint in flight is the switch to a snapshot's tables.
    pub(super) is_switching: bool,
    transfers: BTreeMap<NodeId, Transfer>,
}

/// The latest snapshot for a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Transfer {
    ForLog,
    ForRepair,
    Ended(Instant),
}

impl Replica {
    /// Whether an [`Output::InstallSnapshot`] has yet to be completed.
    #[must_use]
    pub const fn is_switching_tables(&self) -> bool {
        self.repairs.is_switching
    }

    /// Whether this member applies nothing, because it waits for a leader's snapshot.
    pub(super) fn awaits_repair(&self) -> bool {
        self.repairs.is_needed && self.raft.leader_committed().is_some() && !self.stopping
    }

    /// Asks for a snapshot, or leaves leadership to a member that can read its values. It needs no
    /// timer, as there are heartbeats.
    pub(super) fn seek_repair(&mut self, now: Instant) {
        let timeout = self.config.election_timeout;
        let is_stalled = |since| now.since(since) >= timeout * STALL_TIMEOUTS;
        if self.repairs.is_needed || self.operands.stalled_since().is_some_and(is_stalled) {
            self.raft.hand_over_unreadable(now);
        }
        if self.awaits_repair()
            && now >= self.repairs.next_request
            && self.received_snapshot.is_none()
            && !self.store.is_mid_entry()
            && let Some(leader) = self.raft.leader_to_ask()
        {
            self.repairs.next_request = now + timeout / 2;
            let applied = self.store.applied().index;
            let request = MembershipMessage::NeedsSnapshot { applied };
            self.send_message(leader, MessageBody::Membership(request));
        }
    }

    /// Sends a snapshot that includes `applied`, or writes the checkpoint for the next request.
    pub(super) fn on_snapshot_request(&mut self, now: Instant, from: NodeId, applied: Index) {
        let rest = self.config.election_timeout * REST_TIMEOUTS;
        let is_free = match self.repairs.transfers.get(&from) {
            Some(Transfer::ForLog | Transfer::ForRepair) => false,
            Some(Transfer::Ended(at)) => now.since(*at) >= rest,
            None => true,
        };
        let can_send = self.raft.is_leader() && !self.repairs.is_needed && !self.stopping;
        if !is_free || !can_send || !self.raft.configuration().contains(from) {
            return;
        }
        if self.checkpointed.index >= applied {
            self.repairs.transfers.insert(from, Transfer::ForRepair);
            self.outbox.push_back(Output::SendSnapshot { to: from });
        } else if self.store.applied().index >= applied && !self.schedule.in_flight() {
            self.schedule.expedite();
        }
    }

    /// The output for a peer that lacks trimmed entries. A repair in progress serves that too.
    pub(super) fn send_snapshot_for_log(&mut self, to: NodeId) -> Option<Output> {
        if self.repairs.transfers.get(&to) == Some(&Transfer::ForRepair) {
            return None;
        }
        self.repairs.transfers.insert(to, Transfer::ForLog);
        Some(Output::SendSnapshot { to })
    }

    pub(super) fn on_transfer_ended(&mut self, now: Instant, to: NodeId) {
        let configuration = self.raft.configuration();
        self.repairs.transfers.insert(to, Transfer::Ended(now));
        (self.repairs.transfers).retain(|&node, _| configuration.contains(node));
    }
}
