//! Decides which faults occur in a run, either randomly or from a plan.
//!
//! A seed decides each [`Occasion`] independently; a plan lists them, so the shrinker can remove
//! one without changing the others.
//!
//! A fault is *recorded* so that a plan can repeat it, and *counted* for the statistics once it has
//! had an effect.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::faults::kind::{Counters, Fault, Intensities};
use crate::rng::Draw;
use crate::text::convert_via_text;
use crate::time::Time;

/// Where a fault happens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Place {
    /// The cluster as a whole.
    Cluster,
    /// The node with this index.
    Node(usize),
    /// The link from one node to another.
    Link(usize, usize),
    /// A client request. The high 32 bits are the client, and the low 32 count its operations.
    Request(u64),
    /// A snapshot transfer, by its number.
    Snapshot(u64),
}

impl Place {
    /// This place after removing node `removed`, or `None` if it involves that node.
    #[must_use]
    pub(crate) fn without(self, removed: usize) -> Option<Self> {
        Some(match self {
            Self::Node(at) => Self::Node(index_after_removal(at, removed)?),
            Self::Link(from, to) => Self::Link(
                index_after_removal(from, removed)?,
                index_after_removal(to, removed)?,
            ),
            Self::Cluster | Self::Request(_) | Self::Snapshot(_) => self,
        })
    }
}

/// The new index of a node after removing node `removed`, or `None` for that node itself.
#[must_use]
pub(crate) fn index_after_removal(node_index: usize, removed: usize) -> Option<usize> {
    (node_index != removed).then(|| node_index - usize::from(node_index > removed))
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster => f.write_str("all"),
            Self::Node(node_index) => write!(f, "n{node_index}"),
            Self::Link(from, to) => write!(f, "n{from}>n{to}"),
            Self::Request(operation) => {
                write!(f, "c{}#{}", operation >> 32, operation & 0xffff_ffff)
            }
            Self::Snapshot(number) => write!(f, "s{number}"),
        }
    }
}

impl FromStr for Place {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || format!("invalid fault location `{text}`");
        let number = |text: &str, prefix: char| {
            let digits = text.strip_prefix(prefix);
            digits.and_then(|digits| digits.parse::<u64>().ok())
        };
        let node_index =
            |text: &str| number(text, 'n').and_then(|node_index| usize::try_from(node_index).ok());
        if text == "all" {
            return Ok(Self::Cluster);
        }
        let place = if let Some((from, to)) = text.split_once('>') {
            node_index(from)
                .zip(node_index(to))
                .map(|(from, to)| Self::Link(from, to))
        } else if let Some((client, operation)) = text.split_once('#') {
            let operation = operation.parse::<u32>().ok();
            let request = |(client, number)| Self::Request((client << 32) | u64::from(number));
            number(client, 'c').zip(operation).map(request)
        } else {
            node_index(text)
                .map(Self::Node)
                .or_else(|| number(text, 's').map(Self::Snapshot))
        };
        place.ok_or_else(invalid)
    }
}

/// An opportunity for a fault, such as the fifth message on one link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Occasion {
    /// The kind of fault.
    pub fault: Fault,
    /// Where it occurs.
    pub place: Place,
    /// The sequence number, which selects the random stream for its details.
    pub count: u64,
}

convert_via_text!(Occasion);

impl Occasion {
    const fn new(fault: Fault, place: Place, count: u64) -> Self {
        Self {
            fault,
            place,
            count,
        }
    }
}

impl fmt::Display for Occasion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.fault, self.place, self.count)
    }
}

impl FromStr for Occasion {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || format!("invalid fault `{text}`; expected an ID, a location and a number");
        let mut words = text.split(' ');
        let mut word = || words.next().ok_or_else(invalid);
        let (fault, place, count) = (word()?.parse::<Fault>()?, word()?.parse()?, word()?);
        let count = count.parse().map_err(|_| invalid())?;
        match words.next() {
            None => Ok(Self::new(fault, place, count)),
            Some(_) => Err(invalid()),
        }
    }
}

