//! Derives the parameters of a simulation run from its profile and its seed.
//!
//! In a *mixed* run, whose name has the prefix `v3-`, every second client uses the v3 API, on the
//! v2 clients' keys and others. These runs add restricted clients, and have the black-box checker
//! of v3 instead of that of v2. Their write transactions read past revisions only if the run
//! reaches no history limit, because the model cannot predict whether such a limit fails one.

pub(crate) mod calm;
pub(crate) mod mix;
mod profiles;

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use quorate_core::Config;
use quorate_core::store::Settings;
use serde::{Deserialize, Serialize};

use self::mix::Mix;
use crate::env::clock::nanos;
use crate::faults::catalog::{INDEPENDENT, MEMBERSHIP};
use crate::faults::kind::{Fault, Intensities};
use crate::rng::{Draw, Purpose, Seed};
use crate::text::convert_via_text;

const SPARES: usize = 6;

/// The steps after which the fault phase ends, even if operations are left. Some bugs show only
/// late, so one run in [`RUNS_PER_LONG_RUN`] has the higher limit.
const FAULT_STEPS_MAX: u64 = 25_000;
const LONG_FAULT_STEPS_MAX: u64 = 200_000;
const RUNS_PER_LONG_RUN: u64 = 8;

/// Which faults and loads a run prefers. For membership changes, see [`Run::churn`], and
/// for v3 clients [`Run::with_v3`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Profile {
    /// A random half of the fault kinds is disabled, and the rest have random intensities.
    #[default]
    Swarm,
    /// Leaders crash before their new entries are fully replicated (figure 8 of the Raft paper).
    Figure8,
    /// Many short TTLs, many of them equal.
    TtlStorm,
    /// Many watches open and close, and history is short.
    WatchChurn,
    /// All nodes lose power, again and again.
    Powercut,
    /// All limits are one or two.
    Tiny,
    /// Long idle periods.
    LongQuiet,
    /// The leader is killed every two election timeouts. Keys must still expire in time (T4).
    LeaderKiller,
    /// Many reads, and leaders that are suspended without noticing.
    Lease,
    /// Little log is retained, so lagging members need snapshots.
    Snap,
    /// Disks stall for long periods, on a healthy network.
    Stall,
    /// Clock drift beyond the bound. TTL guarantees do not hold, but all others do.
    Drift,
    /// So few operations that the black-box checker can take the store as one partition.
    Whole,
    /// Repeatedly partitioned leaders, and corruption where logs were overwritten.
    Rot,
    /// Syncs that fail.
    SyncError,
    /// More corruption than intact copies. The cluster may stop, but must not return wrong data.
    Beyond,
    /// Only trouble that no client should notice, so no call may fail or wait long.
    Calm,
}

impl Profile {
    /// The profiles that prefer one area of faults each.
    pub const FOCUSED: [Self; 15] = [
        Self::Figure8,
        Self::TtlStorm,
        Self::WatchChurn,
        Self::Powercut,
        Self::Tiny,
        Self::LongQuiet,
        Self::LeaderKiller,
        Self::Lease,
        Self::Snap,
        Self::Stall,
        Self::Drift,
        Self::Whole,
        Self::Rot,
        Self::SyncError,
        Self::Beyond,
    ];

    fn all() -> impl Iterator<Item = Self> {
        [Self::Swarm, Self::Calm].into_iter().chain(Self::FOCUSED)
    }

    const fn name(self) -> &'static str {
        match self {
            Self::Swarm => "swarm",
            Self::Figure8 => "figure8",
            Self::TtlStorm => "ttl-storm",
            Self::WatchChurn => "watch-churn",
            Self::Powercut => "powercut",
            Self::Tiny => "tiny",
            Self::LongQuiet => "long-quiet",
            Self::LeaderKiller => "leader-killer",
            Self::Lease => "lease",
            Self::Snap => "snap",
            Self::Stall => "stall",
            Self::Drift => "drift",
            Self::Whole => "whole",
            Self::Rot => "rot",
            Self::SyncError => "sync-error",
            Self::Beyond => "beyond",
            Self::Calm => "calm",
        }
    }
}

impl fmt::Display for Profile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Profile {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::all()
            .find(|profile| profile.name() == text)
            .ok_or_else(|| {
                let names = Vec::from_iter(Self::all().map(Self::name));
                format!(
                    "unknown profile `{text}`; expected one of {}, churn",
                    names.join(", ")
                )
            })
    }
}

