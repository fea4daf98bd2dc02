//! The IDs of all fault kinds: the released [`Fault`]s, and the added ones that this file defines.
//!
//! To add a fault, add an entry to the table below and inject it where the
//! [`FaultSchedule`](super::schedule::FaultSchedule) allows. A fault with a nonzero `gap` is
//! injected at scheduled times, and needs an arm in `Simulation::inject_added`. Seeds, plans,
//! sweeps and the shrinker need no change. [`AddedKind`] explains the columns.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::kind::{Fault, KINDS, kinds};
use crate::text::convert_via_text;

/// A fault kind that [`Fault`] does not have.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct AddedKind {
    /// Its ID.
    pub id: FaultId,
    /// The ID as it appears in the manual and in plans.
    pub name: &'static str,
    /// A description of the fault.
    pub what: &'static str,
    /// The percentage of runs, in every profile, that enable it.
    pub runs: u64,
    /// See [`Kind::gap`](super::kind::Kind::gap).
    pub gap: u64,
    /// See [`Kind::disturbs`](super::kind::Kind::disturbs).
    pub disturbs: bool,
}

macro_rules! faults {
    ($(
        $id:ident $what:literal runs: $runs:literal gap: $gap:literal disturbs: $disturbs:literal,
    )*) => {
        /// Any kind of fault. It succeeds [`Fault`], which is released and cannot gain variants.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[serde(into = "String", try_from = "String")]
        #[non_exhaustive]
        pub enum FaultId {
            /// One of the released kinds.
            Released(Fault),
            $(#[doc = $what] $id,)*
        }

        /// The kinds that [`Fault`] does not have.
        pub const ADDED: &[AddedKind] = &[$(AddedKind {
            id: FaultId::$id,
            name: stringify!($id),
            what: $what,
            runs: $runs,
            gap: $gap,
            disturbs: $disturbs,
        },)*];

        impl FaultId {
            pub(crate) const fn index(self) -> usize {
                enum Position { $($id,)* }
                match self {
                    Self::Released(fault) => fault as usize,
                    $(Self::$id => KINDS + Position::$id as usize,)*
                }
            }
        }
    };
}

faults! {
    P11 "each step of a large operation takes milliseconds, so requests arrive in between"
        runs: 50 gap: 0 disturbs: true,
    P12 "members run with lower thresholds and write throttling than in production"
        runs: 75 gap: 0 disturbs: false,
    K10 "a client or an operator cancels a request, mostly just after it has arrived"
        runs: 40 gap: 0 disturbs: false,
    O1 "an operator takes a backup of a member, and later restores it"
        runs: 60 gap: 10 disturbs: false,
    D16 "some members' volumes are so small that the run may fill them"
        runs: 42 gap: 0 disturbs: false,
    D17 "with D16, operations on one kind of file fail or hang for a while"
        runs: 60 gap: 4 disturbs: true,
    D18 "with D16, a value file or a history slice gets a flipped bit, or is deleted"
        runs: 50 gap: 6 disturbs: false,
    K11 "with v3 clients, tenants meet quotas and rates, and crowds strain the client budget"
        runs: 45 gap: 0 disturbs: false,
    P13 "members have leader priorities"
        runs: 60 gap: 0 disturbs: false,
    P14 "followers get a hint that their leader's process has ended: soon, late or never"
        runs: 70 gap: 0 disturbs: false,
    P15 "one follower, or every one, gets that hint although it may be false"
        runs: 40 gap: 3 disturbs: true,
}

pub(crate) const COUNT: usize = KINDS + ADDED.len();

impl FaultId {
    pub(crate) const SLOW_STEPS: Self = Self::P11;
    pub(crate) const LOW_THRESHOLDS: Self = Self::P12;
    pub(crate) const QUICK_CANCEL: Self = Self::K10;
    pub(crate) const TENANTS: Self = Self::K11;
    pub(crate) const PRIORITIES: Self = Self::P13;
    pub(crate) const HINTS: Self = Self::P14;
    pub(crate) const FALSE_HINTS: Self = Self::P15;
    pub(crate) const BACKUP: Self = Self::O1;
    pub(crate) const SMALL_VOLUME: Self = Self::D16;
    pub(crate) const FAILING_FILES: Self = Self::D17;
    pub(crate) const CORRUPT_FILE: Self = Self::D18;

    /// Every kind.
    pub fn all() -> impl Iterator<Item = Self> {
        kinds()
            .map(|kind| Self::Released(kind.fault))
            .chain(ADDED.iter().map(|kind| kind.id))
    }

    /// Converts the ID to a [`Fault`]. Returns `None` for an added kind.
    #[must_use]
    pub const fn released(self) -> Option<Fault> {
        if let Self::Released(fault) = self {
            Some(fault)
        } else {
            None
        }
    }

    /// Its entry in [`ADDED`], unless it is a released kind.
    #[must_use]
    pub fn added(self) -> Option<&'static AddedKind> {
        ADDED.get(self.index().checked_sub(KINDS)?)
    }

    /// The kind's random stream. It depends on the name, so entries can be reordered.
    pub(crate) fn stream(self) -> u64 {
        xxhash_rust::xxh3::xxh3_64(self.to_string().as_bytes())
    }
}

impl From<Fault> for FaultId {
    fn from(fault: Fault) -> Self {
        Self::Released(fault)
    }
}

impl fmt::Display for FaultId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.released() {
            Some(fault) => fault.fmt(f),
            None => f.write_str(ADDED[self.index() - KINDS].name),
        }
    }
}

impl FromStr for FaultId {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match ADDED.iter().find(|kind| kind.name == text) {
            Some(kind) => Ok(kind.id),
            None => text.parse().map(Self::Released),
        }
    }
}

convert_via_text!(FaultId);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_has_its_own_name_and_position() {
        let mut positions = Vec::new();
        for id in FaultId::all() {
            assert_eq!(id.to_string().parse(), Ok(id));
            assert_eq!(id.added().is_some(), id.released().is_none());
            positions.push(id.index());
        }
        positions.sort_unstable();
        assert_eq!(positions, Vec::from_iter(0..COUNT));
    }
}
