//! Selects the connections and requests to evict when the memory budget or the connection limit is
//! reached.
//!
//! Nothing is evicted for memory unless a client waits, guests hold over 11 sixteenths, or the use
//! has passed 13. A *search* lists all candidates, and takes them in the order of their [`Tier`].
//! It takes a trusted client that makes progress only in an *overdraft*: a use above the budget.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::cmp::Reverse;

use super::progress::STALL;
use super::{
    AccountId, Admission, AdmissionOutput, Connection, Freed, GUESTS_LEVEL, OVERDUE, QueuePlace,
    Usage, Waiter,
};
use crate::time::{Duration, Instant};

/// A guest or a stalled request that holds more is large.
pub(super) const LARGE_BYTES: usize = 96 << 10;

/// The memory of a victim counts as free for this long, so that no second one is taken for it.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(1500);

/// A gRPC client reconnects at once after GOAWAY, which evicts another client, which reconnects in
/// turn. To slow that cycle, such evictions are limited to one per interval (a *GOAWAY slot*), with
/// bursts of a second's worth.
const GOAWAY_INTERVAL: Duration = Duration::from_millis(20);
const GOAWAY_BURST: Duration = Duration::from_secs(1);

/// If a client has waited for a whole grace period and still has not been admitted, the member
/// assumes a *flood* of new connections for this long. Guests are then closed sooner.
const FLOOD_PERIOD: Duration = Duration::from_secs(4);

/// A burst of responses may overdraw the budget by a quarter for this long, while they are sent.
const OVERDRAFT_PERIOD: Duration = Duration::from_millis(500);

/// A search visits every account, so the pause after it grows with their number.
const PAUSE_PER_ACCOUNT: Duration = Duration::from_micros(10);
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// A connection or request that must give up its memory.
#[derive(Clone, Debug)]
pub struct Eviction<H> {
    /// The driver's handle to it.
    pub handle: H,
    /// How it gives up its memory.
    pub measure: Measure,
    /// The limit that was reached.
    pub cause: Cause,
    /// Its user or address.
    pub owner: Arc<str>,
    /// Whether it was idle or had no login.
    pub is_displaced: bool,
}

/// How a victim gives up its memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Measure {
    /// End the request, and keep its connection if the protocol allows that.
    End,
    /// Send GOAWAY, so that no request has an unknown outcome.
    Drain,
    /// Close the connection now.
    Close,
}

/// The limit that causes an eviction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The budget.
    Memory,
    /// The number of connections.
    Connections,
    /// The measured memory of the process.
    Backstop,
}

/// The prospects of a new connection at the connection limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Vacancy {
    /// Wait briefly for another connection to close, and then try again.
    Expected,
    /// Close the new connection.
    None,
}

/// The kinds of victims, in the order in which they are taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Tier {
    /// A connection without a login that is large, has ignored GOAWAY, or is one of many from its
    /// address and has no request that is being served. While a charge is overdue, any idle one.
    Guest,
    /// A request whose client neither sends nor reads, or a connection that holds mostly complete
    /// responses that are unread.
    Stalled,
    /// A connection without requests, or one that still waits to open its first streams.
    Idle,
    /// Any other connection, and a request that is large or waits for memory: the last resort.
    Busy,
}

/// A connection or request that could be evicted, and the `bytes` that this would free.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate {
    pub(super) tier: Tier,
    /// Whether it goes last in its tier, because it frees little or takes other requests with it.
    is_spared: bool,
    /// Otherwise the largest goes first, and then the oldest.
    order: (Reverse<usize>, Instant),
    account: AccountId,
    pub(super) bytes: usize,
    /// Its place in the queue, if it is evicted by refusing its waiting charge.
    place: Option<QueuePlace>,
}

#[derive(Debug, Default)]
pub(super) struct Timers {
    next_search: Instant,
    /// The token bucket for GOAWAY frames: each moves this time ahead by [`GOAWAY_INTERVAL`].
    goaway_clock: Instant,
    flood_end: Instant,
    /// When the current overdraft began, and when a search last saw it.
    overdraft: Option<(Instant, Instant)>,
    /// The address of the last new connection for which no victim was found, and when to search on
    /// its behalf again.
    no_vacancy: Option<(Arc<str>, Instant)>,
}

