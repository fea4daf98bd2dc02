//! Publish-subscribe scenarios.

use std::collections::BTreeSet;

use tokio::task::JoinSet;

use super::store::{COMPARE_FAILED, DirectoryCache, Store};

/// Each program reads its configuration at startup, then gets every change once and in order.
pub(super) async fn configuration_is_pushed(store: Store) {
    const CHANGES: [&str; 4] = ["10", "20", "30", "40"];
    let first = store.put("/config/app/pool", "value=5").await;
    let mut programs = JoinSet::new();
    for _ in 0..5 {
        let store = store.clone();
        programs.spawn(async move {
            let mut seen = first.node.modified_index;
            for expected in CHANGES {
                let change = store.next_event_after(seen, "/config/app").await;
                assert_eq!(change.node.value, expected);
                seen = change.node.modified_index;
            }
        });
    }
    for pool in CHANGES {
        store
            .put("/config/app/pool", &format!("value={pool}"))
            .await;
    }
    programs.join_all().await;
}

/// The nodes of a search service update a shared segment count without losing an increment.
pub(super) async fn concurrent_increments_are_not_lost(store: Store) {
    const NODES: usize = 3;
    const SEGMENTS: usize = 5;
    store.put("/search/segments", "value=0").await;
    let mut nodes = JoinSet::new();
    for _ in 0..NODES {
        let store = store.clone();
        nodes.spawn(async move {
            let mut added = 0;
            while added < SEGMENTS {
                let now = store.get("/search/segments").await.node;
                let segments: usize = now.value.parse().expect("a number");
                let key = format!("/search/segments?prevIndex={}", now.modified_index);
                let form = format!("value={}", segments + 1);
                match store.try_request("PUT", &key, &form).await {
                    Ok(_) => added += 1,
                    Err(refusal) => assert_eq!(refusal.error_code, COMPARE_FAILED),
                }
            }
        });
    }
    nodes.join_all().await;
    let segments = store.get("/search/segments").await.node.value;
    assert_eq!(segments, (NODES * SEGMENTS).to_string());
}

/// Topics are assigned to log collectors, and reassigned when a collector disappears.
pub(super) async fn the_work_of_a_lost_collector_goes_to_others(store: Store) {
    store.put("/logs/alive/a", "value=up&ttl=60").await;
    store.put("/logs/alive/b", "value=up&ttl=1").await;
    for (topic, collector) in [("mail", "a"), ("shop", "b"), ("search", "b")] {
        let key = format!("/logs/topics/{topic}");
        store.put(&key, &format!("value={collector}")).await;
    }
    let coordinator = async {
        let mut alive = DirectoryCache::read(&store, "/logs/alive").await;
        while alive.values.contains_key("b") {
            alive.next_change().await;
        }
        for (topic, collector) in DirectoryCache::read(&store, "/logs/topics").await.values {
            if !alive.values.contains_key(&collector) {
                let key = format!("/logs/topics/{topic}?prevValue={collector}");
                store.put(&key, "value=a").await;
            }
        }
    };
    let collector = async {
        let mut topics = DirectoryCache::read(&store, "/logs/topics").await;
        while topics.values.values().any(|collector| collector != "a") {
            topics.next_change().await;
        }
        let all: BTreeSet<_> = topics.values.into_keys().collect();
        assert!(all.iter().eq(["mail", "search", "shop"]));
    };
    tokio::join!(coordinator, collector);
}

/// A program publishes its state and takes commands through keys, without an API of its own.
pub(super) async fn a_running_program_is_queried_and_reconfigured(store: Store) {
    let started = store.put("/runtime/app/level", "value=info").await;
    let program = async {
        let change = store
            .next_event_after(started.index, "/runtime/app/level")
            .await;
        let form = format!("value=runs at {}", change.node.value);
        store.put("/runtime/app/state", &form).await;
    };
    let administrator = async {
        let changed = store
            .put("/runtime/app/level?prevExist=true", "value=debug")
            .await;
        assert_eq!(changed.prev_node.expect("the previous node").value, "info");
        let state = store
            .next_event_after(changed.index, "/runtime/app/state")
            .await;
        assert_eq!(state.node.value, "runs at debug");
    };
    tokio::join!(program, administrator);
}
