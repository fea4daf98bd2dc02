//! Decides which faults occur in a run, either randomly or from a plan.
//!
//! An [`Occasion`] is a fault kind, a place and a sequence number. A seed decides each occasion
//! independently; a plan lists them, so the shrinker can remove one without changing the others.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::env::clock::Time;
use crate::faults::id::FaultId;
use crate::faults::kind::{Counters, Fault, Intensities};
use crate::rng::Draw;

/// Where a fault happens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Place {
    /// The cluster as a whole.
    Cluster,
    /// The node with this index.
    Node(usize),
    /// The link from one node to another.
    Link(usize, usize),
    /// A client's request: its operation's number.
    Request(u64),
    /// A snapshot on its way, by its number.
    Snapshot(u64),
}

impl Place {
    /// This place after removing node `gone`, or `None` if it involves that node.
    #[must_use]
    pub fn without(self, gone: usize) -> Option<Self> {
        Some(match self {
            Self::Node(at) => Self::Node(seat_without(at, gone)?),
            Self::Link(from, to) => Self::Link(seat_without(from, gone)?, seat_without(to, gone)?),
            Self::Cluster | Self::Request(_) | Self::Snapshot(_) => self,
        })
    }
}

/// The index of `node_index` after removing node `gone`, or `None` for `gone` itself.
#[must_use]
pub fn seat_without(node_index: usize, gone: usize) -> Option<usize> {
    (node_index != gone).then(|| node_index - usize::from(node_index > gone))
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
        let bad = || format!("invalid fault location `{text}`");
        let number = |text: &str, letter: char| {
            let digits = text.strip_prefix(letter);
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
            let node = node_index(text).map(Self::Node);
            node.or_else(|| number(text, 's').map(Self::Snapshot))
        };
        place.ok_or_else(bad)
    }
}

/// An opportunity for a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Occasion {
    /// Which fault.
    pub fault: Fault,
    /// Where it occurs.
    pub place: Place,
    /// The sequence number, which selects the random stream for its details.
    pub count: u64,
}

impl fmt::Display for Occasion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.fault, self.place, self.count)
    }
}

impl From<Occasion> for String {
    fn from(occasion: Occasion) -> Self {
        occasion.to_string()
    }
}

impl TryFrom<String> for Occasion {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl FromStr for Occasion {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let occasion = text.parse::<AnyOccasion>()?.released();
        occasion.ok_or_else(|| format!("`{text}` belongs in a plan's `added_faults`"))
    }
}

/// An [`Occasion`] for a fault of any kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub(crate) struct AnyOccasion {
    pub fault: FaultId,
    pub place: Place,
    pub count: u64,
}

impl AnyOccasion {
    fn new(fault: impl Into<FaultId>, place: Place, count: u64) -> Self {
        Self {
            fault: fault.into(),
            place,
            count,
        }
    }

    fn released(self) -> Option<Occasion> {
        Some(Occasion {
            fault: self.fault.released()?,
            place: self.place,
            count: self.count,
        })
    }
}

impl From<Occasion> for AnyOccasion {
    fn from(occasion: Occasion) -> Self {
        Self::new(occasion.fault, occasion.place, occasion.count)
    }
}

impl From<AnyOccasion> for String {
    fn from(occasion: AnyOccasion) -> Self {
        format!("{} {} {}", occasion.fault, occasion.place, occasion.count)
    }
}

impl TryFrom<String> for AnyOccasion {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl FromStr for AnyOccasion {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let bad = || format!("invalid fault `{text}`; expected an ID, a location and a number");
        let mut words = text.split(' ');
        let mut word = || words.next().ok_or_else(bad);
        let (fault, place, count) = (word()?.parse()?, word()?.parse()?, word()?);
        let count = count.parse().map_err(|_| bad())?;
        match words.next() {
            None => Ok(Self {
                fault,
                place,
                count,
            }),
            Some(_) => Err(bad()),
        }
    }
}

/// Decides about the faults of one run, counts them, and remembers them where a plan is wanted.
#[derive(Clone, Debug)]
pub struct FaultSchedule {
    /// How strong each kind is.
    pub dials: Intensities,
    /// How often each kind happened.
    pub counters: Counters,
    /// The planned faults, or `None` if they are random.
    planned: Option<BTreeSet<AnyOccasion>>,
    /// The faults that occurred and when, if they are being recorded.
    happened: Option<Vec<(Time, Occasion)>>,
    /// The same for the kinds that [`Fault`] does not have.
    pub(crate) happened_added: Vec<(Time, AnyOccasion)>,
    /// True time.
    pub now: Time,
}

impl FaultSchedule {
    /// A schedule of random faults with the intensities `dials`.
    #[must_use]
    pub fn of_chance(dials: Intensities) -> Self {
        Self {
            dials,
            counters: Counters::default(),
            planned: None,
            happened: None,
            happened_added: Vec::new(),
            now: Time(0),
        }
    }

    /// A schedule of exactly these `occasions`.
    #[must_use]
    pub fn planned(intensities: Intensities, occasions: BTreeSet<Occasion>) -> Self {
        Self {
            planned: Some(occasions.into_iter().map(AnyOccasion::from).collect()),
            ..Self::of_chance(intensities)
        }
    }

    /// Adds occasions to a planned schedule.
    pub(crate) fn plan_more(&mut self, occasions: impl Iterator<Item = AnyOccasion>) {
        self.planned.get_or_insert_default().extend(occasions);
    }

    /// Starts recording the faults that occur.
    pub fn remember(&mut self) {
        self.happened = Some(Vec::new());
    }

    /// The recorded faults, in order.
    #[must_use]
    pub fn happened(&self) -> &[(Time, Occasion)] {
        self.happened.as_deref().unwrap_or_default()
    }

