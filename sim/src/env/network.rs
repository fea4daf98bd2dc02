//! Links between nodes, with delay, loss, duplication, reordering and partitions.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use quorate_core::raft::MessageBody;

use super::bandwidth::{Bandwidth, Lane};
use crate::env::clock::{Time, nanos};
use crate::faults::kind::Fault;
use crate::faults::schedule::{FaultSchedule, FaultSite, Place};
use crate::rng::{Draw, Purpose, Seed};

/// An encoded message.
pub type Packet = Arc<[u8]>;

/// The number of message kinds that N12 can drop selectively. Snapshots are the last kind.
pub const KINDS: u64 = 12;

/// The message kind of a vote response.
pub const VOTE_REPLY: u8 = 3;

/// The message kind that transfers leadership.
pub const TIMEOUT_NOW: u8 = 6;

/// The message kind of snapshot data.
pub const SNAPSHOT: u8 = 11;

/// The kind of a message.
#[must_use]
pub const fn kind_of(body: &MessageBody) -> u8 {
    match body {
        MessageBody::PreVote { .. } => 0,
        MessageBody::PreVoteReply { .. } => 1,
        MessageBody::Vote { .. } => 2,
        MessageBody::VoteReply { .. } => VOTE_REPLY,
        MessageBody::Append { .. } | MessageBody::Heartbeat { .. } => 4,
        MessageBody::AppendReply { .. } | MessageBody::HeartbeatReply { .. } => 5,
        MessageBody::TimeoutNow => TIMEOUT_NOW,
        MessageBody::Propose { .. } | MessageBody::Membership(_) => 7,
        MessageBody::ProposeRefused { .. } => 8,
        MessageBody::ReadIndex { .. } => 9,
        MessageBody::ReadIndexReply { .. } => 10,
    }
}

const MILLI: u64 = 1_000_000;

/// All links of a cluster.
#[derive(Debug)]
pub struct Network {
    seed: Seed,
    node_count: usize,
    /// The longest election timeout, which is the unit for partition durations.
    unit: Duration,
    /// Per directed link, `from * node_count + to`.
    links: Vec<Link>,
    cuts: Vec<Cut>,
}

#[derive(Debug)]
struct Link {
    /// The number of messages sent, which selects the random stream for the next one.
    sent: u64,
    base: Duration,
    mean: Duration,
    /// Arrival times of messages in flight, for queue overflow (N10).
    in_flight: VecDeque<Time>,
    capacity: usize,
    /// The bandwidth limit (N15), if any.
    bandwidth: Option<Bandwidth>,
    clogged_until: Time,
    /// Intermittent stalls (N9), applied after `clogged_until`.
    stutter: Option<Stutter>,
    /// The last connection reset (N11). Messages in flight at that time are lost.
    reset: Time,
}

/// A link that delivers in periodic bursts, so that each link is slow at different times.
#[derive(Clone, Copy, Debug)]
struct Stutter {
    since: Time,
    period: Duration,
    until: Time,
}

/// A network fault that blocks some links for a while.
#[derive(Clone, Debug)]
pub(crate) struct Cut {
    pub(crate) fault: Fault,
    pub(crate) until: Time,
    /// Links that are cut.
    pub(crate) links: Vec<bool>,
    /// If set, only messages of this kind are dropped (N12).
    pub(crate) kind: Option<u8>,
    /// If set, the links flap between blocked and open with this period (N14).
    pub(crate) period: Option<Duration>,
    pub(crate) since: Time,
}

impl Network {
    /// The network of `node_count` nodes.
    #[must_use]
    pub fn new(
        seed: Seed,
        node_count: usize,
        schedule: &mut FaultSchedule,
        unit: Duration,
    ) -> Self {
        let links = (0..node_count * node_count).map(|link| {
            let place = Place::Link(link / node_count, link % node_count);
            let mut draw = seed.draw(Purpose::Message, link as u64, 0);
            Link::new(schedule.at(place, 0), &mut draw)
        });
        Self {
            seed,
            node_count,
            unit,
            links: links.collect(),
            cuts: Vec::new(),
        }
    }

