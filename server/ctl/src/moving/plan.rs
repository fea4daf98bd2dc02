//! The steps of a switch, without I/O.
//!
//! A change takes effect with its last step, which saves the new [`Phase`]. Whether it gets there,
//! fails or is killed, [`Phase::settle`] then makes everything agree with the saved phase. So a
//! restart finishes or undoes a switch, and every step must be safe to repeat.
//!
//! Clients never have two writable stores, because the old primary is out of their reach before the
//! phase is saved, and the new one comes into reach only afterwards. A relay that restarts in
//! between closes its connections, which is safe at any time.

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
    /// The same as `Etcd`, but `move fence` may have raised the alarm.
    Fencing,
    /// etcd has the alarm, and quorate has all its writes. Both are read-only. In the state of
    /// 0.6.0, "fenced" meant that quorate serves, so that must not be read as this.
    #[serde(rename = "readOnly")]
    Fenced,
    /// The alarm was disarmed by another program, so etcd may have writes that quorate lacks.
    Disarmed,
    /// quorate serves through the relays, and etcd is the copy.
    Quorate,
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
    /// Makes every relay hold new connections, and close the others.
    Hold,
    /// Waits until the relays have no client left.
    AwaitClosed,
    /// Waits until the primary has ended their calls, and those of clients that bypass the relays.
    AwaitIdle,
    /// Waits until etcd has applied or dropped every write that a member has proposed.
    Barrier,
    Route(Side),
    /// Waits for a copy of etcd's users that began in an earlier phase.
    AwaitUsers,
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
    Step::AwaitClosed,
    Step::AwaitIdle,
    Step::Barrier,
    Step::CatchUp,
    Step::StopCopying,
    Step::Save(Phase::Quorate),
];

pub(super) const TO_ETCD: &[Step] = &[
    Step::Hold,
    // This freezes the leases. Before the hold, a crash would leave clients with a store like that.
    Step::Role(MoveRole::Handover),
    Step::AwaitClosed,
    Step::AwaitIdle,
    // This is quorate's barrier: a client's write that commits later is refused.
    Step::Role(MoveRole::Copy),
    Step::CatchUp,
    Step::StopCopying,
    Step::Save(Phase::Renewing),
];

/// The alarm is its own barrier. The copy goes on afterwards, in case the alarm is disarmed.
pub(super) const FENCE: &[Step] = &[
    Step::Save(Phase::Fencing),
    Step::AwaitUsers,
    Step::Fence,
    Step::CatchUp,
    Step::Save(Phase::Fenced),
];

/// Unlike [`FENCE`], this does not fall back to [`Phase::Etcd`], in which users are copied again.
pub(super) const FENCE_AGAIN: &[Step] = &[Step::Fence, Step::CatchUp, Step::Save(Phase::Fenced)];

pub(super) const UNFENCE: &[Step] = &[Step::Save(Phase::Fencing)];

/// Once the operator has declared etcd stopped.
pub(super) const FINISH_ONE_WAY: &[Step] = &[Step::StopCopying, Step::Save(Phase::Finished)];

pub(super) const FINISH: &[Step] = &[Step::Fence, Step::StopCopying, Step::Save(Phase::Finished)];

impl Phase {
    pub(super) const fn primary(self) -> Side {
        match self {
            Self::Etcd | Self::Renewing | Self::Fencing | Self::Fenced | Self::Disarmed => {
                Side::Etcd
            }
            Self::Quorate | Self::Finished => Side::Quorate,
        }
    }

    pub(super) const fn has_copy(self) -> bool {
        !matches!(self, Self::Finished)
    }

    /// Whether `move fence` has succeeded, and was not undone by `move switch etcd`.
    pub(super) const fn is_one_way(self) -> bool {
        matches!(self, Self::Fenced | Self::Disarmed)
    }

    /// Under its alarm, etcd 3.4 and 3.5 let any user take the root role. And etcd cannot verify
    /// quorate's password hashes, so users are never copied back.
    pub(super) const fn copies_users(self) -> bool {
        matches!(self, Self::Etcd | Self::Renewing)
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
            Self::Fenced | Self::Disarmed => &[Step::CopyFrom(Side::Etcd)],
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
        !matches!(self, Self::Save(_) | Self::Hold | Self::AwaitClosed)
    }

