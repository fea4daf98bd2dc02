//! Limits the data to what the smallest member can hold.
//!
//! Only the member that receives a write checks the limits, so a large member could exhaust a small
//! one. From cluster format 6 on, each member therefore announces its capacity in the log.

use alloc::sync::Arc;
use alloc::vec;

use super::Replica;
use crate::raft::{MessageBody, Payload};
use crate::store::{Capacity, Command, Operation};
use crate::time::Instant;

/// An announcement that is not applied within this many election timeouts is repeated.
const RETRY_TIMEOUTS: u32 = 5;

impl Replica {
    fn own_capacity(&self) -> Capacity {
        let memory_bytes = self.policy.memory.and_then(|it| it.data_bytes_max);
        Capacity {
            member: self.raft.id(),
            disk_bytes: self.policy.disk_bytes.unwrap_or(u64::MAX),
            memory_bytes: memory_bytes.unwrap_or(u64::MAX),
        }
    }

    /// The lowest `limit` of any member, unless none has one.
    fn lowest(&self, limit: impl Fn(&Capacity) -> u64) -> Option<u64> {
        let own = self.own_capacity();
        let others = self.store.capacities().filter(|it| it.member != own.member);
        let lowest = others.chain([&own]).map(limit).min();
        lowest.filter(|&bytes| bytes < u64::MAX)
    }

    /// The limit for [`Store::memory_bytes`](crate::store::Store::memory_bytes).
    pub(super) fn data_bytes_max(&self) -> Option<u64> {
        self.lowest(|it| it.memory_bytes)
    }

    /// The limit for the live data. A default one follows the disks once values can be cold.
    #[must_use]
    pub fn disk_quota_bytes(&self) -> Option<u64> {
        let follows_disks = self.policy.has_default_quota && self.store.allows_cold_values();
        let of_disks = self.lowest(|it| it.disk_bytes).filter(|_| follows_disks);
        of_disks.or(self.policy.quota_bytes)
    }

    /// Announces this member's capacity if it has changed. It needs no timer, as there are
    /// heartbeats.
    pub(super) fn announce_capacity(&mut self, now: Instant) {
        if now < self.next_announcement || !self.store.allows_cold_values() || self.stopping {
            return;
        }
        let own = self.own_capacity();
        let unlimited = Capacity {
            disk_bytes: u64::MAX,
            memory_bytes: u64::MAX,
            ..own
        };
        if self.store.capacity_of(own.member).unwrap_or(unlimited) == own {
            return;
        }
        // A member that lags may only have yet to apply its announcement.
        let is_member = self.store.configuration().contains(own.member);
        let leader = self.leader_for_writes();
        let Some((_, leader)) = leader.filter(|it| is_member && it.0 == self.store.applied().term)
        else {
            return;
        };
        self.next_announcement = now + self.config.election_timeout * RETRY_TIMEOUTS;
        let command = Command {
            client: None,
            admitted: None,
            operation: Operation::Capacity(own),
        };
        if leader == own.member {
            drop(self.raft.propose(now, Payload::Command(Arc::new(command))));
        } else {
            let requests = vec![self.forwards.unawaited(command)];
            self.send_message(leader, MessageBody::Propose { requests });
        }
    }
}
