//! A point-in-time copy of a member's Raft and store status.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_core::raft::Status;
use quorate_core::store::{Member, Settings, StoreStats};
use quorate_core::{Duration, Instant, NodeId, Replica, V2Index};

use crate::status::traffic::{Rate, Traffic};

/// A member's status at one point in time.
#[derive(Clone, Debug)]
pub struct View {
    /// The Raft role and progress.
    pub status: Status,
    /// Counts of store operations since this member started.
    pub stats: StoreStats,
    /// The attributes that each member has published, by ID.
    pub members: BTreeMap<NodeId, Arc<Member>>,
    /// The replicated settings in force.
    pub settings: Settings,
    /// The oldest v2 index that history still has.
    pub oldest: V2Index,
    /// The numbers of keys, leases and responses cached for retries.
    pub counts: (usize, usize, usize),
    /// Bytes of history kept, in canonical encoding.
    pub history_bytes: u64,
    /// Whether the disk is full, so that writes are refused.
    pub is_full: bool,
    /// The time since this member last saw the leader change, including to no leader.
    pub leader_for: Duration,
    /// Append statistics.
    pub traffic: Traffic,
    /// The rates of received and sent appends, in that order.
    pub rates: [Rate; 2],
}

impl View {
    pub(crate) fn of(
        replica: &Replica,
        now: Instant,
        leader_since: Instant,
        is_full: bool,
        traffic: &Traffic,
    ) -> Self {
        let store = replica.store();
        Self {
            status: replica.status(),
            stats: *store.stats(),
            members: store.members().clone(),
            settings: store.settings().clone(),
            oldest: store.oldest_available(),
            counts: (store.key_count(), store.lease_count(), store.answer_count()),
            history_bytes: store.history_bytes(),
            is_full,
            leader_for: now.since(leader_since),
            traffic: traffic.clone(),
            rates: [traffic.receiving.rate(now), traffic.sending.rate(now)],
        }
    }
}
