//! Tests of the v3 data model, and a store with an in-memory disk to run them on.

mod bounds;
mod cluster;
mod history;
mod kv;
mod mixed;
mod overload;
mod purge;

use std::collections::BTreeMap;
use std::iter::from_fn;
use std::sync::Arc;

use quorate_core::raft::{Entry, Payload};
use quorate_core::store::v3::*;
use quorate_core::store::{
    self as v2, Command, Operation, Path, Settings, SliceEvents, SliceId, Store, WatchOutput,
    Watches,
};
use quorate_core::{ClusterTime, Duration, LogId, WatchId};

use crate::replica_set::ReplicaSet;

struct Fixture {
    store: Store,
    watches: Watches,
    now: ClusterTime,
    tables: BTreeMap<Vec<u8>, Vec<u8>>,
    slices: BTreeMap<SliceId, SliceEvents>,
    v2_events: Vec<Arc<v2::Event>>,
}

impl Fixture {
    fn new() -> Self {
        let mut fixture = Self::of(Store::new());
        fixture.activate();
        fixture
    }

    fn of(store: Store) -> Self {
        Self {
            watches: Watches::new(64, 4, 2, &store),
            now: store.clock(),
            tables: store.encode().collect(),
            slices: BTreeMap::new(),
            v2_events: Vec::new(),
            store,
        }
    }

    fn activate(&mut self) {
        let mut cluster = ReplicaSet::new(1);
        let leader = cluster.leader();
        self.apply(Payload::Membership(
            cluster.replica(leader).membership().clone(),
        ));
    }

    fn apply(&mut self, payload: Payload) -> Option<Result<Reply, Error>> {
        let last = self.store.applied();
        let entry = Entry {
            id: LogId {
                index: last.index.next(),
                ..last
            },
            stamp: self.now,
            payload,
        };
        while !self.store.prepare(&entry) {
            assert_eq!(self.store.applied(), last);
            self.store
                .work_off_backlog(|store| self.watches.applied(store));
        }
        self.store.replay(&entry);
        self.watches.applied(&self.store);
        self.store.take_v3().map(|outcome| self.evaluate(outcome))
    }

    fn v2(&mut self, operation: Operation) {
        self.apply(payload(operation));
    }

    fn call(&mut self, call: impl Into<Call>) -> Result<Reply, Error> {
        let call = call.into();
        call.request.validate(128)?;
        match call.request.is_write() {
            true => self.apply(payload(Operation::V3(call.into()))).unwrap(),
            false => self.evaluate(self.store.read_v3(&call)),
        }
    }

    fn run(&mut self, op: Op) -> Result<String, Error> {
        self.call(Request::Kv(op)).map(|reply| show_reply(&reply))
    }

    fn kvs(&mut self, revision: i64) -> Vec<KeyValue> {
        let reply = self.call(Request::Kv(all_at(revision)));
        let Ok(Reply::Kv(OpResult::Range { kvs, count, .. })) = reply else {
            panic!("{reply:?} at {revision}")
        };
        assert_eq!(count, kvs.len() as i64);
        kvs
    }

    fn evaluate(&self, outcome: Outcome) -> Result<Reply, Error> {
        outcome.evaluate(|id| Ok(self.slices[&id].clone())).0
    }

    /// Saves the store and loads it again, which leaves all closed slices on disk.
    fn restart(&mut self) {
        let changes = self.store.take_changes();
        self.slices.extend(
            changes
                .closed
                .iter()
                .map(|it| (it.info.id, it.events.clone())),
        );
        for (key, row) in changes.encode() {
            match row {
                Some(row) => self.tables.insert(key, row),
                None => self.tables.remove(&key),
            };
        }
        assert_eq!(self.store.hash(), self.store.recompute_hash());
        self.store = Store::load(&self.tables).unwrap();
        self.watches.replaced(&self.store);
    }

    fn watch(&mut self, id: u64, keys: KeyRange, start_revision: i64, credit: u32) {
        let filter = Watch {
            keys,
            start_revision,
            ..Watch::default()
        };
        self.watches
            .open_v3(&self.store, 0, WatchId(id), filter, credit);
    }

    fn watch_v2(&mut self) {
        let filter = v2::Filter {
            path: Path::root(),
            recursive: true,
        };
        self.watches
            .open(&self.store, WatchId(99), filter, None, u32::MAX);
    }

