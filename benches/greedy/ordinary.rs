//! Cases in which ordinary clients need much memory, or meet a member that has little. None of them
//! may be ended.

use std::time::Duration;

use futures_util::future::try_join_all;
use futures_util::{TryStreamExt as _, stream};
use quorate_proto as pb;
use tokio::time::sleep;

use super::Result;
use super::clients::{Watches, key, put, put_each, put_keys, watch};
use super::rig::{Measured, Rig};

/// Longer than a client may pause before it counts as stalled.
const PAUSE: Duration = Duration::from_millis(3500);

/// 30 watchers with `prev_kv` read one delete of `size` MB.
pub(crate) async fn prefix_delete(rig: &Rig, size: usize) -> Result<Measured> {
    delete_before(rig, 30, size).await
}

/// The same for two watchers, and a delete that exceeds the budget.
pub(crate) async fn huge_revision(rig: &Rig, size: usize) -> Result<Measured> {
    delete_before(rig, 2, size).await
}

async fn delete_before(rig: &Rig, watchers: usize, megabytes: usize) -> Result<Measured> {
    let (client, keys) = (rig.connect(), 100 * megabytes);
    put_keys(&client, keys, 10_000).await?;
    let request = |_| pb::WatchCreateRequest {
        prev_kv: true,
        ..watch("a", "b")
    };
    let open = async |_| Watches::open_all(&rig.connect(), 1, request).await;
    let mut streams = try_join_all((0..watchers).map(open)).await?;
    let case = async {
        let delete = pb::DeleteRangeRequest {
            key: "a".into(),
            range_end: "b".into(),
            prev_kv: false,
        };
        let () = client.unary("/etcdserverpb.KV/DeleteRange", delete).await?;
        try_join_all(streams.iter_mut().map(|it| it.await_events(keys))).await?;
        Ok((format!("{watchers} watchers got {keys} events"), ()))
    };
    rig.measure(case).await
}

/// `size` MiB of data fill the member's memory, while a watcher and a snapshot pause. Once the
/// limit is raised, many watchers may pause.
pub(crate) async fn full_memory(rig: &Rig, size: usize) -> Result<Measured> {
    let client = rig.connect();
    put_keys(&client, 16 * size, 64 << 10).await?;
    let pause_watchers = async |count| {
        let open = async |number| {
            let name = key("c", number);
            let watches = Watches::open_all(&rig.connect(), 1, move |_| watch(&name, "")).await?;
            put_each(&client, (0..16).map(|_| put(&key("c", number), 256 << 10))).await?;
            Result::<_>::Ok(watches)
        };
        let mut streams = try_join_all((0..count).map(open)).await?;
        sleep(PAUSE).await;
        try_join_all(streams.iter_mut().map(|it| it.await_events(16))).await
    };
    let case = async {
        let path = "/etcdserverpb.Maintenance/Snapshot";
        let reader = rig.connect();
        let snapshot = reader.streaming::<_, ()>(path, stream::iter([()])).await?;
        pause_watchers(1).await?;
        snapshot.try_collect::<()>().await?;
        rig.set_memory(8 << 10)?;
        sleep(Duration::from_secs(2)).await;
        pause_watchers(16).await?;
        Ok(("no stream was ended".to_owned(), ()))
    };
    rig.measure(case).await
}
