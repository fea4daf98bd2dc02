//! Service discovery scenarios.

use super::store::{DirectoryCache, Node, Store, name};

pub(super) async fn services_are_listed_from_a_hidden_directory(store: Store) {
    let records = [
        ("db/mysql:host", "10.0.0.7"),
        ("db/mysql:password", "secret"),
        ("db/mysql:port", "3306"),
        ("db/mysql:user", "app"),
        ("web/apache:host", "10.0.0.8"),
        ("web/apache:port", "80"),
    ];
    for (record, value) in records {
        let key = format!("/_services/{record}");
        store.put(&key, &format!("value={value}")).await;
    }
    let root = store.get("/").await.node.nodes;
    assert!(root.iter().all(|node| node.key != "/_services"), "{root:?}");
    let services = store.get("/_services?recursive=true&sorted=true").await;
    let services = services.node.nodes.into_iter();
    let found: Vec<_> = services.flat_map(|service| service.nodes).collect();
    let found = found.iter().map(|node| (&*node.key, &*node.value));
    let expected = records.map(|(record, value)| (format!("/_services/{record}"), value));
    assert!(found.eq(expected.iter().map(|(key, value)| (&**key, *value))));
}

/// Directories are created implicitly or explicitly, listed recursively, and expire with their
/// contents.
pub(super) async fn directories(store: Store) {
    store.put("/Dir1/Dir2/key", "value=value").await;
    store.put("/Dir1/Dir3", "dir=true").await;
    store.put("/Dir1/Dir4", "dir=true&ttl=60").await;
    store.put("/Dir1/Dir4/below", "value=too").await;
    let short_ttl = "dir=true&prevExist=true&ttl=1";
    let updated = store.put("/Dir1/Dir4", short_ttl).await;
    let expired = store.next_event_of(&updated.node).await;
    assert_eq!(
        (&*expired.action, &*expired.node.key),
        ("expire", "/Dir1/Dir4")
    );
    let names = |nodes: &[Node]| -> Vec<_> { nodes.iter().map(|node| name(&node.key)).collect() };
    let all = store
        .get("/Dir1?recursive=true&sorted=true")
        .await
        .node
        .nodes;
    assert_eq!(names(&all), ["Dir2", "Dir3"]);
    assert_eq!(names(&all[0].nodes), ["key"]);
    for job in ["Job1", "Job2", "Job3"] {
        store.post("/Dir1/jobs", &format!("value={job}")).await;
    }
    let jobs = store.get("/Dir1/jobs?sorted=true").await.node.nodes;
    let jobs = jobs.iter().map(|job| &*job.value);
    assert!(jobs.eq(["Job1", "Job2", "Job3"]));
}

/// Instances register their addresses with a TTL, and clients list and watch them.
pub(super) async fn instances_register_themselves(store: Store) {
    const SERVICE: &str = "/services/service_a/datacenter_x";
    let register = async |id: &str, ttl: u64| {
        let form = format!("value={{\"hostname\":\"{id}\",\"port\":\"3000\"}}&ttl={ttl}");
        store.put(&format!("{SERVICE}/{id}"), &form).await;
    };
    register("first", 60).await;
    let mut instances = DirectoryCache::read(&store, SERVICE).await;
    assert_eq!(instances.values.len(), 1);
    register("second", 1).await;
    instances.expect_change("set", "second").await;
    assert!(instances.values["second"].contains("\"port\":\"3000\""));
    // The second instance stops refreshing, while the first continues.
    instances.expect_change("expire", "second").await;
    register("first", 60).await;
    instances.expect_change("set", "first").await;
    assert!(instances.values.keys().eq(["first"]));
}

/// A platform restarts an instance on another host, and the route follows it.
pub(super) async fn routes_follow_a_moved_instance(store: Store) {
    const ROUTES: &str = "/routes/shop";
    store
        .put("/routes/shop/0", "value=10.0.1.1:80&ttl=60")
        .await;
    store.put("/routes/shop/1", "value=10.0.1.2:80&ttl=1").await;
    let mut routes = DirectoryCache::read(&store, ROUTES).await;
    let platform = async {
        let mut seen = DirectoryCache::read(&store, ROUTES).await;
        while seen.values.contains_key("1") {
            seen.next_change().await;
        }
        store
            .put("/routes/shop/1", "value=10.0.1.3:80&ttl=60")
            .await;
    };
    let router = async {
        while routes.values.get("1").is_none_or(|at| at != "10.0.1.3:80") {
            assert_eq!(routes.values["0"], "10.0.1.1:80", "there is always a route");
            routes.next_change().await;
        }
    };
    tokio::join!(platform, router);
}
