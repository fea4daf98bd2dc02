//! The clients of a run, and the record of what they have observed.

pub(super) mod requests;
mod service;
mod v3;
mod watches;

use std::ops::{Deref, DerefMut};
use std::rc::Rc;

use quorate_core::WatchId;
use quorate_core::store::Path;

use crate::check::blackbox::v3::Recorder;
use crate::check::blackbox::{self, Clocks, History, PartitionCounts};
use crate::check::consistency::linearizability::Invocation;
use crate::check::progress::service::Service;
use crate::check::{Checks, Verdict};
use crate::env::clock::{Time, coarsest_resolution};
use crate::faults::kind::{Fault, Intensities};
use crate::marks::Mark;
use crate::options::{Options, Profile};
use crate::plan::PlannedOperation;
use crate::rng::Seed;
use crate::workload::client::{Attempt, AttemptId, Client, GeneratedOperation, Pending};
use crate::world::event_loop::context::Context;
use crate::world::member::node::PendingRequest;

/// The clients. The last one only configures and probes.
#[derive(Debug)]
pub(crate) struct Clients {
    all: Vec<Client>,
    pub(in crate::world) paths: Vec<Path>,
    pub(crate) operations_started: u64,
    /// Whether the last operation of the fault phase has started.
    are_done: bool,
    watches_opened: u64,
    pub(in crate::world) recorded: Option<Vec<PlannedOperation>>,
}

impl Clients {
    pub(in crate::world) fn new(seed: Seed, options: &Options, is_recorded: bool) -> Self {
        Self {
            all: (0..=options.clients)
                .map(|n| Client::new(n, options))
                .collect(),
            paths: options.mix.paths(seed),
            operations_started: 0,
            are_done: false,
            watches_opened: 0,
            recorded: is_recorded.then(Vec::new),
        }
    }

    pub(in crate::world) fn generate(
        &mut self,
        client: usize,
        seed: Seed,
        options: &Options,
        intensities: &Intensities,
    ) -> GeneratedOperation {
        self.all[client].generate(seed, options, intensities, &self.paths)
    }

    pub(in crate::world) const fn next_watch(&mut self) -> WatchId {
        self.watches_opened += 1;
        WatchId(self.watches_opened)
    }

    pub(in crate::world) fn is_awaited(&self, attempt: &Attempt) -> bool {
        self.pending_attempt(attempt.id()).is_some() && !attempt.is_duplicate()
    }

    pub(in crate::world) fn pending_attempt(&self, id: AttemptId) -> Option<&Pending> {
        let pending = self[id.client].pending.as_ref()?;
        (pending.attempt_id(id.client) == id).then_some(pending)
    }
}

impl Deref for Clients {
    type Target = [Client];

    fn deref(&self) -> &Self::Target {
        &self.all
    }
}

impl DerefMut for Clients {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.all
    }
}

#[derive(Debug)]
pub(crate) struct Observations {
    pub(in crate::world) history: History,
    /// The input of the black-box checker of v3, if the run has that.
    pub(in crate::world) v3: Option<Recorder>,
    pub(crate) tally: PartitionCounts,
    pub(in crate::world) service: Service,
}

impl Observations {
    pub(in crate::world) fn new(options: &Options, checks_enabled: bool) -> Self {
        Self {
            // This history is for the black-box checker of v2, which knows no v3 writes.
            history: History::new(checks_enabled && !options.run.has_v3, &options.settings),
            v3: (checks_enabled && options.is_watched()).then(|| Recorder::new(options.has_move)),
            tally: PartitionCounts::default(),
            service: Service::default(),
        }
    }

    /// Records that `attempt` has reached a member. A write has the witness's `submission` number.
    pub(in crate::world) fn on_arrival(
        &mut self,
        now: Time,
        attempt: &Rc<Attempt>,
        submission: Option<u64>,
    ) -> PendingRequest {
        let mut pending = PendingRequest::new(Rc::clone(attempt), submission);
        if let (Some(calls), Invocation::Write(command)) = (&mut self.v3, attempt.request()) {
            pending.call = Some(calls.on_arrival(now, attempt.operation, command));
        }
        pending
    }

    pub(in crate::world) fn check(&mut self, ctx: &Context, checks: &mut Checks) -> Verdict {
        let options = &ctx.options;
        if options.enables(Fault::EXCESSIVE_DRIFT) {
            // Expiry times are unbounded under this drift.
            return Ok(());
        }
        let resolution = coarsest_resolution(&options.intensities);
        if let Some(calls) = self.v3.take() {
            let calm_until = options
                .is_calm()
                .then(|| ctx.fault_phase_ended.unwrap_or(ctx.now));
            let history = calls.finish(resolution, calm_until);
            checks.cover_if(history.responses() >= 100, Mark::V3BlackBox);
            return blackbox::v3::check(&history);
        }
        let clocks = Clocks::new(resolution, &checks.ledger);
        let is_one_partition = options.run.profile == Profile::Whole;
        let changes = checks.model.changes();
        blackbox::check(
            &self.history,
            &clocks,
            changes,
            is_one_partition,
            &mut self.tally,
        )
    }
}
