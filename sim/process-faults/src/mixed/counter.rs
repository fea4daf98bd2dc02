//! Clients that increment a counter by reading and then writing it, under a lock.
//!
//! The write does not compare the counter. It only requires that the lock's key still has its
//! creation revision, which is the fencing token. Two holders at once would lose an increment.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::thread;
use std::time::Duration;

use quorate_core::store::Value;
use quorate_core::store::v3::{
    Compare, Delete, KeyRange, KeyValue, Op, OpResult, Put, Relation, Reply, Request, Target, Txn,
};
use quorate_sim::check::blackbox::v3::{Call, Response};
use quorate_sim::check::{Verdict, ensure};
use rand::RngExt as _;
use rand::rngs::ChaCha12Rng;

use super::{Mixed, unique_id};
use crate::Result;

const LEASE_SECONDS: i64 = 2;

#[derive(Default)]
pub(super) struct Counter {
    /// The new count and the fencing token of each acknowledged increment.
    increments: Mutex<Vec<(i64, i64)>>,
    /// Increments that were refused because the lock had been lost.
    fenced: AtomicUsize,
}

impl Counter {
    pub(super) fn increments(&self) -> usize {
        self.lock().len()
    }

    pub(super) fn fenced(&self) -> usize {
        self.fenced.load(Ordering::Relaxed)
    }

    pub(super) fn check(&self, counter: Option<&KeyValue>) -> Verdict {
        let mut increments = self.lock();
        increments.sort_unstable();
        for pair in increments.windows(2) {
            let ((count, token), (next_count, next_token)) = (pair[0], pair[1]);
            let is_ordered = count < next_count && token <= next_token;
            ensure(is_ordered, "lock", &[], || {
                format!("two holders overlapped; their counts and tokens are {pair:?}")
            })?;
        }
        // The version also counts the increments whose response was lost.
        let (count, writes) = (count(counter), counter.map_or(0, |kv| kv.version));
        let last = increments.last().map_or(0, |&(count, _)| count);
        ensure(count == writes && count >= last, "lock", &[], || {
            format!("the counter is {count} after {writes} writes, and {last} was acknowledged")
        })
    }

    fn lock(&self) -> MutexGuard<'_, Vec<(i64, i64)>> {
        self.increments.lock().expect("clients do not panic")
    }
}

impl Mixed<'_> {
    pub(super) fn run_locker(&self, home: SocketAddr, mut rng: ChaCha12Rng) -> Result<()> {
        while self.is_running() {
            // Each increment has a new lease. Otherwise an earlier increment that got no response
            // could arrive late, with a token that is still valid.
            let (id, ttl) = (unique_id(), LEASE_SECONDS);
            let granted = self.send(home, Call::V3(Request::Grant { id, ttl }))?;
            if granted.is_some() {
                self.increment(home, id, &mut rng)?;
                self.send(home, Call::V3(Request::Revoke(id)))?;
            }
        }
        Ok(())
    }

    fn increment(&self, home: SocketAddr, lease: i64, rng: &mut ChaCha12Rng) -> Result<()> {
        let name = self.key("lock");
        let Some(Response::Locked(_, key)) = self.send(home, Call::Lock { name, lease })? else {
            return Ok(());
        };
        let (keys, counter) = (KeyRange::new(&key, b""), self.key("counter"));
        let lock = self.read(home, keys.clone())?;
        let Some(own) = lock.and_then(|(_, mut kvs)| kvs.pop()) else {
            return Ok(());
        };
        let Some((_, current)) = self.read(home, KeyRange::new(&counter, b""))? else {
            return Ok(());
        };
        // Some holders lose the lock before they write, by revocation or by expiry.
        let pause_millis = match rng.random_range(0..100) {
            0 => LEASE_SECONDS.unsigned_abs() * 1000 + 500,
            1..=10 => {
                self.send(home, Call::V3(Request::Revoke(lease)))?;
                100
            }
            _ => rng.random_range(0..20),
        };
        thread::sleep(Duration::from_millis(pause_millis));

        let (count, token) = (count(current.first()) + 1, own.create_revision);
        let txn = Txn {
            compare: vec![Compare {
                keys: keys.clone(),
                relation: Relation::Equal,
                target: Target::Create(token),
            }],
            success: vec![Op::Put(Put {
                key: counter,
                value: Value::from(format!("{count} {token}").as_str()),
                ..Put::default()
            })],
            failure: Vec::new(),
        };
        let response = self.send(home, Call::V3(Request::Kv(Op::Txn(txn))))?;
        if let Some(Response::V3(_, Reply::Kv(OpResult::Txn { succeeded, .. }))) = response {
            match succeeded {
                true => self.counter.lock().push((count, token)),
                false => _ = self.counter.fenced.fetch_add(1, Ordering::Relaxed),
            }
        }
        // For the other holders, `run_locker` releases the lock by revoking the lease.
        if rng.random() {
            let prev_kv = false;
            let unlock = Op::Delete(Delete { keys, prev_kv });
            self.send(home, Call::V3(Request::Kv(unlock)))?;
        }
        Ok(())
    }
}

/// Parses the counter's value, which is `COUNT TOKEN`. A missing key counts as 0.
fn count(counter: Option<&KeyValue>) -> i64 {
    let parse = |kv: &KeyValue| {
        str::from_utf8(&kv.value)
            .ok()?
            .split(' ')
            .next()?
            .parse()
            .ok()
    };
    counter.and_then(parse).unwrap_or(0)
}
