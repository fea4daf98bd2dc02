//! Tests of deliberate improvements on etcd's v2 behavior.

use crate::support::client::Client;
use crate::support::harness::TestServer;

#[tokio::test]
async fn a_stream_from_a_past_index_continues_with_live_events() {
    let server = TestServer::start(&[]).await;
    for value in 0..3 {
        server.put("/v2/keys/a", &format!("value={value}")).await;
    }
    let mut stream = server.client().await;
    let head = stream
        .open("/v2/keys/a?wait=true&stream=true&waitIndex=1")
        .await;
    assert_eq!((head.status, head.index()), (200, 5));
    server.put("/v2/keys/a", "value=3").await;
    for index in 3..=6 {
        stream
            .expect_piece(&format!(
                "\"value\":\"{}\",\"modifiedIndex\":{index}",
                index - 3
            ))
            .await;
    }
}

#[tokio::test]
async fn the_removal_of_the_watched_node_arrives_once() {
    let server = TestServer::start(&[]).await;
    server.put("/v2/keys/a", "value=0").await;
    let mut stream = server.watch("/v2/keys/a?wait=true&stream=true").await;
    server.ask("DELETE", "/v2/keys/a", "").await;
    server.put("/v2/keys/a", "value=1").await;
    let first = stream.piece().await.expect("an event");
    let second = stream.piece().await.expect("an event");
    assert!(first.starts_with("{\"action\":\"delete\""), "{first}");
    assert!(second.starts_with("{\"action\":\"set\""), "{second}");
}

#[tokio::test]
async fn recursive_watches_skip_hidden_keys() {
    let server = TestServer::start(&[]).await;
    server.put("/v2/keys/d/_h", "value=1").await;
    let live = server.watch("/v2/keys/d?wait=true&recursive=true").await;
    let past = server
        .watch("/v2/keys/d?wait=true&recursive=true&waitIndex=1")
        .await;
    server.put("/v2/keys/d/_h", "value=2").await;
    server.put("/v2/keys/d/seen", "value=3").await;
    for mut watch in [live, past] {
        watch.expect_piece("\"key\":\"/d/seen\"").await;
    }
}

#[tokio::test]
async fn deleting_a_directory_does_not_notify_keys_that_share_its_prefix() {
    let server = TestServer::start(&[]).await;
    server.put("/v2/keys/foo", "dir=true").await;
    server.ask("DELETE", "/v2/keys/foo?dir=true", "").await;
    let mut watch = server.watch("/v2/keys/foobar?wait=true&waitIndex=1").await;
    server.put("/v2/keys/foobar", "value=1").await;
    watch.expect_piece("\"key\":\"/foobar\"").await;
}

#[tokio::test]
async fn a_watch_with_quorum_true_waits_for_an_event() {
    let server = TestServer::start(&[]).await;
    server.put("/v2/keys/a", "value=1").await;
    let mut watch = server.watch("/v2/keys/a?wait=true&quorum=true").await;
    server.put("/v2/keys/a", "value=2").await;
    let event = watch.piece().await.expect("an event");
    assert!(event.starts_with("{\"action\":\"set\""), "{event}");
}

#[tokio::test]
async fn a_refused_write_counts_as_failed() {
    let server = TestServer::start(&[]).await;
    server.put("/v2/keys/a", "value=1").await;
    server.put("/v2/keys/d", "dir=true").await;
    // etcd counts all of these as successes.
    server.ask("DELETE", "/v2/keys/a?prevValue=2", "").await;
    server.ask("DELETE", "/v2/keys/d?prevIndex=4", "").await;
    server.put("/v2/keys/?prevIndex=1", "value=1").await;
    server.put("/v2/keys/d?prevExist=true", "value=1").await;
    let stats = server.get("/v2/stats/store").await.body;
    for expected in [
        "\"compareAndDeleteSuccess\":0,\"compareAndDeleteFail\":2",
        "\"compareAndSwapSuccess\":0,\"compareAndSwapFail\":1",
        "\"updateSuccess\":0,\"updateFail\":1",
        "\"setsSuccess\":2,\"setsFail\":0",
    ] {
        assert!(stats.contains(expected), "{expected} not in {stats}");
    }
}

#[tokio::test]
async fn history_is_far_longer_than_1000_events() {
    const EVENTS: usize = 3000;
    let server = TestServer::start(&[]).await;
    write_many(&server, EVENTS, 1).await;
    let target = "/v2/keys/?wait=true&stream=true&recursive=true&waitIndex=1";
    let mut stream = server.watch(target).await;
    for index in (3..).take(EVENTS) {
        stream
            .expect_piece(&format!("\"modifiedIndex\":{index},"))
            .await;
    }
}

#[tokio::test]
async fn a_watcher_that_falls_behind_gets_an_index_to_resume_from() {
    let server = TestServer::start(&["--history-events=10"]).await;
    let mut slow = Client::connect_narrow(server.address).await;
    slow.open("/v2/keys/?wait=true&stream=true&recursive=true")
        .await;
    // Exceed the connection's buffers, so that most events must come from the short history.
    write_many(&server, 2000, 8000).await;
    let mut last = 2;
    let error = loop {
        let chunk = slow.piece().await.expect("a final chunk");
        if chunk.starts_with("{\"errorCode\"") {
            break chunk;
        }
        last += 1;
        assert!(
            chunk.contains(&format!("\"modifiedIndex\":{last},")),
            "a gap before {last}"
        );
    };
    assert!(last < 2000);
    let cause = format!("the requested history has been cleared [1993/{}]", last + 1);
    assert!(error.contains("\"errorCode\":401"), "{error}");
    assert!(error.contains(&cause), "{error}");
    assert_eq!(slow.piece().await, None, "nothing follows");
}

async fn write_many(server: &TestServer, count: usize, bytes: usize) {
    const CONNECTIONS: usize = 20;
    let address = server.address;
    let form = format!("value={}", "x".repeat(bytes));
    let writers = (0..CONNECTIONS).map(|writer| {
        let form = form.clone();
        tokio::spawn(async move {
            let mut client = Client::connect(address).await;
            for _ in 0..count / CONNECTIONS {
                let response = client.put(&format!("/v2/keys/{writer}"), &form).await;
                assert!(matches!(response.status, 200 | 201), "{response:?}");
            }
        })
    });
    for writer in writers.collect::<Vec<_>>() {
        writer.await.expect("a writer ends");
    }
}
