//! Checks that every replica produces the same v2 events (E3), and that they match the model's
//! (E5). Wrong expiries (T6) have IDs of their own. The manual does not list these:
//!
//! * **E3.** Members agree on each event, and indexes have no gaps.
//! * **L8.** In-order key names increase and never repeat.
//! * **T7.** Expiry order is deterministic.
//! * **T10.** An expiring directory produces one event.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_core::raft::Payload;
use quorate_core::store::{Action, Event, Operation, Path};
use quorate_core::store::{Record, Store};
use quorate_core::{ClusterTime, Index, V2Index};

use crate::check::consistency::state::Origin;
use crate::check::hooks::rule::{Apply, Rules};
use crate::check::ledger::Ledger;
use crate::check::model::{Model, relative_path};
use crate::check::{Checks, Verdict, Violation, ensure, to_usize};

pub(in crate::check) const RULES: Rules = Rules {
    apply: &[events_match_the_model],
    ..Rules::NONE
};

/// All events of a run.
#[derive(Clone, Debug, Default)]
pub(crate) struct Events {
    /// By v2 index: the first replica to produce the event, and the event.
    first: BTreeMap<u64, (usize, Arc<Event>)>,
}

impl Events {
    /// The event at `index`, as the first replica to apply it produced it.
    #[must_use]
    pub(crate) fn get(&self, index: u64) -> Option<&Event> {
        self.first.get(&index).map(|(_, event)| &**event)
    }

    /// Checks the event that `node_index` produced at v2 index `index`.
    ///
    /// # Errors
    /// Fails with:
    /// - E3 if the event is missing or differs from another replica's.
    /// - L8 if an in-order key is not named after its index, which keeps names unique and rising.
    /// - T7 if a key expired before one with an earlier deadline.
    /// - T10 if a key expired that was already removed with its directory.
    /// - T6 if a key expired although its TTL was refreshed.
    /// - E5 if the event differs from the model's in another way.
    pub(crate) fn check_event(
        &mut self,
        node_index: usize,
        index: u64,
        event: Option<&Arc<Event>>,
        ledger: &Ledger,
        model: &Model,
    ) -> Verdict {
        let Some(event) = event.filter(|event| event.id.index().0 == index) else {
            let description =
                format!("n{node_index} has the wrong event at v2 index {index}: {event:?}");
            return Err(Violation::new("E3", &[node_index], description));
        };
        if let Some((other, first)) = self.first.get(&index) {
            return ensure(first == event, "E3", &[*other, node_index], || {
                format!(
                    "at v2 index {index}, n{other} has {first:?}, and n{node_index} has {event:?}"
                )
            });
        }
        if event.action == Action::Expire {
            self.check_expiry_order(node_index, index, event)?;
        }
        let change = model.changes().get(to_usize(index - 1));
        let entry = change.and_then(|change| ledger.get(change.by));
        if let Some(entry) = entry
            && let Payload::Command(command) = &entry.payload
            && let Operation::Append(append) = &command.operation
        {
            let path = append.directory.child(format!("{index:020}").as_bytes());
            ensure(event.path == path, "L8", &[node_index], || {
                format!(
                    "n{node_index} names an in-order key {} instead of {path}",
                    event.path
                )
            })?;
        }
        if !change.is_some_and(|change| change.matches(event)) {
            let id = if event.action == Action::Expire {
                classify_wrong_expiry(event, ledger, model)
            } else {
                "E5"
            };
            let description = format!(
                "at v2 index {index}, n{node_index} has {event:?}; the model has {change:?}"
            );
            return Err(Violation::new(id, &[node_index], description));
        }
        let stamp = entry.map(|entry| entry.stamp);
        ensure(stamp == Some(event.at), "E5", &[node_index], || {
            format!("n{node_index} has the wrong time in {event:?}; its entry has {stamp:?}")
        })?;
        self.first.insert(index, (node_index, event.clone()));
        Ok(())
    }

    /// E3: `node_index` has no event `after` its current v2 index, `v2_index`.
    pub(crate) fn check_no_later_event(
        node_index: usize,
        v2_index: u64,
        after: Option<&Arc<Event>>,
    ) -> Verdict {
        ensure(after.is_none(), "E3", &[node_index], || {
            format!("n{node_index} is at v2 index {v2_index} but has the later event {after:?}")
        })
    }

