//! The [`Fault`]s, which [`catalog`] describes, and a run's intensities and counters.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::catalog;
use crate::rng::Draw;

/// A kind of fault, by its ID in the manual. Seeds depend on the order.
#[expect(missing_docs, reason = "the catalog describes each fault")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Fault {
    N1,
    N2,
    N3,
    N4,
    N5,
    N6,
    N7,
    N8,
    N9,
    N10,
    N12,
    N14,
    D1,
    D2,
    D3,
    D4,
    D5,
    D12,
    D15,
    C1,
    C2,
    C3,
    C6,
    P1,
    P2,
    P3,
    P4,
    P5,
    P6,
    C5,
    D6,
    D7,
    D8,
    P7,
    P10,
    M8,
    N11,
    D14,
    K2,
    K3,
    K9,
    D10,
    D9,
    D11,
    D13,
    K1,
    K4,
    K5,
    K6,
    K7,
    K8,
    C4,
    C7,
    N13,
    P8,
    M1,
    M2,
    M3,
    M4,
    M5,
    M6,
    M7,
    P9,
    N15,
    P11,
    P12,
    K10,
    O1,
    D16,
    D17,
    D18,
    K11,
    P13,
    P14,
    P15,
    D19,
}

/// The number of [`Fault`] variants.
const COUNT: usize = catalog::NETWORK.len()
    + catalog::DISK.len()
    + catalog::CLOCK.len()
    + catalog::PROCESS.len()
    + catalog::CLIENT.len()
    + catalog::MEMBERSHIP.len()
    + catalog::INDEPENDENT.len();

impl Fault {
    /// The fault's catalog entry.
    #[must_use]
    pub(crate) fn kind(self) -> &'static Kind {
        kinds()
            .find(|kind| kind.fault == self)
            .expect("every kind is in a table")
    }

    /// The random stream of an independent kind. It depends on the name, not on the position.
    pub(crate) fn stream(self) -> u64 {
        xxhash_rust::xxh3::xxh3_64(self.to_string().as_bytes())
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

impl FromStr for Fault {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut all = kinds().map(|kind| kind.fault);
        all.find(|fault| fault.to_string() == text)
            .ok_or_else(|| format!("unknown fault `{text}`"))
    }
}

/// A catalog entry.
#[derive(Clone, Copy, Debug)]
pub struct Kind {
    /// The ID.
    pub fault: Fault,
    /// A description of the fault.
    pub what: &'static str,
    /// For scheduled faults, the mean interval at full intensity, in longest election timeouts.
    /// Zero for faults that are decided per message, sync or clock.
    pub gap: u64,
    /// Whether it can keep an unaffected member from becoming leader. Such a fault postpones the
    /// check that a stalled leader steps down (V8).
    pub disturbs: bool,
    /// How the diagram shows it.
    pub shown: Shown,
    /// For an [independent](catalog::INDEPENDENT) kind, the percentage of runs that enable it.
    pub runs: Option<u64>,
}

/// How the diagram shows a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shown {
    /// Only through its effects.
    ByItsEffects,
    /// As a mark at the time of injection.
    AtOnce,
    /// Beside the crash that it belongs to.
    WithCrashes,
}

/// All kinds, family by family.
pub(crate) fn kinds() -> impl Iterator<Item = &'static Kind> {
    profile_kinds().chain(catalog::INDEPENDENT)
}

/// The kinds whose intensity a run's profile decides.
pub fn profile_kinds() -> impl Iterator<Item = &'static Kind> {
    catalog::NETWORK
        .iter()
        .chain(catalog::DISK)
        .chain(catalog::CLOCK)
        .chain(catalog::PROCESS)
        .chain(catalog::CLIENT)
        .chain(catalog::MEMBERSHIP)
}

/// The intensity of each fault kind in a run, in percent. Zero disables it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "BTreeMap<Fault, u64>", try_from = "BTreeMap<Fault, u64>")]
pub struct Intensities([u64; COUNT]);

impl Intensities {
    /// Disables every kind.
    #[must_use]
    pub(crate) const fn off() -> Self {
        Self([0; COUNT])
    }

