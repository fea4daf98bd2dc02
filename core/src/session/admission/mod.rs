//! Divides the client memory *budget*: decides when a client gets memory, and which clients lose
//! theirs.
//!
//! Each connection and each request has an *account*, and a *charge* adds bytes to one. Clients
//! have no fixed shares. Instead, a charge may raise the total use only to one of the [`levels`].
//! An *upload* is a request body of more than a few KiB. *Guests* are the connections without a
//! login or, if authentication is off, without a request for data so far.
//!
//! A charge that does not fit waits, while [`eviction`] takes memory from clients that make no
//! progress. Memory that is already allocated cannot wait, so the budget can be overdrawn.
//!
//! A *rule* (`store::Rule`) sets [`rates`] for a user or key prefix, or [`quotas`] for a prefix.

mod backstop;
mod blocking;
mod bursts;
mod eviction;
mod fair_queue;
mod grants;
mod levels;
mod progress;
mod quotas;
mod rates;
mod requests;
#[cfg(test)]
mod tests;
mod write_window;

use alloc::collections::{BTreeMap, VecDeque};
use alloc::sync::Arc;

pub use blocking::SILENCE_MAX;
pub use bursts::Allowance;
pub use eviction::{Cause, Eviction, Measure, Vacancy};
pub use fair_queue::{Claim, FairQueue};
pub use progress::{Direction, RATE_MIN, WAIT_MAX};
pub use quotas::{Quotas, Reservation};
pub use rates::{Demand, Rates, RuleCounts, WaitId};
pub use requests::Prepaid;
use slab::Slab;
pub use write_window::WriteWeight;

use crate::time::{Duration, Instant};

/// An upload is charged for this many copies of its body: as received, decoded and queued.
pub const BODY_COPIES: usize = 3;

/// The sixteenths that all guests together may hold. The last of them is kept for logins and
/// probes.
const GUESTS_LEVEL: usize = 11;

/// Uploads in progress may hold a quarter of the budget, and further ones wait for their *turn*.
/// Slow clients could occupy that quarter for long, so a further upload may still start some time
/// after the previous one: this long if it needs 1/32 of the budget or more, and proportionally
/// sooner if it is smaller.
const UPLOAD_TURN: Duration = Duration::from_millis(250);

/// A charge is overdue once it has waited this long. This also bounds how far the charge of a
/// client that holds much memory is placed behind later ones.
const OVERDUE: Duration = Duration::from_secs(2);

/// After a [`ChargeKind::Lasting`] charge was cancelled while overdue, further ones of the same
/// account may not wait for this long: they are refused unless they fit at once.
const REFUSAL_PERIOD: Duration = Duration::from_secs(10);

/// How long memory is held, which selects the level up to which it is granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ChargeKind {
    /// Until a response or message is sent.
    Brief,
    /// A stream of lease keepalives.
    Keepalive,
    /// As long as the client wants: a connection, a watch or a lock.
    Lasting,
    /// Like `Brief`, for a request body of more than a few KiB.
    Upload,
}

/// The account of a connection or of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AccountId(usize);

