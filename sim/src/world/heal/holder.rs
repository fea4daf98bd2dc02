//! Holders, which renew their timers as real clients do. Scenarios check that the timers survive.

use std::time::Duration;

use quorate_core::session::Renewal;
use quorate_core::store::v3::{Call, Reply, Request};
use quorate_core::store::{Consistency, Content, Operation, Path, Store, When};

use super::Cluster;
use super::probe::read;
use crate::check::Verdict;
use crate::check::consistency::linearizability::Invocation;
use crate::check::model::Lease;
use crate::env::clock::Time;
use crate::make::{self, command};

#[derive(Clone, Copy, Debug)]
pub(super) struct Timer {
    id: i64,
    pub(super) is_lease: bool,
    pub(super) ttl: Duration,
}

impl Timer {
    /// The key, or for a lease the path that stands for it in the checkers' model.
    pub(super) fn path(self) -> Path {
        if self.is_lease {
            Lease::label(self.id)
        } else {
            Path::root().child(format!("_held{:x}", self.id).as_bytes())
        }
    }

    /// Creates or renews the timer. `serial` makes the request unique.
    pub(super) fn write(self, is_grant: bool, serial: u64) -> Invocation {
        let (id, ttl) = (self.id, self.ttl.as_secs().cast_signed());
        match (self.is_lease, is_grant) {
            (true, true) => call(Some(serial), Request::Grant { id, ttl }),
            (true, false) => call(None, Renewal::new(vec![id]).request()),
            (false, _) => {
                let content = Content::Value(format!("held {serial}").as_str().into());
                let when = if is_grant { When::Always } else { When::Exists };
                write(make::put(self.path(), content, when, Some(self.ttl)))
            }
        }
    }

    /// A request for its remaining time. For a lease, that is always linearizable.
    pub(super) fn read(self, consistency: Consistency) -> Invocation {
        if self.is_lease {
            call(None, self.time_to_live())
        } else {
            read(self.path(), consistency)
        }
    }

    pub(super) fn exists_in(self, store: &Store) -> bool {
        if !self.is_lease {
            return store.get(&self.path(), false).is_ok();
        }
        let reply = read_now(store, self.time_to_live());
        // As in etcd, a lease that does not exist has a TTL of -1.
        !matches!(reply, Some(Reply::TimeToLive { ttl: -1, .. }))
    }

    const fn time_to_live(self) -> Request {
        Request::TimeToLive {
            id: self.id,
            keys: false,
        }
    }
}

/// A client that renews a timer after a third of its TTL, and retries until that succeeds.
#[derive(Clone, Debug)]
pub(super) struct Holder {
    pub(super) client: usize,
    pub(super) timer: Timer,
    pause_max: Duration,
    pub(super) is_granted: bool,
    pub(super) is_failing: bool,
    attempts: usize,
    attempted: Time,
    next_attempt: Time,
}

impl Holder {
    pub(super) const fn new(client: usize, timer: Timer, pause_max: Duration) -> Self {
        Self {
            client,
            timer,
            pause_max,
            is_granted: false,
            is_failing: false,
            attempts: 0,
            attempted: Time(0),
            next_attempt: Time(0),
        }
    }

    pub(super) fn on_success(&mut self) {
        if std::mem::take(&mut self.is_failing) {
            self.is_granted = true;
            self.next_attempt = self.attempted + self.timer.ttl / 3;
        }
    }

    /// Ends the last attempt, and sends the next if it is due after an `outage` this long.
    pub(super) fn renew(&mut self, cluster: &mut Cluster<'_>, outage: Duration) -> Verdict {
        cluster.abandon(self.client)?;
        if cluster.ctx.now < self.next_attempt {
            return Ok(());
        }
        let voters = cluster.roster.voters();
        let next = voters[(self.client + self.attempts + 1) % voters.len()];
        self.send(cluster, next, outage);
        Ok(())
    }

    /// Renews at one member, and waits for each response, as a client with a stream does.
    pub(super) fn renew_at(&mut self, cluster: &mut Cluster<'_>, node_index: usize) {
        if cluster.clients[self.client].pending.is_none() && cluster.ctx.now >= self.next_attempt {
            self.send(cluster, node_index, Duration::ZERO);
        }
    }

    fn send(&mut self, cluster: &mut Cluster<'_>, next: usize, outage: Duration) {
        self.attempts += 1;
        // T11 assumes that a retrying client finds a working member in time.
        let leader = cluster.nodes.leader().filter(|_| self.is_failing);
        // The attempt and the client together make the request unique.
        let serial = ((self.attempts << 8) + self.client) as u64;
        let request = self.timer.write(!self.is_granted, serial);
        cluster.send_request(self.client, request, leader.unwrap_or(next));
        (self.is_failing, self.attempted) = (true, cluster.ctx.now);
        // gRPC multiplies its delay by 1.6, so the next is 0.6 times the sum of the earlier ones.
        self.next_attempt = cluster.ctx.now + (outage * 3 / 5).min(self.pause_max);
    }
}

impl Cluster<'_> {
    pub(super) fn timer(&self, number: u64, prefers_lease: bool, ttl: Duration) -> Timer {
        let is_lease = prefers_lease && self.ctx.options.run.has_v3;
        Timer {
            // An arbitrary base, which sets these IDs apart from those of the workload.
            id: 0x401d_0000 + number.cast_signed(),
            is_lease,
            ttl: if is_lease {
                // Leases have whole seconds, so round up.
                Duration::from_secs(ttl.as_secs() + 1)
            } else {
                ttl
            },
        }
    }
}

pub(super) fn write(operation: Operation) -> Invocation {
    Invocation::Write(command(operation).into())
}

/// The checkers recognize a v3 write in the log by its user name, which is made from `serial`.
pub(super) fn call(serial: Option<u64>, request: Request) -> Invocation {
    let user = serial.map(|serial| format!("holder.{serial}"));
    write(Operation::V3(Box::new(Call { user, request })))
}

/// Reads a store, not the model, because a run must behave the same when the checkers are off.
pub(super) fn read_now(store: &Store, request: Request) -> Option<Reply> {
    let outcome = store.read_v3(&request.into());
    outcome
        .evaluate(|_| unreachable!("leases need no history"))
        .0
        .ok()
}
