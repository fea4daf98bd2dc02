//! Drives one member's client budget, core's [`Admission`], as the server's `admission::Budget` and
//! its HTTP layer do. The tenants share it with *crowds*: groups of equal clients that come in
//! waves, and whose requests only hold memory. `memory` checks the outcomes.

use quorate_core::session::{
    AccountId, Admission, AdmissionOutput, ChargeKind, QueuePlace, Vacancy,
};
use quorate_core::{Duration, Instant};

use crate::check::Verdict;
use crate::rng::Draw;

/// A quarter of the smallest budget that a member accepts, so that a hundred clients fill it.
pub(super) const TOTAL: usize = 4 << 20;
/// The next two have the server's values.
pub(super) const GRACE: Duration = Duration::from_millis(250);
const WAIT_MAX: Duration = Duration::from_secs(10);
const TENANTS: usize = 10;
const NEVER: u64 = 3_600_000;

/// What a client does again and again.
#[derive(Clone, Copy, Debug)]
pub(super) struct Role {
    /// The number of its address and its user. With authentication off, a login has no user.
    owner: usize,
    has_login: bool,
    has_user: bool,
    pub is_multiplexed: bool,
    /// The charge for its connection.
    base: usize,
    /// A request makes `charges` charges of this kind and size.
    kind: ChargeKind,
    bytes: usize,
    charges: u64,
    /// The bytes per tick that it is sent, and that a library allocates for it without a charge.
    output: usize,
    leak: usize,
    /// The time between its reads, the length of a request, and the pause after it.
    read_interval: Duration,
    hold: Duration,
    pause: Duration,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Charge {
    pub kind: ChargeKind,
    pub bytes: usize,
    pub since: Instant,
}

#[derive(Debug)]
pub(super) struct Client {
    pub role: Role,
    due: Instant,
    pub connection: Connection,
}

#[derive(Debug, Default)]
pub(super) struct Connection {
    pub account: Option<AccountId>,
    /// The charge for the connection itself, and the memory that nobody has charged.
    pub base: usize,
    pub leaked: usize,
    pub is_trusted: bool,
    pub has_had_stream: bool,
    pub is_leaving: bool,
    pub idle_since: Instant,
    pub waiting: Option<(QueuePlace, Charge)>,
    pub request: Option<Request>,
}

#[derive(Debug)]
pub(super) struct Request {
    account: AccountId,
    charges: u64,
    pub granted: usize,
    pub unread: usize,
    pub stalled_since: Option<Instant>,
    /// Whether the transport has its whole response.
    pub is_finished: bool,
}

#[derive(Debug)]
pub(super) struct Budget {
    /// Accounts and waiting charges are both named by the position of their client.
    pub admission: Admission<usize, usize>,
    pub clients: Vec<Client>,
    pub now: Instant,
    connections_max: usize,
    /// The resident memory beyond which the backstop acts.
    pub needed_max: usize,
    /// The client that waits for a place at the connection limit, and since when.
    pub newcomer: Option<(usize, Instant)>,
    pub overdrawn_ticks: u32,
    /// For how many ticks a client with a login has been owed memory, and none has got any.
    pub owed_ticks: u32,
    /// The tenants whose call has got its memory, and may start.
    pub admitted: Vec<usize>,
}

impl Role {
    fn random(owner: usize, draw: &mut Draw) -> Self {
        use ChargeKind::{Brief, Keepalive, Lasting, Upload};
        let mut millis = |choices: &[u64]| Duration::from_millis(*draw.pick(choices));
        Self {
            read_interval: millis(&[0, 1_500, 3_000, NEVER]),
            hold: millis(&[0, 1_000, 4_000, NEVER]),
            pause: millis(&[500, 1_000, 3_000, NEVER]),
            owner,
            has_login: draw.percent(75),
            has_user: draw.percent(50),
            is_multiplexed: draw.percent(70),
            base: *draw.pick(&[24, 40, 64]) << 10,
            kind: *draw.pick(&[Brief, Brief, Keepalive, Lasting, Lasting, Upload, Upload]),
            bytes: *draw.pick(&[12, 12, 30, 70, 100, 120, 300, 1_100, 4_200]) << 10,
            charges: *draw.pick(&[1, 1, 3]),
            output: *draw.pick(&[0, 0, 0, 1, 8, 40, 600]) << 10,
            leak: if draw.one_in(10) { 60 << 10 } else { 0 },
        }
    }

