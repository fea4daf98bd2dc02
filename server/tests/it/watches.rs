//! Tests of v2 watches from the client's side.

use crate::support::client::Client;
use crate::support::harness::TestServer;
use crate::support::wait::eventually;

#[tokio::test]
async fn headers_come_before_the_first_event() {
    let server = TestServer::start(&[]).await;
    let mut poll = server.client().await;
    let head = poll.open("/v2/keys/a?wait=true").await;
    assert_eq!(head.status, 200);
    assert_eq!(head.header("Transfer-Encoding"), Some("chunked"));
    assert!(poll.is_quiet().await);
    server.put("/v2/keys/a", "value=1").await;
    assert!(poll.piece().await.expect("the event").ends_with("}}\n"));
    assert_eq!(
        poll.piece().await,
        None,
        "a long poll is over after one event"
    );
    let again = poll.get("/v2/keys/a").await;
    assert_eq!(again.status, 200, "the connection can be reused");
}

#[tokio::test]
async fn all_watchers_of_a_key_get_every_event_once_and_in_order() {
    const WATCHERS: usize = 100;
    const EVENTS: usize = 20;
    let server = TestServer::start(&[]).await;
    let mut streams = Vec::new();
    for _ in 0..WATCHERS {
        streams.push(server.watch("/v2/keys/a?wait=true&stream=true").await);
    }
    for value in 0..EVENTS {
        server.put("/v2/keys/a", &format!("value={value}")).await;
    }
    for stream in &mut streams {
        for index in (3..).take(EVENTS) {
            let event = stream.piece().await.expect("an event");
            let expected = format!("\"modifiedIndex\":{index},\"createdIndex\":{index}");
            assert!(event.contains(&expected), "{event}");
        }
    }
    wait_for_watcher_count(&server, WATCHERS).await;
    drop(streams);
    wait_for_watcher_count(&server, 0).await;
}

#[tokio::test]
async fn a_client_that_does_not_read_delays_no_other() {
    let server = TestServer::start(&[]).await;
    let mut stalled = Client::connect_narrow(server.address).await;
    stalled.open("/v2/keys/a?wait=true&stream=true").await;
    let mut reader = server.watch("/v2/keys/a?wait=true&stream=true").await;
    let form = format!("value={}", "x".repeat(10_000));
    for _ in 0..500 {
        assert!(server.put("/v2/keys/a", &form).await.status < 300);
        reader.piece().await.expect("the event at once");
    }
    // The stalled watcher can still read everything that it missed.
    for index in (3..).take(500) {
        stalled
            .expect_piece(&format!("\"modifiedIndex\":{index},"))
            .await;
    }
}

#[tokio::test]
async fn shutdown_gives_streams_a_resume_index_and_closes_polls() {
    let server = TestServer::start(&[]).await;
    server.put("/v2/keys/a", "value=1").await;
    let mut stream = server.watch("/v2/keys/a?wait=true&stream=true").await;
    let mut poll = server.watch("/v2/keys/a?wait=true").await;
    server.stop().await;
    let chunk = stream.piece().await.expect("a final chunk");
    assert!(chunk.starts_with("{\"errorCode\":400"), "{chunk}");
    assert!(
        chunk.contains("waitIndex=4") && chunk.ends_with("\"index\":4}\n"),
        "{chunk}"
    );
    assert_eq!(stream.piece().await, None);
    assert!(
        poll.is_closed().await,
        "the connection closes, so that the client retries"
    );
}

async fn wait_for_watcher_count(server: &TestServer, count: usize) {
    let expected = format!("\"watchers\":{count}}}");
    let stats = async || server.get("/v2/stats/store").await.body;
    eventually(&expected, async || stats().await.ends_with(&expected)).await;
}
