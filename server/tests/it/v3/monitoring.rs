//! Tests of the probes, metrics and log lines that etcd's monitoring and installers rely on.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::*;
use crate::support::cluster::Cluster;
use crate::support::exposition::Exposition;
use crate::support::harness::TestServer;
use crate::support::session::Session;
use crate::support::wait::eventually;

async fn metrics(server: &TestServer) -> Exposition {
    Exposition::parse(&server.get("/metrics").await.body)
}

async fn wait_for_metric(server: &TestServer, name: &str, is_expected: impl Fn(f64) -> bool) {
    let value = async || metrics(server).await.values(name, &[])[0];
    eventually(name, async || is_expected(value().await)).await;
}

#[tokio::test]
async fn liveness_probes_pass_without_a_majority_and_after_a_restart() {
    let mut cluster = Cluster::start(2, &[]).await;
    cluster.kill(1);
    for restarts in [false, true] {
        if restarts {
            cluster.kill(0);
            // The member waits four election timeouts before it serves clients.
            cluster.run_with(0, &["--election-timeout=40000"]);
        }
        let is_leaderless = async || {
            let response = cluster.get(0, "/readyz/leader").await;
            response.body.contains("no leader")
        };
        cluster
            .eventually("the member reports no leader", is_leaderless)
            .await;
        for (probe, status) in [
            ("/health?exclude=NOSPACE&serializable=true", 200),
            ("/health?serializable=false", 503),
            ("/health", 503),
            ("/livez/serializable_read", 200),
            ("/readyz/serializable_read", 200),
            ("/readyz/data_corruption", 200),
            ("/readyz/non_learner", 200),
            ("/readyz/linearizable_read", 503),
            ("/readyz?exclude=linearizable_read", 200),
            ("/readyz?exclude=serializable_read", 503),
            ("/readyz/unknown", 404),
        ] {
            let response = cluster.get(0, probe).await;
            assert_eq!(response.status, status, "{probe}: {}", response.body);
        }
        let health = cluster.get(0, "/health").await.body;
        assert!(health.contains(r#""reason":"RAFT NO LEADER""#), "{health}");
    }
}

#[tokio::test]
async fn the_quota_alert_and_the_health_check_follow_the_quota() {
    let server = TestServer::start(&["--quota-backend-bytes=1000000"]).await;
    let (client, value) = (connect(server.address), "v".repeat(20_000));
    let mut keys = 0;
    let refusal = loop {
        match client.put(put_request(&format!("{keys}"), &value)).await {
            Ok(_) => keys += 1,
            refusal => break refusal,
        }
    };
    assert_fails(refusal, errors::NO_SPACE);
    let (_, status) = post(server.address, "maintenance/status", &[], json!({})).await;
    assert_eq!(status["dbSizeQuota"], "1000000");
    assert_eq!(status["storageVersion"], "3.7.0");
    assert_eq!(status["downgradeInfo"], json!({}));
    let metrics = metrics(&server).await;
    let size = metrics.values("etcd_mvcc_db_total_size_in_bytes", &[]);
    assert!((950_000.0..=1_000_000.0).contains(&size[0]), "{size:?}");
    assert_eq!(
        metrics.values("etcd_mvcc_db_total_size_in_use_in_bytes", &[]),
        size
    );
    for probe in ["/health", "/health?serializable=true"] {
        let response = server.get(probe).await;
        assert_eq!(response.status, 503);
        assert!(response.body.contains("NOSPACE"), "{}", response.body);
    }
    let excluded = server.get("/health?exclude=NOSPACE").await;
    assert_eq!(excluded.status, 200);
    delete(&client, "0", "").await;
    assert_eq!(server.get("/health").await.status, 200);
}

#[tokio::test]
async fn leases_clients_and_versions_are_counted_under_etcds_names() {
    let server = TestServer::start(&[]).await;
    let session = Session::anonymous(server.address);
    for (id, ttl) in [(1, 600), (2, 600), (3, 1)] {
        session.grant(id, ttl).await;
    }
    for id in [1, 9] {
        session.ok("lease/keepalive", json!({"ID": id})).await;
    }
    session.ok("lease/revoke", json!({"ID": 2})).await;
    for version in ["3.5", "\"x"] {
        let client = connect(server.address).with_metadata("client-api-version", version);
        get(&client.unwrap(), "a").await;
    }
    let expired = "etcd_debugging_server_lease_expired_total";
    wait_for_metric(&server, expired, |count| count == 1.0).await;

    let metrics = metrics(&server).await;
    metrics.assert_samples(&[
        "etcd_debugging_lease_granted_total 3",
        "etcd_debugging_lease_renewed_total 1",
        "etcd_debugging_mvcc_current_revision 1",
        "etcd_debugging_lease_revoked_total 2",
        r#"etcd_server_client_requests_total{client_api_version="3.5",type="unary"} 1"#,
        r#"etcd_server_client_requests_total{client_api_version="unknown",type="unary"} 5"#,
        r#"etcd_server_client_requests_total{type="stream"} 2"#,
        r#"etcd_server_request_duration_seconds_count{success="true",type="LeaseGrant"} 3"#,
        r#"etcd_server_request_duration_seconds_count{success="true",type="Range"} 2"#,
        r#"etcd_server_range_duration_seconds_count{success="true"} 2"#,
        r#"etcd_server_version{server_version="3.7.1"} 1"#,
        r#"etcd_cluster_version{cluster_version="3.7"} 1"#,
    ]);
    let commits = metrics.values("etcd_disk_backend_commit_duration_seconds_count", &[]);
    assert!(commits[0] > 0.0);
    for name in [
        "etcd_server_slow_apply_total",
        "etcd_server_slow_read_indexes_total",
        "etcd_server_heartbeat_send_failures_total",
    ] {
        assert_eq!(metrics.kind(name), Some("counter"), "{name}");
    }
}

#[tokio::test]
async fn a_client_that_stops_reading_counts_as_a_slow_watcher() {
    let server = TestServer::start(&[]).await;
    let stalled = Watches::open(&connect(server.address), watch_request("a", "", 0)).await;
    let (client, value) = (connect(server.address), "v".repeat(1 << 20));
    for _ in 0..12 {
        put(&client, "a", &value).await;
    }
    let [slow, pending] =
        ["slow_watcher", "pending_events"].map(|it| format!("etcd_debugging_mvcc_{it}_total"));
    wait_for_metric(&server, &slow, |count| count == 1.0).await;
    wait_for_metric(&server, &pending, |count| (1.0..12.0).contains(&count)).await;
    drop(stalled);
    wait_for_metric(&server, &slow, |count| count == 0.0).await;
}

#[tokio::test]
async fn an_empty_store_has_a_hash_and_leases_are_listed_by_expiry() {
    let server = TestServer::start(&[]).await;
    let session = Session::anonymous(server.address);
    for path in ["maintenance/hash", "maintenance/hashkv"] {
        assert!(session.ok(path, "{}").await["hash"].as_u64() > Some(0));
    }
    for (id, ttl) in [(1, 9000), (2, 1000), (3, 5000)] {
        session.grant(id, ttl).await;
    }
    let leases = session.ok("lease/leases", "{}").await["leases"].take();
    assert_eq!(leases, json!([{"ID": "2"}, {"ID": "3"}, {"ID": "1"}]));
}

fn files(directory: &Path) -> BTreeSet<PathBuf> {
    let mut all = BTreeSet::new();
    for entry in directory.read_dir().into_iter().flatten() {
        let path = entry.expect("an entry").path();
        all.extend(files(&path));
        all.insert(path);
    }
    all
}

#[tokio::test]
async fn a_removed_member_logs_etcds_phrases_and_creates_no_files() {
    let mut cluster = Cluster::start(3, &[]).await;
    put(&connect(cluster.addresses()[2]), "a", "1").await;
    cluster
        .wait_for_log(2, "ready to serve client requests")
        .await;
    let connected = "established TCP streaming connection with remote peer";
    cluster.wait_for_log(2, connected).await;
    let (_, status) = post(cluster.addresses()[2], "maintenance/status", &[], json!({})).await;
    let request = json!({"ID": status["header"]["member_id"]});
    let before = files(cluster.data_dir(2));
    let remove = async || {
        let address = cluster.addresses()[0];
        let (status, body) = post(address, "cluster/member/remove", &[], request.clone()).await;
        // After 503 (`Unavailable`), the removal may have happened, so a retry can get 404.
        assert!(matches!(status, 200 | 404 | 503), "{body}");
        status != 503
    };
    cluster.eventually("the member is removed", remove).await;
    cluster.expect_exit(2, 0).await;
    let after = files(cluster.data_dir(2));
    assert_eq!(&after - &before, BTreeSet::new());

    let removed = "the member has been permanently removed from the cluster";
    assert_eq!(cluster.log(2).matches(removed).count(), 1);
    cluster.run(2);
    cluster.expect_exit(2, 0).await;
    assert_eq!(cluster.log(2).matches(removed).count(), 2);
}