/// A profile and a seed: the name of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Run {
    /// Its profile.
    pub profile: Profile,
    /// Its seed.
    pub seed: u64,
    /// Whether members are added, promoted, removed and replaced. The profile is then `Swarm`.
    pub has_churn: bool,
    /// Whether every second client uses the v3 API.
    pub has_v3: bool,
}

impl Run {
    /// The run `<profile>:<seed>`.
    #[must_use]
    pub const fn new(profile: Profile, seed: u64) -> Self {
        Self {
            profile,
            seed,
            has_churn: false,
            has_v3: false,
        }
    }

    /// The run `churn:<seed>`, which changes the members under other faults.
    #[must_use]
    pub const fn churn(seed: u64) -> Self {
        Self {
            has_churn: true,
            ..Self::new(Profile::Swarm, seed)
        }
    }

    /// The run `v3-<profile>:<seed>`.
    #[must_use]
    pub const fn with_v3(self) -> Self {
        Self {
            has_v3: true,
            ..self
        }
    }
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let profile = if self.has_churn {
            "churn"
        } else {
            self.profile.name()
        };
        let prefix = if self.has_v3 { "v3-" } else { "" };
        write!(f, "{prefix}{profile}:{}", self.seed)
    }
}

convert_via_text!(Run);

impl FromStr for Run {
    type Err = String;

    /// `<profile>:<seed>`, or a bare seed of the `swarm` profile.
    fn from_str(text: &str) -> Result<Self, String> {
        if let Some(base) = text.strip_prefix("v3-") {
            return base.parse().map(Self::with_v3);
        }
        let (profile, seed) = text.split_once(':').unwrap_or(("swarm", text));
        let seed = seed
            .parse()
            .map_err(|_| format!("invalid seed `{seed}`; expected an unsigned integer"))?;
        if profile == "churn" {
            return Ok(Self::churn(seed));
        }
        let profile = profile.parse()?;
        Ok(Self::new(profile, seed))
    }
}

/// The parameters of one run.
#[derive(Clone, Debug)]
pub struct Options {
    /// Its name.
    pub run: Run,
    /// The number of initial members, all of them voters.
    pub members: usize,
    /// The number of clients.
    pub clients: usize,
    /// The fault phase ends after this many client operations, or earlier if they take many steps.
    pub operations: u64,
    /// The mean time between two operations of a client.
    pub think: Duration,
    /// The clients' request timeout.
    pub client_timeout: Duration,
    /// The factor by which that timeout is longer in the fault phase.
    pub timeout_factor: u32,
    /// Limits and timeouts of the members.
    pub config: Config,
    /// The replicated settings, which the first operation applies.
    pub settings: Settings,
    /// Bytes of a WAL segment.
    pub segment_bytes: u64,
    /// The intensity of each fault kind.
    pub intensities: Intensities,
    /// The mix of client operations.
    pub mix: Mix,
    /// How long a member takes between an input and its outputs.
    pub poll_delay: Duration,
    /// The mean interval between power-cut checks on copied disks (R11), in longest election
    /// timeouts. Zero checks both the disks and whole stores as often as possible.
    pub power_cut_gap: u64,
    /// Whether the bootstrap simulation runs first.
    pub simulates_bootstrap: bool,
    /// The percentage of corruptions that hit where a log was last overwritten.
    pub overwrite_corruption_percent: u64,
    /// Whether the cluster begins as the copy in a move from etcd.
    pub has_move: bool,
}

/// A client's job in the workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    V2,
    V3,
    /// It keeps a lease alive for a while, and then waits for its end.
    Holder,
    /// It switches a move back and forth, and finishes it.
    Mover,
}