/// Decides which faults occur in one run, counts them, and optionally records them for a plan.
#[derive(Clone, Debug)]
pub(crate) struct FaultSchedule {
    /// The intensity of each kind.
    pub intensities: Intensities,
    /// How often each kind happened.
    pub counters: Counters,
    /// The planned faults, or `None` if they are random.
    planned: Option<BTreeSet<Occasion>>,
    recorded: Option<Vec<(Time, Occasion)>>,
    /// The simulation's true time, as opposed to a node's drifting clock. It dates recorded faults.
    pub now: Time,
}

impl FaultSchedule {
    /// Creates a schedule of random faults.
    #[must_use]
    pub(crate) fn random(intensities: Intensities) -> Self {
        Self {
            intensities,
            counters: Counters::default(),
            planned: None,
            recorded: None,
            now: Time(0),
        }
    }

    /// A schedule of exactly these `occasions`.
    #[must_use]
    pub(crate) fn planned(intensities: Intensities, occasions: BTreeSet<Occasion>) -> Self {
        Self {
            planned: Some(occasions),
            ..Self::random(intensities)
        }
    }

    pub(crate) fn intensity(&self, fault: Fault) -> u64 {
        self.intensities.of(fault)
    }

    pub(crate) const fn is_enabled(&self, fault: Fault) -> bool {
        self.intensities.is_enabled(fault)
    }

    pub(crate) const fn scale(&self, fault: Fault, full: u64) -> u64 {
        self.intensities.scale(fault, full)
    }

    /// Starts recording the faults that occur.
    pub(crate) fn start_recording(&mut self) {
        self.recorded = Some(Vec::new());
    }

    /// The recorded faults, in order.
    #[must_use]
    pub(crate) fn recorded(&self) -> &[(Time, Occasion)] {
        self.recorded.as_deref().unwrap_or_default()
    }

    /// Whether `fault` may occur at `place` with the sequence number `count`. With a plan, the plan
    /// decides. Otherwise the result is `chance`, the caller's own random decision. If the fault
    /// then occurs, call [`Self::record_and_count`] or [`Self::record`].
    #[must_use]
    pub(crate) fn should_inject(
        &self,
        fault: Fault,
        place: Place,
        count: u64,
        chance: bool,
    ) -> bool {
        match &self.planned {
            None => chance,
            Some(planned) => planned.contains(&Occasion::new(fault, place, count)),
        }
    }

    /// Records and counts a fault that took effect.
    pub(crate) fn record_and_count(&mut self, fault: Fault, place: Place, count: u64) {
        self.counters.count(fault);
        self.record(fault, place, count);
    }

    /// Records a fault whose effects, if any, are counted later.
    pub(crate) fn record(&mut self, fault: Fault, place: Place, count: u64) {
        if let Some(recorded) = &mut self.recorded {
            recorded.push((self.now, Occasion::new(fault, place, count)));
        }
    }

    /// Decides whether `fault` occurs here, and records and counts it if so.
    pub(crate) fn try_inject(
        &mut self,
        fault: Fault,
        place: Place,
        count: u64,
        chance: bool,
    ) -> bool {
        let is_injected = self.should_inject(fault, place, count, chance);
        if is_injected {
            self.record_and_count(fault, place, count);
        }
        is_injected
    }

    /// Decides whether `fault` occurs here, and records it if so. The caller counts its effects.
    pub(crate) fn try_arm(&mut self, fault: Fault, place: Place, count: u64, chance: bool) -> bool {
        let is_armed = self.should_inject(fault, place, count, chance);
        if is_armed {
            self.record(fault, place, count);
        }
        is_armed
    }

    /// Counts an effect of a fault that was recorded earlier.
    pub(crate) const fn count(&mut self, fault: Fault) {
        self.counters.count(fault);
    }