    /// Sends a packet of `kind` and returns its arrival times: none, one or several.
    pub fn send(
        &mut self,
        now: Time,
        from: usize,
        to: usize,
        kind: u8,
        schedule: &mut FaultSchedule,
    ) -> Arrivals {
        let name = from * self.node_count + to;
        let link = &mut self.links[name];
        link.sent += 1;
        let mut draw = self.seed.draw(Purpose::Message, name as u64, link.sent);
        if self.cut(now, from, to, kind).is_some() {
            return Arrivals {
                noticed: draw.one_in(32),
                ..Arrivals::default()
            };
        }
        let link = &mut self.links[name];
        let mut here = schedule.at(Place::Link(from, to), link.sent);
        let chance = |here: &FaultSite<'_>, draw: &mut Draw, fault, full| {
            draw.percent(here.dials().scale(fault, full))
        };
        let is_lost = chance(&here, &mut draw, Fault::N2, 30);
        if here.strikes(Fault::N2, is_lost) {
            return Arrivals::default();
        }
        if here.dials().on(Fault::N13) {
            let mut spoils = self.seed.draw(Purpose::Spoil, name as u64, link.sent);
            let is_spoiled = spoils.percent(here.dials().scale(Fault::N13, 10));
            if here.strikes(Fault::N13, is_spoiled) {
                return Arrivals {
                    spoiled: Some(spoils.next_u64()),
                    ..Arrivals::default()
                };
            }
        }
        while link
            .in_flight
            .front()
            .is_some_and(|&arrival| arrival <= now)
        {
            link.in_flight.pop_front();
        }
        if link.in_flight.len() >= link.capacity {
            here.count(Fault::N10);
            return Arrivals::default();
        }
        let mut arrivals = Arrivals::default();
        let mut at = link.arrival(now, &mut draw);
        let is_overtaken = chance(&here, &mut draw, Fault::N5, 50);
        if here.strikes(Fault::N5, is_overtaken) {
            at = at + Duration::from_nanos(draw.skewed(2 * nanos(link.base + link.mean)));
        }
        let through = link.lets_through(at);
        if through > at {
            here.count(Fault::N9);
            // Order is kept by the queue's insertion numbers.
            at = through;
        }
        link.in_flight.push_back(at);
        arrivals.push(at);
        let is_doubled = chance(&here, &mut draw, Fault::N3, 50);
        if here.strikes(Fault::N3, is_doubled) {
            arrivals.push(link.lets_through(link.arrival(now, &mut draw)));
        }
        let replays = here.dials().scale(Fault::N4, 200);
        let is_replayed = here.dials().on(Fault::N4) && draw.below(10_000) < replays;
        if here.strikes(Fault::N4, is_replayed) {
            arrivals.push(at + Duration::from_nanos(draw.skewed(nanos(self.unit) * 12)));
        }
        arrivals
    }

    /// The delay that limited bandwidth adds to a message, or `None` if the send queue is full.
    pub(crate) fn transmit(
        &mut self,
        now: Time,
        (from, to): (usize, usize),
        lane: Lane,
        bytes: usize,
    ) -> Option<Duration> {
        match &mut self.links[from * self.node_count + to].bandwidth {
            None => Some(Duration::ZERO),
            Some(link) if link.backlog(now, lane) > self.unit * 4 => None,
            Some(link) => Some(link.transmit(now, lane, bytes)),
        }
    }

    /// Limits the bandwidth of every link.
    pub(crate) fn throttle(&mut self, bytes_per_second: u64) {
        for link in &mut self.links {
            link.bandwidth = Some(Bandwidth::new(bytes_per_second));
        }
    }

    /// Drops every message in flight.
    pub(crate) fn reset_all(&mut self, now: Time) {
        for link in &mut self.links {
            link.reset = now;
        }
    }

    /// The fault that blocks a packet of `kind` now, if any.
    #[must_use]
    pub fn cut(&self, now: Time, from: usize, to: usize, kind: u8) -> Option<Fault> {
        let link = from * self.node_count + to;
        self.cuts
            .iter()
            .find(|cut| cut.stops(now, link, kind))
            .map(|cut| cut.fault)
    }

    /// The cuts that are active at `now`.
    pub(crate) fn cuts(&self, now: Time) -> impl Iterator<Item = &Cut> {
        self.cuts.iter().filter(move |cut| cut.until > now)
    }

    /// If all links of `node` are stalled, when the first of them resumes.
    pub(crate) fn clogged(&self, node: usize, now: Time) -> Option<Time> {
        let own = self.pairs().filter(|&(_, from, to)| {
            let is_own = from == node || to == node;
            is_own && from != to
        });
        let until = own.map(|(link, _, _)| self.links[link].clogged_until).min();
        until.filter(|&until| until > now)
    }

    /// Whether any link is cut or stalled.
    #[must_use]
    pub fn is_disturbed(&self, now: Time) -> bool {
        let clogged = |link: &Link| {
            let stutters = link.stutter.is_some_and(|stutter| stutter.until > now);
            stutters || link.clogged_until > now
        };
        self.cuts.iter().any(|cut| cut.until > now) || self.links.iter().any(clogged)
    }

    /// Whether a packet sent at `sent` was lost to a connection reset.
    #[must_use]
    pub fn was_reset(&self, from: usize, to: usize, sent: Time) -> bool {
        sent < self.links[from * self.node_count + to].reset
    }

    /// Resets the connection between two nodes (N11).
    pub fn reset(&mut self, now: Time, one: usize, other: usize) {
        for (from, to) in [(one, other), (other, one)] {
            self.links[from * self.node_count + to].reset = now;
        }
    }

    /// The arrival time of a stream chunk sent now. Streams are reliable, so chunks are only
    /// delayed.
    pub fn stream(&self, now: Time, from: usize, to: usize, draw: &mut Draw) -> Time {
        let link = &self.links[from * self.node_count + to];
        let way = link.base + Duration::from_nanos(draw.skewed(nanos(link.mean)));
        link.lets_through(now + way)
    }

    /// Injects a scheduled network fault at `victim`, or at a random node. Returns that node.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "faults of the network that have occasions of their own, and all others"
    )]
    pub fn strike(
        &mut self,
        fault: Fault,
        now: Time,
        victim: Option<usize>,
        draw: &mut Draw,
    ) -> usize {
        self.cuts.retain(|cut| cut.until > now);
        // 1–100 E, mostly short.
        let held = Duration::from_nanos(draw.skewed(nanos(self.unit) * 6) + nanos(self.unit));
        let drawn = draw.place(self.node_count);
        let node = victim.unwrap_or(drawn);
        let mut kind = None;
        let mut period = None;
        let links: Vec<bool> = match fault {
            Fault::N6 => {
                let side: Vec<bool> = match draw.below(3) {
                    0 => (0..self.node_count)
                        .map(|node_index| node_index == node)
                        .collect(),
                    1 => (0..self.node_count).map(|_| draw.percent(50)).collect(),
                    _ => self.halves(node),
                };
                self.links_where(|from, to| side[from] != side[to])
            }
            Fault::N7 => {
                let deaf = draw.percent(50);
                self.links_where(|from, to| if deaf { to == node } else { from == node })
            }
            Fault::N8 => {
                let side = self.halves(node);
                self.links_where(|from, to| side[from] != side[to] && from != node && to != node)
            }
            Fault::N9 => {
                let until = now + Duration::from_nanos(draw.between(MILLI, 5_000 * MILLI));
                self.clog(node, until);
                if draw.percent(50) {
                    self.stutter(node, until, until + held, draw);
                }
                return node;
            }
            Fault::N12 => {
                kind = Some(u8::try_from(draw.below(KINDS)).expect("a few kinds"));
                self.links_where(|from, _| from == node)
            }
            Fault::N14 => {
                period = Some(Duration::from_nanos(
                    draw.between(MILLI, nanos(self.unit) / 2),
                ));
                let peer = (node + 1 + draw.place(self.node_count - 1)) % self.node_count;
                self.links_where(|from, to| {
                    (from, to) == (node, peer) || (from, to) == (peer, node)
                })
            }
            _ => unreachable!("{fault} is not a scheduled network fault"),
        };
        self.cuts.push(Cut {
            fault,
            until: now + held,
            links,
            kind,
            period,
            since: now,
        });
        node
    }

    /// Ends all faults, making every link fast and lossless.
    pub fn heal(&mut self) {
        self.cuts.clear();
        for link in &mut self.links {
            *link = Link {
                sent: link.sent,
                reset: link.reset,
                ..Link::quick()
            };
        }
    }

    /// Holds all messages to and from `node` until `until`.
    pub fn clog(&mut self, node: usize, until: Time) {
        for (link, from, to) in self.pairs() {
            if from == node || to == node {
                let link = &mut self.links[link];
                link.clogged_until = link.clogged_until.max(until);
            }
        }
    }

    /// Makes the links of `node` deliver in bursts, each with its own period (N9).
    fn stutter(&mut self, node: usize, since: Time, until: Time, draw: &mut Draw) {
        for (link, from, to) in self.pairs() {
            if from == node || to == node {
                let period = Duration::from_nanos(draw.between(MILLI, nanos(self.unit) / 2));
                self.links[link].stutter = Some(Stutter {
                    since,
                    period,
                    until,
                });
            }
        }
    }

    /// Partitions `node` until `until`, as for a machine that wakes from suspension.
    pub fn cut_off(&mut self, node: usize, now: Time, until: Time) {
        let links = self.links_where(|from, to| to == node || from == node);
        self.cuts.push(Cut {
            fault: Fault::N6,
            until,
            links,
            kind: None,
            period: None,
            since: now,
        });
    }

    /// Permanently partitions `node`. It can still receive if `hears`, and send if `speaks`.
    pub fn isolate(&mut self, node: usize, hears: bool, speaks: bool) {
        let is_own = |from, to| (to == node && !hears) || (from == node && !speaks);
        self.cut_for_ever(Fault::N7, self.links_where(is_own));
    }

    /// The least time from `from` to `to` and back.
    pub(crate) fn round_trip(&self, from: usize, to: usize) -> Duration {
        self.links[from * self.node_count + to].base + self.links[to * self.node_count + from].base
    }

    /// Sets a constant latency on every link.
    pub fn level(&mut self, base: Duration) {
        for link in &mut self.links {
            (link.base, link.mean) = (base, Duration::ZERO);
        }
    }

    /// Cuts the links between two nodes for ever, in both directions.
    pub fn part(&mut self, one: usize, other: usize) {
        let is_between = |from, to| [(one, other), (other, one)].contains(&(from, to));
        self.cut_for_ever(Fault::N8, self.links_where(is_between));
    }

    fn cut_for_ever(&mut self, fault: Fault, links: Vec<bool>) {
        self.cuts.push(Cut {
            fault,
            until: Time(u64::MAX),
            links,
            kind: None,
            period: None,
            since: Time(0),
        });
    }

    fn halves(&self, first: usize) -> Vec<bool> {
        (0..self.node_count)
            .map(|node_index| {
                (node_index + self.node_count - first) % self.node_count
                    < self.node_count.div_ceil(2)
            })
            .collect()
    }

    fn links_where(&self, cut: impl Fn(usize, usize) -> bool) -> Vec<bool> {
        self.pairs().map(|(_, from, to)| cut(from, to)).collect()
    }

    fn pairs(&self) -> impl Iterator<Item = (usize, usize, usize)> + use<> {
        let node_count = self.node_count;
        (0..node_count * node_count).map(move |link| (link, link / node_count, link % node_count))
    }
}

