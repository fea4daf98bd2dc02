//! A drill in which clients send bursts of calls over slow links, while commits pause (B15).
//!
//! It drives core's budget, flow control and write window with production's settings, as the
//! server's HTTP/2 layer does. No call may be refused, evicted or timed out, all must end, and
//! neither a bystander nor a keepalive may wait behind them. Only a proxy may have to repeat
//! uploads: if it interleaves more bodies than the budget can hold, has several connections, or the
//! member lags. In the first case alone, they must be refused: to wait until they are evicted as
//! stalled would hold up the connection for seconds each time.
//!
//! The drill has its own clock and no replica, for which so many writes would take too long. A
//! queue stands for the log, and is checked against the replica's limits.

mod clients;
mod streams;

use std::collections::{BTreeMap, VecDeque};

use quorate_core::session::{AccountId, Admission, Direction, FairQueue, WriteWeight};
use quorate_core::{Duration, Instant};

use crate::check::{Verdict, ensure};
use crate::rng::Draw;
use clients::{Call, Client, Connection, Scenario};
use streams::Stream;

const TICK: Duration = Duration::from_millis(100);
const TICKS_MAX: usize = 3_000;
const PAUSE_TICKS: usize = 40;
const BYSTANDER: usize = 0;

/// The memory of a call in the server's backlog, without its body.
const BACKLOG_HEAD_BYTES: usize = 200;

/// The server's value.
const GRACE: Duration = Duration::from_millis(250);

struct Drill {
    now: Instant,
    /// A waiting charge and a waiting write are named by the account of their request.
    admission: Admission<Option<usize>, AccountId>,
    window: FairQueue<usize, AccountId>,
    members: usize,
    is_overloaded: bool,
    lag: Duration,
    round_ticks: usize,
    clients: Vec<Client>,
    streams: BTreeMap<AccountId, Stream>,
    /// The account of each call so far. An eviction names the call by its position.
    opened: Vec<AccountId>,
    /// The calls whose clients learn of a refusal at the end of the tick.
    refused: Vec<AccountId>,
    /// The uncommitted writes, each with its size.
    log: VecDeque<(AccountId, usize)>,
    paused_at: Instant,
    /// The bystander keeps this many open beside its calls.
    watches: usize,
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
        is_overloaded: scenario.is_overloaded,
        lag: scenario.lag,
        round_ticks: scenario.round_ticks,
        clients: scenario.clients,
        streams: BTreeMap::new(),
        opened: Vec::new(),
        refused: Vec::new(),
        log: VecDeque::new(),
        paused_at: Instant::default(),
        watches: *draw.pick(&[0, 70]),
    };
    drill.clients[BYSTANDER].queued = vec![Call::Lasting; drill.watches].into();
    let pause = *draw.pick(&[0, 20, TICKS_MAX]);
    let mut ticks = 0..TICKS_MAX;
    while drill.has_burst()
        && let Some(tick) = ticks.next()
    {
        drill.tick(tick, (pause..pause + PAUSE_TICKS).contains(&tick))?;
    }
    drill.admission.check_invariants();
    ensure(!drill.has_burst(), "B15", &[], || {
        let queued = Vec::from_iter(drill.clients.iter().map(|it| it.queued.len()));
        format!("a burst does not end; its clients have {queued:?} calls left to start")
    })?;
    drill.check_released()
}

impl Drill {
    fn has_burst(&self) -> bool {
        let is_in_burst = |it: &Stream| it.client != BYSTANDER && it.call != Call::Lasting;
        let mut connections = self.clients.iter().flat_map(|it| &it.connection);
        self.clients.iter().any(|it| !it.queued.is_empty())
            || connections.any(|it| !it.backlog.is_empty())
            || self.streams.values().any(is_in_burst)
    }

