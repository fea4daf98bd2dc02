//! Cases in which a client tries to use up a member's CPU time or memory.
//!
//! Each case prepares the cluster, and passes the misuse itself to `Rig::measure`. That future
//! returns a description of the outcome, and any streams that must stay open afterwards.

use std::iter::{once, repeat_n};
use std::time::{Duration, Instant};

use futures_util::future::{join_all, try_join_all};
use futures_util::{StreamExt as _, stream};
use prost::Message as _;
use quorate_client::GrpcClient;
use quorate_proto as pb;
use quorate_proto::compare::CompareResult;
use quorate_proto::request_op::Request;
use tokio::time::timeout;

use super::Result;
use super::clients::{
    Watches, check_latency, check_write_latency, fill, grant_lease, key, nest, put, put_each,
    put_keys, range, tally, txn, watch,
};
use super::rig::{Measured, Rig};

/// One stream with `size` watches on a key stops reading, and the key is written 4,000 times.
pub(crate) async fn unread_watches(rig: &Rig, size: usize) -> Result<Measured> {
    let case = async {
        let watches = Watches::open_all(&rig.connect(), size, |_| watch("a", "")).await?;
        put_each(&rig.connect(), repeat_n(put("a", 1), 4000)).await?;
        Ok(("4000 puts".to_owned(), watches))
    };
    rig.measure(case).await
}

/// 300 concurrent puts to a key with `size` unread watches.
pub(crate) async fn fan_out(rig: &Rig, size: usize) -> Result<Measured> {
    let case = async {
        let watches = Watches::open_all(&rig.connect(), size, |_| watch("a", "")).await?;
        let client = rig.connect();
        try_join_all((0..300).map(|_| client.put(put("a", 1)))).await?;
        Ok(("300 puts".to_owned(), watches))
    };
    rig.measure(case).await
}

/// A user sends 512 keepalives for a lease with `size` keys in two granted prefixes.
pub(crate) async fn keepalives(rig: &mut Rig, size: usize) -> Result<Measured> {
    let root = rig.connect();
    let id = grant_lease(&root).await?;
    fill(&root, "a", size / 2, id).await?;
    fill(&root, "c", size / 2, id).await?;
    rig.enable_auth().await?;
    let client = rig.login("greedy").await?;
    let case = async {
        let requests = stream::iter(repeat_n(pb::LeaseKeepAliveRequest { id }, 512));
        let responses = client.streaming::<_, ()>("/etcdserverpb.Lease/LeaseKeepAlive", requests);
        let responses: Vec<_> = responses.await?.collect().await;
        Ok((tally(&responses), ()))
    };
    rig.measure(case).await
}

/// About 15,000 comparisons that hold for all keys that start with `a`, in 180 KB.
fn range_comparisons() -> pb::TxnRequest {
    let compare = pb::Compare {
        result: CompareResult::Greater.into(),
        key: "a".into(),
        range_end: "b".into(),
        target_union: Some(pb::compare::TargetUnion::Version(0)),
        ..Default::default()
    };
    let comparisons = pb::TxnRequest {
        compare: vec![compare; 26],
        ..Default::default()
    };
    nest(nest(comparisons, 24), 24)
}

/// A nested transaction compares `size` keys thousands of times, and writes.
pub(crate) async fn nested_txn(rig: &mut Rig, size: usize) -> Result<Measured> {
    let client = rig.connect();
    fill(&client, "a", size, 0).await?;
    let request = txn([
        Request::RequestTxn(range_comparisons()),
        Request::RequestPut(put("c", 1)),
    ]);
    let case = async { Ok((tally([&client.txn(request).await]), ())) };
    let mut measured = rig.measure(case).await?;
    measured.outcome += &format!("; a restart took {:.1?}", rig.follower().restart()?);
    Ok(measured)
}

/// A client without a login sends `size` transactions of 1.5 MB of tiny operations.
pub(crate) async fn anonymous_txns(rig: &mut Rig, size: usize) -> Result<Measured> {
    rig.enable_auth().await?;
    let reads = txn(repeat_n(Request::RequestRange(range("a", "")), 24));
    let operation = Some(Request::RequestTxn(nest(nest(nest(reads, 21), 20), 20)));
    // The transaction is encoded only once, so that the requests arrive together. A PutRequest
    // carries the bytes: its `value` has the field number of `success`, so it decodes as a Txn.
    let request = pb::PutRequest {
        value: pb::RequestOp { request: operation }.encode_to_vec().into(),
        ..Default::default()
    };
    let clients: Vec<_> = (0..size).map(|_| rig.connect()).collect();
    let case = async {
        let path = "/etcdserverpb.KV/Txn";
        let calls = clients
            .iter()
            .map(|it| it.unary::<_, ()>(path, request.clone()));
        let results = join_all(calls).await;
        Ok((tally(&results), ()))
    };
    rig.measure(case).await
}

