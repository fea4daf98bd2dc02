//! Generates v3 requests on the keys that the v2 clients use, and on a few that v2 cannot name.
//!
//! A client often returns to the keys, ranges and leases of its recent requests. That forms chains,
//! such as a key that is deleted, created again and then meets its old lease.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_core::session::Renewal;
use quorate_core::store::v3::{
    Call, Compare, Delete, KeyRange, KeyValue, Op, OpResult, Put, Range, Relation, Reply, Request,
    SortBy, TTL_MAX, Target, Txn, Watch,
};
use quorate_core::store::{ClientRequest, Command, Filter, Operation, Path, Value};
use quorate_core::{Index, V2Index};

use super::{PlannedRequest, choose, contended_key};
use crate::check::model::{V3Response, prefix_of};
use crate::check::v3::request::Access;
use crate::make;
use crate::options::Options;
use crate::rng::Draw;

/// Keys that are not paths. Those with a leading zero resemble the store's internal rows.
const NON_PATHS: [&[u8]; 7] = [
    b"/",
    b"foo",
    b"\0",
    b"\0v3",
    b"\0\0lease",
    b"\xff\xff",
    b"/a/../b",
];
const LEASES: [i64; 8] = [1, 1, 1, 1, 2, -1, i64::MIN, i64::MAX];
const TXN_OPS_MAX: usize = 128;

#[derive(Clone, Debug, Default)]
pub(crate) struct Memory {
    revision: i64,
    keys: BTreeMap<Value, KeyValue>,
    /// The last lease that it has seen alive.
    pub(super) lease: Option<i64>,
    /// The keys, ranges and leases of its requests, oldest first. The leases may have ended.
    used_keys: Vec<Value>,
    used_ranges: Vec<KeyRange>,
    used_leases: Vec<i64>,
    next_page: Option<Range>,
    /// The last read of a past revision, for which its member may have cached a view.
    past_read: Option<Range>,
}

impl Memory {
    pub(crate) fn learn(&mut self, request: &Request, (revision, reply): &V3Response) {
        self.revision = self.revision.max(*revision);
        if let Ok(Reply::Lease { id, ttl }) = *reply {
            self.lease = (ttl > 0).then_some(id);
            self.used_leases.push(id);
        }
        if let (&Request::TimeToLive { id, .. }, Ok(Reply::TimeToLive { granted: 0, .. })) =
            (request, reply)
        {
            self.lease.take_if(|lease| *lease == id);
        }
        if let (Request::Renew(ids), Ok(Reply::Renewed(ttls))) = (request, reply) {
            let mut results = ids.iter().zip(ttls);
            let renewed = results.rfind(|(_, ttl)| ttl.is_ok_and(|ttl| ttl > 0));
            self.lease = renewed.map(|(&id, _)| id);
        }
        let Ok(Reply::Kv(result)) = reply else { return };
        if let Request::Kv(Op::Range(range @ Range { revision: 1.., .. })) = request {
            self.past_read = Some(range.clone());
        }
        self.learn_keys(result);
        if let (
            Request::Kv(Op::Range(range)),
            OpResult::Range {
                kvs, more: true, ..
            },
        ) = (request, result)
            && let Some(last) = kvs.last()
        {
            let mut page = range.clone();
            page.keys.key = suffixed(&last.key, b"\0");
            page.revision = if range.revision > 0 {
                range.revision
            } else {
                *revision
            };
            self.next_page = Some(page);
        }
    }

    fn learn_keys(&mut self, result: &OpResult) {
        match result {
            OpResult::Range { kvs, .. } => self
                .keys
                .extend(kvs.iter().map(|kv| (kv.key.clone(), kv.clone()))),
            OpResult::Txn { results, .. } => results.iter().for_each(|it| self.learn_keys(it)),
            OpResult::Put { .. } | OpResult::Delete { .. } => {}
        }
    }
}

pub(super) struct Generator<'a> {
    pub paths: &'a [Path],
    pub memory: &'a mut Memory,
    pub tag: String,
    /// The extra bytes of the first value, for a large request (K8).
    pub padding: usize,
    pub options: &'a Options,
    pub draw: &'a mut Draw,
}