    /// Completes "cannot".
    pub(super) const fn purpose(self) -> &'static str {
        match self {
            Self::Save(_) => "save the state",
            Self::Role(_) => "change quorate's role",
            Self::StartRenewing | Self::AwaitRenewal | Self::StopRenewing => "renew etcd's leases",
            Self::Hold | Self::AwaitClosed | Self::Route(_) => "direct every relay",
            Self::AwaitIdle => "end the calls in progress",
            Self::Barrier => "rule out late writes in etcd",
            Self::AwaitUsers => "copy the users",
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
    struct Relay {
        route: Option<Side>,
        /// The store to which it has clients connected.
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
        /// Without relays, clients reach both stores.
        relays: Vec<Relay>,
        /// The store with writes that the other lacks.
        ahead: Option<Side>,
        copies_from: Option<Side>,
        /// Whether a member of etcd may have proposed a write that is not committed yet.
        has_late_write: bool,
    }

    impl World {
        /// Applies a step, which reaches only the first `reached` relays.
        #[expect(
            clippy::wildcard_enum_match_arm,
            reason = "the others only wait or renew"
        )]
        fn apply(&mut self, step: Step, reached: usize) {
            let relays = self.relays.iter_mut().take(reached);
            match step {
                Step::Save(phase) => self.phase = phase,
                Step::Role(role) => self.role = role,
                Step::Hold => relays.for_each(|it| it.route = None),
                Step::AwaitClosed => relays.for_each(|it| it.open = None),
                Step::Barrier => self.has_late_write = false,
                Step::Route(side) => relays.for_each(|it| it.route = Some(side)),
                Step::Fence | Step::Unfence => self.is_fenced = step == Step::Fence,
                Step::CatchUp => self.ahead = self.ahead.filter(|&it| self.copies_from != Some(it)),
                Step::CopyFrom(side) => self.copies_from = Some(side),
                Step::StopCopying => self.copies_from = None,
                _ => {}
            }
        }

        fn is_reached(&self, side: Side) -> bool {
            let reaches = |it: &Relay| [it.route, it.open].contains(&Some(side));
            self.relays.is_empty() || self.relays.iter().any(reaches)
        }

        /// Returns the store that takes the clients' writes.
        fn write(&mut self) -> Result<Option<Side>, String> {
            let mut written = None;
            self.has_late_write |= self.is_reached(Side::Etcd);
            for (side, is_written) in [
                (Side::Etcd, !self.is_fenced && self.has_late_write),
                (
                    Side::Quorate,
                    self.role != MoveRole::Copy && self.is_reached(Side::Quorate),
                ),
            ] {
                if is_written {
                    if self.ahead.replace(side) == Some(side.other()) {
                        return Err(format!("{side} is written, but lacks writes: {self:?}"));
                    }
                    written = Some(side);
                }
            }
            let is_routed = self.relays.iter().any(|it| it.route.is_some());
            if self.role == MoveRole::Handover && is_routed {
                return Err(format!("clients get frozen leases: {self:?}"));
            }
            for relay in &mut self.relays {
                relay.open = relay.open.or(relay.route);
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
            // The process or a relay restarts.
            add(&|it| {
                it.copies_from = None;
                it.begin_settling();
            });
            for index in 0..self.relays.len() {
                add(&|it| it.relays[index] = Relay::default());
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
    fn explore(relays: usize, changes: &[(Phase, &'static [Step])]) -> Result<(), String> {
        let mut pending = vec![World {
            phase: Phase::Etcd,
            steps: Phase::Etcd.settle(),
            is_settling: true,
            role: MoveRole::Copy,
            is_fenced: false,
            relays: vec![Relay::default(); relays],
            ahead: Some(Side::Etcd),
            copies_from: None,
            has_late_write: false,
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
            let serving = (world.phase != Phase::Fenced).then(|| world.phase.primary());
            if world.write()? != serving {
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
        let one_way = [
            (Phase::Etcd, FENCE),
            (Phase::Fenced, FENCE_AGAIN),
            (Phase::Fenced, UNFENCE),
            (Phase::Fenced, FINISH_ONE_WAY),
        ];
        assert_eq!(explore(0, &one_way), Ok(()));
    }

    #[test]
    fn the_search_notices_a_missing_step() {
        for (relays, steps, missing) in [
            (2, TO_QUORATE, Step::Hold),
            (2, TO_QUORATE, Step::AwaitClosed),
            (2, TO_QUORATE, Step::Barrier),
            (2, TO_QUORATE, Step::CatchUp),
            (0, FENCE, Step::Fence),
            (0, FENCE, Step::Save(Phase::Fencing)),
        ] {
            let steps = Vec::from_iter(steps.iter().copied().filter(|it| *it != missing));
            let changes = [
                (Phase::Etcd, &*steps.leak()),
                (Phase::Fenced, FINISH_ONE_WAY),
            ];
            assert!(explore(relays, &changes).is_err(), "{missing:?}");
        }
    }

    #[test]
    fn the_search_notices_leases_that_are_frozen_before_the_hold() {
        let mut steps = TO_ETCD.to_vec();
        steps.swap(0, 1);
        let changes = [(Phase::Etcd, TO_QUORATE), (Phase::Quorate, &*steps.leak())];
        assert!(explore(2, &changes).is_err_and(|it| it.contains("frozen")));
    }
}
