//! Explores every order of events in a small cluster, as a model checker does. The search is
//! breadth-first, so that the first failure found is a shortest one.

use std::collections::{HashMap, HashSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::time::Duration;

use quorate_core::codec::encode_message;
use quorate_core::raft::{Message, MessageBody};
use quorate_core::{HardState, LogId};

use super::cluster::Cluster;
use super::fingerprint::fingerprint;
use super::interned::{CheckerStateId, Id, InboxId, Interned, MemberStateId, MessageId, StateId};
use super::member::{Member, MemberEvent, NOW, Outcome};
use super::state::{Event, EventKind, State};
use super::{Bounds, Budget, Failure, MEMBERS, Report, setup};
use crate::check::raft::durability::Image;
use crate::check::{Checks, Violation};
use crate::run::panic_message;

/// A huge clock tolerance, since members' clocks jump while true time stands still.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(1 << 32);

/// The explored states and their caches. Most states share the same few members, messages and
/// checker states, and a step depends only on its member. So each step is computed once per member,
/// and checked once per member and checker state.
pub(super) struct Search {
    cluster: Cluster,
    budget: Budget,
    members: Interned<MemberStateId, u128, Member>,
    checker_states: Interned<CheckerStateId, u128, Checks>,
    messages: Interned<MessageId, (usize, usize, Vec<u8>), Envelope>,
    /// Each inbox is sorted.
    inboxes: Interned<InboxId, Rc<[MessageId]>, [MessageId]>,
    steps: HashMap<(MemberStateId, Event), Option<Rc<Step>>>,
    effective_messages: HashMap<(MemberStateId, InboxId), Rc<[MessageId]>>,
    discardable: HashMap<(MemberStateId, InboxId), Rc<Discardable>>,
    checked_steps: HashMap<(CheckerStateId, MemberStateId, Event), CheckerStateId>,
    states: Vec<State>,
    /// The transition that first reached each state but the initial one.
    reached_by: Vec<Transition>,
    seen: HashSet<State>,
    transitions: u64,
    /// Bit set of the operations that got a response in some state.
    answered: u64,
    committed: LogId,
}

#[derive(Clone, Copy)]
struct Transition {
    from: StateId,
    node_index: u8,
    event: Event,
}

struct FailedEvent {
    node_index: usize,
    event: Event,
    violation: Violation,
}

impl FailedEvent {
    fn of(node_index: usize, event: Event) -> impl FnOnce(Violation) -> Self {
        move |violation| Self {
            node_index,
            event,
            violation,
        }
    }
}

struct Envelope {
    from: usize,
    message: Message,
}

struct Step {
    member: MemberStateId,
    /// The messages that it sent, each with its receiver's index.
    sent: Vec<(usize, MessageId)>,
    wrote: bool,
}

#[derive(Default)]
struct Discardable {
    /// Responses that have no effect.
    useless: Vec<MessageId>,
    /// Requests whose only effect is a response, with the step that sends it.
    answered: Vec<(MessageId, Rc<Step>)>,
}

impl Search {
    pub(super) fn new(bounds: Bounds) -> Self {
        let mut search = Self {
            budget: bounds.budget.clone(),
            cluster: Cluster::new(bounds),
            members: Interned::new(),
            checker_states: Interned::new(),
            messages: Interned::new(),
            inboxes: Interned::new(),
            steps: HashMap::new(),
            effective_messages: HashMap::new(),
            discardable: HashMap::new(),
            checked_steps: HashMap::new(),
            states: Vec::new(),
            reached_by: Vec::new(),
            seen: HashSet::new(),
            transitions: 0,
            answered: 0,
            committed: LogId::ZERO,
        };
        let mut checks = search.checks(true);
        for node_index in 0..MEMBERS {
            let (state, zero) = (HardState::default(), LogId::ZERO);
            let started = checks.on_restart(NOW, node_index, state, zero, &[], zero, None);
            started.expect("a member can start from an empty disk");
        }
        let members = setup::start(&mut search.cluster, &mut checks);
        let members = std::array::from_fn(|node_index| {
            let member = &members[node_index];
            (search.members).intern(fingerprint(member), || Rc::new(member.clone()))
        });
        let checker_state = search.intern_checks(checks);
        let inbox = search.intern_inbox(Vec::new());
        let first = State::new(members, inbox, checker_state, &search.cluster.bounds);
        search.seen.insert(first);
        search.states.push(first);
        search
    }

    pub(super) fn run(mut self) -> Report {
        // `states` is also the queue. The current depth ends at `level_end`.
        let (mut next, mut depth, mut level_end) = (0, 0, 1);
        let mut failure = None;
        while next < self.states.len() && self.states.len() < self.budget.states {
            if next == level_end {
                (depth, level_end) = (depth + 1, self.states.len());
            }
            let at = StateId::at(next);
            if let Err(failed) = self.expand(at) {
                failure = Some(self.explain(at, failed));
                break;
            }
            next += 1;
        }
        Report {
            states: self.states.len(),
            transitions: self.transitions,
            depth,
            members: self.members.len(),
            messages: self.messages.len(),
            pasts: self.checker_states.len(),
            complete: next == self.states.len(),
            answered: self.answered.count_ones(),
            committed: self.committed,
            failure,
        }
    }

    fn expand(&mut self, at: StateId) -> Result<(), FailedEvent> {
        let state = self.states[at.position()];
        for node_index in (0..MEMBERS).filter(|&node_index| state.may_touch(node_index)) {
            for kind in self.member_events(&state, node_index).into_iter().flatten() {
                self.explore_event(at, node_index, kind)?;
            }
            for &message in self.effective_messages(&state, node_index)?.iter() {
                self.explore_event(at, node_index, EventKind::Deliver(message))?;
            }
            if state.remaining.snapshots == 0 {
                continue;
            }
            for sender in state.members {
                let (from, to) = (
                    self.members.get(sender),
                    self.members.get(state.members[node_index]),
                );
                if to.can_install_from(from) {
                    self.explore_event(at, node_index, EventKind::Snapshot(sender))?;
                }
            }
        }
        Ok(())
    }

    /// Explores an event, with any resulting write both completed and left in flight.
    fn explore_event(
        &mut self,
        at: StateId,
        node_index: usize,
        kind: EventKind,
    ) -> Result<(), FailedEvent> {
        for slow in [false, true] {
            let event = Event { kind, slow };
            let wrote = self.add_successor(at, node_index, event)?;
            if !wrote || self.states[at.position()].remaining.slow == 0 {
                break;
            }
        }
        Ok(())
    }

    /// The events possible at a member, other than messages and snapshots.
    fn member_events(&self, state: &State, node_index: usize) -> [Option<EventKind>; 7] {
        let member = self.members.get(state.members[node_index]);
        let remaining = state.remaining;
        let next_operation = self.budget.operations.len() - remaining.operations;
        let may_submit = remaining.operations > 0 && member.knows_leader();
        let may_crash = remaining.crashes > 0 && state.is_touched(node_index);
        let is_writing = member.is_writing();
        let only_if = |is_possible: bool, kind| is_possible.then_some(kind);
        [
            only_if(is_writing, EventKind::WriteDone),
            only_if(remaining.elections > 0, EventKind::ElectionTimeout),
            only_if(
                remaining.lapses > 0 && member.ignores_votes(),
                EventKind::LeaderContactLost,
            ),
            only_if(
                remaining.heartbeats > 0 && member.replica.raft().is_leader(),
                EventKind::Heartbeat,
            ),
            only_if(may_submit, EventKind::Invocation(next_operation)),
            only_if(may_crash, EventKind::Crash { keeps_write: false }),
            only_if(
                may_crash && is_writing,
                EventKind::Crash { keeps_write: true },
            ),
        ]
    }

    /// The messages that have an effect on a member. The others stay in the inbox. No event loses a
    /// message: never delivering it has the same result, and the search covers that.
    fn effective_messages(
        &mut self,
        state: &State,
        node_index: usize,
    ) -> Result<Rc<[MessageId]>, FailedEvent> {
        let (member, inbox) = (state.members[node_index], state.inboxes[node_index]);
        if let Some(effective) = self.effective_messages.get(&(member, inbox)) {
            return Ok(effective.clone());
        }
        let mut effective = Vec::new();
        for &message in self.inboxes.get(inbox).clone().iter() {
            let step = self.step(node_index, member, Event::deliver(message))?;
            if step.is_some() {
                effective.push(message);
            }
        }
        let effective: Rc<[MessageId]> = effective.into();
        self.effective_messages
            .insert((member, inbox), effective.clone());
        Ok(effective)
    }

    /// Adds the successor of state `at` under `event`. Returns whether the member wrote anything.
    fn add_successor(
        &mut self,
        at: StateId,
        node_index: usize,
        event: Event,
    ) -> Result<bool, FailedEvent> {
        let state = self.states[at.position()];
        let Some(step) = self.step(node_index, state.members[node_index], event)? else {
            return Ok(false);
        };
        self.transitions += 1;
        let mut next = state;
        next.checker_state = self.check_step(&state, node_index, event)?;
        next.members[node_index] = step.member;
        next.spend(node_index, event);
        next.inboxes[node_index] = self.inbox_after(&state, node_index, event, step.member);
        for &(to, message) in &step.sent {
            let inbox = self.inboxes.get(next.inboxes[to]);
            if let Err(position) = inbox.binary_search(&message)
                && !self.is_obsolete(message, next.members[to])
            {
                let mut inbox = inbox.to_vec();
                inbox.insert(position, message);
                next.inboxes[to] = self.intern_inbox(inbox);
            }
        }
        if !self.budget.late {
            for node_index in 0..MEMBERS {
                self.discard_useless_messages(&mut next, node_index);
            }
        }
        if self.seen.insert(next) {
            let node_index = u8::try_from(node_index).expect("the node index fits a byte");
            self.states.push(next);
            self.reached_by.push(Transition {
                from: at,
                node_index,
                event,
            });
        }
        Ok(step.wrote)
    }

    /// The inbox after `event`, which left the member in the state `member`. A delivered message
    /// stays, so that it can arrive again, unless each copy would create new states: a proposal or,
    /// if the search begins with a leader, a request that starts a read round.
    fn inbox_after(
        &mut self,
        state: &State,
        node_index: usize,
        event: Event,
        member: MemberStateId,
    ) -> InboxId {
        let is_consumable = |message| {
            let body = &self.messages.get(message).message.body;
            let has_effect = member != state.members[node_index];
            let starts_round = matches!(body, MessageBody::ReadIndex { .. }) && has_effect;
            matches!(body, MessageBody::Propose { .. })
                || starts_round && self.cluster.bounds.starts_with_leader()
        };
        let is_consumed = |it| event.kind == EventKind::Deliver(it) && is_consumable(it);
        let inbox = self.inboxes.get(state.inboxes[node_index]).iter().copied();
        let remaining =
            inbox.filter(|&message| !is_consumed(message) && !self.is_obsolete(message, member));
        let remaining = remaining.collect();
        self.intern_inbox(remaining)
    }

    /// Whether the member has durably left the message's term. Never under `budget.late`.
    fn is_obsolete(&self, message: MessageId, member: MemberStateId) -> bool {
        let message = &self.messages.get(message).message;
        let durable = self.members.get(member).hard_state();
        // A pre-vote and its grant carry the term that the candidate would start.
        let is_prospective = matches!(
            message.body,
            MessageBody::PreVote { .. } | MessageBody::PreVoteReply { granted: true }
        );
        let is_stale = if is_prospective {
            message.term <= durable.term
        } else {
            message.term < durable.term
        };
        is_stale && !self.budget.late
    }

    /// Discards the messages to a member that have no effect, there or through its response.
    fn discard_useless_messages(&mut self, state: &mut State, node_index: usize) {
        let (member, inbox) = (state.members[node_index], state.inboxes[node_index]);
        let discardable = self.discardable(member, inbox, node_index);
        let mut useless = discardable.useless.clone();
        for (message, step) in &discardable.answered {
            // The request is useless if each response is already in flight, or has no effect.
            let is_known = step.sent.iter().all(|&(to, response)| {
                let in_flight = self.inboxes.get(state.inboxes[to]);
                in_flight.binary_search(&response).is_ok()
                    || self.is_obsolete(response, state.members[to])
                    || self.changes_nothing(to, state.members[to], response)
            });
            if is_known {
                useless.push(*message);
            }
        }
        if !useless.is_empty() {
            let inbox = self.inboxes.get(state.inboxes[node_index]).iter().copied();
            let remaining = inbox.filter(|message| !useless.contains(message)).collect();
            state.inboxes[node_index] = self.intern_inbox(remaining);
        }
    }

    /// A message that causes a violation stays, so that delivering it reports the violation.
    fn discardable(
        &mut self,
        member: MemberStateId,
        inbox: InboxId,
        node_index: usize,
    ) -> Rc<Discardable> {
        if let Some(discardable) = self.discardable.get(&(member, inbox)) {
            return discardable.clone();
        }
        let mut discardable = Discardable::default();
        for &message in self.inboxes.get(inbox).clone().iter() {
            let Ok(step) = self.step(node_index, member, Event::deliver(message)) else {
                continue;
            };
            match (&self.messages.get(message).message.body, step) {
                (
                    MessageBody::VoteReply { .. }
                    | MessageBody::AppendReply { .. }
                    | MessageBody::HeartbeatReply { .. },
                    None,
                ) => {
                    discardable.useless.push(message);
                }
                (
                    MessageBody::PreVote { .. }
                    | MessageBody::Vote { .. }
                    | MessageBody::Append { .. }
                    | MessageBody::Heartbeat { .. },
                    Some(step),
                ) if step.member == member && !step.sent.is_empty() => {
                    discardable.answered.push((message, step));
                }
                // The rest may matter later: a request that is ignored for now, or a response to a
                // request that may be repeated.
                (_, _) => {}
            }
        }
        let discardable = Rc::new(discardable);
        self.discardable
            .insert((member, inbox), discardable.clone());
        discardable
    }

    fn changes_nothing(
        &mut self,
        node_index: usize,
        member: MemberStateId,
        message: MessageId,
    ) -> bool {
        let step = self.step(node_index, member, Event::deliver(message));
        matches!(step, Ok(None))
    }

    fn step(
        &mut self,
        node_index: usize,
        member: MemberStateId,
        event: Event,
    ) -> Result<Option<Rc<Step>>, FailedEvent> {
        if let Some(step) = self.steps.get(&(member, event)) {
            return Ok(step.clone());
        }
        let mut after = Member::clone(self.members.get(member));
        let mut checks = self.checks(false);
        let mut outcome = Outcome {
            slow: event.slow,
            ..Outcome::default()
        };
        self.handle(&mut after, node_index, event, &mut checks, &mut outcome)?;
        let after = self.members.intern(fingerprint(&after), || Rc::new(after));
        let sent = outcome
            .sent
            .into_iter()
            .map(|(to, message)| (to, self.intern_message(node_index, to, message)))
            .collect();
        let has_effect = after != member || outcome.has_output;
        let step = has_effect.then(|| {
            Rc::new(Step {
                member: after,
                sent,
                wrote: outcome.wrote,
            })
        });
        self.steps.insert((member, event), step.clone());
        Ok(step)
    }

    fn check_step(
        &mut self,
        state: &State,
        node_index: usize,
        event: Event,
    ) -> Result<CheckerStateId, FailedEvent> {
        let key = (state.checker_state, state.members[node_index], event);
        if let Some(&checker_state) = self.checked_steps.get(&key) {
            return Ok(checker_state);
        }
        let mut after = Member::clone(self.members.get(state.members[node_index]));
        let mut checks = Checks::clone(self.checker_states.get(state.checker_state));
        let mut outcome = Outcome {
            slow: event.slow,
            ..Outcome::default()
        };
        self.handle(&mut after, node_index, event, &mut checks, &mut outcome)?;
        // R11. The checker state includes the disks, so this result can be cached with the rest.
        let images: Vec<Image> = (0..MEMBERS)
            .map(|other| {
                let member: &Member = self.members.get(state.members[other]);
                if other == node_index { &after } else { member }.durable()
            })
            .collect();
        (checks.check_power_loss(&images)).map_err(FailedEvent::of(node_index, event))?;
        self.answered |= outcome.answered;
        let committed = checks.ledger.iter().next_back().map(|entry| entry.id);
        self.committed = self.committed.max(committed.unwrap_or_default());
        let checker_state = self.intern_checks(checks);
        self.checked_steps.insert(key, checker_state);
        Ok(checker_state)
    }

    fn handle(
        &self,
        member: &mut Member,
        node_index: usize,
        event: Event,
        checks: &mut Checks,
        outcome: &mut Outcome,
    ) -> Result<(), FailedEvent> {
        let (packet, store);
        let member_event = match event.kind {
            EventKind::Deliver(message) => {
                packet = self.messages.get(message).clone();
                MemberEvent::Deliver {
                    from: packet.from,
                    message: &packet.message,
                }
            }
            EventKind::ElectionTimeout => MemberEvent::ElectionTimeout,
            EventKind::LeaderContactLost => MemberEvent::LeaderContactLost,
            EventKind::Heartbeat => MemberEvent::Heartbeat,
            EventKind::WriteDone => MemberEvent::WriteDone,
            EventKind::Invocation(operation) => MemberEvent::Invocation {
                operation: usize::from(operation),
            },
            EventKind::Snapshot(sender) => {
                store = self.members.get(sender).snapshot();
                MemberEvent::Snapshot { store: &store }
            }
            EventKind::Crash { keeps_write } => MemberEvent::Crash { keeps_write },
        };
        if let Some(lines) = &mut outcome.lines {
            lines.push(format!("n{node_index} {member_event}"));
        }
        let handle_event =
            || member.handle(&self.cluster, node_index, member_event, checks, outcome);
        let verdict = catch_unwind(AssertUnwindSafe(handle_event)).unwrap_or_else(|panic| {
            let message = panic_message(&*panic);
            Err(Violation::new("panic", &[node_index], message))
        });
        verdict.map_err(FailedEvent::of(node_index, event))
    }

    fn checks(&self, is_enabled: bool) -> Checks {
        let initial_members = self.cluster.bootstrap.configuration();
        let (ids, config) = (self.cluster.nodes.to_vec(), self.cluster.config.clone());
        let mut checks = Checks::new(is_enabled, initial_members, ids, CLOCK_TOLERANCE, config);
        checks.disable_counters();
        checks
    }

    fn intern_checks(&mut self, checks: Checks) -> CheckerStateId {
        self.checker_states
            .intern(fingerprint(&checks), || Rc::new(checks))
    }

    fn intern_inbox(&mut self, inbox: Vec<MessageId>) -> InboxId {
        let inbox: Rc<[MessageId]> = inbox.into();
        self.inboxes.intern(inbox.clone(), || inbox)
    }

    fn intern_message(&mut self, from: usize, to: usize, message: Message) -> MessageId {
        let key = (from, to, encode_message(&message));
        self.messages
            .intern(key, || Rc::new(Envelope { from, message }))
    }

    fn explain(&self, mut at: StateId, failed: FailedEvent) -> Failure {
        let mut path = vec![(failed.node_index, failed.event)];
        while at.position() > 0 {
            let transition = self.reached_by[at.position() - 1];
            path.push((usize::from(transition.node_index), transition.event));
            at = transition.from;
        }
        path.reverse();
        let first = self.states[0];
        let mut members = first.members.map(|id| Member::clone(self.members.get(id)));
        let mut checks = Checks::clone(self.checker_states.get(first.checker_state));
        let mut lines = Vec::new();
        for (number, &(node_index, event)) in path.iter().enumerate() {
            let mut outcome = Outcome {
                slow: event.slow,
                lines: Some(Vec::new()),
                ..Outcome::default()
            };
            let member = &mut members[node_index];
            // The last event repeats the known violation.
            let _ = self.handle(member, node_index, event, &mut checks, &mut outcome);
            let mut descriptions = outcome.lines.unwrap_or_default().into_iter();
            lines.extend(
                descriptions
                    .next()
                    .map(|line| format!("{:>3}. {line}", number + 1)),
            );
            lines.extend(descriptions.map(|line| format!("       {line}")));
        }
        Failure {
            violation: failed.violation,
            steps: path.len(),
            lines,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_loses_data_is_reported_with_a_shortest_path() {
        let mut search = Search::new(Bounds::from(Budget {
            elections: 1,
            lapses: 0,
            crashes: 1,
            slow: 0,
            snapshots: 0,
            late: false,
            operations: "".parse().expect("no operations are valid"),
            batch: 1,
            states: usize::MAX,
        }));
        search.cluster.disks_lose_data = true;
        let failure = search.run().failure.expect("the lost vote is reported");
        assert_eq!(failure.violation.id, "R11", "{failure}");
        // The member times out, wins a pre-vote, votes for itself durably, and crashes.
        assert_eq!(failure.steps, 4, "{failure}");
    }
}