    fn tenant(owner: usize, draw: &mut Draw) -> Self {
        Self {
            has_login: true,
            kind: ChargeKind::Brief,
            bytes: 16 << 10,
            charges: 1,
            output: 0,
            leak: 0,
            hold: Duration::from_millis(NEVER),
            pause: Duration::from_millis(*draw.pick(&[0, 0, 400, 2_000])),
            ..Self::random(owner, draw)
        }
    }
}

impl Charge {
    pub(super) const fn is_stream(self) -> bool {
        matches!(self.kind, ChargeKind::Keepalive | ChargeKind::Lasting)
    }
}

impl Client {
    fn new(role: Role, due: Instant) -> Self {
        Self {
            role,
            due,
            connection: Connection::default(),
        }
    }
}

impl Budget {
    pub(super) fn new(now: Instant, draw: &mut Draw) -> Self {
        let tenants = (0..TENANTS).map(|owner| Client::new(Role::tenant(owner, draw), now));
        Self {
            admission: Admission::new(TOTAL, GRACE),
            clients: tenants.collect(),
            now,
            connections_max: *draw.pick(&[30, 1_000, 1_000, 1_000]),
            needed_max: *draw.pick(&[TOTAL * 3 / 4, 4 * TOTAL, 4 * TOTAL]),
            newcomer: None,
            overdrawn_ticks: 0,
            owed_ticks: 0,
            admitted: Vec::new(),
        }
    }

    pub(super) fn tick(&mut self, now: Instant, draw: &mut Draw) -> Verdict {
        self.now = now;
        for position in 0..self.clients.len() {
            if self.clients[position].connection.is_leaving {
                self.disconnect(position);
            }
        }
        if draw.one_in(60) {
            self.replace_crowds(draw);
        }
        self.measure()?;
        self.check_progress()?;
        self.admit_newcomer()?;
        (0..self.clients.len()).try_for_each(|position| self.step(position))
    }

    pub(super) fn respond(&mut self, tenant: usize) {
        self.clients[tenant].due = self.now;
    }

    fn replace_crowds(&mut self, draw: &mut Draw) {
        (TENANTS..self.clients.len()).for_each(|position| self.disconnect(position));
        self.clients.truncate(TENANTS);
        self.newcomer = None;
        for crowd in 0..draw.index(4) {
            let role = Role::random(TENANTS + crowd, draw);
            for _ in 0..*draw.pick(&[1, 4, 12, 30, 80]) {
                let due = self.now + draw.duration_below(Duration::from_secs(2));
                self.clients.push(Client::new(role, due));
            }
        }
    }

    fn step(&mut self, position: usize) -> Verdict {
        let (now, client) = (self.now, &mut self.clients[position]);
        let (role, connection) = (client.role, &mut client.connection);
        if let Some((_, charge)) = connection.waiting {
            connection.is_leaving |= now.since(charge.since) >= WAIT_MAX;
        }
        if connection.is_leaving || connection.waiting.is_some() {
            return Ok(());
        }
        let (due, charges) = (client.due, connection.request.as_ref().map(|it| it.charges));
        match (connection.account, charges) {
            (_, Some(1..)) => self.charge(position),
            (Some(account), Some(_)) => self.continue_request(position, account),
            _ if now < due => Ok(()),
            (Some(_), None) => self.begin_request(position),
            (None, _) if self.has_place() => self.connect(position),
            (None, _) => {
                self.newcomer.get_or_insert((position, now));
                self.clients[position].due = now + role.pause;
                Ok(())
            }
        }
    }

    fn has_place(&self) -> bool {
        self.clients.len() <= self.connections_max || self.connections() < self.connections_max
    }

    /// Evicts for the one connection that the listener has accepted beyond the limit.
    fn admit_newcomer(&mut self) -> Verdict {
        let Some((position, since)) = self.newcomer else {
            return Ok(());
        };
        if self.has_place() {
            return self.connect(position);
        }
        let address = self.clients[position].role.owner.to_string().into();
        if (self.admission).vacate(self.now, &address, self.now.since(since)) == Vacancy::None {
            self.check_no_vacancy()?;
            self.newcomer = None;
        }
        self.poll()
    }

    fn connect(&mut self, position: usize) -> Verdict {
        self.newcomer.take_if(|(it, _)| *it == position);
        let client = &mut self.clients[position];
        let address = client.role.owner.to_string().into();
        let account = self.admission.open_connection(self.now, &address, position);
        (client.connection.account, client.connection.idle_since) = (Some(account), self.now);
        self.charge(position)
    }

