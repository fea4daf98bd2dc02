//! What is new on a node that stepped, and what follows from it for the whole world.

use std::collections::BTreeMap;

use quorate_core::raft::{Entry, Payload, Role};
use quorate_core::store::{Action, Path, Store};
use quorate_core::{Index, Instant, NodeId, Replica, Revision, Term};

use super::election::Election;
use super::events::Events;
use super::log::Marks;
use super::state::{Kept, Origin, Shown, States};
use super::{Checks, Verdict, ensure, events, liveness, log, queues, space, ttl};
use crate::clock::Time;
use crate::ledger::Committed;
use crate::model::{Lease, Model, Tally};

/// So many entries pass between two comparisons of a whole store with the model.
const DEEP_EVERY: u64 = 64;

impl Checks {
    /// Looks at what is new on a node that stepped.
    ///
    /// # Errors
    /// What does not hold.
    pub fn observe(&mut self, now: Time, seat: usize, replica: &Replica) -> Verdict {
        if !self.on {
            return Ok(());
        }
        let raft = replica.raft();
        let term = raft.hard_state().term;
        self.election.term(seat, term)?;
        if raft.role() == Role::Candidate {
            Election::campaigns(seat, term, self.seats[seat].stops_in)?;
        }
        let leads = raft.is_leader().then_some(term);
        let led = std::mem::replace(&mut self.seats[seat].leads, leads);
        let start = raft.log_start();
        let term_at = |index| {
            if index == start.index {
                return Some(start.term);
            }
            raft.entry(index).map(|entry| entry.id.term)
        };
        let entry = |index| raft.entry(index).expect("new entries are in memory");
        let still_leads = leads.is_some() && leads == led;
        if self.logs.is_replaced(seat, start) {
            self.logs.installs(seat, start, &self.ledger)?;
            let (shown, founders) = (raft.configuration(), &self.founders);
            log::in_force(seat, shown, founders, start, &self.ledger)?;
            liveness::can_come(seat, replica.first_awaited(), start)?;
            let at_start = self.ledger.get(start.index).map(|entry| entry.stamp);
            let last = raft.entry(raft.last().index).map(|entry| entry.stamp);
            let clock = raft.cluster_time(Instant::default());
            ttl::anchored(seat, clock, last.or(at_start))?;
            self.streams.installs(seat);
            self.seats[seat].installed = true;
            self.seats[seat].replaced = true;
            self.seats[seat].kept = Kept::default();
        }
        if self.seats[seat].loaded {
            let (shown, founders) = (raft.configuration(), &self.founders);
            log::in_force(seat, shown, founders, raft.last(), &self.ledger)?;
        }
        self.logs
            .observe(now, seat, still_leads, start, raft.last(), term_at, entry)?;
        if still_leads && self.seats[seat].full {
            let before = self.seats[seat].marks.3.max(start.index);
            let mut new = (before.0 + 1..=raft.last().index.0).map(|index| entry(Index(index)));
            new.try_for_each(|entry| queues::takes_in(seat, entry))?;
        }
        if let Some(term) = leads.filter(|_| !still_leads) {
            self.election.leads(seat, term)?;
            self.heard.retain(|(of, _), _| *of != seat);
            self.logs.elected(seat, term, &self.ledger)?;
        }
        self.bounded(seat, replica, leads.is_some() && !still_leads)?;
        if leads == led {
            self.remembers(now, seat, replica)?;
        }
        let closed = std::mem::replace(&mut self.seats[seat].closed, replica.is_closed());
        if closed && leads.is_none() {
            liveness::rests(seat, self.seats[seat].marks.3, raft.last().index)?;
        }
        let committed = raft.committed();
        let known = self.ledger.last();
        if committed > self.logs.committed(seat) {
            self.logs
                .commits(now, seat, term, committed, &mut self.ledger, entry)?;
        }
        if committed > known {
            self.extended(seat, leads, known)?;
        }
        let applied = replica.store().applied();
        let marks = (start.index, applied.index, committed, raft.last().index);
        if marks != self.seats[seat].marks {
            self.seats[seat].marks = marks;
            let marks = Marks {
                first: start.index.next(),
                checkpointed: replica.checkpointed().index,
                applied: applied.index,
                committed,
                last: raft.last().index,
            };
            self.logs.progress(seat, marks)?;
        }
        if applied.index != self.seats[seat].applied || self.seats[seat].loaded {
            self.compare(now, seat, replica)?;
        }
        Ok(())
    }

