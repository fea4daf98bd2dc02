//! [`MemoryBudget`], an older way of dividing memory between clients. The server now uses
//! [`Admission`](crate::session::Admission). This one remains as part of the released API.
//!
//! An eighth of the total is reserved for root, an eighth for essential requests, and the rest is
//! shared. A connection or user may hold only a multiple of what is still free (dynamic thresholds,
//! as in a switch's packet buffer). One client alone can therefore use most of the memory, but
//! always leaves some for the next.
//!
//! Memory that is already allocated cannot be refused, so the budget can be overdrawn. It then
//! selects connections to close.

use alloc::collections::{BTreeMap, BinaryHeap};
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::time::{Duration, Instant};

/// A connection may hold this multiple of the free memory, which is two thirds if it is alone.
const CONNECTION_FACTOR: usize = 2;
/// A user may hold this multiple of the free memory, which is four fifths if it is alone.
const USER_FACTOR: usize = 4;
const SMALL_CONNECTION_DIVISOR: usize = 256;
/// How long memory may stay scarce before connections are closed.
const SCARCITY_TIMEOUT: Duration = Duration::from_secs(3);

/// Selects the reserve that a request may use besides the shared memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Class {
    /// No reserve.
    Ordinary,
    /// Probes, logins and lease keepalives.
    Essential,
    /// Users with the root role.
    Root,
}

/// The holder of some memory: one user's requests of one class on one connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder {
    user: User,
    connection: u64,
}

/// A class and a name. Without a name, only the limit per connection applies.
type User = (Class, Option<Arc<str>>);

#[derive(Clone, Debug, Default)]
struct Holdings {
    bytes: usize,
    /// No value is zero.
    by_connection: BTreeMap<u64, usize>,
}

/// The memory that the clients of one member hold.
#[derive(Clone, Debug)]
pub struct MemoryBudget {
    total: usize,
    by_class: [usize; 3],
    /// No entry is empty.
    by_user: BTreeMap<User, Holdings>,
    scarce_since: Option<Instant>,
}

impl Holder {
    /// `user` is `None` while authentication is off. Clients without a login should share one name.
    #[must_use]
    pub const fn new(class: Class, user: Option<Arc<str>>, connection: u64) -> Self {
        Self {
            user: (class, user),
            connection,
        }
    }

    /// The name of the user.
    #[must_use]
    pub fn user(&self) -> Option<&str> {
        self.user.1.as_deref()
    }
}

impl MemoryBudget {
    /// A budget of `total` bytes.
    #[must_use]
    pub const fn new(total: usize) -> Self {
        Self {
            total,
            by_class: [0; 3],
            by_user: BTreeMap::new(),
            scarce_since: None,
        }
    }

    /// Takes `bytes` if that keeps the connection and its user within their shares.
    #[must_use]
    pub fn take(&mut self, holder: &Holder, bytes: usize) -> bool {
        let Some(left) = self.free(holder.user.0).checked_sub(bytes) else {
            return false;
        };
        let (of_user, of_connection) = self.by_user.get(&holder.user).map_or((0, 0), |it| {
            let own = it.by_connection.get(&holder.connection);
            (it.bytes, own.copied().unwrap_or(0))
        });
        let is_fair = of_connection + bytes <= left.saturating_mul(CONNECTION_FACTOR)
            && (holder.user.1.is_none() || of_user + bytes <= left.saturating_mul(USER_FACTOR));
        if is_fair {
            self.force(holder, bytes);
        }
        is_fair
    }

    /// Takes `bytes` if they are free, regardless of the holder's share. A client whose watches
    /// fill its share still needs this, for one message at a time.
    #[must_use]
    pub fn take_free(&mut self, holder: &Holder, bytes: usize) -> bool {
        let is_free = bytes <= self.free(holder.user.0);
        if is_free {
            self.force(holder, bytes);
        }
        is_free
    }

    /// Counts memory that is already allocated.
    pub fn force(&mut self, holder: &Holder, bytes: usize) {
        if bytes == 0 {
            return;
        }
        self.by_class[holder.user.0 as usize] += bytes;
        let holdings = self.by_user.entry(holder.user.clone()).or_default();
        holdings.bytes += bytes;
        *holdings.by_connection.entry(holder.connection).or_default() += bytes;
    }

