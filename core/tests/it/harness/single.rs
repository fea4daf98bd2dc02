//! A member that is the only voter, and so completes requests without any peer.

use quorate_core::membership::ClusterFormat;
use quorate_core::replica::{Input, ReplyBody};
use quorate_core::store::{Command, Store};
use quorate_core::{Config, Duration, RequestError, RequestId, V2Index};

use super::member::{Member, START, Setup, bootstrap_record};

impl Member {
    /// The leader of a one-member cluster. It stays at cluster format 1, so its log starts with a
    /// single empty entry.
    pub(crate) fn single(config: Config) -> Self {
        Self::single_with(Setup {
            config,
            ..Setup::with_format(ClusterFormat::V1)
        })
    }

    /// Like [`single`](Self::single), but as if restarted from a checkpoint of `store`.
    pub(crate) fn single_from(store: Store) -> Self {
        Self::single_with(Setup {
            store,
            ..Setup::with_format(ClusterFormat::V1)
        })
    }

    pub(crate) fn single_with(setup: Setup) -> Self {
        let bootstrap = bootstrap_record(1);
        let (node, _) = bootstrap.nodes().next().unwrap();
        let recovered = setup.recovered_state(&bootstrap, node);
        let mut member = Self::start(setup.config.clone(), recovered, setup.options(node), START);
        member.settle();
        assert!(
            member.replica.raft().is_leader(),
            "the only voter leads without a timeout"
        );
        member
    }

    /// Runs until nothing is due at the current time. Returns how many steps of deferred work that
    /// took.
    pub(crate) fn settle(&mut self) -> u64 {
        let mut steps = 0;
        self.poll();
        while self.replica.deadline().is_some_and(|due| due <= self.now) {
            self.step();
            steps += 1;
        }
        let outputs = &self.outputs;
        assert!(
            outputs.messages.is_empty()
                && outputs.snapshots_to_send.is_empty()
                && outputs.snapshots_dropped.is_empty()
                && outputs.faults.is_empty(),
            "a single member has no outputs that concern peers"
        );
        steps
    }

    /// Lets `span` pass, and fires each timer when it is due.
    pub(crate) fn run_for(&mut self, span: Duration) {
        let end = self.now + span;
        self.settle();
        while let Some(due) = self.replica.deadline().filter(|&due| due <= end) {
            self.now = due;
            self.input(Input::Deadline);
            self.settle();
        }
        self.now = end;
    }

    #[track_caller]
    pub(crate) fn write(&mut self, command: Command) -> Result<ReplyBody, RequestError> {
        let request = self.propose(command);
        self.settle();
        self.result(request)
    }

    #[track_caller]
    pub(crate) fn result(&self, request: RequestId) -> Result<ReplyBody, RequestError> {
        let result = self
            .outputs
            .reply(request)
            .expect("the request has completed");
        result.map(|reply| reply.body)
    }

    #[track_caller]
    pub(crate) fn changed_index(&self, request: RequestId) -> V2Index {
        match self.result(request) {
            Ok(ReplyBody::Changed(event)) => event.id.index(),
            other => panic!("expected {request} to change a key: {other:?}"),
        }
    }
}