/// A summary of one connection's requests: whether any is being served, how many streams wait for
/// memory, and the bytes of complete responses that the client does not read.
#[derive(Clone, Copy, Default)]
struct Activity {
    is_served: bool,
    waiting_streams: usize,
    unread_bytes: usize,
}

impl<H: Clone, W> Admission<H, W> {
    /// Like [`force`](Self::force), for buffered input. That can grow too fast to wait for the next
    /// search, so a large guest that does not fit is closed at once.
    pub fn force_input(&mut self, now: Instant, id: AccountId, bytes: usize) {
        self.force(id, bytes);
        let connection = self.connection(id);
        let is_over = self.usage.guests > self.level(GUESTS_LEVEL);
        if is_over && connection.is_guest && connection.bytes > LARGE_BYTES {
            self.evict(now, connection.account, Measure::Close, Cause::Memory);
        }
    }

    /// Evicts for a connection from `address` that has `waited` at the connection limit.
    pub fn vacate(&mut self, now: Instant, address: &Arc<str>, waited: Duration) -> Vacancy {
        if waited >= self.grace && now >= self.timers.flood_end {
            self.timers.flood_end = now + FLOOD_PERIOD;
        }
        let is_flood = now < self.timers.flood_end;
        let cached = self.timers.no_vacancy.as_ref();
        if is_flood && cached.is_some_and(|(refused, until)| *refused == *address && now < *until) {
            return Vacancy::None;
        }
        let count = |owner: usize| self.owners[owner].connections;
        let own_count = self.owner_names.get(address).map_or(0, |&it| count(it));
        // Ending a request does not lower the number of connections, so keep only connections.
        // Idle ones go before any that has a request, and guests before the other busy ones. Then
        // those whose owner has the most connections go first, and then the oldest.
        let (mut candidates, _) = self.candidates(now);
        candidates.retain(|it| self.connection(it.account).account == it.account);
        candidates.sort_by_key(|it| {
            let connection = self.connection(it.account);
            let tier = match it.tier {
                Tier::Stalled | Tier::Busy => (Tier::Busy, it.is_spared || !connection.is_guest),
                Tier::Guest | Tier::Idle => (it.tier, false),
            };
            (tier, Reverse(count(connection.owner)), connection.since)
        });
        let is_guest = |it: &&Candidate| self.connection(it.account).is_guest;
        let are_most_guests = 2 * candidates.iter().filter(is_guest).count() > candidates.len();
        // Guests go in batches, so that a flood does not cause a search for each connection.
        // `batch` is how many may still go: one, plus one for every 256 connections. A victim that
        // is not a guest ends the batch.
        let (mut batch, mut victims) = (1 + candidates.len() / 256, 0);
        for it in candidates {
            let account = it.account;
            let connection = self.connection(account);
            let (is_guest, is_multiplexed) = (connection.is_guest, connection.is_multiplexed);
            // Whether the victim's owner has more connections than `address` will with its new one.
            let owner_has_more = self.owners[connection.owner].connections > own_count + 1;
            let measure = match it.tier {
                Tier::Guest => Measure::Close,
                // The connections of a flood may ignore GOAWAY, so they are closed outright.
                Tier::Idle | Tier::Busy if is_guest && is_flood && !it.is_spared => Measure::Close,
                // These need no GOAWAY slot. An HTTP/1 client does not reconnect without a request.
                // The other two cases suggest a flood, and waiting for a slot would also delay all
                // the new connections behind this one.
                Tier::Idle
                    if !is_multiplexed || owner_has_more || (is_guest && are_most_guests) =>
                {
                    Measure::Drain
                }
                Tier::Idle if self.take_goaway_slot(now) => Measure::Drain,
                Tier::Idle => return Vacancy::Expected,
                // One client's watches must not lock out all others.
                _ if is_flood && owner_has_more && self.take_goaway_slot(now) => Measure::Close,
                Tier::Stalled | Tier::Busy => continue,
            };
            self.evict(now, account, measure, Cause::Connections);
            victims += 1;
            batch = if is_guest { batch - 1 } else { 0 };
            if batch == 0 {
                break;
            }
        }
        if victims > 0 || !is_flood {
            return Vacancy::Expected;
        }
        self.timers.no_vacancy = Some((Arc::clone(address), now + self.search_pause()));
        Vacancy::None
    }

    pub(super) fn is_search_due(&self, now: Instant) -> bool {
        now >= self.timers.next_search
    }

