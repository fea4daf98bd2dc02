//! Fuzzes v3 requests, from their bytes on the wire to their effect on a store.

use std::collections::BTreeMap;
use std::iter::from_fn;
use std::num::NonZeroUsize;

use quorate::internal::fuzzing::Method;
use quorate_core::codec::{decode_frame, encode_frame};
use quorate_core::raft::{Entry, Payload};
use quorate_core::store::backup::{self, Record};
use quorate_core::store::v3::{
    Error, KeyRange, KeyValue, Op, OpResult, Outcome, Range, Reply, Request, Watch, WatchUpdate,
};
use quorate_core::store::{
    Command, Content, Delete, HistoryLost, Operation, Path, Put, Scope, Store, Value, Watches, When,
};
use quorate_core::{Duration, LogId, WatchId};
use serde_json::Value as Json;

use crate::import::backup_of;

/// ASCII's record separator, which is not a valid protobuf tag.
const SEPARATOR: u8 = 0x1e;
const RECORDS_MAX: usize = 64;
const TXN_OPS_MAX: usize = 128;

/// The input is a list of records, each a method name, a space and a message in JSON or protobuf.
/// The methods `set` and `rm` take a path, and write through v2.
///
/// Checks that a write has the same effect when it is applied in batches, and uses at most one
/// revision. A refused write changes no key. Reads, watches, checkpoints and backups must agree
/// with the keys that each revision had.
pub fn v3(data: &[u8]) {
    let mut harness = Harness::new();
    for record in data.split(|&byte| byte == SEPARATOR).take(RECORDS_MAX) {
        let mut fields = record.splitn(2, |&byte| byte == b' ');
        let (name, body) = (fields.next(), fields.next());
        harness.handle_record(name.unwrap_or_default(), body.unwrap_or_default());
    }
    harness.check_saved_state();
}

struct Harness {
    store: Store,
    /// Applies the same entries in the smallest batches.
    batched: Store,
    states: BTreeMap<i64, Vec<KeyValue>>,
}

impl Harness {
    fn new() -> Self {
        let store = backup::load(0, [Record::Revision(1)]).expect("an empty v3 store");
        let mut batched = store.clone();
        batched.defer_removals(Some(NonZeroUsize::MIN));
        Self {
            states: BTreeMap::from([(store.v3_revision(), Vec::new())]),
            store,
            batched,
        }
    }

    fn handle_record(&mut self, name: &[u8], body: &[u8]) {
        if let Some(operation) = v2_write(name, body) {
            self.commit(payload(operation));
        }
        let Some(method) = Method::find(name) else {
            return;
        };
        let transcoded = method.transcode(body);
        if transcoded.is_some() && body.starts_with(b"{") {
            assert_eq!(
                method.transcode_first(body),
                transcoded,
                "a message decodes alike in a stream"
            );
        }
        let message = transcoded.unwrap_or_else(|| body.to_vec().into());
        if let Some(watch) = method.watch(message.clone()) {
            self.check_watch(&watch);
        }
        if let Some(request) = method.request(message)
            && request.validate(TXN_OPS_MAX).is_ok()
            && let Ok(Reply::Kv(result)) = self.run(request)
        {
            let json = method.to_json(result).expect("an encodable response");
            assert!(serde_json::from_slice::<Json>(&json).is_ok_and(|json| json.is_object()));
        }
    }

    fn run(&mut self, request: Request) -> Result<Reply, Error> {
        if !request.is_write() {
            let reply = evaluate(self.store.read_v3(&request.clone().into()));
            if let Request::Kv(Op::Range(range)) = &request {
                self.check_range(range, &reply);
            }
            return reply;
        }
        let before = self.store.v3_revision();
        let is_import = matches!(request, Request::Import { .. });
        let reply = self.commit(payload(Operation::V3(Box::new(request.into()))));
        let reply = reply.expect("a v3 write has an outcome");
        let new_revisions = self.store.v3_revision() - before;
        let is_applied = matches!(reply, Ok(_) | Err(Error::ResultLost));
        assert!(
            new_revisions == 0 || is_applied && (new_revisions == 1 || is_import),
            "only an applied write takes a revision, and only an import takes several"
        );
        self.commit(Payload::Expire {
            limit: 1,
            until: self.store.clock(),
        });
        reply
    }

    /// Applies an entry to both stores, one second after the last.
    fn commit(&mut self, payload: Payload) -> Option<Result<Reply, Error>> {
        let last = self.store.applied();
        let entry = Entry {
            id: LogId {
                index: last.index.next(),
                ..last
            },
            stamp: self.store.clock() + Duration::from_secs(1),
            payload,
        };
        let received: Entry = decode_frame(0, &encode_frame(0, &entry)).expect("a valid entry");
        assert_eq!(received, entry);
        while !self.batched.prepare(&entry) {
            self.batched.work_off_backlog(|_| {});
        }
        let [reply, batched_reply] =
            [&mut self.store, &mut self.batched].map(|store| store.replay(&entry).map(evaluate));
        assert_eq!(reply, batched_reply);

        let all = Request::Kv(Op::Range(KeyRange::all().into()));
        let Ok(Reply::Kv(OpResult::Range { kvs, .. })) = evaluate(self.store.read_v3(&all.into()))
        else {
            panic!("the current keys must be readable");
        };
        let known = self.states.entry(self.store.v3_revision());
        assert_eq!(
            *known.or_insert(kvs.clone()),
            kvs,
            "keys change only with a new revision"
        );
        reply
    }

