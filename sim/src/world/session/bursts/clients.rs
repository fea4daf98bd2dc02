//! The clients of a drill: their calls, their links, and the order in which they send.

use std::collections::VecDeque;
use std::ops::Range;

use quorate_core::session::{AccountId, Allowance};
use quorate_core::{Duration, Instant};

use crate::rng::Draw;

/// The bytes per tick of a link with 10 Mbit/s, and of one with 100 Mbit/s.
const SLOW: usize = 125_000;
pub(super) const FAST: usize = 10 * SLOW;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Call {
    /// A write of so many bytes.
    Put(usize),
    /// A read with a response of so many bytes.
    Get(usize),
    /// A watch, a waiting lock or a stream of keepalives.
    Lasting,
}

#[derive(Debug)]
pub(super) struct Client {
    pub queued: VecDeque<Call>,
    /// The bytes per tick that its link moves in each direction.
    pub link_bytes: usize,
    /// Whether it sends one whole body after the other, instead of a frame of each in turn.
    pub is_sequential: bool,
    /// Whether a frame for a shut window holds up all that follow it, as in some proxies.
    pub is_proxy: bool,
    /// Whether it is a proxy whose uploads may be refused, and are then repeated.
    pub repeats_calls: bool,
    /// Whether that also holds for an upload that is evicted before its body has arrived.
    pub may_be_evicted: bool,
    /// Whether it sends the frames of its newest call first.
    pub is_reversed: bool,
    /// The ticks in which it does nothing, and answers no probe.
    pub pause: Range<usize>,
    /// Some clients send the heads of all calls before the first body.
    pub starts_per_tick: usize,
    pub connection: Option<Connection>,
    /// By direction, the streams that have something to move, in the order of their turns.
    pub turns: [VecDeque<AccountId>; 2],
}

#[derive(Debug)]
pub(super) struct Connection {
    pub account: AccountId,
    /// Its client knows of these windows.
    pub allowance: Allowance,
    /// The calls that the member has not started, each with the part of its body that has arrived.
    pub backlog: VecDeque<(Call, usize)>,
    /// The bytes of the bodies that have entered the backlog in this tick.
    pub early_bytes: usize,
    pub open: usize,
    pub is_probed: bool,
    /// Since when a keepalive has waited for its turn on the link, under the connection's account.
    pub keepalive_since: Option<Instant>,
}

/// The member's settings, and its clients. The first is the *bystander*, which makes one call at a
/// time.
pub(super) struct Scenario {
    pub budget_bytes: usize,
    /// Whether the member is too small or too slow to serve the bystander promptly.
    pub is_overloaded: bool,
    /// How late the member runs each tick.
    pub lag: Duration,
    /// The member serves each bursting connection once in so many ticks.
    pub round_ticks: usize,
    pub clients: Vec<Client>,
}

impl Client {
    fn new(calls: Vec<Call>, link_bytes: usize, draw: &mut Draw) -> Self {
        Self {
            queued: calls.into(),
            link_bytes,
            is_sequential: draw.percent(30),
            is_proxy: false,
            repeats_calls: false,
            may_be_evicted: false,
            is_reversed: false,
            pause: 0..0,
            starts_per_tick: *draw.pick(&[500, usize::MAX]),
            connection: None,
            turns: Default::default(),
        }
    }
}

impl Scenario {
    /// A member that keeps up with its clients.
    fn new(budget_bytes: usize, clients: Vec<Client>) -> Self {
        Self {
            budget_bytes,
            is_overloaded: false,
            lag: Duration::ZERO,
            round_ticks: 1,
            clients,
        }
    }

