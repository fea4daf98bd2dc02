//! Checks the v3 API (A1 to A7). This file compares each member's keys and leases (A2), and the
//! revisions that it retains (A3), with the model. Order, retries and timing are checked as for v2.

pub(crate) mod request;
mod response;
mod watch;

use std::collections::BTreeMap;

use quorate_core::Index;
use quorate_core::store::v3::{KeyRange, Op, Request};
use quorate_core::store::{HistoryLost, Store};

use self::watch::Watches;
use super::hooks::rule::{Apply, Idle, Rules, Step};
use super::{Checks, Verdict, ensure};
use crate::marks::Mark;

pub(super) const RULES: Rules = Rules {
    step: &[track_member],
    apply: &[revision_matches, floor_is_justified],
    audit: &[|checks, apply| checks.check_v3_state(apply.node_index, apply.replica.store())],
    idle: &[watches_catch_up],
    ..Rules::NONE
};

#[derive(Clone, Debug, Default)]
pub(crate) struct State {
    /// The first result of HashKV for each revision.
    hashes: BTreeMap<i64, u32>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Member {
    /// Its highest floor so far. A snapshot may lower it while a response is still pending.
    floor: i64,
    pub(super) watches: Watches,
}

impl Checks {
    pub(super) fn state_queries(&self, at: Index) -> impl Iterator<Item = Request> {
        let listings = [
            Request::Kv(Op::Range(KeyRange::all().into())),
            Request::Leases,
        ];
        let leases = self.model.v3.leases(at);
        let leases = leases.map(|(id, _)| Request::TimeToLive { id, keys: true });
        listings.into_iter().chain(leases)
    }

    /// A2: the store has the model's keys and leases.
    pub(super) fn check_v3_state(&self, node_index: usize, store: &Store) -> Verdict {
        let at = store.applied().index;
        for request in self.state_queries(at) {
            let expected = self.expected_read(at, store.clock(), &request);
            let (found, _) = store
                .read_v3(&request.into())
                // These reads are of the current state, so they must not need a history file.
                .evaluate(|_| Err(HistoryLost));
            ensure(found == expected, "A2", &[node_index], || {
                format!("at index {at}, n{node_index} has {found:?}; expected {expected:?}")
            })?;
        }
        Ok(())
    }
}

fn track_member(checks: &mut Checks, step: &Step<'_>) -> Verdict {
    let member = &mut checks.records[step.node_index].v3;
    let store = step.replica.store();
    member.floor = member.floor.max(store.v3_floor());
    if step.installed_snapshot {
        member.watches.snapshot_installed();
    }
    checks
        .model
        .marks
        .add_if(store.is_mid_entry(), Mark::PartlyApplied);
    Ok(())
}

fn revision_matches(checks: &mut Checks, apply: &Apply<'_>) -> Verdict {
    let (node_index, at) = (apply.node_index, apply.index);
    let found = apply.replica.store().v3_revision();
    let expected = checks.model.v3.revision_at(at);
    ensure(found == expected, "A2", &[node_index], || {
        format!("at index {at}, n{node_index} has revision {found}; expected {expected}")
    })
}

/// A3: a revision becomes unavailable only by compaction, or along with its v2 events, whose
/// retention W6 checks. The newest revision stays available, unless later v2 events that have no
/// revision, or a lack of disk space, push it out of the history.
fn floor_is_justified(checks: &mut Checks, apply: &Apply<'_>) -> Verdict {
    let (node_index, store, model) = (apply.node_index, apply.replica.store(), &checks.model);
    let last_dropped_v2_index = store.oldest_available().0.saturating_sub(1);
    // The minimum follows from compactions, imports and purges. The maximum also allows for dropped
    // v2 events, since both APIs share one history.
    let floor_min = model.v3.floor(apply.index).max(1);
    let mut floor_max = floor_min.max(model.v3.revision_at_v2_index(last_dropped_v2_index) + 1);
    // The revision of an activation or import may have no v2 event.
    floor_max = floor_max.max(model.v3.revision_at_v2_index(last_dropped_v2_index + 1));
    // The newest revision must stay if the entry of the last v2 event made it.
    let last_change = model.change_at(store.revision().0);
    let last_event_has_newest_revision = last_change
        .is_some_and(|it| model.v3.revision_at(Index(it.by.0 - 1)) < store.v3_revision());
    let purged = model.v3.purge(apply.index).revision;
    let dropped_through = checks.machines[node_index].lost.dropped_through;
    let has_dropped = model.v3.revision_at_v2_index(dropped_through.0) >= store.v3_revision();
    if last_event_has_newest_revision && !has_dropped && purged == 0 {
        floor_max = floor_max.min(store.v3_revision());
    }
    floor_max = floor_max.max(purged + 1);
    let floor = store.v3_floor().max(1);
    let (at, is_justified) = (apply.index, (floor_min..=floor_max).contains(&floor));
    ensure(is_justified, "A3", &[node_index], || {
        format!(
            "at index {at}, n{node_index} serves revisions from {floor}; expected {floor_min} to \
             {floor_max}"
        )
    })
}

fn watches_catch_up(checks: &mut Checks, idle: &Idle<'_>) -> Verdict {
    let store = idle.replica.store();
    if idle.slices_being_read > 0 || idle.replica.watches().has_work() || store.has_backlog() {
        return Ok(());
    }
    checks.records[idle.node_index].v3.watches.check_idle(
        idle.node_index,
        store.v3_revision(),
        &checks.model.v3,
    )
}
