//! The phases of `capacity` that read, overwrite or delete the whole store.

use std::fs;
use std::hash::{BuildHasher as _, RandomState};
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use quorate_benches::server::Server;
use quorate_client::GrpcClient;
use quorate_harness::{Wait, blocking};
use quorate_proto as pb;
use quorate_proto::request_op::Request;
use tokio::time::sleep;
use tonic::Streaming;

use super::Result;
use super::clients::{Watches, put, range, txn, watch};
use super::rig::Rig;

const FIRST_KEY: &str = "/bench/";
const END_KEY: &str = "/bench0";

/// A transaction has up to this many puts and bytes, and so many are in flight.
const TXN_PUTS_MAX: usize = 64;
const TXN_BYTES_MAX: usize = 256 << 10;
const TXNS: usize = 8;

const PAGE_BYTES: usize = 2 << 20;
const WATCH_STREAMS: usize = 10;
const WATCHES_PER_STREAM: usize = 10_000;
/// With less memory than this for each, the client budget would refuse some of the streams.
const WATCH_STREAM_MIB: u64 = 256;

/// The time after a delete in which a member must free its memory, and the part that it may keep.
const FREEING_MAX: Duration = Duration::from_secs(30);
const KEPT_BYTES_MAX: f64 = 1e9;

/// A phase's outcome, or the target that it has missed.
pub(super) type Outcome = Result<Result<String, String>>;

/// Writes each of `keys` once, in transactions.
pub(super) async fn load(rig: &Rig, keys: usize) -> Outcome {
    let size = txn_puts(rig);
    let batches = (0..keys)
        .step_by(size)
        .map(|first| (first..keys.min(first + size)).collect());
    write(rig, batches).await
}

/// Overwrites random keys in transactions.
pub(super) async fn overwrite(rig: &Rig, keys: usize, duration: Duration) -> Outcome {
    let (size, random, began) = (txn_puts(rig), RandomState::new(), Instant::now());
    let batches = (0_u64..)
        .take_while(|_| began.elapsed() < duration)
        .map(|batch| {
            let draw = |it| usize::try_from(random.hash_one((batch, it)) % keys as u64);
            let mut numbers = Vec::from_iter((0..size).flat_map(draw));
            numbers.sort_unstable();
            numbers.dedup();
            numbers
        });
    write(rig, batches).await
}

fn txn_puts(rig: &Rig) -> usize {
    (TXN_BYTES_MAX / rig.arguments.value_size.max(1)).clamp(1, TXN_PUTS_MAX)
}

async fn write(rig: &Rig, batches: impl Iterator<Item = Vec<usize>>) -> Outcome {
    let (client, began) = (rig.connect(), Instant::now());
    let model = put("", rig.arguments.value_size);
    let send = async |numbers: Vec<usize>| {
        let puts = numbers.iter().map(|number| pb::PutRequest {
            key: format!("{FIRST_KEY}{number}").into(),
            ..model.clone()
        });
        let sent = Instant::now();
        let result = client.txn(txn(puts.map(Request::RequestPut))).await;
        result.map(|_| (numbers.len(), sent.elapsed()))
    };
    let mut responses = stream::iter(batches).map(send).buffer_unordered(TXNS);
    let (mut puts, mut slowest) = (0, Duration::ZERO);
    while let Some((count, took)) = responses.try_next().await? {
        (puts, slowest) = (puts + count, slowest.max(took));
    }
    let rate = puts as f64 / began.elapsed().as_secs_f64();
    let text = format!("{rate:.0} values/s, slowest transaction {slowest:.0?}");
    Ok(if slowest < Duration::from_secs(1) {
        Ok(text)
    } else {
        Err(text)
    })
}

/// Lists all values at one revision, in pages.
pub(super) async fn list(rig: &Rig, keys: usize) -> Outcome {
    let (client, mut request, mut listed) = (rig.connect(), range(FIRST_KEY, END_KEY), 0);
    request.limit = (PAGE_BYTES / (rig.arguments.value_size + 64))
        .max(1)
        .try_into()?;
    loop {
        let page = client.range(request.clone()).await?;
        listed += page.kvs.len();
        let Some(last) = page.kvs.last().filter(|_| page.more) else {
            let text = format!("{listed} keys");
            return Ok(if listed == keys { Ok(text) } else { Err(text) });
        };
        request.key = [&last.key[..], b"\0"].concat().into();
        if request.revision == 0 {
            request.revision = page.header.unwrap_or_default().revision;
        }
    }
}

pub(super) async fn snapshot(rig: &Rig) -> Outcome {
    let (client, request) = (rig.connect(), stream::iter([pb::SnapshotRequest {}]));
    let mut chunks: Streaming<pb::SnapshotResponse> = client
        .streaming("/etcdserverpb.Maintenance/Snapshot", request)
        .await?;
    let mut bytes = 0;
    while let Some(chunk) = chunks.message().await? {
        bytes += chunk.blob.len();
    }
    Ok(Ok(format!("{} MiB", bytes >> 20)))
}