    /// Disables a random half of the kinds, and gives the others random intensities.
    #[must_use]
    pub(crate) fn swarm(draw: &mut Draw) -> Self {
        let mut intensities = Self::off();
        let mut faults: Vec<Fault> = profile_kinds().map(|kind| kind.fault).collect();
        faults.sort_unstable();
        for fault in faults {
            let is_enabled = draw.percent(50);
            // Favor low intensities, since a cluster that rarely commits exercises little.
            let intensity = draw.between(1, 10) * draw.between(1, 10);
            if is_enabled {
                intensities.set(fault, intensity);
            }
        }
        intensities
    }

    /// Sets the intensity of `fault`.
    pub const fn set(&mut self, fault: Fault, percent: u64) {
        assert!(percent <= 100, "an intensity is at most 100%");
        self.0[fault as usize] = percent;
    }

    /// Returns these intensities with the overrides in `overrides`.
    #[must_use]
    pub(crate) fn with(mut self, overrides: &[(Fault, u64)]) -> Self {
        for &(fault, percent) in overrides {
            self.set(fault, percent);
        }
        self
    }

    /// The intensity of `fault` in percent.
    #[must_use]
    pub(crate) const fn of(&self, fault: Fault) -> u64 {
        self.0[fault as usize]
    }

    /// Whether `fault` is enabled.
    #[must_use]
    pub(crate) const fn is_enabled(&self, fault: Fault) -> bool {
        self.of(fault) > 0
    }

    /// Scales `full` by the intensity of `fault`.
    #[must_use]
    pub(crate) const fn scale(&self, fault: Fault, full: u64) -> u64 {
        full * self.of(fault) / 100
    }
}

impl From<Intensities> for BTreeMap<Fault, u64> {
    fn from(intensities: Intensities) -> Self {
        kinds()
            .filter(|kind| intensities.is_enabled(kind.fault))
            .map(|kind| (kind.fault, intensities.of(kind.fault)))
            .collect()
    }
}

impl TryFrom<BTreeMap<Fault, u64>> for Intensities {
    type Error = String;

    fn try_from(levels: BTreeMap<Fault, u64>) -> Result<Self, String> {
        let mut intensities = Self::off();
        for (fault, level) in levels {
            if level > 100 {
                return Err(format!("{fault} has intensity {level}; the maximum is 100"));
            }
            intensities.set(fault, level);
        }
        Ok(intensities)
    }
}

impl fmt::Display for Intensities {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let levels = list_nonzero(&self.0);
        f.write_str(if levels.is_empty() { "none" } else { &levels })
    }
}

/// The number of occurrences of each fault kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Counters([u64; COUNT]);

impl Default for Counters {
    fn default() -> Self {
        Self([0; COUNT])
    }
}

impl Counters {
    /// Counts one occurrence of `fault`.
    pub(crate) const fn count(&mut self, fault: Fault) {
        self.0[fault as usize] += 1;
    }

    /// How often `fault` occurred.
    #[must_use]
    pub const fn of(&self, fault: Fault) -> u64 {
        self.0[fault as usize]
    }

    /// Adds the counts of another run.
    pub(crate) fn add(&mut self, other: &Self) {
        for (count, other_count) in self.0.iter_mut().zip(&other.0) {
            *count += other_count;
        }
    }

    /// The total over all kinds.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.0.iter().sum()
    }
}

impl fmt::Display for Counters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&list_nonzero(&self.0))
    }
}

fn list_nonzero(values: &[u64; COUNT]) -> String {
    let all = kinds().map(|kind| (kind.fault, values[kind.fault as usize]));
    let nonzero = all.filter(|&(_, value)| value > 0);
    Vec::from_iter(nonzero.map(|(fault, value)| format!("{fault}={value}"))).join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_has_its_own_name_and_position() {
        let mut positions = Vec::new();
        for kind in kinds() {
            assert_eq!(kind.fault.to_string().parse(), Ok(kind.fault));
            positions.push(kind.fault as usize);
        }
        positions.sort_unstable();
        assert_eq!(positions, Vec::from_iter(0..COUNT));
    }
}