    fn begin_request(&mut self, position: usize) -> Verdict {
        let (client, admission) = (&mut self.clients[position], &mut self.admission);
        let (role, connection) = (client.role, &mut client.connection);
        let account = admission.open_request(connection.account.expect("it is open"), position);
        if role.is_multiplexed {
            admission.set_multiplexed(account);
        }
        if role.has_login {
            let user = role.has_user.then(|| format!("user {}", role.owner).into());
            admission.trust(account, user.as_ref());
            connection.is_trusted = true;
        }
        connection.request = Some(Request {
            account,
            charges: role.charges,
            granted: 0,
            unread: 0,
            stalled_since: None,
            is_finished: false,
        });
        self.charge(position)
    }

    fn continue_request(&mut self, position: usize, account: AccountId) -> Verdict {
        let (now, admission, client) = (self.now, &mut self.admission, &mut self.clients[position]);
        let (role, connection) = (client.role, &mut client.connection);
        let request = connection.request.as_mut().expect("it has a request");
        if (request.stalled_since).is_some_and(|it| now.since(it) >= role.read_interval) {
            admission.release(request.account, std::mem::take(&mut request.unread));
            admission.record_progress(now, request.account);
            request.stalled_since = None;
        }
        if now >= client.due && request.stalled_since.is_none() {
            admission.close(now, request.account);
            (connection.request, client.due) = (None, now + role.pause);
            // Requests do not make a guest younger.
            if role.has_login {
                connection.idle_since = now;
            }
        } else if now >= client.due {
            admission.finish(now, request.account);
            request.is_finished = true;
        } else if role.output > 0 && request.unread < TOTAL / 4 {
            // A watch pauses once its client has left much unread.
            admission.force_input(now, request.account, role.output);
            admission.await_client(now, request.account);
            request.unread += role.output;
            request.stalled_since.get_or_insert(now);
        }
        // Stray input makes a library allocate a hundred times its size.
        connection.leaked += role.leak;
        if admission.set_stray_input(account, connection.leaked / 100) {
            return self.measure();
        }
        self.poll()
    }

    fn charge(&mut self, position: usize) -> Verdict {
        let client = &self.clients[position];
        let account = client.connection.account.expect("it is open");
        let (account, kind, bytes) = match &client.connection.request {
            Some(request) => (request.account, client.role.kind, client.role.bytes),
            None => (account, ChargeKind::Lasting, client.role.base),
        };
        let since = self.now;
        let charge = Charge { kind, bytes, since };
        if self.admission.take(since, account, kind, bytes) {
            self.on_granted(position, charge)?;
        } else {
            let place = (self.admission.wait(since, account, kind, bytes, position)).ok();
            self.check_not_granted(position, charge)?;
            let connection = &mut self.clients[position].connection;
            (connection.waiting, connection.is_leaving) =
                (place.map(|it| (it, charge)), place.is_none());
        }
        self.poll()
    }

    fn on_granted(&mut self, position: usize, charge: Charge) -> Verdict {
        self.check_grant(position, charge)?;
        let client = &mut self.clients[position];
        let connection = &mut client.connection;
        let Some(request) = &mut connection.request else {
            (connection.base, connection.idle_since) = (charge.bytes, self.now);
            client.due = self.now;
            return Ok(());
        };
        (request.granted, request.charges) = (request.granted + charge.bytes, request.charges - 1);
        client.due = self.now + client.role.hold;
        if connection.is_trusted {
            connection.has_had_stream |= charge.is_stream();
            self.owed_ticks = 0;
        }
        self.admitted
            .extend((position < TENANTS).then_some(position));
        Ok(())
    }

    fn poll(&mut self) -> Verdict {
        if !self.admission.is_strained() {
            return Ok(());
        }
        for output in self.admission.poll(self.now) {
            let victim = match output {
                AdmissionOutput::Granted(position) => {
                    let waiting = self.clients[position].connection.waiting.take();
                    self.on_granted(position, waiting.expect("it has waited").1)?;
                    continue;
                }
                AdmissionOutput::Refused(position) => position,
                AdmissionOutput::Evict(it) => {
                    self.check_eviction(it.handle, it.cause)?;
                    it.handle
                }
            };
            self.clients[victim].connection.is_leaving = true;
        }
        Ok(())
    }

    fn measure(&mut self) -> Verdict {
        (self.admission).on_measurement(self.now, self.resident(), self.needed_max);
        self.poll()
    }

    fn disconnect(&mut self, position: usize) {
        let client = &mut self.clients[position];
        let connection = std::mem::take(&mut client.connection);
        if let Some((place, _)) = connection.waiting {
            self.admission.cancel(self.now, place);
        }
        let request = connection.request.map(|it| it.account);
        for account in request.into_iter().chain(connection.account) {
            self.admission.close(self.now, account);
        }
        client.due = self.now + client.role.pause;
    }
}