impl Link {
    fn new(mut here: FaultSite<'_>, draw: &mut Draw) -> Self {
        let mut link = Self::quick();
        let is_slow = here.dials().on(Fault::N1);
        if here.strikes(Fault::N1, is_slow) {
            let most = |full| here.dials().scale(Fault::N1, full);
            link.base = Duration::from_nanos(draw.below(1 + most(30 * MILLI)));
            link.mean = Duration::from_nanos(draw.below(1 + most(70 * MILLI)));
        }
        if here.befalls(Fault::N10, draw) {
            link.capacity = usize::try_from(draw.between(2, 20)).expect("up to 20");
        }
        if here.befalls(Fault::N15, draw) {
            // From 20 kB/s to 8 MB/s.
            let rate = draw.between(2_000_000, 8_000_000) / here.dials().of(Fault::N15).max(1);
            link.bandwidth = Some(Bandwidth::new(rate));
        }
        link
    }

    fn quick() -> Self {
        Self {
            sent: 0,
            base: Duration::from_micros(200),
            mean: Duration::from_micros(50),
            in_flight: VecDeque::new(),
            capacity: usize::MAX,
            bandwidth: None,
            clogged_until: Time(0),
            stutter: None,
            reset: Time(0),
        }
    }

    fn arrival(&self, now: Time, draw: &mut Draw) -> Time {
        let mut tail = draw.skewed(nanos(self.mean));
        // Occasionally delay a packet beyond every timeout.
        if nanos(self.mean) > MILLI && draw.one_in(500) {
            tail = draw.below(5_000 * MILLI);
        }
        now + self.base + Duration::from_nanos(tail)
    }
}

