//! Presence and leader election scenarios.

use tokio::task::JoinSet;

use super::store::{DirectoryCache, Store};

/// A node that leaves is noticed at once, and one that dies when its TTL expires.
pub(super) async fn a_vanished_service_is_noticed(store: Store) {
    store.put("/nodes/leaves", "value=up").await;
    let mut nodes = DirectoryCache::read(&store, "/nodes").await;
    store.put("/nodes/dies", "value=up&ttl=600").await;
    store.delete("/nodes/leaves").await;
    // A refresh causes no event, and the key cannot expire before the delete.
    store.put("/nodes/dies", "refresh=true&ttl=1").await;
    let mut changes = Vec::new();
    while !nodes.values.is_empty() {
        changes.push(nodes.next_change().await);
    }
    let changes = changes.iter().map(|(action, name)| (&**action, &**name));
    let expected = [("set", "dies"), ("delete", "leaves"), ("expire", "dies")];
    assert!(changes.eq(expected));
}

/// One of three candidates builds a search index. When its key expires, the next takes over.
pub(super) async fn candidates_are_elected_in_turn(store: Store) {
    let mut candidates = JoinSet::new();
    for candidate in ["a", "b", "c"] {
        let store = store.clone();
        candidates.spawn(async move {
            let form = format!("value={candidate}&ttl=1");
            loop {
                let campaign = store.try_request("PUT", "/election/leader?prevExist=false", &form);
                if let Ok(elected) = campaign.await {
                    store.post("/election/index", &form).await;
                    break elected.node.modified_index;
                }
                if let Ok(leader) = store.try_request("GET", "/election/leader", "").await {
                    assert_eq!(store.next_event_of(&leader.node).await.action, "expire");
                }
            }
        });
    }
    let terms = candidates.join_all().await;
    assert!(terms.is_sorted(), "each after the one before: {terms:?}");
}
