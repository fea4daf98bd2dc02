//! Requests, watches and restarts on a single member.

use std::task::{Context, Poll, Waker};

use quorate_core::EndReason;

use super::*;
use quorate_storage::testing::files_below;

#[tokio::test]
async fn history_has_no_age_limit_without_periodic_compaction() {
    let scratch = Scratch::new();
    let options = Options {
        completes_start: true,
        ..options(scratch.path())
    };
    let opened = open_with(options, DiskSpace::default()).await;
    let (node, _running) = opened.expect("the member starts");
    eventually("an age of more than a year", async || {
        let age = node.view().await.ok()?.settings.history_age;
        (age > Duration::from_secs(365 * 86_400)).then_some(())
    })
    .await;
}

#[tokio::test]
async fn acknowledged_writes_survive_a_stop_or_a_kill() {
    for (is_killed, rounds, writes) in [(false, 3, 30), (true, 6, 77)] {
        let (scratch, mut expected) = (Scratch::new(), Contents::new());
        for round in 0..rounds {
            let (node, running) = open(scratch.path()).await;
            assert_eq!(contents(&node).await, expected, "round {round}");
            fill(&node, round, writes, &mut expected).await;
            assert_eq!(contents(&node).await, expected, "round {round}");
            if is_killed {
                running.kill().await;
            } else {
                running.stop().await.expect("a clean shutdown");
                assert_eq!(put(&node, "/late", "x").await, Err(RequestError::Stopping));
            }
        }
    }
}

#[tokio::test]
async fn history_is_read_back_from_its_slices() {
    let (scratch, node, running) = open_new().await;
    use_small_slices(&node).await;
    fill(&node, 0, 300, &mut Contents::new()).await;
    let before = history(&node).await;
    assert_eq!(before.len(), 300);
    running.stop().await.expect("a clean shutdown");

    let slices = files_below(&scratch.path().join("history")).len();
    assert!(slices > 10, "only {slices} slices were closed");
    let (node, running) = open(scratch.path()).await;
    assert_eq!(history(&node).await, before);
    fill(&node, 1, 100, &mut Contents::new()).await;
    let longer = history(&node).await;
    assert_eq!(longer.len(), 400);
    assert!(longer.starts_with(&before));
    running.kill().await;
    let (node, _running) = open(scratch.path()).await;
    assert_eq!(history(&node).await, longer);
}

#[tokio::test]
async fn checkpoints_write_changed_rows_and_trim_the_log() {
    let (scratch, node, running) = open_new().await;
    fill(&node, 0, 2000, &mut Contents::new()).await;
    let (done, bytes) = node.metrics().checkpoints();
    assert!(
        done > 3 && bytes > 10_000,
        "{done} checkpoints, {bytes} bytes"
    );
    let text = node.metrics().encode();
    assert!(text.contains("etcd_disk_wal_fsync_duration_seconds_count"));
    running.stop().await.expect("a clean shutdown");
    let log = files_below(&scratch.path().join("wal")).len();
    assert!(log < 8, "{log} files of the log are left");
}

#[tokio::test]
async fn a_watch_sees_every_event_once_however_slowly_it_reads() {
    let (_scratch, node, running) = open_new().await;
    use_small_slices(&node).await;
    let filter = Filter {
        path: path("/d1"),
        recursive: true,
    };
    let (header, mut watcher) = node
        .watch(filter.clone(), None)
        .await
        .expect("the watch opens");
    assert_eq!(header.member, node.id());
    let (_, mut once) = node
        .watch_once(filter, None)
        .await
        .expect("the watch opens");
    // Write far more events than the watch has credit for.
    fill(&node, 0, 900, &mut Contents::new()).await;
    let mut last = V2Index::ZERO;
    for _ in 0..300 {
        let Some(WatchItem::Event(notice)) = watcher.next().await else {
            panic!("the watch ended at {last}");
        };
        assert!(notice.event.id.index() > last);
        assert!(notice.event.path.starts_with(b"/d1/"));
        last = notice.event.id.index();
        let text = notice.rendered(|event| event.path.to_vec().into());
        assert_eq!(&text[..], &notice.event.path[..]);
    }
    // The first write gets index 3, and the second is the first below `/d1`.
    assert_eq!(next_event(&mut once).await.id.index(), V2Index(4));
    drop(once);

    running.stop().await.expect("a clean shutdown");
    let Some(WatchItem::End(end)) = watcher.next().await else {
        panic!("the watch did not end");
    };
    assert_eq!(end.reason, EndReason::Stopping);
    assert!(watcher.next().await.is_none());
}

