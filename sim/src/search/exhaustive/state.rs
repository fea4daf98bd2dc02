//! A search state, made of interned IDs, and the transitions between states.

use super::interned::{CheckerStateId, InboxId, MemberStateId, MessageId};
use super::{Bounds, MEMBERS};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct State {
    pub(super) members: [MemberStateId; MEMBERS],
    pub(super) inboxes: [InboxId; MEMBERS],
    pub(super) checker_state: CheckerStateId,
    pub(super) remaining: Remaining,
    /// Bit set of the members that have handled an event.
    pub(super) touched: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Remaining {
    pub(super) elections: u8,
    /// How often a follower may still lose contact with its leader without campaigning.
    pub(super) lapses: u8,
    pub(super) heartbeats: u8,
    pub(super) crashes: u8,
    /// How many more disk writes may stay in flight instead of completing immediately.
    pub(super) slow: u8,
    pub(super) snapshots: u8,
    pub(super) operations: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Event {
    pub(super) kind: EventKind,
    pub(super) slow: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum EventKind {
    Deliver(MessageId),
    ElectionTimeout,
    /// The minimum election timeout passes.
    LeaderContactLost,
    Heartbeat,
    WriteDone,
    Invocation(u8),
    Snapshot(MemberStateId),
    Crash {
        keeps_write: bool,
    },
}

impl Event {
    pub(super) const fn deliver(message: MessageId) -> Self {
        let (kind, slow) = (EventKind::Deliver(message), false);
        Self { kind, slow }
    }
}

impl State {
    pub(super) fn new(
        members: [MemberStateId; MEMBERS],
        inbox: InboxId,
        checker_state: CheckerStateId,
        bounds: &Bounds,
    ) -> Self {
        let budget = &bounds.budget;
        Self {
            members,
            inboxes: [inbox; MEMBERS],
            checker_state,
            remaining: Remaining {
                elections: budget.elections,
                lapses: budget.lapses,
                heartbeats: bounds.heartbeats,
                crashes: budget.crashes,
                slow: budget.slow,
                snapshots: budget.snapshots,
                operations: budget.operations.len(),
            },
            // Once a leader is elected, the members are no longer symmetric.
            touched: if bounds.starts_with_leader() {
                u8::MAX
            } else {
                0
            },
        }
    }

    pub(super) const fn is_touched(&self, node_index: usize) -> bool {
        self.touched & (1 << node_index) != 0
    }

    /// Members that have handled no event are symmetric, so only the first of them is explored.
    pub(super) fn may_touch(&self, node_index: usize) -> bool {
        self.is_touched(node_index) || (0..node_index).all(|before| self.is_touched(before))
    }

    pub(super) const fn spend(&mut self, node_index: usize, event: Event) {
        self.touched |= 1 << node_index;
        if event.slow {
            self.remaining.slow -= 1;
        }
        match event.kind {
            EventKind::Deliver(_) | EventKind::WriteDone => {}
            EventKind::ElectionTimeout => self.remaining.elections -= 1,
            EventKind::LeaderContactLost => self.remaining.lapses -= 1,
            EventKind::Heartbeat => self.remaining.heartbeats -= 1,
            EventKind::Invocation(_) => self.remaining.operations -= 1,
            EventKind::Snapshot(_) => self.remaining.snapshots -= 1,
            EventKind::Crash { .. } => self.remaining.crashes -= 1,
        }
    }
}
