//! Makes the cold values resident that an entry needs, before it is applied.
//!
//! A committed entry cannot fail on one member, so applying *stalls* until its operands are read.
//! Two things keep that rare. A member reads the operands of its log ahead. And it reads those of a
//! client's write before it proposes the write, so that only this client waits, and gets the error
//! if a value is unreadable.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::Replica;
use crate::ids::{Index, RequestId};
use crate::protocol::RequestError;
use crate::raft::{Entry, Payload};
use crate::store::{ColdKeys, Command, Unreadable, ValueRef};
use crate::time::Instant;

type Failures = BTreeMap<ValueRef, Unreadable>;

#[derive(Clone, Debug, Default)]
pub(super) struct Operands {
    stall: Option<Stall>,
    /// Whether there was a stall since all committed entries were last applied.
    pub(super) has_stalled: bool,
    /// The last entry whose operands were requested ahead.
    scanned: Index,
    writes: VecDeque<HeldWrite>,
    pub(super) write_bytes: usize,
}

#[derive(Clone, Copy, Debug)]
struct Stall {
    since: Instant,
    /// When to request the operands, unless that is done. The default means at once.
    read_at: Option<Instant>,
    /// Whether they were read, so that the entry can be tried again.
    is_over: bool,
}

#[derive(Clone, Debug)]
struct HeldWrite {
    request: RequestId,
    command: Arc<Command>,
    is_requested: bool,
}

impl Operands {
    pub(super) fn has_writes(&self) -> bool {
        !self.writes.is_empty()
    }

    pub(super) fn write_count(&self) -> usize {
        self.writes.len()
    }

    /// Since when the next entry has waited for its operands.
    pub(super) fn stalled_since(&self) -> Option<Instant> {
        self.stall.map(|it| it.since)
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.stall.is_some_and(|it| !it.is_over)
    }

    /// When to read again what was unreadable.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let stall = self.stall.filter(|it| !it.is_over)?;
        stall.read_at.filter(|&at| at > Instant::default())
    }

    /// Whether the next entry is about to use the operands that are resident.
    pub(super) fn are_needed(&self) -> bool {
        self.stall.is_some() && self.deadline().is_none()
    }

    /// Forgets the stall, because a snapshot has replaced the store.
    pub(super) fn on_install(&mut self) {
        (self.stall, self.scanned) = (None, Index::ZERO);
    }

    /// Removes a write, and returns whether it was held.
    pub(super) fn cancel(&mut self, request: RequestId) -> bool {
        let position = self.writes.iter().position(|it| it.request == request);
        let write = position.and_then(|at| self.writes.remove(at));
        self.write_bytes -= write.as_ref().map_or(0, |it| it.command.weight());
        write.is_some()
    }

    pub(super) fn take_writes(&mut self) -> Vec<RequestId> {
        self.write_bytes = 0;
        self.writes.drain(..).map(|it| it.request).collect()
    }

    fn pop_requested(&mut self) -> Option<HeldWrite> {
        self.writes.front().filter(|it| it.is_requested)?;
        let write = self.writes.pop_front()?;
        self.write_bytes -= write.command.weight();
        Some(write)
    }
}

impl Replica {
    /// Whether `entry`, which has not begun, lacks an operand. Applying then stalls.
    pub(super) fn stalls_for_operands(&mut self, now: Instant, entry: &Entry) -> bool {
        let mut cold = ColdKeys::default();
        self.find_operands_of(entry, &mut cold);
        if cold.is_empty() {
            self.operands.stall = None;
            return false;
        }
        self.operands.has_stalled = true;
        if !self.operands.is_waiting() {
            self.operands.stall = Some(Stall {
                since: self.operands.stalled_since().unwrap_or(now),
                read_at: Some(Instant::default()),
                is_over: false,
            });
        }
        true
    }

    fn find_operands_of(&self, entry: &Entry, cold: &mut ColdKeys) {
        if let Payload::Command(command) = &entry.payload {
            self.store.find_operands(command, cold);
        }
    }