    /// Runs a search. It evicts stalled requests if memory is scarce, guests beyond their level,
    /// and enough to end an overdraft. Then it frees memory for the first waiter of each lane.
    pub(super) fn reclaim(&mut self, now: Instant) {
        self.timers.next_search = now + self.search_pause();
        self.note_transfers(now);
        let (mut candidates, mut usage) = self.candidates(now);
        candidates.sort_unstable_by_key(|it| (it.tier, it.is_spared, it.order, it.account));
        // The first two passes free a sixteenth more than their threshold requires.
        if usage.trusted > self.level(13) {
            let excess = |this: &Self, it: Usage| it.trusted.saturating_sub(this.level(12));
            let is_stalled =
                |_: &mut Self, it: &Candidate| it.tier == Tier::Stalled && !it.is_spared;
            self.take_from(now, &candidates, &mut usage, excess, is_stalled);
        }
        if usage.guests > self.level(GUESTS_LEVEL) {
            let excess =
                |this: &Self, it: Usage| it.guests.saturating_sub(this.level(GUESTS_LEVEL - 1));
            self.take_from(now, &candidates, &mut usage, excess, |_, _| true);
        }
        if self.is_overdrawn(now, usage) {
            self.take_large(now, &candidates, &mut usage);
            let excess = |this: &Self, it: Usage| it.all().saturating_sub(this.total);
            let takes = |this: &mut Self, it: &Candidate| {
                let is_served = it.tier == Tier::Busy && it.place.is_none();
                !is_served || it.bytes > LARGE_BYTES || this.connection(it.account).is_guest
            };
            self.take_from(now, &candidates, &mut usage, excess, takes);
        }
        for head in self.lane_heads().collect::<Vec<_>>() {
            self.reclaim_for(now, head, &candidates, &mut usage);
        }
    }

    /// Evicts large candidates for an overdraft. Small ones did not cause it, and would only come
    /// back.
    fn take_large(&mut self, now: Instant, candidates: &[Candidate], usage: &mut Usage) {
        let is_large = |it: &Candidate| {
            it.bytes > LARGE_BYTES && (!it.is_spared || it.bytes > self.small_bytes())
        };
        let large: Vec<_> = candidates.iter().copied().filter(is_large).collect();
        let excess_without = |bytes: usize| {
            move |this: &Self, it: Usage| it.all().saturating_sub(this.level(15) + bytes)
        };
        // The goal is a use of 15 sixteenths. Go through the candidates backwards first, and evict
        // each one that would have to go even if all those before it went. That may spare the
        // earlier ones. For example, with a budget of 16 MiB, a response of 24 MiB must end in any
        // case, and after that a guest with 128 KiB can stay, although its tier comes first.
        let mut earlier_bytes: usize = large.iter().map(|it| it.bytes).sum();
        for &candidate in large.iter().rev() {
            earlier_bytes -= candidate.bytes;
            let excess = excess_without(earlier_bytes);
            self.take_from(now, &[candidate], usage, excess, |_, _| true);
        }
        // `earlier_bytes` counts a request twice, alone and in its connection, so an excess may
        // remain.
        self.take_from(now, &large, usage, excess_without(0), |_, _| true);
    }

    /// Tracks the current overdraft, and returns whether it is too large or has lasted too long.
    fn is_overdrawn(&mut self, now: Instant, usage: Usage) -> bool {
        let earlier = self.timers.overdraft.take();
        if usage.all() <= self.total {
            return false;
        }
        // An overdraft that no search has seen for a whole period is over, and this is a new one.
        let earlier = earlier.filter(|&(_, seen)| now.since(seen) < OVERDRAFT_PERIOD);
        let began = earlier.map_or(now, |(began, _)| began);
        self.timers.overdraft = Some((began, now));
        now.since(began) >= OVERDRAFT_PERIOD || usage.all() > self.level(20)
    }