/// Sends the request of `quoratectl du`. It times out if the member reports no progress.
pub(super) fn du(rig: &Rig) -> Outcome {
    let target = "/admin/du?history=true&progress=true";
    let body = blocking::ask(rig.leader().address, "GET", target, "")?.body;
    let last = body.lines().last().unwrap_or_default();
    if !last.contains(r#""historyError":null"#) {
        return Ok(Err(last.to_owned()));
    }
    Ok(Ok(format!(
        "{} reports of progress",
        body.lines().count() - 1
    )))
}

/// Resumes watches of prefixes that lie between the keys, from the oldest revision that will last.
pub(super) async fn resume_quiet_watches(rig: &Rig, keys: usize) -> Outcome {
    let (client, leader) = (rig.connect(), rig.leader());
    let start_revision = oldest_revision(&client).await? + 100;
    let (before, mut streams) = (driver_time(leader)?, Vec::new());
    let fitting = (rig.arguments.memory_mib).map_or(u64::MAX, |mib| mib / WATCH_STREAM_MIB);
    let stream_count = WATCH_STREAMS.min(fitting.try_into()?);
    for stream in 0..stream_count {
        let request = move |number| {
            let near = (stream * WATCHES_PER_STREAM + number) * 104_729 % keys;
            pb::WatchCreateRequest {
                start_revision,
                ..watch(
                    &format!("{FIRST_KEY}{near}/"),
                    &format!("{FIRST_KEY}{near}0"),
                )
            }
        };
        streams.push(Watches::open_all(&client, WATCHES_PER_STREAM, request).await?);
    }
    for stream in &mut streams {
        stream.await_progress().await?;
    }
    let cpu = driver_time(leader)? - before;
    let open = leader.metric("etcd_debugging_mvcc_watcher_total")?;
    // Each slice has an index beside it.
    let slices = fs::read_dir(leader.member.data_dir.join("history"))?.count() / 2;
    let text = format!("{open} watches over {slices} slices, {cpu:.1?} of the driver's CPU time");
    let are_open = open >= (stream_count * WATCHES_PER_STREAM) as f64;
    Ok(if are_open && cpu < Duration::from_secs(10) {
        Ok(text)
    } else {
        Err(text)
    })
}

async fn oldest_revision(client: &GrpcClient) -> Result<i64> {
    let mut request = range("missing", "");
    let newest = client
        .range(request.clone())
        .await?
        .header
        .unwrap_or_default()
        .revision;
    let (mut compacted, mut kept) = (0, newest);
    while kept - compacted > 1 {
        request.revision = compacted.midpoint(kept);
        match client.range(request.clone()).await {
            Ok(_) => kept = request.revision,
            Err(status) if status.code() == tonic::Code::OutOfRange => compacted = request.revision,
            Err(status) => return Err(status.into()),
        }
    }
    Ok(kept)
}

/// The driver runs on the main thread or, with one client thread, on that of the peers.
fn driver_time(member: &Server) -> Result<Duration> {
    let mut nanos = 0;
    for thread in fs::read_dir(format!("/proc/{}/task", member.process()))? {
        let path = thread?.path();
        let name = fs::read_to_string(path.join("comm")).unwrap_or_default();
        if ["quorate", "quorate-peers"].contains(&name.trim()) {
            let times = fs::read_to_string(path.join("schedstat"))?;
            nanos += times.split(' ').next().unwrap_or_default().parse::<u64>()?;
        }
    }
    Ok(Duration::from_nanos(nanos))
}

/// Deletes all keys, and waits until every member has applied that.
pub(super) async fn delete(rig: &Rig) -> Result<()> {
    let request = pb::DeleteRangeRequest {
        key: FIRST_KEY.into(),
        range_end: END_KEY.into(),
        prev_kv: false,
    };
    match rig.connect().delete_range(request).await {
        Err(status) if !status.message().contains("timed out") => return Err(status.into()),
        Ok(_) | Err(_) => {}
    }
    // The key `/bench/0`.
    let get = r#"{"key":"L2JlbmNoLzA="}"#;
    for member in &rig.cluster.members {
        let is_gone = || {
            Ok(member
                .call("kv/range", get)
                .is_ok_and(|it| !it.body.contains("kvs")))
        };
        member.until(Wait::up_to(Duration::from_secs(600)), "the delete", is_gone)?;
    }
    Ok(())
}

/// Waits until no member has much more memory than its live data needs.
pub(super) async fn await_freeing(rig: &Rig) -> Outcome {
    let began = Instant::now();
    for member in &rig.cluster.members {
        loop {
            let excess = member.resident()? as f64 - 1.1 * member.metric("quorate_live_bytes")?;
            if excess < KEPT_BYTES_MAX {
                break;
            }
            if began.elapsed() > FREEING_MAX {
                return Ok(Err(format!("{:.1} GB are not freed", excess / 1e9)));
            }
            sleep(Duration::from_millis(500)).await;
        }
    }
    Ok(Ok(format!("memory freed after {:.0?}", began.elapsed())))
}
