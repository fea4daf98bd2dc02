//! Scenarios in which systems coordinate only through keys.

use super::store::{DirectoryCache, KEY_NOT_FOUND, Store};

/// A monitor and a worker share a directory, without any direct connection.
pub(super) async fn heartbeats_decouple_services(store: Store) {
    let first = store.put("/heartbeats/worker", "value=0&ttl=60").await;
    let worker = async {
        // The last TTL is short, to keep the test fast.
        for form in ["value=1&ttl=60", "value=2&ttl=60", "value=3&ttl=1"] {
            store.put("/heartbeats/worker", form).await;
        }
    };
    let checker = async {
        let mut beats = Vec::new();
        let mut seen = first.node.modified_index;
        loop {
            let event = store.next_event_after(seen, "/heartbeats").await;
            seen = event.node.modified_index;
            if event.action == "expire" {
                break beats;
            }
            beats.push(event.node.value);
        }
    };
    let ((), beats) = tokio::join!(worker, checker);
    assert_eq!(beats, ["1", "2", "3"], "then it was silent for its ttl");
}

/// A console writes a command, and the service that runs it writes the result.
pub(super) async fn a_console_schedules_work(store: Store) {
    let idle = store.put("/schedule/push", "value=idle").await;
    let service = async {
        let order = store
            .next_event_after(idle.index, "/schedule/push")
            .await
            .node;
        assert_eq!(order.value, "send newsletter");
        let done = format!("/schedule/push?prevIndex={}", order.modified_index);
        store.put(&done, "value=sent newsletter").await;
    };
    let console = async {
        let order = store.put("/schedule/push", "value=send newsletter").await;
        let done = store.next_event_of(&order.node).await;
        assert_eq!(done.action, "compareAndSwap");
        assert_eq!(done.node.value, "sent newsletter");
    };
    tokio::join!(service, console);
}

/// Tasks report their progress in a directory that expires unless it is refreshed.
pub(super) async fn tasks_report_progress(store: Store) {
    store.put("/progress/nightly", "dir=true&ttl=60").await;
    let mut seen = DirectoryCache::read(&store, "/progress/nightly").await;
    for percent in ["50", "100"] {
        for task in ["copy", "pack"] {
            let key = format!("/progress/nightly/{task}");
            store.put(&key, &format!("value={percent}")).await;
        }
    }
    while seen.values.len() < 2 || seen.values.values().any(|percent| percent != "100") {
        seen.next_change().await;
    }
    let short_ttl = "dir=true&prevExist=true&ttl=1";
    store.put("/progress/nightly", short_ttl).await;
    seen.expect_change("update", "nightly").await;
    seen.expect_change("expire", "nightly").await;
    let gone = store.try_request("GET", "/progress/nightly", "").await;
    assert_eq!(
        gone.expect_err("the whole directory").error_code,
        KEY_NOT_FOUND
    );
}
