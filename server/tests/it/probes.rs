//! Tests of metrics and health probes.

use crate::support::assert_contains;
use crate::support::client::Client;
use crate::support::exposition::Exposition;
use crate::support::harness::TestServer;

/// The metrics shared with etcd 3.4, with etcd's types and labels.
const ETCD_METRICS: &[(&str, &str, &[&str])] = &[
    ("etcd_debugging_mvcc_current_revision", "gauge", &[]),
    ("etcd_debugging_mvcc_keys_total", "gauge", &[]),
    ("etcd_debugging_store_expires_total", "counter", &[]),
    ("etcd_debugging_store_reads_total", "counter", &["action"]),
    ("etcd_debugging_store_watch_requests_total", "counter", &[]),
    ("etcd_debugging_store_watchers", "gauge", &[]),
    ("etcd_debugging_store_writes_total", "counter", &["action"]),
    ("etcd_disk_wal_fsync_duration_seconds", "histogram", &[]),
    ("etcd_disk_wal_write_bytes_total", "gauge", &[]),
    ("etcd_http_failed_total", "counter", &["code", "method"]),
    ("etcd_http_received_total", "counter", &["method"]),
    (
        "etcd_http_successful_duration_seconds",
        "histogram",
        &["method"],
    ),
    ("etcd_mvcc_db_total_size_in_bytes", "gauge", &[]),
    ("etcd_server_has_leader", "gauge", &[]),
    ("etcd_server_health_failures", "counter", &[]),
    ("etcd_server_health_success", "counter", &[]),
    ("etcd_server_id", "gauge", &["server_id"]),
    ("etcd_server_is_leader", "gauge", &[]),
    ("etcd_server_is_learner", "gauge", &[]),
    ("etcd_server_leader_changes_seen_total", "counter", &[]),
    ("etcd_server_proposals_applied_total", "gauge", &[]),
    ("etcd_server_proposals_committed_total", "gauge", &[]),
    ("etcd_server_proposals_failed_total", "counter", &[]),
    ("etcd_server_proposals_pending", "gauge", &[]),
    ("etcd_server_read_indexes_failed_total", "counter", &[]),
    ("process_cpu_seconds_total", "counter", &[]),
    ("process_max_fds", "gauge", &[]),
    ("process_open_fds", "gauge", &[]),
    ("process_resident_memory_bytes", "gauge", &[]),
    ("process_start_time_seconds", "gauge", &[]),
    ("process_virtual_memory_bytes", "gauge", &[]),
];

async fn metrics(server: &TestServer) -> Exposition {
    let response = server.get("/metrics").await;
    let kind = response.header("Content-Type");
    assert_eq!(kind, Some("text/plain; version=0.0.4; charset=utf-8"));
    Exposition::parse(&response.body)
}

#[tokio::test]
async fn metrics_have_the_names_kinds_and_labels_of_etcd() {
    let server = TestServer::start(&[]).await;
    server.get("/v2/keys/missing").await;
    let metrics = metrics(&server).await;
    for (name, kind, labels) in ETCD_METRICS {
        assert_eq!(metrics.kind(name), Some(*kind), "{name}");
        let sampled = match *kind {
            "histogram" => format!("{name}_count"),
            _ => (*name).to_owned(),
        };
        let found = metrics.labels(&sampled).expect(name);
        assert!(found.iter().eq(*labels), "{name}: {found:?}");
    }
    // Aggregating over etcd and quorate members needs textually identical bucket bounds.
    for (name, bounds) in [
        (
            "etcd_disk_wal_fsync_duration_seconds_bucket",
            ["0.001", "0.064", "8.192"],
        ),
        (
            "etcd_http_successful_duration_seconds_bucket",
            ["0.0005", "0.032", "2.048"],
        ),
    ] {
        for bound in bounds {
            assert!(
                !metrics.values(name, &[("le", bound)]).is_empty(),
                "{name} {bound}"
            );
        }
    }
    assert_eq!(metrics.kind("quorate_http_phase_seconds"), None);
}

