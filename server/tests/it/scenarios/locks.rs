//! Distributed lock scenarios.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::task::JoinSet;

use super::store::{COMPARE_FAILED, KEY_EXISTS, Store};

const HOLDERS: usize = 4;

/// A critical section. It spans several requests, so that an overlap would be detected.
#[derive(Clone, Debug, Default)]
struct CriticalSection(Arc<AtomicBool>);

impl CriticalSection {
    async fn run(&self, store: &Store, count: &str) {
        assert!(!self.0.swap(true, Ordering::SeqCst), "two hold the lock");
        let done = store.get(count).await.node.value;
        let done: usize = done.parse().expect("a number");
        store.put(count, &format!("value={}", done + 1)).await;
        self.0.store(false, Ordering::SeqCst);
    }
}

/// The client that creates the key holds the lock, and the others wait for its deletion.
pub(super) async fn a_lock_has_one_holder_at_a_time(store: Store) {
    store.put("/mutex/count", "value=0").await;
    let (section, mut holders) = (CriticalSection::default(), JoinSet::new());
    for holder in 0..HOLDERS {
        let (store, section) = (store.clone(), section.clone());
        holders.spawn(async move {
            let form = format!("value={holder}&ttl=60");
            loop {
                let taken = store
                    .try_request("PUT", "/mutex/lock?prevExist=false", &form)
                    .await;
                let Err(refusal) = taken else { break };
                assert_eq!(refusal.error_code, KEY_EXISTS);
                let Ok(held) = store.try_request("GET", "/mutex/lock", "").await else {
                    continue;
                };
                store.next_event_of(&held.node).await;
            }
            section.run(&store, "/mutex/count").await;
            store
                .delete(&format!("/mutex/lock?prevValue={holder}"))
                .await;
        });
    }
    holders.join_all().await;
    assert_eq!(
        store.get("/mutex/count").await.node.value,
        HOLDERS.to_string()
    );
}

/// A dead holder's lock expires, and it cannot release the next holder's.
pub(super) async fn a_dead_holders_lock_expires(store: Store) {
    let dead = store
        .put("/lease/lock?prevExist=false", "value=dead&ttl=1")
        .await;
    let freed = store.next_event_of(&dead.node).await;
    assert_eq!(freed.action, "expire");
    store
        .put("/lease/lock?prevExist=false", "value=next&ttl=60")
        .await;
    let late = store
        .try_request("DELETE", "/lease/lock?prevValue=dead", "")
        .await;
    assert_eq!(
        late.expect_err("another client holds the lock").error_code,
        COMPARE_FAILED
    );
}

/// Clients queue with in-order keys. The lowest holds the lock, and each watches its predecessor.
pub(super) async fn the_first_in_line_holds_a_lock(store: Store) {
    store.put("/line/count", "value=0").await;
    let (section, mut holders) = (CriticalSection::default(), JoinSet::new());
    for _ in 0..HOLDERS {
        let (store, section) = (store.clone(), section.clone());
        holders.spawn(async move {
            let mine = store.post("/line/waiting", "value=&ttl=60").await.node.key;
            loop {
                let line = store.get("/line/waiting?sorted=true").await;
                let position = line.node.nodes.iter().position(|node| node.key == mine);
                let Some(predecessor) = position.expect("it waits").checked_sub(1) else {
                    break;
                };
                let predecessor = &line.node.nodes[predecessor].key;
                store.next_event_after(line.index, predecessor).await;
            }
            section.run(&store, "/line/count").await;
            let turn = store.get("/line/count").await.node.value;
            store.delete(&mine).await;
            (mine, turn)
        });
    }
    let mut turns = holders.join_all().await;
    turns.sort();
    let turns = turns
        .iter()
        .map(|(_, turn)| turn.parse::<usize>().expect("a number"));
    assert!(turns.eq(1..=HOLDERS), "in the order in which they came");
}
