//! Subcommands and flags.

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, value_parser};
use quorate_sim::env::clock::Time;
use quorate_sim::options::Run;
use quorate_sim::search::exhaustive::Operations;

/// Deterministic fault simulator for quorate clusters.
#[derive(Debug, Parser)]
#[command(version)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    pub command: Command,
}

/// The seed or plan to run.
#[derive(Clone, Debug, Args)]
#[group(required = true, multiple = false)]
pub(crate) struct Target {
    /// `<profile>:<seed>`; a bare number uses the swarm profile.
    pub run: Option<Run>,
    /// A plan file written by `plan` or `shrink`.
    #[arg(long)]
    pub plan: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a seed or plan, then run it again to check determinism.
    Run(RunArgs),
    /// Write a run's parameters, faults and operations as a JSON plan, up to the first violation.
    Plan {
        /// `<profile>:<seed>`; a bare number uses the swarm profile.
        run: Run,
        /// Output file [default: standard output].
        #[arg(short, long)]
        output: Option<PathBuf>,
    },
    /// Minimize a failing run and write its plan.
    Shrink(ShrinkArgs),
    /// Write an HTML space-time diagram of a run.
    Show(ShowArgs),
    /// Run a range of seeds on all CPUs.
    Sweep(SweepArgs),
    /// Explore every event order of a three-member cluster within the given bounds.
    Exhaust(ExhaustArgs),
}

#[derive(Debug, Args)]
pub(crate) struct RunArgs {
    #[command(flatten)]
    pub target: Target,
    /// Print the trace hash as the last line.
    #[arg(long)]
    pub hash: bool,
    /// Print every event.
    #[arg(long)]
    pub trace: bool,
    /// With --trace, print only the events of this node.
    #[arg(long)]
    pub node: Option<usize>,
    /// Stop after this many steps.
    #[arg(long)]
    pub until: Option<u64>,
}

#[derive(Debug, Args)]
pub(crate) struct ShrinkArgs {
    #[command(flatten)]
    pub target: Target,
    /// Output file [default: standard output].
    #[arg(short, long)]
    pub output: Option<PathBuf>,
    /// Time limit in seconds.
    #[arg(long, default_value_t = 60)]
    pub seconds: u32,
    /// Treat reaching this coverage mark as the failure; `sweep` lists the marks.
    #[arg(long)]
    pub mark: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct ShowArgs {
    #[command(flatten)]
    pub target: Target,
    /// Output file [default: `<profile>-<seed>.html`, or named after the plan].
    #[arg(short, long)]
    pub output: Option<PathBuf>,
    /// Stop after this many steps.
    #[arg(long)]
    pub until: Option<u64>,
    /// Start of the diagram, in simulated seconds.
    #[arg(long, value_parser = parse_seconds)]
    pub from: Option<Time>,
    /// End of the diagram, in simulated seconds.
    #[arg(long, value_parser = parse_seconds)]
    pub to: Option<Time>,
}

#[derive(Debug, Args)]
pub(crate) struct SweepArgs {
    /// Number of seeds.
    #[arg(long, default_value_t = 1_000, value_parser = value_parser!(u64).range(1..))]
    pub seeds: u64,
    /// First seed.
    #[arg(long, default_value_t = 0)]
    pub from: u64,
    /// Stop at the first failure.
    #[arg(long)]
    pub fail_fast: bool,
    /// Use only this profile [default: 50% swarm, 20% churn, 10% calm, the others in turn].
    /// `v3-PROFILE` adds v3 clients to one profile, and `v3` to all of the default mix.
    #[arg(long)]
    pub profile: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct ExhaustArgs {
    /// Maximum number of election timeouts.
    #[arg(long, default_value_t = 2)]
    pub elections: u8,
    /// Maximum number of times a follower loses contact with its leader without campaigning.
    #[arg(long, default_value_t = 1)]
    pub lapses: u8,
    /// Maximum number of crashes.
    #[arg(long, default_value_t = 1)]
    pub crashes: u8,
    /// Maximum number of delayed disk writes.
    #[arg(long, default_value_t = 1)]
    pub slow: u8,
    /// Maximum number of snapshot installs.
    #[arg(long, default_value_t = 0)]
    pub snapshots: u8,
    /// Keep obsolete messages deliverable.
    #[arg(long)]
    pub late: bool,
    /// Maximum number of times a leader's heartbeat timer fires.
    #[arg(long, default_value_t = 0)]
    pub heartbeats: u8,
    /// Number of members that begin as learners.
    #[arg(long, default_value_t = 0, value_parser = value_parser!(u8).range(0..=2))]
    pub learners: u8,
    /// Let appends and read rounds overlap, as between distant members.
    #[arg(long)]
    pub pipeline: bool,
    /// Operations in order, one letter each: w for a write, r for a read, p to promote the last
    /// member, x to remove it, d to demote it, l to remove the initial leader, s to demote that.
    #[arg(long, default_value = "wr")]
    pub operations: Operations,
    /// Maximum entries per append and per disk write.
    #[arg(long, default_value = "1")]
    pub batch: NonZeroUsize,
    /// Give up after this many states; each takes under 1 KB of memory.
    #[arg(long, default_value_t = 10_000_000)]
    pub states: usize,
}

fn parse_seconds(text: &str) -> Result<Time, String> {
    let seconds = text
        .parse()
        .map_err(|_| format!("`{text}` is not a number"))?;
    let since = Duration::try_from_secs_f64(seconds).map_err(|error| error.to_string())?;
    Ok(Time(0) + since)
}
