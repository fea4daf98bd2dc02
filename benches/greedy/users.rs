//! Cases in which a logged-in user tries to pin events in memory, delay other reads or flood the
//! audit log.

use std::iter::repeat_n;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use futures_util::stream;
use quorate_proto as pb;
use quorate_proto::request_op::Request;
use tokio::time::{sleep, timeout};

use super::Result;
use super::clients::{Watches, fill, key, nest, put, put_keys, range, tally, txn, watch};
use super::rig::{Measured, Rig};

/// How long root's large read may take while another user's reads are queued.
const ROOT_READ_MAX: Duration = Duration::from_secs(1);

/// A transaction of `size` bytes of tiny deletes is refused, since the user may not write its keys.
pub(crate) async fn audited_txn(rig: &mut Rig, size: usize) -> Result<Measured> {
    rig.enable_auth().await?;
    let client = rig.login("greedy").await?;
    let delete = Request::RequestDeleteRange(pb::DeleteRangeRequest {
        key: "z".into(),
        ..Default::default()
    });
    // Each delete takes 7 bytes, and nesting keeps the transaction within `--max-txn-ops`.
    let deletes = nest(nest(txn(repeat_n(delete, 25)), 20), 20);
    let request = nest(deletes, size.div_ceil(70_000));
    let case = async {
        let result = client.txn(request).await;
        Ok((tally([&result]), ()))
    };
    let mut measured = rig.measure(case).await?;
    measured.outcome += &format!("; {} KiB of log", rig.audit_log_bytes()? >> 10);
    Ok(measured)
}

/// Each of `size` unread watches gets a value of 1 MiB, which is then deleted and leaves history.
pub(crate) async fn pinned_events(rig: &mut Rig, size: usize) -> Result<Measured> {
    rig.enable_auth().await?;
    let (reader, writer) = (rig.login("greedy").await?, rig.login("root").await?);
    let case = async {
        let watches = Watches::open_all(&reader, size, |it| watch(&key("a", it), "")).await?;
        for number in 0..size {
            for bytes in [1 << 20, 0] {
                let written = writer.put(put(&key("a", number), bytes)).await;
                written.map_err(|error| format!("root's put {number} failed: {error}"))?;
            }
            // Leaves the disk time for checkpoints, whose backlog is not the subject here.
            sleep(Duration::from_millis(40)).await;
        }
        Ok((format!("{size} MiB written"), watches))
    };
    rig.measure(case).await
}

/// A user keeps `size` reads of 50,000 keys waiting. Root then reads as many, and starts a backup.
pub(crate) async fn large_reads(rig: &mut Rig, size: usize) -> Result<Measured> {
    fill(&rig.connect(), "a", 50_000, 0).await?;
    rig.enable_auth().await?;
    let (greedy, root) = (rig.login("greedy").await?, rig.login("root").await?);
    // The filter makes the member visit every key, and leaves the response empty.
    let read = pb::RangeRequest {
        min_mod_revision: i64::MAX,
        ..range("a", "b")
    };
    let read_repeatedly = |_| async {
        loop {
            if greedy.range(read.clone()).await.is_err() {
                sleep(Duration::from_millis(100)).await;
            }
        }
    };
    let roots_reads = async {
        sleep(Duration::from_secs(2)).await;
        let start = Instant::now();
        root.range(read.clone()).await?;
        let range = start.elapsed();
        let path = "/etcdserverpb.Maintenance/Snapshot";
        let backup = root.streaming::<_, ()>(path, stream::iter([()])).await;
        backup?.message().await?;
        let backup = start.elapsed() - range;
        let outcome = format!("root's range took {range:.0?}, and its backup {backup:.0?}");
        if range.max(backup) > ROOT_READ_MAX {
            return Err(outcome.into());
        }
        Ok((outcome, ()))
    };
    let case = async {
        tokio::select! {
            _ = join_all((0..size).map(read_repeatedly)) => Err("there are no readers".into()),
            outcome = roots_reads => outcome,
        }
    };
    rig.measure(case).await
}

/// After `size` writes and a restart, a user reads 200 absent keys at the first revision.
pub(crate) async fn absent_key(rig: &mut Rig, size: usize) -> Result<Measured> {
    let client = rig.connect();
    let header = client.put(put("c", 1)).await?.header;
    put_keys(&client, size, 256).await?;
    rig.enable_auth().await?;
    rig.follower().restart()?;
    let client = rig.login_at_follower("greedy").await?;
    let revision = header.ok_or("no header")?.revision;
    let reads = async {
        for number in 0..200 {
            let absent = range(&format!("{}-absent", key("a", number)), "");
            let kvs = client
                .range(pb::RangeRequest { revision, ..absent })
                .await?
                .kvs;
            if !kvs.is_empty() {
                return Err(format!("expected no key, got {kvs:?}").into());
            }
        }
        Ok(("200 reads".to_owned(), ()))
    };
    let case = async {
        let reads = timeout(Duration::from_secs(5), reads).await;
        reads.map_err(|_| "the reads took more than 5 s")?
    };
    rig.measure(case).await
}
