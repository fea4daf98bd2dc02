//! Clients that send random reads, writes, transactions and lease calls.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

use quorate_core::store::Value;
use quorate_core::store::v3::{
    Compare, Delete, KeyRange, KeyValue, Op, OpResult, Put, Range, Relation, Reply, Request,
    SortBy, Target, Txn,
};
use quorate_sim::check::blackbox::v3::{Call, Response};
use rand::RngExt as _;
use rand::rngs::ChaCha12Rng;
use rand::seq::IndexedRandom as _;

use super::{Mixed, TTL_MARK, unique_id, unique_value};
use crate::Result;

const KEYS: u32 = 8;

impl Mixed<'_> {
    /// Sends random calls to the member `home` until the round ends. Only reads, unless `writes`.
    pub(super) fn run_client(
        &self,
        home: SocketAddr,
        writes: bool,
        rng: ChaCha12Rng,
    ) -> Result<()> {
        let mut client = Client {
            workload: self,
            rng,
            revision: self.base.revision,
            seen: BTreeMap::new(),
            lease: None,
        };
        while self.is_running() {
            let call = match writes && client.rng.random_ratio(4, 5) {
                true => client.write(),
                false => client.read(),
            };
            if matches!(call, Call::V2Get(_) | Call::V2Set { .. }) {
                self.send_v2(home, call)?;
            } else if let Some(response) = self.send(home, call)? {
                client.learn(&response);
            }
            thread::sleep(Duration::from_millis(client.rng.random_range(0..40)));
        }
        Ok(())
    }
}

struct Client<'a> {
    workload: &'a Mixed<'a>,
    rng: ChaCha12Rng,
    revision: i64,
    /// The keys that it has read, as operands of comparisons.
    seen: BTreeMap<Value, KeyValue>,
    /// A lease whose grant was acknowledged. It may have ended since.
    lease: Option<i64>,
}

