//! Drives core's write window as the server does, and checks it (B17): the next permits go to the
//! client that holds the least, as soon as they fit. A write keeps them until the replica responds.
//!
//! The window has only a few permits, so that the tenants' writes wait.

use std::collections::BTreeMap;

use quorate_core::session::{Claim, FairQueue, WriteWeight};
use quorate_core::store::v3::{Op, Request};
use quorate_core::store::{Operation, Store};

use crate::check::{Verdict, Violation, ensure};
use crate::make::command;
use crate::rng::Draw;

/// The client whose first write never waits.
const ROOT: usize = 0;

#[derive(Debug)]
pub(super) struct Window {
    /// Its owners are clients, and its handles tenants.
    queue: FairQueue<usize, usize>,
    shared: usize,
    spare: usize,
    /// By tenant.
    writes: BTreeMap<usize, Write>,
    arrivals: u64,
}

#[derive(Debug)]
struct Write {
    claim: Claim<usize>,
    /// `None` if it has passed an uncontended window, and so counts for no client.
    client: Option<usize>,
    arrival: u64,
    /// The write itself, until it has its permits.
    waiting: Option<Operation>,
}

impl Window {
    pub(super) fn new(draw: &mut Draw) -> Self {
        let (shared, spare) = *draw.pick(&[(1, 0), (2, 1), (4, 2)]);
        Self {
            queue: FairQueue::new(shared, spare, ROOT),
            shared,
            spare,
            writes: BTreeMap::new(),
            arrivals: 0,
        }
    }

    /// Returns the write if it passes at once. Otherwise [`Self::grant`] will.
    pub(super) fn enter(
        &mut self,
        store: &Store,
        tenant: usize,
        write: Operation,
    ) -> Result<Option<Operation>, Violation> {
        let Some(permits) = permits(store, &write)? else {
            return Ok(Some(write));
        };
        let is_free = self.waiters().next().is_none() && self.used() + permits <= self.shared / 2;
        let uncontended = self.queue.take_uncontended(permits);
        self.ensure(uncontended.is_some() == is_free, "misjudges contention")?;
        // Three tenants belong to one client.
        let client = tenant / 3;
        let (claim, client, waiting, passed) = match uncontended {
            Some(claim) => (claim, None, None, Some(write)),
            None => (
                self.queue.request(client, permits, tenant),
                Some(client),
                Some(write),
                None,
            ),
        };
        self.ensure(
            claim.permits() == permits.min(self.shared),
            "changes a claim",
        )?;
        self.arrivals += 1;
        let write = Write {
            claim,
            client,
            arrival: self.arrivals,
            waiting,
        };
        self.writes.insert(tenant, write);
        Ok(passed)
    }

    /// Returns the writes that get their permits now, with their tenants.
    pub(super) fn grant(&mut self) -> Result<Vec<(usize, Operation)>, Violation> {
        let mut granted = Vec::new();
        while let Some(tenant) = self.queue.grant_next() {
            let is_due = self.next_in_turn().contains(&(tenant, true));
            self.ensure(is_due, &format!("grants tenant {tenant} out of turn"))?;
            let write = self
                .writes
                .get_mut(&tenant)
                .and_then(|it| it.waiting.take());
            granted.extend(write.map(|it| (tenant, it)));
        }
        let next = self.next_in_turn();
        let is_stuck = !next.is_empty() && next.iter().all(|&(_, fits)| fits);
        self.ensure(!is_stuck, "keeps a write waiting that fits")?;
        Ok(granted)
    }

    /// A tenant whose write waits, for a client that gives up.
    pub(super) fn pick_waiter(&self, draw: &mut Draw) -> Option<usize> {
        self.waiters()
            .map(|(&tenant, _)| tenant)
            .find(|_| draw.one_in(5))
    }

    /// Ends a tenant's write, if it has one, whether or not that still waits.
    pub(super) fn release(&mut self, tenant: usize) -> Verdict {
        if let Some(write) = self.writes.remove(&tenant) {
            self.queue.release(&write.claim);
        }
        self.ensure(
            self.queue.is_empty() == self.writes.is_empty(),
            "leaks a claim",
        )
    }

    /// The tenants that may be next, each with whether its write fits.
    fn next_in_turn(&self) -> Vec<(usize, bool)> {
        let is_first = |write: &Write| {
            let mut own = self.waiters().filter(|(_, it)| it.client == write.client);
            own.all(|(_, it)| it.arrival >= write.arrival)
        };
        let firsts = Vec::from_iter(self.waiters().filter(|(_, it)| is_first(it)));
        let held = |write: &Write| self.permits_where(|it| it.client == write.client);
        let mut root = firsts.iter().filter(|(_, it)| it.client == Some(ROOT));
        if let Some(&(&tenant, _)) = root.find(|(_, it)| held(it) == 0) {
            return vec![(tenant, true)];
        }
        let least = firsts.iter().map(|(_, it)| held(it)).min();
        let limit = self.shared + if least == Some(0) { self.spare } else { 0 };
        let poorest = firsts.into_iter().filter(|(_, it)| Some(held(it)) == least);
        let fits = |write: &Write| self.used() + write.claim.permits() <= limit;
        poorest.map(|(&tenant, it)| (tenant, fits(it))).collect()
    }

    fn waiters(&self) -> impl Iterator<Item = (&usize, &Write)> {
        self.writes.iter().filter(|(_, it)| it.waiting.is_some())
    }

    fn used(&self) -> usize {
        self.permits_where(|_| true)
    }

    fn permits_where(&self, counts: impl Fn(&Write) -> bool) -> usize {
        let running = self.writes.values().filter(|it| it.waiting.is_none());
        running
            .filter(|it| counts(it))
            .map(|it| it.claim.permits())
            .sum()
    }

    fn ensure(&self, holds: bool, what: &str) -> Verdict {
        ensure(holds, "B17", &[], || format!("the window {what}: {self:?}"))
    }
}

/// A write needs a permit for each of its changes, and for each 6 KiB that all members store.
/// One that has lost all its changes to a quota passes the window.
fn permits(store: &Store, write: &Operation) -> Result<Option<usize>, Violation> {
    let whole = command(write.clone());
    let (weight, changes) = if let Operation::V3(call) = write
        && let Request::Kv(op) = &call.request
    {
        let weight = WriteWeight::of_request(&call.request);
        (
            weight.map(|it| it.measured(store, &call.request)),
            changes_max(op),
        )
    } else {
        (Some(WriteWeight::of_command(&whole)), 1)
    };
    // With so many members, the bytes of these small writes matter.
    let covers = |it: WriteWeight| it.permits(1) >= changes && it.permits(6 << 10) > it.bytes;
    ensure(weight.map_or(changes == 0, covers), "B17", &[], || {
        format!("{write:?} has up to {changes} changes, but the weight {weight:?}")
    })?;
    Ok(weight.map(|it| it.permits(3)))
}

fn changes_max(op: &Op) -> usize {
    match op {
        Op::Range(_) => 0,
        Op::Put(_) | Op::Delete(_) => 1,
        Op::Txn(txn) => {
            let [success, failure] =
                [&txn.success, &txn.failure].map(|ops| ops.iter().map(changes_max).sum::<usize>());
            success.max(failure)
        }
    }
}
