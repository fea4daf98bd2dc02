//! An explicit, serializable run: its parameters, faults and client operations.
//!
//! A seed produces a different run whenever the generator changes, but a plan stays valid. Only
//! details such as normal message latency and the sectors lost in a power cut still come from the
//! seed. They are keyed by occasion, so removing one item leaves the others unchanged.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::time::Duration;

use quorate_core::Config;
use quorate_core::store::Settings;
use serde::{Deserialize, Serialize};

use crate::env::clock::Time;
use crate::env::disk::SECTOR;
use crate::faults::kind::{Fault, Intensities};
use crate::faults::schedule::{AnyOccasion, Occasion, Place};
use crate::marks::CoverageMark;
use crate::options::{Options, Run};
use crate::workload::client::Wanted;

/// Marks the occasions of P1 that target the current leader.
pub(crate) const KILLS: u64 = 1 << 33;

/// The version of the plan format.
const FORMAT: u32 = 1;

/// An explicit description of a run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Plan {
    format: u32,
    /// The run that it came from, whose seed decides the details. After shrinking, this may not be
    /// the seed that first failed, and may pass when run in full.
    pub run: Run,
    /// Its parameters.
    pub knobs: Knobs,
    /// When and how the fault phase ends.
    pub end: End,
    /// The faults to inject.
    pub faults: Vec<PlannedFault>,
    /// What clients do, in order.
    pub operations: Vec<PlannedOperation>,
    /// The faults of kinds that [`Fault`] does not have.
    #[serde(default)]
    pub(crate) added_faults: Vec<(Time, AnyOccasion)>,
    #[serde(skip)]
    pub(crate) fails_at: Option<CoverageMark>,
}

/// How chaos ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum End {
    /// All faults stop, and the cluster must make progress.
    Heal(Time),
    /// The run stops.
    Cut(Time),
}

impl End {
    /// When chaos ends.
    #[must_use]
    pub const fn time(self) -> Time {
        match self {
            Self::Heal(at) | Self::Cut(at) => at,
        }
    }
}

/// The parameters of a run, without those that only the generator needs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "named as in `Options`")]
pub struct Knobs {
    pub members: usize,
    pub clients: usize,
    pub patience: Duration,
    pub waits: u32,
    pub turn: Duration,
    pub segment_bytes: u64,
    pub fork_every: u64,
    /// Whether the bootstrap simulation runs first.
    pub births: bool,
    #[serde(default)]
    pub seams: u64,
    pub dials: Intensities,
    pub config: Config,
    pub settings: Settings,
}

/// A fault in a plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedFault {
    /// When it occurred. Only scheduled faults use this; the others occur on their occasion.
    pub at: Time,
    /// Its kind, place and sequence number.
    pub fault: Occasion,
}

/// A client operation in a plan.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PlannedOperation {
    /// The earliest start time.
    pub at: Time,
    /// The client that issues it.
    pub client: usize,
    /// The operation.
    pub wanted: Wanted,
}

impl Knobs {
    /// The parameters in `options`.
    #[must_use]
    pub fn of(options: &Options) -> Self {
        Self {
            members: options.members,
            clients: options.clients,
            patience: options.patience,
            waits: options.waits,
            turn: options.turn,
            segment_bytes: options.segment_bytes,
            fork_every: options.fork_every,
            births: options.births,
            seams: options.seams,
            dials: options.dials.clone(),
            config: options.config.clone(),
            settings: options.settings.clone(),
        }
    }

    fn options(&self, run: Run) -> Options {
        Options {
            members: self.members,
            clients: self.clients,
            patience: self.patience,
            waits: self.waits,
            turn: self.turn,
            segment_bytes: self.segment_bytes,
            fork_every: self.fork_every,
            births: self.births,
            seams: self.seams,
            dials: self.dials.clone(),
            config: self.config.clone(),
            settings: self.settings.clone(),
            ..Options::new(run)
        }
    }
}

impl Plan {
    /// A plan of what happened.
    #[must_use]
    pub fn new(
        options: &Options,
        end: End,
        faults: Vec<PlannedFault>,
        operations: Vec<PlannedOperation>,
    ) -> Self {
        Self {
            format: FORMAT,
            run: options.run,
            knobs: Knobs::of(options),
            end,
            faults,
            operations,
            added_faults: Vec::new(),
            fails_at: None,
        }
    }