type Kind = fn(&mut Generator<'_>) -> Request;

const KINDS: [(u64, Kind); 16] = [
    (36, |it| Request::Kv(it.put())),
    (36, |it| Request::Kv(it.swap())),
    (8, |it| Request::Kv(it.delete())),
    (16, |it| Request::Kv(it.write_txn(3))),
    (3, |it| Request::Kv(it.bulk_put())),
    (30, |it| Request::Kv(Op::Range(it.range(true)))),
    (4, |it| Request::Kv(Op::Txn(it.read_txn()))),
    (3, |it| Request::Kv(it.logged_read())),
    (12, |it| it.grant()),
    (16, |it| it.keepalives()),
    (2, |it| Request::Revoke(it.lease())),
    (4, |it| Request::TimeToLive {
        id: it.lease(),
        keys: it.draw.percent(70),
    }),
    (1, |_| Request::Leases),
    (3, |it| it.compact()),
    // Rounded, so that several members hash the same revision.
    (4, |it| Request::HashKv(it.revision() / 16 * 16)),
    (1, |it| it.import()),
];

impl Generator<'_> {
    /// `run_draw` gives the same numbers throughout a run, and so scales or disables each kind of
    /// request for all of it. `authorized` is the last version of users and roles that was seen.
    pub(super) fn generate(
        &mut self,
        run_draw: &mut Draw,
        id: Option<ClientRequest>,
        authorized: Index,
    ) -> PlannedRequest {
        if self.draw.percent(*run_draw.pick(&[2, 8, 20])) {
            let filter = Filter {
                path: self.path(),
                recursive: self.draw.percent(70),
            };
            let since = self
                .draw
                .percent(70)
                .then(|| V2Index(self.revision().max(1).cast_unsigned()));
            return PlannedRequest::Watch {
                filter,
                since,
                once: false,
            };
        }
        let mut weights = KINDS.map(|(weight, _)| weight * run_draw.below(4));
        // Every run has some puts.
        weights[0] += 10;
        let keepalive_percent = *run_draw.pick(&[0, 0, 0, 0, 40]);
        let request = loop {
            let continues_listing = self.memory.next_page.is_some() && self.draw.percent(40);
            let request = if continues_listing && let Some(page) = self.memory.next_page.take() {
                Request::Kv(Op::Range(page))
            } else if let Some(range) = self.similar_read() {
                Request::Kv(Op::Range(range))
            } else if self.options.purges() && self.draw.one_in(25) {
                Request::Purge(self.revision())
            } else if self.draw.percent(keepalive_percent) {
                self.keepalives()
            } else {
                let (_, generate) = KINDS[self.draw.weighted(&weights)];
                generate(self)
            };
            let skips_revisions = matches!(request, Request::Import { .. });
            if request.validate(TXN_OPS_MAX).is_ok()
                && !(skips_revisions && self.options.is_watched())
            {
                break request;
            }
        };
        let is_grant = matches!(request, Request::Grant { .. });
        let is_write = Access::of_v3(&request) == Access::Write;
        // The checker must find each request in the log. Most are recognized by their content, but
        // a grant is rewritten before it is logged, a compaction may be automatic, and a purge may
        // repeat. The store ignores the user of these three, so that field carries the unique tag.
        let has_user = is_grant || matches!(request, Request::Compact(_) | Request::Purge(_));
        let user = has_user.then(|| self.tag.clone());
        PlannedRequest::Write(Arc::new(Command {
            client: id.filter(|_| is_write && !is_grant),
            admitted: (is_write && self.draw.one_in(4)).then_some(authorized),
            operation: Operation::V3(Box::new(Call { user, request })),
        }))
    }

    /// Sometimes repeats the last read of the past, at about its revision or at a recent one.
    fn similar_read(&mut self) -> Option<Range> {
        let mut range = self
            .memory
            .past_read
            .take()
            .filter(|_| self.draw.percent(60))?;
        range.revision = match self.draw.percent(50) {
            true => range.revision + self.number(8) - 2,
            false => self.revision(),
        };
        Some(range)
    }

    /// A v2 client's key, or now and then its parent or a child, so that keys get shadowed.
    fn path(&mut self) -> Path {
        let path = choose(self.paths, self.draw);
        match self.draw.below(12) {
            0 => path.parent().unwrap_or(path),
            1 => path.child(b"a"),
            _ => path,
        }
    }

    /// Sometimes one of the items that the client has used last.
    fn repeat<T: Clone>(&mut self, used: fn(&Memory) -> &Vec<T>) -> Option<T> {
        let recent = self.draw.recent(used(self.memory));
        recent.filter(|_| self.draw.percent(self.options.mix.repeats))
    }

    fn key(&mut self) -> Value {
        if let Some(key) = self.repeat(|it| &it.used_keys) {
            return key;
        }
        let path = self.path();
        let key = match self.draw.below(24) {
            0 | 1 => Value::new(NON_PATHS[self.draw.index(NON_PATHS.len())]),
            2 => suffixed(&path, b"//x"),
            _ => path.as_key().clone(),
        };
        self.memory.used_keys.push(key.clone());
        key
    }

    /// A range in `percent` of the cases, and otherwise one key.
    fn keys(&mut self, percent: u64) -> KeyRange {
        let key = self.key();
        if !self.draw.percent(percent) {
            return KeyRange::new(&key, b"");
        }
        if let Some(range) = self.repeat(|it| &it.used_ranges) {
            return range;
        }
        let range = if self.draw.one_in(4) {
            // Half of these are inverted.
            KeyRange {
                key,
                end: self.key(),
            }
        } else {
            range_around(&key, self.draw)
        };
        self.memory.used_ranges.push(range.clone());
        range
    }

    fn value(&mut self) -> Value {
        let padding = "x".repeat(std::mem::take(&mut self.padding));
        Value::from(format!("{}.{}{padding}", self.tag, self.draw.below(100)).as_str())
    }

    fn lease(&mut self) -> i64 {
        if let Some(lease) = self.memory.lease
            && self.draw.percent(70)
        {
            return lease;
        }
        self.lease_id()
    }

    /// The ID of a lease that may not exist.
    fn lease_id(&mut self) -> i64 {
        let recent = self.repeat(|it| &it.used_leases);
        recent.unwrap_or_else(|| *self.draw.pick(&LEASES))
    }

    /// One stream's keepalives as the server submits them, or a library user's single one.
    fn keepalives(&mut self) -> Request {
        match *self.draw.pick(&[0, 1, 1, 1, 2, 5]) {
            0 => Request::KeepAlive(self.lease()),
            count => Renewal::new((0..count).map(|_| self.lease()).collect()).request(),
        }
    }

    fn revision(&mut self) -> i64 {
        let known = self.memory.revision;
        match self.draw.below(20) {
            0 => *self.draw.pick(&[i64::MIN, -1, 0, 1, 1 << 32, i64::MAX]),
            1 | 2 => known + self.number(10),
            3..8 => self.number(known + 1),
            _ => known - self.number(12),
        }
    }

    fn number(&mut self, bound: i64) -> i64 {
        self.draw.below(bound.cast_unsigned()).cast_signed()
    }

    fn put(&mut self) -> Op {
        let (ignore_value, ignore_lease) = (self.draw.one_in(16), self.draw.one_in(10));
        let is_leased = self
            .draw
            .percent(if self.memory.lease.is_some() { 40 } else { 10 });
        Op::Put(Put {
            key: self.key(),
            value: if ignore_value {
                Value::default()
            } else {
                self.value()
            },
            lease: if is_leased && !ignore_lease {
                self.lease()
            } else {
                0
            },
            prev_kv: self.draw.one_in(4),
            ignore_value,
            ignore_lease,
        })
    }

    /// Writes enough keys that later ranges and deletes no longer count as small requests.
    fn bulk_put(&mut self) -> Op {
        let (parent, lease) = (self.path(), self.memory.lease.unwrap_or(0));
        let count_max = if self.options.is_calm() { 120 } else { 36 };
        let success = (0..*self.draw.pick(&[3, 3, 8, count_max])).map(|number: u8| {
            let key = parent.child(number.to_string().as_bytes()).as_key().clone();
            make::v3_put(key, self.tag.as_str().into(), lease)
        });
        let success = Vec::from_iter(success);
        self.memory.used_ranges.push(prefix_of(&parent));
        (self.memory.used_keys).push(parent.child(b"1").as_key().clone());
        Op::Txn(Txn {
            success,
            ..Txn::default()
        })
    }

    fn delete(&mut self) -> Op {
        Op::Delete(Delete {
            keys: self.keys(30),
            prev_kv: self.draw.one_in(3),
        })
    }

    fn range(&mut self, may_be_past: bool) -> Range {
        let mut range = Range::from(self.keys(70));
        range.limit = *self.draw.pick(&[0, 0, 0, 1, 2, 5, -1, i64::MAX]);
        range.serializable = self.draw.one_in(4);
        range.keys_only = self.draw.one_in(10);
        range.count_only = self.draw.one_in(12);
        range.descending = self.draw.one_in(5);
        if may_be_past && self.draw.percent(40) {
            range.revision = self.revision();
        }
        if self.draw.one_in(4) {
            range.sort_by =
                *self
                    .draw
                    .pick(&[SortBy::Version, SortBy::Create, SortBy::Mod, SortBy::Value]);
        }
        for bound in [
            &mut range.min_mod_revision,
            &mut range.max_mod_revision,
            &mut range.min_create_revision,
            &mut range.max_create_revision,
        ] {
            if self.draw.one_in(16) {
                *bound = self.revision();
            }
        }
        range
    }

    /// Compares with what the client last saw of the first key.
    fn compare(&mut self, keys: KeyRange, relation: Relation) -> Compare {
        let seen = self.memory.keys.get(&keys.key).cloned().unwrap_or_default();
        let target = match self.draw.below(8) {
            0 => Target::Version(seen.version),
            1 => Target::Create(seen.create_revision),
            2 => Target::Lease(seen.lease),
            3 | 4 => Target::Mod(seen.mod_revision),
            _ => Target::Value(seen.value),
        };
        Compare {
            keys,
            relation,
            target,
        }
    }

    /// A compare-and-swap that returns the current state if it fails, as in Kubernetes.
    fn swap(&mut self) -> Op {
        let key = if self.draw.percent(60) {
            contended_key().as_key().clone()
        } else {
            self.key()
        };
        let put = Put {
            key,
            value: self.value(),
            ..Put::default()
        };
        let keys = KeyRange::new(&put.key, b"");
        Op::Txn(Txn {
            compare: vec![self.compare(keys.clone(), Relation::Equal)],
            success: vec![Op::Put(put)],
            failure: vec![Op::Range(keys.into())],
        })
    }

    fn txn(&mut self, op: impl Fn(&mut Self) -> Op) -> Txn {
        let relations = [
            Relation::Equal,
            Relation::NotEqual,
            Relation::Less,
            Relation::Greater,
        ];
        let compare = (0..self.draw.below(3)).map(|_| {
            let (keys, relation) = (self.keys(25), *self.draw.pick(&relations));
            self.compare(keys, relation)
        });
        Txn {
            compare: compare.collect(),
            success: (0..self.draw.below(5)).map(|_| op(self)).collect(),
            failure: (0..self.draw.below(4)).map(|_| op(self)).collect(),
        }
    }

    /// A transaction that may write, nested at most `levels` deep.
    fn write_txn(&mut self, levels: u8) -> Op {
        Op::Txn(self.txn(|it| match it.draw.below(8) {
            0 if levels > 1 => it.write_txn(levels - 1),
            1 => it.delete(),
            // The model cannot predict whether a history limit fails a read of a past revision.
            2 | 3 => Op::Range(it.range(it.options.keeps_history())),
            _ => it.put(),
        }))
    }

    fn read_txn(&mut self) -> Txn {
        self.txn(|it| Op::Range(it.range(true)))
    }

    /// A transaction that goes through the log because of its delete, but changes nothing, as that
    /// key never exists. The state is the same whether or not it fails, so it can read any
    /// revision.
    fn logged_read(&mut self) -> Op {
        let mut txn = self.read_txn();
        txn.success
            .push(make::v3_delete(KeyRange::new(b"unused", b"")));
        Op::Txn(txn)
    }

    fn grant(&mut self) -> Request {
        Request::Grant {
            id: if self.draw.one_in(3) {
                0
            } else {
                self.lease_id()
            },
            ttl: *self
                .draw
                .pick(&[i64::MIN, 0, 1, 1, 2, 2, 3, 3, 5, 10, 20, TTL_MAX]),
        }
    }

    fn compact(&mut self) -> Request {
        let revision_max = match self.options.is_watched() {
            true => self.memory.revision / 2,
            false => i64::MAX,
        };
        Request::Compact(self.revision().min(revision_max))
    }

    fn import(&mut self) -> Request {
        let revision = 1 + self.number(self.memory.revision + 20);
        let kvs = (0..self.draw.below(4)).map(|_| KeyValue {
            key: self.key(),
            value: self.value(),
            create_revision: 1 + self.number(revision),
            mod_revision: revision,
            version: 1 + self.number(5),
            lease: self.memory.lease.unwrap_or(0),
        });
        Request::Import {
            revision,
            kvs: kvs.collect(),
        }
    }
}

