//! The steps of a switch, without I/O.
//!
//! A change takes effect with its last step, which saves the new [`Phase`]. Whether it gets there,
//! fails or is killed, [`Phase::settle`] then makes everything agree with the saved phase. So a
//! restart finishes or undoes a switch, and every step must be safe to repeat.
//!
//! Clients never have two writable stores, because the old primary is out of their reach before the
//! phase is saved, and the new one comes into reach only afterwards. A proxy that restarts in
//! between holds its requests, which is safe at any time.

use std::fmt;

use clap::ValueEnum;
use quorate_proto::MoveRole;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize, ValueEnum)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Side {
    Etcd,
    Quorate,
}

/// The names are stored in the state file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Phase {
    /// etcd serves, and quorate is the copy.
    Etcd,
    /// The same, but etcd may have missed keepalives.
    Renewing,
    /// The same as `Etcd`, but a one-way switch may have raised the alarm.
    Fencing,
    /// quorate serves through the proxies, and etcd is the copy.
    Quorate,
    /// quorate serves after a one-way switch. Clients that are left on etcd may hold locks.
    Fenced,
    Finished,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Save(Phase),
    /// Sets quorate's role.
    Role(MoveRole),
    /// Keeps all leases in etcd alive from now on.
    StartRenewing,
    /// Waits until each lease in etcd has been renewed once more.
    AwaitRenewal,
    StopRenewing,
    /// Makes every proxy hold new requests.
    Hold,
    /// Waits for the unary calls that the proxies have forwarded.
    AwaitCalls,
    /// Ends what the proxies still forward. Clients open their streams again.
    EndStreams,
    /// Waits until the primary has no client left, not even one that bypasses the proxies.
    AwaitClients,
    Route(Side),
    /// Raises etcd's CORRUPT alarm, with which it refuses writes.
    Fence,
    Unfence,
    /// Waits until both stores have the same revision, leases and users.
    CatchUp,
    /// Replays the writes of this store from now on. Replaying into quorate makes that the copy.
    CopyFrom(Side),
    StopCopying,
}

pub(super) const TO_QUORATE: &[Step] = &[
    Step::Save(Phase::Renewing),
    Step::StartRenewing,
    Step::AwaitRenewal,
    Step::Hold,
    Step::AwaitCalls,
    Step::EndStreams,
    Step::AwaitClients,
    Step::CatchUp,
    Step::StopCopying,
    Step::Save(Phase::Quorate),
];

pub(super) const TO_ETCD: &[Step] = &[
    Step::Role(MoveRole::Handover),
    Step::Hold,
    Step::AwaitCalls,
    Step::EndStreams,
    Step::AwaitClients,
    Step::Role(MoveRole::Copy),
    Step::CatchUp,
    Step::StopCopying,
    Step::Save(Phase::Renewing),
];

pub(super) const ONE_WAY: &[Step] = &[
    Step::Save(Phase::Fencing),
    Step::Fence,
    Step::CatchUp,
    Step::StopCopying,
    Step::Save(Phase::Fenced),
];

pub(super) const FINISH: &[Step] = &[Step::Fence, Step::StopCopying, Step::Save(Phase::Finished)];

impl Phase {
    pub(super) const fn primary(self) -> Side {
        match self {
            Self::Etcd | Self::Renewing | Self::Fencing => Side::Etcd,
            Self::Quorate | Self::Fenced | Self::Finished => Side::Quorate,
        }
    }

    pub(super) const fn has_copy(self) -> bool {
        !matches!(self, Self::Fenced | Self::Finished)
    }

