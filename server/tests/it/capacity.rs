//! Tests of large v2 listings, of the storage quota, and of a new cluster's first index.

use quorate_harness::Signal;

use crate::limits::send_and_half_close;
use crate::support::assert_contains;
use crate::support::client::Client;
use crate::support::cluster::{Cluster, write};
use crate::support::exposition::metric;
use crate::support::files::unpack;
use crate::support::harness::{Scratch, TestServer};
use crate::support::process::Process;
use crate::support::wait::eventually;

const QUOTA: &str = "etcd_server_quota_backend_bytes";
const FORMAT_5: &str = "--cluster-format=5";

fn value(bytes: usize) -> String {
    format!("value={}", "x".repeat(bytes))
}

#[tokio::test]
async fn a_watch_after_index_1_sees_the_first_write() {
    let server = TestServer::start(&[]).await;
    let empty = server.get("/v2/keys/?recursive=true").await;
    assert_eq!(empty.body, "{\"action\":\"get\",\"node\":{\"dir\":true}}\n");
    assert!(empty.index() > 0, "clients treat index 0 as unset");
    let first = server.put("/v2/keys/a", "value=1").await;
    for index in 1..=3 {
        let target = format!("/v2/keys/?wait=true&recursive=true&waitIndex={index}");
        assert_eq!(server.get(&target).await.body, first.body);
    }
}

