//! Tracks the memory and activity of each connection, and selects the connections to evict when the
//! connection limit or the memory budget is reached.
//!
//! The victim is the oldest idle connection of the client that holds the most in idle connections.
//! A client that holds less than the requester is spared.
//!
//! A connection is *trusted* once it has carried a request of an authenticated user, or a request
//! for data while authentication is off. An untrusted connection can also be evicted while it is
//! busy, and its activity does not reset its age. Otherwise a client without a login could lock out
//! root by keeping its connections busy.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use quorate_core::session::{Holder, MemoryBudget};
use tokio::sync::Notify;
use tokio::time::Instant;

/// Clients whose memory differs by less than this are equally large, so that age decides.
const SIZE_STEP_BYTES: usize = 256 << 10;

/// A connection that holds more is itself a cause of the shortage, and may evict few others.
const MODEST_BYTES_MAX: usize = 512 << 10;

/// The most connections that are considered to make room for one charge.
const VICTIMS_MAX: usize = 512;

/// A search for the largest connections visits all of them, so refusals must not each cause one.
const SEARCH_INTERVAL: Duration = Duration::from_millis(100);

/// The client to which a connection belongs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Owner {
    Address(IpAddr),
    User(Arc<str>),
    Root,
}

/// The connections of one set of listeners, and their memory.
#[derive(Debug)]
pub(super) struct Occupancy {
    pub(super) memory: MemoryBudget,
    connections: BTreeMap<u64, Entry>,
    /// The connections by owner. No group is empty.
    groups: BTreeMap<Owner, Group>,
    last_id: u64,
    /// When [`Self::evict_largest_for`] last found no connection to evict.
    searched_at: Option<Instant>,
}

#[derive(Debug)]
struct Entry {
    owner: Owner,
    /// Whether it has carried a request of a user, or one for data while authentication is off.
    is_trusted: bool,
    /// The requests that are not waiting for their client's input.
    working: usize,
    /// When it was accepted, or, if it is trusted, when it last became idle or busy.
    since: Instant,
    /// The bytes that this connection holds, by holder. No size is zero.
    holdings: Vec<(Holder, usize)>,
    bytes: usize,
    close: Arc<Notify>,
}

/// The connections of one owner.
#[derive(Debug, Default)]
struct Group {
    idle: Queue,
    busy_untrusted: Queue,
    busy_trusted: Queue,
}

#[derive(Debug, Default)]
struct Queue {
    by_age: BTreeSet<(Instant, u64)>,
    bytes: usize,
}

/// The limit that has been reached.
#[derive(Clone, Copy, Debug)]
enum Limit {
    Connections,
    Memory,
}

impl Occupancy {
    pub(super) const fn new(total_bytes: usize) -> Self {
        Self {
            memory: MemoryBudget::new(total_bytes),
            connections: BTreeMap::new(),
            groups: BTreeMap::new(),
            last_id: 0,
            searched_at: None,
        }
    }

    /// Adds an idle connection and returns its ID. `close` is notified to evict it.
    pub(super) fn add(&mut self, address: IpAddr, close: Arc<Notify>, now: Instant) -> u64 {
        self.last_id += 1;
        let entry = Entry {
            owner: Owner::Address(address),
            is_trusted: false,
            working: 0,
            since: now,
            holdings: Vec::new(),
            bytes: 0,
            close,
        };
        link(&mut self.groups, self.last_id, &entry);
        self.connections.insert(self.last_id, entry);
        self.last_id
    }

    /// Forgets a connection that has ended. Its remaining charges stay until they are released.
    pub(super) fn remove(&mut self, id: u64) {
        self.extract(id);
    }

    /// Closes a connection. Its memory counts as free at once, because its task only has to run to
    /// free it. Returns whether it was still open.
    pub(super) fn evict(&mut self, id: u64) -> bool {
        let Some(entry) = self.extract(id) else {
            return false;
        };
        for (holder, bytes) in &entry.holdings {
            self.memory.release(holder, *bytes);
        }
        entry.close.notify_one();
        true
    }

    /// Marks a connection as trusted. It belongs to its first user from then on.
    pub(super) fn trust(&mut self, id: u64, owner: Owner, now: Instant) {
        self.relink(id, |entry| {
            (entry.is_trusted, entry.since) = (true, now);
            if let Owner::Address(_) = entry.owner {
                entry.owner = owner;
            }
        });
    }

