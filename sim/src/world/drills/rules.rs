//! Checks the *rules* that limit a key prefix or a user: storage quotas on a cluster (B13), and
//! rate limits on one member (B14).
//!
//! A member reserves quota for each write in flight. It replaces a transaction's branch that does
//! not fit by a *fence*, an operation that fails the request if that branch is taken.
//!
//! A rate limit is a token bucket that holds one second's allowance. At 10 calls per second, 10
//! calls may start at once, and 10 * (t + 1) within the first t seconds. A request's `Demand` is
//! what it takes from the buckets of the rules that apply to it.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_core::replica::{Input, Output, ReplyBody};
use quorate_core::session::{Demand, Quotas, Rates, Reservation};
use quorate_core::store::v3::{self, Call, Compare, KeyRange, Op, Relation, Request, Target, Txn};
use quorate_core::store::{
    Allowance, Auth, AuthEdit, HistoryLost, Operation, Store, Subject, User,
};
use quorate_core::{Duration, Instant, RequestId};

use super::cluster::{Cluster, LATENCY, MEMBERS};
use super::requests;
use crate::check::{Verdict, ensure};
use crate::rng::Draw;
use crate::world::command;

/// Two nested prefixes that have rules.
const OUTER: &str = "/q/";
const INNER: &str = "/q/e/";
/// What the store counts for each key besides its name and value.
const KEY_OVERHEAD_BYTES: usize = 128;
const WRITES: u64 = 120;
const IN_FLIGHT_MAX: usize = 4;
/// The most that one write adds: its key and value, and a directory.
const WRITE_BYTES_MAX: u64 = 500;

/// How long the flood of requests lasts.
const FLOOD: Duration = Duration::from_secs(6);
/// The memory of one request that waits for a rate limit, and the limit for all of them.
const WAITER_BYTES: usize = 100;
const WAITING_BYTES_MAX: usize = 4000;
const RESPONSE_BYTES: u64 = 50;

pub(super) fn run(mut draw: Draw) -> Verdict {
    fill_quotas(&mut draw, true)?;
    flood_rates(&mut draw)
}

fn set_rule(auth: &Auth, subject: Subject, limit: impl FnOnce(&mut Allowance)) -> AuthEdit {
    let mut allowance = Allowance::default();
    limit(&mut allowance);
    auth.set_rule(subject, allowance).expect("a valid rule")
}

fn prefix(text: &str) -> Subject {
    Subject::Prefix(text.into())
}

fn put(key: &str, length: usize) -> Op {
    Op::Put(v3::Put {
        key: key.into(),
        value: vec![0; length].into(),
        ..v3::Put::default()
    })
}

/// Counts `[bytes under OUTER, keys under INNER]` by listing the keys, independently of the store's
/// own counters. Directories are not counted.
fn measure(store: &Store) -> [u64; 2] {
    let snapshot = store.snapshot();
    let [outer, inner] = [OUTER, INNER].map(|it| KeyRange::of_prefix(it.as_bytes()));
    let list = |range| snapshot.value_lengths(range);
    let sizes = list(&outer).map(|(key, length)| key.len() + length + KEY_OVERHEAD_BYTES);
    [sizes.sum::<usize>() as u64, list(&inner).count() as u64]
}

