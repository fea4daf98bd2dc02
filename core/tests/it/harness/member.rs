//! One replica with its driver and an in-memory disk.
//!
//! A *replica* is a member's state machine, which does no I/O. Its *driver* passes it inputs and
//! carries out its outputs.

use std::collections::BTreeSet;

use quorate_core::membership::{ClusterFormat, ClusterOptions, ClusterSecret};
use quorate_core::replica::{Input, Output};
use quorate_core::store::v3::Call;
use quorate_core::store::{Changes, Command, Consistency, Filter, Query, Store};
use quorate_core::{
    BootstrapRecord, Config, Duration, Failover, HardState, Instant, MemberIdentity, NodeId,
    Policy, RecoveredState, Replica, RequestId, V2Index, WatchId, Write, WriteSeq,
};

use super::outputs::Outputs;
use crate::fixtures::{Tables, identity, path, peer_urls, write_checkpoint};

/// The clock's value when a test starts: 1,000 seconds.
pub(super) const START: Instant = Instant(1_000_000_000_000);

/// What a member starts with.
#[derive(Clone)]
pub(crate) struct Setup {
    pub(crate) config: Config,
    /// The highest cluster format that the member supports.
    pub(crate) format_max: ClusterFormat,
    /// The initial state. The log is empty, and starts after the store's last entry.
    pub(crate) store: Store,
}

impl Setup {
    pub(crate) fn with_format(format_max: ClusterFormat) -> Self {
        Self {
            config: Config::default(),
            format_max,
            store: Store::new(),
        }
    }

    /// The data directory of member `node` before its first start.
    pub(crate) fn recovered_state(
        &self,
        bootstrap: &BootstrapRecord,
        node: NodeId,
    ) -> RecoveredState {
        let applied = self.store.applied();
        RecoveredState {
            birth: bootstrap.clone(),
            node,
            hard_state: HardState {
                term: applied.term,
                vote: None,
            },
            store: self.store.clone(),
            log_start: applied,
            entries: Vec::new(),
            persisted: WriteSeq::ZERO,
            held: None,
            seed: 1,
        }
    }

    pub(super) fn options(&self, node: NodeId) -> ClusterOptions {
        let mut options = ClusterOptions::new(ClusterSecret([node.0.to_le_bytes()[0]; 32]));
        options.format_max = self.format_max;
        options
    }
}

/// The record of a new cluster whose members are numbered from 1 to `size`.
pub(super) fn bootstrap_record(size: u64) -> BootstrapRecord {
    let members = (1..=size).map(|number| {
        let identity = identity(number);
        MemberIdentity {
            name: identity.name,
            peer_urls: peer_urls(number),
            disk: identity.disk,
            key: identity.key,
        }
    });
    BootstrapRecord::new("test".into(), members.collect())
}

/// When the disk completes a log write or a checkpoint.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Completion {
    /// As soon as the replica requests it.
    Immediate,
    /// When the test calls [`Member::complete_write`] or [`Member::complete_checkpoint`].
    Manual,
}

/// A replica and its driver. Inputs have no visible effect until the next [`poll`](Self::poll).
pub(crate) struct Member {
    pub(crate) replica: Replica,
    pub(crate) now: Instant,
    pub(crate) outputs: Outputs,
    /// The class of the client that sends the next requests and watches.
    pub(crate) failover: Failover,
    pub(crate) write_completion: Completion,
    pub(crate) checkpoint_completion: Completion,
    pub(crate) write_in_flight: Option<Write>,
    pub(crate) checkpoint_in_flight: Option<Changes>,
    /// The options for the next restart.
    pub(crate) options: ClusterOptions,
    /// The durable log and hard state. Its `store` is not kept up to date: a restart loads the
    /// store from `tables`.
    pub(crate) durable: RecoveredState,
    /// The rows of the last durable checkpoint.
    tables: Tables,
    config: Config,
    last_request: RequestId,
    pending_requests: BTreeSet<RequestId>,
}

impl Member {
    pub(super) fn start(
        config: Config,
        recovered: RecoveredState,
        options: ClusterOptions,
        now: Instant,
    ) -> Self {
        Self {
            replica: Replica::with_cluster(config.clone(), recovered.clone(), options.clone(), now),
            now,
            outputs: Outputs::default(),
            failover: Failover::default(),
            write_completion: Completion::Immediate,
            checkpoint_completion: Completion::Immediate,
            write_in_flight: None,
            checkpoint_in_flight: None,
            options,
            tables: recovered.store.encode().collect(),
            durable: recovered,
            config,
            last_request: RequestId::ZERO,
            pending_requests: BTreeSet::new(),
        }
    }

