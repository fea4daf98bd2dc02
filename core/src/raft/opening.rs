//! Initializes Raft from the state that was recovered from disk.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::config::Config;
use crate::ids::{DiskId, Index, LogId, NodeId, WriteSeq};
use crate::membership::{ClusterFormat, Membership};
use crate::protocol::HardState;
use crate::raft::backoff::{Backoff, Reason};
use crate::raft::clock::{Anchor, starts_ttl};
use crate::raft::durability::Durability;
use crate::raft::log::Log;
use crate::raft::membership::Configurations;
use crate::raft::reserve::Allowance;
use crate::raft::retention::Trimming;
use crate::raft::role::RoleState;
use crate::raft::timers::Timers;
use crate::raft::{Configuration, Entry, Raft, Throttle};
use crate::rng::Rng;
use crate::thresholds::Thresholds;
use crate::time::{ClusterTime, Instant};

/// The recovered state from which Raft starts.
#[derive(Clone, Debug)]
pub struct RaftOpening {
    /// This member's ID.
    pub id: NodeId,
    /// The hash of the bootstrap record, which identifies the cluster.
    pub bootstrap: u128,
    /// The disk ID of each member, including this one.
    pub disks: BTreeMap<NodeId, DiskId>,
    /// The configuration in force at `log_start`.
    pub configuration: Configuration,
    /// The durable term and vote.
    pub hard_state: HardState,
    /// The ID just before the first entry.
    pub log_start: LogId,
    /// The cluster time at `log_start`.
    pub start_stamp: ClusterTime,
    /// The durable log, contiguous from `log_start`.
    pub entries: Vec<Entry>,
    /// The last entry in the tables. It must be in `entries` or equal `log_start`.
    pub applied: LogId,
    /// The last durable write.
    pub persisted: WriteSeq,
    /// The target of a repair: the highest index that the log held before corruption.
    pub held: Option<Index>,
    /// The seed for election timeouts.
    pub seed: u64,
}

impl Raft {
    /// Starts from recovered state. A sole voter campaigns immediately.
    ///
    /// # Panics
    /// If `opening` is inconsistent, which recovery must rule out.
    #[must_use]
    pub fn new(config: &Config, opening: RaftOpening, now: Instant) -> Self {
        let base = Arc::new(Membership::anonymous(opening.configuration.clone()));
        let base_index = opening.log_start.index;
        Self::open(config, opening, base, base_index, now)
    }

    pub(crate) fn open(
        config: &Config,
        opening: RaftOpening,
        base: Arc<Membership>,
        base_index: Index,
        now: Instant,
    ) -> Self {
        config.check();
        let last_ttl = opening.entries.iter().rfind(|entry| starts_ttl(entry));
        let last_ttl = last_ttl.map_or(Index::ZERO, |entry| entry.id.index);
        let log = Log::new(opening.log_start, opening.start_stamp, opening.entries);
        let last = log.last();
        // A committed entry can reach the tables, through a snapshot, before its term is durable
        // here. It is safe to adopt that term without a vote: messages wait for the term to be
        // durable, so none was sent in it.
        let mut hard_state = opening.hard_state;
        if hard_state.term < last.term {
            assert_eq!(
                last, opening.log_start,
                "the log has entries, but the term is unknown"
            );
            hard_state = HardState {
                term: last.term,
                vote: None,
            };
        }
        assert_eq!(
            log.id_at(opening.applied.index),
            Some(opening.applied),
            "the log does not hold what was applied",
        );
        assert!(
            opening.disks.contains_key(&opening.id),
            "no disk of its own"
        );
        let persisted = last.index;
        let mut raft = Self {
            id: opening.id,
            bootstrap: opening.bootstrap,
            disks: opening.disks,
            config: config.clone(),
            rng: Rng::new(opening.seed),
            hard_state,
            role: RoleState::Follower(None),
            configurations: Configurations::new(base),
            durability: Durability::new(opening.persisted, opening.hard_state, persisted),
            thresholds: Thresholds::default(),
            timers: Timers::default(),
            round_trips: Default::default(),
            anchor: Anchor {
                stamp: log.last_stamp(),
                at: now,
            },
            clock_limit: None,
            ttl_appends: BTreeMap::new(),
            last_ttl,
            log,
            committed: opening.applied.index,
            delivered: opening.applied.index,
            delivery_paused: false,
            checkpoint_rate: None,
            format_min: ClusterFormat::V1,
            throttle: Throttle::Off,
            throttled_since: None,
            slowed_since: None,
            priority_backoff: Backoff::new(Reason::Priority, config.election_timeout),
            slow_backoff: Backoff::new(Reason::Slow, config.election_timeout),
            unreadable_backoff: Backoff::new(Reason::UnreadableSnapshot, config.election_timeout),
            unreadable: Default::default(),
            pacer: Default::default(),
            applied: opening.applied,
            held: opening.held.filter(|&held| held > persisted),
            missing: LogId::ZERO,
            rollback: None,
            committed_by_peers: LogId::ZERO,
            witnessed: BTreeMap::new(),
            trimming: Trimming::default(),
            last_contact: None,
            hint: None,
            disk_full: false,
            allowance: Allowance::default(),
            stopping: false,
            closed: false,
            seal_due: false,
            leadership_lost_at: None,
            outputs: VecDeque::new(),
        };
        raft.learn_disks();
        for index in base_index.next().0..=last.index.0 {
            let entry = raft.log.get(Index(index)).expect("in the log");
            if raft.configurations.append_entry(entry) {
                raft.learn_disks();
            }
        }
        raft.arm_election(now);
        if raft.is_promotable() && raft.is_quorum_alone() {
            raft.pre_campaign(now);
        }
        raft
    }
}