    /// Evicts so that the waiter at `head` fits. The longer it has waited, the more tiers it may
    /// take.
    fn reclaim_for(
        &mut self,
        now: Instant,
        head: QueuePlace,
        candidates: &[Candidate],
        usage: &mut Usage,
    ) {
        let Some(waiter) = self.queue.get(&head) else {
            return;
        };
        let (id, bytes, waited) = (waiter.account, waiter.bytes, now.since(waiter.since));
        usage.freed = Freed {
            owner: Some(self.connection(id).owner),
            ..Freed::default()
        };
        let lane = self.queue.range(head..).skip(1);
        // The rest of a burst would wait for its turn anyway.
        let lane = lane.take_while(|(place, _)| place.lane == head.lane && !place.lane.is_burst);
        let lane_bytes: usize = lane.map(|(_, it)| it.bytes).sum();
        // Also free memory for the rest of the lane, up to a sixteenth, by counting it as used.
        let (further, is_guest) = (lane_bytes.min(self.level(1)), self.connection(id).is_guest);
        let shortfall = |this: &Self, mut usage: Usage| {
            *usage.part(is_guest) += further;
            usage.established += further * usize::from(!is_guest);
            this.shortfall(now, usage, id, head.lane.kind, bytes)
        };
        let (is_modest, is_overdue) = (self.is_modest(id, bytes), waited >= OVERDUE);
        // Requests that each hold a part of what they need would wait for each other forever.
        let transferring_at = self.owners[self.connection(id).owner].transferring_at;
        let moved_at = self.granted_at.max(transferring_at.unwrap_or_default());
        let is_stuck = is_overdue && now.since(moved_at) >= OVERDUE;
        let upload_bytes = |it: &Waiter<W>| self.accounts[it.account.0].upload_bytes;
        let are_all_waiting =
            self.queue.values().map(upload_bytes).sum::<usize>() == self.upload_bytes;
        let is_deadlock = is_stuck && are_all_waiting && !head.lane.kind.is_lasting();
        // A guest displaces a guest that is being served only after a long wait, or in a flood.
        let outranks_guests = !is_guest || waited >= self.grace * 8 || now < self.timers.flood_end;
        let own = self.connection(id).account;
        // A large guest may not evict a guest, or large guests would close each other in turn.
        let may_close_guests = is_modest || !is_guest;
        let may_take = |this: &Self, it: &Candidate| match (it.tier, it.place) {
            _ if it.account == id || it.account == own => false,
            (Tier::Guest, _) => may_close_guests,
            (Tier::Stalled, _) => !it.is_spared || is_overdue,
            (Tier::Idle, _) => is_modest,
            (Tier::Busy, Some(place)) => is_deadlock && !place.lane.kind.is_lasting(),
            (Tier::Busy, None) => {
                let victim = this.connection(it.account);
                let is_served_guest = victim.is_guest && victim.account == it.account;
                is_served_guest && !it.is_spared && outranks_guests && may_close_guests
            }
        };
        // Evict nothing if even all permitted victims together would free too little.
        let victims = candidates.iter().filter(|it| may_take(self, it));
        let least = victims.fold(*usage, |usage, it| self.usage_without(now, usage, it));
        if self.shortfall(now, least, id, head.lane.kind, bytes) > 0 {
            return;
        }
        let mut awaits_goaway_slot = false;
        let takes = |this: &mut Self, it: &Candidate| {
            // Waiting for the next GOAWAY slot does less harm than evicting from any later tier.
            if !may_take(this, it) || awaits_goaway_slot && it.tier > Tier::Idle {
                return false;
            }
            let is_served = it.tier == Tier::Busy && it.place.is_none();
            if is_served && is_guest && now >= this.timers.flood_end {
                this.timers.flood_end = now + FLOOD_PERIOD;
            }
            let is_paced = it.tier == Tier::Idle && this.connection(it.account).is_multiplexed;
            let is_taken = !is_paced || is_overdue || this.take_goaway_slot(now);
            awaits_goaway_slot |= !is_taken;
            is_taken
        };
        self.take_from(now, candidates, usage, shortfall, takes);
    }

    /// Evicts the candidates that reduce `excess` and that `takes` accepts, until the excess is
    /// zero.
    fn take_from(
        &mut self,
        now: Instant,
        candidates: &[Candidate],
        usage: &mut Usage,
        excess: impl Fn(&Self, Usage) -> usize,
        mut takes: impl FnMut(&mut Self, &Candidate) -> bool,
    ) {
        for candidate in candidates {
            let before = excess(self, *usage);
            if before == 0 {
                return;
            }
            let after = self.usage_without(now, *usage, candidate);
            if excess(self, after) < before && takes(self, candidate) {
                *usage = after;
                self.take_candidate(now, candidate, Cause::Memory);
            }
        }
    }