    /// Releases `bytes`, or all that the holder has if that is less.
    pub fn release(&mut self, holder: &Holder, bytes: usize) {
        let Some(holdings) = self.by_user.get_mut(&holder.user) else {
            return;
        };
        let Some(own) = holdings.by_connection.get_mut(&holder.connection) else {
            return;
        };
        let bytes = bytes.min(*own);
        *own -= bytes;
        if *own == 0 {
            holdings.by_connection.remove(&holder.connection);
        }
        holdings.bytes -= bytes;
        if holdings.bytes == 0 {
            self.by_user.remove(&holder.user);
        }
        self.by_class[holder.user.0 as usize] -= bytes;
        if !self.is_scarce() {
            self.scarce_since = None;
        }
    }

    /// Reports that a message has got the memory that it waited for. Memory is then scarce because
    /// clients are busy, not because they have stalled.
    pub const fn postpone_evictions(&mut self) {
        self.scarce_since = None;
    }

    /// The connections to close now. Call this regularly while memory [is scarce](Self::is_scarce).
    ///
    /// These are the largest connections of the largest users, enough to end the scarcity. They are
    /// selected once it has lasted three seconds, or at once if the total is exceeded. Small ones
    /// are spared within the total, because their clients would only reconnect and be closed again.
    pub fn poll_evictions(&mut self, now: Instant) -> Vec<u64> {
        if !self.is_scarce() {
            return Vec::new();
        }
        let since = *self.scarce_since.get_or_insert(now);
        if now.since(since) < SCARCITY_TIMEOUT && self.used() <= self.total {
            return Vec::new();
        }
        self.evictions()
    }

    /// Like [`poll_evictions`](Self::poll_evictions), without the wait. Use it when the scarcity
    /// would otherwise fail a client that holds little memory.
    pub fn evictions(&mut self) -> Vec<u64> {
        if !self.is_scarce() {
            return Vec::new();
        }
        self.scarce_since = None;
        // A max-heap of `(may be evicted, bytes, connections)`, with each user's connections as
        // `(bytes, ID)` and the largest last. A class within its reserve is exempt from eviction.
        let mut users: BinaryHeap<_> = self
            .by_user
            .iter()
            .map(|((class, _), holdings)| {
                let connections = holdings.by_connection.iter();
                let mut connections: Vec<_> = connections.map(|(&id, &it)| (it, id)).collect();
                connections.sort_unstable();
                let is_exempt = self.by_class[*class as usize] <= self.reserve(*class);
                (!is_exempt, holdings.bytes, connections)
            })
            .collect();
        // Evict until an eighth of the shared memory is free.
        let mut excess = self.shared_used() - self.shared() / 8 * 7;
        let spared_max = match self.used() > self.total {
            true => 0,
            false => self.total / SMALL_CONNECTION_DIVISOR,
        };
        let mut victims = Vec::new();
        while excess > 0
            && let Some((true, held, mut connections)) = users.pop()
        {
            // Take this user's largest connection. If that is small, the user is done.
            if let Some((bytes, connection)) = connections.pop().filter(|it| it.0 > spared_max) {
                victims.push(connection);
                excess = excess.saturating_sub(bytes);
                users.push((true, held - bytes, connections));
            }
        }
        victims
    }

    /// Whether less than a sixteenth of the shared memory is free.
    #[must_use]
    pub fn is_scarce(&self) -> bool {
        self.shared_used() > self.shared() - self.shared() / 16
    }

    /// Whether half of the shared memory is free, so that buffers may grow just to gain speed.
    #[must_use]
    pub fn is_plentiful(&self) -> bool {
        self.shared_used() <= self.shared() / 2
    }

    /// The bytes that all clients hold.
    #[must_use]
    pub fn used(&self) -> usize {
        self.by_class.iter().sum()
    }

    fn free(&self, class: Class) -> usize {
        let used = self.by_class[class as usize];
        self.shared().saturating_sub(self.shared_used()) + self.reserve(class).saturating_sub(used)
    }

    const fn reserve(&self, class: Class) -> usize {
        match class {
            Class::Ordinary => 0,
            Class::Essential | Class::Root => self.total / 8,
        }
    }

    const fn shared(&self) -> usize {
        self.total - self.reserve(Class::Essential) - self.reserve(Class::Root)
    }