#[tokio::test]
async fn a_dropped_watch_is_forgotten() {
    let (_scratch, node, _running) = open_new().await;
    let mut watchers = Vec::new();
    for _ in 0..10 {
        watchers.push(watch(&node, all_keys(), None).await);
    }
    let (_, _, watches) = node.view().await.expect("the member runs").status.pending;
    assert_eq!(watches, 10);
    watchers.truncate(3);
    let (_, _, watches) = node.view().await.expect("the member runs").status.pending;
    assert_eq!(watches, 3);
    let mut context = Context::from_waker(Waker::noop());
    assert!(matches!(watchers[0].poll_next(&mut context), Poll::Pending));
}

#[tokio::test]
async fn a_stop_ends_all_pending_requests() {
    let (scratch, node, running) = open_new().await;
    let writers: Vec<_> = (0..50)
        .map(|n| {
            let node = node.clone();
            tokio::spawn(async move { put(&node, &format!("/k{n}"), "v").await })
        })
        .collect();
    tokio::task::yield_now().await;
    running.stop().await.expect("a clean shutdown");
    let mut done = Vec::new();
    for (n, writer) in writers.into_iter().enumerate() {
        match writer.await.expect("no panic") {
            Ok(_) => done.push(format!("/k{n}")),
            Err(
                RequestError::Stopping | RequestError::Dropped | RequestError::NotLeader { .. },
            ) => {}
            Err(other) => panic!("{other}"),
        }
    }
    let (node, _running) = open(scratch.path()).await;
    let found = contents(&node).await;
    for key in done {
        assert!(found.contains_key(&key), "{key} was acknowledged");
    }
}

#[tokio::test]
async fn the_view_and_the_metrics_name_the_leader() {
    let (_scratch, node, _running) = open_new().await;
    fill(&node, 0, 3, &mut Contents::new()).await;
    let status = node.view().await.expect("the member runs").status;
    assert_eq!(status.leader, Some(node.id()));
    assert_eq!(status.id, node.id());
    assert_eq!(status.revision, V2Index(5));
    assert_ne!(node.cluster_id(), 0);
    assert_eq!(node.bootstrap_record().initial_members[0].name, "default");
    let text = node.metrics().encode();
    for line in [
        "etcd_server_has_leader 1",
        "etcd_server_is_leader 1",
        "quorate_v2_index 5",
    ] {
        assert!(
            text.lines().any(|found| found == line),
            "{line} not in {text}"
        );
    }
}

#[tokio::test]
async fn many_watchers_get_every_event_in_order_from_a_driver_task() {
    const WRITES: u64 = 200;
    let scratch = Scratch::new();
    let mut options = options(scratch.path());
    options.drive_on_runtime = true;
    let started = start_in(options, DiskSpace::default().disk()).await;
    let (node, running) = started.expect("the member starts");
    write(&node, "/a", "first").await;
    let mut readers = tokio::task::JoinSet::new();
    // Enough of them that deliveries are paced.
    for _ in 0..300 {
        let filter = Filter {
            path: path("/a"),
            recursive: false,
        };
        let (header, mut watcher) = node.watch(filter, None).await.expect("the watch opens");
        readers.spawn(async move {
            for offset in 1..=WRITES {
                let event = next_event(&mut watcher).await;
                assert_eq!(event.id.index().0, header.revision.0 + offset);
            }
            watcher
        });
    }
    for _ in 0..WRITES {
        write(&node, "/a", "next").await;
    }
    let watchers = readers.join_all().await;
    running.stop().await.expect("a graceful shutdown");
    for mut watcher in watchers {
        assert!(matches!(watcher.next().await, Some(WatchItem::End(_))));
    }
}