    /// The steps that establish this phase. Those that serve clients do not depend on the copy.
    pub(super) const fn settle(self) -> &'static [Step] {
        match self {
            Self::Etcd => &[Step::Route(Side::Etcd), Step::CopyFrom(Side::Etcd)],
            Self::Renewing => &[
                Step::StartRenewing,
                Step::Route(Side::Etcd),
                Step::CopyFrom(Side::Etcd),
                Step::AwaitRenewal,
                Step::StopRenewing,
                Step::Save(Self::Etcd),
            ],
            Self::Fencing => &[
                Step::Route(Side::Etcd),
                Step::CopyFrom(Side::Etcd),
                Step::Unfence,
                Step::Save(Self::Etcd),
            ],
            Self::Quorate => &[
                Step::StartRenewing,
                Step::CopyFrom(Side::Quorate),
                Step::Role(MoveRole::Primary),
                Step::Route(Side::Quorate),
            ],
            Self::Fenced => &[Step::Role(MoveRole::Handover), Step::Route(Side::Quorate)],
            Self::Finished => &[
                Step::StopRenewing,
                Step::Role(MoveRole::Finished),
                Step::Route(Side::Quorate),
            ],
        }
    }
}

impl Step {
    /// Whether it needs the old primary, so that `--force` goes on if it fails.
    pub(super) const fn is_optional(self) -> bool {
        !matches!(self, Self::Save(_) | Self::Hold | Self::EndStreams)
    }

    /// Completes "cannot".
    pub(super) const fn purpose(self) -> &'static str {
        match self {
            Self::Save(_) => "save the state",
            Self::Role(_) => "change quorate's role",
            Self::StartRenewing | Self::AwaitRenewal | Self::StopRenewing => "renew etcd's leases",
            Self::Hold | Self::EndStreams | Self::Route(_) => "direct every proxy",
            Self::AwaitCalls => "finish the calls in progress",
            Self::AwaitClients => "rule out clients that bypass the proxies",
            Self::Fence => "raise etcd's alarm",
            Self::Unfence => "disarm etcd's alarm",
            Self::CatchUp | Self::CopyFrom(_) | Self::StopCopying => "make the copy catch up",
        }
    }
}

impl Side {
    pub(super) const fn other(self) -> Self {
        match self {
            Self::Etcd => Self::Quorate,
            Self::Quorate => Self::Etcd,
        }
    }
}

