//! v3 reads and watches that need history from disk.

use quorate_core::store::v3::{KeyRange, Op, OpResult, Range, Reply, Request, Watch, WatchUpdate};

use super::*;
use crate::WatchStream;
use quorate_storage::testing::Scratch;

#[tokio::test]
async fn past_revisions_are_read_and_watched_after_a_restart() {
    let directory = Scratch::new();
    let (node, running) = open(directory.path()).await;
    use_small_slices(&node).await;
    // Together the events exceed the credit of a watch.
    let value = |revision: i64| revision.to_string().repeat(40_000);
    for revision in 2..=20 {
        put(&node, "/a", &value(revision)).await.expect("written");
    }
    running.stop().await.expect("stopped");

    let (node, running) = open(directory.path()).await;
    let range = Range {
        revision: 5,
        ..KeyRange::all().into()
    };
    let response = node
        .v3(Request::Kv(Op::Range(range)).into(), None)
        .await
        .expect("read");
    let Reply::Kv(OpResult::Range { kvs, .. }) = response.reply else {
        panic!("not a range")
    };
    assert_eq!(
        (response.header.revision, &*kvs[0].value),
        (20, value(5).as_bytes())
    );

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
