//! Runs a greedy client beside a well-behaved one, which puts and watches a single key.
//!
//! No step may exceed its bound of work (B8). The load may cause no election and no long wait for
//! the other client, and must itself be served (B9).

mod loads;

use quorate_core::replica::{Input, Output, ReplyBody};
use quorate_core::store::HistoryLost;
use quorate_core::store::v3::WatchUpdate;
use quorate_core::{Duration, Instant, RequestId, Term, WatchId};

use super::cluster::{Cluster, LATENCY, MEMBERS};
use crate::check::{Verdict, ensure};
use crate::rng::Draw;
use crate::world::drills::requests::{call, put};
use loads::{LOADS, Load};

const PHASE_MAX: Duration = Duration::from_secs(30);
const PUT_INTERVAL: Duration = Duration::from_millis(20);

/// The well-behaved client's IDs are above those of the loads.
const OWN_ID: u64 = 1 << 32;
const OWN_KEY: &str = "/own";

pub(super) fn run(mut draw: Draw) -> Verdict {
    let load = *draw.pick(&LOADS);
    Drill::new(load, &mut draw).run()
}

struct Drill {
    load: Load,
    cluster: Cluster,
    member: usize,
    /// The greedy client's unanswered requests, and the events and refusals that it has had.
    pending: usize,
    events: u64,
    refusals: usize,
    /// The well-behaved client's puts, and how many it has seen acknowledged and as events.
    puts: u64,
    acknowledged: u64,
    observed: u64,
    last_put: Instant,
}

impl Drill {
    fn new(load: Load, draw: &mut Draw) -> Self {
        Self {
            load,
            cluster: Cluster::new(draw, 2 * LATENCY),
            member: draw.index(MEMBERS),
            pending: 0,
            events: 0,
            refusals: 0,
            puts: 0,
            acknowledged: 0,
            observed: 0,
            last_put: Instant::default(),
        }
    }

    fn run(mut self) -> Verdict {
        self.cluster.start()?;
        let term = self.term();
        let watch = loads::watch(OWN_ID, WatchId(OWN_ID), OWN_KEY, false);
        self.cluster.send(self.member, watch);
        let script = self.load.script();
        for phase in script.phases {
            for input in phase {
                let is_request = matches!(input, Input::Call { .. } | Input::Propose { .. });
                self.pending += usize::from(is_request);
                self.cluster.send(self.member, input);
            }
            self.serve_phase(term)?;
        }
        let (events, refusals) = (self.events, self.refusals);
        let is_served = events == script.events && (refusals == 0 || script.is_excessive);
        self.check(is_served, || {
            format!(
                "gets {events} of {} events, and {refusals} refusals",
                script.events
            )
        })
    }

    /// Runs until both clients are served and the member is idle. `term` must not change.
    fn serve_phase(&mut self, term: Term) -> Verdict {
        let (start, first_put) = (self.cluster.now, self.puts + 1);
        while self.pending > 0
            || self.observed < first_put
            || self.cluster.members[self.member]
                .replica
                .has_deferred_work()
        {
            self.maybe_put();
            let (member, outputs) = self.cluster.step()?;
            if member == self.member {
                outputs.into_iter().for_each(|output| self.receive(output));
            }
            let now = self.cluster.now;
            self.check(self.term() == term, || "causes an election".to_owned())?;
            self.check(now.since(start) <= PHASE_MAX, || "is not served".to_owned())?;
            let waited = now.since(self.last_put);
            let is_prompt = !self.is_waiting() || waited <= self.cluster.config.election_timeout;
            self.check(is_prompt, || {
                format!("delays another client's put or its event by {waited:?}")
            })?;
        }
        Ok(())
    }

    const fn is_waiting(&self) -> bool {
        self.acknowledged < self.puts || self.observed < self.puts
    }

    fn maybe_put(&mut self) {
        if !self.is_waiting() && self.cluster.now >= self.last_put + PUT_INTERVAL {
            (self.puts, self.last_put) = (self.puts + 1, self.cluster.now);
            let write = call(RequestId(OWN_ID + self.puts), put(OWN_KEY, 0));
            self.cluster.send(self.member, write);
        }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "clients ignore the rest")]
    fn receive(&mut self, output: Output) {
        match output {
            Output::Reply { request, result } => {
                let succeeded = result.is_ok_and(|reply| match reply.body {
                    ReplyBody::V3(outcome) => outcome.evaluate(|_| Err(HistoryLost)).0.is_ok(),
                    _ => true,
                });
                if request.0 > OWN_ID {
                    self.acknowledged += u64::from(succeeded);
                } else {
                    self.pending -= 1;
                    self.refusals += usize::from(!succeeded);
                }
            }
            Output::Notify { watches, .. } => self.events += watches.len() as u64,
            Output::WatchUpdate(notification) => {
                if let WatchUpdate::Events(batch) = notification.update {
                    let count = batch.events().count() as u64;
                    match notification.stream {
                        OWN_ID => self.observed += count,
                        _ => self.events += count,
                    }
                }
            }
            _ => {}
        }
    }

    fn term(&self) -> Term {
        let members = self.cluster.members.iter();
        members
            .map(|it| it.replica.raft().hard_state().term)
            .max()
            .unwrap_or_default()
    }

    fn check(&self, holds: bool, description: impl FnOnce() -> String) -> Verdict {
        ensure(holds, "B9", &[self.member], || {
            format!("the greedy load {:?} {}", self.load, description())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::{Purpose, Seed};

    #[test]
    fn every_load_is_served_in_bounded_steps_at_every_member() {
        for (load, member) in LOADS.into_iter().flat_map(|it| [0, 1, 2].map(|n| (it, n))) {
            let drill = Drill::new(load, &mut Seed::new(1).draw(Purpose::Options, 0, 0));
            assert_eq!(Drill { member, ..drill }.run(), Ok(()), "{load:?}");
        }
    }
}
