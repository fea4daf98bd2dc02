//! Runs ordinary clients beside a *crowd*, a group of clients that strains a small client budget.
//!
//! The *client budget* is the memory that all clients together may make a member hold. Core's
//! [`Admission`] charges each connection and request to it, and evicts clients when it runs short.
//!
//! The ordinary clients are never refused or cut off, and the crowd neither exceeds the budget nor
//! reconnects in a storm (B12). Once all have left, the budget holds nothing (B11).
//!
//! Each connection and each request has an *account*, which holds the bytes charged for it. A
//! charge that does not fit waits in a queue. The budget is *strained* while `Admission::poll` has
//! work to do, such as serving that queue.

use quorate_core::session::{
    AccountId, Admission, AdmissionOutput, ChargeKind, Measure, QueuePlace,
};
use quorate_core::{Duration, Instant};

use crate::check::{Verdict, ensure};
use crate::rng::Draw;

/// The smallest budget that a member accepts. The next three constants have production's values,
/// for HTTP/2 connections without TLS.
const TOTAL: usize = 16 << 20;
const GRACE: Duration = Duration::from_millis(250);
const CONNECTION_BYTES: usize = 24 << 10;
const WAIT_MAX: Duration = Duration::from_secs(10);

/// Each client acts once per tick, and the drill lasts for `TICKS` of them.
const TICK: Duration = Duration::from_millis(50);
const TICKS: u32 = 240;
const FOREVER: Duration = Duration::from_secs(3600);

/// The longest that an ordinary client may wait for memory. It is a common request timeout.
const ORDINARY_WAIT_MAX: Duration = Duration::from_secs(5);

/// The rate and the burst at which a member may close idle connections with GOAWAY. Each client
/// that has waited 2 s for memory may cause one more.
const RECONNECTS_PER_SECOND: usize = 50;

/// A group of clients that repeat the same request.
#[derive(Clone, Copy, Debug)]
struct Role {
    count: usize,
    is_ordinary: bool,
    has_login: bool,
    user: Option<&'static str>,
    kind: ChargeKind,
    bytes: usize,
    /// How long it holds a request, and then waits before the next.
    hold: Duration,
    pause: Duration,
    /// Whether it neither sends nor reads during a request.
    stalls: bool,
    /// The bytes per tick by which its request's charge grows.
    growth: usize,
    /// The bytes per tick that a library allocates for it, which are not charged to the budget.
    leak: usize,
}

const WRITER: Role = Role {
    count: 4,
    is_ordinary: true,
    has_login: true,
    user: None,
    kind: ChargeKind::Brief,
    bytes: 20 << 10,
    hold: TICK,
    pause: Duration::from_millis(500),
    stalls: false,
    growth: 0,
    leak: 0,
};

const WATCHER: Role = Role {
    kind: ChargeKind::Lasting,
    hold: FOREVER,
    ..WRITER
};

const GREEDY: Role = Role {
    is_ordinary: false,
    ..WATCHER
};

/// The kinds of crowd. All connect from the same address as the ordinary clients.
#[rustfmt::skip]
const CROWDS: [Role; 8] = [
    // Watchers that stop reading.
    Role { count: 8, stalls: true, growth: 30 << 10, ..GREEDY },
    // Small and large requests without a login that never finish.
    Role { count: 400, has_login: false, stalls: true, kind: ChargeKind::Brief, ..GREEDY },
    Role { count: 100, has_login: false, stalls: true, growth: 20 << 10, ..GREEDY },
    // A user who opens all the watches that it can.
    Role { count: 60, user: Some("greedy"), bytes: 300 << 10, ..GREEDY },
    // More clients with a watch than fit.
    Role { count: 700, ..GREEDY },
    // Clients whose input makes a library allocate memory that is not charged.
    Role { count: 30, has_login: false, leak: 100 << 10, ..GREEDY },
    // More uploads, and more connections, than fit at once.
    Role { count: 30, kind: ChargeKind::Upload, bytes: 1 << 20, pause: TICK, ..WRITER },
    Role { count: 700, pause: Duration::from_secs(3), ..WRITER },
];

