//! v3 reads and watches that need history from disk.

use quorate_core::replica::MemoryLimit;
use quorate_core::store::v3::{
    HistoryPosition, HistoryQuery, KeyRange, KeyValue, Op, OpResult, Range, Reply, Request, Watch,
    WatchUpdate,
};
use quorate_core::store::{Content, Put, When};

use super::*;
use crate::WatchStream;
use crate::internal::Owner;

/// A value that gets a slice, a checkpoint and a value file of its own.
fn large(text: &str) -> String {
    text.repeat(10_000)
}

/// Returns the store's revision and the keys.
async fn read_range(node: &Node, range: Range) -> (i64, Vec<KeyValue>) {
    let response = node.v3(Request::Kv(Op::Range(range)).into(), None).await;
    let response = response.expect("read");
    let Reply::Kv(OpResult::Range { kvs, .. }) = response.reply else {
        panic!("not a range")
    };
    (response.header.revision, kvs)
}

#[tokio::test]
async fn reads_of_the_past_open_no_files_of_other_keys() {
    const OTHERS: u64 = 60;
    let (directory, space) = (Scratch::new(), DiskSpace::default());
    let (node, _running) = open_on(directory.path(), &space).await;
    use_small_slices(&node).await;
    for (key, text) in [("/a/1", "1"), ("/a/2", "2"), ("/a/1", "3"), ("/a/2", "4")] {
        write(&node, key, &large(text)).await;
    }
    let expiring = Put {
        path: path("/a"),
        content: Content::Directory,
        when: When::Exists,
        ttl: Some(Duration::from_secs(3600)),
    };
    propose(&node, Operation::Put(expiring)).await;
    for n in 0..OTHERS {
        write(&node, &format!("/b/{}", n % 7), &large("b")).await;
    }
    // This waits for the checkpoints.
    node.defragment().await.expect("defragmented");
    let keys = KeyRange::new(b"/a/", b"/a0");
    space.take_reads();

    for (start, text) in [(b"/a/1", "1"), (b"/a/2", "2")] {
        let page = Range {
            revision: 3,
            limit: 1,
            ..KeyRange::new(start, &keys.end).into()
        };
        let (_, kvs) = read_range(&node, page).await;
        assert_eq!(&*kvs[0].value, large(text).as_bytes());
    }
    let query = HistoryQuery::new(keys.clone(), HistoryPosition::new(5, 0));
    let page = node
        .read_history(Owner::Root, move |history| history.page(&query))
        .await;
    let page = page.expect("running").expect("retained");
    let previous = page.events[0].change.prev_kv.as_ref().expect("overwritten");
    assert_eq!((&*previous.value, page.next), (large("2").as_bytes(), None));

    let mut query = HistoryQuery::new(keys.clone(), HistoryPosition::new(1, 0));
    query.lists_directories = true;
    let page = node
        .read_history(Owner::Root, move |history| history.page(&query))
        .await;
    let page = page.expect("running").expect("retained");
    let paths = Vec::from_iter(page.events.iter().map(|it| &*it.change.kv.key));
    assert_eq!((paths, page.next), (vec![&b"/a"[..]], None));

    let mut stream = node.watch_stream();
    let watch = Watch {
        keys,
        start_revision: 5,
        ..Watch::default()
    };
    stream.create(7, watch).expect("accepted");
    stream.request_progress();
    let mut values = Vec::new();
    while let Some((7, update)) = stream.next().await {
        if let WatchUpdate::Events(batch) = update {
            values.extend(batch.events().map(|it| it.kv.value.to_string()));
        }
    }
    assert_eq!(values, [large("4")]);
    // A search of a slice's index, whose name ends in 1, reads only the hash of the slice itself.
    let mut reads = space.take_reads();
    reads.retain(|path, bytes| path.extension().is_none_or(|it| it != "1") && *bytes > 16);
    let reads = reads.len() as u64;
    assert!((1..OTHERS / 2).contains(&reads), "{reads} files were read");
}