/// Sends concurrent writes until the quotas are full. Without `reserves`, writes in flight hold no
/// quota; a test uses that to show that the check then fails.
fn fill_quotas(draw: &mut Draw, reserves: bool) -> Verdict {
    let mut cluster = Cluster::new(draw, 2 * LATENCY);
    cluster.start()?;
    // The two quotas: the bytes under `OUTER`, and the keys under `INNER`.
    let [bytes, keys] = [draw.between(2000, 5000), draw.between(0, 8)];
    let auth = Arc::<Auth>::default();
    let auth = auth.edited(&[set_rule(&auth, prefix(OUTER), |it| it.bytes = Some(bytes))]);
    let edit = set_rule(&auth, prefix(INNER), |it| it.keys = Some(keys));
    let command = command(Operation::Authorize(vec![edit]));
    let request = RequestId(0);
    cluster.send(0, Input::Propose { request, command });
    while (cluster.members.iter()).any(|it| it.replica.store().auth().rules().is_empty()) {
        cluster.step()?;
    }
    // If all writes create new keys through one member, the quota must hold exactly. Otherwise it
    // may be exceeded by the writes in flight.
    let is_exact = draw.one_in(2);
    // For each member, the writes in flight now, and the most that it has had.
    let (mut in_flight, mut peaks) = ([0_u64; MEMBERS], [0; MEMBERS]);
    let mut quotas = [(); MEMBERS].map(|()| Quotas::default());
    let (mut pending, mut sent) = (BTreeMap::<RequestId, Reservation>::new(), 0);
    while sent < WRITES || !pending.is_empty() {
        if sent < WRITES && pending.len() < IN_FLIGHT_MAX {
            sent += 1;
            let member = if is_exact { 0 } else { draw.index(MEMBERS) };
            let name = if is_exact { sent } else { draw.below(24) };
            let (mut call, may_add) = random_write(draw, name);
            let store = cluster.members[member].replica.store();
            let reserved = quotas[member].reserve_call(store, &mut call);
            let ([used_bytes, used_keys], most) = (measure(store), IN_FLIGHT_MAX as u64);
            // A write may be refused or fenced only if it adds data, and a quota is so nearly used
            // up that this write and those in flight could exceed it.
            let is_near =
                used_bytes + (most + 1) * WRITE_BYTES_MAX > bytes || used_keys + most > keys;
            let fits = reserved.as_ref().is_ok_and(|it| !it.has_fence());
            ensure(fits || may_add && is_near, "B13", &[member], || {
                format!("{call:?} is refused at {used_bytes} bytes and {used_keys} keys")
            })?;
            if let Ok(mut reservation) = reserved {
                if !reserves && !reservation.has_fence() {
                    quotas[member].release(std::mem::take(&mut reservation));
                }
                pending.insert(RequestId(sent), reservation);
                cluster.send(member, requests::call(RequestId(sent), call));
                in_flight[member] += 1;
                peaks[member] = peaks[member].max(in_flight[member]);
            }
            continue;
        }
        let (member, outputs) = cluster.step()?;
        let used = measure(cluster.members[member].replica.store());
        // Usage may exceed the quotas by this many writes.
        let excess = if is_exact { 0 } else { peaks.iter().sum() };
        let is_within = used[0] <= bytes + excess * WRITE_BYTES_MAX && used[1] <= keys + excess;
        ensure(is_within, "B13", &[member], || {
            format!("{used:?} are used of {bytes} bytes and {keys} keys")
        })?;
        for output in outputs {
            if let Output::Reply { request, result } = output
                && let Some(reservation) = pending.remove(&request)
            {
                let Ok(ReplyBody::V3(outcome)) = result.map(|it| it.body) else {
                    return ensure(false, "B13", &[member], || format!("{request} fails"));
                };
                let error = outcome.evaluate(|_| Err(HistoryLost)).0.err();
                // The only error allowed is that of a fence, which the reservation recognizes.
                let is_explained = error
                    .as_ref()
                    .is_none_or(|it| reservation.refusal(it).is_some());
                ensure(is_explained, "B13", &[member], || {
                    format!("{request} fails with {error:?}")
                })?;
                quotas[member].release(reservation);
                in_flight[member] -= 1;
            }
        }
    }
    ensure(quotas.iter().all(Quotas::is_idle), "B13", &[], || {
        format!("{quotas:?} stay reserved")
    })
}

/// A random put, delete or transaction, and whether it may add data under a prefix with a quota.
fn random_write(draw: &mut Draw, name: u64) -> (Request, bool) {
    let directory = *draw.pick(&[OUTER, INNER, INNER, "/other/"]);
    let old = KeyRange::new(format!("{directory}{}", draw.below(24)).as_bytes(), b"");
    let put = put(&format!("{directory}{name}"), draw.index(200));
    let delete = requests::delete(old.clone());
    let op = match draw.below(5) {
        0 => return (Request::Kv(delete), false),
        1 | 2 => put,
        _ => Op::Txn(Txn {
            compare: vec![Compare {
                keys: old,
                relation: Relation::Equal,
                target: Target::Version(0),
            }],
            success: vec![put],
            failure: Vec::from_iter(draw.one_in(2).then_some(delete)),
        }),
    };
    (Request::Kv(op), directory != "/other/")
}