    /// Whether `fault` may occur here, according to the plan or else to `chance`. If it does, call
    /// [`note`](Self::note) or [`remember_one`](Self::remember_one).
    #[must_use]
    pub fn allow(&self, fault: impl Into<FaultId>, place: Place, count: u64, chance: bool) -> bool {
        match &self.planned {
            None => chance,
            Some(planned) => planned.contains(&AnyOccasion::new(fault, place, count)),
        }
    }

    /// Records and counts a fault that took effect.
    pub fn note(&mut self, fault: impl Into<FaultId>, place: Place, count: u64) {
        let fault = fault.into();
        self.counters.record(fault);
        self.remember_one(fault, place, count);
    }

    /// Records a fault whose effects, if any, are counted later.
    pub fn remember_one(&mut self, fault: impl Into<FaultId>, place: Place, count: u64) {
        if let Some(happened) = &mut self.happened {
            let occasion = AnyOccasion::new(fault, place, count);
            match occasion.released() {
                Some(released) => happened.push((self.now, released)),
                None => self.happened_added.push((self.now, occasion)),
            }
        }
    }

    /// Decides whether `fault` occurs here, and records and counts it if so.
    pub fn strikes(
        &mut self,
        fault: impl Into<FaultId>,
        place: Place,
        count: u64,
        chance: bool,
    ) -> bool {
        let fault = fault.into();
        let strikes = self.allow(fault, place, count, chance);
        if strikes {
            self.note(fault, place, count);
        }
        strikes
    }

    /// Decides whether `fault` occurs here, and records it if so. The caller counts its effects.
    pub fn befalls(
        &mut self,
        fault: impl Into<FaultId>,
        place: Place,
        count: u64,
        chance: bool,
    ) -> bool {
        let fault = fault.into();
        let befalls = self.allow(fault, place, count, chance);
        if befalls {
            self.remember_one(fault, place, count);
        }
        befalls
    }

    /// Counts an effect of a fault that was recorded earlier.
    pub const fn count(&mut self, fault: Fault) {
        self.counters.count(fault);
    }

    /// All faults end.
    pub fn end(&mut self) {
        self.dials = Intensities::off();
        self.planned = None;
    }

    /// The schedule for one place and sequence number.
    pub const fn at(&mut self, place: Place, count: u64) -> FaultSite<'_> {
        FaultSite {
            fates: self,
            place,
            count,
        }
    }
}

/// The fault schedule for one place and sequence number.
#[derive(Debug)]
pub struct FaultSite<'a> {
    fates: &'a mut FaultSchedule,
    place: Place,
    count: u64,
}

impl FaultSite<'_> {
    /// How strong each kind is.
    #[must_use]
    pub const fn dials(&self) -> &Intensities {
        &self.fates.dials
    }

    /// Draws whether `fault` applies. If it is enabled, the probability is at least one half and
    /// rises with its intensity.
    pub fn chance(&self, fault: Fault, draw: &mut Draw) -> bool {
        let dial = self.fates.dials.of(fault);
        draw.percent(if dial > 0 { 50 + dial / 2 } else { 0 })
    }

    /// Decides on `fault` by [chance](Self::chance) or by plan. The caller counts its effects.
    pub fn befalls(&mut self, fault: Fault, draw: &mut Draw) -> bool {
        let chance = self.chance(fault, draw);
        self.fates.befalls(fault, self.place, self.count, chance)
    }

    /// [`FaultSchedule::count`].
    pub const fn count(&mut self, fault: Fault) {
        self.fates.count(fault);
    }

    /// [`FaultSchedule::strikes`].
    pub fn strikes(&mut self, fault: impl Into<FaultId>, chance: bool) -> bool {
        self.fates.strikes(fault, self.place, self.count, chance)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn occasions_are_read_back() {
        let places = [
            Place::Cluster,
            Place::Node(3),
            Place::Link(0, 2),
            Place::Request((7 << 32) | 9),
            Place::Snapshot(4),
        ];
        for place in places {
            let occasion = Occasion {
                fault: Fault::N12,
                place,
                count: 1 << 33,
            };
            assert_eq!(occasion.to_string().parse(), Ok(occasion));
        }
        for bad in [
            "",
            "N2",
            "N2 n0",
            "N2 x0 1",
            "N99 n0 1",
            "N2 n0>n 1",
            "N2 n0 1 2",
        ] {
            assert!(bad.parse::<Occasion>().is_err(), "{bad}");
        }
    }

    #[test]
    fn a_plan_overrides_random_faults_and_faults_are_recorded() {
        let occasion = Occasion {
            fault: Fault::N2,
            place: Place::Link(0, 1),
            count: 5,
        };
        let mut fates = FaultSchedule::planned(Intensities::off(), BTreeSet::from([occasion]));
        fates.remember();
        assert!(fates.strikes(Fault::N2, Place::Link(0, 1), 5, false));
        assert!(!fates.strikes(Fault::N2, Place::Link(0, 1), 6, true));
        assert_eq!(fates.happened(), [(Time(0), occasion)]);
        assert_eq!(fates.counters.of(Fault::N2), 1);
        let mut fates = FaultSchedule::of_chance(Intensities::off());
        assert!(fates.strikes(Fault::N2, Place::Link(0, 1), 6, true));
        assert_eq!(fates.happened(), []);
    }

    #[test]
    fn node_indexes_shift_when_a_node_is_removed() {
        assert_eq!(Place::Link(0, 2).without(1), Some(Place::Link(0, 1)));
        assert_eq!(Place::Link(0, 2).without(2), None);
        assert_eq!(Place::Node(0).without(1), Some(Place::Node(0)));
        assert_eq!(Place::Cluster.without(0), Some(Place::Cluster));
    }
}
