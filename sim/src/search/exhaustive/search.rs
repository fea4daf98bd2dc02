//! Breadth-first exploration, so that the first failure found is a shortest one.

use std::collections::{HashMap, HashSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::time::Duration;

use quorate_core::codec::encode_message;
use quorate_core::raft::{Message, MessageBody};
use quorate_core::{HardState, LogId};

use super::cluster::Cluster;
use super::fingerprint::fingerprint;
use super::interned::Interned;
use super::member::{Member, MemberEvent, NOW, Outcome};
use super::state::{Event, EventKind, State};
use super::{Bounds, Budget, Failure, MEMBERS, Report, setup};
use crate::check::durability::Image;
use crate::check::{Checks, Violation};
use crate::run::text_of;

/// A huge clock tolerance, since members' clocks jump while true time stands still.
const GRAIN: Duration = Duration::from_secs(1 << 32);

/// The explored states and their caches. Most states share the same few members, messages and
/// checker states ("pasts"), and a step depends only on its member. So each step is computed once
/// per member, and checked once per member and past.
pub(super) struct Search {
    cluster: Cluster,
    budget: Budget,
    members: Interned<u128, Member>,
    pasts: Interned<u128, Checks>,
    messages: Interned<(usize, usize, Vec<u8>), Attempt>,
    /// Sorted IDs of the messages in flight to one member.
    inboxes: Interned<Rc<[u32]>, [u32]>,
    /// The result of an event at a member, or `None` if it has no effect.
    steps: HashMap<(u32, Event), Option<Rc<Step>>>,
    /// By member and inbox: the messages that have an effect.
    heard: HashMap<(u32, u32), Rc<[u32]>>,
    /// By member and inbox: the messages that may be discarded.
    digested: HashMap<(u32, u32), Rc<Discardable>>,
    /// By past, member and event: the resulting past.
    checked: HashMap<(u32, u32, Event), u32>,
    states: Vec<State>,
    /// For each state: its first predecessor, and the member and event that led from there.
    ways: Vec<(u32, u8, Event)>,
    seen: HashSet<State>,
    transitions: u64,
    /// Bit set of the operations that got a response in some state.
    answered: u64,
    /// The latest entry committed in any state.
    committed: LogId,
}

/// A message in flight.
struct Attempt {
    from: usize,
    message: Message,
}

/// The result of an event at a member.
struct Step {
    /// The member's new state.
    member: u32,
    /// The receivers and IDs of the messages that it sent.
    sent: Vec<(usize, u32)>,
    /// Whether anything was written.
    wrote: bool,
}

/// The messages of an inbox that may be discarded.
#[derive(Default)]
struct Discardable {
    /// Responses that have no effect.
    done: Vec<u32>,
    /// Requests whose only effect is a response, with the step that sends it.
    answered: Vec<(u32, Rc<Step>)>,
}

impl Search {
    pub(super) fn new(bounds: Bounds) -> Self {
        let mut search = Self {
            budget: bounds.budget.clone(),
            cluster: Cluster::new(bounds),
            members: Interned::new(),
            pasts: Interned::new(),
            messages: Interned::new(),
            inboxes: Interned::new(),
            steps: HashMap::new(),
            heard: HashMap::new(),
            digested: HashMap::new(),
            checked: HashMap::new(),
            states: Vec::new(),
            ways: Vec::new(),
            seen: HashSet::new(),
            transitions: 0,
            answered: 0,
            committed: LogId::ZERO,
        };
        let mut checks = search.checks(true);
        for node_index in 0..MEMBERS {
            let (state, zero) = (HardState::default(), LogId::ZERO);
            let started = checks.restarted(NOW, node_index, state, zero, &[], zero, None);
            started.expect("an empty disk is one to start from");
        }
        let members = setup::start(&mut search.cluster, &mut checks);
        let members = std::array::from_fn(|node_index| {
            let member = &members[node_index];
            (search.members).name(fingerprint(member), || Rc::new(member.clone()))
        });
        let past = search.keep_past(checks);
        let inbox = search.keep_inbox(Vec::new());
        let first = State::new(members, inbox, past, &search.cluster.bounds);
        let (what, slow) = (EventKind::Written, false);
        search.reached(first, (0, 0, Event { what, slow }));
        search
    }

    pub(super) fn run(mut self) -> Report {
        let (mut next, mut depth, mut level) = (0, 0, 1);
        let mut failure = None;
        while next < self.states.len() && self.states.len() < self.budget.states {
            if next == level {
                (depth, level) = (depth + 1, self.states.len());
            }
            if let Err((node_index, event, violation)) = self.expand(next) {
                failure = Some(self.explain(next, node_index, event, violation));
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
            pasts: self.pasts.len(),
            complete: next == self.states.len(),
            answered: self.answered.count_ones(),
            committed: self.committed,
            failure,
        }
    }

    /// Explores every successor of state `at`.
    fn expand(&mut self, at: usize) -> Result<(), (usize, Event, Violation)> {
        let state = self.states[at];
        for node_index in (0..MEMBERS).filter(|&node_index| state.may_touch(node_index)) {
            for what in self.member_events(&state, node_index).into_iter().flatten() {
                self.goes(at, node_index, what)?;
            }
            for &message in self.heard(&state, node_index)?.iter() {
                self.goes(at, node_index, EventKind::Arrives(message))?;
            }
            for sender in state
                .members
                .into_iter()
                .filter(|_| state.left.snapshots > 0)
            {
                let (from, to) = (
                    self.members.get(sender),
                    self.members.get(state.members[node_index]),
                );
                if to.may_use(from) {
                    self.goes(at, node_index, EventKind::Snapshot(sender))?;
                }
            }
        }
        Ok(())
    }

    /// Explores an event, with any resulting write both completed and left in flight.
    fn goes(
        &mut self,
        at: usize,
        node_index: usize,
        what: EventKind,
    ) -> Result<(), (usize, Event, Violation)> {
        for slow in [false, true] {
            let event = Event { what, slow };
            let wrote = self.goes_on(at, node_index, event);
            let wrote = wrote.map_err(|violation| (node_index, event, violation))?;
            if !wrote || self.states[at].left.slow == 0 {
                break;
            }
        }
        Ok(())
    }

    /// The events possible at a member, other than messages and snapshots.
    fn member_events(&self, state: &State, node_index: usize) -> [Option<EventKind>; 7] {
        let member = self.members.get(state.members[node_index]);
        let left = state.left;
        let asked = self.budget.operations.len() - left.operations;
        let may_ask = left.operations > 0 && member.knows_leader();
        let may_crash = left.crashes > 0 && state.is_touched(node_index);
        let is_writing = member.is_writing();
        let may = |may: bool, what| may.then_some(what);
        [
            may(is_writing, EventKind::Written),
            may(left.elections > 0, EventKind::TimesOut),
            may(left.lapses > 0 && member.is_sticky(), EventKind::Lapses),
            may(
                left.heartbeats > 0 && member.replica.raft().is_leader(),
                EventKind::Heartbeat,
            ),
            may(may_ask, EventKind::Invocation(asked)),
            may(may_crash, EventKind::Crashes { kept: false }),
            may(may_crash && is_writing, EventKind::Crashes { kept: true }),
        ]
    }

    /// The messages that have an effect on a member. The others stay in the inbox, since losing a
    /// message allows no behavior that delaying it does not.
    fn heard(
        &mut self,
        state: &State,
        node_index: usize,
    ) -> Result<Rc<[u32]>, (usize, Event, Violation)> {
        let key = (state.members[node_index], state.inboxes[node_index]);
        if let Some(heard) = self.heard.get(&key) {
            return Ok(heard.clone());
        }
        let inbox = self.inboxes.get(state.inboxes[node_index]).clone();
        let mut heard = Vec::new();
        for &message in inbox.iter() {
            let (what, slow) = (EventKind::Arrives(message), false);
            let event = Event { what, slow };
            let step = self.step(node_index, state.members[node_index], event);
            if step
                .map_err(|violation| (node_index, event, violation))?
                .is_some()
            {
                heard.push(message);
            }
        }
        let heard: Rc<[u32]> = heard.into();
        self.heard.insert(key, heard.clone());
        Ok(heard)
    }

    /// Adds the successor of state `at` under `event`. Returns whether the member wrote anything.
    fn goes_on(&mut self, at: usize, node_index: usize, event: Event) -> Result<bool, Violation> {
        let state = self.states[at];
        let Some(step) = self.step(node_index, state.members[node_index], event)? else {
            return Ok(false);
        };
        self.transitions += 1;
        let mut next = state;
        next.past = self.checked(&state, node_index, event)?;
        next.members[node_index] = step.member;
        next.spend(node_index, event);
        next.inboxes[node_index] = self.inbox_after(&state, node_index, event, step.member);
        for &(to, message) in &step.sent {
            let inbox = self.inboxes.get(next.inboxes[to]);
            if let Err(position) = inbox.binary_search(&message)
                && !self.is_lost(message, next.members[to])
            {
                let mut inbox = inbox.to_vec();
                inbox.insert(position, message);
                next.inboxes[to] = self.keep_inbox(inbox);
            }
        }
        if !self.budget.late {
            for node_index in 0..MEMBERS {
                self.digest(&mut next, node_index);
            }
        }
        let from = u32::try_from(at).expect("it has a name");
        let node_index = u8::try_from(node_index).expect("the node index fits a byte");
        self.reached(next, (from, node_index, event));
        Ok(step.wrote)
    }

    /// The inbox that remains after `event`. `member` is the member's new state.
    fn inbox_after(&mut self, state: &State, node_index: usize, event: Event, member: u32) -> u32 {
        let arrived = match event.what {
            EventKind::Arrives(message) => Some(message).filter(|&message| {
                let body = &self.messages.get(message).message.body;
                let has_effect = member != state.members[node_index];
                let starts_round = matches!(body, MessageBody::ReadIndex { .. }) && has_effect;
                matches!(body, MessageBody::Propose { .. })
                    || starts_round && self.cluster.bounds.is_running()
            }),
            EventKind::TimesOut
            | EventKind::Lapses
            | EventKind::Heartbeat
            | EventKind::Written
            | EventKind::Invocation(_)
            | EventKind::Snapshot(_)
            | EventKind::Crashes { .. } => None,
        };
        let inbox = self.inboxes.get(state.inboxes[node_index]).iter().copied();
        let left =
            inbox.filter(|&message| Some(message) != arrived && !self.is_lost(message, member));
        let left = left.collect();
        self.keep_inbox(left)
    }

    /// Whether a message is obsolete, given the member's durable term.
    fn is_lost(&self, message: u32, member: u32) -> bool {
        let message = &self.messages.get(message).message;
        let held = self.members.get(member).hard_state();
        let is_over = match message.body {
            // These carry the prospective term.
            MessageBody::PreVote { .. } | MessageBody::PreVoteReply { granted: true } => {
                message.term <= held.term
            }
            MessageBody::PreVoteReply { granted: false }
            | MessageBody::Vote { .. }
            | MessageBody::VoteReply { .. }
            | MessageBody::Append { .. }
            | MessageBody::AppendReply { .. }
            | MessageBody::TimeoutNow
            | MessageBody::Heartbeat { .. }
            | MessageBody::HeartbeatReply { .. }
            | MessageBody::Membership(_)
            | MessageBody::Propose { .. }
            | MessageBody::ProposeRefused { .. }
            | MessageBody::ReadIndex { .. }
            | MessageBody::ReadIndexReply { .. } => message.term < held.term,
        };
        is_over && !self.budget.late
    }

    /// Discards the messages to a member that would have no effect, either there or through its
    /// response.
    fn digest(&mut self, state: &mut State, node_index: usize) {
        let digested = self.digested(
            state.members[node_index],
            state.inboxes[node_index],
            node_index,
        );
        let mut done = digested.done.clone();
        for (message, step) in &digested.answered {
            let is_known = step.sent.iter().all(|&(to, answer)| {
                let inbox = self.inboxes.get(state.inboxes[to]);
                inbox.binary_search(&answer).is_ok()
                    || self.is_lost(answer, state.members[to])
                    || self.changes_nothing(to, state.members[to], answer)
            });
            if is_known {
                done.push(*message);
            }
        }
        if !done.is_empty() {
            let inbox = self.inboxes.get(state.inboxes[node_index]).iter().copied();
            let left = inbox.filter(|message| !done.contains(message)).collect();
            state.inboxes[node_index] = self.keep_inbox(left);
        }
    }

    /// Finds candidates for discarding. A message that causes a violation stays, so that delivering
    /// it reports the violation.
    fn digested(&mut self, member: u32, inbox: u32, node_index: usize) -> Rc<Discardable> {
        if let Some(digested) = self.digested.get(&(member, inbox)) {
            return digested.clone();
        }
        let mut digested = Discardable::default();
        for &message in self.inboxes.get(inbox).clone().iter() {
            let (what, slow) = (EventKind::Arrives(message), false);
            let Ok(step) = self.step(node_index, member, Event { what, slow }) else {
                continue;
            };
            match (&self.messages.get(message).message.body, step) {
                (
                    MessageBody::VoteReply { .. }
                    | MessageBody::AppendReply { .. }
                    | MessageBody::HeartbeatReply { .. },
                    None,
                ) => {
                    digested.done.push(message);
                }
                (
                    MessageBody::PreVote { .. }
                    | MessageBody::Vote { .. }
                    | MessageBody::Append { .. }
                    | MessageBody::Heartbeat { .. },
                    Some(step),
                ) if step.member == member && !step.sent.is_empty() => {
                    digested.answered.push((message, step));
                }
                // The rest may matter later: a request that is ignored for now, or a response to a
                // request that may be repeated.
                (
                    MessageBody::PreVote { .. }
                    | MessageBody::PreVoteReply { .. }
                    | MessageBody::Vote { .. }
                    | MessageBody::VoteReply { .. }
                    | MessageBody::Append { .. }
                    | MessageBody::AppendReply { .. }
                    | MessageBody::TimeoutNow
                    | MessageBody::Heartbeat { .. }
                    | MessageBody::HeartbeatReply { .. }
                    | MessageBody::Membership(_)
                    | MessageBody::Propose { .. }
                    | MessageBody::ProposeRefused { .. }
                    | MessageBody::ReadIndex { .. }
                    | MessageBody::ReadIndexReply { .. },
                    _,
                ) => {}
            }
        }
        let digested = Rc::new(digested);
        self.digested.insert((member, inbox), digested.clone());
        digested
    }

    fn changes_nothing(&mut self, node_index: usize, member: u32, message: u32) -> bool {
        let (what, slow) = (EventKind::Arrives(message), false);
        matches!(
            self.step(node_index, member, Event { what, slow }),
            Ok(None)
        )
    }

    /// Computes the result of an event at a member, without the checkers.
    fn step(
        &mut self,
        node_index: usize,
        member: u32,
        event: Event,
    ) -> Result<Option<Rc<Step>>, Violation> {
        if let Some(step) = self.steps.get(&(member, event)) {
            return Ok(step.clone());
        }
        let mut after = Member::clone(self.members.get(member));
        let mut checks = self.checks(false);
        let mut outcome = Outcome {
            slow: event.slow,
            ..Outcome::default()
        };
        self.happens(&mut after, node_index, event, &mut checks, &mut outcome)?;
        let after = self.members.name(fingerprint(&after), || Rc::new(after));
        let sent = outcome.sent.into_iter();
        let sent = sent.map(|(to, message)| (to, self.keep_message(node_index, to, message)));
        let sent = sent.collect();
        let is_something = after != member || outcome.spoke;
        let step = is_something.then(|| {
            Rc::new(Step {
                member: after,
                sent,
                wrote: outcome.wrote,
            })
        });
        self.steps.insert((member, event), step.clone());
        Ok(step)
    }

    /// Runs the checkers on an event and returns their new state.
    fn checked(
        &mut self,
        state: &State,
        node_index: usize,
        event: Event,
    ) -> Result<u32, Violation> {
        let key = (state.past, state.members[node_index], event);
        if let Some(&past) = self.checked.get(&key) {
            return Ok(past);
        }
        let mut after = Member::clone(self.members.get(state.members[node_index]));
        let mut checks = Checks::clone(self.pasts.get(state.past));
        let mut outcome = Outcome {
            slow: event.slow,
            ..Outcome::default()
        };
        self.happens(&mut after, node_index, event, &mut checks, &mut outcome)?;
        // The past includes the disks, so durability (R11) is checked once per past.
        let images: Vec<Image> = (0..MEMBERS)
            .map(|other| {
                let member: &Member = self.members.get(state.members[other]);
                if other == node_index { &after } else { member }.durable()
            })
            .collect();
        checks.forked(&images)?;
        self.answered |= outcome.answered;
        let committed = checks.ledger.iter().next_back().map(|entry| entry.id);
        self.committed = self.committed.max(committed.unwrap_or_default());
        let past = self.keep_past(checks);
        self.checked.insert(key, past);
        Ok(past)
    }

    /// Handles an event, reporting a panic in core as a violation.
    fn happens(
        &self,
        member: &mut Member,
        node_index: usize,
        event: Event,
        checks: &mut Checks,
        outcome: &mut Outcome,
    ) -> Result<(), Violation> {
        let (packet, store);
        let member_event = match event.what {
            EventKind::Arrives(message) => {
                packet = self.messages.get(message).clone();
                MemberEvent::Arrives {
                    from: packet.from,
                    message: &packet.message,
                }
            }
            EventKind::TimesOut => MemberEvent::TimesOut,
            EventKind::Lapses => MemberEvent::Lapses,
            EventKind::Heartbeat => MemberEvent::Heartbeat,
            EventKind::Written => MemberEvent::Written,
            EventKind::Invocation(operation) => MemberEvent::Invocation {
                operation: usize::from(operation),
            },
            EventKind::Snapshot(sender) => {
                store = self.members.get(sender).snapshot();
                MemberEvent::Receives { store: &store }
            }
            EventKind::Crashes { kept } => MemberEvent::Crashes { kept },
        };
        if let Some(lines) = &mut outcome.lines {
            lines.push(format!("n{node_index} {member_event}"));
        }
        let turn = || member.happens(&self.cluster, node_index, member_event, checks, outcome);
        catch_unwind(AssertUnwindSafe(turn))
            .unwrap_or_else(|panic| Err(Violation::new("panic", &[node_index], text_of(&*panic))))
    }

    fn reached(&mut self, state: State, way: (u32, u8, Event)) {
        if self.seen.insert(state) {
            self.states.push(state);
            self.ways.push(way);
        }
    }

    fn checks(&self, on: bool) -> Checks {
        let initial_members = self.cluster.bootstrap.configuration();
        let (ids, config) = (self.cluster.nodes.to_vec(), self.cluster.config.clone());
        let mut checks = Checks::with_nodes(on, initial_members, ids, GRAIN, config);
        checks.count_nothing();
        checks
    }

    fn keep_past(&mut self, checks: Checks) -> u32 {
        self.pasts.name(fingerprint(&checks), || Rc::new(checks))
    }

    fn keep_inbox(&mut self, inbox: Vec<u32>) -> u32 {
        let inbox: Rc<[u32]> = inbox.into();
        self.inboxes.name(inbox.clone(), || inbox)
    }

    fn keep_message(&mut self, from: usize, to: usize, message: Message) -> u32 {
        let key = (from, to, encode_message(&message));
        self.messages
            .name(key, || Rc::new(Attempt { from, message }))
    }

    /// Describes the path to state `at` and the event that fails there.
    fn explain(&self, at: usize, node_index: usize, event: Event, violation: Violation) -> Failure {
        let mut way = vec![(node_index, event)];
        let mut at = at;
        while at > 0 {
            let (before, node_index, event) = self.ways[at];
            way.push((usize::from(node_index), event));
            at = before as usize;
        }
        way.reverse();
        let first = self.states[0];
        let mut members = first
            .members
            .map(|name| Member::clone(self.members.get(name)));
        let mut checks = Checks::clone(self.pasts.get(first.past));
        let mut lines = Vec::new();
        for (number, &(node_index, event)) in way.iter().enumerate() {
            let mut outcome = Outcome {
                slow: event.slow,
                lines: Some(Vec::new()),
                ..Outcome::default()
            };
            let member = &mut members[node_index];
            // The last event repeats the known violation.
            let _ = self.happens(member, node_index, event, &mut checks, &mut outcome);
            let mut descriptions = outcome.lines.unwrap_or_default().into_iter();
            lines.extend(
                descriptions
                    .next()
                    .map(|line| format!("{:>3}. {line}", number + 1)),
            );
            lines.extend(descriptions.map(|line| format!("       {line}")));
        }
        Failure {
            violation,
            steps: way.len(),
            lines,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_forgets_is_found_out_on_the_shortest_way() {
        let mut search = Search::new(Bounds::from(Budget {
            elections: 1,
            lapses: 0,
            crashes: 1,
            slow: 0,
            snapshots: 0,
            late: false,
            operations: "".parse().expect("none"),
            batch: 1,
            states: usize::MAX,
        }));
        search.cluster.disks_forget = true;
        let failure = search.run().failure.expect("a vote is forgotten");
        assert_eq!(failure.violation.id, "R11", "{failure}");
        // The member times out, wins a pre-vote, votes for itself durably, and crashes.
        assert_eq!(failure.steps, 4, "{failure}");
    }
}