    pub(super) fn is_trusted(&self, id: u64) -> bool {
        self.connections.get(&id).is_some_and(|it| it.is_trusted)
    }

    /// Reports that the server has begun or ceased to work on a request of a connection.
    pub(super) fn set_working(&mut self, id: u64, is_working: bool, now: Instant) {
        let Some(entry) = self.connections.get_mut(&id) else {
            return;
        };
        let working = if is_working {
            entry.working + 1
        } else {
            entry.working.saturating_sub(1)
        };
        if (working == 0) == (entry.working == 0) {
            entry.working = working;
            return;
        }
        self.relink(id, |entry| {
            entry.working = working;
            if entry.is_trusted {
                entry.since = now;
            }
        });
    }

    /// See [`MemoryBudget::take`].
    pub(super) fn take(&mut self, id: u64, holder: &Holder, bytes: usize) -> bool {
        let is_taken = self.memory.take(holder, bytes);
        if is_taken {
            self.update_holding(id, holder, |held| held + bytes);
        }
        is_taken
    }

    /// See [`MemoryBudget::take_free`].
    pub(super) fn take_free(&mut self, id: u64, holder: &Holder, bytes: usize) -> bool {
        let is_taken = self.memory.take_free(holder, bytes);
        if is_taken {
            self.update_holding(id, holder, |held| held + bytes);
        }
        is_taken
    }

    /// See [`MemoryBudget::force`].
    pub(super) fn force(&mut self, id: u64, holder: &Holder, bytes: usize) {
        self.memory.force(holder, bytes);
        self.update_holding(id, holder, |held| held + bytes);
    }

    /// See [`MemoryBudget::release`].
    pub(super) fn release(&mut self, id: u64, holder: &Holder, bytes: usize) {
        self.memory.release(holder, bytes);
        self.update_holding(id, holder, |held| held.saturating_sub(bytes));
    }

    /// Evicts other connections until `bytes` are within the holder's share, takes them, and
    /// returns the number of victims. Evicts nothing if that would not be enough.
    ///
    /// Busy untrusted connections are evicted for a trusted one, and for an `is_urgent` charge.
    /// They are not evicted for each other, or their clients would evict each other forever.
    pub(super) fn take_by_evicting(
        &mut self,
        id: u64,
        holder: &Holder,
        bytes: usize,
        is_urgent: bool,
    ) -> Option<usize> {
        let own = self.connections.get(&id)?;
        let is_modest = own.bytes <= MODEST_BYTES_MAX;
        if !is_modest && !own.is_trusted {
            return None;
        }
        let evicts_busy = is_urgent || own.is_trusted;
        let candidates = candidates(&self.groups, &own.owner, Limit::Memory, evicts_busy);
        let (mut victims, mut is_taken) = (Vec::new(), false);
        for (_, victim) in candidates.take(VICTIMS_MAX) {
            let entry = &self.connections[&victim];
            if victim == id || entry.is_trusted && !is_modest {
                continue;
            }
            for (holder, bytes) in &entry.holdings {
                self.memory.release(holder, *bytes);
            }
            victims.push(victim);
            is_taken = self.memory.take(holder, bytes);
            if is_taken {
                break;
            }
        }
        // Undo the trial releases above. Only `evict` releases the victims' memory permanently.
        for victim in &victims {
            for (holder, bytes) in &self.connections[victim].holdings {
                self.memory.force(holder, *bytes);
            }
        }
        if !is_taken {
            return None;
        }
        self.update_holding(id, holder, |held| held + bytes);
        for &victim in &victims {
            self.evict(victim);
        }
        Some(victims.len())
    }

    /// While memory is scarce, evicts the largest connections without the usual delay, if `id` is a
    /// trusted connection that holds little. Returns the number of victims.
    pub(super) fn evict_largest_for(&mut self, id: u64, now: Instant) -> usize {
        let own = self.connections.get(&id);
        let is_modest = own.is_some_and(|it| it.is_trusted && it.bytes <= MODEST_BYTES_MAX);
        let is_due = self
            .searched_at
            .is_none_or(|at| now >= at + SEARCH_INTERVAL);
        if !is_modest || !is_due || !self.memory.is_scarce() {
            return 0;
        }
        let victims = self.memory.evictions().into_iter();
        let closed = victims.filter(|&it| it != id && self.evict(it)).count();
        self.searched_at = (closed == 0).then_some(now);
        closed
    }

