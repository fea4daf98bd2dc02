//! Simulates the links between nodes, with delay, loss, duplication, reordering and partitions. It
//! only computes when, and whether, each packet arrives; the caller delivers it.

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

/// The number of message kinds, any one of which a fault can drop (N12). Snapshots are the last.
pub(crate) const KINDS: u64 = 12;

/// The message kind of a vote response.
pub(crate) const VOTE_REPLY: u8 = 3;

/// The message kind that transfers leadership.
pub(crate) const TIMEOUT_NOW: u8 = 6;

/// The message kind of snapshot data.
pub(crate) const SNAPSHOT: u8 = 11;

/// The kind of a message.
#[must_use]
pub(crate) const fn kind_of(body: &MessageBody) -> u8 {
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

const NANOS_PER_MILLI: u64 = 1_000_000;
const MILLISECOND: Duration = Duration::from_millis(1);

#[derive(Clone, Copy, Debug)]
pub(crate) enum Direction {
    Both,
    /// The node can still send.
    Incoming,
    /// The node can still receive.
    Outgoing,
}

/// All links of a cluster.
#[derive(Debug)]
pub(crate) struct Network {
    seed: Seed,
    node_count: usize,
    /// The longest election timeout, which is the unit for partition durations.
    timeout_max: Duration,
    /// Per directed link, `from * node_count + to`.
    links: Vec<Link>,
    cuts: Vec<Cut>,
}

#[derive(Debug)]
struct Link {
    /// The number of messages sent, which selects the random stream for the next one.
    sent: u64,
    base_latency: Duration,
    mean_jitter: Duration,
    /// Arrival times of messages in flight, for queue overflow (N10).
    in_flight: VecDeque<Time>,
    queue_capacity: usize,
    bandwidth: Option<Bandwidth>,
    stalled_until: Time,
    /// Intermittent stalls (N9), applied after `stalled_until`.
    bursts: Option<Bursts>,
    /// The last connection reset (N11). Messages in flight at that time are lost.
    reset: Time,
}

#[derive(Clone, Copy, Debug)]
struct Bursts {
    since: Time,
    period: Duration,
    until: Time,
}

#[derive(Clone, Debug)]
pub(crate) struct Cut {
    pub(crate) fault: Fault,
    pub(crate) until: Time,
    /// By link index: whether the link is blocked.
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
    pub(crate) fn new(
        seed: Seed,
        node_count: usize,
        schedule: &mut FaultSchedule,
        timeout_max: Duration,
    ) -> Self {
        let links = (0..node_count * node_count).map(|link| {
            let place = Place::Link(link / node_count, link % node_count);
            let mut draw = seed.draw(Purpose::Message, link as u64, 0);
            Link::new(schedule.site(place, 0), &mut draw)
        });
        Self {
            seed,
            node_count,
            timeout_max,
            links: links.collect(),
            cuts: Vec::new(),
        }
    }

    /// Sends a packet of `kind` and returns its arrival times: none, one or several.
    pub(crate) fn send(
        &mut self,
        now: Time,
        from: usize,
        to: usize,
        kind: u8,
        schedule: &mut FaultSchedule,
    ) -> Arrivals {
        let link_index = from * self.node_count + to;
        let link = &mut self.links[link_index];
        link.sent += 1;
        let mut draw = self
            .seed
            .draw(Purpose::Message, link_index as u64, link.sent);
        if self.blocking_fault(now, from, to, kind).is_some() {
            // The transport only occasionally notices that a link is blocked.
            return Arrivals {
                noticed: draw.one_in(32),
                ..Arrivals::default()
            };
        }
        let link = &mut self.links[link_index];
        let mut site = schedule.site(Place::Link(from, to), link.sent);
        // `full` is the fault's probability in percent at full intensity.
        let chance = |site: &FaultSite<'_>, draw: &mut Draw, fault, full| {
            draw.percent(site.intensities().scale(fault, full))
        };
        let is_lost = chance(&site, &mut draw, Fault::MESSAGE_LOSS, 30);
        if site.try_inject(Fault::MESSAGE_LOSS, is_lost) {
            return Arrivals::default();
        }
        if site.intensities().is_enabled(Fault::CORRUPT_FRAME) {
            let mut corruption =
                self.seed
                    .draw(Purpose::FrameCorruption, link_index as u64, link.sent);
            let is_corrupt = corruption.percent(site.intensities().scale(Fault::CORRUPT_FRAME, 10));
            if site.try_inject(Fault::CORRUPT_FRAME, is_corrupt) {
                return Arrivals {
                    spoiled: Some(corruption.next_u64()),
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
        if link.in_flight.len() >= link.queue_capacity {
            site.count(Fault::QUEUE_OVERFLOW);
            return Arrivals::default();
        }
        let mut arrivals = Arrivals::default();
        let mut at = link.arrival(now, &mut draw);
        let is_overtaken = chance(&site, &mut draw, Fault::MESSAGE_REORDERING, 50);
        if site.try_inject(Fault::MESSAGE_REORDERING, is_overtaken) {
            at = at + draw.duration_around(2 * (link.base_latency + link.mean_jitter));
        }
        let delivery = link.delivery_time(at);
        if delivery > at {
            site.count(Fault::LINK_STALL);
            // Messages released together stay in order: the event queue breaks ties by insertion.
            at = delivery;
        }
        link.in_flight.push_back(at);
        arrivals.push(at);
        let is_duplicated = chance(&site, &mut draw, Fault::MESSAGE_DUPLICATION, 50);
        if site.try_inject(Fault::MESSAGE_DUPLICATION, is_duplicated) {
            arrivals.push(link.delivery_time(link.arrival(now, &mut draw)));
        }
        // At full intensity, 2% of the messages arrive again, about 12 election timeouts later.
        let replays = site.intensities().scale(Fault::MESSAGE_REPLAY, 200);
        let is_replayed =
            site.intensities().is_enabled(Fault::MESSAGE_REPLAY) && draw.below(10_000) < replays;
        if site.try_inject(Fault::MESSAGE_REPLAY, is_replayed) {
            arrivals.push(at + draw.duration_around(self.timeout_max * 12));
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
            Some(link) if link.backlog(now, lane) > self.timeout_max * 4 => None,
            Some(link) => Some(link.transmit(now, lane, bytes)),
        }
    }

    pub(crate) fn throttle(&mut self, bytes_per_second: u64) {
        for link in &mut self.links {
            link.bandwidth = Some(Bandwidth::new(bytes_per_second));
        }
    }

    pub(crate) fn reset_all(&mut self, now: Time) {
        for link in &mut self.links {
            link.reset = now;
        }
    }

    /// The fault that blocks a packet of `kind` now, if any.
    #[must_use]
    pub(crate) fn blocking_fault(
        &self,
        now: Time,
        from: usize,
        to: usize,
        kind: u8,
    ) -> Option<Fault> {
        let link = from * self.node_count + to;
        self.cuts
            .iter()
            .find(|cut| cut.blocks(now, link, kind))
            .map(|cut| cut.fault)
    }

    pub(crate) fn blocks(&self, now: Time, from: usize, to: usize, kind: u8) -> bool {
        self.blocking_fault(now, from, to, kind).is_some()
    }

    pub(crate) fn cuts(&self, now: Time) -> impl Iterator<Item = &Cut> {
        self.cuts.iter().filter(move |cut| cut.until > now)
    }

    pub(crate) fn stalled_until(&self, node: usize, now: Time) -> Option<Time> {
        let own = self.directed_links().filter(|&(_, from, to)| {
            let is_own = from == node || to == node;
            is_own && from != to
        });
        let until = own.map(|(link, _, _)| self.links[link].stalled_until).min();
        until.filter(|&until| until > now)
    }

    /// Whether any link is cut or stalled.
    #[must_use]
    pub(crate) fn is_disturbed(&self, now: Time) -> bool {
        let is_stalled = |link: &Link| {
            let is_bursty = link.bursts.is_some_and(|bursts| bursts.until > now);
            is_bursty || link.stalled_until > now
        };
        self.cuts.iter().any(|cut| cut.until > now) || self.links.iter().any(is_stalled)
    }

    /// Whether a packet sent at `sent` was lost to a connection reset.
    #[must_use]
    pub(crate) fn was_reset(&self, from: usize, to: usize, sent: Time) -> bool {
        sent < self.links[from * self.node_count + to].reset
    }

    /// Resets the connection between two nodes (N11).
    pub(crate) fn reset(&mut self, now: Time, one: usize, other: usize) {
        for (from, to) in [(one, other), (other, one)] {
            self.links[from * self.node_count + to].reset = now;
        }
    }

    /// The arrival time of a stream chunk sent now. Streams delay chunks, but never lose them.
    pub(crate) fn stream_arrival(
        &self,
        now: Time,
        from: usize,
        to: usize,
        draw: &mut Draw,
    ) -> Time {
        let link = &self.links[from * self.node_count + to];
        let latency = link.base_latency + draw.duration_around(link.mean_jitter);
        link.delivery_time(now + latency)
    }

    /// Injects a scheduled network fault at `victim`, or at a random node. Returns that node.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the other faults are not scheduled network faults"
    )]
    pub(crate) fn inject(
        &mut self,
        fault: Fault,
        now: Time,
        victim: Option<usize>,
        draw: &mut Draw,
    ) -> usize {
        self.cuts.retain(|cut| cut.until > now);
        // At least one election timeout, with a long tail.
        let duration = draw.duration_around(self.timeout_max * 6) + self.timeout_max;
        let drawn = draw.index(self.node_count);
        let node = victim.unwrap_or(drawn);
        let mut kind = None;
        let mut period = None;
        let links: Vec<bool> = match fault {
            Fault::PARTITION => {
                let side: Vec<bool> = match draw.below(3) {
                    0 => (0..self.node_count)
                        .map(|node_index| node_index == node)
                        .collect(),
                    1 => (0..self.node_count).map(|_| draw.percent(50)).collect(),
                    _ => self.halves(node),
                };
                self.links_where(|from, to| side[from] != side[to])
            }
            Fault::ONE_WAY_PARTITION => {
                let blocks_incoming = draw.percent(50);
                self.links_where(|from, to| {
                    if blocks_incoming {
                        to == node
                    } else {
                        from == node
                    }
                })
            }
            // Two halves that cannot reach each other, except that `node` reaches both.
            Fault::BRIDGED_PARTITION => {
                let side = self.halves(node);
                self.links_where(|from, to| side[from] != side[to] && from != node && to != node)
            }
            Fault::LINK_STALL => {
                let until = now + draw.duration_between(MILLISECOND, 5_000 * MILLISECOND);
                self.stall(node, until);
                if draw.percent(50) {
                    self.start_bursts(node, until, until + duration, draw);
                }
                return node;
            }
            Fault::MESSAGE_KIND_LOSS => {
                kind = Some(u8::try_from(draw.below(KINDS)).expect("a few kinds"));
                self.links_where(|from, _| from == node)
            }
            Fault::FLAPPING_LINK => {
                period = Some(draw.duration_between(MILLISECOND, self.timeout_max / 2));
                let peer = (node + 1 + draw.index(self.node_count - 1)) % self.node_count;
                self.links_where(|from, to| {
                    (from, to) == (node, peer) || (from, to) == (peer, node)
                })
            }
            _ => unreachable!("{fault} is not a scheduled network fault"),
        };
        self.cuts.push(Cut {
            kind,
            period,
            ..Cut::new(fault, links, now, now + duration)
        });
        node
    }

    /// Ends all faults, making every link fast and lossless.
    pub(crate) fn heal(&mut self) {
        self.cuts.clear();
        for link in &mut self.links {
            *link = Link {
                sent: link.sent,
                reset: link.reset,
                ..Link::healthy()
            };
        }
    }

    /// Holds all messages to and from `node` until `until`.
    pub(crate) fn stall(&mut self, node: usize, until: Time) {
        for (link, from, to) in self.directed_links() {
            if from == node || to == node {
                let link = &mut self.links[link];
                link.stalled_until = link.stalled_until.max(until);
            }
        }
    }

    fn start_bursts(&mut self, node: usize, since: Time, until: Time, draw: &mut Draw) {
        for (link, from, to) in self.directed_links() {
            if from == node || to == node {
                let period = draw.duration_between(MILLISECOND, self.timeout_max / 2);
                self.links[link].bursts = Some(Bursts {
                    since,
                    period,
                    until,
                });
            }
        }
    }

    /// Partitions `node` until `until`, as for a machine that wakes from suspension.
    pub(crate) fn cut_off(&mut self, node: usize, now: Time, until: Time) {
        let links = self.links_where(|from, to| to == node || from == node);
        self.cuts
            .push(Cut::new(Fault::PARTITION, links, now, until));
    }

    pub(crate) fn block(&mut self, node: usize, direction: Direction) {
        let is_blocked = |from, to| match direction {
            Direction::Both => from == node || to == node,
            Direction::Incoming => to == node,
            Direction::Outgoing => from == node,
        };
        self.cut_permanently(Fault::ONE_WAY_PARTITION, self.links_where(is_blocked));
    }

    /// The shortest round-trip time between two nodes.
    pub(crate) fn round_trip(&self, from: usize, to: usize) -> Duration {
        self.links[from * self.node_count + to].base_latency
            + self.links[to * self.node_count + from].base_latency
    }

    /// Sets a constant latency on every link.
    pub(crate) fn set_latency(&mut self, base_latency: Duration) {
        for link in &mut self.links {
            (link.base_latency, link.mean_jitter) = (base_latency, Duration::ZERO);
        }
    }

    /// Permanently blocks the links between two nodes, in both directions.
    pub(crate) fn cut_between(&mut self, one: usize, other: usize) {
        let is_between = |from, to| [(one, other), (other, one)].contains(&(from, to));
        self.cut_permanently(Fault::BRIDGED_PARTITION, self.links_where(is_between));
    }

    pub(super) fn cut_permanently(&mut self, fault: Fault, links: Vec<bool>) {
        self.cuts
            .push(Cut::new(fault, links, Time(0), Time(u64::MAX)));
    }

    /// Splits the nodes in two. Returns, by node index, whether a node is on the side of `first`.
    fn halves(&self, first: usize) -> Vec<bool> {
        (0..self.node_count)
            .map(|node_index| {
                (node_index + self.node_count - first) % self.node_count
                    < self.node_count.div_ceil(2)
            })
            .collect()
    }

    pub(super) fn links_where(&self, cut: impl Fn(usize, usize) -> bool) -> Vec<bool> {
        self.directed_links()
            .map(|(_, from, to)| cut(from, to))
            .collect()
    }

    fn directed_links(&self) -> impl Iterator<Item = (usize, usize, usize)> + use<> {
        let node_count = self.node_count;
        (0..node_count * node_count).map(move |link| (link, link / node_count, link % node_count))
    }
}

impl Link {
    fn new(mut site: FaultSite<'_>, draw: &mut Draw) -> Self {
        let mut link = Self::healthy();
        let is_slow = site.intensities().is_enabled(Fault::MESSAGE_DELAY);
        if site.try_inject(Fault::MESSAGE_DELAY, is_slow) {
            let scaled = |full| site.intensities().scale(Fault::MESSAGE_DELAY, full);
            link.base_latency = Duration::from_nanos(draw.below(1 + scaled(30 * NANOS_PER_MILLI)));
            link.mean_jitter = Duration::from_nanos(draw.below(1 + scaled(70 * NANOS_PER_MILLI)));
        }
        if site.try_arm(Fault::QUEUE_OVERFLOW, draw) {
            link.queue_capacity = usize::try_from(draw.between(2, 20)).expect("up to 20");
        }
        if site.try_arm(Fault::LIMITED_BANDWIDTH, draw) {
            // From 20 kB/s to 8 MB/s.
            let rate = draw.between(2_000_000, 8_000_000)
                / site.intensities().of(Fault::LIMITED_BANDWIDTH).max(1);
            link.bandwidth = Some(Bandwidth::new(rate));
        }
        link
    }

    fn healthy() -> Self {
        Self {
            sent: 0,
            base_latency: Duration::from_micros(200),
            mean_jitter: Duration::from_micros(50),
            in_flight: VecDeque::new(),
            queue_capacity: usize::MAX,
            bandwidth: None,
            stalled_until: Time(0),
            bursts: None,
            reset: Time(0),
        }
    }

    fn arrival(&self, now: Time, draw: &mut Draw) -> Time {
        let mut tail = draw.skewed(nanos(self.mean_jitter));
        // Occasionally delay a packet beyond every timeout.
        if nanos(self.mean_jitter) > NANOS_PER_MILLI && draw.one_in(500) {
            tail = draw.below(5_000 * NANOS_PER_MILLI);
        }
        now + self.base_latency + Duration::from_nanos(tail)
    }

    fn delivery_time(&self, at: Time) -> Time {
        let at = at.max(self.stalled_until);
        match self.bursts {
            Some(bursts) if at < bursts.until => bursts.next(at),
            Some(_) | None => at,
        }
    }
}

impl Bursts {
    fn next(&self, at: Time) -> Time {
        let (elapsed, period) = (nanos(at.since(self.since)), nanos(self.period));
        let next = self.since + Duration::from_nanos(elapsed.div_ceil(period) * period);
        next.min(self.until)
    }
}

impl Cut {
    const fn new(fault: Fault, links: Vec<bool>, since: Time, until: Time) -> Self {
        Self {
            fault,
            until,
            links,
            kind: None,
            period: None,
            since,
        }
    }

    fn blocks(&self, now: Time, link: usize, kind: u8) -> bool {
        // A flapping link is blocked in every second period, starting with the first.
        let is_blocking = self.period.is_none_or(|period| {
            (now.since(self.since).as_nanos() / period.as_nanos()).is_multiple_of(2)
        });
        now < self.until
            && self.links[link]
            && is_blocking
            && self.kind.is_none_or(|dropped| dropped == kind)
    }
}

/// The arrival times of a packet: at most the original, a duplicate, and a much later replay.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Arrivals {
    times: [Time; 3],
    len: usize,
    /// Whether the transport notices that the packet was lost.
    pub noticed: bool,
    /// If the frame is corrupt (N13), a number that selects the corruption.
    pub spoiled: Option<u64>,
}