    /// One entry expires keys in `expiry_order`, and none that went with its directory.
    fn check_expiry_order(&self, node_index: usize, index: u64, event: &Event) -> Verdict {
        let same_entry = self.first.range(event.id.revision.0..index);
        for (_, (_, earlier)) in same_entry.rev() {
            let is_already_removed = relative_path(&event.path, &earlier.path).is_some();
            ensure(!is_already_removed, "T10", &[node_index], || {
                format!("n{node_index} has {event:?} for a key already removed by {earlier:?}")
            })?;
        }
        let Some((_, before)) = self.first.get(&(index - 1)) else {
            return Ok(());
        };
        let is_same_entry = before.id.revision == event.id.revision;
        let is_ordered = !is_same_entry || expiry_order(before) < expiry_order(event);
        ensure(is_ordered, "T7", &[node_index], || {
            format!("n{node_index} expires {event:?} after {before:?}, which was due later")
        })
    }
}

/// T10: an expired `directory` has no surviving descendant at `node_index`.
pub(crate) fn check_subtree_removed(
    node_index: usize,
    directory: &Path,
    survivor: Option<&Path>,
) -> Verdict {
    ensure(survivor.is_none(), "T10", &[node_index], || {
        format!("{directory} has expired at n{node_index}, but {survivor:?} still exists")
    })
}

fn classify_wrong_expiry(event: &Event, ledger: &Ledger, model: &Model) -> &'static str {
    let is_expiry = |payload: &Payload| matches!(payload, Payload::Expire { .. });
    let mut entries = ledger.iter();
    let entry = entries.find(|entry| entry.stamp == event.at && is_expiry(&entry.payload));
    let Some(entry) = entry else {
        return "E5";
    };
    let before = Index(entry.id.index.0 - 1);
    match model.node_at(before, &event.path) {
        None if was_removed_with_directory(event, model) => "T10",
        None => "E5",
        Some(node) => match node.lease {
            // The key was due, but another key was due earlier.
            Some(lease) if lease.deadline <= event.at => "T7",
            Some(_) | None if had_deadline(event.at, &event.path, model) => "T6",
            Some(_) | None => "E5",
        },
    }
}

fn was_removed_with_directory(event: &Event, model: &Model) -> bool {
    let mut changes = model.changes().iter().rev();
    let last = changes.find(|change| {
        change.removes()
            && (change.path == event.path || relative_path(&event.path, &change.path).is_some())
    });
    last.is_some_and(|last| last.action == Action::Expire && last.path != event.path)
}

fn had_deadline(now: ClusterTime, path: &Path, model: &Model) -> bool {
    let mut versions = model.versions(path);
    versions.any(|node| node.lease.is_some_and(|lease| lease.deadline <= now))
}

fn expiry_order(event: &Event) -> Option<(ClusterTime, u64, &Path)> {
    let previous = event.previous.as_ref()?;
    let deadline = previous.lease?.deadline;
    Some((deadline, previous.created.index().0, &event.path))
}

fn events_match_the_model(checks: &mut Checks, apply: &Apply<'_>) -> Verdict {
    let (node_index, store) = (apply.node_index, apply.replica.store());
    let v2_index = store.revision();
    let before = std::mem::replace(&mut checks.records[node_index].v2_index, v2_index);
    if apply.origin != Origin::Log {
        return Ok(());
    }
    // Events older than the retained history were applied and evicted in the same step.
    let first = before.next().max(store.oldest());
    for index in first.0..=v2_index.0 {
        let event = event_at(store, V2Index(index));
        let (ledger, model) = (&checks.ledger, &checks.model);
        checks
            .events
            .check_event(node_index, index, event.as_ref(), ledger, model)?;
        if let Some(event) = event
            && event.action == Action::Expire
            && event.node.is_directory()
        {
            let mut removed = model.removed_descendants(apply.index, &event.path);
            let survivor = removed.find(|path| store.get(path, false).is_ok());
            check_subtree_removed(node_index, &event.path, survivor)?;
        }
    }
    Events::check_no_later_event(
        node_index,
        v2_index.0,
        event_at(store, v2_index.next()).as_ref(),
    )
}

