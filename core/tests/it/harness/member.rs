//! One replica with its driver and an in-memory disk.

use std::ops::{Deref, DerefMut};

use quorate_core::membership::{ClusterFormat, ClusterOptions, ClusterSecret};
use quorate_core::replica::{Input, KeepaliveStream, Output, RequestOptions};
use quorate_core::store::v3::Call;
use quorate_core::store::{Command, Consistency, Filter, Query, Store};
use quorate_core::{
    BootstrapRecord, Config, Duration, Failover, HardState, Instant, NodeId, Policy,
    RecoveredState, Replica, RequestError, RequestId, V2Index, WatchId, WriteSeq,
};
use quorate_core_testing::{Checkpoint, Disk, Driver};

use super::outputs::Outputs;
use crate::fixtures::{member_identity, path};

/// The clock's value when a test starts: 1,000 seconds.
pub(super) const START: Instant = Instant(1_000_000_000_000);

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

/// Production's policy, without the parts that would disturb most scripts. Their own tests turn
/// them on with [`Member::update_policy`].
fn policy(config: &Config) -> Policy {
    let mut policy = Policy::production(config, 0);
    // Scripts count log entries and v2 indexes from 1.
    policy.reserve_first_indexes = false;
    // Scripts keep sending requests to members that are cut off.
    policy.steps_aside = false;
    // Scripts choose the exact size at which a checkpoint is due.
    policy.scales_checkpoints = false;
    // Divided work continues only after `Input::Deadline`, which `Member::poll` does not pass.
    policy.removal_step = None;
    policy
}

pub(super) fn bootstrap_record(size: u64) -> BootstrapRecord {
    let members = (1..=size).map(member_identity);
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
    driver: Driver,
    pub(crate) now: Instant,
    pub(crate) outputs: Outputs,
    /// The class of the client that sends the next requests and watches.
    pub(crate) failover: Failover,
    /// The deadline of the requests that follow.
    pub(crate) client_deadline: Option<Instant>,
    /// The stream of the keepalives that follow.
    pub(crate) stream: KeepaliveStream,
    pub(crate) write_completion: Completion,
    pub(crate) checkpoint_completion: Completion,
    /// The options for the next restart.
    pub(crate) options: ClusterOptions,
    pub(crate) bootstrap: BootstrapRecord,
    config: Config,
    last_request: RequestId,
}

impl Deref for Member {
    type Target = Driver;

    fn deref(&self) -> &Driver {
        &self.driver
    }
}

impl DerefMut for Member {
    fn deref_mut(&mut self) -> &mut Driver {
        &mut self.driver
    }
}

impl Member {
    pub(super) fn start(
        config: Config,
        recovered: RecoveredState,
        options: ClusterOptions,
        now: Instant,
    ) -> Self {
        let (bootstrap, disk) = (recovered.birth.clone(), Disk::holding(&recovered));
        let replica = Replica::builder(recovered, options.clone())
            .config(config.clone())
            .policy(policy(&config))
            .start(now);
        Self {
            driver: Driver::new(replica, disk),
            now,
            outputs: Outputs::default(),
            failover: Failover::default(),
            client_deadline: None,
            stream: KeepaliveStream::default(),
            write_completion: Completion::Immediate,
            checkpoint_completion: Completion::Immediate,
            options,
            bootstrap,
            config,
            last_request: RequestId::ZERO,
        }
    }

    /// Crashes the member, and starts it again from its disk with a new random `seed`.
    pub(super) fn restart(&mut self, seed: u64) {
        let node = self.replica.raft().id();
        let recovered = self.disk.recover(&self.bootstrap, node, seed);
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

    /// Moves the clock forward. Timers that become due fire in the next poll.
    pub(crate) fn advance_clock(&mut self, span: Duration) {
        self.now = self.now + span;
    }

    pub(crate) fn input(&mut self, input: Input) {
        let options = RequestOptions {
            failover: self.failover,
            deadline: self.client_deadline,
            stream: self.stream,
        };
        (self.driver.replica).handle_input_for(self.now, input, options);
    }

    pub(crate) fn request(&mut self, build: impl FnOnce(RequestId) -> Input) -> RequestId {
        self.last_request.0 += 1;
        self.driver.expect_reply(self.last_request);
        self.input(build(self.last_request));
        self.last_request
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

    pub(crate) fn read_local(&mut self, key: &str, at_least: V2Index) -> RequestId {
        self.read(key, Consistency::Local { at_least })
    }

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

    pub(crate) fn update_policy(&mut self, change: impl FnOnce(&mut Policy)) {
        let mut policy = self.replica.policy().clone();
        change(&mut policy);
        self.input(Input::SetPolicy(policy));
    }

    /// Carries out and records all outputs, but runs none of the work that the replica has deferred
    /// to its next `Input::Deadline`. Returns whether there were any.
    pub(crate) fn poll(&mut self) -> bool {
        let mut had_output = false;
        while let Some(output) = self.driver.poll_output(self.now) {
            if matches!(output, Output::Persist(_))
                && self.write_completion == Completion::Immediate
            {
                self.complete_write();
            } else if matches!(output, Output::Checkpoint(_))
                && self.checkpoint_completion == Completion::Immediate
            {
                self.complete_checkpoint();
            }
            self.outputs.record(self.driver.replica.raft().id(), output);
            had_output = true;
        }
        had_output
    }

    /// Runs one step, which has a limited budget of work.
    pub(crate) fn step(&mut self) {
        self.input(Input::Deadline);
        self.poll();
    }

    #[track_caller]
    pub(crate) fn assert_results(&self, expected: &[(RequestId, Result<(), RequestError>)]) {
        assert_eq!(self.outputs.results(), expected);
    }

    #[track_caller]
    pub(crate) fn complete_write(&mut self) {
        if let Some(last) = self.write_in_flight.as_ref().and_then(|it| it.install) {
            // The store stands in for the snapshot, though it may have applied later entries.
            self.disk.checkpoint = Checkpoint::of(self.store());
            self.disk.log.reset(last);
        }
        self.driver.complete_write(self.now);
    }

    #[track_caller]
    pub(crate) fn complete_checkpoint(&mut self) {
        self.driver.complete_checkpoint(self.now);
    }
}
