//! Basic operations, as etcd's documentation shows them with single commands.

use std::time::{Duration, Instant};

use super::store::{COMPARE_FAILED, Store};

/// One client sets a ten-second TTL as a timer, and another waits for it to expire.
pub(super) async fn a_timer_wakes_its_waiters(store: Store) {
    let set_at = Instant::now();
    let timer = store.put("/timer", "value=10seconds&ttl=10").await;
    let event = store.next_event_of(&timer.node).await;
    assert_eq!(event.action, "expire");
    assert_eq!(
        event.prev_node.expect("the previous node").value,
        "10seconds"
    );
    assert!(
        set_at.elapsed() >= Duration::from_secs(10),
        "the timer expired early"
    );
}

pub(super) async fn a_failed_comparison_gives_the_reason(store: Store) {
    store.put("/cas", "value=one").await;
    let swapped = store
        .try_request("PUT", "/cas?prevValue=two", "value=three")
        .await;
    let refusal = swapped.expect_err("the value is not `two`");
    assert_eq!(refusal.error_code, COMPARE_FAILED);
    assert_eq!(refusal.message, "Compare failed");
    assert_eq!(refusal.cause, "[two != one]");
    let swapped = store.put("/cas?prevValue=one", "value=two").await;
    assert_eq!(swapped.action, "compareAndSwap");
}

/// A watch from an event's index returns that event every time.
pub(super) async fn a_past_event_can_be_read_again(store: Store) {
    store.put("/history", "value=before").await;
    let written = store.put("/history", "value=bar").await;
    store.put("/history", "value=after").await;
    for _ in 0..3 {
        let again = store
            .next_event_after(written.node.modified_index - 1, "/history")
            .await;
        assert_eq!(
            (&again.action, &again.node),
            (&written.action, &written.node)
        );
        assert_eq!(again.prev_node, written.prev_node);
    }
}
