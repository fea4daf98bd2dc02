//! The mix of v2 operations, keys and TTLs that the clients of one run use.

use std::fmt;
use std::time::Duration;

use quorate_core::store::Path;

use super::Profile;
use crate::env::clock::nanos;
use crate::rng::{Draw, Purpose, Seed};

/// A kind of operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "named after the v2 operations")]
pub enum Kind {
    Get,
    StaleGet,
    List,
    ListAll,
    Set,
    Create,
    Update,
    SwapValue,
    SwapIndex,
    DropMatching,
    DeleteKey,
    DeleteEmpty,
    DeleteTree,
    MakeDirectory,
    Append,
    SetTtl,
    Refresh,
    DirectoryTtl,
    WatchOnce,
    WatchStream,
}

impl Kind {
    /// Each kind with its base weight, in the order of the variants.
    const ALL: [(Self, u64); 20] = [
        (Self::Get, 12),
        (Self::StaleGet, 5),
        (Self::List, 5),
        (Self::ListAll, 2),
        (Self::Set, 14),
        (Self::Create, 7),
        (Self::Update, 7),
        (Self::SwapValue, 6),
        (Self::SwapIndex, 6),
        (Self::DropMatching, 3),
        (Self::DeleteKey, 6),
        (Self::DeleteEmpty, 3),
        (Self::DeleteTree, 3),
        (Self::MakeDirectory, 3),
        (Self::Append, 6),
        (Self::SetTtl, 8),
        (Self::Refresh, 4),
        (Self::DirectoryTtl, 3),
        (Self::WatchOnce, 3),
        (Self::WatchStream, 4),
    ];
}

/// The relative frequency of each kind of operation, and the keys that they use.
#[derive(Clone, Debug)]
pub struct Mix {
    weights: [u64; Kind::ALL.len()],
    /// How many keys there are.
    pub keys: u64,
    /// The percentage of writes that carry a request ID.
    pub named: u64,
    /// The percentage of operations that come in a burst.
    pub bursts: u64,
    /// The percentage of keys, ranges and leases that a client takes from its recent requests.
    pub repeats: u64,
    ttl_max: Duration,
    /// Whether TTLs come from a small set, so that many are equal.
    equal_ttls: bool,
    /// The percentage of TTLs that outlast the run, so that ticks are long between the others.
    long_ttls: u64,
}

impl Mix {
    /// The mix of one run: a random half of the kinds is off. `timeout_max` is the longest election
    /// timeout, to which the longest TTL is proportional.
    #[must_use]
    pub(crate) fn new(profile: Profile, timeout_max: Duration, draw: &mut Draw) -> Self {
        let mut weights = Kind::ALL.map(|(_, weight)| {
            let is_enabled = draw.percent(50);
            let strength = draw.between(1, 4);
            if is_enabled { weight * strength } else { 0 }
        });
        let mut set_weights = |kinds: &[(Kind, u64)]| {
            for &(kind, weight) in kinds {
                weights[kind as usize] = weight;
            }
        };
        // Every run needs some writes.
        set_weights(&[(Kind::Set, 10)]);
        let mut ttl_max = timeout_max * 8;
        match profile {
            Profile::TtlStorm | Profile::LeaderKiller => {
                let ttl_kinds = [
                    (Kind::SetTtl, 60),
                    (Kind::Refresh, 20),
                    (Kind::DirectoryTtl, 15),
                ];
                set_weights(&ttl_kinds);
                ttl_max = timeout_max * 20;
            }
            Profile::WatchChurn => set_weights(&[(Kind::WatchStream, 25), (Kind::WatchOnce, 20)]),
            Profile::Lease => set_weights(&[(Kind::Get, 60), (Kind::Set, 20)]),
            Profile::LongQuiet => ttl_max = timeout_max * 100,
            Profile::Swarm
            | Profile::Figure8
            | Profile::Powercut
            | Profile::Tiny
            | Profile::Snap
            | Profile::Stall
            | Profile::Drift
            | Profile::Whole
            | Profile::Rot
            | Profile::SyncError
            | Profile::Beyond
            | Profile::Calm => {}
        }
        Self {
            weights,
            keys: *draw.pick(&[1, 3, 10, 30, 100, 200]),
            named: *draw.pick(&[0, 20, 60, 100]),
            bursts: *draw.pick(&[0, 10, 50]),
            ttl_max,
            equal_ttls: draw.percent(50),
            repeats: *draw.pick(&[0, 30, 60, 80]),
            long_ttls: *draw.pick(&[0, 0, 80]),
        }
    }

    /// Generates the key paths. They include nested and hidden keys, siblings that share a prefix,
    /// and a sibling that sorts immediately after a directory's contents.
    #[must_use]
    pub(crate) fn paths(&self, seed: Seed) -> Vec<Path> {
        const NAMES: [&str; 8] = ["foo", "foobar", "_x", "a", "a!", "b", "dir", "dir0"];
        let mut paths = Vec::new();
        for number in 0..self.keys {
            let mut draw = seed.draw(Purpose::Keys, number, 0);
            let mut path = Path::root();
            // The minimum of two draws favors shallow paths.
            for _ in 0..draw.between(1, 5).min(draw.between(1, 5)) {
                path = path.child(draw.pick(&NAMES).as_bytes());
            }
            if self.keys > 30 && draw.percent(60) {
                path = path.child(format!("k{number}").as_bytes());
            }
            paths.push(path);
        }
        paths
    }

    pub(crate) fn kind(&self, draw: &mut Draw) -> Kind {
        Kind::ALL[draw.weighted(&self.weights)].0
    }

    pub(crate) fn ttl(&self, draw: &mut Draw) -> Duration {
        /// TTLs are multiples of 100 ms, given here in nanoseconds.
        const TICK: u64 = 100_000_000;
        let ticks = nanos(self.ttl_max) / TICK;
        let chosen = if draw.percent(self.long_ttls) {
            ticks * draw.between(10, 100)
        } else if self.equal_ttls {
            *draw.pick(&[1, 5, ticks / 4 + 1])
        } else {
            draw.between(1, ticks.max(1))
                .min(draw.between(1, ticks.max(1)))
        };
        // Occasionally use a TTL of zero, which expires at the next opportunity.
        Duration::from_nanos(if draw.one_in(40) { 0 } else { chosen * TICK })
    }
}

impl fmt::Display for Mix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for ((kind, _), weight) in Kind::ALL.iter().zip(self.weights) {
            if weight > 0 {
                write!(f, "{kind:?}={weight} ")?;
            }
        }
        write!(
            f,
            "keys={} with-id={}% repeats={}% ttl<={:?}",
            self.keys, self.named, self.repeats, self.ttl_max
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_can_be_drawn() {
        for (position, (kind, _)) in Kind::ALL.iter().enumerate() {
            assert_eq!(*kind as usize, position);
        }
    }
}