#[tokio::test]
async fn a_large_listing_is_streamed_from_a_snapshot() {
    let server = TestServer::start(&[]).await;
    // Each write creates 500 directories.
    let deep = "/x".repeat(500);
    for key in 0..21 {
        let written = server
            .put(&format!("/v2/keys/d/{key}{deep}"), "value=end")
            .await;
        assert_eq!(written.status, 201);
    }
    let mut slow = Client::connect_narrow(server.address).await;
    let head = slow.open("/v2/keys/d?recursive=true").await;
    assert_eq!(head.header("Transfer-Encoding"), Some("chunked"));
    assert_eq!(head.header("Content-Type"), Some("application/json"));
    let deleted = server.ask("DELETE", "/v2/keys/d?recursive=true", "").await;
    assert_eq!(deleted.index(), head.index() + 1);

    let mut body = String::new();
    while let Some(chunk) = slow.piece().await {
        assert!(chunk.len() <= 128 << 10);
        body.push_str(&chunk);
    }
    assert_eq!(body.matches(r#""value":"end""#).count(), 21);
    assert_eq!(body.matches("createdIndex").count(), 1 + 21 * 501);
    assert_eq!(slow.get("/v2/keys/d").await.status, 404);
}

#[tokio::test]
async fn streaming_works_with_head_and_half_closed_connections() {
    let server = TestServer::start(&[]).await;
    let mut client = server.client().await;
    client.put("/v2/keys/a", &value(500_000)).await;
    assert_eq!(client.ask("HEAD", "/v2/keys/a", "").await.status, 200);
    let expected = client.get("/v2/keys/a").await.body;

    let response = send_and_half_close(&server, "GET /v2/keys/a HTTP/1.0\r\n\r\n").await;
    assert!(expected.len() > 500_000 && response.ends_with(&expected));
}

#[tokio::test]
async fn above_the_quota_a_member_starts_reads_and_deletes_but_does_not_grow() {
    let scratch = Scratch::new();
    let data = scratch.join("data");
    let server = Process::start(&data, &["--quota-backend-bytes=-1"]);
    let mut client = Client::connect(server.address).await;
    assert_eq!(client.put("/v2/keys/big", &value(20_000)).await.status, 201);
    server.signal_and_wait(Signal::KILL);

    let server = Process::start(&data, &["--quota-backend-bytes=10000B"]);
    let mut client = Client::connect(server.address).await;
    assert_eq!(client.get("/v2/keys/big").await.status, 200);
    for method in ["PUT", "POST"] {
        let refused = client.ask(method, "/v2/keys/more", "value=1").await;
        assert_eq!(refused.status, 503);
        assert_contains(&refused.body, "--quota-backend-bytes");
    }
    let metrics = client.get("/metrics").await.body;
    assert!(metrics.contains("etcd_server_quota_backend_bytes 10000\n"));
    assert!(metrics.contains("quorate_quota_refusals_total 2\n"));
    assert_eq!(
        client
            .put("/v2/keys/big", "refresh=true&ttl=900")
            .await
            .status,
        200
    );
    assert_eq!(client.ask("DELETE", "/v2/keys/big", "").await.status, 200);
    // History does not count.
    for _ in 0..5 {
        assert!(client.put("/v2/keys/more", &value(9000)).await.status < 300);
    }
}

#[tokio::test]
async fn a_restart_without_the_flag_keeps_the_history_limit() {
    // With a short retention, the age stays as it is too.
    let mut cluster = Cluster::new(1, &["--auto-compaction-retention=1h"]);
    // The flag equals the limit that a new cluster starts with.
    for flags in [vec!["--history-bytes=512MiB".to_owned()], Vec::new()] {
        cluster.set_flags(0, flags);
        cluster.run(0);
        write(&cluster, "x").await;
        cluster.stop(0).await;
        assert!(!cluster.log(0).contains("history limits"));
    }
}

#[tokio::test]
async fn the_default_quota_follows_the_disk() {
    let server = TestServer::start(&["--client-memory-bytes=65536GiB"]).await;
    let disk = rustix::fs::statvfs(Scratch::new().join("")).expect("a file system");
    let quarter = disk.f_blocks * disk.f_frsize / 4;
    // On a tiny disk, it stays at what fits in memory.
    let expected = quarter..=quarter.max(8 << 30);
    let follows_disk = async || expected.contains(&metric(server.address, QUOTA).await);
    eventually("the quota is a quarter of the disk", follows_disk).await;
}

#[tokio::test]
async fn the_default_quota_of_format_5_follows_the_memory_that_clients_leave() {
    let quota = async |flags: &[&str]| -> u64 {
        let server = TestServer::start(&[flags, &[FORMAT_5]].concat()).await;
        metric(server.address, QUOTA).await
    };
    let default = quota(&[]).await;
    assert!((1..=8 << 30).contains(&default));
    assert_eq!(quota(&["--quota-backend-bytes=0"]).await, default);
    let large_budget = "--client-memory-bytes=65536GiB";
    let rest = quota(&[large_budget]).await;
    // An eighth of the memory remains, which reaches the maximum on a machine with 64 GiB.
    assert!(rest < default || rest == 8 << 30, "{rest} of {default}");
    let given = quota(&[large_budget, "--quota-backend-bytes=900GiB"]).await;
    assert_eq!(given, 900 << 30);
}

#[tokio::test]
async fn a_directory_keeps_the_default_quota_that_it_began_with() {
    let scratch = Scratch::new();
    // The quota, and whether the member warned about it.
    let start = async |name: &str, flags: &[&str]| -> (u64, bool) {
        let (server, log) =
            Process::start_capturing_log(&scratch.join(name), &[flags, &[FORMAT_5]].concat());
        // This waits for the start, and for its cluster format.
        server.get("/v2/keys/").await;
        let quota = metric(server.address, QUOTA).await;
        let log = log + &server.signal_and_wait(Signal::TERM).1;
        (quota, log.contains("does not fit in memory"))
    };
    // As a lower memory limit would, this lowers the default on a machine below 64 GiB.
    let less_memory = ["--client-memory-bytes=65536GiB"];
    let (lowered, _) = start("small", &less_memory).await;
    let (default, _) = start("new", &[]).await;
    let (kept, has_warned) = start("new", &less_memory).await;
    // If the lower default applies on this machine, the member must have warned.
    assert!(
        kept == default && has_warned >= (lowered < default),
        "{kept}"
    );
    assert_eq!(start("small", &[]).await.0, default);

    // A directory from release 0.1.1 keeps a default of 8 GiB, whatever the memory.
    unpack("b0e18c17-stopped.tar.gz", &scratch.join(""));
    let given = start("data", &["--quota-backend-bytes=1GiB"]).await;
    assert_eq!(given, (1 << 30, false));
    assert_eq!(start("data", &less_memory).await.0, 8 << 30);
}