    /// After the burst, every connection has the usual window again.
    fn check_released(&mut self) -> Verdict {
        for connection in self.clients.iter().flat_map(|it| &it.connection) {
            let allowance = self.admission.allowance(connection.account, false);
            let is_usual = allowance.stream_bytes == self.admission.stream_window();
            ensure(is_usual, "B15", &[], || {
                format!("after a burst, a client has {allowance:?}")
            })?;
        }
        Ok(())
    }

    fn tick(&mut self, tick: usize, is_paused: bool) -> Verdict {
        self.now = self.now + TICK + self.lag;
        self.admission.record_lag(self.now, self.lag);
        let bystander = &mut self.clients[BYSTANDER];
        let open = bystander.connection.as_ref().map_or(0, |it| it.open);
        if bystander.queued.is_empty() && open == self.watches {
            bystander.queued.push_back(Call::Put(100_000));
        }
        // Between turns the bystander would be idle, and could rightly be sent away.
        let others = (1 + tick % self.round_ticks..self.clients.len()).step_by(self.round_ticks);
        for client in [BYSTANDER].into_iter().chain(others) {
            if self.clients[client].pause.contains(&tick) {
                continue;
            }
            self.start_calls(client)?;
            self.keep_alive(client)?;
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

    /// A client learns of new windows once in a tick.
    fn start_calls(&mut self, client: usize) -> Verdict {
        let connected = self.clients[client].connection.take();
        let mut connection = connected.unwrap_or_else(|| self.connect(client));
        let (account, has_backlog) = (connection.account, !connection.backlog.is_empty());
        let allowance = self.admission.allowance(account, has_backlog);
        if std::mem::replace(&mut connection.is_probed, allowance.is_probe_due) {
            self.admission.on_probe_answered(self.now, account);
        }
        if allowance.stream_bytes > connection.allowance.stream_bytes {
            self.reopen_windows(client);
        }
        (connection.allowance, connection.early_bytes) = (allowance, 0);
        let sender = &mut self.clients[client];
        let room = self.admission.stream_limit() - connection.open;
        let count = room.min(sender.starts_per_tick).min(sender.queued.len());
        connection.open += count;
        (connection.backlog).extend(sender.queued.drain(..count).map(|call| (call, 0)));
        self.admission.force(account, count * BACKLOG_HEAD_BYTES);
        // Each round stands for a turn of the connection.
        while let waiting @ 1.. = connection.backlog.len()
            && let calls @ 1.. = self.admission.allowance(account, true).calls
        {
            for (call, arrived) in connection.backlog.drain(..calls.min(waiting)) {
                self.admission
                    .release(account, BACKLOG_HEAD_BYTES + arrived);
                self.open(client, (account, allowance.stream_bytes), call, arrived)?;
            }
        }
        let is_served = client != BYSTANDER || connection.backlog.is_empty();
        ensure(is_served, "B15", &[], || {
            format!("a lone call does not start beside {} watches", self.watches)
        })?;
        self.fill_backlog(&mut connection, self.clients[client].link_bytes);
        self.clients[client].connection = Some(connection);
        Ok(())
    }

    /// The bodies of calls that have not started take up to half of a tick's input.
    fn fill_backlog(&mut self, connection: &mut Connection, link_bytes: usize) {
        let allowance = connection.allowance;
        let most = link_bytes.min(allowance.connection_bytes) / 2;
        for (call, arrived) in &mut connection.backlog {
            if let Call::Put(bytes) = *call {
                let wanted = bytes.min(allowance.stream_bytes).saturating_sub(*arrived);
                let more = wanted.min(most - connection.early_bytes);
                *arrived += more;
                connection.early_bytes += more;
            }
        }
        (self.admission).force(connection.account, connection.early_bytes);
    }

    fn connect(&mut self, client: usize) -> Connection {
        let admission = &mut self.admission;
        let account = admission.open_connection(self.now, &client.to_string().into(), None);
        admission.set_multiplexed(account);
        Connection {
            account,
            allowance: admission.allowance(account, false),
            backlog: VecDeque::new(),
            early_bytes: 0,
            open: 0,
            is_probed: false,
            keepalive_since: None,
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