impl Arrivals {
    /// Applies the result of [`Network::transmit`]. `None` is a loss that the transport notices.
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
    pub(crate) fn times(&self) -> &[Time] {
        &self.times[..self.len]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::kind::Intensities;

    fn network(intensities: &Intensities) -> (Network, FaultSchedule) {
        let mut schedule = FaultSchedule::random(intensities.clone());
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
    fn loss_and_duplication_follow_their_intensities() {
        let lossy = Intensities::off().with(&[(Fault::MESSAGE_LOSS, 100)]);
        assert!((600..800).contains(&arrivals(&lossy, 1000)));
        let duplicating = Intensities::off().with(&[(Fault::MESSAGE_DUPLICATION, 100)]);
        assert!((1400..1600).contains(&arrivals(&duplicating, 1000)));
    }

    #[test]
    fn a_one_way_partition_blocks_one_direction() {
        let (mut network, _) = network(&Intensities::off());
        network.block(1, Direction::Outgoing);
        assert_eq!(
            network.blocking_fault(Time(9), 1, 0, 0),
            Some(Fault::ONE_WAY_PARTITION)
        );
        assert_eq!(network.blocking_fault(Time(9), 0, 1, 0), None);
        network.heal();
        assert_eq!(network.blocking_fault(Time(9), 1, 0, 0), None);
    }

    #[test]
    fn a_stalled_link_delivers_in_periodic_bursts() {
        let mut link = Link::healthy();
        link.stalled_until = Time(100);
        link.bursts = Some(Bursts {
            since: Time(100),
            period: Duration::from_nanos(30),
            until: Time(180),
        });
        let delivery = |at| link.delivery_time(Time(at));
        assert_eq!([delivery(50), delivery(100)], [Time(100); 2]);
        assert_eq!([delivery(101), delivery(130)], [Time(130); 2]);
        assert_eq!([delivery(161), delivery(179)], [Time(180); 2]);
        assert_eq!(delivery(181), Time(181));
    }

    #[test]
    fn a_bridge_reaches_both_halves() {
        let (mut network, _) = network(&Intensities::off());
        let mut draw = Seed::new(4).draw(Purpose::Fault, 0, 0);
        network.inject(Fault::BRIDGED_PARTITION, Time(0), None, &mut draw);
        let cut: Vec<_> = network
            .directed_links()
            .filter(|&(link, ..)| network.cuts[0].blocks(Time(1), link, 0))
            .collect();
        assert_eq!(cut.len(), 2, "one pair of nodes, both ways: {cut:?}");
    }
}