#[derive(Debug)]
struct Client {
    role: Role,
    connection: Option<AccountId>,
    request: Option<AccountId>,
    /// The place of its charge in the queue, and since when it has waited there.
    waiting: Option<(QueuePlace, Instant)>,
    /// When it connects, or begins or ends its request.
    due: Instant,
    /// The bytes that it has made the member allocate without a charge.
    leaked: usize,
}

struct Drill {
    /// Accounts and waiting charges are both named by the position of their client.
    admission: Admission<usize, usize>,
    clients: Vec<Client>,
    now: Instant,
    reconnects: usize,
}

pub(super) fn run(mut draw: Draw) -> Verdict {
    let (crowd, mut clients) = (*draw.pick(&CROWDS), Vec::new());
    // The watchers are there first, and the writers arrive at any time. Each row has a role, and
    // the range of its clients' arrival times in milliseconds.
    for (role, earliest, latest) in [(WATCHER, 0, 1), (crowd, 100, 3000), (WRITER, 0, 8000)] {
        clients.extend((0..role.count).map(|_| Client {
            role,
            connection: None,
            request: None,
            waiting: None,
            due: Instant::default() + Duration::from_millis(draw.between(earliest, latest)),
            leaked: 0,
        }));
    }
    let mut drill = Drill {
        admission: Admission::new(TOTAL, GRACE),
        clients,
        now: Instant::default(),
        reconnects: 0,
    };
    for _ in 0..TICKS {
        drill.tick()?;
    }
    let Drill { reconnects, .. } = drill;
    let seconds = usize::try_from((TICK * TICKS).as_secs()).expect("a short time");
    // The steady rate, one second's burst, and one reconnect per 2 s for each client of the crowd.
    let reconnects_max = RECONNECTS_PER_SECOND * (seconds + 1) + crowd.count * seconds / 2;
    ensure(reconnects <= reconnects_max, "B12", &[], || {
        format!("{reconnects} reconnects beside {crowd:?}")
    })?;
    (0..drill.clients.len()).for_each(|it| drill.disconnect(it));
    let admission = &drill.admission;
    ensure(
        admission.used() == 0 && !admission.is_strained(),
        "B11",
        &[],
        || format!("without clients, the budget is {admission:?}"),
    )
}

impl Drill {
    fn tick(&mut self) -> Verdict {
        self.now = self.now + TICK;
        for position in 0..self.clients.len() {
            self.step(position)?;
            self.poll()?;
        }
        self.measure();
        self.poll()?;
        // Allow a small excess, since input and events are charged only after their allocation.
        let resident = self.resident();
        ensure(resident <= TOTAL + TOTAL / 16, "B12", &[], || {
            format!("clients hold {resident} bytes of {TOTAL}")
        })
    }

    /// Advances one client, which connects, then repeatedly opens, holds and closes a request.
    fn step(&mut self, position: usize) -> Verdict {
        let (now, client) = (self.now, &mut self.clients[position]);
        let role = client.role;
        if let Some((_, since)) = client.waiting {
            let limit = if role.is_ordinary {
                ORDINARY_WAIT_MAX
            } else {
                WAIT_MAX
            };
            if now.since(since) > limit {
                return self.cut_off(position, "timed out");
            }
            return Ok(());
        }
        match (client.connection, client.request) {
            (Some(connection), Some(request)) if now < client.due => {
                self.admission.force_input(now, request, role.growth);
                client.leaked += role.leak;
                // *Stray* input can make a library allocate a hundred times its size, so report a
                // hundredth of the leak as such input. The result says whether the budget wants a
                // measurement of the memory now.
                if (self.admission).set_stray_input(connection, client.leaked / 100) {
                    self.measure();
                }
            }
            _ if now < client.due => {}
            (None, _) => {
                let address = "address".into();
                let connection = self.admission.open_connection(now, &address, position);
                client.connection = Some(connection);
                return self.charge(position, connection, ChargeKind::Lasting, CONNECTION_BYTES);
            }
            (Some(connection), None) => {
                let request = self.admission.open_request(connection, position);
                client.request = Some(request);
                if role.has_login {
                    let user = role.user.map(Into::into);
                    self.admission.trust(request, user.as_ref());
                }
                return self.charge(position, request, role.kind, role.bytes);
            }
            (Some(_), Some(request)) => {
                self.admission.close(now, request);
                (client.request, client.due) = (None, now + role.pause);
            }
        }
        Ok(())
    }

