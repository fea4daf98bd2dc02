//! E3, E5, T6, T7, T10, L8: every replica produces the same events as the reference model.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_core::raft::Payload;
use quorate_core::store::{Action, Event, Operation, Path};
use quorate_core::{ClusterTime, Index, V2Index};

use super::rule::{Apply, Rules};
use super::state::Origin;
use super::{Checks, Verdict, Violation, ensure};
use crate::check::ledger::Ledger;
use crate::check::model::{Model, below};

pub(super) const RULES: Rules = Rules {
    apply: &[events_are_the_models],
    ..Rules::NONE
};

/// All events of a run.
#[derive(Clone, Debug, Default)]
pub struct Events {
    /// By v2 index: the first replica to produce the event, and the event.
    first: BTreeMap<u64, (usize, Arc<Event>)>,
}

impl Events {
    /// The event at `index`, as the first replica to apply it produced it.
    #[must_use]
    pub fn get(&self, index: u64) -> Option<&Event> {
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
    pub fn shows(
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
            self.in_order(node_index, index, event)?;
        }
        let change = model.changes().get(place(index - 1));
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
        if !change.is_some_and(|change| change.agrees(event)) {
            let id = match event.action {
                Action::Expire => what_expired(event, ledger, model),
                Action::Set
                | Action::Create
                | Action::Update
                | Action::CompareAndSwap
                | Action::Delete
                | Action::CompareAndDelete => "E5",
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

    /// Checks that `node_index` has no event `after` its current v2 index, `counter`.
    ///
    /// # Errors
    /// Fails with E3 if it has one.
    pub fn ends(node_index: usize, counter: u64, after: Option<&Arc<Event>>) -> Verdict {
        ensure(after.is_none(), "E3", &[node_index], || {
            format!("n{node_index} is at v2 index {counter} but has the later event {after:?}")
        })
    }

    /// Checks that the expirations of one entry are ordered by deadline, creation index and path,
    /// and that none is for a key already removed with its directory.
    fn in_order(&self, node_index: usize, index: u64, event: &Event) -> Verdict {
        let with_it = self.first.range(event.id.revision.0..index);
        for (_, (_, earlier)) in with_it.rev() {
            let is_taken = below(&event.path, &earlier.path).is_some();
            ensure(!is_taken, "T10", &[node_index], || {
                format!("n{node_index} has {event:?} for a key already removed by {earlier:?}")
            })?;
        }
        let Some((_, before)) = self.first.get(&(index - 1)) else {
            return Ok(());
        };
        let is_with_it = before.id.revision == event.id.revision;
        ensure(
            !is_with_it || rank(before) < rank(event),
            "T7",
            &[node_index],
            || format!("n{node_index} has {event:?} after {before:?}"),
        )
    }
}

/// Checks that an expired `directory` is gone at `node_index`. `left` is any surviving descendant.
///
/// # Errors
/// Fails with T10 if there is one.
pub fn gone_with(node_index: usize, directory: &Path, left: Option<&Path>) -> Verdict {
    ensure(left.is_none(), "T10", &[node_index], || {
        format!("{directory} has expired at n{node_index}, and {left:?} is still there")
    })
}

/// Returns the ID of the property violated by an expiry that the model does not have.
fn what_expired(event: &Event, ledger: &Ledger, model: &Model) -> &'static str {
    let expires = |payload: &Payload| matches!(payload, Payload::Expire { .. });
    let mut entries = ledger.iter();
    let entry = entries.find(|entry| entry.stamp == event.at && expires(&entry.payload));
    let Some(entry) = entry else {
        return "E5";
    };
    let before = Index(entry.id.index.0 - 1);
    match model.node_at(before, &event.path) {
        None if went_with_directory(event, model) => "T10",
        None => "E5",
        Some(node) => match node.lease {
            // The key was due, but another key was due earlier.
            Some(lease) if lease.deadline <= event.at => "T7",
            Some(_) | None if had_deadline(event.at, &event.path, model) => "T6",
            Some(_) | None => "E5",
        },
    }
}

/// Whether the node was last removed by the expiry of a parent directory.
fn went_with_directory(event: &Event, model: &Model) -> bool {
    let mut changes = model.changes().iter().rev();
    let last = changes.find(|change| {
        change.removes()
            && (change.path == event.path || below(&event.path, &change.path).is_some())
    });
    last.is_some_and(|last| last.action == Action::Expire && last.path != event.path)
}

/// Whether any version of the node had a deadline at or before `now`.
fn had_deadline(now: ClusterTime, path: &Path, model: &Model) -> bool {
    let mut versions = model.versions(path);
    versions.any(|node| node.lease.is_some_and(|lease| lease.deadline <= now))
}

fn rank(event: &Event) -> Option<(ClusterTime, u64, &Path)> {
    let previous = event.previous.as_ref()?;
    let deadline = previous.lease?.deadline;
    Some((deadline, previous.created.index().0, &event.path))
}

fn place(index: u64) -> usize {
    usize::try_from(index).expect("runs are short")
}

fn events_are_the_models(checks: &mut Checks, apply: &Apply<'_>) -> Verdict {
    let (node_index, store) = (apply.node_index, apply.replica.store());
    let counter = store.revision();
    let before = std::mem::replace(&mut checks.records[node_index].counter, counter);
    if apply.origin != Origin::Log {
        return Ok(());
    }
    // Events below the history's floor were applied and evicted in the same step.
    let first = before.next().max(store.oldest());
    for index in first.0..=counter.0 {
        let event = store.event(V2Index(index)).map(Event::to_v2);
        let (ledger, model) = (&checks.ledger, &checks.model);
        checks
            .events
            .shows(node_index, index, event.as_ref(), ledger, model)?;
        if let Some(event) = event
            && event.action == Action::Expire
            && event.node.is_directory()
        {
            let mut gone = model.gone_below(apply.index, &event.path);
            let left = gone.find(|path| store.get(path, false).is_ok());
            gone_with(node_index, &event.path, left)?;
        }
    }
    Events::ends(node_index, counter.0, store.event(counter.next()))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorate_core::store::{Append, Audience, Command, Content, Lease, NodeState, Put, When};
    use quorate_core::{ChangeId, LeaseId, LogId, Term, V2Index};

    use super::super::id_of;
    use super::*;
    use crate::check::ledger::Committed;
    use crate::env::clock::Time;

    /// Test fixture: a ledger, its model, and the events that replicas reported.
    #[derive(Default)]
    struct Fixture {
        ledger: Ledger,
        model: Model,
        events: Events,
    }

    impl Fixture {
        fn commits(&mut self, stamp: u64, payload: Payload) {
            let stamp = ClusterTime(stamp);
            self.ledger.push(Committed {
                id: LogId {
                    term: Term(1),
                    index: self.ledger.last().next(),
                },
                chain: 0,
                stamp,
                payload: payload.clone(),
                stamped: Time(0),
                committed_in: Term(1),
                committed: Time(0),
            });
            self.model.apply(stamp, &payload);
        }

        fn does(&mut self, stamp: u64, operation: Operation) {
            let client = None;
            let command = Command {
                client,
                admitted: None,
                operation,
            };
            self.commits(stamp, Payload::Command(command.into()));
        }

        fn puts(&mut self, stamp: u64, name: &str, content: Content, ttl: u64) {
            let put = Put {
                path: path(name),
                content,
                when: When::Always,
                ttl: Some(Duration::from_nanos(ttl)),
            };
            self.does(stamp, Operation::Put(put));
        }

        fn sets(&mut self, stamp: u64, name: &str, ttl: u64) {
            self.puts(stamp, name, Content::Value("v".into()), ttl);
        }

        fn expires(&mut self, stamp: u64, limit: u32) {
            let until = ClusterTime(stamp);
            self.commits(stamp, Payload::Expire { limit, until });
        }

        /// The event that the model expects at `index`.
        fn right(&self, index: u64) -> Event {
            let change = &self.model.changes()[place(index - 1)];
            let stamp = self.ledger.get(change.by).expect("it made this").stamp;
            // The events of one entry share its revision.
            let mut with_it = self.model.changes().iter();
            let first = with_it.find(|other| other.by == change.by);
            let revision = first.expect("at least this").index;
            Event {
                id: ChangeId {
                    revision: V2Index(revision),
                    sub: u32::try_from(index - revision).expect("few"),
                },
                at: stamp,
                action: change.action,
                audience: Audience::Everyone,
                path: change.path.clone(),
                node: state(&change.node),
                previous: change.previous.as_ref().map(state),
            }
        }

        fn shows(&mut self, node_index: usize, event: &Event, index: u64) -> Verdict {
            let event = Arc::new(event.clone());
            self.events
                .shows(node_index, index, Some(&event), &self.ledger, &self.model)
        }

        fn shows_right(&mut self, indexes: std::ops::RangeInclusive<u64>) {
            for index in indexes {
                let event = self.right(index);
                assert_eq!(self.shows(0, &event, index), Ok(()));
            }
        }
    }

    fn path(name: &str) -> Path {
        Path::new(name.as_bytes()).expect("a clean path")
    }

    fn state(node: &crate::check::model::Node) -> NodeState {
        let id = |index| ChangeId {
            revision: V2Index(index),
            sub: 0,
        };
        NodeState {
            value: node.value.clone(),
            created: id(node.created),
            modified: id(node.modified),
            lease: node.lease.map(|lease| Lease {
                id: LeaseId::PRIVATE,
                granted: lease.granted,
                deadline: lease.deadline,
            }),
        }
    }

    #[test]
    fn e3_an_index_without_its_event_or_with_two() {
        let mut fixture = Fixture::default();
        fixture.sets(5, "/a", 90);
        fixture.sets(6, "/b", 90);
        let (first, second) = (fixture.right(1), fixture.right(2));
        assert_eq!(fixture.shows(0, &first, 1), Ok(()));
        assert_eq!(fixture.shows(1, &first, 1), Ok(()));
        let mut other = first.clone();
        other.at = ClusterTime(6);
        assert_eq!(id_of(&fixture.shows(1, &other, 1)), "E3", "another event");
        assert_eq!(id_of(&fixture.shows(0, &first, 2)), "E3", "a hole");
        let (ledger, model) = (&fixture.ledger, &fixture.model);
        let none = fixture.events.shows(0, 2, None, ledger, model);
        assert_eq!(id_of(&none), "E3");
        assert_eq!(Events::ends(0, 2, None), Ok(()));
        assert_eq!(id_of(&Events::ends(0, 1, Some(&second.into()))), "E3");
    }

    #[test]
    fn e5_an_event_unlike_the_models() {
        let mut fixture = Fixture::default();
        fixture.sets(5, "/a", 90);
        let mut event = fixture.right(1);
        event.node.value = Some("w".into());
        assert_eq!(id_of(&fixture.shows(0, &event, 1)), "E5");
        let mut event = fixture.right(1);
        event.at = ClusterTime(95);
        assert_eq!(id_of(&fixture.shows(0, &event, 1)), "E5", "of another time");
        fixture.shows_right(1..=1);
    }

    #[test]
    fn l8_a_name_that_is_not_of_its_index() {
        let mut fixture = Fixture::default();
        for stamp in [5, 6] {
            let append = Append {
                directory: path("/d"),
                value: Some("v".into()),
                ttl: None,
            };
            fixture.does(stamp, Operation::Append(append));
        }
        fixture.shows_right(1..=1);
        for wrong in ["00000000000000000001", "00000000000000000003", "2"] {
            let mut again = fixture.right(2);
            again.path = path("/d").child(wrong.as_bytes());
            assert_eq!(id_of(&fixture.shows(0, &again, 2)), "L8");
        }
        fixture.shows_right(2..=2);
    }

    #[test]
    fn t6_expiry_at_the_deadline_before_a_refresh() {
        let mut fixture = Fixture::default();
        fixture.sets(5, "/a", 10);
        fixture.puts(6, "/a", Content::Kept, 90);
        fixture.expires(20, 9);
        // A refresh is hidden from watchers but is still an event.
        let mut refresh = fixture.right(2);
        refresh.audience = Audience::Nobody;
        fixture.shows_right(1..=1);
        assert_eq!(fixture.shows(0, &refresh, 2), Ok(()));
        let gone = Event {
            id: ChangeId {
                revision: V2Index(3),
                sub: 0,
            },
            at: ClusterTime(20),
            action: Action::Expire,
            previous: Some(refresh.node.clone()),
            ..fixture.right(1)
        };
        assert_eq!(id_of(&fixture.shows(0, &gone, 3)), "T6");
        fixture.expires(96, 9);
        fixture.shows_right(3..=3);
    }

    #[test]
    fn t7_a_later_deadline_expires_first() {
        let mut fixture = Fixture::default();
        fixture.sets(5, "/late", 30);
        fixture.sets(5, "/b", 10);
        fixture.sets(5, "/a", 10);
        fixture.expires(50, 9);
        fixture.shows_right(1..=5);
        let (second, third) = (fixture.right(5), fixture.right(6));
        assert_eq!(fixture.shows(0, &third, 6), Ok(()));
        // Equal deadlines: what was created first goes first.
        let ranks = [fixture.right(4), second, third].map(|e| rank(&e).map(|r| r.1));
        assert_eq!(ranks, [Some(2), Some(3), Some(1)]);

        let swapped = |fixture: &Fixture, index, other| Event {
            id: fixture.right(index).id,
            ..fixture.right(other)
        };
        let mut wrong = Fixture::default();
        wrong.sets(5, "/b", 10);
        wrong.sets(5, "/a", 10);
        wrong.expires(50, 9);
        wrong.shows_right(1..=2);
        let first = swapped(&wrong, 3, 4);
        assert_eq!(id_of(&wrong.shows(0, &first, 3)), "T7");
        wrong.shows_right(3..=3);
        let again = swapped(&wrong, 4, 3);
        assert_eq!(id_of(&wrong.shows(0, &again, 4)), "T7");
    }

    #[test]
    fn t10_a_key_expires_after_its_directory() {
        let mut fixture = Fixture::default();
        fixture.puts(5, "/d", Content::Directory, 10);
        fixture.sets(5, "/d/a", 20);
        fixture.expires(30, 9);
        fixture.shows_right(1..=3);
        let child = |at: u64, sub: u32| Event {
            id: ChangeId {
                revision: V2Index(if sub == 0 { 4 } else { 3 }),
                sub,
            },
            at: ClusterTime(at),
            action: Action::Expire,
            previous: Some(fixture.right(2).node),
            ..fixture.right(2)
        };
        let (with_it, later) = (child(30, 1), child(40, 0));
        assert_eq!(id_of(&fixture.shows(0, &with_it, 4)), "T10");
        fixture.expires(40, 9);
        assert_eq!(id_of(&fixture.shows(0, &later, 4)), "T10");
        assert_eq!(gone_with(0, &path("/d"), None), Ok(()));
        let left = path("/d/a");
        assert_eq!(id_of(&gone_with(0, &path("/d"), Some(&left))), "T10");
    }
}