    /// Makes its runs fail on reaching `mark`, so that shrinking finds a short way there.
    pub const fn fail_at(&mut self, mark: CoverageMark) {
        self.fails_at = Some(mark);
    }

    /// The options of its run.
    #[must_use]
    pub fn options(&self) -> Options {
        self.knobs.options(self.run)
    }

    /// Reads what [`Display`](fmt::Display) wrote.
    ///
    /// # Errors
    /// Fails if the plan is malformed or invalid.
    pub fn parse(text: &str) -> Result<Self, String> {
        let plan: Self = serde_json::from_str(text).map_err(|error| error.to_string())?;
        if plan.format != FORMAT {
            return Err(format!(
                "unsupported plan format {}; expected {FORMAT}",
                plan.format
            ));
        }
        plan.knobs.check()?;
        let members = plan.options().nodes();
        for operation in &plan.operations {
            let PlannedOperation { client, wanted, .. } = operation;
            if *client >= plan.knobs.clients || wanted.seat >= members {
                return Err(format!(
                    "client {client} or node n{} does not exist",
                    wanted.seat
                ));
            }
        }
        let released = plan.faults.iter().map(|planned| planned.fault.into());
        for fault in released.chain(plan.added_faults.iter().map(|it| it.1)) {
            let fault: AnyOccasion = fault;
            let is_there = match fault.place {
                Place::Node(node_index) => node_index < members,
                Place::Link(from, to) => from < members && to < members,
                Place::Cluster | Place::Request(_) | Place::Snapshot(_) => true,
            };
            if !is_there {
                return Err(format!(
                    "`{}` names a node outside the {members} members",
                    String::from(fault)
                ));
            }
        }
        Ok(plan)
    }
}

impl Knobs {
    /// Validates the parameters, so that a mistake in an edited plan is not reported as a
    /// violation.
    fn check(&self) -> Result<(), String> {
        let (members, segment) = (self.members, self.segment_bytes);
        if !(1..=7).contains(&members) {
            return Err(format!("{members} members; expected 1 to 7"));
        }
        if segment == 0 || !segment.is_multiple_of(SECTOR as u64) {
            return Err(format!(
                "segment_bytes must be a positive multiple of {SECTOR}"
            ));
        }
        let is_restless = self.config.checkpoint_interval.is_zero();
        let low = self.config.too_low();
        let low = low.or(is_restless.then_some("checkpoint_interval"));
        let low = low.or(self.patience.is_zero().then_some("patience"));
        low.map_or(Ok(()), |knob| Err(format!("{knob} is too low")))
    }
}

/// JSON, with a line to each fault and each operation.
impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = |value: Result<String, serde_json::Error>| value.map_err(|_| fmt::Error);
        writeln!(f, "{{\"format\": {},", self.format)?;
        writeln!(f, "\"run\": {},", text(serde_json::to_string(&self.run))?)?;
        writeln!(
            f,
            "\"knobs\": {},",
            text(serde_json::to_string_pretty(&self.knobs))?
        )?;
        writeln!(f, "\"end\": {},", text(serde_json::to_string(&self.end))?)?;
        list(f, "faults", &self.faults)?;
        writeln!(f, ",")?;
        if !self.added_faults.is_empty() {
            list(f, "added_faults", &self.added_faults)?;
            writeln!(f, ",")?;
        }
        list(f, "operations", &self.operations)?;
        writeln!(f, "}}")
    }
}

fn list(f: &mut fmt::Formatter<'_>, name: &str, items: &[impl Serialize]) -> fmt::Result {
    write!(f, "\"{name}\": [")?;
    for (position, item) in items.iter().enumerate() {
        let comma = if position == 0 { "" } else { "," };
        let item = serde_json::to_string(item).map_err(|_| fmt::Error)?;
        write!(f, "{comma}\n{item}")?;
    }
    write!(f, "]")
}

/// A plan in the form that the event loop follows.
#[derive(Clone, Debug)]
pub struct Script {
    /// When chaos ends.
    pub end: End,
    /// The scheduled faults: time, kind and sequence number.
    pub strikes: Vec<(Time, Fault, u64)>,
    /// The leader kills: time and sequence number.
    pub kills: Vec<(Time, u64)>,
    /// What each client still has to do.
    pub operations: BTreeMap<usize, VecDeque<PlannedOperation>>,
    victims: BTreeMap<(Fault, u64), usize>,
    /// The scheduled faults of kinds that [`Fault`] does not have.
    pub(crate) added: Vec<(Time, AnyOccasion)>,
}

