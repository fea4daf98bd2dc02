//! A bounded send queue that is drained in batches.

use std::collections::VecDeque;
use std::sync::Mutex;

use tokio::sync::Notify;

use crate::util::lock;

/// A single-consumer queue with limits on items and bytes. Pushing never blocks.
#[derive(Debug)]
pub(super) struct Queue<T> {
    state: Mutex<State<T>>,
    arrived: Notify,
    items_max: usize,
    bytes_max: usize,
}

#[derive(Debug)]
struct State<T> {
    items: VecDeque<(T, usize)>,
    bytes: usize,
}

impl<T> Queue<T> {
    pub(super) fn new(items_max: usize, bytes_max: usize) -> Self {
        Self {
            state: Mutex::new(State {
                items: VecDeque::new(),
                bytes: 0,
            }),
            arrived: Notify::new(),
            items_max,
            bytes_max,
        }
    }

    /// Adds an item of approximately `bytes`, or returns `false` if the queue is full. An empty
    /// queue accepts any item, because one above the byte limit could otherwise never be sent.
    pub(super) fn push(&self, item: T, bytes: usize) -> bool {
        let mut state = lock(&self.state);
        let is_full = state.items.len() >= self.items_max
            || (!state.items.is_empty() && state.bytes.saturating_add(bytes) > self.bytes_max);
        if is_full {
            return false;
        }
        let is_first = state.items.is_empty();
        state.items.push_back((item, bytes));
        state.bytes = state.bytes.saturating_add(bytes);
        drop(state);
        if is_first {
            self.arrived.notify_one();
        }
        true
    }

    /// Waits for items, then takes the oldest ones until their total size reaches `bytes`.
    pub(super) async fn take(&self, bytes: usize) -> Vec<T> {
        loop {
            let taken = self.take_now(bytes);
            if !taken.is_empty() {
                return taken;
            }
            self.arrived.notified().await;
        }
    }

    fn take_now(&self, bytes: usize) -> Vec<T> {
        let mut state = lock(&self.state);
        let mut taken = 0;
        let mut count = 0;
        for (_, weight) in &state.items {
            count += 1;
            taken += weight;
            if taken >= bytes {
                break;
            }
        }
        // An item above the byte limit was counted in full, so this is exact for it too.
        state.bytes = state.bytes.saturating_sub(taken);
        state.items.drain(..count).map(|(item, _)| item).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_count_and_bytes_but_accepts_one_oversized_item() {
        let queue = Queue::new(3, 10);
        assert!(queue.push('a', 99));
        assert!(!queue.push('b', 1));
        assert_eq!(queue.take_now(1), ['a']);
        for item in ['c', 'd', 'e'] {
            assert!(queue.push(item, 3));
        }
        assert!(!queue.push('f', 0), "three are as many as may wait");
        assert_eq!(queue.take_now(4), ['c', 'd']);
        assert!(queue.push('g', 7));
        assert!(!queue.push('h', 1));
        assert_eq!(queue.take_now(99), ['e', 'g']);
        assert!(queue.take_now(99).is_empty());
        assert_eq!(lock(&queue.state).bytes, 0);
    }

    #[tokio::test]
    async fn a_waiting_task_is_woken() {
        let queue = std::sync::Arc::new(Queue::new(9, 9));
        let taker = tokio::spawn({
            let queue = std::sync::Arc::clone(&queue);
            async move { queue.take(9).await }
        });
        tokio::task::yield_now().await;
        assert!(queue.push(7, 1));
        assert_eq!(taker.await.expect("it ends"), [7]);
    }
}