    /// Stops all faults.
    pub(crate) fn stop(&mut self) {
        self.intensities = Intensities::off();
        self.planned = None;
    }

    /// The schedule for one place and sequence number.
    pub(crate) const fn site(&mut self, place: Place, count: u64) -> FaultSite<'_> {
        FaultSite {
            faults: self,
            place,
            count,
        }
    }
}

/// The fault schedule for one place and sequence number.
#[derive(Debug)]
pub(crate) struct FaultSite<'a> {
    faults: &'a mut FaultSchedule,
    place: Place,
    count: u64,
}

impl FaultSite<'_> {
    /// The intensity of each kind.
    #[must_use]
    pub(crate) const fn intensities(&self) -> &Intensities {
        &self.faults.intensities
    }

    /// Draws whether `fault` applies. If it is enabled, the probability is at least one half and
    /// rises with its intensity.
    pub(crate) fn chance(&self, fault: Fault, draw: &mut Draw) -> bool {
        let intensity = self.faults.intensity(fault);
        draw.percent(if intensity > 0 { 50 + intensity / 2 } else { 0 })
    }

    /// Decides on `fault` by [chance](Self::chance) or by plan. The caller counts its effects.
    pub(crate) fn try_arm(&mut self, fault: Fault, draw: &mut Draw) -> bool {
        let chance = self.chance(fault, draw);
        self.faults.try_arm(fault, self.place, self.count, chance)
    }

    /// [`FaultSchedule::count`].
    pub(crate) const fn count(&mut self, fault: Fault) {
        self.faults.count(fault);
    }

    /// [`FaultSchedule::try_inject`].
    pub(crate) fn try_inject(&mut self, fault: Fault, chance: bool) -> bool {
        self.faults
            .try_inject(fault, self.place, self.count, chance)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn occasions_round_trip_through_text() {
        let places = [
            Place::Cluster,
            Place::Node(3),
            Place::Link(0, 2),
            Place::Request((7 << 32) | 9),
            Place::Snapshot(4),
        ];
        for place in places {
            let occasion = Occasion {
                fault: Fault::MESSAGE_KIND_LOSS,
                place,
                count: 1 << 33,
            };
            assert_eq!(occasion.to_string().parse(), Ok(occasion));
        }
        for invalid in [
            "",
            "N2",
            "N2 n0",
            "N2 x0 1",
            "N99 n0 1",
            "N2 n0>n 1",
            "N2 n0 1 2",
        ] {
            assert!(invalid.parse::<Occasion>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn a_plan_overrides_random_faults_and_faults_are_recorded() {
        let occasion = Occasion {
            fault: Fault::MESSAGE_LOSS,
            place: Place::Link(0, 1),
            count: 5,
        };
        let mut faults = FaultSchedule::planned(Intensities::off(), BTreeSet::from([occasion]));
        faults.start_recording();
        assert!(faults.try_inject(Fault::MESSAGE_LOSS, Place::Link(0, 1), 5, false));
        assert!(!faults.try_inject(Fault::MESSAGE_LOSS, Place::Link(0, 1), 6, true));
        assert_eq!(faults.recorded(), [(Time(0), occasion)]);
        assert_eq!(faults.counters.of(Fault::MESSAGE_LOSS), 1);
        let mut faults = FaultSchedule::random(Intensities::off());
        assert!(faults.try_inject(Fault::MESSAGE_LOSS, Place::Link(0, 1), 6, true));
        assert_eq!(faults.recorded(), []);
    }

    #[test]
    fn node_indexes_shift_when_a_node_is_removed() {
        assert_eq!(Place::Link(0, 2).without(1), Some(Place::Link(0, 1)));
        assert_eq!(Place::Link(0, 2).without(2), None);
        assert_eq!(Place::Node(0).without(1), Some(Place::Node(0)));
        assert_eq!(Place::Cluster.without(0), Some(Place::Cluster));
    }
}
