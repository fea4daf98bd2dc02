//! Checks that a member refuses a request only for a valid reason (J1 to J9), and that a leader's
//! decisions meet their preconditions (G1 to G9).
//!
//! The checkers see only a member's inputs: requests, messages and disk reports. From these,
//! [`peers`] rebuilds what a leader can know, without the leader's own bookkeeping. Time limits
//! have a margin of a factor of two either way, so that retuning a timeout is not a violation.

mod change;
mod changes;
mod deadlines;
mod entries;
mod peers;
mod priority;
mod refusals;
mod throttle;
mod transfer;

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::protocol::PeerMessage;
use quorate_core::replica::{Input, Output, Reply};
use quorate_core::{Instant, NodeId, Replica, RequestError, RequestId};

pub(super) use self::refusals::is_new_data;
pub(crate) use self::refusals::{failover_of, failover_of_input};
use super::hooks::rule::{Rules, Step};
use super::{Checks, Verdict};
use crate::env::clock::Time;

pub(super) const RULES: Rules = Rules {
    step: &[check_step],
    idle: &[|checks, idle| checks.check_idle(idle.node_index, idle.replica)],
    ..Rules::NONE
};

#[derive(Clone, Debug, Default)]
pub(super) struct State {
    leaders: BTreeSet<NodeId>,
    membership: Vec<changes::Decision>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Member {
    /// Its local time. `None` under a driver without these hooks, such as the exhaustive search.
    clock: Option<Instant>,
    requests: refusals::Requests,
    deadlines: deadlines::Deadlines,
    /// Since when it has reported an impairment under which it cannot keep up.
    impaired_since: Option<Instant>,
    peers: peers::Peers,
    priorities: priority::Priorities,
    changes: changes::Changes,
    entries: entries::EntryContext,
    throttle: throttle::Throttle,
    transfers: BTreeMap<RequestId, transfer::AllowedReplies>,
}

impl Member {
    pub(super) const fn clock(&self) -> Option<Instant> {
        self.clock
    }

    fn now(&self) -> Instant {
        self.clock.unwrap_or_default()
    }

    /// Whether its checkpoint was too far behind when it was last idle.
    pub(super) const fn may_throttle(&self) -> bool {
        self.throttle.was_behind
    }

    /// Whether its checkpoint may be so far behind that it refuses keepalives and deletes too.
    pub(super) const fn may_refuse_all(&self) -> bool {
        self.throttle.was_behind && self.throttle.has_low_margin
    }

    /// Whether the pending write `request` may have had to wait for its time slot.
    pub(super) fn was_paced(&self, request: RequestId) -> bool {
        self.requests.was_paced(request)
    }

    pub(super) fn on_input(&mut self, input: &Input) {
        if let Input::Cancel { request } = input {
            self.requests.cancel(*request);
        } else if let Input::SetPolicy(policy) = input {
            self.throttle.on_new_policy(policy);
        } else if matches!(
            input,
            Input::Checkpointed { .. } | Input::CheckpointFailed { .. }
        ) {
            self.throttle.is_checkpointing = false;
        }
    }
}

impl Checks {
    pub(crate) fn set_clock(&mut self, node_index: usize, local: Instant) {
        self.records[node_index].decisions.clock = self.enabled.then_some(local);
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "the others decide nothing")]
    pub(crate) fn check_output(
        &mut self,
        now: Time,
        node_index: usize,
        output: &Output,
        replica: &Replica,
    ) -> Verdict {
        if !self.enabled {
            return Ok(());
        }
        match output {
            Output::Reply { request, result } => {
                let header = match result {
                    Ok(Reply { header, .. }) | Err(RequestError::Store { header, .. }) => {
                        self.check_header(now, node_index, *header)?;
                        self.check_countdown(node_index, *header)?;
                        Some(*header)
                    }
                    Err(_) => None,
                };
                self.check_read(node_index, *request, header)?;
                self.end_deadline(node_index, *request);
                self.records[node_index].quota.release(*request);
                if let Some(allowed) = self.records[node_index].decisions.transfers.remove(request)
                {
                    return allowed.check(node_index, result);
                }
                self.check_reply(node_index, *request, result, replica)
            }
            Output::Send {
                message: PeerMessage::Raft(message),
                ..
            } => {
                self.check_forwarded_in_time(node_index, &message.body)?;
                self.check_announcement(node_index, &message.body, replica)?;
                self.check_disk_report(node_index, &message.body, replica)?;
                self.check_sent_refusal(now, node_index, &message.body, replica)
            }
            Output::Impairment(impairment) => {
                let member = &mut self.records[node_index].decisions;
                member.impaired_since = if impairment.is_some_and(|it| !it.keeps_up()) {
                    member.impaired_since.or(member.clock)
                } else {
                    None
                };
                Ok(())
            }
            Output::Watching { header, .. } => self.check_header(now, node_index, *header),
            Output::Persist(write) => self.check_throttled_write(node_index, write, replica),
            Output::Checkpoint(_) | Output::InstallSnapshot { .. } => {
                self.records[node_index].decisions.throttle.is_checkpointing = true;
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn check_idle(&mut self, node_index: usize, replica: &Replica) -> Verdict {
        let record = &mut self.records[node_index];
        if record.decisions.clock.is_none() {
            return Ok(());
        }
        record.quota.is_exact = true;
        record.decisions.throttle.on_idle(replica);
        record.decisions.priorities.on_idle(node_index)?;
        self.check_impairment(node_index, replica)?;
        self.check_failovers(node_index, replica)?;
        self.check_disk_alarm(node_index, replica)?;
        self.check_pending_requests(node_index, replica)
    }
}

fn check_step(checks: &mut Checks, step: &Step<'_>) -> Verdict {
    let member = &mut checks.records[step.node_index].decisions;
    let Some(local) = member.clock else {
        return Ok(());
    };
    if step.elected_term().is_some() {
        member.peers.on_elected(local);
        checks.decisions.leaders.insert(checks.ids[step.node_index]);
    }
    checks.update_justifications(step.node_index, step.replica);
    checks.check_priority_transfer(step)?;
    checks.check_new_membership(step)?;
    checks.check_new_entries(step)
}