impl Link {
    /// The actual arrival time of a packet due at `at`, given the link's stalls.
    fn lets_through(&self, at: Time) -> Time {
        let at = at.max(self.clogged_until);
        match self.stutter {
            Some(stutter) if at < stutter.until => stutter.next(at),
            Some(_) | None => at,
        }
    }
}

impl Stutter {
    /// The time of the first burst at or after `at`.
    fn next(&self, at: Time) -> Time {
        let (past, period) = (nanos(at.since(self.since)), nanos(self.period));
        let next = self.since + Duration::from_nanos(past.div_ceil(period) * period);
        next.min(self.until)
    }
}

impl Cut {
    fn stops(&self, now: Time, link: usize, kind: u8) -> bool {
        let in_turn = self.period.is_none_or(|period| {
            (now.since(self.since).as_nanos() / period.as_nanos()).is_multiple_of(2)
        });
        now < self.until
            && self.links[link]
            && in_turn
            && self.kind.is_none_or(|dropped| dropped == kind)
    }
}

/// The arrival times of a packet: at most three.
#[derive(Clone, Copy, Debug, Default)]
pub struct Arrivals {
    times: [Time; 3],
    len: usize,
    /// Whether the transport notices that the packet was lost.
    pub noticed: bool,
    /// If the frame is corrupt (N13), a number that selects the corruption.
    pub spoiled: Option<u64>,
}

