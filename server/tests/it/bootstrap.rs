//! Tests of bootstrap through a discovery service.

use std::net::SocketAddr;

use quorate_harness::Signal;

use crate::support::assert_contains;
use crate::support::authority::Authority;
use crate::support::cluster::{Cluster, free_port, wait_for_value, write};
use crate::support::harness::{Scratch, TestServer};
use crate::support::process::{Process, check_refused, command};
use crate::support::tls_files::{BOTH, TlsFiles};
use crate::support::v3::{connect, delete, enable_auth, get, put, range_request};

const WAITING: &str = "waiting for other members to register";

async fn token(service: &TestServer, size: usize) -> String {
    let token = service.get(&format!("/new?size={size}")).await;
    // The URL has the host from the request, and this client sends `test`.
    let path = token.body.strip_prefix("http://test").expect("a URL");
    format!("http://{}{path}", service.address)
}

#[tokio::test(flavor = "multi_thread")]
async fn members_find_each_other_by_a_discovery_service() {
    let service = TestServer::start(&[]).await;
    let token = token(&service, 3).await;
    let flag = format!("--discovery={token}");
    let mut cluster = Cluster::new(3, &[]).with_bootstrap_flag(flag.clone());
    // Kill one member while it waits for the others, then restart it.
    cluster.run_until_logged(0, WAITING).await;
    cluster.kill(0);
    cluster.run_all();
    cluster.leader().await;
    write(&cluster, "together").await;
    for member in 0..3 {
        wait_for_value(&cluster, member, "together").await;
    }

    let scratch = Scratch::new();
    let late = [&*flag, "--name=late", "--discovery-fallback=exit"];
    check_refused(&scratch.join("late"), &late, &[&token, "full"]);
    assert!(
        !scratch.join("late").exists(),
        "a member that finds the cluster full creates no data directory"
    );

    // With the default fallback, a member that finds the cluster full becomes a proxy.
    let data = scratch.join("proxy");
    let proxy = Process::start(&data, &[&flag, "--name=later"]);
    assert_contains(&proxy.get("/v2/keys/k").await.body, "\"together\"");
    drop(proxy);

    // Neither an initialized member nor a proxy needs the service to restart.
    service.stop().await;
    let proxy = Process::start(&data, &[&flag, "--name=later"]);
    assert_eq!(proxy.get("/v2/keys/k").await.status, 200);
    cluster.kill_and_run(1);
    wait_for_value(&cluster, 1, "together").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_token_stops_the_member_at_once() {
    let service = TestServer::start(&[]).await;
    let scratch = Scratch::new();
    let refused = |token: &str, expected_text: &[&str]| {
        let flag = format!("--discovery={token}");
        check_refused(&scratch.join("data"), &[&flag], expected_text);
    };
    let base = format!("http://{}/v2/keys/made", service.address);
    refused(&base, &[&base, "_config/size does not exist"]);
    service
        .put("/v2/keys/made/_config/size", "value=three")
        .await;
    refused(&base, &[&base, "\"three\"; expected a positive number"]);
    service.put("/v2/keys/made/_config/size", "value=2").await;
    service.put("/v2/keys/made/1", "value=nonsense").await;
    refused(&base, &["\"nonsense\"; expected NAME=URL"]);
    let page = format!("http://{}/version", service.address);
    refused(&page, &[&page, "not a discovery token"]);
    refused("http://127.0.0.1:2379", &["not a token URL"]);
    let flags = ["--proxy=on", &format!("--discovery={page}")];
    check_refused(
        &scratch.join("proxy"),
        &flags,
        &[&page, "not a discovery token"],
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_waits_can_be_started_again_with_another_url() {
    let service = TestServer::start(&[]).await;
    let token = token(&service, 2).await;
    let mut cluster = Cluster::new(2, &[]).with_bootstrap_flag(format!("--discovery={token}"));
    let wrong = "--initial-advertise-peer-urls=http://127.0.0.1:1";
    cluster.run_with(0, &[wrong]);
    cluster.wait_for_log(0, WAITING).await;
    cluster.kill(0);
    cluster.run_with(0, &[]);
    cluster.wait_for_log(0, "discovery registration").await;
    cluster.run(1);
    cluster.leader().await;
    assert!(!cluster.log(1).contains("discovery registration"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_member_with_the_same_name_is_refused() {
    let service = TestServer::start(&[]).await;
    let token = token(&service, 3).await;
    let mut cluster = Cluster::new(1, &[]).with_bootstrap_flag(format!("--discovery={token}"));
    cluster.run_until_logged(0, WAITING).await;
    let scratch = Scratch::new();
    let duplicate = [&*format!("--discovery={token}"), "--name=m0"];
    check_refused(
        &scratch.join("twin"),
        &duplicate,
        &["duplicate", "the name \"m0\""],
    );
}

#[tokio::test]
async fn a_member_waits_for_an_unreachable_discovery_service() {
    let scratch = Scratch::new();
    let data = scratch.join("service");
    let service = Process::start(&data, &[]);
    let address = service.address;
    let created = service.get("/new?size=1").await;
    let path = created.body.strip_prefix("http://test").expect("a URL");
    let token = format!("http://{address}{path}");
    service.signal_and_wait(Signal::TERM);
    let mut cluster = Cluster::new(1, &[]).with_bootstrap_flag(format!("--discovery={token}"));
    cluster
        .run_until_logged(0, &format!("http://{address}"))
        .await;
    assert_eq!(
        cluster.stop(0).await,
        Some(0),
        "the member can be stopped while it waits"
    );
    cluster.run(0);
    let listen = format!("--listen-client-urls=http://{address}");
    let _service = Process::start(&data, &[&listen]);
    cluster.leader().await;
}

#[test]
fn only_one_bootstrap_method_is_accepted() {
    let scratch = Scratch::new();
    let both = ["--discovery=http://a:1/b", "--discovery-srv=example.com"];
    let mut command = command(&scratch.join("data"), &both);
    let stderr = command.output().expect("the program runs").stderr;
    let stderr = String::from_utf8(stderr).expect("UTF-8");
    assert_contains(
        &stderr,
        "--discovery and --discovery-srv are mutually exclusive",
    );
}

const V3_TOKEN: &str = "--discovery-token=t";

/// Writes the key `/_etcd/registry/t{suffix}` through v3.
async fn put_v3(service: SocketAddr, suffix: &str, value: &str) {
    let key = format!("/_etcd/registry/t{suffix}");
    put(&connect(service), &key, value).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_find_each_other_by_v3_discovery() {
    let service = TestServer::start(&[]).await;
    // In v2, these keys could not also be directories, and `_` would hide the others.
    for (suffix, value) in [
        ("", "x"),
        ("/members", "x"),
        ("/members/junk", "x"),
        ("/_config/size", "3"),
    ] {
        put_v3(service.address, suffix, value).await;
    }
    let endpoints = format!("--discovery-endpoints={},{}", free_port(), service.address);
    // A login is harmless while the service has no authentication.
    let flags = [V3_TOKEN, "--discovery-user=u:p"];
    let mut cluster = Cluster::new(3, &flags).with_bootstrap_flag(endpoints.clone());
    cluster.run_until_logged(0, WAITING).await;
    let scratch = Scratch::new();
    let twin = [V3_TOKEN, &*endpoints, "--name=m0"];
    let expected = ["--discovery-token", "duplicate", "the name \"m0\""];
    check_refused(&scratch.join("twin"), &twin, &expected);

    cluster.kill(0);
    cluster.run_all();
    write(&cluster, "together").await;
    for member in 0..3 {
        wait_for_value(&cluster, member, "together").await;
    }

    let late = [V3_TOKEN, &*endpoints, "--name=late"];
    check_refused(&scratch.join("late"), &late, &["/_etcd/registry/t", "full"]);
    let fallback = [V3_TOKEN, &*endpoints, "--discovery-fallback=proxy"];
    let proxy = Process::start(&scratch.join("proxy"), &fallback);
    assert_contains(&proxy.get("/v2/keys/k").await.body, "\"together\"");

    service.stop().await;
    cluster.kill_and_run(1);
    wait_for_value(&cluster, 1, "together").await;
}

/// A v3 service, and a cluster of two whose first member is waiting. Also returns its key.
async fn with_waiting_member() -> (TestServer, Cluster, String) {
    let service = TestServer::start(&[]).await;
    put_v3(service.address, "/_config/size", "2").await;
    let endpoints = format!("--discovery-endpoints={}", service.address);
    let mut cluster = Cluster::new(2, &[V3_TOKEN]).with_bootstrap_flag(endpoints);
    cluster.run_until_logged(0, WAITING).await;
    let request = range_request("/_etcd/registry/t/members/", "/_etcd/registry/t/members0");
    let found = connect(service.address).range(request).await;
    let key = found.expect("a read").kvs[0].key.escape_ascii().to_string();
    (service, cluster, key)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_whose_registration_is_deleted_registers_again() {
    let (service, mut cluster, key) = with_waiting_member().await;
    assert_eq!(delete(&connect(service.address), &key, "").await, 1);
    cluster.run(1);
    cluster.leader().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_is_wiped_while_it_waits_resumes_its_registration() {
    let (_service, mut cluster, _) = with_waiting_member().await;
    cluster.wipe(0);
    cluster.run_until_logged(0, "resuming the discovery").await;
    // The last member may also register while this one is down.
    cluster.wipe(0);
    cluster
        .run_until_logged(1, "needs all initial members")
        .await;
    cluster.run(0);
    cluster.leader().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_whose_registration_is_taken_over_exits_and_leaves_it() {
    let (service, mut cluster, key) = with_waiting_member().await;
    let client = connect(service.address);
    put(&client, &key, "copy=http://127.0.0.1:1").await;
    assert_ne!(cluster.wait_for_exit(0).await, Some(0));
    assert_contains(&cluster.log(0), "a copy of the same data directory");
    assert!(get(&client, &key).await.is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_member_of_a_discovered_cluster_is_told_how_to_rejoin() {
    let (_service, mut cluster, _) = with_waiting_member().await;
    cluster.run(1);
    cluster.leader().await;
    cluster.wipe(0);
    cluster.run(0);
    assert_ne!(cluster.wait_for_exit(0).await, Some(0));
    assert_contains(&cluster.log(0), "quoratectl member replace m0");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_v3_token_stops_the_member_at_once() {
    let service = TestServer::start(&[]).await;
    let scratch = Scratch::new();
    let endpoints = format!("--discovery-endpoints=http://{}", service.address);
    let refused = |text| check_refused(&scratch.join("data"), &[V3_TOKEN, &endpoints], &[text]);
    refused("--discovery-token: /_etcd/registry/t/_config/size does not exist");
    for size in ["three", "0", "-1", ""] {
        put_v3(service.address, "/_config/size", size).await;
        refused("expected a positive number");
    }
    put_v3(service.address, "/_config/size", "2").await;
    put_v3(service.address, "/members/1", "a=nonsense").await;
    refused("expected NAME=URL");
}

#[tokio::test(flavor = "multi_thread")]
async fn members_wait_for_a_v3_service_that_restarts() {
    let scratch = Scratch::new();
    let (data, address) = (scratch.join("service"), free_port());
    let listen = format!("--listen-client-urls=http://{address}");
    let service = Process::start(&data, &[&listen]);
    put_v3(address, "/_config/size", "2").await;
    let endpoints = format!("--discovery-endpoints={address}");
    let mut cluster = Cluster::new(2, &[V3_TOKEN]).with_bootstrap_flag(endpoints);
    cluster.run_until_logged(0, WAITING).await;
    drop(service);
    cluster.run(1);
    for member in 0..2 {
        cluster
            .wait_for_log(member, "discovery request failed")
            .await;
    }
    let status = cluster.stop(1).await;
    assert_eq!(status, Some(0), "the member can be stopped while it waits");
    cluster.run(1);
    let _service = Process::start(&data, &[&listen]);
    cluster.leader().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn v3_discovery_uses_tls_and_a_login() {
    let files = TlsFiles::new();
    let service = files
        .serve(&[BOTH, &files.flag("trusted-ca-file", "ca")])
        .await;
    put_v3(service.address, "/_config/size", "2").await;
    let range = ["READWRITE", "/_etcd/registry/t/", "/_etcd/registry/t0"];
    enable_auth(service.address, "u", range).await;
    let plain = format!("--discovery-endpoints={}", service.address);
    for (token, user, expected) in [
        (V3_TOKEN, "--discovery-user=", "user name is empty"),
        (V3_TOKEN, "--discovery-user=u:bad", "authentication failed"),
        (
            "--discovery-token=other",
            "--discovery-user=u:secret",
            "permission denied",
        ),
    ] {
        check_refused(&files.path("data"), &[&plain, token, user], &[expected]);
    }

    let tls = service.addresses.last().expect("an address");
    let [cert, key] = ["cert", "key"].map(|it| files.flag(&format!("discovery-{it}"), it));
    let flags = [
        V3_TOKEN,
        &*cert,
        &*key,
        "--discovery-user=u",
        "--discovery-password=secret",
    ];
    let endpoints = format!("--discovery-endpoints={tls}");
    let mut cluster = Cluster::new(2, &flags).with_bootstrap_flag(endpoints);
    files.replace("other-ca", &Authority::new("other").pem());
    cluster.run_with(0, &[&files.flag("discovery-cacert", "other-ca")]);
    cluster.wait_for_log(0, "certificate").await;
    assert!(!cluster.log(0).contains(WAITING));
    cluster.kill(0);
    cluster.run_with(0, &[&files.flag("discovery-cacert", "ca")]);
    cluster.wait_for_log(0, WAITING).await;
    cluster.run_with(1, &["--discovery-insecure-skip-tls-verify"]);
    cluster.leader().await;
    let variables = cluster.get(0, "/debug/vars").await.body;
    assert_contains(&variables, "--discovery-password=***");
    assert!(!cluster.log(0).contains("secret"));
}