#[tokio::test]
async fn compacting_and_defragmenting_keep_history_and_a_purge_frees_it() {
    let (directory, node, running) = open_new().await;
    use_small_slices(&node).await;
    for n in 0..20 {
        write(&node, &format!("/{}", n % 2), &large("x")).await;
    }
    let (before, revision) = (contents(&node).await, node.v3_header().revision);
    write(&node, "/later", "").await;
    let compaction = Request::Compact(revision);
    node.v3(compaction.into(), None).await.expect("compacted");
    node.defragment().await.expect("defragmented");
    running.stop().await.expect("stopped");

    let (node, _running) = open(directory.path()).await;
    let range = Range {
        revision,
        ..KeyRange::all().into()
    };
    let (_, kvs) = read_range(&node, range).await;
    assert_eq!(kvs.len(), before.len());
    // `undo` reads these pages.
    let query = HistoryQuery::new(KeyRange::all(), HistoryPosition::new(2, 0));
    let page = node
        .read_history(Owner::Root, move |history| history.page(&query))
        .await;
    let page = page.expect("running").expect("retained");
    assert_eq!(page.events[0].change.kv.mod_revision, 2);

    node.v3(Request::Purge(revision).into(), None)
        .await
        .expect("purged");
    node.defragment().await.expect("defragmented");
    let values = directory.path().join("tables.1/values");
    let bytes = DiskSpace::default().disk().usage(&values);
    assert!(bytes < 50_000, "{bytes} bytes");
}

#[tokio::test]
async fn past_revisions_are_read_and_watched_after_a_restart() {
    let (directory, node, running) = open_new().await;
    use_small_slices(&node).await;
    // Together the events exceed the credit of a watch.
    let value = |revision: i64| revision.to_string().repeat(40_000);
    for revision in 2..=20 {
        write(&node, "/a", &value(revision)).await;
    }
    running.stop().await.expect("stopped");

    let (node, running) = open(directory.path()).await;
    let range = Range {
        revision: 5,
        ..KeyRange::all().into()
    };
    let (revision, kvs) = read_range(&node, range).await;
    assert_eq!((revision, &*kvs[0].value), (20, value(5).as_bytes()));

    let mut stream = node.watch_stream();
    let watch = Watch {
        keys: KeyRange::all(),
        start_revision: 1,
        ..Watch::default()
    };
    stream.create(7, watch).expect("accepted");
    stream.request_progress();
    assert!(matches!(
        stream.next().await,
        Some((7, WatchUpdate::Created { revision: 20 }))
    ));
    let mut revisions = Vec::new();
    loop {
        match stream.next().await {
            Some((7, WatchUpdate::Events(batch))) => {
                revisions.extend(batch.events().map(|it| it.kv.mod_revision))
            }
            Some((WatchStream::ALL, WatchUpdate::Progress { revision: 20 })) => break,
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(revisions, Vec::from_iter(2..=20));
    running.stop().await.expect("stopped");
    assert!(matches!(
        stream.next().await,
        Some((7, WatchUpdate::Ended(_)))
    ));
}

#[tokio::test]
async fn a_large_read_waits_beyond_the_request_timeout_and_drops_an_outdated_snapshot() {
    let directory = Scratch::new();
    let options = Options {
        request_timeout: Duration::from_secs(3),
        // At its smallest, the plan lets reads keep 8 MiB.
        memory: Some(MemoryLimit::new(0, 0)),
        ..Options::new(directory.path())
    };
    let longer = options.request_timeout + Duration::from_secs(1);
    let started = start_in(options, DiskSpace::default().disk()).await;
    let (node, _running) = started.expect("the member starts");
    eventually("v3", async || node.v3_ready().await.ok()).await;
    for number in 0..1_100 {
        write(&node, &format!("/a/{number}"), "").await;
    }
    let writer = node.clone();
    let reserve = move |_, _| async move {
        for _ in 0..12 {
            write(&writer, "/a/0", &"x".repeat(1 << 20)).await;
        }
        write(&writer, "/a/0", "last").await;
        sleep(longer).await;
        Some(())
    };
    let list = Request::Kv(Op::Range(KeyRange::new(b"/a/", b"/a0").into()));
    let read = node.v3_reserving(|| (Owner::Root, reserve), list.into(), None);
    let (response, _) = read.await.expect("no timeout");
    let Reply::Kv(OpResult::Range { kvs, .. }) = response.reply else {
        panic!("not a range")
    };
    assert_eq!((kvs.len(), &*kvs[0].value), (1_100, &b"last"[..]));
    assert_eq!(response.header.revision, kvs[0].mod_revision);
}