impl Script {
    /// Converts `plan`.
    #[must_use]
    pub fn new(plan: &Plan) -> Self {
        let mut script = Self {
            end: plan.end,
            strikes: Vec::new(),
            kills: Vec::new(),
            operations: BTreeMap::new(),
            victims: BTreeMap::new(),
            added: plan.added_faults.clone(),
        };
        script
            .added
            .retain(|(_, it)| it.fault.added().is_some_and(|kind| kind.gap > 0));
        for &PlannedFault { at, fault } in &plan.faults {
            let Occasion {
                fault,
                place,
                count,
            } = fault;
            if let Place::Node(node_index) = place {
                script.victims.insert((fault, count), node_index);
            }
            if fault == Fault::P1 && count >= KILLS {
                script.kills.push((at, count - KILLS));
            } else if fault.kind().gap > 0 && count < KILLS {
                script.strikes.push((at, fault, count));
            }
        }
        for operation in &plan.operations {
            let queue = script.operations.entry(operation.client).or_default();
            queue.push_back(operation.clone());
        }
        script
    }

    /// The node that a scheduled fault targets.
    #[must_use]
    pub fn victim(&self, fault: Fault, count: u64) -> usize {
        self.victims.get(&(fault, count)).copied().unwrap_or(0)
    }
}

/// The occasions of a plan.
#[must_use]
pub fn occasions(plan: &Plan) -> BTreeSet<Occasion> {
    plan.faults.iter().map(|planned| planned.fault).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::kind::kinds;
    use crate::options::Profile;
    use crate::run::{Instrumentation, planned, run_plan};

    fn look() -> Instrumentation {
        Instrumentation::default()
    }

    #[test]
    fn a_plan_is_the_run_it_was_made_from_and_is_read_back() {
        for profile in Profile::ALL {
            let run = Run { profile, seed: 5 };
            let (report, plan) = planned(Options::new(run), look());
            assert_eq!(report.failure.map(|failure| failure.violation), None);
            let read = Plan::parse(&plan.to_string()).expect("the plan parses");
            assert!(read == plan, "{run} is not read back");
            let again = run_plan(&read, look());
            assert_eq!(
                again.failure.map(|failure| failure.violation),
                None,
                "{run}"
            );
            assert_eq!(again.hash, report.hash, "{run} is another run by its plan");
        }
    }

    #[test]
    fn items_removed_from_a_plan_do_not_happen() {
        let run = "swarm:6".parse().expect("a run");
        let (report, mut plan) = planned(Options::new(run), look());
        assert!(report.counters.total() > 0 && report.operations > 0);
        plan.faults.clear();
        plan.added_faults.clear();
        plan.operations.truncate(7);
        plan.end = End::Cut(Time(9_000_000_000));
        let again = run_plan(&plan, look());
        assert_eq!(again.failure.map(|failure| failure.violation), None);
        assert_eq!(again.operations, 7);
        // Planned operations may be large or read slowly, and bootstrap is simulated separately.
        let apart = [Fault::K5, Fault::K8, Fault::P8];
        for kind in kinds().filter(|kind| !apart.contains(&kind.fault)) {
            assert_eq!(again.counters.of(kind.fault), 0, "{}", kind.fault);
        }
    }

    #[test]
    fn a_plan_that_makes_no_sense_is_refused() {
        let (_, plan) = planned(Options::new("tiny:1".parse().expect("a run")), look());
        let bad = |change: fn(&mut Plan)| {
            let mut plan = plan.clone();
            change(&mut plan);
            Plan::parse(&plan.to_string()).expect_err("the plan is invalid")
        };
        bad(|plan| plan.format = 0);
        bad(|plan| plan.knobs.members = 0);
        bad(|plan| plan.knobs.clients = 0);
        bad(|plan| plan.knobs.segment_bytes = 100);
        bad(|plan| plan.knobs.patience = Duration::ZERO);
        bad(|plan| plan.knobs.config.election_timeout = plan.knobs.config.heartbeat_interval);
        let error = bad(|plan| plan.knobs.config.reads_max = 0);
        assert_eq!(error, "reads_max is too low");
        bad(|plan| plan.operations[0].wanted.seat = 9);
        assert!(Plan::parse("").is_err() && Plan::parse("{}").is_err());
    }
}