    fn notifications(&mut self) -> Vec<Notification> {
        let mut all = Vec::new();
        loop {
            let output = self.watches.poll(&self.store);
            all.extend(from_fn(|| self.watches.poll_v3(&self.store)));
            match output {
                Some(WatchOutput::ReadHistory { slice }) => {
                    self.watches
                        .history_read(&self.store, slice, Ok(self.slices[&slice].clone()))
                }
                Some(WatchOutput::Notify { event, .. }) => self.v2_events.push(event),
                None if !self.watches.has_work() => return all,
                _ => {}
            }
        }
    }

    fn updates(&mut self) -> Vec<String> {
        let show = |it: Notification| match it.update {
            WatchUpdate::Created { revision } => format!("created {revision}"),
            WatchUpdate::Events(batch) => show_kvs(&Vec::from_iter(batch.events().map(|it| it.kv))),
            WatchUpdate::Progress { revision } => format!("progress {revision}"),
            WatchUpdate::Compacted { compact_revision } => format!("compacted {compact_revision}"),
            WatchUpdate::Ended(reason) => format!("{reason:?}"),
        };
        self.notifications().into_iter().map(show).collect()
    }
}

fn command(operation: Operation) -> Command {
    Command {
        client: None,
        admitted: None,
        operation,
    }
}

fn payload(operation: Operation) -> Payload {
    Payload::Command(command(operation).into())
}

fn keys(key: &str, end: &str) -> KeyRange {
    KeyRange::new(key.as_bytes(), end.as_bytes())
}

fn put(key: &str, value: &str) -> Op {
    leased(key, value, 0)
}

fn leased(key: &str, value: &str, lease: i64) -> Op {
    Op::Put(Put {
        key: key.into(),
        value: value.into(),
        lease,
        ..Put::default()
    })
}

fn delete(key: &str, end: &str) -> Op {
    Op::Delete(Delete {
        keys: keys(key, end),
        prev_kv: true,
    })
}

fn all_at(revision: i64) -> Op {
    Op::Range(Range {
        revision,
        ..KeyRange::all().into()
    })
}

fn txn(success: impl IntoIterator<Item = Op>) -> Op {
    Op::Txn(Txn {
        success: success.into_iter().collect(),
        ..Txn::default()
    })
}

fn when(keys: KeyRange, relation: Relation, target: Target, success: Vec<Op>) -> Op {
    Op::Txn(Txn {
        compare: vec![Compare {
            keys,
            relation,
            target,
        }],
        success,
        failure: Vec::new(),
    })
}

fn path(key: &str) -> Path {
    Path::new(key.as_bytes()).unwrap()
}

fn v2_put(key: &str, content: v2::Content, when: v2::When, ttl: Option<u64>) -> Operation {
    Operation::Put(v2::Put {
        path: path(key),
        content,
        when,
        ttl: ttl.map(Duration::from_secs),
    })
}

fn v2_set(key: &str, value: &str) -> Operation {
    v2_put(
        key,
        v2::Content::Value(value.into()),
        v2::When::Always,
        None,
    )
}

fn v2_delete(key: &str) -> Operation {
    Operation::Delete(v2::Delete {
        path: path(key),
        scope: v2::Scope::Tree,
    })
}

/// Keys as `key=value@created/modified/version`.
fn show_kvs(kvs: &[KeyValue]) -> String {
    let show = |kv: &KeyValue| {
        format!(
            "{}={}@{}/{}/{}",
            kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version
        )
    };
    Vec::from_iter(kvs.iter().map(show)).join(" ")
}

fn show_reply(reply: &Reply) -> String {
    let Reply::Kv(result) = reply else {
        panic!("{reply:?}")
    };
    show(result)
}

fn show(result: &OpResult) -> String {
    match result {
        OpResult::Range {
            kvs, more, count, ..
        } => format!(
            "[{}]{} of {count}",
            show_kvs(kvs),
            if *more { "+" } else { "" }
        ),
        OpResult::Put { revision, .. } => format!("put {revision}"),
        OpResult::Delete {
            revision, prev_kvs, ..
        } => format!("delete {revision} [{}]", show_kvs(prev_kvs)),
        OpResult::Txn { succeeded, results } => format!(
            "{succeeded}({})",
            Vec::from_iter(results.iter().map(show)).join(", ")
        ),
    }
}