    /// What waits in a node, and how much of its log it keeps.
    fn bounded(&mut self, seat: usize, replica: &Replica, leads_anew: bool) -> Verdict {
        let (raft, queues) = (replica.raft(), replica.queues());
        let state = &mut self.seats[seat];
        if let Some(before) = state.passed_on.take() {
            let most = self.config.uncommitted_bytes_max;
            queues::takes_on(seat, before, queues.forwarded_bytes, most)?;
        }
        if leads_anew {
            state.led_with = queues.uncommitted_bytes;
        }
        if queues != state.queues {
            state.queues = queues;
            let last = raft.entry(raft.last().index).map_or(0, Entry::weight);
            let peers = self.founders.voters.len() - 1;
            queues::within(seat, queues, (state.led_with, last), peers, &self.config)?;
        }
        let Some(needless) = state.needless.filter(|_| !raft.is_trimming()) else {
            return Ok(());
        };
        state.needless = None;
        let own = needless.min(raft.persisted_index()).next();
        // What came after it had forgotten enough, it may keep until it looks again.
        let known = state.marks.3.max(raft.log_start().index);
        let new = (known.0 + 1..=raft.last().index.0).filter_map(|index| raft.entry(Index(index)));
        let new: usize = new.map(Entry::weight).sum();
        let is_followed = !state.sending.is_empty() || !raft.sending().is_empty();
        let times = if is_followed { 2 } else { 1 };
        let most = self.config.log_bytes_max.saturating_mul(times);
        let bytes = raft.log_bytes() - new;
        space::retained(seat, raft.log_start().index, own, bytes, most)
    }

    /// A node whose role is what it was does not forget too much of its log.
    fn remembers(&self, now: Time, seat: usize, replica: &Replica) -> Verdict {
        let (raft, state) = (replica.raft(), &self.seats[seat]);
        let start = raft.log_start().index;
        let is_its_own = state.marks.0 == start || state.loaded || state.installed;
        if is_its_own || self.founders.voters.len() == 1 {
            return Ok(());
        }
        // Who does not lead does not know what others have, and who is silent may be gone for ever.
        let is_heard = |peer: &NodeId| {
            let heard = self.heard.get(&(seat, *peer));
            heard.is_some_and(|&heard| now.since(heard) < self.config.election_timeout / 2)
        };
        let heard = raft
            .matched()
            .into_iter()
            .filter(|(peer, _)| is_heard(peer));
        let lowest = heard.map(|(_, matched)| matched).min();
        let Some(lowest) = lowest.filter(|lowest| *lowest < start) else {
            return Ok(());
        };
        let gone = (lowest.max(state.marks.0).0 + 1..=start.0).map(Index);
        let gone = gone.filter_map(|index| self.ledger.get(index));
        let gone = gone.map(|entry| entry.entry().weight()).sum();
        // What follows a snapshot on its way is worth more.
        let is_followed = raft
            .sending()
            .into_values()
            .any(|last| last.next() >= start);
        let most = self.config.log_bytes_max;
        let least = match is_followed {
            true => most.saturating_add(most / 8),
            false => most / 16 * 7,
        };
        space::forgotten(seat, gone, raft.log_bytes(), least)
    }

    /// What follows from entries after `known` being committed, as `seat` was first to say.
    fn extended(&mut self, seat: usize, leads: Option<Term>, known: Index) -> Verdict {
        let last = self.ledger.last();
        let last_id = self.ledger.get(last).expect("just committed").id;
        self.durability.commits(seat, last_id, leads)?;
        for index in known.0 + 1..=last.0 {
            let before = self.ledger.get(Index(index - 1));
            let entry = self.ledger.get(Index(index)).expect("up to the last");
            if !self.drifts {
                ttl::stamps(before, entry, self.grain, &self.outages)?;
                if let Some(before) = before.filter(|before| before.id.term == entry.id.term)
                    && self.suspended <= before.stamped
                {
                    ttl::runs(before, entry, self.grain)?;
                }
            }
            let events = self.model.changes().len();
            let renews = matches!(entry.payload, Payload::Renew { .. });
            let renewed = renews.then(|| leases(&self.model));
            self.model.apply(entry.stamp, &entry.payload);
            if let (Some(leases_before), Some(last)) = (renewed, before) {
                let leases_now = leases(&self.model);
                // Looser than core, so that a harmless change raises no alarm.
                ttl::renewed(last.stamp, &leases_before, &leases_now, 2 * self.window)?;
            }
            if let Payload::Expire { limit, .. } = entry.payload
                && !self.drifts
            {
                let gone = self.model.changes().len() - events;
                let (id, stamp) = (entry.id, entry.stamp);
                // As loose.
                let interval = self.config.expiry_interval / 4;
                ttl::together(
                    self.expired,
                    (id, stamp),
                    interval.saturating_sub(self.grain),
                )?;
                self.expired = (id, stamp, gone >= limit as usize);
            }
            let done = self.model.is_done(entry.id.index);
            self.witness.commits(&entry.payload, done)?;
            self.names.commits(&entry.payload)?;
            if self.model.is_late(entry.id.index) {
                self.witness.expires(&entry.payload);
            }
            for change in &self.model.changes()[events..] {
                if change.action == Action::Expire && !self.drifts {
                    let previous = change.previous.as_ref();
                    let lease = previous.and_then(|node| node.lease);
                    let lease = lease.expect("only what has a lease expires in the model");
                    let (grain, window) = (self.grain, self.window);
                    let told = |begun: &Committed| {
                        let leader = self.election.leader(begun.id.term)?;
                        // C5: a leader whose clock stood still took longer than it knows.
                        let is_known = self.suspended <= begun.stamped;
                        let told = self.answers.elsewhere(lease.by, leader);
                        told.filter(|_| is_known)
                    };
                    let ledger = &self.ledger;
                    ttl::expired(&change.path, lease, ledger, entry, told, grain, window)?;
                }
            }
        }
        Ok(())
    }