impl Client<'_> {
    fn read(&mut self) -> Call {
        let op = match self.rng.random_range(0..10) {
            0..=1 => return Call::V2Get(self.any_key()),
            2 => Op::Txn(Txn {
                compare: vec![self.compare()],
                success: vec![Op::Range(self.range()), Op::Range(self.range())],
                failure: vec![Op::Range(self.range())],
            }),
            3 => Op::Range(Range {
                revision: self.revision - self.rng.random_range(0..self.revision.min(200)),
                ..self.range()
            }),
            4 => Op::Range(Range {
                serializable: true,
                ..self.range()
            }),
            _ => Op::Range(self.range()),
        };
        Call::V3(Request::Kv(op))
    }

    fn write(&mut self) -> Call {
        let number = self.rng.random_range(0..KEYS);
        Call::V3(match (self.rng.random_range(0..40), self.lease) {
            (0..=5, _) => {
                let ttl = self.rng.random::<bool>().then_some(Duration::from_secs(1));
                let value = unique_value(if ttl.is_some() { TTL_MARK } else { "" });
                let key = match ttl.is_some() && self.rng.random() {
                    // No other client overwrites this one before it expires.
                    true => self.workload.key(&format!("ttl{}", unique_id())),
                    false => self.key(number),
                };
                return Call::V2Set { key, value, ttl };
            }
            // The previous lease is left to expire.
            (6, _) | (7..=14, None) => Request::Grant {
                id: unique_id(),
                ttl: 1,
            },
            (7..=9, Some(id)) => Request::KeepAlive(id),
            (10, Some(id)) => Request::TimeToLive { id, keys: true },
            (11, Some(id)) => Request::Revoke(id),
            // A key that no other client overwrites, so that it lasts as long as the lease.
            (12..=14, Some(lease)) => Request::Kv(Op::Put(Put {
                key: self.workload.key(&format!("lease{lease}-{}", number % 2)),
                value: unique_value(""),
                lease,
                ..Put::default()
            })),
            (15..=22, _) => Request::Kv(self.put(number)),
            (23..=24, _) => Request::Kv(self.delete(number, KEYS)),
            _ => Request::Kv(Op::Txn(Txn {
                compare: Vec::from_iter((0..self.rng.random_range(0..3)).map(|_| self.compare())),
                success: self.branch(),
                failure: self.branch(),
            })),
        })
    }

    /// A random branch with distinct keys, because a transaction may write each key only once.
    fn branch(&mut self) -> Vec<Op> {
        let mut ops = Vec::new();
        for number in 0..KEYS {
            ops.push(match self.rng.random_range(0..16) {
                0..=2 => self.put(number),
                3 => self.delete(number, number + 1),
                4 => Op::Range(self.range()),
                5 => Op::Txn(Txn {
                    compare: vec![self.compare()],
                    success: vec![self.put(number)],
                    failure: Vec::new(),
                }),
                _ => continue,
            });
        }
        ops
    }

    fn put(&mut self, number: u32) -> Op {
        let uses_lease = self.lease.is_some() && self.rng.random_ratio(1, 3);
        let lease = if uses_lease { self.lease } else { None };
        Op::Put(Put {
            key: self.key(number),
            value: unique_value(""),
            lease: lease.unwrap_or(0),
            prev_kv: self.rng.random(),
            ..Put::default()
        })
    }

    fn delete(&mut self, first: u32, end: u32) -> Op {
        Op::Delete(Delete {
            keys: self.keys(first, end),
            prev_kv: self.rng.random(),
        })
    }

    fn range(&mut self) -> Range {
        let first = self.rng.random_range(0..KEYS);
        let sort_by = [SortBy::Key, SortBy::Key, SortBy::Mod, SortBy::Value];
        Range {
            keys: self.keys(first, KEYS),
            limit: self.rng.random_range(0..KEYS).into(),
            sort_by: *sort_by.choose(&mut self.rng).expect("not empty"),
            descending: self.rng.random_ratio(1, 4),
            ..Range::default()
        }
    }

    fn compare(&mut self) -> Compare {
        let key = self.any_key();
        let seen = self.seen.get(&key).cloned().unwrap_or_default();
        let target = match self.rng.random_range(0..5) {
            0 => Target::Version(seen.version),
            1 => Target::Create(seen.create_revision),
            2 => Target::Mod(seen.mod_revision),
            3 => Target::Lease(seen.lease),
            _ => Target::Value(seen.value),
        };
        let relations = [Relation::Equal, Relation::NotEqual, Relation::Greater];
        Compare {
            keys: KeyRange::new(&key, b""),
            relation: *relations.choose(&mut self.rng).expect("not empty"),
            target,
        }
    }

    /// The key `first`, or a range from it that stops at `end` or earlier.
    fn keys(&mut self, first: u32, end: u32) -> KeyRange {
        let end = self.rng.random_range(first + 1..=end);
        match self.rng.random() {
            true => KeyRange::new(&self.key(first), &self.key(end)),
            false => KeyRange::new(&self.key(first), b""),
        }
    }

    fn any_key(&mut self) -> Value {
        let number = self.rng.random_range(0..KEYS);
        self.key(number)
    }

    fn key(&self, number: u32) -> Value {
        self.workload.key(&format!("k{number}"))
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the other replies change no later call"
    )]
    fn learn(&mut self, response: &Response) {
        let Response::V3(revision, reply) = response else {
            // The call was rejected, perhaps because the lease has ended.
            self.lease = None;
            return;
        };
        self.revision = *revision;
        match reply {
            Reply::Lease { id, ttl } => self.lease = (*ttl > 0).then_some(*id),
            Reply::Kv(OpResult::Range { kvs, .. }) => {
                let kvs = kvs.iter().map(|kv| (kv.key.clone(), kv.clone()));
                self.seen.extend(kvs);
            }
            Reply::Kv(OpResult::Put { .. }) => {
                self.workload.writes.fetch_add(1, Ordering::Relaxed);
            }
            _ => {}
        }
    }
}