    /// Crashes the member, and starts it again from its disk with a new random `seed`.
    pub(super) fn restart(&mut self, seed: u64) {
        let recovered = RecoveredState {
            store: self.load_checkpoint(),
            seed,
            ..self.durable.clone()
        };
        *self = Self {
            last_request: self.last_request,
            ..Self::start(
                self.config.clone(),
                recovered,
                self.options.clone(),
                self.now,
            )
        };
    }

    pub(crate) fn store(&self) -> &Store {
        self.replica.store()
    }

    /// The store as of the last durable checkpoint.
    pub(super) fn load_checkpoint(&self) -> Store {
        Store::load(&self.tables).expect("the checkpoint is intact")
    }

    /// Moves the clock forward. Timers that become due fire in the next poll.
    pub(crate) fn advance_clock(&mut self, span: Duration) {
        self.now = self.now + span;
    }

    pub(crate) fn input(&mut self, input: Input) {
        self.replica
            .handle_input_for(self.now, input, self.failover);
    }

    /// Passes the input that `build` makes from a new request ID, and returns that ID.
    pub(crate) fn request(&mut self, build: impl FnOnce(RequestId) -> Input) -> RequestId {
        self.last_request.0 += 1;
        self.pending_requests.insert(self.last_request);
        self.input(build(self.last_request));
        self.last_request
    }

    pub(crate) fn pending_requests(&self) -> usize {
        self.pending_requests.len()
    }

    pub(crate) fn propose(&mut self, command: Command) -> RequestId {
        self.request(|request| Input::Propose { request, command })
    }

    pub(crate) fn read(&mut self, key: &str, consistency: Consistency) -> RequestId {
        let query = Query {
            path: path(key),
            recursive: false,
            consistency,
        };
        self.request(|request| Input::Read { request, query })
    }

    /// Submits a v3 request.
    pub(crate) fn call(&mut self, call: impl Into<Call>) -> RequestId {
        self.request(|request| Input::Call {
            request,
            call: call.into(),
            admitted: None,
        })
    }

    /// Opens a recursive v2 watch at index `since`, or at the next index.
    pub(crate) fn watch(&mut self, watch: WatchId, key: &str, since: Option<V2Index>, credit: u32) {
        let filter = Filter {
            path: path(key),
            recursive: true,
        };
        self.input(Input::Watch {
            watch,
            filter,
            since,
            credit,
        });
    }

    /// Changes the member's current policy.
    pub(crate) fn update_policy(&mut self, change: impl FnOnce(&mut Policy)) {
        let mut policy = self.replica.policy().clone();
        change(&mut policy);
        self.input(Input::SetPolicy(policy));
    }

    /// Carries out and records all outputs, but runs none of the work that the replica has deferred
    /// to its next `Input::Deadline`. Returns whether there were any.
    pub(crate) fn poll(&mut self) -> bool {
        let mut had_output = false;
        while let Some(output) = self.replica.poll_output(self.now) {
            self.carry_out(&output);
            self.outputs.record(self.durable.node, output);
            had_output = true;
        }
        had_output
    }

    fn carry_out(&mut self, output: &Output) {
        if let Output::Persist(write) = output {
            let earlier = self.write_in_flight.replace(write.clone());
            assert!(earlier.is_none(), "only one write may be in flight");
            if self.write_completion == Completion::Immediate {
                self.complete_write();
            }
        } else if let Output::Checkpoint(changes) = output {
            let earlier = self.checkpoint_in_flight.replace(changes.clone());
            assert!(earlier.is_none(), "only one checkpoint may be in flight");
            if self.checkpoint_completion == Completion::Immediate {
                self.complete_checkpoint();
            }
        } else if let Output::Reply { request, .. } = output {
            let was_pending = self.pending_requests.remove(request);
            assert!(was_pending, "{request} must get exactly one reply");
        }
    }

    /// Makes the write in flight durable, and reports that to the replica.
    #[track_caller]
    pub(crate) fn complete_write(&mut self) {
        let write = self.write_in_flight.take().expect("a write is in flight");
        if let Some(snapshot_last) = write.install {
            self.tables = self.store().encode().collect();
            self.durable.log_start = snapshot_last;
            self.durable.entries.clear();
        }
        let log = &mut self.durable.entries;
        if let Some(first) = write.entries.first() {
            log.truncate(log.partition_point(|entry| entry.id.index < first.id.index));
        }
        log.extend_from_slice(&write.entries);
        self.durable.hard_state = write.hard_state;
        self.durable.persisted = write.seq;
        self.input(Input::Persisted { through: write.seq });
    }

    /// Makes the checkpoint in flight durable, and reports that to the replica.
    #[track_caller]
    pub(crate) fn complete_checkpoint(&mut self) {
        let changes = self
            .checkpoint_in_flight
            .take()
            .expect("a checkpoint is in flight");
        write_checkpoint(&mut self.tables, &changes);
        self.input(Input::Checkpointed {
            applied: changes.applied,
        });
    }
}
