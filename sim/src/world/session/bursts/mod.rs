//! A drill in which clients send bursts of calls over slow links, while commits pause (B15).
//!
//! It drives core's budget, stream limits and write window with production's settings, as the
//! server's HTTP/2 layer does. No call may be refused, evicted or timed out, all must end, and a
//! bystander must not wait behind them.
//!
//! The drill has its own clock and no replica, for which so many writes would take too long. A
//! queue stands for the log, and is checked against the replica's limits.

mod clients;
mod streams;

use std::collections::{BTreeMap, VecDeque};

use quorate_core::session::{AccountId, Admission, Direction, FairQueue, StreamLimit, WriteWeight};
use quorate_core::{Duration, Instant};

use crate::check::{Verdict, ensure};
use crate::rng::Draw;
use clients::{Call, Client, Connection, Scenario};
use streams::Stream;

const TICK: Duration = Duration::from_millis(100);
const TICKS_MAX: u64 = 3_000;
const PAUSE_TICKS: u64 = 40;
const BYSTANDER: usize = 0;

/// The next two have the server's values.
const GRACE: Duration = Duration::from_millis(250);
const STREAMS_MAX: usize = 65_536;

struct Drill {
    now: Instant,
    /// A waiting charge and a waiting write are named by the account of their request.
    admission: Admission<(), AccountId>,
    window: FairQueue<usize, AccountId>,
    members: usize,
    is_limit_fixed: bool,
    lag: Duration,
    clients: Vec<Client>,
    streams: BTreeMap<AccountId, Stream>,
    /// The uncommitted writes, each with its size.
    log: VecDeque<(AccountId, usize)>,
    paused_at: Instant,
}

pub(super) fn run(draw: &mut Draw) -> Verdict {
    let scenario = Scenario::random(draw);
    let (shared, spare) = (WriteWeight::SHARED_PERMITS, WriteWeight::SPARE_PERMITS);
    let mut drill = Drill {
        now: Instant::default(),
        admission: Admission::new(scenario.budget_bytes, GRACE),
        // No client is root.
        window: FairQueue::new(shared, spare, usize::MAX),
        members: *draw.pick(&[1, 3, 5]),
        is_limit_fixed: scenario.is_limit_fixed,
        lag: scenario.lag,
        clients: scenario.clients,
        streams: BTreeMap::new(),
        log: VecDeque::new(),
        paused_at: Instant::default(),
    };
    let pause = *draw.pick(&[0, 20, TICKS_MAX]);
    let mut ticks = 0..TICKS_MAX;
    while drill.has_burst()
        && let Some(tick) = ticks.next()
    {
        drill.tick((pause..pause + PAUSE_TICKS).contains(&tick))?;
    }
    drill.admission.check_invariants();
    ensure(!drill.has_burst(), "B15", &[], || {
        let queued = Vec::from_iter(drill.clients.iter().map(|it| it.queued.len()));
        format!("a burst does not end; its clients have {queued:?} calls left to start")
    })
}

impl Drill {
    fn has_burst(&self) -> bool {
        let is_in_burst = |it: &Stream| it.client != BYSTANDER && it.call != Call::Lasting;
        self.clients.iter().any(|it| !it.queued.is_empty())
            || self.streams.values().any(is_in_burst)
    }

    fn tick(&mut self, is_paused: bool) -> Verdict {
        self.now = self.now + TICK + self.lag;
        self.admission.record_lag(self.now, self.lag);
        let bystander = &mut self.clients[BYSTANDER];
        if bystander.connection.as_ref().is_none_or(|it| it.open == 0) {
            bystander.queued.push_back(Call::Put(100_000));
        }
        for client in 0..self.clients.len() {
            self.start_calls(client)?;
            self.move_frames(client, Direction::Input)?;
            self.move_frames(client, Direction::Output)?;
        }
        if is_paused {
            self.paused_at = self.now;
        } else {
            self.commit();
        }
        self.deliver_verdicts()?;
        self.check_timeouts()
    }

    /// A client learns of a new limit one tick after its announcement.
    fn start_calls(&mut self, client: usize) -> Verdict {
        let connected = self.clients[client].connection.take();
        let mut connection = connected.unwrap_or_else(|| self.connect(client));
        let limit = connection.limit.as_mut().map_or(STREAMS_MAX, |it| {
            it.on_acknowledged();
            it.announced()
        });
        while self.clients[client].may_start
            && connection.open < limit
            && let Some(call) = self.clients[client].queued.pop_front()
        {
            connection.open += 1;
            self.open(client, connection.account, call)?;
        }
        let client = &mut self.clients[client];
        client.may_start = !client.ignores_raises;
        if let Some(limit) = connection
            .limit
            .as_mut()
            .filter(|it| it.needs_poll(connection.open))
        {
            limit.poll(self.now, &mut self.admission);
        }
        match connection
            .limit
            .take_if(|it| client.ignores_raises && it.may_be_stuck())
        {
            // After GOAWAY its streams continue, and it connects again for the queued calls.
            Some(limit) => limit.retire(&mut self.admission),
            None => client.connection = Some(connection),
        }
        Ok(())
    }

    fn connect(&mut self, client: usize) -> Connection {
        let admission = &mut self.admission;
        let account = admission.open_connection(self.now, &client.to_string().into(), ());
        admission.set_multiplexed(account);
        self.clients[client].window_bytes = admission.assign_window(account);
        self.clients[client].may_start = true;
        let mut limit =
            (!self.is_limit_fixed).then(|| StreamLimit::new(admission, account, STREAMS_MAX));
        if let Some(limit) = &mut limit
            && self.clients[client].ignores_raises
        {
            limit.raise_early();
        }
        if let Some(limit) = &mut limit
            && client == 1
        {
            limit.never_lower();
        }
        Connection {
            account,
            limit,
            open: 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::{Purpose, Seed};

    #[test]
    fn bursts_wait_and_end() {
        let failures = (0..200).filter_map(|seed| {
            let verdict = run(&mut Seed::new(seed).draw(Purpose::Request, 0, 0));
            Some(format!("{seed}: {}", verdict.err()?))
        });
        assert_eq!(Vec::from_iter(failures), [""; 0]);
    }
}
