//! Checks that a restore (O1, O2) and a forced recovery (O3) keep exactly what clients stored.

use std::time::Duration;

use quorate_core::raft::Entry;
use quorate_core::replica::{Input, Output, ReplyBody};
use quorate_core::store::backup::{self, Record};
use quorate_core::store::v3::Reply;
use quorate_core::store::{Content, HistoryLost, Path, Snapshot, Store, Tree, When};
use quorate_core::{ClusterTime, Index, Instant, Replica, RequestId};

use super::restored::start_restored;
use crate::check::model::Found;
use crate::check::{Checks, Verdict, Violation, ensure};
use crate::make;
use crate::marks::Mark;

/// The documented minimum by which a forced recovery raises the v2 index and the v3 revision.
const SKIP_MIN: u64 = 1_000_000_000;

impl Checks {
    /// O1: the restored store has the model's state. O2: a new cluster continues after its index.
    pub(crate) fn check_backup(&mut self, node_index: usize, snapshot: Snapshot) -> Verdict {
        if !self.enabled {
            return Ok(());
        }
        let at = snapshot.applied().index;
        let v2_index = snapshot.revision();
        let clock = snapshot.clock();
        let store = restore(node_index, snapshot)?;
        self.check_state("O1", node_index, &store, at, clock)?;
        let found = (store.revision(), store.v3_revision());
        let expected = (v2_index, self.model.v3.revision_at(at));
        let is_exact = found == expected && store.auth().token_secret().is_none();
        ensure(is_exact, "O1", &[node_index], || {
            format!("a backup is restored at {found:?}; expected {expected:?}, and no token secret")
        })?;
        self.model
            .marks
            .add_if(store.key_count() > 0, Mark::Restored);
        check_first_write(node_index, store, self)
    }

    /// O1: a backup has the model's records, and restoring and exporting it again changes nothing.
    /// The model knows some fields only for its latest state, so other indexes are skipped.
    pub(crate) fn check_export(&self, node_index: usize, store: &Store) -> Verdict {
        if !self.enabled || store.is_mid_entry() || store.applied().index != self.model.applied() {
            return Ok(());
        }
        let restored = restore(node_index, store.snapshot())?;
        let [found, reexported] =
            [store, &restored].map(|it| Vec::from_iter(records(it.snapshot())));
        ensure(found == reexported, "O1", &[node_index], || {
            format!("the backup {found:?} is restored as {reexported:?}")
        })?;
        let mut expected = self.model.backup_records();
        for mut record in found {
            // The model does not track whether a directory was created explicitly.
            if let Record::Directory { explicit, .. } = &mut record {
                *explicit = false;
            }
            let is_auth = matches!(
                record,
                Record::AuthEnabled | Record::User(..) | Record::Role(..) | Record::AuthRow(..)
            );
            let position = expected.iter().position(|it| *it == record);
            ensure(is_auth || position.is_some(), "O1", &[node_index], || {
                format!("a backup has {record:?}; expected one of {expected:?}")
            })?;
            if let Some(position) = position {
                expected.swap_remove(position);
            }
        }
        let has_same_auth = self
            .model
            .rights(self.model.applied())
            .matches(restored.auth());
        let is_complete = expected.is_empty() && has_same_auth;
        ensure(is_complete, "O1", &[node_index], || {
            let auth = restored.auth();
            format!("a backup lacks {expected:?}, or its users are wrong: {auth:?}")
        })
    }

    /// O1: a member refuses a full backup only while it has lost history, and the rows of any other
    /// load as the same state.
    pub(crate) fn check_image(&self, node_index: usize, store: &Store) -> Verdict {
        if !self.enabled {
            return Ok(());
        }
        let mut copy = store.clone();
        copy.finish_backlog();
        let (expected, may_refuse) = (copy.redacted_hash(), copy.lost_slice().is_some());
        let restored = copy
            .encode_redacted()
            .map(|rows| Store::load(rows.map_while(Result::ok)));
        let restored = restored.map(|it| it.map(|store| store.redacted_hash()));
        let is_right = restored == Ok(Ok(expected)) || restored.is_err() && may_refuse;
        ensure(is_right, "O1", &[node_index], || {
            format!("a full backup of n{node_index} is restored as {restored:x?}, not {expected:x}")
        })
    }

    /// O3: recovery applies the whole log, and then skips beyond every index and revision that the
    /// cluster has issued. The model knows only committed entries, so the log is cut to those.
    pub(crate) fn check_recovery(
        &mut self,
        node_index: usize,
        mut store: Store,
        log: &[Entry],
    ) -> Verdict {
        let is_committed = |entry: &&Entry| {
            self.ledger
                .get(entry.id.index)
                .is_some_and(|it| it.id == entry.id)
        };
        let (log, checkpoint) = (log.iter().take_while(is_committed), store.applied().index);
        let at = log
            .clone()
            .last()
            .map_or(checkpoint, |it| it.id.index.max(checkpoint));
        store.replay_log(log).expect("the oracle has every value");
        self.check_state("O3", node_index, &store, at, ClusterTime::ZERO)?;
        let (index, revision, clock) = (store.revision().0, store.v3_revision(), store.clock());
        store.skip_lost_writes(Duration::ZERO, Duration::ZERO);
        let store = restore(node_index, store.snapshot())?;
        let skipped = store.revision().0.saturating_sub(index);
        let has_skipped = skipped >= SKIP_MIN
            && store.oldest() > store.revision()
            && (revision == 0
                || store.v3_revision() >= revision + SKIP_MIN.cast_signed()
                    && store.v3_floor() == store.v3_revision());
        ensure(has_skipped, "O3", &[node_index], || {
            let (new_index, new_revision) = (store.revision(), store.v3_revision());
            format!(
                "recovery moves from index {index} and revision {revision} to {new_index} and \
                 {new_revision}; expected a skip of {SKIP_MIN} and no history"
            )
        })?;
        self.model.marks.add_if(at > checkpoint, Mark::Recovered);
        self.check_v2_keys("O3", node_index, &store, at, clock)
    }

