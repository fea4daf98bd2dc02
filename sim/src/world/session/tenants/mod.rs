//! The *tenants*: clients that meet every limit of a member's server (K11). A call gets its memory
//! from the client budget, waits for its rates, reserves its quotas, waits in the write window, and
//! then takes the path of all other requests. Meanwhile, an operator keeps changing the rules.
//!
//! Most calls end before they reach the replica, as a read or a refused write does, because a
//! replicated write costs a hundred times as much to simulate.

mod crowd;
mod memory;
mod quotas;
mod rates;
mod window;

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_core::store::{Operation, Store};
use quorate_core::{Duration, Instant};

use super::link::{Link, Outgoing};
use super::{SessionEvent, Tasks, bursts};
use crate::check::consistency::linearizability::Invocation;
use crate::check::session::Submission;
use crate::check::{Verdict, Violation};
use crate::faults::kind::Fault;
use crate::make::command;
use crate::marks::Mark;
use crate::rng::Draw;
use crate::workload::tenants::{TenantCall, rule_edit};
use crowd::Budget;
use quotas::Reservations;
use rates::Limiter;
use window::Window;

const TICK: Duration = Duration::from_millis(100);

/// The limits of one process, and the calls within them. Calls are named by their tenant.
#[derive(Debug)]
pub(super) struct Server {
    link: Link,
    budget: Budget,
    limiter: Limiter,
    reservations: Reservations,
    window: Window,
    has_canceled_waiter: bool,
    calls: BTreeMap<usize, TenantCall>,
    submitted: BTreeMap<u64, usize>,
    /// The calls that end at the next tick, with the replica's result if they had one.
    ending: Vec<(usize, Option<Submission>)>,
}

impl Server {
    pub(super) fn on_response(&mut self, operation: u64, response: &Submission) {
        let tenant = self.submitted.remove(&operation);
        (self.ending).extend(tenant.map(|it| (it, Some(response.clone()))));
    }

    fn tick(&mut self, now: Instant, store: &Store, draw: &mut Draw) -> Verdict {
        let older = std::mem::replace(&mut self.link.auth, Arc::clone(store.auth()));
        self.limiter.configure(now, store.auth(), &older)?;
        if let Some(tenant) = self.window.pick_waiter(draw) {
            self.has_canceled_waiter = true;
            self.ending.push((tenant, None));
        }
        for (tenant, result) in std::mem::take(&mut self.ending) {
            self.window.release(tenant)?;
            self.budget.respond(tenant);
            self.reservations.release(tenant, result.as_ref())?;
            self.limiter.on_response(now, tenant, draw.skewed(300))?;
        }
        let mut verdicts = self.limiter.poll(now, draw)?;
        self.budget.tick(now, draw)?;
        for tenant in std::mem::take(&mut self.budget.admitted) {
            let call = TenantCall::random(self.link.next_id(), draw);
            let verdict = self.limiter.pace(now, tenant, &call, store.auth(), draw)?;
            verdicts.extend(verdict.map(|it| (tenant, it)));
            self.calls.insert(tenant, call);
        }
        let mut passed = self.window.grant()?;
        for (tenant, is_admitted) in verdicts {
            let write = self.calls.remove(&tenant).and_then(TenantCall::into_write);
            let write = match write.filter(|_| is_admitted) {
                Some(write) => self.reservations.reserve(store, tenant, write)?,
                None => None,
            };
            let Some(write) = write else {
                self.ending.push((tenant, None));
                continue;
            };
            passed.extend(
                self.window
                    .enter(store, tenant, write)?
                    .map(|it| (tenant, it)),
            );
            passed.extend(self.window.grant()?);
        }
        for (tenant, write) in passed {
            if draw.one_in(4) {
                let operation = self.submit(write);
                self.submitted.insert(operation, tenant);
            } else {
                self.ending.push((tenant, None));
            }
        }
        if draw.one_in(if older.rules().len() < 3 { 8 } else { 60 })
            && let Some(edit) = rule_edit(store.auth(), draw)
        {
            self.submit(Operation::Authorize(vec![edit]));
        }
        Ok(())
    }

    fn submit(&mut self, write: Operation) -> u64 {
        let (operation, write) = (self.link.next_id(), command(write).into());
        (self.link).post(Outgoing::Submit(operation, Invocation::Write(write)));
        operation
    }
}

impl Tasks<'_> {
    pub(super) fn schedule_tenants(&mut self) {
        if self.ctx.options.intensities.of(Fault::TENANTS) > 0 {
            self.schedule_session(self.ctx.now + TICK, SessionEvent::Tenants);
        }
    }

    pub(super) fn step_tenants(&mut self, node_index: usize) -> Result<Vec<Outgoing>, Violation> {
        if !self.serves_sessions(node_index) {
            return Ok(Vec::new());
        }
        let draw = &mut self.sessions.draw();
        let now = self.nodes[node_index].clock.read(self.ctx.now);
        let is_first = self.sessions.servers.is_empty();
        if !self.sessions.servers.contains_key(&node_index) {
            self.ctx.faults.counters.count(Fault::TENANTS);
            let server = Server {
                link: self.new_link(node_index, draw).1,
                budget: Budget::new(now, draw),
                limiter: Limiter::new(draw),
                reservations: Reservations::default(),
                window: Window::new(draw),
                has_canceled_waiter: false,
                calls: BTreeMap::new(),
                submitted: BTreeMap::new(),
                ending: Vec::new(),
            };
            self.sessions.servers.insert(node_index, server);
        }
        let server = (self.sessions.servers.get_mut(&node_index)).expect("it was just started");
        let verdict = server.tick(now, self.nodes.replica(node_index).store(), draw);
        (self.checks).cover_if(server.has_canceled_waiter, Mark::WaitingWriteCanceled);
        // The drill shares nothing with the members, so a few of them in a run are enough.
        if is_first && self.checks.is_enabled() {
            bursts::run(draw)?;
        }
        match verdict {
            Err(violation) if self.checks.is_enabled() => {
                Err(Violation::new(violation.id, &[node_index], violation.what))
            }
            Ok(()) | Err(_) => Ok(server.link.outgoing.take()),
        }
    }
}
