//! Tests of the v2 proxy (`--proxy=on`) in front of real clusters and of mock members.
//!
//! Clients that watch the same key share one upstream watch, from the proxy to a member.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt as _, Empty};
use quorate_harness::Signal;
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::support::client::Client;
use crate::support::cluster::{Cluster, free_port, write};
use crate::support::harness::{Scratch, TestServer};
use crate::support::process::Process;
use crate::support::{assert_contains, http2};

pub(crate) async fn start(cluster: &Cluster, more: &[&str]) -> TestServer {
    let initial_cluster = cluster.initial_cluster_flag();
    let flags = [
        &["--proxy=on", "--proxy-failure-wait=100", &*initial_cluster],
        more,
    ]
    .concat();
    TestServer::start(&flags).await
}

async fn with_one_member(proxy_flags: &[&str]) -> (Cluster, TestServer) {
    let cluster = Cluster::start(1, &[]).await;
    let proxy = start(&cluster, proxy_flags).await;
    (cluster, proxy)
}

async fn endpoints(proxy: &TestServer) -> BTreeSet<String> {
    let response = proxy.get("/v2/config/local/proxy").await;
    assert_eq!(response.status, 200);
    let document = response.document();
    let endpoints = document["endpoints"].as_array().expect("a list");
    let urls = endpoints.iter().filter_map(Value::as_str);
    urls.map(str::to_owned).collect()
}

