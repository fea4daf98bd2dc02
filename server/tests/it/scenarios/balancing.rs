//! Load-balancing scenarios.

use super::store::{DirectoryCache, Store};

/// A read-mostly table shows each update at once on every member.
pub(super) async fn every_member_serves_the_latest_value(store: Store) {
    for version in 1..=5 {
        let form = format!("value={version}");
        store.put("/codes/currencies", &form).await;
        for _ in 0..6 {
            let read = store.get("/codes/currencies").await;
            assert_eq!(read.node.value, version.to_string());
        }
    }
}

/// A balancer rotates over the registered nodes, and drops those that expire or are deleted.
pub(super) async fn requests_go_to_healthy_nodes(store: Store) {
    for node in ["n1", "n2", "n3"] {
        let ttl = if node == "n2" { 1 } else { 60 };
        let form = format!("value={node}.local:80&ttl={ttl}");
        store.put(&format!("/balancer/nodes/{node}"), &form).await;
    }
    let mut nodes = DirectoryCache::read(&store, "/balancer/nodes").await;
    if nodes.values.contains_key("n2") {
        nodes.expect_change("expire", "n2").await;
    }
    store.delete("/balancer/nodes/n3").await;
    nodes.expect_change("delete", "n3").await;
    store.put("/balancer/nodes/n4", "value=n4.local:80").await;
    nodes.next_change().await;
    let sent: Vec<_> = nodes.values.values().cycle().take(4).collect();
    assert_eq!(
        sent,
        ["n1.local:80", "n4.local:80", "n1.local:80", "n4.local:80"]
    );
}