/// A place in the queue. The charges of one kind from guests, or from other clients, form a *lane*,
/// and are granted in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueuePlace {
    lane: Lane,
    /// The time by which it is ordered, and a sequence number that breaks ties.
    rank: (Instant, u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Lane {
    kind: ChargeKind,
    is_guest: bool,
    /// The new uploads of bursting connections wait apart, so that they hold up no other client's.
    is_burst: bool,
    /// So do those that wait for their own link, and not for memory.
    has_full_link: bool,
}

/// An action for the driver.
#[derive(Debug)]
pub enum AdmissionOutput<H, W> {
    /// The charge of this waiter has been added to its account.
    Granted(W),
    /// The charge of this waiter is refused.
    Refused(W),
    /// A connection or request must give up its memory.
    Evict(Eviction<H>),
}

/// A connection or request, as [`Admission::accounts`] lists it.
#[derive(Debug)]
pub struct OpenAccount<H> {
    /// The driver's handle to it.
    pub handle: H,
    /// The memory of a connection, including that of its requests. `None` for a request.
    pub connection_bytes: Option<usize>,
    /// Since when it has waited for its client to send or to read.
    pub stalled_since: Option<Instant>,
}

/// The memory of the clients of one set of listeners. `H` is the driver's handle to a connection or
/// request, and `W` its handle to a waiting charge.
#[derive(Debug)]
pub struct Admission<H, W> {
    total: usize,
    grace: Duration,
    usage: Usage,
    upload_bytes: usize,
    /// The sum of [`Waiter::cost`].
    waiting_bytes: usize,
    owners: Slab<Owner>,
    owner_names: BTreeMap<Arc<str>, usize>,
    connections: Slab<Connection>,
    accounts: Slab<Account<H>>,
    queue: BTreeMap<QueuePlace, Waiter<W>>,
    sequence: u64,
    /// When a waiting charge, a large brief one, and an upload were last granted.
    granted_at: Instant,
    brief_at: Instant,
    upload_at: Instant,
    /// Bursts have turns of their own, or they would keep postponing those of the other uploads.
    burst_turn_at: Instant,
    /// When the first charge of each lane was last granted.
    lanes_moved_at: BTreeMap<Lane, Instant>,
    /// See [`Self::record_lag`].
    overloaded_at: Instant,
    /// The highest recent [`Self::turn_lag`], and its time.
    peak_turn_lag: (Instant, Duration),
    /// The number of bursting connections.
    bursting: usize,
    timers: eviction::Timers,
    backstop: backstop::Backstop,
    outputs: VecDeque<AdmissionOutput<H, W>>,
}

/// The bytes that guests hold, and those that all other (*trusted*) connections hold.
#[derive(Clone, Copy, Debug, Default)]
struct Usage {
    guests: usize,
    trusted: usize,
    /// The part of `trusted` in established connections.
    established: usize,
    /// Only in a search for a waiting charge.
    freed: Freed,
}

/// The memory of a search's victims that, once free, gives the waiting charge a higher level.
#[derive(Clone, Copy, Debug, Default)]
struct Freed {
    /// The owner of the charge, and the bytes of its own victims.
    owner: Option<usize>,
    owner_bytes: usize,
    upload_bytes: usize,
}

/// A user, or the address of connections that have none.
#[derive(Debug)]
struct Owner {
    name: Arc<str>,
    bytes: usize,
    connections: usize,
    /// When a search last saw a slow transfer of its own that was not stalled.
    transferring_at: Option<Instant>,
}

#[derive(Debug)]
struct Connection {
    account: AccountId,
    owner: usize,
    /// The memory that it holds, including that of its requests.
    bytes: usize,
    upload_bytes: usize,
    requests: usize,
    /// The number of its requests that [are lasting](Account::is_lasting).
    lasting: usize,
    /// The number of its charges in the queue.
    waiting: usize,
    /// Whether its driver obeys an [`Allowance`].
    has_allowance: bool,
    is_held_back: bool,
    /// See [`blocking`].
    is_proxy: bool,
    is_blocked: bool,
    is_deadlocked: bool,
    silence: blocking::Silence,
    full_link: Option<bursts::FullLink>,
    /// See [`Admission::has_waited_for_leader`].
    failing_until: Instant,
    is_guest: bool,
    is_established: bool,
    /// Whether it has been granted a stream of lease keepalives while it was not a guest.
    has_kept_alive: bool,
    /// HTTP/2 or 3: it has GOAWAY, and its client may reconnect without having a request.
    is_multiplexed: bool,
    /// When it got its memory or, unless it is a guest, when its last request ended.
    since: Instant,
    /// When its client last made progress in sending or reading. Updated only for HTTP/1.
    read_at: Instant,
    /// By [`Direction`]. Updated only if it is multiplexed.
    flows: [progress::Flow; 2],
    stray_bytes: usize,
}

#[derive(Debug)]
struct Account<H> {
    handle: H,
    connection: usize,
    bytes: usize,
    upload_bytes: usize,
    /// The part of its handler's memory that is charged with its body.
    deferred_bytes: usize,
    /// The part of `upload_bytes` that it gets only once its body has arrived.
    owed_bytes: usize,
    stalled_since: Option<Instant>,
    transfer: Option<progress::Transfer>,
    /// It may stay open for as long as its client wants.
    is_lasting: bool,
    /// Only the transport still holds its memory, so ending it frees nothing.
    is_finished: bool,
    evicted_at: Option<Instant>,
    /// When its last [`REFUSAL_PERIOD`] began.
    refused_at: Option<Instant>,
}

#[derive(Debug)]
struct Waiter<W> {
    handle: W,
    account: AccountId,
    bytes: usize,
    /// The memory that the request occupies while it waits, as opposed to the `bytes` it asks for.
    cost: usize,
    since: Instant,
}

impl<H: Clone, W> Admission<H, W> {
    /// A budget of `total` bytes. Connections younger than `grace` are spared from eviction.
    #[must_use]
    pub fn new(total: usize, grace: Duration) -> Self {
        Self {
            total,
            grace,
            usage: Usage::default(),
            upload_bytes: 0,
            waiting_bytes: 0,
            owners: Slab::default(),
            owner_names: BTreeMap::new(),
            connections: Slab::default(),
            accounts: Slab::default(),
            queue: BTreeMap::new(),
            sequence: 0,
            granted_at: Instant::default(),
            brief_at: Instant::default(),
            upload_at: Instant::default(),
            burst_turn_at: Instant::default(),
            lanes_moved_at: BTreeMap::new(),
            overloaded_at: Instant::default(),
            peak_turn_lag: Default::default(),
            bursting: 0,
            timers: eviction::Timers::default(),
            backstop: backstop::Backstop::default(),
            outputs: VecDeque::new(),
        }
    }

    /// Opens the account of a connection, as a guest at `address`.
    pub fn open_connection(&mut self, now: Instant, address: &Arc<str>, handle: H) -> AccountId {
        let owner = self.join_owner(address);
        let connection = self.connections.insert(Connection {
            account: AccountId(self.accounts.vacant_key()),
            owner,
            bytes: 0,
            upload_bytes: 0,
            requests: 0,
            lasting: 0,
            waiting: 0,
            has_allowance: false,
            is_held_back: false,
            is_proxy: false,
            is_blocked: false,
            is_deadlocked: false,
            silence: blocking::Silence::since(now),
            full_link: None,
            failing_until: Instant::default(),
            is_guest: true,
            is_established: false,
            has_kept_alive: false,
            is_multiplexed: false,
            since: now,
            read_at: now,
            flows: Default::default(),
            stray_bytes: 0,
        });
        self.open(connection, handle)
    }

    /// Opens the account of a request. It must be closed before that of its connection.
    pub fn open_request(&mut self, connection: AccountId, handle: H) -> AccountId {
        self.change_streams(connection, |it| it.requests += 1);
        self.open(self.accounts[connection.0].connection, handle)
    }

    /// Releases all memory of an account, which must have no waiting charge.
    pub fn close(&mut self, now: Instant, id: AccountId) {
        self.release(id, usize::MAX);
        let is_lasting = self.accounts[id.0].is_lasting;
        self.change_streams(id, |connection| {
            if connection.account != id {
                connection.requests -= 1;
                connection.lasting -= usize::from(is_lasting);
            }
        });
        let account = self.accounts.remove(id.0);
        self.upload_bytes -= account.upload_bytes;
        let connection = &mut self.connections[account.connection];
        if connection.account == id {
            assert_eq!(connection.requests, 0, "requests end before connections");
            let owner = self.connections.remove(account.connection).owner;
            return self.leave_owner(owner);
        }
        connection.upload_bytes -= account.upload_bytes;
        // Eviction takes the oldest connections first. A guest's age is not reset, or it could
        // avoid eviction by sending requests.
        if !connection.is_guest {
            connection.since = now;
        }
    }

    /// Records that a connection has carried a request of `user`, or a request for data while
    /// authentication is off. It belongs to its first user from then on.
    pub fn trust(&mut self, id: AccountId, user: Option<&Arc<str>>) {
        let connection = self.connection(id);
        if !connection.is_guest {
            return;
        }
        let (bytes, old) = (connection.bytes, connection.owner);
        self.change_streams(id, |it| it.is_guest = false);
        self.usage.guests -= bytes;
        self.usage.trusted += bytes;
        if let Some(user) = user {
            let new = self.join_owner(user);
            self.connection_mut(id).owner = new;
            self.owners[new].bytes += bytes;
            self.owners[old].bytes -= bytes;
            self.leave_owner(old);
        }
    }

    /// Records that a connection speaks HTTP/2 or HTTP/3.
    pub fn set_multiplexed(&mut self, id: AccountId) {
        self.connection_mut(id).is_multiplexed = true;
    }

    /// Records that a request has handed all of its response to the transport, or that a
    /// connection's socket is closed.
    pub fn finish(&mut self, now: Instant, id: AccountId) {
        self.accounts[id.0].is_finished = true;
        self.await_client(now, id);
    }

    /// Adds memory that is already allocated.
    pub fn force(&mut self, id: AccountId, bytes: usize) {
        self.change(id, |held| held + bytes);
    }

    /// Changes the size of a cache that serves all clients, and belongs to no account.
    pub const fn resize_shared(&mut self, old: usize, new: usize) {
        self.usage.trusted = self.usage.trusted + new - old;
    }

    /// Releases `bytes`, or all that the account holds if that is less.
    pub fn release(&mut self, id: AccountId, bytes: usize) {
        let bytes = bytes.min(self.accounts[id.0].bytes);
        self.change(id, |held| held - bytes);
    }

    /// Whether [`poll`](Self::poll) has work. While it has, call that after every other call, and
    /// every few milliseconds.
    #[must_use]
    pub fn is_strained(&self) -> bool {
        !self.queue.is_empty()
            || !self.outputs.is_empty()
            || self.usage.trusted > self.level(13)
            || self.usage.guests > self.level(GUESTS_LEVEL)
            || self.used() > self.total
    }

    /// The bytes that all clients hold.
    #[must_use]
    pub const fn used(&self) -> usize {
        self.usage.all()
    }

    /// Whether connections must stop reading until the evicted ones have released their memory.
    /// One read can make a library allocate a hundred times its size.
    #[must_use]
    pub const fn pauses_input(&self, is_guest: bool) -> bool {
        self.used() > self.level(20) || is_guest && self.usage.guests > self.level(GUESTS_LEVEL)
    }

    /// Whether so much memory is free that buffers may grow just to gain speed.
    #[must_use]
    pub const fn is_plentiful(&self) -> bool {
        self.used() <= self.level(6)
    }

    /// Whether an account holds enough to be worth evicting.
    #[must_use]
    pub fn is_large(&self, id: AccountId) -> bool {
        self.accounts[id.0].bytes > eviction::LARGE_BYTES
    }

    /// The user or address to which an account's connection belongs.
    #[must_use]
    pub fn owner(&self, id: AccountId) -> &Arc<str> {
        &self.owners[self.connection(id).owner].name
    }

    /// The open accounts at `count` positions from `first`, so that a driver can list all of them
    /// in batches. `None` beyond the last position.
    pub fn accounts(
        &self,
        first: usize,
        count: usize,
    ) -> Option<impl Iterator<Item = OpenAccount<H>>> {
        let accounts = (first..first.saturating_add(count)).filter_map(|position| {
            let account = self.accounts.get(position)?;
            let connection = &self.connections[account.connection];
            Some(OpenAccount {
                handle: account.handle.clone(),
                connection_bytes: (connection.account.0 == position).then_some(connection.bytes),
                stalled_since: account.stalled_since,
            })
        });
        (first < self.accounts.capacity()).then_some(accounts)
    }

    /// Asserts that each sum equals its parts. It visits every account, so only tests call it.
    pub fn check_invariants(&self) {
        // The bytes and the number of the accounts of each connection, and of the connections of
        // each owner.
        let mut connections = alloc::vec![(0, 0); self.connections.capacity()];
        let mut owners = alloc::vec![(0, 0); self.owners.capacity()];
        let add = |sum: &mut (usize, usize), bytes| *sum = (sum.0 + bytes, sum.1 + 1);
        let (mut guests, mut established, mut uploads) = (0, 0, 0);
        for (_, account) in &self.accounts {
            add(&mut connections[account.connection], account.bytes);
            uploads += account.upload_bytes;
        }
        for (position, it) in &self.connections {
            assert_eq!(connections[position], (it.bytes, it.requests + 1), "{it:?}");
            add(&mut owners[it.owner], it.bytes);
            guests += it.bytes * usize::from(it.is_guest);
            established += it.bytes * usize::from(it.is_established);
        }
        for (position, it) in &self.owners {
            assert_eq!(owners[position], (it.bytes, it.connections), "{it:?}");
            assert!(it.connections > 0, "{it:?} was not removed");
        }
        assert_eq!(self.owner_names.len(), self.owners.len());
        assert_eq!(self.usage.guests, guests, "the memory of guests");
        assert_eq!(self.usage.established, established, "the memory of streams");
        assert_eq!(self.upload_bytes, uploads, "the memory of uploads");
        let by_connection = self.connections.iter().map(|(_, it)| it.upload_bytes);
        assert_eq!(
            by_connection.sum::<usize>(),
            uploads,
            "the uploads of connections"
        );
        let cost = self.queue.values().map(|it| it.cost).sum();
        assert_eq!(self.waiting_bytes, cost, "the memory of waiting requests");
    }

    fn open(&mut self, connection: usize, handle: H) -> AccountId {
        AccountId(self.accounts.insert(Account {
            handle,
            connection,
            bytes: 0,
            upload_bytes: 0,
            deferred_bytes: 0,
            owed_bytes: 0,
            stalled_since: None,
            transfer: None,
            is_lasting: false,
            is_finished: false,
            evicted_at: None,
            refused_at: None,
        }))
    }

    /// Applies the same change to an account and to each sum that includes it.
    fn change(&mut self, id: AccountId, change: impl Fn(usize) -> usize) {
        let account = &mut self.accounts[id.0];
        let connection = &mut self.connections[account.connection];
        for bytes in [
            &mut account.bytes,
            &mut connection.bytes,
            &mut self.owners[connection.owner].bytes,
            self.usage.part(connection.is_guest),
        ] {
            *bytes = change(*bytes);
        }
        if connection.is_established {
            self.usage.established = change(self.usage.established);
        }
    }

    fn connection(&self, id: AccountId) -> &Connection {
        &self.connections[self.accounts[id.0].connection]
    }

    fn connection_mut(&mut self, id: AccountId) -> &mut Connection {
        &mut self.connections[self.accounts[id.0].connection]
    }

    fn join_owner(&mut self, name: &Arc<str>) -> usize {
        let entry = self.owner_names.entry(Arc::clone(name));
        let owner = *entry.or_insert_with(|| {
            self.owners.insert(Owner {
                name: Arc::clone(name),
                bytes: 0,
                connections: 0,
                transferring_at: None,
            })
        });
        self.owners[owner].connections += 1;
        owner
    }

    fn leave_owner(&mut self, owner: usize) {
        self.owners[owner].connections -= 1;
        if self.owners[owner].connections == 0 {
            let Owner { name, bytes, .. } = self.owners.remove(owner);
            assert_eq!(bytes, 0, "only connections hold memory");
            self.owner_names.remove(&name);
        }
    }
}

impl ChargeKind {
    const fn is_lasting(self) -> bool {
        matches!(self, Self::Keepalive | Self::Lasting)
    }
}

impl Usage {
    const fn all(self) -> usize {
        self.guests + self.trusted
    }

    const fn part(&mut self, is_guest: bool) -> &mut usize {
        if is_guest {
            &mut self.guests
        } else {
            &mut self.trusted
        }
    }

    const fn without(mut self, connection: &Connection, bytes: usize) -> Self {
        let part = self.part(connection.is_guest);
        *part = part.saturating_sub(bytes);
        if connection.is_established {
            self.established = self.established.saturating_sub(bytes);
        }
        self
    }
}