    /// The connection to evict for a new one from `address` at the connection limit: the time from
    /// which its age counts, and its ID.
    pub(super) fn victim_for(&self, address: IpAddr) -> Option<(Instant, u64)> {
        let own = Owner::Address(address);
        let first = candidates(&self.groups, &own, Limit::Connections, true).next();
        // One client's watches must not lock out all other clients.
        first.or_else(|| {
            let size = |group: &Group| group.size(Limit::Connections);
            let own_size = self.groups.get(&own).map_or(0, size);
            let largest = self.groups.values().max_by_key(|it| size(it))?;
            let oldest = largest.busy_trusted.by_age.first().copied();
            oldest.filter(|_| size(largest) > own_size + 1)
        })
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.connections.is_empty() && self.groups.is_empty()
    }

    fn update_holding(&mut self, id: u64, holder: &Holder, change: impl FnOnce(usize) -> usize) {
        let Some(entry) = self.connections.get_mut(&id) else {
            return;
        };
        let position = entry.holdings.iter().position(|it| it.0 == *holder);
        let old = position.map_or(0, |it| entry.holdings[it].1);
        let new = change(old);
        match (position, new) {
            (None, 0) => {}
            (None, _) => entry.holdings.push((holder.clone(), new)),
            (Some(position), 0) => drop(entry.holdings.swap_remove(position)),
            (Some(position), _) => entry.holdings[position].1 = new,
        }
        entry.bytes = entry.bytes + new - old;
        if let Some(group) = self.groups.get_mut(&entry.owner) {
            let queue = group.queue_of(entry);
            queue.bytes = queue.bytes + new - old;
        }
    }

    fn relink(&mut self, id: u64, change: impl FnOnce(&mut Entry)) {
        if let Some(entry) = self.connections.get_mut(&id) {
            unlink(&mut self.groups, id, entry);
            let owner = entry.owner.clone();
            change(entry);
            link(&mut self.groups, id, entry);
            if owner != entry.owner {
                self.prune(&owner);
            }
        }
    }

    fn extract(&mut self, id: u64) -> Option<Entry> {
        let entry = self.connections.remove(&id)?;
        unlink(&mut self.groups, id, &entry);
        self.prune(&entry.owner);
        Some(entry)
    }

    fn prune(&mut self, owner: &Owner) {
        let group = self.groups.get(owner);
        if group.is_some_and(|it| it.size(Limit::Connections) == 0) {
            self.groups.remove(owner);
        }
    }
}

fn link(groups: &mut BTreeMap<Owner, Group>, id: u64, entry: &Entry) {
    let group = groups.entry(entry.owner.clone()).or_default();
    let queue = group.queue_of(entry);
    queue.by_age.insert((entry.since, id));
    queue.bytes += entry.bytes;
}

fn unlink(groups: &mut BTreeMap<Owner, Group>, id: u64, entry: &Entry) {
    if let Some(group) = groups.get_mut(&entry.owner) {
        let queue = group.queue_of(entry);
        queue.by_age.remove(&(entry.since, id));
        queue.bytes -= entry.bytes;
    }
}

/// The connections that `own` may evict, in order.
fn candidates<'a>(
    groups: &'a BTreeMap<Owner, Group>,
    own: &Owner,
    limit: Limit,
    evicts_busy: bool,
) -> impl Iterator<Item = (Instant, u64)> + use<'a> {
    let step = match limit {
        Limit::Connections => 1,
        Limit::Memory => SIZE_STEP_BYTES,
    };
    let is_address = |owner: &Owner| matches!(owner, Owner::Address(_));
    let own_size = groups.get(own).map_or(0, |it| it.size(limit));
    // An unauthenticated client can have many addresses, so a user is compared with their sum.
    let addresses = groups.iter().filter(|(owner, _)| is_address(owner));
    let yields_to_user =
        !is_address(own) && addresses.map(|(_, it)| it.size(limit)).sum::<usize>() >= own_size;
    let queues: Vec<&Queue> = groups
        .iter()
        .filter(|(owner, group)| {
            group.size(limit) / step >= own_size / step || yields_to_user && is_address(owner)
        })
        .flat_map(|(_, group)| {
            [
                Some(&group.idle),
                evicts_busy.then_some(&group.busy_untrusted),
            ]
        })
        .flatten()
        .collect();
    let rank = |(position, queue): (usize, &&Queue)| {
        let oldest = *queue.by_age.first()?;
        Some((queue.size(limit) / step, Reverse(oldest), position))
    };
    let mut largest: BinaryHeap<_> = queues.iter().enumerate().filter_map(rank).collect();
    std::iter::from_fn(move || Some(queues[largest.pop()?.2]))
        .flat_map(|queue| queue.by_age.iter().copied())
}

