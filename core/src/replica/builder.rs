//! Starts a replica with production's settings.

use alloc::collections::{BTreeMap, VecDeque};

use super::budget::Budget;
use super::checkpoint::Schedule;
use super::cluster::ClusterView;
use super::coordinator::Coordinator;
use super::expiry::Expiry;
use super::forward::Forwards;
use super::impairment::Fitness;
use super::member_requests::MemberRequests;
use super::purge::Purger;
use super::read_index::Rounds;
use super::requests::Requests;
use super::v3::V3State;
use super::value_cache::ValueCache;
use super::{Input, MemoryPlan, Policy, RecoveredState, Replica, lost_slice, priority, withdrawal};
use crate::config::Config;
use crate::ids::Index;
use crate::membership::{ClusterFormat, ClusterOptions, Membership};
use crate::raft::{Raft, RaftOpening};
use crate::rng::Rng;
use crate::store::Watches;
use crate::time::{ClusterTime, Instant};

/// The settings of a [`Replica`] that has yet to start. Each default is that of the server.
#[derive(Clone, Debug)]
#[must_use]
pub struct ReplicaBuilder {
    recovered: RecoveredState,
    options: ClusterOptions,
    config: Config,
    policy: Option<Policy>,
    purged: Option<Index>,
}

impl Replica {
    /// Prepares to start a member from the state that recovery has found on its disk.
    pub fn builder(recovered: RecoveredState, options: ClusterOptions) -> ReplicaBuilder {
        ReplicaBuilder {
            recovered,
            options,
            config: Config::default(),
            policy: None,
            purged: None,
        }
    }
}

impl ReplicaBuilder {
    /// Sets the limits and timeouts.
    pub fn config(mut self, config: Config) -> Self {
        self.config = config;
        self
    }

    /// Replaces [`Policy::production`], which by default assumes no reserved disk space.
    pub fn policy(mut self, policy: Policy) -> Self {
        self.policy = Some(policy);
        self
    }

    /// Sets the last purge that the driver has recorded as finished: see [`Input::Purged`].
    pub const fn purged(mut self, index: Option<Index>) -> Self {
        self.purged = index;
        self
    }

    /// Starts the replica. Poll its outputs next.
    ///
    /// # Panics
    /// If the configuration is [unusable](Config::check), the recovered state contradicts itself,
    /// or neither that nor the options' ticket names this member.
    #[must_use]
    pub fn start(self, now: Instant) -> Replica {
        let policy = (self.policy).unwrap_or_else(|| Policy::production(&self.config, 0));
        let mut replica = Replica::open(self.config, self.recovered, self.options, now);
        replica.handle_input(now, Input::SetPolicy(policy));
        if let Some(index) = self.purged {
            replica.handle_input(now, Input::Purged { index });
        }
        replica
    }
}

impl Replica {
    /// Opens a member, which has yet to get its policy.
    fn open(
        config: Config,
        recovered: RecoveredState,
        options: ClusterOptions,
        now: Instant,
    ) -> Self {
        config.check();
        let RecoveredState {
            birth: bootstrap,
            node,
            hard_state,
            store,
            log_start,
            entries,
            persisted,
            held,
            seed,
        } = recovered;
        // The log may start before the last applied entry, so the store's clock can be too late.
        let start_stamp = entries
            .first()
            .map_or(store.clock(), |entry| entry.stamp.min(store.clock()));
        let applied = Membership::applied(&bootstrap, &store);
        let joined = options.ticket.iter().map(|ticket| &ticket.membership);
        let known = joined
            .chain([&applied])
            .flat_map(|known| known.identities());
        let initial = bootstrap.nodes().map(|(id, member)| (id, member.disk));
        let disks = initial.chain(known.map(|(id, identity)| (id, identity.disk)));
        let raft = Raft::open(
            &config,
            RaftOpening {
                id: node,
                bootstrap: bootstrap.hash(),
                disks: disks.collect(),
                configuration: applied.configuration().clone(),
                hard_state,
                log_start,
                start_stamp,
                entries,
                applied: store.applied(),
                persisted,
                held,
                seed,
            },
            applied.clone(),
            store.applied().index,
            now,
        );
        // Raft uses `seed` itself, so derive an independent stream.
        let mut rng = Rng::new(!seed);
        let mut replica = Self {
            forwards: Forwards::new(&config, rng.next_u64()),
            rounds: Rounds::new(rng.next_u64(), config.election_timeout),
            member_requests: MemberRequests::new(rng),
            coordinator: Coordinator::default(),
            cluster: ClusterView::new(bootstrap, options, applied, now + config.election_timeout),
            received_snapshot: None,
            drain_until: None,
            fitness: Fitness::default(),
            announced: priority::Announced::default(),
            expiry: Expiry::new(&config, now),
            schedule: Schedule::new(&config, now),
            purger: Purger::default(),
            closer: lost_slice::SliceCloser::default(),
            withdrawal: withdrawal::Withdrawal::default(),
            value_reads: Default::default(),
            operands: Default::default(),
            cache: ValueCache::new(&store),
            repairs: Default::default(),
            next_announcement: now,
            watches: Watches::new(
                config.watches_max,
                config.watch_scan_max,
                config.cold_slices_max,
                &store,
            ),
            watch_headers: BTreeMap::new(),
            requests: Requests::default(),
            policy: Policy::default(),
            memory: MemoryPlan::new(&config, &Policy::default(), 0, 0),
            budget: Budget::default(),
            v3: V3State::new(seed.rotate_left(32)),
            checkpointed: store.applied(),
            trimmed: log_start.index.next(),
            reported_time: ClusterTime::ZERO,
            stopping: false,
            outbox: VecDeque::new(),
            notifying_at: None,
            config,
            raft,
            store,
        };
        if replica.cluster.options.format_max >= ClusterFormat::MIN {
            replica.raft.format_min = ClusterFormat::MIN;
        }
        replica.on_membership_applied(now);
        (replica.expiry).limit_clock(now, &mut replica.raft, &replica.store);
        replica
    }
}