/// Eight read-only transactions over `size` keys lose their client. Another large read follows.
pub(crate) async fn abandoned_reads(rig: &Rig, size: usize) -> Result<Measured> {
    let client = rig.connect();
    fill(&client, "a", size, 0).await?;
    fill(&client, "c", 2000, 0).await?;
    let case = async {
        let reads = join_all((0..8).map(|_| client.txn(range_comparisons())));
        let ended = timeout(Duration::from_secs(1), reads).await;
        let ended = ended.map_or("8 abandoned".to_owned(), |results| tally(&results));
        let start = Instant::now();
        client.range(range("c", "d")).await?;
        let next = check_latency("the next read", start.elapsed())?;
        Ok((format!("{ended}; {next}"), ()))
    };
    rig.measure(case).await
}

/// One user requests `size` watches on eight connections. Root and another user then open one.
pub(crate) async fn many_watches(rig: &mut Rig, size: usize) -> Result<Measured> {
    rig.enable_auth().await?;
    let mut clients = Vec::new();
    for _ in 0..8 {
        clients.push(rig.login("greedy").await?);
    }
    let case = async {
        let open = |client| Watches::open(client, size / 8, |it| watch(&key("a", it), ""));
        let streams = try_join_all(clients.iter().map(open)).await?;
        for user in ["root", "polite"] {
            Watches::open_all(&rig.login(user).await?, 100, |_| watch("p", "")).await?;
        }
        let accepted: usize = streams.iter().map(|it| it.accepted).sum();
        Ok((format!("{accepted} accepted, and those of others"), streams))
    };
    rig.measure(case).await
}

/// One stream requests `size` watches with 120 KB of keys each.
pub(crate) async fn long_watch_keys(rig: &Rig, size: usize) -> Result<Measured> {
    let case = async {
        let request = |number| {
            let start = key(&"a".repeat(60_000), number);
            watch(&start, &format!("{start}0"))
        };
        let watches = Watches::open(&rig.connect(), size, request).await?;
        Ok((format!("{} accepted", watches.accepted), watches))
    };
    rig.measure(case).await
}

/// A client without a login opens `size` watch streams on eight connections, and sends nothing.
pub(crate) async fn idle_streams(rig: &mut Rig, size: usize) -> Result<Measured> {
    rig.enable_auth().await?;
    let clients: Vec<_> = (0..8).map(|_| rig.connect()).collect();
    let case = async {
        let opening = stream::iter(clients.iter().cycle().take(size)).map(GrpcClient::watch);
        let streams: Vec<_> = opening.buffer_unordered(64).collect().await;
        Ok((tally(&streams), streams))
    };
    rig.measure(case).await
}

/// Three clients request a range of `size` MiB, and do not read it.
pub(crate) async fn unread_ranges(rig: &Rig, size: usize) -> Result<Measured> {
    let client = rig.connect();
    for number in 0..16 * size {
        client.put(put(&key("a", number), 64 << 10)).await?;
    }
    let clients: Vec<_> = (0..3).map(|_| rig.connect()).collect();
    let case = async {
        let request = || stream::iter(once(range("a", "b")));
        let calls = clients
            .iter()
            .map(|it| it.streaming::<_, ()>("/etcdserverpb.KV/Range", request()));
        let responses = join_all(calls).await;
        Ok((tally(&responses), responses))
    };
    rig.measure(case).await
}

/// A transaction of 1 MB alternates puts and large ranges, in a store of `size` keys.
pub(crate) async fn alternating_txn(rig: &Rig, size: usize) -> Result<Measured> {
    let client = rig.connect();
    fill(&client, "a", size, 0).await?;
    let mut steps = (0..).flat_map(|number| {
        let read = pb::RangeRequest {
            limit: 1,
            min_mod_revision: 1,
            ..range("a", "b")
        };
        [
            Request::RequestPut(put(&key("a", number), 1)),
            Request::RequestRange(read),
        ]
    });
    let mut innermost = || Request::RequestTxn(txn(steps.by_ref().take(40)));
    let request = txn((0..40).map(|_| Request::RequestTxn(txn((0..40).map(|_| innermost())))));
    let case = async { Ok((tally([&client.txn(request).await]), ())) };
    rig.measure(case).await
}

/// Four readers list `size` values of 1 KiB in a loop. Puts and a watch share their connection.
pub(crate) async fn shared_connection(rig: &Rig, size: usize) -> Result<Measured> {
    let client = rig.connect();
    put_keys(&client, size, 1024).await?;
    let mut watches = Watches::open_all(&client, 1, |_| watch("c", "")).await?;
    let list_repeatedly = |_| async {
        for _ in 0..10 {
            // Skips the keys, so that decoding them does not delay this process.
            let () = client
                .unary("/etcdserverpb.KV/Range", range("a", "b"))
                .await?;
        }
        Ok::<_, tonic::Status>(())
    };
    let case = async {
        let syncs_before = rig.syncs();
        let (mut slowest, mut events) = (Duration::ZERO, 0);
        let small_requests = async {
            loop {
                let start = Instant::now();
                client.put(put("c", 1)).await?;
                events += 1;
                watches.await_events(events).await?;
                slowest = slowest.max(start.elapsed());
            }
        };
        tokio::select! {
            lists = try_join_all((0..4).map(list_repeatedly)) => drop(lists?),
            failed = small_requests => return failed,
        }
        let slowest_sync = rig.syncs().slowest_since(&syncs_before);
        let outcome = check_write_latency("the slowest put with its event", slowest, slowest_sync)?;
        Ok((outcome, ()))
    };
    rig.measure(case).await
}