impl Group {
    const fn queue_of(&mut self, entry: &Entry) -> &mut Queue {
        match (entry.working, entry.is_trusted) {
            (0, _) => &mut self.idle,
            (_, false) => &mut self.busy_untrusted,
            (_, true) => &mut self.busy_trusted,
        }
    }

    fn size(&self, limit: Limit) -> usize {
        self.idle.size(limit) + self.busy_untrusted.size(limit) + self.busy_trusted.size(limit)
    }
}

impl Queue {
    fn size(&self, limit: Limit) -> usize {
        match limit {
            Limit::Connections => self.by_age.len(),
            Limit::Memory => self.bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorate_core::session::Class;

    use super::*;
    use crate::parse_work::Random;

    const TOTAL: usize = 16 << 20;
    const BYTES: usize = 64 << 10;

    struct Fixture {
        occupancy: Occupancy,
        now: Instant,
    }

    fn address(host: u8) -> IpAddr {
        [10, 0, 0, host].into()
    }

    fn holder(host: u8, id: u64) -> Holder {
        Holder::new(Class::Ordinary, Some(host.to_string().into()), id)
    }

    impl Fixture {
        fn new() -> Self {
            Self {
                occupancy: Occupancy::new(TOTAL),
                now: Instant::now(),
            }
        }

        fn tick(&mut self) -> Instant {
            self.now += Duration::from_secs(1);
            self.now
        }

        fn connect(&mut self, host: u8) -> u64 {
            let now = self.tick();
            self.occupancy.add(address(host), Arc::default(), now)
        }

        fn watch(&mut self, id: u64, is_trusted: bool) {
            let now = self.tick();
            self.occupancy.set_working(id, true, now);
            if is_trusted {
                let owner = self.occupancy.connections[&id].owner.clone();
                self.occupancy.trust(id, owner, now);
            }
        }

        /// Connects until the share of `host` is used up. The last connection holds nothing.
        fn fill(&mut self, host: u8) -> Vec<u64> {
            let mut ids = Vec::new();
            loop {
                let id = self.connect(host);
                ids.push(id);
                if !self.occupancy.take(id, &holder(host, id), BYTES) {
                    return ids;
                }
            }
        }

        fn victim_for(&self, host: u8) -> Option<u64> {
            self.occupancy.victim_for(address(host)).map(|it| it.1)
        }

        fn is_open(&self, id: u64) -> bool {
            self.occupancy.connections.contains_key(&id)
        }
    }

    #[test]
    fn the_oldest_idle_connection_of_the_largest_client_is_evicted() {
        let mut it = Fixture::new();
        let _small = it.connect(1);
        let [watching, active, idle, _newest] = [(); 4].map(|()| it.connect(2));
        it.watch(watching, true);
        it.watch(active, true);
        let now = it.tick();
        it.occupancy.set_working(active, false, now);
        for host in 1..=3 {
            assert_eq!(it.victim_for(host), Some(idle));
        }
    }

    #[test]
    fn trusted_watches_are_evicted_only_for_a_smaller_client() {
        let mut it = Fixture::new();
        let watching = [(); 4].map(|()| it.connect(1));
        for id in watching {
            it.watch(id, true);
        }
        assert_eq!(it.victim_for(1), None);
        assert_eq!(it.victim_for(2), Some(watching[0]));
        let newcomer = it.connect(2);
        assert_eq!(it.victim_for(1), None);
        assert_eq!(it.victim_for(3), Some(newcomer));
    }

    #[test]
    fn activity_does_not_protect_a_client_without_a_login() {
        let mut it = Fixture::new();
        let busy = [(); 3].map(|()| it.connect(1));
        let _root = it.connect(1);
        for id in busy.into_iter().rev() {
            it.watch(id, false);
        }
        assert_eq!(it.victim_for(1), Some(busy[0]));
    }

    #[test]
    fn memory_is_taken_from_idle_connections_only_if_that_is_enough() {
        let mut it = Fixture::new();
        let small = it.connect(1);
        assert!(it.occupancy.take(small, &holder(1, small), BYTES));
        let ids = it.fill(2);
        let (last, used) = (ids[ids.len() - 1], it.occupancy.memory.used());
        let mut take =
            |bytes| (it.occupancy).take_by_evicting(last, &holder(2, last), bytes, false);
        assert_eq!(take(TOTAL), None);
        assert_eq!(take(BYTES), Some(1));
        assert!(it.is_open(small) && !it.is_open(ids[0]) && it.is_open(ids[1]));
        assert_eq!(it.occupancy.memory.used(), used);
    }

    #[test]
    fn busy_guests_yield_their_memory_to_logins_but_not_to_each_other() {
        for (is_trusted, is_urgent, expected) in [
            (false, false, None),
            (false, true, Some(1)),
            (true, true, None),
        ] {
            let mut it = Fixture::new();
            let ids = it.fill(1);
            for &id in &ids {
                it.watch(id, is_trusted);
            }
            let id = it.connect(1);
            let taken = (it.occupancy).take_by_evicting(id, &holder(1, id), BYTES, is_urgent);
            assert_eq!(taken, expected);
        }
    }

    #[test]
    fn a_large_user_gets_memory_from_many_small_addresses() {
        let mut it = Fixture::new();
        let (user, now) = (it.connect(0), it.tick());
        it.occupancy.trust(user, Owner::User("user".into()), now);
        it.occupancy.force(user, &holder(0, user), 16 * BYTES);
        for host in 1..=176 {
            let id = it.connect(host);
            it.occupancy.force(id, &holder(host, id), BYTES);
        }
        assert!(!it.occupancy.take(user, &holder(0, user), BYTES));
        let taken = (it.occupancy).take_by_evicting(user, &holder(0, user), BYTES, false);
        assert!(taken.is_some() && !it.is_open(user + 1));
    }

    #[test]
    fn random_operations_keep_the_sums_equal_and_leave_nothing() {
        for seed in 0..20 {
            let (mut it, mut random) = (Fixture::new(), Random(seed));
            let mut held = Vec::new();
            for _ in 0..2000 {
                let (host, now) = ([1, 2, 3][random.below(3)], it.tick());
                let ids: Vec<_> = it.occupancy.connections.keys().copied().collect();
                let Some(&id) = ids.get(random.below(ids.len() + 4)) else {
                    it.connect(host);
                    continue;
                };
                let (holder, bytes) = (holder(host, id), random.below(4 * BYTES));
                let occupancy = &mut it.occupancy;
                match random.below(8) {
                    0 if host == 1 => occupancy.trust(id, Owner::Root, now),
                    1 => occupancy.set_working(id, host == 1, now),
                    2 if !held.is_empty() => {
                        let (id, holder, bytes) = held.swap_remove(random.below(held.len()));
                        occupancy.release(id, &holder, bytes);
                    }
                    _ if occupancy.take(id, &holder, bytes)
                        || (occupancy.take_by_evicting(id, &holder, bytes, true)).is_some() =>
                    {
                        held.push((id, holder, bytes));
                    }
                    _ => {}
                }
                let groups = occupancy.groups.values();
                let sum: usize = groups.map(|group| group.size(Limit::Memory)).sum();
                assert_eq!(sum, occupancy.memory.used(), "seed {seed}");
                assert!(sum <= TOTAL, "seed {seed}");
            }
            for (id, holder, bytes) in held {
                it.occupancy.release(id, &holder, bytes);
            }
            for id in 0..=it.occupancy.last_id {
                it.occupancy.remove(id);
            }
            assert!(it.occupancy.is_empty() && it.occupancy.memory.used() == 0);
        }
    }
}