impl fmt::Display for Side {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Etcd => "etcd",
            Self::Quorate => "quorate",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, Copy, Debug, Default, PartialEq)]
    struct Proxy {
        route: Option<Side>,
        /// The store at which it has forwarded calls open.
        open: Option<Side>,
    }

    /// Clients write to every store that they can reach, after every step.
    #[derive(Clone, Debug, PartialEq)]
    struct World {
        phase: Phase,
        /// The rest of the change or of the settling that is in progress.
        steps: &'static [Step],
        is_settling: bool,
        role: MoveRole,
        is_fenced: bool,
        /// Without proxies, clients reach both stores.
        proxies: Vec<Proxy>,
        /// The store with writes that the other lacks.
        ahead: Option<Side>,
        copies_from: Option<Side>,
    }

    impl World {
        /// Applies a step, which reaches only the first `reached` proxies.
        #[expect(
            clippy::wildcard_enum_match_arm,
            reason = "the others only wait or renew"
        )]
        fn apply(&mut self, step: Step, reached: usize) {
            let proxies = self.proxies.iter_mut().take(reached);
            match step {
                Step::Save(phase) => self.phase = phase,
                Step::Role(role) => self.role = role,
                Step::Hold => proxies.for_each(|it| it.route = None),
                Step::EndStreams => proxies.for_each(|it| it.open = None),
                Step::Route(side) => proxies.for_each(|it| it.route = Some(side)),
                Step::Fence | Step::Unfence => self.is_fenced = step == Step::Fence,
                Step::CatchUp => self.ahead = self.ahead.filter(|&it| self.copies_from != Some(it)),
                Step::CopyFrom(side) => self.copies_from = Some(side),
                Step::StopCopying => self.copies_from = None,
                _ => {}
            }
        }

        /// Returns the store that takes the clients' writes.
        fn write(&mut self) -> Result<Option<Side>, String> {
            let mut written = None;
            for (side, accepts) in [
                (Side::Etcd, !self.is_fenced),
                (Side::Quorate, self.role != MoveRole::Copy),
            ] {
                let reaches = |it: &Proxy| [it.route, it.open].contains(&Some(side));
                if accepts && (self.proxies.is_empty() || self.proxies.iter().any(reaches)) {
                    if self.ahead.replace(side) == Some(side.other()) {
                        return Err(format!("{side} is written, but lacks writes: {self:?}"));
                    }
                    written = Some(side);
                }
            }
            for proxy in &mut self.proxies {
                proxy.open = proxy.open.or(proxy.route);
            }
            Ok(written)
        }

        fn begin_settling(&mut self) {
            (self.steps, self.is_settling) = (self.phase.settle(), true);
        }

        fn successors(&self, changes: &[(Phase, &'static [Step])]) -> Vec<Self> {
            let mut all = Vec::new();
            let mut add = |change: &dyn Fn(&mut Self)| {
                let mut next = self.clone();
                change(&mut next);
                all.push(next);
            };
            // The process or a proxy restarts.
            add(&|it| {
                it.copies_from = None;
                it.begin_settling();
            });
            for index in 0..self.proxies.len() {
                add(&|it| it.proxies[index] = Proxy::default());
            }
            if let [step, rest @ ..] = self.steps {
                add(&|it| {
                    it.apply(*step, usize::MAX);
                    it.steps = rest;
                });
                // The step fails after it has had a part of its effect.
                add(&|it| {
                    it.apply(*step, 1);
                    it.begin_settling();
                });
            } else if self.is_settling {
                for (_, steps) in changes.iter().filter(|(from, _)| *from == self.phase) {
                    add(&|it| (it.steps, it.is_settling) = (steps, false));
                }
            }
            add(&Self::begin_settling);
            all
        }
    }

    /// Visits every state, and checks that settling from there serves the clients again.
    fn explore(proxies: usize, changes: &[(Phase, &'static [Step])]) -> Result<(), String> {
        let mut pending = vec![World {
            phase: Phase::Etcd,
            steps: Phase::Etcd.settle(),
            is_settling: true,
            role: MoveRole::Copy,
            is_fenced: false,
            proxies: vec![Proxy::default(); proxies],
            ahead: Some(Side::Etcd),
            copies_from: None,
        }];
        let mut seen = Vec::new();
        while let Some(mut world) = pending.pop() {
            world.write()?;
            if seen.contains(&world) {
                continue;
            }
            pending.extend(world.successors(changes));
            seen.push(world.clone());
            for step in world.phase.settle() {
                world.apply(*step, usize::MAX);
            }
            if world.write()? != Some(world.phase.primary()) {
                return Err(format!("the primary does not serve: {world:?}"));
            }
        }
        assert!(seen.iter().any(|it| it.phase.primary() == Side::Quorate));
        Ok(())
    }

    #[test]
    fn a_crash_at_any_step_leaves_one_writable_store_with_all_writes() {
        let reversible = [(Phase::Etcd, TO_QUORATE), (Phase::Quorate, TO_ETCD)];
        assert_eq!(explore(2, &reversible), Ok(()));
        let finished = [(Phase::Etcd, TO_QUORATE), (Phase::Quorate, FINISH)];
        assert_eq!(explore(2, &finished), Ok(()));
        let one_way = [(Phase::Etcd, ONE_WAY), (Phase::Fenced, FINISH)];
        assert_eq!(explore(0, &one_way), Ok(()));
    }

    #[test]
    fn the_search_notices_a_missing_step() {
        for (proxies, steps, missing) in [
            (2, TO_QUORATE, Step::Hold),
            (2, TO_QUORATE, Step::EndStreams),
            (2, TO_QUORATE, Step::CatchUp),
            (0, ONE_WAY, Step::Fence),
            (0, ONE_WAY, Step::Save(Phase::Fencing)),
        ] {
            let steps = Vec::from_iter(steps.iter().copied().filter(|it| *it != missing));
            let outcome = explore(proxies, &[(Phase::Etcd, steps.leak())]);
            assert!(outcome.is_err(), "{missing:?}");
        }
    }
}