impl Arrivals {
    /// Applies the result of [`Network::transmit`].
    pub(crate) fn delay(&mut self, by: Option<Duration>) {
        match by {
            Some(by) => self.times = self.times.map(|at| at + by),
            None => (self.len, self.noticed) = (0, true),
        }
    }

    const fn push(&mut self, at: Time) {
        self.times[self.len] = at;
        self.len += 1;
    }

    /// The arrival times, unsorted.
    #[must_use]
    pub fn times(&self) -> &[Time] {
        &self.times[..self.len]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::kind::Intensities;

    fn network(intensities: &Intensities) -> (Network, FaultSchedule) {
        let mut schedule = FaultSchedule::of_chance(intensities.clone());
        let network = Network::new(Seed::new(1), 3, &mut schedule, Duration::from_secs(1));
        (network, schedule)
    }

    fn arrivals(intensities: &Intensities, count: usize) -> usize {
        let (mut network, mut schedule) = network(intensities);
        (0..count)
            .map(|_| network.send(Time(0), 0, 1, 0, &mut schedule).times().len())
            .sum()
    }

    #[test]
    fn without_faults_everything_arrives_once() {
        assert_eq!(arrivals(&Intensities::off(), 1000), 1000);
    }

    #[test]
    fn loss_and_duplication_are_as_strong_as_their_dials() {
        let lossy = Intensities::off().with(&[(Fault::N2, 100)]);
        assert!((600..800).contains(&arrivals(&lossy, 1000)));
        let doubling = Intensities::off().with(&[(Fault::N3, 100)]);
        assert!((1400..1600).contains(&arrivals(&doubling, 1000)));
    }

    #[test]
    fn a_one_way_cut_stops_one_way() {
        let (mut network, _) = network(&Intensities::off());
        network.isolate(1, true, false);
        assert_eq!(network.cut(Time(9), 1, 0, 0), Some(Fault::N7));
        assert_eq!(network.cut(Time(9), 0, 1, 0), None);
        network.heal();
        assert_eq!(network.cut(Time(9), 1, 0, 0), None);
    }

    #[test]
    fn a_link_that_stutters_delivers_now_and_then() {
        let mut link = Link::quick();
        link.clogged_until = Time(100);
        link.stutter = Some(Stutter {
            since: Time(100),
            period: Duration::from_nanos(30),
            until: Time(180),
        });
        let through = |at| link.lets_through(Time(at));
        assert_eq!([through(50), through(100)], [Time(100); 2]);
        assert_eq!([through(101), through(130)], [Time(130); 2]);
        assert_eq!([through(161), through(179)], [Time(180); 2]);
        assert_eq!(through(181), Time(181));
    }

    #[test]
    fn a_bridge_reaches_both_halves() {
        let (mut network, _) = network(&Intensities::off());
        let mut draw = Seed::new(4).draw(Purpose::Fault, 0, 0);
        network.strike(Fault::N8, Time(0), None, &mut draw);
        let cut: Vec<_> = network
            .pairs()
            .filter(|&(link, ..)| network.cuts[0].stops(Time(1), link, 0))
            .collect();
        assert_eq!(cut.len(), 2, "one pair of nodes, both ways: {cut:?}");
    }
}