    pub(super) fn take_candidate(&mut self, now: Instant, candidate: &Candidate, cause: Cause) {
        let id = candidate.account;
        if let Some(place) = candidate.place.filter(|it| self.queue.contains_key(it)) {
            self.accounts[id.0].evicted_at = Some(now);
            self.refuse(place);
        } else if candidate.tier == Tier::Idle {
            self.evict(now, id, Measure::Drain, cause);
        } else if self.connection(id).account == id {
            self.evict(now, id, Measure::Close, cause);
        } else {
            self.evict(now, id, Measure::End, cause);
        }
    }

    fn refuse(&mut self, place: QueuePlace) {
        let waiter = self.dequeue(place);
        (self.outputs).extend(waiter.map(|it| AdmissionOutput::Refused(it.handle)));
    }

    pub(super) fn evict(&mut self, now: Instant, id: AccountId, measure: Measure, cause: Cause) {
        let connection = self.connection(id);
        let eviction = Eviction {
            handle: self.accounts[id.0].handle.clone(),
            measure,
            cause,
            owner: Arc::clone(self.owner(id)),
            is_displaced: connection.is_guest || measure == Measure::Drain,
        };
        if measure == Measure::Drain && connection.requests > 0 {
            let is_own = |it: &(_, &Waiter<W>)| self.connection(it.1.account).account == id;
            for place in Vec::from_iter(self.queue.iter().filter(is_own).map(|it| *it.0)) {
                self.refuse(place);
            }
        }
        let account = &mut self.accounts[id.0];
        if !account.is_finished {
            (account.evicted_at, account.is_finished) = (Some(now), measure != Measure::Drain);
            self.outputs.push_back(AdmissionOutput::Evict(eviction));
        }
    }

    /// All possible victims, and the usage that remains once the earlier victims are gone.
    pub(super) fn candidates(&self, now: Instant) -> (Vec<Candidate>, Usage) {
        let (mut candidates, mut usage) = (Vec::new(), self.usage);
        let mut activities = alloc::vec![Activity::default(); self.connections.capacity()];
        let mut places = alloc::vec![None; self.accounts.capacity()];
        for (&place, waiter) in &self.queue {
            places[waiter.account.0] = Some(place);
        }
        // First the requests, whose activity also decides the tier of their connection.
        for (position, account) in &self.accounts {
            let (id, connection) = (AccountId(position), &self.connections[account.connection]);
            if id == connection.account || self.is_leaving(now, connection.account) {
                continue;
            }
            if self.is_evicted(now, id) {
                usage = usage.without(connection, account.bytes);
                continue;
            }
            let since = self.blocked_since(now, account);
            let activity = &mut activities[account.connection];
            activity.is_served |= account.stalled_since.is_none();
            let is_stalled = now.since(since) >= STALL;
            let cost = places[position].map_or(0, |it| self.queue[&it].cost);
            let bytes = account.bytes.max(cost);
            let (is_large, place) = (bytes > LARGE_BYTES, places[position]);
            if account.is_finished {
                activity.unread_bytes += account.bytes * usize::from(is_stalled);
                continue;
            }
            let awaits_stream = place.is_some_and(|it| it.lane.kind.is_lasting());
            activity.waiting_streams += usize::from(awaits_stream);
            // A slow reader also stalls now and then, so stalled requests are ordered by how long
            // they have stalled, not by their exact size.
            let (tier, size) = match is_stalled {
                true => (Tier::Stalled, is_large.into()),
                false if is_large || place.is_some() => (Tier::Busy, bytes),
                false => continue,
            };
            candidates.push(Candidate {
                tier,
                is_spared: is_stalled && !is_large && connection.bytes <= self.small_bytes(),
                order: (Reverse(size), since),
                account: id,
                bytes,
                place,
            });
        }
        let count = self.connections.len();
        let is_overdue = self.queue.values().any(|it| now.since(it.since) >= OVERDUE);
        for (position, connection) in &self.connections {
            if self.is_leaving(now, connection.account) {
                usage = usage.without(connection, connection.bytes);
                continue;
            }
            let is_crowded = self.owners[connection.owner].connections > count / 16;
            let (mut tier, is_spared) =
                self.tier(now, connection, activities[position], is_crowded);
            // A flood may ignore GOAWAY, so that each round of draining it takes `RELEASE_TIMEOUT`.
            if is_overdue && connection.is_guest && tier == Tier::Idle {
                tier = Tier::Guest;
            }
            // Guests are ordered by what their whole address holds, in thirty-seconds of the
            // budget, so that a flood from one address goes first. Idle trusted connections all
            // get size 0, and so are ordered by age alone.
            let size = if connection.is_guest {
                self.owners[connection.owner].bytes / self.small_bytes().max(1)
            } else {
                connection.bytes * usize::from(tier != Tier::Idle)
            };
            candidates.push(Candidate {
                tier,
                is_spared,
                order: (Reverse(size), connection.since),
                account: connection.account,
                // A connection that still waits for its memory has none to give.
                bytes: connection.bytes * usize::from(places[connection.account.0].is_none()),
                place: None,
            });
        }
        (candidates, usage)
    }