    /// A restore resets cluster time: time zero in `store` is `origin` in the model.
    fn check_state(
        &self,
        id: &'static str,
        node_index: usize,
        store: &Store,
        at: Index,
        origin: ClusterTime,
    ) -> Verdict {
        self.check_v2_keys(id, node_index, store, at, origin)?;
        let now = origin + store.clock().since(ClusterTime::ZERO);
        for request in self.state_queries(at) {
            let mut expected = self.expected_read(at, now, &request);
            let (mut found, _) = store
                .read_v3(&request.into())
                .evaluate(|_| Err(HistoryLost));
            // Leases are listed by deadline, and a restore gives all overdue ones the same.
            for reply in [&mut expected, &mut found] {
                if let Ok(Reply::Leases(ids)) = reply {
                    ids.sort_unstable();
                }
            }
            ensure(found == expected, id, &[node_index], || {
                format!("the state at index {at} is restored as {found:?}; expected {expected:?}")
            })?;
        }
        let (auth, expected) = (store.auth(), self.model.rights(at));
        ensure(expected.matches(auth), id, &[node_index], || {
            format!("the users at index {at} are restored as {auth:?}; expected {expected:?}")
        })
    }

    fn check_v2_keys(
        &self,
        id: &'static str,
        node_index: usize,
        store: &Store,
        at: Index,
        origin: ClusterTime,
    ) -> Verdict {
        // A listing omits hidden nodes, so each of those is read by itself.
        let is_hidden = |path: &&Path| {
            path.rsplit(|&byte| byte == b'/')
                .next()
                .is_some_and(|name| name.starts_with(b"_"))
        };
        let roots = self
            .model
            .paths()
            .filter(|path| path.is_root() || is_hidden(path));
        for path in roots {
            let found = store.get(path, true).ok();
            let expected = self.model.get(at, path, true).ok();
            let is_equal = match (&found, &expected) {
                (Some(found), Some(expected)) => is_same_tree(found, expected, origin),
                _ => found.is_none() && expected.is_none(),
            };
            ensure(is_equal, id, &[node_index], || {
                format!("{path} at index {at} is restored as {found:?}; expected {expected:?}")
            })?;
        }
        Ok(())
    }
}

fn is_same_tree(found: &Tree, expected: &Found, origin: ClusterTime) -> bool {
    let (node, model) = (&found.node, &expected.node);
    let mut children = found.children.iter().zip(&expected.children);
    found.path == expected.path
        && node.value == model.value
        && (node.created.index().0, node.modified.index().0) == (model.created, model.modified)
        && node.lease.map(|it| it.deadline.since(ClusterTime::ZERO))
            == model.lease.map(|it| it.deadline.since(origin))
        && found.children.len() == expected.children.len()
        && children.all(|(found, expected)| is_same_tree(found, expected, origin))
}

fn records(snapshot: Snapshot) -> impl Iterator<Item = Record> {
    (snapshot.into_backup()).map(|record| record.expect("the oracle has every value"))
}

fn restore(node_index: usize, snapshot: Snapshot) -> Result<Store, Violation> {
    let v2_index = snapshot.revision().0;
    let records = records(snapshot).map(|record| {
        let bytes = postcard::to_allocvec(&record).expect("a record encodes");
        postcard::from_bytes::<Record>(&bytes).expect("a record decodes")
    });
    backup::load(v2_index, records).map_err(|error| {
        Violation::new(
            "O1",
            &[node_index],
            format!("a backup of n{node_index} cannot be restored: {error}"),
        )
    })
}

/// Runs a restored cluster, with a disk that syncs at once.
fn check_first_write(node_index: usize, store: Store, checks: &Checks) -> Verdict {
    let (index, revision, config) = (store.revision(), store.v3_revision(), &checks.config);
    let (mut replica, now) = start_restored(store, config);
    let content = Content::Value("yes".into());
    let operation = make::put(make::path("/restored"), content, When::Missing, None);
    let command = make::command(operation);
    replica.handle_input(
        now,
        Input::Propose {
            request: RequestId(1),
            command,
        },
    );
    let result = first_reply(&mut replica, now, config.heartbeat_interval);
    let is_served = matches!(&result, Some(ReplyBody::Changed(event)) if event.id.index() > index)
        && replica.store().v3_revision() > revision
        && replica.membership().version() > 0;
    ensure(is_served, "O2", &[node_index], || {
        format!(
            "a cluster restored at v2 index {index} responds to a write with {result:?}; expected \
             a later index and revision"
        )
    })
}

fn first_reply(
    replica: &mut Replica,
    mut now: Instant,
    tick_interval: Duration,
) -> Option<ReplyBody> {
    // Give up after 100 ticks, so that a stuck replica fails the check instead of hanging it.
    for _ in 0..100 {
        while let Some(output) = replica.poll_output(now) {
            if let Output::Persist(write) = output {
                replica.handle_input(now, Input::Persisted { through: write.seq });
            } else if let Output::Reply { result, .. } = output {
                return result.ok().map(|reply| reply.body);
            }
        }
        now = now + tick_interval;
        replica.handle_input(now, Input::Deadline);
    }
    None
}
