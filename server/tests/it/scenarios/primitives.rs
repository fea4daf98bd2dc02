//! Basic operations, as etcd's documentation shows them with single commands.

use std::time::{Duration, Instant};

use super::store::Store;

/// One client sets a ten-second TTL as a timer, and another waits for it to expire.
pub(super) async fn a_timer_wakes_its_waiters(store: Store) {
    let set_at = Instant::now();
    let timer = store.put("/timer", "value=10seconds&ttl=10").await;
    let rung = store.after(timer.node.modified_index, "/timer").await;
    assert_eq!(rung.action, "expire");
    assert_eq!(
        rung.prev_node.expect("the previous node").value,
        "10seconds"
    );
    assert!(set_at.elapsed() >= Duration::from_secs(10), "not before");
}

pub(super) async fn a_failed_comparison_gives_the_reason(store: Store) {
    store.put("/cas", "value=one").await;
    let swapped = store
        .try_ask("PUT", "/cas?prevValue=two", "value=three")
        .await;
    let refusal = swapped.expect_err("it is one");
    assert_eq!(refusal.error_code, 101);
    assert_eq!(refusal.message, "Compare failed");
    assert_eq!(refusal.cause, "[two != one]");
    let swapped = store.put("/cas?prevValue=one", "value=two").await;
    assert_eq!(swapped.action, "compareAndSwap");
}

/// A watch from an event's index returns that event every time.
pub(super) async fn an_event_can_be_had_again(store: Store) {
    store.put("/history", "value=before").await;
    let written = store.put("/history", "value=bar").await;
    store.put("/history", "value=after").await;
    for _ in 0..3 {
        let again = store
            .after(written.node.modified_index - 1, "/history")
            .await;
        assert_eq!(
            (&again.action, &again.node),
            (&written.action, &written.node)
        );
        assert_eq!(again.prev_node, written.prev_node);
    }
}