fn urls(cluster: &Cluster) -> BTreeSet<String> {
    let addresses = cluster.addresses().into_iter();
    addresses.map(|a| format!("http://{a}")).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_proxy_forwards_requests_and_responses() {
    let cluster = Cluster::start(3, &[]).await;
    let proxy = start(&cluster, &[]).await;
    assert_eq!(endpoints(&proxy).await, urls(&cluster));
    let mut client = proxy.client().await;
    let written = client.put("/v2/keys/a?prevExist=false", "value=1").await;
    assert_eq!(written.status, 201, "{}", written.body);
    let proxied = client.get("/v2/keys/a").await;
    let direct = cluster.get(0, "/v2/keys/a").await;
    assert_eq!(proxied.body, direct.body);
    for name in [
        "X-Etcd-Index",
        "X-Etcd-Cluster-Id",
        "Content-Type",
        "Content-Length",
        "Server",
    ] {
        assert!(proxied.header(name).is_some(), "{name}");
        assert_eq!(proxied.header(name), direct.header(name), "{name}");
    }
    let missing = client.get("/v2/keys/b").await;
    assert!(missing.status == 404 && missing.body.contains("\"errorCode\":100"));
    assert_eq!(client.ask("HEAD", "/v2/keys/a", "").await.status, 200);
    let metrics = client.get("/metrics").await.body;
    assert_contains(
        &metrics,
        "etcd_proxy_handled_total{code=\"404\",method=\"GET\"} 1",
    );
    proxy.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_readonly_proxy_accepts_only_get() {
    let cluster = Cluster::start(1, &[]).await;
    let flags = ["--proxy=readonly", &cluster.initial_cluster_flag()];
    let proxy = TestServer::start(&flags).await;
    write(&cluster, "one").await;
    assert_contains(&proxy.get("/v2/keys/k").await.body, "\"one\"");
    for method in ["PUT", "POST", "DELETE", "HEAD"] {
        let refused = proxy.ask(method, "/v2/keys/k", "").await;
        assert_eq!((refused.status, &*refused.body), (501, ""), "{method}");
    }
    // This GET is a write: it creates a discovery token.
    for target in ["/new?size=3", "/%6eew"] {
        assert_eq!(proxy.get(target).await.status, 501, "{target}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_proxy_fails_over_and_recovers_from_an_outage() {
    let mut cluster = Cluster::start(3, &[]).await;
    let proxy = start(&cluster, &["--proxy-refresh-interval=100"]).await;
    let reader = start(&cluster, &["--proxy=readonly"]).await;
    let leader = cluster.leader().await;
    cluster.kill(leader);
    // The client never retries. The proxy fails over in the middle of a request.
    for round in 0..20 {
        let written = proxy
            .ask("POST", "/v2/keys/q", &format!("value={round}"))
            .await;
        assert_eq!(written.status, 201, "{}", written.body);
    }
    for proxy in [&proxy, &reader] {
        let queue = proxy.get("/v2/keys/q").await.body;
        assert_eq!(queue.matches("\"value\"").count(), 20, "{queue}");
    }
    for member in (0..3).filter(|&member| member != leader) {
        cluster.kill(member);
    }
    for proxy in [&proxy, &reader, &proxy] {
        let refused = proxy.get("/v2/keys/q").await;
        assert!(matches!(refused.status, 502 | 503), "{refused:?}");
        assert!(
            refused.body.starts_with("{\"message\":\"httpproxy: "),
            "{}",
            refused.body
        );
    }
    // A browser would stop reconnecting after any status but 200.
    let mut browser = proxy.client().await;
    let events = [("Accept", "text/event-stream")];
    let deferred = browser.open_with("/v2/keys/q?wait=true", &events).await;
    assert_eq!(deferred.status, 200);
    cluster.run_all();
    for proxy in [&proxy, &reader] {
        let served = async || {
            let response = proxy.get("/v2/keys/q").await;
            response.status == 200
        };
        cluster.eventually("the proxy serves again", served).await;
    }
}

/// A mock member that forwards each request to `real`, then disconnects without responding. Its
/// member list consists mostly of its own addresses, so that the proxy usually picks it first.
async fn serve_and_die(listener: TcpListener, real: SocketAddr) {
    let port = listener.local_addr().expect("an address").port();
    let mut urls: Vec<_> = (2..10)
        .map(|host| format!("\"http://127.0.0.{host}:{port}\""))
        .collect();
    urls.push(format!("\"http://{real}\""));
    let members = format!(r#"[{{"clientURLs":[{}]}}]"#, urls.join(","));
    let length = members.len();
    let members = format!(
        "HTTP/1.1 200 OK\r\nServer: quorate/0\r\nContent-Length: {length}\r\n\r\n{members}"
    );
    let mut clients = JoinSet::new();
    while let Ok((mut client, _)) = listener.accept().await {
        let members = members.clone();
        clients.spawn(async move {
            let mut request = vec![0; 4096];
            let read = client.read(&mut request).await.unwrap_or_default();
            let request = &request[..read];
            if request.starts_with(b"GET /members") {
                let _ = client.write_all(members.as_bytes()).await;
            } else if !request.is_empty() {
                let mut member = TcpStream::connect(real).await.expect("the member");
                member.write_all(request).await.expect("taken");
                assert!(member.read(&mut [0; 4096]).await.expect("an answer") > 0);
            }
        });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_whose_member_dies_is_applied_once() {
    let cluster = Cluster::start(1, &[]).await;
    let listener = TcpListener::bind("0.0.0.0:0").await.expect("a port");
    let port = listener.local_addr().expect("an address").port();
    let mut dying = JoinSet::new();
    dying.spawn(serve_and_die(listener, cluster.addresses()[0]));
    for count in 1..=4 {
        let flag = format!("--initial-cluster=a=http://127.0.0.1:{port}");
        let proxy = TestServer::start(&["--proxy=on", &flag]).await;
        let written = proxy.ask("POST", "/v2/keys/q", "value=1").await;
        assert_eq!(written.status, 201, "{}", written.body);
        let queue = cluster.get(0, "/v2/keys/q").await;
        assert_eq!(
            queue.body.matches("\"value\"").count(),
            count,
            "{}",
            queue.body
        );
    }
}

async fn watchers(cluster: &Cluster) -> u64 {
    let stats = cluster.get(0, "/v2/stats/store").await.document();
    stats["watchers"].as_u64().expect("a number")
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_of_one_key_share_one_upstream_watch() {
    const WATCHERS: usize = 500;
    let _ = quorate_util::files::raise_limit();
    let (cluster, proxy) = with_one_member(&[]).await;
    let (mut polls, mut streams) = (Vec::new(), Vec::new());
    for _ in 0..WATCHERS {
        polls.push(proxy.watch("/v2/keys/k?wait=true").await);
        let mut stream = proxy.client().await;
        let opened = stream
            .open("/v2/keys/k?wait=true&stream=true&recursive=false")
            .await;
        assert_eq!(opened.header("X-Etcd-Index"), Some("2"));
        streams.push(stream);
    }
    assert_eq!(watchers(&cluster).await, 1);
    for value in ["one", "two", "three"] {
        write(&cluster, value).await;
    }
    for stream in &mut streams {
        for value in ["one", "two", "three"] {
            stream.expect_piece(&format!("\"value\":\"{value}\"")).await;
        }
        assert!(stream.is_idle());
    }
    for poll in &mut polls {
        poll.expect_piece("\"value\":\"one\"").await;
        assert_eq!(poll.piece().await, None);
    }
    // Returning clients are served from the proxy's buffer, which it keeps while the key is active.
    for (count, poll) in polls.iter_mut().enumerate() {
        if count % 20 == 0 {
            write(&cluster, "more").await;
        }
        let next = poll.get("/v2/keys/k?wait=true&waitIndex=4").await;
        assert!(next.body.contains("\"value\":\"two\""), "{}", next.body);
    }
    assert_eq!(watchers(&cluster).await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn event_streams_share_the_upstream_watch_too() {
    let cluster = Cluster::start(1, &["--history-events=5"]).await;
    let proxy = start(&cluster, &[]).await;
    let target = "/v2/keys/k?wait=true";
    let events = ("Accept", "text/event-stream");
    let mut plain = proxy.watch(&format!("{target}&heartbeat=1")).await;
    let mut browsers = Vec::new();
    for _ in 0..20 {
        let mut browser = proxy.client().await;
        let head = browser.open_with(target, &[events]).await;
        assert_eq!(head.header("Content-Type"), Some("text/event-stream"));
        assert_eq!(head.header("Cache-Control"), Some("no-cache"));
        let begin = browser.piece().await;
        assert_eq!(begin.as_deref(), Some("retry: 1000\nid: 2\n\n"));
        browsers.push(browser);
    }
    assert_eq!(plain.piece().await.as_deref(), Some("\n"), "a keepalive");
    assert_eq!(watchers(&cluster).await, 1);
    let mut direct = cluster.client(0).await;
    direct.open_with(target, &[events]).await;
    direct.piece().await.expect("the beginning");
    write(&cluster, "one").await;
    let event = direct.piece().await.expect("an event");
    for browser in &mut browsers {
        assert_eq!(browser.piece().await.as_ref(), Some(&event));
    }
    let document = plain.piece().await.expect("an event");
    assert!(event.contains(&document), "{document}");
    // One client resumes within history, and one from a cleared index.
    for value in 2..10 {
        write(&cluster, &value.to_string()).await;
    }
    for (last, first) in [
        ("10", "id: 11\ndata: "),
        ("1", "retry: 1000\nevent: cleared\n"),
    ] {
        let mut browser = proxy.client().await;
        browser
            .open_with(target, &[events, ("Last-Event-ID", last)])
            .await;
        let mut chunk = browser.piece().await.expect("the beginning");
        if last == "10" {
            assert_eq!(chunk, "retry: 1000\nid: 10\n\n");
            chunk = browser.piece().await.expect("an event");
        }
        assert!(chunk.starts_with(first), "{chunk}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_proxy_serves_http2() {
    let (_cluster, proxy) = with_one_member(&[]).await;
    let mut sender = http2::connect(proxy.address).await;
    for (method, status) in [("PUT", 201), ("GET", 200)] {
        let url = format!("http://{}/v2/keys/k?value=two", proxy.address);
        let request = Request::builder().method(method).uri(url);
        let request = request.body(Empty::<Bytes>::new()).expect("a request");
        let response = sender.send_request(request).await.expect("an answer");
        assert_eq!(response.status(), status);
        let body = response.into_body().collect().await.expect("a body");
        let body = String::from_utf8_lossy(&body.to_bytes()).into_owned();
        assert!(body.contains("\"two\""), "{body}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_busy_watch_without_subscribers_ends() {
    let (cluster, proxy) = with_one_member(&[]).await;
    let stream = proxy.watch("/v2/keys/k?wait=true&stream=true").await;
    assert_eq!(watchers(&cluster).await, 1);
    drop(stream);
    let ends = || async {
        write(&cluster, "more").await;
        (watchers(&cluster).await == 0).then_some(())
    };
    cluster.until("the watch ends", ends).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_shared_watch_starts_at_its_own_index() {
    let (cluster, proxy) = with_one_member(&[]).await;
    let (mut far, mut next) = (proxy.client().await, proxy.client().await);
    far.open("/v2/keys/k?wait=true&stream=true&waitIndex=5")
        .await;
    next.open("/v2/keys/k?wait=true&stream=true").await;
    assert_eq!(watchers(&cluster).await, 1);
    for value in ["one", "two", "three"] {
        write(&cluster, value).await;
    }
    for value in ["one", "two", "three"] {
        next.expect_piece(&format!("\"value\":\"{value}\"")).await;
    }
    far.expect_piece("\"value\":\"three\"").await;
    // A watch from a past index needs an extra upstream watch until it has caught up.
    let mut past = proxy
        .watch("/v2/keys/k?wait=true&stream=true&waitIndex=4")
        .await;
    past.expect_piece("\"value\":\"two\"").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_reader_misses_nothing_and_delays_no_other() {
    const EVENTS: usize = 400;
    let (cluster, proxy) = with_one_member(&[]).await;
    let mut slow = Client::connect_narrow(proxy.address).await;
    let mut quick = proxy.client().await;
    for client in [&mut slow, &mut quick] {
        client.open("/v2/keys/k?wait=true&stream=true").await;
    }
    // 20 MB exceeds the socket buffers of the client that does not read.
    let value = |event: usize| format!("{event:0>50000}");
    for event in 0..EVENTS {
        write(&cluster, &value(event)).await;
        quick.expect_piece(&value(event)).await;
    }
    let mut read = String::new();
    for event in 0..EVENTS {
        let expected = format!("\"value\":\"{}\"", value(event));
        while !read.contains('\n') {
            read += &slow.piece().await.expect("an event");
        }
        let (line, rest) = read.split_once('\n').expect("a whole line");
        assert!(line.contains(&expected), "{event}");
        read = rest.to_owned();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_overlong_watch_key_is_refused_by_the_member() {
    let (_cluster, proxy) = with_one_member(&[]).await;
    for length in [32_770, 60_000] {
        let target = format!("/v2/keys/{}?wait=true", "a".repeat(length));
        let refused = proxy.get(&target).await;
        assert_eq!(refused.status, 400, "{length}: {refused:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_survives_its_member() {
    let mut cluster = Cluster::start(3, &[]).await;
    let proxy = start(&cluster, &[]).await;
    let reader = start(&cluster, &["--proxy=readonly"]).await;
    let (mut stream, mut other) = (proxy.client().await, reader.client().await);
    stream.open("/v2/keys/k?wait=true&stream=true").await;
    other.open("/v2/keys/k?wait=true&stream=true").await;
    for round in 0..6 {
        let member = round % 3;
        cluster.kill(member);
        let value = format!("round {round}");
        write(&cluster, &value).await;
        for stream in [&mut stream, &mut other] {
            stream.expect_piece(&format!("\"value\":\"{value}\"")).await;
        }
        cluster.run_until_serving(member).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_watch_survives_a_member_restart_after_history_is_cleared() {
    let mut cluster = Cluster::start(3, &["--history-events=5"]).await;
    let proxy = start(&cluster, &[]).await;
    let mut stream = proxy.watch("/v2/keys/quiet?wait=true&stream=true").await;
    for round in 0..20 {
        write(&cluster, &format!("{round}")).await;
    }
    // Once a later watch has had a keepalive, the proxy's upstream watch has had one too.
    let mut other = cluster.client(0).await;
    let events = [("Accept", "text/event-stream")];
    let target = "/v2/keys/quiet?wait=true&heartbeat=6";
    other.open_with(target, &events).await;
    for _ in 0..2 {
        other.piece().await.expect("a keepalive");
    }
    drop(other);
    let mut watched = Vec::new();
    for member in 0..3 {
        let stats = cluster.get(member, "/v2/stats/store").await;
        if !stats.body.contains("\"watchers\":0") {
            watched.push(member);
        }
    }
    for member in watched {
        cluster.crash(member).await;
    }
    let written = proxy.put("/v2/keys/quiet", "value=1").await;
    assert_eq!(written.status, 201, "{written:?}");
    stream.expect_piece("/quiet").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hanging_member_is_demoted_before_its_request_times_out() {
    let cluster = Cluster::start(3, &[]).await;
    let proxy = start(&cluster, &["--proxy-failure-wait=60000"]).await;
    // The member that the proxy lists first, and so tries first.
    let first = || async {
        let response = proxy.get("/v2/config/local/proxy").await.body;
        let addresses = cluster.addresses().into_iter().enumerate();
        let offsets = addresses.filter_map(|(member, address)| {
            let offset = response.find(&format!("{address}\""))?;
            Some((offset, member))
        });
        offsets.min().map(|(_, member)| member)
    };
    let paused = first().await.expect("a member");
    cluster.pause(paused).await;
    let mut waiting = proxy.client().await;
    waiting
        .send(b"GET /v2/keys/ HTTP/1.1\r\nHost: proxy\r\n\r\n")
        .await;
    let left = async || first().await != Some(paused);
    cluster
        .eventually("another member is the first to be asked", left)
        .await;
    assert!(waiting.is_quiet().await, "its client still waits");
    assert_eq!(proxy.get("/v2/keys/").await.status, 200);
    cluster.resume(paused);
    assert_eq!(waiting.answer(true).await.status, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn starting_a_watch_takes_only_one_in_flight_slot() {
    let (cluster, proxy) = with_one_member(&["--max-connections=1"]).await;
    let mut stream = proxy.client().await;
    let opened = stream.open("/v2/keys/k?wait=true&stream=true").await;
    assert_eq!(opened.status, 200, "{opened:?}");
    write(&cluster, "one").await;
    stream.expect_piece("\"one\"").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unfinished_requests_count_against_the_budget_of_a_proxy() {
    let (_cluster, proxy) = with_one_member(&["--client-memory-bytes=16MiB"]).await;
    let head = "PUT /v2/keys/a HTTP/1.1\r\nHost: x\r\nContent-Length: 200000\r\n\r\n";
    let (request, mut stalled) = (head.to_owned() + &"x".repeat(100_000), Vec::new());
    for _ in 0..100 {
        let mut client = proxy.client().await;
        // The proxy may close the connection before all is sent.
        let _ = client.try_send(request.as_bytes()).await;
        stalled.push(client);
    }
    let ends = stalled
        .iter_mut()
        .map(|client| Box::pin(client.is_closed()));
    futures_util::future::select_all(ends).await;
    assert_eq!(proxy.get("/livez").await.status, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_proxy_never_forwards_to_itself() {
    let scratch = Scratch::new();
    // The member advertises the proxy's address, as happens when it advertises localhost.
    let address = free_port();
    let advertise = format!("--advertise-client-urls=http://{address}");
    let peers = "--listen-peer-urls=http://127.0.0.1:0";
    let member = Process::start(&scratch.join("member"), &[&advertise, peers]);
    let listen = format!("--listen-client-urls=http://{address}");
    let initial_cluster = format!("--initial-cluster=a=http://{}", member.address);
    let proxy = Process::start(
        &scratch.join("proxy"),
        &["--proxy=on", &listen, &initial_cluster],
    );
    let refused = proxy.get("/v2/keys/").await;
    assert_eq!(refused.status, 503, "{}", refused.body);
    let expected = "{\"message\":\"httpproxy: zero endpoints currently available\"}";
    assert_eq!(refused.body, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_proxy_stops_promptly_despite_open_watches() {
    let cluster = Cluster::start(1, &[]).await;
    let flags = ["--proxy=on", &cluster.initial_cluster_flag()];
    let proxy = Process::start(&cluster.path("proxy"), &flags);
    let mut poll = Client::connect(proxy.address).await;
    poll.open("/v2/keys/k?wait=true").await;
    let ended = tokio::task::spawn_blocking(move || proxy.signal_and_wait(Signal::TERM).0);
    let ended = tokio::time::timeout(Duration::from_secs(5), ended).await;
    assert_eq!(ended.expect("in time").expect("a status"), Some(0));
}
