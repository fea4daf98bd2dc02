//! An explicit, serializable run: its parameters, faults and client operations.
//!
//! A seed produces a different run whenever the generator changes, but a plan stays valid. Only
//! details such as normal message latency and the sectors lost in a power cut still come from the
//! seed. They are keyed by [`Occasion`], so removing one item leaves the others unchanged.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::time::Duration;

use quorate_core::Config;
use quorate_core::store::Settings;
use serde::{Deserialize, Serialize};

use crate::env::clock::Time;
use crate::env::disk::SECTOR;
use crate::faults::kind::{Fault, Intensities};
use crate::faults::schedule::{Occasion, Place};
use crate::options::{Options, Run};
use crate::workload::client::GeneratedOperation;

/// Set in the sequence number of a crash (P1) that targets the leader of that time.
pub(crate) const LEADER_KILL: u64 = 1 << 33;

const FORMAT: u32 = 1;

/// An explicit description of a run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Plan {
    format: u32,
    /// The run that it came from, whose seed decides the details. After shrinking, this may not be
    /// the seed that first failed, and may pass when run in full.
    pub run: Run,
    /// The parameters of the run.
    #[serde(alias = "knobs")]
    pub parameters: Parameters,
    /// When and how the fault phase ends.
    pub end: End,
    /// The faults to inject.
    pub faults: Vec<PlannedFault>,
    /// What clients do, in order.
    pub operations: Vec<PlannedOperation>,
    /// Further faults in the files of 0.6.0 and earlier. Parsing moves them to `faults`.
    #[serde(default, skip_serializing)]
    added_faults: Vec<(Time, Occasion)>,
}

/// When and how the fault phase ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum End {
    /// All faults stop, and the cluster must make progress.
    Heal(Time),
    /// The run stops.
    Cut(Time),
}

impl End {
    /// When the fault phase ends.
    #[must_use]
    pub(crate) const fn time(self) -> Time {
        match self {
            Self::Heal(at) | Self::Cut(at) => at,
        }
    }
}

/// What a plan keeps of [`Options`]. The field names are part of the plan format, and the aliases
/// are those in the files of 0.6.0 and earlier.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "named as in `Options`")]
pub struct Parameters {
    pub members: usize,
    pub clients: usize,
    /// The clients' request timeout.
    #[serde(alias = "patience")]
    pub client_timeout: Duration,
    /// The factor by which that timeout is longer in the fault phase.
    #[serde(alias = "waits")]
    pub timeout_factor: u32,
    /// The time between an input to a replica and the poll for its outputs.
    #[serde(alias = "turn")]
    pub poll_delay: Duration,
    pub segment_bytes: u64,
    /// The mean interval between power-cut checks, in longest election timeouts.
    #[serde(alias = "fork_every")]
    pub power_cut_gap: u64,
    /// Whether the bootstrap simulation runs first.
    #[serde(alias = "births")]
    pub simulates_bootstrap: bool,
    /// The percentage of corruptions that hit where a log was last overwritten.
    #[serde(default, alias = "seams")]
    pub overwrite_corruption_percent: u64,
    /// The intensity of each fault kind.
    #[serde(alias = "dials")]
    pub intensities: Intensities,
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
    #[serde(alias = "wanted")]
    pub details: GeneratedOperation,
}

impl PlannedOperation {
    pub(crate) const fn new(at: Time, client: usize, details: GeneratedOperation) -> Self {
        Self {
            at,
            client,
            details,
        }
    }
}

impl Parameters {
    /// The parameters in `options`.
    #[must_use]
    pub(crate) fn of(options: &Options) -> Self {
        Self {
            members: options.members,
            clients: options.clients,
            client_timeout: options.client_timeout,
            timeout_factor: options.timeout_factor,
            poll_delay: options.poll_delay,
            segment_bytes: options.segment_bytes,
            power_cut_gap: options.power_cut_gap,
            simulates_bootstrap: options.simulates_bootstrap,
            overwrite_corruption_percent: options.overwrite_corruption_percent,
            intensities: options.intensities.clone(),
            config: options.config.clone(),
            settings: options.settings.clone(),
        }
    }

    fn options(&self, run: Run) -> Options {
        Options {
            members: self.members,
            clients: self.clients,
            client_timeout: self.client_timeout,
            timeout_factor: self.timeout_factor,
            poll_delay: self.poll_delay,
            segment_bytes: self.segment_bytes,
            power_cut_gap: self.power_cut_gap,
            simulates_bootstrap: self.simulates_bootstrap,
            overwrite_corruption_percent: self.overwrite_corruption_percent,
            intensities: self.intensities.clone(),
            config: self.config.clone(),
            settings: self.settings.clone(),
            ..Options::new(run)
        }
    }
}

impl Plan {
    /// Creates a plan from the faults and operations of a run.
    #[must_use]
    pub(crate) fn new(
        options: &Options,
        end: End,
        faults: Vec<PlannedFault>,
        operations: Vec<PlannedOperation>,
    ) -> Self {
        Self {
            format: FORMAT,
            run: options.run,
            parameters: Parameters::of(options),
            end,
            faults,
            operations,
            added_faults: Vec::new(),
        }
    }

    /// The options of its run.
    #[must_use]
    pub fn options(&self) -> Options {
        self.parameters.options(self.run)
    }