/// The v3 watch that a v3 client's [`PlannedRequest::Watch`] stands for. `draw` must be the same
/// each time that the watch is reopened.
pub(crate) fn watch(filter: &Filter, next: Option<V2Index>, draw: &mut Draw) -> Watch {
    Watch {
        keys: if filter.recursive {
            range_around(&filter.path, draw)
        } else {
            KeyRange::new(&filter.path, b"")
        },
        start_revision: next.map_or(0, |next| i64::try_from(next.0).unwrap_or(i64::MAX)),
        no_put: draw.one_in(10),
        no_delete: draw.one_in(10),
    }
}

fn range_around(key: &[u8], draw: &mut Draw) -> KeyRange {
    let prefix = &key[..=draw.index(key.len())];
    // This sorts after the key's directory, but before all that is in it.
    let last_slash = key.iter().rposition(|&byte| byte == b'/');
    let beside = suffixed(&key[..last_slash.unwrap_or(0)], b"-");
    match draw.below(9) {
        0 => KeyRange::all(),
        1 => KeyRange::new(key, b"\0"),
        2 => KeyRange::new(b"\0", key),
        3 => KeyRange {
            key: suffixed(key, b"/"),
            end: suffixed(key, b"0"),
        },
        4 => KeyRange::new(&beside, b"\0"),
        5 => KeyRange::new(b"\0", &beside),
        _ => KeyRange::new(prefix, &suffixed(prefix, b"\xff")),
    }
}

fn suffixed(key: &[u8], suffix: &[u8]) -> Value {
    Value::new(&[key, suffix].concat())
}
