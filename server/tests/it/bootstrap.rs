//! Tests of bootstrap through a discovery service.

use quorate_harness::Signal;

use crate::support::client::Client;
use crate::support::cluster::{Cluster, wait_for_value, write};
use crate::support::harness::{Scratch, TestServer};
use crate::support::process::{Process, check_refused, command};

/// Creates a token on `service` for `size` members.
async fn token(service: &TestServer, size: usize) -> String {
    let token = service.ask("GET", &format!("/new?size={size}"), "").await;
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
    cluster.run(0);
    cluster
        .wait_for_log(0, "waiting for other members to register")
        .await;
    cluster.kill(0);
    for member in 0..3 {
        cluster.run(member);
    }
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
    let mut client = Client::connect(proxy.address).await;
    let read = client.ask("GET", "/v2/keys/k", "").await;
    assert!(read.body.contains("\"together\""), "{}", read.body);
    drop(proxy);

    // Neither an initialized member nor a proxy needs the service to restart.
    service.stop().await;
    let proxy = Process::start(&data, &[&flag, "--name=later"]);
    let mut client = Client::connect(proxy.address).await;
    assert_eq!(client.ask("GET", "/v2/keys/k", "").await.status, 200);
    cluster.kill(1);
    cluster.run(1);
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
        .ask("PUT", "/v2/keys/made/_config/size", "value=three")
        .await;
    refused(&base, &[&base, "\"three\"; expected a positive number"]);
    service
        .ask("PUT", "/v2/keys/made/_config/size", "value=2")
        .await;
    service
        .ask("PUT", "/v2/keys/made/1", "value=nonsense")
        .await;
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
    cluster.set_flags(0, vec![wrong.to_owned()]);
    cluster.run(0);
    cluster
        .wait_for_log(0, "waiting for other members to register")
        .await;
    cluster.kill(0);
    cluster.set_flags(0, Vec::new());
    cluster.run(0);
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
    cluster.run(0);
    cluster
        .wait_for_log(0, "waiting for other members to register")
        .await;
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
    let created = Client::connect(address)
        .await
        .ask("GET", "/new?size=1", "")
        .await;
    let path = created.body.strip_prefix("http://test").expect("a URL");
    let token = format!("http://{address}{path}");
    service.signal_and_wait(Signal::TERM);
    let mut cluster = Cluster::new(1, &[]).with_bootstrap_flag(format!("--discovery={token}"));
    cluster.run(0);
    cluster.wait_for_log(0, &format!("http://{address}")).await;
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
    assert!(
        stderr.contains("--discovery and --discovery-srv are mutually exclusive"),
        "{stderr}"
    );
}