    /// Parses and validates a plan in the format of its [`Display`](fmt::Display).
    ///
    /// # Errors
    /// Fails if the plan is malformed or invalid.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut plan: Self = serde_json::from_str(text).map_err(|error| error.to_string())?;
        if plan.format != FORMAT {
            return Err(format!(
                "unsupported plan format {}; expected {FORMAT}",
                plan.format
            ));
        }
        let added = plan.added_faults.drain(..);
        plan.faults
            .extend(added.map(|(at, fault)| PlannedFault { at, fault }));
        plan.parameters.validate()?;
        let members = plan.options().nodes();
        for operation in &plan.operations {
            let (client, node_index) = (operation.client, operation.details.node_index());
            if client >= plan.parameters.clients || node_index >= members {
                return Err(format!(
                    "client {client} or node n{node_index} does not exist"
                ));
            }
        }
        for &PlannedFault { fault, .. } in &plan.faults {
            let exists = match fault.place {
                Place::Node(node_index) => node_index < members,
                Place::Link(from, to) => from < members && to < members,
                Place::Cluster | Place::Request(_) | Place::Snapshot(_) => true,
            };
            if !exists {
                return Err(format!(
                    "`{}` names a node outside the {members} members",
                    String::from(fault)
                ));
            }
        }
        Ok(plan)
    }
}

impl Parameters {
    /// A mistake in an edited plan must not be reported as a violation.
    fn validate(&self) -> Result<(), String> {
        let (members, segment) = (self.members, self.segment_bytes);
        if !(1..=7).contains(&members) {
            return Err(format!("{members} members; expected 1 to 7"));
        }
        if segment == 0 || !segment.is_multiple_of(SECTOR as u64) {
            return Err(format!(
                "segment_bytes must be a positive multiple of {SECTOR}"
            ));
        }
        let too_low = self
            .config
            .too_low()
            .or(self
                .config
                .checkpoint_interval
                .is_zero()
                .then_some("checkpoint_interval"))
            .or(self.client_timeout.is_zero().then_some("client_timeout"));
        too_low.map_or(Ok(()), |name| Err(format!("{name} is too low")))
    }
}

/// JSON, with one line per fault and per operation.
impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = |value: Result<String, serde_json::Error>| value.map_err(|_| fmt::Error);
        writeln!(f, "{{\"format\": {},", self.format)?;
        writeln!(f, "\"run\": {},", text(serde_json::to_string(&self.run))?)?;
        writeln!(
            f,
            "\"parameters\": {},",
            text(serde_json::to_string_pretty(&self.parameters))?
        )?;
        writeln!(f, "\"end\": {},", text(serde_json::to_string(&self.end))?)?;
        write_list(f, "faults", &self.faults)?;
        writeln!(f, ",")?;
        write_list(f, "operations", &self.operations)?;
        writeln!(f, "}}")
    }
}

fn write_list(f: &mut fmt::Formatter<'_>, name: &str, items: &[impl Serialize]) -> fmt::Result {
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
pub(crate) struct Script {
    /// When and how the fault phase ends.
    pub end: End,
    /// The scheduled faults: time, kind and sequence number.
    pub injections: Vec<(Time, Fault, u64)>,
    /// The leader kills: time and sequence number.
    pub kills: Vec<(Time, u64)>,
    /// What each client still has to do.
    pub operations: BTreeMap<usize, VecDeque<PlannedOperation>>,
    /// The index of the node that each fault targets, by kind and sequence number.
    targets: BTreeMap<(Fault, u64), usize>,
    /// The scheduled faults of the independent kinds.
    pub(crate) independent: Vec<(Time, Occasion)>,
}

impl Script {
    /// Converts `plan`.
    #[must_use]
    pub(crate) fn new(plan: &Plan) -> Self {
        let mut script = Self {
            end: plan.end,
            injections: Vec::new(),
            kills: Vec::new(),
            operations: BTreeMap::new(),
            targets: BTreeMap::new(),
            independent: Vec::new(),
        };
        for planned in &plan.faults {
            let Occasion {
                fault,
                place,
                count,
            } = planned.fault;
            let (at, kind) = (planned.at, fault.kind());
            if let Place::Node(node_index) = place {
                script.targets.insert((fault, count), node_index);
            }
            if fault == Fault::CRASH && count >= LEADER_KILL {
                script.kills.push((at, count - LEADER_KILL));
            } else if kind.gap == 0 {
                // It occurs when its occasion arises, and needs no entry.
            } else if kind.runs.is_some() {
                script.independent.push((at, planned.fault));
            } else if count < LEADER_KILL {
                script.injections.push((at, fault, count));
            }
        }
        for operation in &plan.operations {
            let queue = script.operations.entry(operation.client).or_default();
            queue.push_back(operation.clone());
        }
        script
    }

    /// The node that the scheduled fault number `count` targets, or node 0 if the plan names none.
    #[must_use]
    pub(crate) fn target(&self, fault: Fault, count: u64) -> usize {
        self.targets.get(&(fault, count)).copied().unwrap_or(0)
    }
}

/// The occasions of a plan.
#[must_use]
pub(crate) fn occasions(plan: &Plan) -> BTreeSet<Occasion> {
    plan.faults.iter().map(|planned| planned.fault).collect()
}