    /// Charges `bytes` to an account, or queues the charge. If neither works, the client is cut
    /// off.
    fn charge(&mut self, client: usize, id: AccountId, kind: ChargeKind, bytes: usize) -> Verdict {
        if self.admission.take(self.now, id, kind, bytes) {
            self.on_granted(client);
        } else if let Ok(place) = self.admission.wait(self.now, id, kind, bytes, client) {
            self.clients[client].waiting = Some((place, self.now));
        } else {
            return self.cut_off(client, "was refused");
        }
        Ok(())
    }

    /// Continues a client whose charge for a request, or else for its connection, was granted.
    fn on_granted(&mut self, position: usize) {
        let client = &mut self.clients[position];
        client.waiting = None;
        if let Some(request) = client.request {
            client.due = self.now + client.role.hold;
            if client.role.stalls {
                self.admission.await_client(self.now, request);
            }
        } else if let Some(connection) = client.connection {
            self.admission.set_multiplexed(connection);
        }
    }

    fn poll(&mut self) -> Verdict {
        if !self.admission.is_strained() {
            return Ok(());
        }
        for output in self.admission.poll(self.now) {
            match output {
                AdmissionOutput::Granted(client) => self.on_granted(client),
                AdmissionOutput::Refused(client) => self.cut_off(client, "was refused later")?,
                // A drain closes an idle connection with GOAWAY. That fails no request, so it may
                // hit an ordinary client too.
                AdmissionOutput::Evict(it) if it.measure == Measure::Drain => {
                    let is_idle = self.clients[it.handle].request.is_none();
                    ensure(is_idle, "B12", &[], || format!("{it:?} has a request"))?;
                    self.reconnects += 1;
                    self.disconnect(it.handle);
                }
                AdmissionOutput::Evict(it) => self.cut_off(it.handle, "was evicted")?,
                _ => unreachable!("the drill knows every output"),
            }
        }
        Ok(())
    }

    /// Ends the connection of a greedy client, which comes back after its pause. For an ordinary
    /// client, this fails the drill, and `what` says what happened to it.
    fn cut_off(&mut self, position: usize, what: &str) -> Verdict {
        let client = &mut self.clients[position];
        ensure(!client.role.is_ordinary, "B12", &[], || {
            format!("an ordinary client {what} at {}: {client:?}", self.now)
        })?;
        client.due = self.now + client.role.pause;
        self.disconnect(position);
        Ok(())
    }

    fn disconnect(&mut self, position: usize) {
        let client = &mut self.clients[position];
        if let Some((place, _)) = client.waiting.take() {
            self.admission.cancel(self.now, place);
        }
        let accounts = [client.request.take(), client.connection.take()];
        for account in accounts.into_iter().flatten() {
            self.admission.close(self.now, account);
        }
        client.leaked = 0;
    }

    /// Reports the resident memory to the budget. `usize::MAX` sets no limit on the expected use.
    fn measure(&mut self) {
        (self.admission).on_measurement(self.now, self.resident(), usize::MAX);
    }

    /// The simulated memory use: the charged bytes and the uncharged ones.
    fn resident(&self) -> usize {
        self.admission.used() + self.clients.iter().map(|it| it.leaked).sum::<usize>()
    }
}

#[cfg(test)]
mod tests {
    use crate::rng::{Purpose, Seed};

    #[test]
    fn ordinary_clients_are_served_beside_every_crowd() {
        for seed in 0..50 {
            let verdict = super::run(Seed::new(seed).draw(Purpose::Options, 0, 0));
            assert!(verdict.is_ok(), "seed {seed}: {verdict:?}");
        }
    }
}