    fn keys_at(&self, keys: &KeyRange, revision: i64) -> impl Iterator<Item = &KeyValue> {
        let state = self.states.range(..=revision).next_back();
        let all = state.into_iter().flat_map(|(_, kvs)| kvs);
        all.filter(|kv| keys.contains(&kv.key))
    }

    fn check_range(&self, range: &Range, reply: &Result<Reply, Error>) {
        let current = self.store.v3_revision();
        let revision = if range.revision > 0 {
            range.revision
        } else {
            current
        };
        if revision > current {
            return assert_eq!(*reply, Err(Error::FutureRevision));
        }
        if revision < self.store.v3_floor() {
            return assert_eq!(*reply, Err(Error::Compacted));
        }
        let Ok(Reply::Kv(OpResult::Range {
            kvs, more, count, ..
        })) = reply
        else {
            panic!("{reply:?} for {range:?}");
        };
        let mut expected: Vec<_> = self.keys_at(&range.keys, revision).cloned().collect();
        assert_eq!(usize::try_from(*count), Ok(expected.len()));
        let is_within = |revision, min, max| revision >= min && (max == 0 || revision <= max);
        expected.retain(|kv| {
            !range.count_only
                && is_within(
                    kv.create_revision,
                    range.min_create_revision,
                    range.max_create_revision,
                )
                && is_within(
                    kv.mod_revision,
                    range.min_mod_revision,
                    range.max_mod_revision,
                )
        });
        if range.keys_only {
            for kv in &mut expected {
                kv.value = Value::default();
            }
        }
        let limit = usize::try_from(range.limit).ok().filter(|&limit| limit > 0);
        assert_eq!(kvs.len(), expected.len().min(limit.unwrap_or(usize::MAX)));
        assert_eq!(*more, kvs.len() < expected.len());
        assert!(kvs.iter().all(|kv| expected.contains(kv)), "{range:?}");
    }

    /// Replaying a watch on the keys before its start must give the current keys.
    fn check_watch(&self, watch: &Watch) {
        if watch.keys.is_empty() {
            return;
        }
        let (store, current) = (&self.store, self.store.v3_revision());
        let start = match watch.start_revision {
            0 => current + 1,
            start => start.max(1),
        };
        let mut watches = Watches::new(1, 3, 2, store);
        watches.open_v3(store, 0, WatchId(1), watch.clone(), u32::MAX);
        let mut notifications = Vec::new();
        while watches.poll(store).is_some() || watches.has_work() {
            notifications.extend(from_fn(|| watches.poll_v3(store)));
        }
        let (mut events, mut is_compacted) = (Vec::new(), false);
        for notification in notifications {
            is_compacted |= matches!(notification.update, WatchUpdate::Compacted { .. });
            if let WatchUpdate::Events(batch) = notification.update {
                events.extend(batch.events());
            }
        }
        assert_eq!(is_compacted, start < store.v3_floor());
        for event in &events {
            let is_filtered = if event.is_delete {
                watch.no_delete
            } else {
                watch.no_put
            };
            assert!(!is_filtered && event.kv.mod_revision >= start);
        }
        // An import has no events, and its revision becomes the oldest readable one (the floor).
        if watch.no_put || watch.no_delete || start <= store.v3_floor() {
            return;
        }
        let before = self.keys_at(&watch.keys, start - 1).cloned();
        let mut mirror: BTreeMap<_, _> = before.map(|kv| (kv.key.clone(), kv)).collect();
        for event in events {
            let replaced = if event.is_delete {
                mirror.remove(&event.kv.key)
            } else {
                mirror.insert(event.kv.key.clone(), event.kv)
            };
            assert_eq!(replaced, event.prev_kv);
        }
        assert!(mirror.values().eq(self.keys_at(&watch.keys, current)));
    }

    fn check_saved_state(&mut self) {
        self.batched.finish_backlog();
        let hash = self.store.recompute_hash();
        assert_eq!([self.store.hash(), self.batched.hash()], [hash; 2]);
        let loaded = Store::load(self.store.encode()).expect("a loadable checkpoint");
        assert_eq!(loaded.hash(), hash);
        let records = backup_of(&self.store);
        let restored = backup::load(self.store.revision().0, records.iter().cloned());
        let restored = restored.expect("a restorable backup");
        assert_eq!(backup_of(&restored), records);
    }
}

fn v2_write(name: &[u8], path: &[u8]) -> Option<Operation> {
    let path = Path::new(path)?;
    match name {
        b"set" => Some(Operation::Put(Put {
            path,
            content: Content::Value("v2".into()),
            when: When::Always,
            ttl: Some(Duration::from_secs(20)),
        })),
        b"rm" => Some(Operation::Delete(Delete {
            path,
            scope: Scope::Tree,
        })),
        _ => None,
    }
}

fn payload(operation: Operation) -> Payload {
    let command = Command {
        client: None,
        admitted: None,
        operation,
    };
    Payload::Command(command.into())
}

/// No checkpoint is completed, so all history is in memory.
fn evaluate(outcome: Outcome) -> Result<Reply, Error> {
    let (result, _view) = outcome.evaluate(|_| Err(HistoryLost));
    result
}