impl Options {
    /// The parameters of `run`.
    #[must_use]
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the others keep their position"
    )]
    pub fn new(run: Run) -> Self {
        let seed = Seed::new(run.seed);
        // Saved plans depend on these numbers.
        let stream = match run.profile {
            _ if run.has_churn => 16,
            Profile::Calm => 17,
            other => other as usize,
        };
        // One stream per `topic`, so that a new parameter does not change the others of a seed.
        let draw = |topic| seed.draw(Purpose::Options, stream as u64, topic);
        let config = config(run.profile, &mut draw(1));
        let timeout_max = longest_election(&config);
        let mut size = draw(2);
        let members = *size.pick(&[1, 2, 3, 3, 3, 3, 4, 5, 5, 5]);
        let clients = usize::try_from(size.between(1, 16)).expect("the count fits usize");
        let operations = 300 + size.skewed(400).min(2_700);
        // Client timeouts and the heal phase stretch a typical run from this to about 90 s.
        let length = Duration::from_secs(30).max(25 * timeout_max);
        let think = nanos(length) * clients as u64 / operations;
        let mut options = Self {
            run,
            members,
            clients,
            operations,
            think: Duration::from_nanos(think),
            client_timeout: timeout_max
                * u32::try_from(size.between(1, 4)).expect("the factor fits u32"),
            timeout_factor: timeout_factor(run.profile, &mut draw(8)),
            settings: settings(run.profile, &mut draw(3)),
            segment_bytes: *size.pick(&[4_096, 8_192, 16_384, 65_536]),
            intensities: Intensities::swarm(&mut draw(4)),
            mix: Mix::new(run.profile, timeout_max, &mut draw(5)),
            poll_delay: Duration::from_micros(*size.pick(&[0, 0, 20, 200])),
            power_cut_gap: size.between(4, 14),
            simulates_bootstrap: true,
            overwrite_corruption_percent: 0,
            has_move: false,
            config,
        };
        let mut large = draw(9);
        if run.profile == Profile::Swarm && large.one_in(25) {
            options.members = *large.pick(&[6, 7, 7]);
        }
        let log = log_retention(run.profile, &mut draw(7));
        options.config.log_bytes_max = log.unwrap_or(options.config.log_bytes_max);
        // Drift beyond the bound (C4) has its own profile.
        options.set_intensity(Fault::EXCESSIVE_DRIFT, 0);
        for kind in MEMBERSHIP {
            options.set_intensity(kind.fault, 0);
        }
        options.apply_profile(&mut draw(6));
        options.set_intensity(Fault::UPGRADE, upgrade_intensity(run, &mut draw(10)));
        for kind in INDEPENDENT {
            let mut draw = draw(kind.fault.stream());
            if kind.runs.is_some_and(|runs| draw.percent(runs)) {
                options.intensities.set(kind.fault, draw.between(10, 100));
            }
        }
        if options.is_calm() {
            options.make_calm(&mut draw(11));
        }
        // The faults of files come together, since they suspend some checks of the other runs.
        if options.intensities.of(Fault::SMALL_VOLUME) == 0 {
            options.intensities.set(Fault::FAILING_FILES, 0);
            options.intensities.set(Fault::CORRUPT_FILE, 0);
        }
        if run.has_v3 {
            options.clients = options.clients.max(2);
        }
        if options.members == 1 && options.enables(Fault::FULL_DISK) {
            // A single member refuses writes once its WAL needs a new segment, so keep them small.
            options.segment_bytes = 4_096;
            options.set_intensity(Fault::FULL_DISK, 100);
        }
        options
    }

    /// The number of simulated machines: the initial members, then those that may join.
    #[must_use]
    pub fn nodes(&self) -> usize {
        self.members + if self.has_churn() { SPARES } else { 0 }
    }

    pub(crate) fn has_churn(&self) -> bool {
        self.run.has_churn
    }

    pub(crate) fn is_calm(&self) -> bool {
        self.run.profile == Profile::Calm
    }

    /// The extra client that probes the cluster counts as one of v2.
    pub(crate) fn role(&self, client: usize) -> Role {
        match client {
            _ if !self.run.has_v3 || client >= self.clients => Role::V2,
            0 | 1 if self.is_calm() => Role::Holder,
            2 if self.has_move => Role::Mover,
            _ if client.is_multiple_of(2) => Role::V3,
            _ => Role::V2,
        }
    }

    /// Whether a watch can follow all revisions from an empty store on, as the black-box checker of
    /// v3 needs. The clients then skip no revisions, and compact only old ones.
    pub(crate) fn is_watched(&self) -> bool {
        let is_chosen = self.is_calm() || !self.run.seed.is_multiple_of(3);
        is_chosen && self.keeps_history() && !self.enables(Fault::UPGRADE)
    }

    /// Whether this is a mixed run that stays within the replicated history limits.
    pub(crate) fn keeps_history(&self) -> bool {
        self.run.has_v3 && self.settings.history_bytes == Settings::default().history_bytes
    }

    /// Whether the v3 clients of this mixed run purge.
    pub(crate) fn purges(&self) -> bool {
        let mut draw = Seed::new(self.run.seed).draw(Purpose::Options, u64::MAX, 1);
        self.run.has_v3 && !self.keeps_history() && draw.one_in(3)
    }

    pub(crate) fn fault_steps_max(&self) -> u64 {
        let mut draw = Seed::new(self.run.seed).draw(Purpose::Options, u64::MAX, 2);
        // These two are about what happens over a long time.
        let needs_time = matches!(self.run.profile, Profile::LongQuiet | Profile::LeaderKiller);
        if needs_time || draw.one_in(RUNS_PER_LONG_RUN) {
            LONG_FAULT_STEPS_MAX
        } else {
            FAULT_STEPS_MAX
        }
    }

    /// The longest election timeout. Most durations in a run are multiples of it.
    #[must_use]
    pub(crate) fn election_timeout_max(&self) -> Duration {
        longest_election(&self.config)
    }

    pub(crate) const fn enables(&self, fault: Fault) -> bool {
        self.intensities.is_enabled(fault)
    }

    /// The clients' request timeout outside the fault phase.
    pub(crate) const fn client_timeout(&self) -> Duration {
        self.client_timeout
    }

    pub(crate) fn power_cut_interval(&self) -> Option<u64> {
        (self.power_cut_gap > 0).then_some(self.power_cut_gap)
    }

    const fn set_intensity(&mut self, fault: Fault, percent: u64) {
        self.intensities.set(fault, percent);
    }

    fn add_faults(&mut self, faults: &[(Fault, u64)]) {
        self.intensities = self.intensities.clone().with(faults);
    }

    fn use_only_faults(&mut self, faults: &[(Fault, u64)]) {
        self.intensities = Intensities::off().with(faults);
    }

    /// Whether corruption may affect a majority.
    #[must_use]
    pub(crate) fn exceeds_fault_model(&self) -> bool {
        self.run.profile == Profile::Beyond
    }
}