#[tokio::test]
async fn metrics_count_requests() {
    let server = TestServer::start(&["--metrics=extensive"]).await;
    for (method, target, form) in [
        ("PUT", "/v2/keys/a", "value=1"),
        ("PUT", "/v2/keys/a", "ttl=x"),
        ("GET", "/v2/keys/a", ""),
        ("GET", "/v2/keys/?recursive=true&quorum=true", ""),
        ("GET", "/v2/keys/b", ""),
        ("GET", "/v2/keys/a?wait=true&waitIndex=1", ""),
        ("GET", "/health", ""),
    ] {
        server.ask(method, target, form).await;
    }
    let metrics = metrics(&server).await;
    metrics.assert_samples(&[
        "etcd_server_has_leader 1",
        "etcd_server_health_success 1",
        "etcd_debugging_mvcc_keys_total 1",
        r#"etcd_debugging_store_writes_total{action="set"} 1"#,
        r#"etcd_debugging_store_reads_total{action="get"} 1"#,
        r#"etcd_debugging_store_reads_total{action="getRecursive"} 1"#,
        r#"etcd_debugging_store_reads_failed_total{action="get"} 1"#,
        "etcd_debugging_store_watch_requests_total 1",
        // As in etcd, neither the invalid request nor the watch is counted.
        r#"etcd_http_received_total{method="PUT"} 1"#,
        r#"etcd_http_received_total{method="GET"} 2"#,
        r#"etcd_http_received_total{method="QGET"} 1"#,
        r#"etcd_http_failed_total{method="GET",code="404"} 1"#,
        r#"etcd_http_successful_duration_seconds_count{method="GET"} 1"#,
        r#"quorate_http_phase_seconds_count{phase="member"} 4"#,
    ]);
}

#[tokio::test]
async fn the_metrics_port_serves_only_metrics_and_probes() {
    let flag = "--listen-metrics-urls=http://127.0.0.1:0";
    let server = TestServer::start(&[flag, "--host-whitelist=nobody"]).await;
    let mut client = Client::connect(server.metrics.expect("an address")).await;
    let metrics = client.get("/metrics").await;
    assert_eq!(
        Exposition::parse(&metrics.body).kind("etcd_server_id"),
        Some("gauge")
    );
    let health = client.get("/health").await;
    assert_eq!(
        (health.status, &*health.body),
        (200, r#"{"health":"true","reason":""}"#)
    );
    for probe in ["/livez", "/readyz", "/readyz/leader"] {
        assert_eq!(client.get(probe).await.status, 200, "{probe}");
    }
    for other in [
        "/v2/keys/",
        "/v2/members",
        "/debug/vars",
        "/version",
        "/metrics/",
    ] {
        assert_eq!(client.get(other).await.status, 404, "{other}");
    }
    server.stop().await;
}

#[tokio::test]
async fn only_listed_origins_and_hosts_are_allowed() {
    const ALLOWED: &str = "Access-Control-Allow-Origin";
    let flags = ["--cors=http://a.com:80", "--host-whitelist=test"];
    let server = TestServer::start(&flags).await;
    let mut client = server.client().await;
    for (origin, allowed) in [
        ("http://a.com", Some("http://a.com")),
        ("http://b.com", None),
    ] {
        for method in ["GET", "OPTIONS"] {
            let origin = [("Origin", origin)];
            let response = client.ask_with(method, "/version", &origin, "").await;
            assert_eq!((response.status, response.header(ALLOWED)), (200, allowed));
            let methods = response.header("Access-Control-Allow-Methods");
            assert_eq!(methods.is_some(), allowed.is_some());
            assert_eq!(response.header("Vary"), Some("Origin"));
        }
    }
    client
        .send(b"GET /v2/keys/ HTTP/1.1\r\nHost: evil.com:2379\r\n\r\n")
        .await;
    let response = client.answer(true).await;
    assert_eq!((response.status, response.header(ALLOWED)), (421, None));
    assert_contains(&response.body, "--host-whitelist");
}

#[tokio::test]
async fn debug_vars_are_json() {
    let server = TestServer::start(&[]).await;
    let variables = server.get("/debug/vars").await.document();
    assert_eq!(variables["quorate"]["raft"]["revision"], 2);
    assert!(variables["cmdline"].is_array());
}
