//! Has the cluster close the open history slice, if this member has lost values in it.
//!
//! Until that slice closes, the member can send neither a snapshot nor a full backup, and by itself
//! the slice can stay open for hours. Where it ends is replicated state, so closing it takes a log
//! entry. The member proposes two ordinary changes of the settings, which every release applies
//! alike: the first lowers `slice_bytes`, and the second restores it. They are sent together, since
//! each write between them would get a slice of its own. If only the first commits, any member
//! that sees this proposes the second.
//!
//! A lone member that has lost a cold value does the same. No snapshot can repair it, and once its
//! key is overwritten or deleted, only the event in the open slice still needs the value.

use alloc::sync::Arc;
use alloc::vec::Vec;

use super::Replica;
use crate::ids::Index;
use crate::raft::{MessageBody, Payload};
use crate::store::{Command, Operation, Settings};
use crate::time::Instant;

/// Less than any event takes, and no value that an operator would choose.
const CLOSING_SLICE_BYTES: u64 = 7;

/// While a value is lost, slices close at most once in this many election timeouts, since any write
/// can bring another cold value into the next one.
const LOST_VALUE_TIMEOUTS: u32 = 10;

#[derive(Clone, Debug, Default)]
pub(super) struct SliceCloser {
    /// The earliest time for the next proposal. No timer is needed, as there are heartbeats.
    next_at: Instant,
    /// The last `slice_bytes` seen, other than [`CLOSING_SLICE_BYTES`].
    slice_bytes: Option<u64>,
    was_lost: bool,
}

impl Replica {
    pub(super) fn close_lost_slice(&mut self, now: Instant) {
        let (is_lost, settings) = (self.store.lost_slice().is_some(), self.store.settings());
        if core::mem::replace(&mut self.closer.was_lost, is_lost) && !is_lost {
            // A snapshot comes from the last checkpoint, which still has the lost rows.
            self.schedule.expedite();
        }
        let is_closing = settings.slice_bytes == CLOSING_SLICE_BYTES;
        if !is_closing {
            self.closer.slice_bytes = Some(settings.slice_bytes);
        }
        let may_have_lost_value = self.repairs.is_needed
            && self.membership().members().len() == 1
            && self.store.has_cold_open_records();
        if !(is_lost || is_closing || may_have_lost_value)
            || now < self.closer.next_at
            || self.stopping
        {
            return;
        }
        // The entries repeat the other settings, so those must be the cluster's latest.
        let is_current = self.raft.leader_committed() <= Some(self.raft.last().index);
        let Some((term, leader)) = self.leader_for_writes() else {
            return;
        };
        if !is_current || self.store.applied().term != term {
            return;
        }
        let timeouts = if is_lost || is_closing {
            1
        } else {
            LOST_VALUE_TIMEOUTS
        };
        self.closer.next_at = now + self.config.election_timeout * timeouts;
        if self.is_changing_settings() {
            return;
        }
        let usual = (self.closer.slice_bytes).unwrap_or(Settings::default().slice_bytes);
        let closing = (!is_closing).then_some(CLOSING_SLICE_BYTES);
        let commands = closing
            .into_iter()
            .chain([usual])
            .map(|slice_bytes| Command {
                client: None,
                admitted: None,
                operation: Operation::Configure(Settings {
                    slice_bytes,
                    ..settings.clone()
                }),
            });
        // If they are refused or lost, a later call proposes them again.
        if leader == self.raft.id() {
            for command in commands {
                drop(self.raft.propose(now, Payload::Command(Arc::new(command))));
            }
        } else {
            let requests = Vec::from_iter(commands.map(|it| self.forwards.unawaited(it)));
            self.send_message(leader, MessageBody::Propose { requests });
        }
    }

    /// Whether a change of the settings waits in this member's log or is being forwarded.
    fn is_changing_settings(&self) -> bool {
        let is_change = |command: &Command| matches!(command.operation, Operation::Configure(_));
        let unapplied = self.store.applied().index.0 + 1..=self.raft.last().index.0;
        let mut entries = unapplied.filter_map(|index| self.raft.entry(Index(index)));
        entries.any(|entry| matches!(&entry.payload, Payload::Command(it) if is_change(it)))
            || self.forwards.commands().any(is_change)
    }
}