/// The intensity of upgrades (P9). At the lowest, a run usually stays in its old format until the
/// faults end. Runs with v3 clients upgrade quickly, since those may have to wait for it.
fn upgrade_intensity(run: Run, draw: &mut Draw) -> u64 {
    // The restarts of an upgrade would exceed the time bound of T4.
    if run.profile == Profile::LeaderKiller || !draw.one_in(4) {
        return 0;
    }
    if run.has_v3 {
        return 100;
    }
    *draw.pick(&[1, 30, 60, 100])
}

/// The longest election timeout of `config`.
#[must_use]
pub(crate) fn longest_election(config: &Config) -> Duration {
    2 * config.election_timeout
}

fn config(profile: Profile, draw: &mut Draw) -> Config {
    let heartbeat = Duration::from_millis(draw.between(20, 150));
    let tiny = profile == Profile::Tiny;
    // Half of the limits are so low that rare paths become common.
    let mut lowered = |normal: usize, choices: &[usize]| {
        if tiny || draw.percent(50) {
            *draw.pick(if tiny { &choices[..2] } else { choices })
        } else {
            normal
        }
    };
    let defaults = Config::default();
    let mut config = Config {
        heartbeat_interval: heartbeat,
        batch_bytes_max: lowered(defaults.batch_bytes_max, &[1, 100, 1_000]),
        batch_entries_max: lowered(defaults.batch_entries_max, &[1, 2, 10]),
        uncommitted_bytes_max: lowered(defaults.uncommitted_bytes_max, &[400, 1_000, 10_000]),
        proposals_max: lowered(defaults.proposals_max, &[1, 2, 10]),
        reads_max: lowered(defaults.reads_max, &[1, 2, 10]),
        watches_max: lowered(defaults.watches_max, &[4, 8, 100]),
        watch_scan_max: lowered(defaults.watch_scan_max, &[1, 2, 10]),
        history_hot_bytes: lowered(defaults.history_hot_bytes, &[0, 1, 2_000]),
        checkpoint_bytes: lowered(20_000, &[500, 1_000, 5_000]),
        ..defaults
    };
    config.cold_slices_max = match config.history_hot_bytes {
        0 => 1,
        1 => 2,
        _ => defaults.cold_slices_max,
    };
    config.expiry_batch_max = *draw.pick(&[1, 2, 10, 256]);
    if tiny {
        config.expiry_batch_max = 1;
    }
    config.election_timeout =
        heartbeat * u32::try_from(draw.between(5, 10)).expect("the factor fits u32");
    config.seal_after = Duration::from_millis(draw.between(10, 300));
    config.checkpoint_interval = Duration::from_millis(draw.between(500, 60_000));
    config.check();
    config
}

