//! Starts a replica with production's settings.

use super::{Input, Policy, RecoveredState, Replica};
use crate::config::Config;
use crate::ids::Index;
use crate::membership::ClusterOptions;
use crate::time::Instant;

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
        let mut replica = Replica::with_cluster(self.config, self.recovered, self.options, now);
        replica.handle_input(now, Input::SetPolicy(policy));
        if let Some(index) = self.purged {
            replica.handle_input(now, Input::Purged { index });
        }
        replica
    }
}
