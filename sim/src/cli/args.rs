//! Subcommands and flags.

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, value_parser};
use quorate_sim::env::clock::Time;
use quorate_sim::options::{Profile, Run};
use quorate_sim::search::exhaustive::Operations;
use quorate_sim::trace::coverage::Mark;

/// A whole quorate cluster in one thread, from one seed.
#[derive(Debug, Parser)]
#[command(version)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    pub command: Command,
}

/// What to run.
#[derive(Clone, Debug, Args)]
#[group(required = true, multiple = false)]
pub(crate) struct Target {
    /// `<profile>:<seed>`; a number alone is a seed of the swarm.
    pub run: Option<Run>,
    /// A plan that was written before.
    #[arg(long)]
    pub plan: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Runs one seed, or a plan, twice, and says what came of it.
    Run {
        #[command(flatten)]
        what: Target,
        /// Print the hash of the trace, alone on the last line.
        #[arg(long)]
        hash: bool,
        /// Print what happened, line by line.
        #[arg(long)]
        trace: bool,
        /// Only lines of this node.
        #[arg(long)]
        node: Option<usize>,
        /// Stop after so many steps.
        #[arg(long)]
        until: Option<u64>,
    },
    /// Spells out what happens in a run, until something does not hold: knobs, faults, operations.
    Plan {
        /// `<profile>:<seed>`; a number alone is a seed of the swarm.
        run: Run,
        /// Where to write it; to the standard output, where no file is named.
        #[arg(short, long)]
        output: Option<PathBuf>,
    },
    /// Makes a failing run as small as it gets, and writes its plan.
    Shrink {
        #[command(flatten)]
        what: Target,
        /// Where to write it; to the standard output, where no file is named.
        #[arg(short, long)]
        output: Option<PathBuf>,
        /// How long it may take.
        #[arg(long, default_value_t = 60)]
        seconds: u32,
        /// Take a rare situation for the failure, as `sweep` names it: how does it come about?
        #[arg(long)]
        mark: Option<Mark>,
    },
    /// Draws a picture of a run: a page with all that happened, opened where it failed.
    Show {
        #[command(flatten)]
        what: Target,
        /// The page [default: `<profile>-<seed>.html`, or the plan's name].
        #[arg(short, long)]
        output: Option<PathBuf>,
        /// Stop after so many steps.
        #[arg(long)]
        until: Option<u64>,
        /// Leave out what happened before, in seconds of true time.
        #[arg(long, value_parser = moment)]
        from: Option<Time>,
        /// Stop at that time, in seconds of true time.
        #[arg(long, value_parser = moment)]
        to: Option<Time>,
    },
    /// Runs many seeds on all processors.
    Sweep {
        /// How many.
        #[arg(long, default_value_t = 1_000, value_parser = value_parser!(u64).range(1..))]
        seeds: u64,
        /// The first.
        #[arg(long, default_value_t = 0)]
        from: u64,
        /// Stop at the first failure.
        #[arg(long)]
        fail_fast: bool,
        /// Only this profile.
        #[arg(long)]
        profile: Option<Profile>,
    },
    /// Searches all orders of a little: three members, and so much that may happen to them.
    Exhaust {
        /// Election timeouts that pass.
        #[arg(long, default_value_t = 2)]
        elections: u8,
        /// Times that a follower loses sight of its leader, and does not campaign.
        #[arg(long, default_value_t = 1)]
        lapses: u8,
        /// Crashes.
        #[arg(long, default_value_t = 1)]
        crashes: u8,
        /// Writes that are not durable at once.
        #[arg(long, default_value_t = 1)]
        slow: u8,
        /// Snapshots that arrive.
        #[arg(long, default_value_t = 0)]
        snapshots: u8,
        /// No message is ever forgotten, whatever came of it.
        #[arg(long)]
        late: bool,
        /// Client operations in their order, a letter for each: w for a write, r for a read.
        #[arg(long, default_value = "wr")]
        operations: Operations,
        /// Entries in one append and in one write.
        #[arg(long, default_value = "1")]
        batch: NonZeroUsize,
        /// Give up after so many states, of somewhat less than a kilobyte each.
        #[arg(long, default_value_t = 10_000_000)]
        states: usize,
    },
}

fn moment(text: &str) -> Result<Time, String> {
    let seconds = text.parse().map_err(|_| format!("`{text}` is no number"))?;
    let since = Duration::try_from_secs_f64(seconds).map_err(|error| error.to_string())?;
    Ok(Time(0) + since)
}