/// The log retention in bytes, or `None` for the default. An entry takes about a hundred.
fn log_retention(profile: Profile, draw: &mut Draw) -> Option<usize> {
    let is_low = draw.percent(50);
    let lowered = *draw.pick(&[1, 500, 2_000, 10_000]);
    let entries = usize::try_from(draw.between(4, 20)).expect("the count is small");
    if profile == Profile::Snap {
        return Some(entries * 120);
    }
    (is_low && profile != Profile::LongQuiet).then_some(lowered)
}

/// Some `snap` runs wait ten times as long, so that a request can still be pending when its member
/// installs a snapshot, which hides its outcome.
fn timeout_factor(profile: Profile, draw: &mut Draw) -> u32 {
    if profile == Profile::Snap {
        *draw.pick(&[1, 1, 10])
    } else {
        1
    }
}

fn settings(profile: Profile, draw: &mut Draw) -> Settings {
    let defaults = Settings::default();
    let has_short_history = profile == Profile::WatchChurn || draw.percent(40);
    let history_events = match (has_short_history, draw.below(3)) {
        (false, _) | (true, 0) => 0,
        (true, _) => draw.between(1, 200),
    };
    Settings {
        history_events,
        history_bytes: if has_short_history {
            draw.between(1_000, 100_000)
        } else {
            defaults.history_bytes
        },
        history_age: if has_short_history && draw.percent(50) {
            Duration::from_secs(draw.between(1, 60))
        } else {
            defaults.history_age
        },
        slice_bytes: *draw.pick(&[200, 1_000, 10_000, defaults.slice_bytes]),
        request_age: Duration::from_secs(draw.between(1, 600)),
        requests_max: *draw.pick(&[1, 5, 50, defaults.requests_max]),
        // A cached response takes a few hundred bytes, or a few thousand with a large value.
        request_bytes_max: if draw.one_in(3) {
            *draw.pick(&[100, 1_000, 10_000])
        } else {
            defaults.request_bytes_max
        },
    }
}

impl fmt::Display for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (version, commit) = (env!("CARGO_PKG_VERSION"), env!("QUORATE_COMMIT"));
        writeln!(f, "quorate-sim {version}, {commit}")?;
        writeln!(
            f,
            "run {}: {} members, {} clients, {} operations, think time {:?}, client timeout {:?}",
            self.run,
            self.members,
            self.clients,
            self.operations,
            self.think,
            self.client_timeout * self.timeout_factor
        )?;
        writeln!(f, "faults: {}", self.intensities)?;
        writeln!(f, "operations: {}", self.mix)?;
        writeln!(
            f,
            "step latency {:?}, WAL segments of {} bytes",
            self.poll_delay, self.segment_bytes
        )?;
        writeln!(f, "{:?}", self.config)?;
        write!(f, "{:?}", self.settings)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::kind::profile_kinds;

    const fn swarm(seed: u64) -> Run {
        let profile = Profile::Swarm;
        Run::new(profile, seed)
    }

    #[test]
    fn run_names_round_trip() {
        for profile in Profile::all() {
            let run = Run::new(profile, 7);
            assert_eq!(run.to_string().parse(), Ok(run));
            assert_eq!(run.with_v3().to_string(), format!("v3-{run}"));
            assert_eq!(format!("v3-{run}").parse(), Ok(run.with_v3()));
        }
        assert_eq!("12".parse(), Ok(swarm(12)));
        assert!("gale:1".parse::<Run>().is_err());
    }

    #[test]
    fn the_swarm_covers_sizes_and_leaves_about_half_of_the_faults_off() {
        let all: Vec<_> = (0..200).map(swarm).map(Options::new).collect();
        for members in 1..=7 {
            assert!(all.iter().any(|options| options.members == members));
        }
        let on = |fault| all.iter().filter(|options| options.enables(fault)).count();
        assert!((25..75).contains(&on(Fault::UPGRADE)));
        let mut disabled_in_swarm = vec![Fault::EXCESSIVE_DRIFT, Fault::UPGRADE];
        disabled_in_swarm.extend(MEMBERSHIP.iter().map(|kind| kind.fault));
        for kind in profile_kinds().filter(|kind| !disabled_in_swarm.contains(&kind.fault)) {
            assert!((60..140).contains(&on(kind.fault)), "{}", kind.fault);
        }
    }
}