    /// The tier of a connection, and whether it [is spared](Candidate::is_spared). `is_crowded` is
    /// whether its owner has over a sixteenth of all connections.
    fn tier(
        &self,
        now: Instant,
        connection: &Connection,
        activity: Activity,
        is_crowded: bool,
    ) -> (Tier, bool) {
        let is_new = now.since(connection.since) < self.grace;
        // Unless a connection is established, streams that wait for memory leave it idle.
        let waiting = activity.waiting_streams * usize::from(!connection.is_established);
        let is_idle = connection.requests == waiting && !is_new;
        // A handshake takes several round trips, so a guest gets four grace periods to start.
        let is_starting = now.since(connection.since) < self.grace * 4;
        let own = &self.accounts[connection.account.0];
        let ignores_goaway = own.evicted_at.is_some();
        // A new guest's requests may hold more, because they may yet turn out to have a login.
        let bytes_max = if is_new { self.level(4) } else { LARGE_BYTES };
        let is_large = own.bytes > LARGE_BYTES || connection.bytes > bytes_max;
        let (is_guest, is_multiplexed) = (connection.is_guest, connection.is_multiplexed);
        if is_guest && (is_large || ignores_goaway) {
            (Tier::Guest, false)
        } else if is_idle && !ignores_goaway && (is_multiplexed || !is_guest) {
            (Tier::Idle, false)
        } else if is_new && is_multiplexed && connection.requests == 0 {
            // Its first request may be on the way, and its client would reconnect at once.
            (Tier::Busy, true)
        } else if is_guest && is_crowded && !is_starting && !activity.is_served {
            (Tier::Guest, false)
        } else if !is_guest && activity.unread_bytes > connection.bytes / 2 {
            (Tier::Stalled, activity.unread_bytes <= self.small_bytes())
        } else {
            (Tier::Busy, !is_guest)
        }
    }

    /// What `usage` would be after evicting `candidate`. One that is already leaving frees nothing.
    fn usage_without(&self, now: Instant, mut usage: Usage, candidate: &Candidate) -> Usage {
        let (id, connection) = (candidate.account, self.connection(candidate.account));
        if self.is_leaving(now, id) || self.is_leaving(now, connection.account) {
            return usage;
        }
        if usage.freed.owner == Some(connection.owner) {
            usage.freed.owner_bytes += candidate.bytes;
        }
        usage.freed.upload_bytes += self.accounts[id.0].upload_bytes;
        usage.without(connection, candidate.bytes)
    }

    /// Whether an account was evicted so recently that its memory still counts as being freed.
    fn is_evicted(&self, now: Instant, id: AccountId) -> bool {
        let evicted_at = self.accounts[id.0].evicted_at;
        evicted_at.is_some_and(|at| now.since(at) < RELEASE_TIMEOUT)
    }

    fn is_leaving(&self, now: Instant, id: AccountId) -> bool {
        self.accounts[id.0].is_finished || self.is_evicted(now, id)
    }

    /// Counts one more forced reconnect, and returns `false` instead if the rate limit forbids it.
    fn take_goaway_slot(&mut self, now: Instant) -> bool {
        let next = self.timers.goaway_clock.max(now) + GOAWAY_INTERVAL;
        let is_allowed = next.since(now) <= GOAWAY_BURST;
        if is_allowed {
            self.timers.goaway_clock = next;
        }
        is_allowed
    }

    fn search_pause(&self) -> Duration {
        let accounts = u32::try_from(self.accounts.len()).unwrap_or(u32::MAX);
        (PAUSE_PER_ACCOUNT * accounts).min(PAUSE_MAX)
    }
}
