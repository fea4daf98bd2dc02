//! Scenarios with FIFO queues, and with batches that wait for a condition.

use super::store::{KEY_NOT_FOUND, Store};

async fn add(store: &Store, queue: &str, tasks: &[&str]) {
    for task in tasks {
        store.post(queue, &format!("value={task}")).await;
    }
}

/// Takes tasks in order until the queue is empty, skipping those that another consumer took first.
async fn take_all(store: &Store, queue: &str) -> Vec<String> {
    let mut taken = Vec::new();
    loop {
        let tasks = store.get(&format!("{queue}?sorted=true")).await.node.nodes;
        let Some(first) = tasks.into_iter().next() else {
            return taken;
        };
        match store.try_request("DELETE", &first.key, "").await {
            Ok(_) => taken.push(first.value),
            Err(refusal) => assert_eq!(refusal.error_code, KEY_NOT_FOUND, "{refusal:?}"),
        }
    }
}

/// Waits until the key `condition` has the value `wanted`, which it may already have.
async fn wait(store: &Store, condition: &str, wanted: &str) {
    let mut current = store.get(condition).await.node;
    while current.value != wanted {
        current = store.next_event_of(&current).await.node;
    }
}

/// Two consumers share a queue: each task is done once, and in order.
pub(super) async fn first_in_first_out(store: Store) {
    let tasks = ["a", "b", "c", "d", "e", "f", "g", "h"];
    add(&store, "/fifo", &tasks).await;
    let (mut done, others) = tokio::join!(take_all(&store, "/fifo"), take_all(&store, "/fifo"));
    assert!(
        done.is_sorted() && others.is_sorted(),
        "{done:?} {others:?}"
    );
    done.extend(others);
    done.sort();
    assert_eq!(done, tasks);
}

pub(super) async fn a_batch_starts_when_it_is_complete(store: Store) {
    store.put("/batch/condition", "value=0").await;
    let producer = async {
        for (count, task) in ["x", "y", "z"].iter().enumerate() {
            add(&store, "/batch/tasks", &[task]).await;
            let size = format!("value={}", count + 1);
            store.put("/batch/condition", &size).await;
        }
    };
    let consumer = async {
        wait(&store, "/batch/condition", "3").await;
        take_all(&store, "/batch/tasks").await
    };
    let (done, ()) = tokio::join!(consumer, producer);
    assert_eq!(done, ["x", "y", "z"]);
}

/// The condition is a task that has to be done before the others.
pub(super) async fn a_batch_starts_when_another_task_is_done(store: Store) {
    store.put("/release/build", "value=waits").await;
    add(&store, "/release/tasks", &["test", "publish"]).await;
    let builder = async {
        store
            .put("/release/build?prevValue=waits", "value=runs")
            .await;
        store
            .put("/release/build?prevValue=runs", "value=done")
            .await;
    };
    let others = async {
        wait(&store, "/release/build", "done").await;
        take_all(&store, "/release/tasks").await
    };
    let (done, ()) = tokio::join!(others, builder);
    assert_eq!(done, ["test", "publish"]);
}

/// The condition is set by a controller that knows nothing of the tasks.
pub(super) async fn a_batch_starts_on_a_signal(store: Store) {
    store.put("/reports/condition", "value=hold").await;
    add(&store, "/reports/tasks", &["monday", "tuesday"]).await;
    let controller = store.put("/reports/condition", "value=go");
    let consumer = async {
        wait(&store, "/reports/condition", "go").await;
        take_all(&store, "/reports/tasks").await
    };
    let (done, signal) = tokio::join!(consumer, controller);
    assert_eq!(done, ["monday", "tuesday"]);
    assert_eq!(signal.prev_node.expect("the previous node").value, "hold");
}