/// One user floods [`INNER`] with writes, which must be admitted at that prefix's rates. Root,
/// keepalives and the user's occasional writes elsewhere under [`OUTER`] must not wait.
fn flood_rates(draw: &mut Draw) -> Verdict {
    let [calls, bytes] = [draw.between(1, 20), draw.between(200, 5000)];
    let root = AuthEdit::User(Auth::ROOT.into(), Some(User::default()));
    let mut auth = Arc::<Auth>::default().edited(&[root, AuthEdit::Enabled(true)]);
    for (subject, rates) in [
        (prefix(OUTER), (Some(50), None)),
        (prefix(INNER), (Some(calls), Some(bytes))),
        (Subject::User("user".into()), (Some(50), None)),
    ] {
        let limit = |it: &mut Allowance| (it.calls_per_second, it.bytes_per_second) = rates;
        auth = auth.edited(&[set_rule(&auth, subject, limit)]);
    }
    let demand = |user: Option<&str>, request| {
        let user = user.map(String::from);
        Demand::of_call(&auth, None, &Call { user, request })
    };
    let (mut rates, mut now) = (Rates::default(), Instant::default());
    rates.configure(now, &auth);
    // `next` is when the next request of the flood arrives, and `waiting` counts the queued ones.
    let (mut next, mut arrivals, mut waiting) = (now, 0, 0);
    // `admitted[0]` counts the admitted calls, and `admitted[1]` their bytes with the responses.
    let mut admitted = [0_u64; 2];
    let end = now + FLOOD;
    // Advance to the limiter's next deadline or the next arrival, until neither is left.
    while let Some(due) = rates
        .deadline()
        .into_iter()
        .chain((next < end).then_some(next))
        .min()
    {
        now = now.max(due);
        let mut started = Vec::new();
        for ((demand, deadline, timeout), verdict) in rates.poll(now) {
            waiting -= 1;
            // A request may be refused only at its deadline, and only if the admitted requests have
            // used up the rates for at least as long as it has waited. For example, 20 calls at 10
            // per second and 500 bytes at 1,000 per second are worth 2.5 s, which justifies
            // refusing a request with a timeout of 2 s.
            let busy = admitted[0] as f64 / calls as f64 + admitted[1] as f64 / bytes as f64;
            let is_fair = now == deadline && busy >= Duration::as_secs_f64(&timeout);
            ensure(verdict.is_ok() || is_fair, "B14", &[], || {
                format!("a request is refused at {now}, with the deadline {deadline}")
            })?;
            started.extend(verdict.ok().map(|()| demand));
        }
        if now >= next && next < end {
            (next, arrivals) = (
                now + draw.duration_below(Duration::from_millis(20)),
                arrivals + 1,
            );
            let exempt = [
                demand(None, Request::Kv(put("/q/e/root", 0))),
                demand(Some("user"), Request::KeepAlive(1)),
            ];
            let bystander = demand(Some("user"), Request::Kv(put("/q/pod", 0)));
            // With every 20th arrival, the user also writes outside `INNER`, which must be admitted
            // at once.
            let passes = arrivals % 20 > 0 || rates.take(now, &bystander);
            ensure(
                passes && exempt.iter().all(Demand::is_free),
                "B14",
                &[],
                || format!("a flood delays root, a keepalive or another prefix at {now}"),
            )?;
            let length = *draw.pick(&[0, 0, 0, 100, 6000]);
            let flood = demand(Some("user"), Request::Kv(put("/q/e/event", length)));
            let timeout = Duration::from_millis(draw.between(1, 3000));
            let (handle, memory) = ((flood.clone(), now + timeout, timeout), WAITER_BYTES);
            if rates.take(now, &flood) {
                started.push(flood);
            } else {
                let place = rates.wait(
                    now,
                    flood,
                    now + timeout,
                    (memory, WAITING_BYTES_MAX),
                    handle,
                );
                // All waiters wait for the same rule, and one rule may use only half of the memory
                // for waiters.
                let has_room = (waiting + 1) * memory <= WAITING_BYTES_MAX / 2;
                ensure(place.is_ok() == has_room, "B14", &[], || {
                    format!("with {waiting} waiters, the next one gets {place:?}")
                })?;
                waiting += usize::from(has_room);
            }
        }
        // Before each request starts, those admitted so far must be within the rates, with a burst
        // of one second. Requests that start together are admitted before each other's responses
        // are charged, so those bytes do not count. The 0.001 allows for rounding.
        let (seconds, together) = (
            now.since(Instant::default()).as_secs_f64() + 1.0,
            started.len(),
        );
        for demand in started {
            let responses = together as u64 * RESPONSE_BYTES;
            let is_within = admitted[0] as f64 <= calls as f64 * seconds + 0.001
                && admitted[1].saturating_sub(responses) as f64 <= bytes as f64 * seconds + 0.001;
            ensure(is_within, "B14", &[], || {
                format!("{admitted:?} are admitted by {now}, at {calls} calls and {bytes} bytes")
            })?;
            rates.on_response(now, &demand, RESPONSE_BYTES);
            admitted = [
                admitted[0] + 1,
                admitted[1] + demand.bytes() + RESPONSE_BYTES,
            ];
        }
    }
    ensure(waiting == 0, "B14", &[], || {
        format!("{waiting} requests wait forever")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::id_of;
    use crate::rng::{Purpose, Seed};

    fn draws() -> impl Iterator<Item = Draw> {
        (0..40).map(|seed| Seed::new(seed).draw(Purpose::Options, 0, 0))
    }

    #[test]
    fn quotas_hold_only_if_writes_in_flight_are_reserved() {
        for mut draw in draws() {
            assert_eq!(fill_quotas(&mut draw, true), Ok(()));
        }
        assert!(draws().any(|mut draw| id_of(&fill_quotas(&mut draw, false)) == "B13"));
    }

    #[test]
    fn rates_delay_only_their_own_requests() {
        for mut draw in draws() {
            assert_eq!(flood_rates(&mut draw), Ok(()));
        }
    }
}