    fn shared_used(&self) -> usize {
        let classes = [Class::Ordinary, Class::Essential, Class::Root];
        let excess = |class| self.by_class[class as usize].saturating_sub(self.reserve(class));
        classes.into_iter().map(excess).sum()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const TOTAL: usize = 8000;

    fn holder(class: Class, user: Option<&str>, connection: u64) -> Holder {
        Holder::new(class, user.map(Arc::from), connection)
    }

    fn ordinary(user: &str, connection: u64) -> Holder {
        holder(Class::Ordinary, Some(user), connection)
    }

    fn fill(budget: &mut MemoryBudget, holder: &Holder) -> usize {
        core::iter::from_fn(|| budget.take(holder, 1).then_some(())).count()
    }

    #[test]
    fn many_small_connections_are_refused_rather_than_closed() {
        let mut budget = MemoryBudget::new(TOTAL);
        let admitted = (0..1000).filter(|&id| budget.take(&holder(Class::Ordinary, None, id), 10));
        assert!(admitted.count() < 1000 && budget.is_scarce());
        for seconds in [0, 10] {
            let now = Instant::default() + Duration::from_secs(seconds);
            assert!(budget.poll_evictions(now).is_empty());
        }
    }

    #[test]
    fn one_connection_leaves_a_third_of_the_shared_budget_and_one_user_a_fifth() {
        let mut budget = MemoryBudget::new(TOTAL);
        assert_eq!(fill(&mut budget, &ordinary("a", 0)), 4000);
        for connection in 1..100 {
            fill(&mut budget, &ordinary("a", connection));
        }
        assert_eq!(budget.used(), 4800);
        assert_eq!(fill(&mut budget, &ordinary("b", 100)), 800);
    }

    #[test]
    fn each_reserve_stays_available_when_other_classes_exceed_their_share() {
        let mut budget = MemoryBudget::new(TOTAL);
        budget.force(&ordinary("a", 0), 2 * TOTAL);
        assert!(!budget.take(&ordinary("b", 1), 1));
        assert!(!budget.take_free(&ordinary("b", 1), 1));
        assert_eq!(fill(&mut budget, &holder(Class::Root, None, 2)), 666);
        assert_eq!(fill(&mut budget, &holder(Class::Essential, None, 0)), 666);
    }

    #[test]
    fn lasting_scarcity_closes_the_largest_connections_of_the_largest_user() {
        let mut budget = MemoryBudget::new(TOTAL);
        budget.force(&holder(Class::Root, None, 9), 1000);
        budget.force(&ordinary("small", 0), 1500);
        for (connection, bytes) in (1..=8).zip(521..) {
            budget.force(&ordinary("large", connection), bytes);
        }
        let start = Instant(0);
        assert!(budget.poll_evictions(start).is_empty());
        budget.release(&ordinary("small", 0), 1000);
        budget.force(&ordinary("small", 0), 1250);
        assert!(budget.poll_evictions(start + SCARCITY_TIMEOUT).is_empty());
        assert_eq!(budget.poll_evictions(start + 2 * SCARCITY_TIMEOUT), [8, 7]);
    }

    #[test]
    fn exceeding_the_total_closes_connections_at_once() {
        let mut budget = MemoryBudget::new(TOTAL);
        budget.force(&ordinary("a", 1), TOTAL);
        budget.force(&ordinary("a", 2), 1);
        assert_eq!(budget.poll_evictions(Instant(0)), [1]);
    }

    proptest! {
        #[test]
        fn grants_stay_within_the_total_and_releases_leave_nothing(
            steps in prop::collection::vec((0..3_usize, 0..3_usize, 0..6_u64, 0..3000_usize), 0..99)
        ) {
            let (mut budget, mut held) = (MemoryBudget::new(TOTAL), Vec::new());
            for (class, user, connection, bytes) in steps {
                let class = [Class::Ordinary, Class::Essential, Class::Root][class];
                let holder = holder(class, [None, Some("a"), Some("b")][user], connection);
                match bytes % 4 {
                    0 if !held.is_empty() => {
                        let (holder, bytes) = held.swap_remove(bytes % held.len());
                        budget.release(&holder, bytes);
                    }
                    1 if budget.take_free(&holder, bytes) => held.push((holder, bytes)),
                    2.. if budget.take(&holder, bytes) => held.push((holder, bytes)),
                    _ => {}
                }
                prop_assert_eq!(budget.used(), held.iter().map(|(_, bytes)| bytes).sum::<usize>());
                prop_assert!(budget.used() <= TOTAL && budget.shared_used() <= budget.shared());
            }
            for (holder, bytes) in held {
                budget.release(&holder, bytes);
            }
            prop_assert!(budget.used() == 0 && budget.by_user.is_empty());
        }
    }
}