    /// The operands of the entry that stalls, and then of the next entries in the log.
    pub(super) fn find_log_operands(&mut self, now: Instant) -> ColdKeys {
        let (applied, mut cold) = (self.store.applied().index, ColdKeys::default());
        if let Some(stall) = self.operands.stall.as_mut().filter(|it| !it.is_over) {
            if stall.read_at.take_if(|at| *at <= now).is_none() {
                return cold;
            }
            self.operands.scanned = applied;
        }
        let count_max = self.store.thresholds.value_batch_max;
        let mut scanned = self.operands.scanned.max(applied);
        // Values that are read too far ahead would be evicted before their turn.
        while !cold.is_full(count_max)
            && scanned.0 - applied.0 < count_max as u64
            && let Some(entry) = self.raft.entry(scanned.next())
        {
            self.find_operands_of(entry, &mut cold);
            scanned = entry.id.index;
        }
        self.operands.scanned = scanned;
        if cold.is_empty() {
            // Another request has brought the operands.
            self.end_stall();
        }
        cold
    }

    pub(super) fn on_log_operands(&mut self, now: Instant, failures: &Failures) {
        let mut cold = ColdKeys::default();
        if let Some(entry) = self.raft.entry(self.store.applied().index.next()) {
            self.find_operands_of(entry, &mut cold);
        }
        let has_failed = cold.references.iter().any(|it| failures.contains_key(it));
        match &mut self.operands.stall {
            // Storage may find another copy, or the disk may recover.
            Some(stall) if has_failed => stall.read_at = Some(now + self.config.election_timeout),
            Some(_) | None => self.end_stall(),
        }
    }

    fn end_stall(&mut self) {
        if let Some(stall) = self.operands.stall.as_mut().filter(|it| !it.is_over) {
            (stall.is_over, stall.read_at) = (true, None);
        }
    }

    /// Holds a client's write if it has cold operands, and returns whether it did or refused it.
    pub(super) fn hold_for_operands(&mut self, request: RequestId, command: &Arc<Command>) -> bool {
        let mut cold = ColdKeys::default();
        self.store.find_operands(command, &mut cold);
        if cold.is_empty() {
            return false;
        }
        let bytes = self.operands.write_bytes + command.weight();
        if self.operands.has_writes() && bytes > self.config.uncommitted_bytes_max {
            self.reply(request, Err(RequestError::Busy));
            return true;
        }
        self.operands.write_bytes = bytes;
        self.operands.writes.push_back(HeldWrite {
            request,
            command: command.clone(),
            is_requested: false,
        });
        true
    }

    /// The operands of the first held writes.
    pub(super) fn find_write_operands(&mut self, now: Instant) -> ColdKeys {
        let mut cold = ColdKeys::default();
        for write in &mut self.operands.writes {
            if cold.is_full(self.store.thresholds.value_batch_max) {
                break;
            }
            write.is_requested = true;
            self.store.find_operands(&write.command, &mut cold);
        }
        if cold.is_empty() {
            self.on_write_operands(now, &Failures::new());
        }
        cold
    }

    /// Proposes the writes whose operands were requested, unless one of those is unreadable.
    pub(super) fn on_write_operands(&mut self, now: Instant, failures: &Failures) {
        while let Some(write) = self.operands.pop_requested() {
            let mut cold = ColdKeys::default();
            if !failures.is_empty() {
                self.store.find_operands(&write.command, &mut cold);
            }
            match cold.references.iter().find_map(|it| failures.get(it)) {
                Some(error) => {
                    let error = error.clone().at(self.store.revision());
                    self.reply_applied(now, write.request, Err(error));
                }
                None if self.is_overdue(now, write.request) => {
                    self.reply(write.request, Err(RequestError::Busy));
                }
                None => self.submit(now, write.request, write.command),
            }
        }
    }
}