    fn compare(&mut self, now: Time, seat: usize, replica: &Replica) -> Verdict {
        let store = replica.store();
        let shown = Shown::of(store);
        let mut loaded = std::mem::take(&mut self.seats[seat].loaded);
        let origin = if std::mem::take(&mut self.seats[seat].installed) {
            loaded = true;
            Origin::Snapshot
        } else if loaded {
            Origin::Disk
        } else {
            Origin::Log
        };
        let since = std::mem::replace(&mut self.seats[seat].applied, shown.applied.index);
        if loaded {
            self.seats[seat].upkeep.installs();
        } else {
            for index in since.0 + 1..=shown.applied.index.0 {
                let entry = self
                    .ledger
                    .get(Index(index))
                    .expect("what is applied is in it");
                let bytes = entry.entry().weight();
                self.seats[seat].upkeep.applies(now, bytes);
            }
        }
        let before = std::mem::replace(&mut self.seats[seat].counter, shown.revision);
        if !loaded {
            self.happened(seat, before, store)?;
        }
        let root = Path::root();
        if origin == Origin::Disk
            && let Ok(tree) = store.get(&root, true)
            && let Ok(found) = self.model.get(shown.applied.index, &root, true)
        {
            ttl::kept(seat, &tree, &found)?;
        }
        let (configured, settings) = (self.model.configured(), self.model.settings());
        let answers = store.answer_count();
        if shown.applied.index >= configured {
            queues::answers(seat, answers, configured, shown.applied.index, settings)?;
        }
        self.states.shows(seat, shown, origin, &self.model)?;
        let tally = Tally::of(store.stats());
        let before = std::mem::replace(&mut self.seats[seat].tally, tally);
        let is_same_process = origin != Origin::Disk;
        ensure(
            !is_same_process || tally.covers(&before),
            "E5",
            &[seat],
            || format!("n{seat} counted {before:?}, and now {tally:?}"),
        )?;
        let uncounted = States::uncounted(store, &self.model);
        let before = std::mem::replace(&mut self.seats[seat].uncounted, uncounted);
        ensure(loaded || before == uncounted, "E5", &[seat], || {
            format!("n{seat} counts to {}: {:?}", shown.revision, store.stats())
        })?;
        States::keeps(seat, shown.applied.index, answers, &self.model)?;
        States::reaches(seat, shown.applied.index, store.oldest(), &self.model)?;
        let apart = if self.closely { 1 } else { DEEP_EVERY };
        if shown.applied.index.0 < self.seats[seat].deep + apart && !loaded {
            return Ok(());
        }
        let before = std::mem::replace(&mut self.seats[seat].deep, shown.applied.index.0);
        let raft = replica.raft();
        let kept = raft.log_start().index.0 + 1..=raft.last().index.0;
        let kept = kept.filter_map(|index| raft.entry(Index(index)));
        space::counted(seat, raft.log_bytes(), kept.map(Entry::weight).sum())?;
        if shown.applied.index >= configured
            && let Some(by_count) = self.model.counted(shown.applied.index)
            && let Some(seen) = self
                .model
                .revision_at(Index(shown.applied.index.0.saturating_sub(1)))
        {
            if before < configured.0 {
                // What other limits dropped since tells nothing of these.
                self.seats[seat].kept = Kept::default();
            }
            let kept = Kept::of(store);
            kept.is_due(seat, &self.seats[seat].kept, settings, (by_count, seen))?;
            self.seats[seat].kept = kept;
        }
        let tree = store.get(&root, true).ok();
        let at = shown.applied.index;
        States::knows(seat, at, store.members(), &self.model)?;
        States::permits(seat, at, store.auth(), &self.model)?;
        States::holds(seat, at, tree.as_ref(), &root, &self.model)
    }

    /// The events that the entries just applied have made.
    fn happened(&mut self, seat: usize, before: Revision, store: &Store) -> Verdict {
        let (counter, applied) = (store.revision(), store.applied().index);
        // What is below the floor already was applied and dropped in one step.
        let first = before.next().max(store.oldest());
        for index in first.0..=counter.0 {
            let event = store.event(Revision(index));
            let (ledger, model) = (&self.ledger, &self.model);
            self.events.shows(seat, index, event, ledger, model)?;
            if let Some(event) = event
                && event.action == Action::Expire
                && event.node.is_directory()
            {
                let mut gone = model.gone_below(applied, &event.path);
                let left = gone.find(|path| store.get(path, false).is_ok());
                events::gone_with(seat, &event.path, left)?;
            }
        }
        Events::ends(seat, counter.0, store.event(counter.next()))
    }
}

fn leases(model: &Model) -> BTreeMap<Path, Lease> {
    let leased = model.leased();
    leased
        .map(|(path, _, lease)| (path.clone(), lease))
        .collect()
}