/// The event with all its values, as v2 watches get it.
fn event_at(store: &Store, index: V2Index) -> Option<Arc<Event>> {
    let event = store.event(index)?.load(store.source());
    Record::from(event.expect("the oracle has every value")).to_v2()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorate_core::store::{Audience, Content, When};
    use quorate_core::{ChangeId, V2Index};

    use super::*;
    use crate::check::model::weight;
    use crate::check::testing::{
        append_to, change_id, command_payload, id_of, path_of, put_content,
    };
    use crate::make;

    #[derive(Default)]
    struct Fixture {
        ledger: Ledger,
        model: Model,
        events: Events,
    }

    impl Fixture {
        fn commit(&mut self, stamp: u64, payload: Payload) {
            let stamp = ClusterTime(stamp);
            append_to(&mut self.ledger, stamp, payload.clone());
            self.model.apply(stamp, &payload);
        }

        fn execute(&mut self, stamp: u64, operation: Operation) {
            self.commit(stamp, command_payload(operation));
        }

        fn put_with_ttl(&mut self, stamp: u64, name: &str, content: Content, ttl: u64) {
            let ttl = Some(Duration::from_nanos(ttl));
            self.execute(stamp, put_content(name, content, When::Always, ttl));
        }

        fn set_with_ttl(&mut self, stamp: u64, name: &str, ttl: u64) {
            self.put_with_ttl(stamp, name, Content::Value("v".into()), ttl);
        }

        fn expire(&mut self, stamp: u64, limit: u32) {
            let until = ClusterTime(stamp);
            self.commit(stamp, Payload::Expire { limit, until });
        }

        fn expected_event(&self, index: u64) -> Event {
            let change = &self.model.changes()[to_usize(index - 1)];
            let stamp = self.ledger.get(change.by).expect("committed").stamp;
            // The events of one entry share its revision.
            let mut same_entry = self.model.changes().iter();
            let first = same_entry.find(|other| other.by == change.by);
            let revision = first.expect("the entry has an event").index;
            Event {
                id: ChangeId {
                    revision: V2Index(revision),
                    sub: u32::try_from(index - revision).expect("an entry has few events"),
                },
                ..weight::event(change, stamp)
            }
        }

        fn check_event(&mut self, node_index: usize, event: &Event, index: u64) -> Verdict {
            let event = Arc::new(event.clone());
            self.events
                .check_event(node_index, index, Some(&event), &self.ledger, &self.model)
        }

        fn check_expected_events(&mut self, indexes: std::ops::RangeInclusive<u64>) {
            for index in indexes {
                let event = self.expected_event(index);
                assert_eq!(self.check_event(0, &event, index), Ok(()));
            }
        }
    }

    #[test]
    fn e3_each_index_has_exactly_one_event() {
        let mut fixture = Fixture::default();
        fixture.set_with_ttl(5, "/a", 90);
        fixture.set_with_ttl(6, "/b", 90);
        let (first, second) = (fixture.expected_event(1), fixture.expected_event(2));
        assert_eq!(fixture.check_event(0, &first, 1), Ok(()));
        assert_eq!(fixture.check_event(1, &first, 1), Ok(()));
        let mut other = first.clone();
        other.at = ClusterTime(6);
        let result = fixture.check_event(1, &other, 1);
        assert_eq!(id_of(&result), "E3", "replicas disagree");
        let result = fixture.check_event(0, &first, 2);
        assert_eq!(id_of(&result), "E3", "index 2 is skipped");
        let (ledger, model) = (&fixture.ledger, &fixture.model);
        let none = fixture.events.check_event(0, 2, None, ledger, model);
        assert_eq!(id_of(&none), "E3");
        assert_eq!(Events::check_no_later_event(0, 2, None), Ok(()));
        let result = Events::check_no_later_event(0, 1, Some(&second.into()));
        assert_eq!(id_of(&result), "E3");
    }

    #[test]
    fn e5_events_match_the_model() {
        let mut fixture = Fixture::default();
        fixture.set_with_ttl(5, "/a", 90);
        let mut event = fixture.expected_event(1);
        event.node.value = Some("w".into());
        assert_eq!(id_of(&fixture.check_event(0, &event, 1)), "E5");
        let mut event = fixture.expected_event(1);
        event.at = ClusterTime(95);
        let result = fixture.check_event(0, &event, 1);
        assert_eq!(id_of(&result), "E5", "wrong timestamp");
        fixture.check_expected_events(1..=1);
    }

    #[test]
    fn l8_an_in_order_key_is_named_after_its_index() {
        let mut fixture = Fixture::default();
        for stamp in [5, 6] {
            fixture.execute(stamp, make::append(path_of("/d"), Some("v".into()), None));
        }
        fixture.check_expected_events(1..=1);
        for wrong in ["00000000000000000001", "00000000000000000003", "2"] {
            let mut misnamed = fixture.expected_event(2);
            misnamed.path = path_of("/d").child(wrong.as_bytes());
            assert_eq!(id_of(&fixture.check_event(0, &misnamed, 2)), "L8");
        }
        fixture.check_expected_events(2..=2);
    }

    #[test]
    fn t6_a_refresh_cancels_the_old_deadline() {
        let mut fixture = Fixture::default();
        fixture.set_with_ttl(5, "/a", 10);
        fixture.put_with_ttl(6, "/a", Content::Kept, 90);
        fixture.expire(20, 9);
        // A refresh is hidden from watchers but is still an event.
        let mut refresh = fixture.expected_event(2);
        refresh.audience = Audience::Nobody;
        fixture.check_expected_events(1..=1);
        assert_eq!(fixture.check_event(0, &refresh, 2), Ok(()));
        let removed = Event {
            id: change_id(3),
            at: ClusterTime(20),
            action: Action::Expire,
            previous: Some(refresh.node.clone()),
            ..fixture.expected_event(1)
        };
        assert_eq!(id_of(&fixture.check_event(0, &removed, 3)), "T6");
        fixture.expire(96, 9);
        fixture.check_expected_events(3..=3);
    }

    #[test]
    fn t7_keys_expire_by_deadline_and_then_by_creation() {
        let mut fixture = Fixture::default();
        fixture.set_with_ttl(5, "/late", 30);
        fixture.set_with_ttl(5, "/b", 10);
        fixture.set_with_ttl(5, "/a", 10);
        fixture.expire(50, 9);
        fixture.check_expected_events(1..=5);
        let (second, third) = (fixture.expected_event(5), fixture.expected_event(6));
        assert_eq!(fixture.check_event(0, &third, 6), Ok(()));
        // With equal deadlines, the key that was created first expires first.
        let ranks =
            [fixture.expected_event(4), second, third].map(|e| expiry_order(&e).map(|r| r.1));
        assert_eq!(ranks, [Some(2), Some(3), Some(1)]);

        let swapped = |fixture: &Fixture, index, other| Event {
            id: fixture.expected_event(index).id,
            ..fixture.expected_event(other)
        };
        let mut wrong = Fixture::default();
        wrong.set_with_ttl(5, "/b", 10);
        wrong.set_with_ttl(5, "/a", 10);
        wrong.expire(50, 9);
        wrong.check_expected_events(1..=2);
        let first = swapped(&wrong, 3, 4);
        assert_eq!(id_of(&wrong.check_event(0, &first, 3)), "T7");
        wrong.check_expected_events(3..=3);
        let repeated = swapped(&wrong, 4, 3);
        assert_eq!(id_of(&wrong.check_event(0, &repeated, 4)), "T7");
    }

    #[test]
    fn t10_a_key_does_not_expire_after_its_directory() {
        let mut fixture = Fixture::default();
        fixture.put_with_ttl(5, "/d", Content::Directory, 10);
        fixture.set_with_ttl(5, "/d/a", 20);
        fixture.expire(30, 9);
        fixture.check_expected_events(1..=3);
        let child = |at: u64, sub: u32| Event {
            id: ChangeId {
                revision: V2Index(if sub == 0 { 4 } else { 3 }),
                sub,
            },
            at: ClusterTime(at),
            action: Action::Expire,
            previous: Some(fixture.expected_event(2).node),
            ..fixture.expected_event(2)
        };
        let (same_entry, later) = (child(30, 1), child(40, 0));
        assert_eq!(id_of(&fixture.check_event(0, &same_entry, 4)), "T10");
        fixture.expire(40, 9);
        assert_eq!(id_of(&fixture.check_event(0, &later, 4)), "T10");
        assert_eq!(check_subtree_removed(0, &path_of("/d"), None), Ok(()));
        let survivor = path_of("/d/a");
        let result = check_subtree_removed(0, &path_of("/d"), Some(&survivor));
        assert_eq!(id_of(&result), "T10");
    }
}
