//! Cases whose cost must not grow faster than their size. All but the last run at two sizes,
//! and `main.rs` compares the members' CPU time.

use std::iter::repeat_n;
use std::time::Duration;

use futures_util::future::try_join_all;
use quorate_proto as pb;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::Result;
use super::clients::{
    Watches, add_role, fill, grant_lease, key, put, put_each, put_keys, range, watch,
};
use super::rig::{Measured, Rig};

/// Reads one key 1,000 times, at a revision that `size` other writes have followed.
pub(crate) async fn old_revision(rig: &Rig, size: usize) -> Result<Measured> {
    let client = rig.connect();
    let header = client.put(put("c", 1)).await?.header;
    put_keys(&client, size, 16).await?;
    client.put(put("c", 2)).await?;
    let request = pb::RangeRequest {
        revision: header.ok_or("no header")?.revision,
        ..range("c", "")
    };
    let case = async {
        for _ in 0..1000 {
            let kvs = client.range(request.clone()).await?.kvs;
            if kvs.first().is_none_or(|kv| kv.value.len() != 1) {
                return Err(format!("expected the old value, got {kvs:?}").into());
            }
        }
        Ok(("1000 reads".to_owned(), ()))
    };
    rig.measure(case).await
}

/// 5,000 puts beside `size` watches on other ranges, whose bounds have no common prefix.
pub(crate) async fn unrelated_watches(rig: &Rig, size: usize) -> Result<Measured> {
    let request = |number| watch(&key("a", number), &key("c", number));
    let watches = Watches::open_all(&rig.connect(), size, request).await?;
    let case = async {
        put_each(&rig.connect(), repeat_n(put("z", 1), 5000)).await?;
        Ok(("5000 puts".to_owned(), watches))
    };
    rig.measure(case).await
}

/// One request deletes `size` keys that have a watch each.
pub(crate) async fn watched_delete(rig: &Rig, size: usize) -> Result<Measured> {
    let client = rig.connect();
    fill(&client, "a", size, 0).await?;
    let mut watches = Watches::open_all(&client, size, |it| watch(&key("a", it), "")).await?;
    let delete = pb::DeleteRangeRequest {
        key: "a".into(),
        range_end: "b".into(),
        prev_kv: false,
    };
    let case = async {
        client.delete_range(delete).await?;
        watches.await_events(size).await?;
        Ok((format!("{size} events"), ()))
    };
    rig.measure(case).await
}

/// A user attaches `size` keys in two granted prefixes to one lease.
pub(crate) async fn lease_puts(rig: &mut Rig, size: usize) -> Result<Measured> {
    rig.enable_auth().await?;
    let client = rig.login("greedy").await?;
    let lease = grant_lease(&client).await?;
    let puts = (0..size).map(|number| pb::PutRequest {
        lease,
        ..put(&key(["a", "c"][number % 2], number), 1)
    });
    let case = async {
        put_each(&client, puts).await?;
        Ok((format!("{size} puts"), ()))
    };
    rig.measure(case).await
}

/// `size` keys are written, and then each gets a watch that starts at revision 1.
pub(crate) async fn resumed_watches(rig: &Rig, size: usize) -> Result<Measured> {
    let client = rig.connect();
    put_keys(&client, size, 16).await?;
    let request = |number| pb::WatchCreateRequest {
        start_revision: 1,
        ..watch(&key("a", number), "")
    };
    let case = async {
        let mut watches = Watches::open_all(&client, size, request).await?;
        watches.await_events(size).await?;
        watches.await_progress().await?;
        Ok((format!("{size} events"), watches))
    };
    rig.measure(case).await
}

/// `size` clients join the queue of one lock.
pub(crate) async fn lock_queue(rig: &Rig, size: usize) -> Result<Measured> {
    let clients: Vec<_> = (0..4).map(|_| rig.connect()).collect();
    let observer = rig.connect();
    let leases = try_join_all((0..size).map(|_| grant_lease(&observer))).await?;
    let count = pb::RangeRequest {
        count_only: true,
        ..range("a/", "a0")
    };
    let case = async {
        let mut calls = JoinSet::new();
        for (lease, client) in leases.into_iter().zip(clients.iter().cycle().cloned()) {
            let request = pb::LockRequest {
                name: "a".into(),
                lease,
            };
            calls.spawn(async move { client.unary::<_, ()>("/v3lockpb.Lock/Lock", request).await });
        }
        while observer.range(count.clone()).await?.count < size as i64 {
            // Fails early if a Lock call has failed.
            calls.try_join_next().transpose()?.transpose()?;
            sleep(Duration::from_millis(10)).await;
        }
        Ok((format!("{size} keys in the queue"), calls))
    };
    rig.measure(case).await
}

/// `size` concurrent RoleAdd calls, which must not retry against each other.
///
/// Their cost is counted in log entries. The changes wait for one sync after another, so most of
/// the CPU time is the bystander's, and grows with the disk's latency.
pub(crate) async fn role_changes(rig: &Rig, size: usize) -> Result<Measured> {
    /// The change itself, a put at each of three members that it may invalidate, and a margin.
    const ENTRIES_PER_CHANGE_MAX: f64 = 5.0;

    let client = rig.connect();
    let names: Vec<_> = (0..size).map(|number| key("role", number)).collect();
    // Each of the bystander's puts adds one entry and one revision.
    let entries_without_puts = async || -> Result<f64> {
        let header = client.range(range("c", "")).await?.header;
        Ok(rig.applied()? - header.ok_or("no header")?.revision as f64)
    };
    let case = async {
        let before = entries_without_puts().await?;
        try_join_all(names.iter().map(|name| add_role(&client, name))).await?;
        let entries = entries_without_puts().await? - before;
        let outcome = format!("{entries} log entries");
        if entries > ENTRIES_PER_CHANGE_MAX * size as f64 {
            return Err(outcome.into());
        }
        Ok((outcome, ()))
    };
    rig.measure(case).await
}