    pub(super) fn random(draw: &mut Draw) -> Self {
        let mut clients = vec![Client::new(Vec::new(), FAST, draw)];
        if draw.one_in(5) {
            // The responses would fill the smallest budget.
            clients.push(Client::new(vec![Call::Get(60_000); 300], SLOW, draw));
            return Self {
                budget_bytes: 16 << 20,
                is_overloaded: true,
                lag: Duration::ZERO,
                round_ticks: 1,
                clients,
            };
        }
        if draw.one_in(5) {
            // The writes arrive faster than they commit, and keep the write window full.
            clients.push(Client::new(
                vec![Call::Put(1_000_000); 250],
                10 * FAST,
                draw,
            ));
            return Self::new(2 << 30, clients);
        }
        if draw.one_in(10) {
            // The member is so overloaded that it reads less than the lowest rate that it demands.
            clients.push(Client::new(vec![Call::Put(200_000); 20], 64 << 10, draw));
            return Self {
                budget_bytes: 2 << 30,
                is_overloaded: true,
                lag: Duration::from_secs(8),
                round_ticks: 1,
                clients,
            };
        }
        if draw.one_in(10) {
            // The bodies of so many, or their heads alone, would exceed the budget.
            let (bytes, count) = *draw.pick(&[(200_000, 40), (2_000, 600)]);
            let calls = vec![Call::Put(bytes); count];
            let upload = |_| Client::new(calls.clone(), FAST, draw);
            clients.extend((0..40).map(upload));
            return Self::new(128 << 20, clients);
        }
        if draw.one_in(16) {
            // The member lacks CPU time, so that its own turns make uploads seem stalled.
            let upload = |_| Client::new(vec![Call::Put(150_000); 32], SLOW, draw);
            clients.extend((0..40).map(upload));
            return Self {
                budget_bytes: 96 << 20,
                is_overloaded: true,
                lag: Duration::from_millis(200),
                round_ticks: 10,
                clients,
            };
        }
        if draw.one_in(10) {
            // A proxy interleaves more bodies than the budget can hold, and so deadlocks.
            clients.push(Client {
                is_proxy: true,
                repeats_calls: true,
                is_sequential: false,
                ..Client::new(vec![Call::Put(1_400_000); 150], 10 * FAST, draw)
            });
            return Self::new(128 << 20, clients);
        }
        if draw.one_in(4) {
            // The bodies exceed their windows, and their copies exceed the budget.
            let (bytes, count): (usize, usize) = *draw.pick(&[
                (100_000, 500),
                (400_000, 120),
                (1_000_000, 11),
                (1_000_000, 100),
                (1_000_000, 300),
                (1_400_000, 40),
                (1_400_000, 150),
                (10_000_000, 6),
            ]);
            let is_proxy = draw.percent(80);
            let connections = *draw.pick(&[1, 1, 2, 8]);
            let calls = vec![Call::Put(bytes); count.div_ceil(connections)];
            let is_overloaded = is_proxy && draw.one_in(3);
            let may_be_evicted = is_proxy && (connections > 1 || is_overloaded);
            clients.extend((0..connections).map(|_| Client {
                is_proxy,
                repeats_calls: may_be_evicted || is_proxy && bytes * count > 100_000_000,
                may_be_evicted,
                is_reversed: is_proxy && draw.one_in(4),
                // Without a proxy, the same silence must not get any call refused.
                pause: if is_proxy { 0..0 } else { 3..18 },
                ..Client::new(calls.clone(), 10 * FAST, draw)
            }));
            return Self {
                budget_bytes: 128 << 20,
                is_overloaded,
                lag: Duration::from_millis(250) * u32::from(is_overloaded),
                round_ticks: 1,
                clients,
            };
        }
        if draw.one_in(8) {
            // More calls than the limit on streams.
            let call = *draw.pick(&[Call::Put(100), Call::Put(40_000), Call::Get(60_000)]);
            clients.push(Client::new(vec![call; 4_500], 10 * FAST, draw));
            return Self::new(32 << 20, clients);
        }
        if draw.one_in(8) {
            // The member has memory for all bodies, but their transfer outlasts a lease.
            let (bytes, count) = *draw.pick(&[(64 << 10, 800), (200_000, 300)]);
            clients.push(Client::new(vec![Call::Put(bytes); count], SLOW, draw));
            return Self::new(2 << 30, clients);
        }
        for _ in 0..*draw.pick(&[1, 1, 2, 4]) {
            let (call, count, link_bytes) = *draw.pick(&[
                (Call::Get(60_000), 1_500, FAST),
                (Call::Put(64 << 10), 1_000, FAST),
                (Call::Put(100), 3_000, FAST),
                (Call::Put(1_000_000), 80, 10 * FAST),
                (Call::Put(64 << 10), 800, SLOW),
                (Call::Put(1_000_000), 50, SLOW),
            ]);
            let mut calls = vec![Call::Lasting; *draw.pick(&[2, 2, 300])];
            calls.extend(vec![call; count]);
            if draw.one_in(4) {
                calls.reverse();
            }
            clients.push(Client::new(calls, link_bytes, draw));
        }
        // The defaults for 256 MiB, 512 MiB and 8 GiB of memory.
        Self::new(*draw.pick(&[64, 128, 2_048]) << 20, clients)
    }
}
