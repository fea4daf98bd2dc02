//! Shows the checker of `calm` what the clients see. The heal phase has faults of its own.

use std::fmt;

use quorate_core::EndReason;
use quorate_core::store::{Content, Operation};

use crate::check::Verdict;
use crate::check::consistency::linearizability::Invocation;
use crate::check::progress::service::{Position, Service};
use crate::faults::kind::Fault;
use crate::world::Simulation;

impl Simulation {
    /// The checker, while it applies.
    pub(in crate::world) fn service(&mut self) -> Option<&mut Service> {
        let applies =
            self.ctx.options.is_calm() && self.ctx.is_fault_phase() && self.checks.is_enabled();
        applies.then_some(&mut self.observations.service)
    }

    pub(super) fn judge_failure(
        &mut self,
        client: usize,
        node_index: usize,
        failure: &dyn fmt::Debug,
    ) -> Verdict {
        // The probe client starts before the first election.
        let is_probe = client == self.ctx.probe_client();
        let service = self.service().filter(|_| !is_probe);
        service.map_or(Ok(()), |it| it.check_failure(client, node_index, failure))
    }

    pub(super) fn judge_put(&mut self, client: usize, invocation: &Invocation) -> Verdict {
        let now = self.ctx.now;
        // Only pacing lets small puts pass. Otherwise all wait alike, as behind a slow apply loop.
        if self.ctx.options.enables(Fault::SLOW_CHECKPOINT)
            && let (Some(service), Invocation::Write(command)) = (self.service(), invocation)
            && let Operation::Put(put) = &command.operation
            && let Content::Value(value) = &put.content
        {
            service.check_put(client, value.len(), now)?;
        }
        Ok(())
    }

    pub(in crate::world) fn judge_alarm(
        &mut self,
        node_index: usize,
        alarm: &dyn fmt::Debug,
    ) -> Verdict {
        (self.service()).map_or(Ok(()), |it| it.check_alarm(node_index, alarm))
    }

    pub(super) fn judge_watch_end(&mut self, node_index: usize, reason: EndReason) -> Verdict {
        match reason {
            // Its client has asked for history that is gone.
            EndReason::Cleared { .. } => Ok(()),
            EndReason::Stopping | EndReason::HistoryLost | EndReason::Busy => {
                self.judge_alarm(node_index, &reason)
            }
        }
    }

    pub(super) fn judge_event(
        &mut self,
        node_index: usize,
        (client, stream): (usize, u64),
        position: Position,
    ) -> Verdict {
        let state = self.clients[client].streams.get(&stream);
        let Some(state) = state.filter(|it| it.read_time().is_zero()) else {
            return Ok(());
        };
        let (times, wait_max) = (
            (state.opened_at, self.ctx.now),
            self.ctx.options.client_timeout(),
        );
        let check = |it: &mut Service| it.check_event(node_index, position, times, wait_max);
        self.service().map_or(Ok(()), check)
    }
}
