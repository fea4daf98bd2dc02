//! Tests of server-sent events, and of keepalives on every form of watch.

use std::net::SocketAddr;
use std::time::Duration;

use quorate_harness::Signal;

use crate::support::assert_contains;
use crate::support::client::{Client, Response};
use crate::support::harness::{Scratch, TestServer};
use crate::support::process::Process;

const EVENTS: (&str, &str) = ("Accept", "text/event-stream");
const ALL: &str = "/v2/keys/?wait=true&recursive=true";

/// Behaves like an `EventSource`: remembers the last ID and reconnects with it.
struct Browser {
    client: Client,
    last_id: String,
}

impl Browser {
    /// Connects with the ID `last_id`, unless it is empty, and reads the opening block.
    async fn connect(address: SocketAddr, last_id: &str) -> Self {
        let mut client = Client::connect(address).await;
        let mut headers = vec![EVENTS];
        if !last_id.is_empty() {
            headers.push(("Last-Event-ID", last_id));
        }
        assert_eq!(client.open_with(ALL, &headers).await.status, 200);
        let last_id = last_id.to_owned();
        let mut browser = Self { client, last_id };
        assert_eq!(browser.event().await, None, "events have not begun yet");
        browser
    }

    /// Reads the next block and returns its data, if any.
    async fn event(&mut self) -> Option<String> {
        let block = self.client.piece().await.expect("a block");
        assert!(block.ends_with("\n\n"), "{block:?}");
        let field = |name: &str| block.lines().find_map(|line| line.strip_prefix(name));
        self.last_id = field("id: ").expect("an id").to_owned();
        field("data: ").map(str::to_owned)
    }

    async fn expect_event(&mut self, index: u64) {
        let event = self.event().await.expect("an event");
        assert_contains(&event, &format!("\"modifiedIndex\":{index},"));
        assert_eq!(self.last_id, index.to_string());
    }
}

async fn put(address: SocketAddr, key: &str) -> Response {
    let mut client = Client::connect(address).await;
    let target = format!("/v2/keys/{key}");
    client.put(&target, "value=1").await
}

#[tokio::test]
async fn each_event_is_a_block_with_its_index_as_id() {
    let server = TestServer::start(&[]).await;
    server.put("/v2/keys/a", "value=1").await;
    let mut client = server.client().await;
    let head = client.open_with(ALL, &[EVENTS]).await;
    assert_eq!((head.status, head.index()), (200, 3));
    assert_eq!(head.header("Content-Type"), Some("text/event-stream"));
    assert_eq!(head.header("Cache-Control"), Some("no-cache"));
    let begin = client.piece().await;
    assert_eq!(begin.as_deref(), Some("retry: 1000\nid: 3\n\n"));
    server.put("/v2/keys/d/b", "value=x%0Ay").await;
    let event = concat!(
        "id: 4\n",
        r#"data: {"action":"set","node":{"key":"/d/b","value":"x\ny","#,
        r#""modifiedIndex":4,"createdIndex":4}}"#,
        "\n\n"
    );
    assert_eq!(client.piece().await.as_deref(), Some(event));
    server.stop().await;
    let end = client.piece().await;
    assert_eq!(end.as_deref(), Some("id: 4\n\n"));
    assert_eq!(
        client.piece().await,
        None,
        "the stream ends, so that the client reconnects"
    );
}

#[tokio::test]
async fn nothing_is_lost_or_repeated_while_a_member_restarts() {
    for signal in [Signal::TERM, Signal::KILL] {
        let scratch = Scratch::new();
        let data = scratch.join("data");
        let server = Process::start(&data, &[]);
        put(server.address, "a").await;
        let browser = Browser::connect(server.address, "").await;
        server.signal_and_wait(signal);

        // The browser saw no event before the member stopped, and reconnects after further writes.
        let server = Process::start(&data, &[]);
        put(server.address, "b").await;
        put(server.address, "c").await;
        let mut browser = Browser::connect(server.address, &browser.last_id).await;
        browser.expect_event(4).await;
        server.signal_and_wait(signal);

        let server = Process::start(&data, &[]);
        put(server.address, "d").await;
        let mut browser = Browser::connect(server.address, &browser.last_id).await;
        browser.expect_event(5).await;
        browser.expect_event(6).await;
        put(server.address, "e").await;
        browser.expect_event(7).await;
    }
}

#[tokio::test]
async fn last_event_id_overrides_the_url() {
    let server = TestServer::start(&[]).await;
    for key in ["a", "b", "c"] {
        put(server.address, key).await;
    }
    let target = format!("{ALL}&waitIndex=3");
    for (last_id, first) in [("", 3), ("2", 3), ("4", 5)] {
        let mut client = server.client().await;
        let headers = [EVENTS, ("Last-Event-ID", last_id)];
        client.open_with(&target, &headers).await;
        let begin = format!("retry: 1000\nid: {}\n\n", first - 1);
        assert_eq!(client.piece().await, Some(begin));
        let event = client.piece().await.expect("an event");
        assert!(event.starts_with(&format!("id: {first}\n")), "{event}");
    }
    let headers = [EVENTS, ("Last-Event-ID", "x")];
    let mut client = server.client().await;
    let response = client.ask_with("GET", ALL, &headers, "").await;
    assert_eq!(response.status, 400);
    assert!(response.body.contains("Last-Event-ID"), "{}", response.body);
}

#[tokio::test]
async fn a_late_reconnect_gets_an_error_and_then_live_events() {
    let server = TestServer::start(&["--history-events=5"]).await;
    for _ in 0..10 {
        put(server.address, "a").await;
    }
    let mut client = server.client().await;
    let headers = [EVENTS, ("Last-Event-ID", "3")];
    assert_eq!(client.open_with(ALL, &headers).await.status, 200);
    let chunk = client.piece().await.expect("a first block");
    let expected = concat!(
        "retry: 1000\nevent: cleared\nid: 12\n",
        r#"data: {"errorCode":401,"message":"The event in requested index is outdated and "#,
        r#"cleared","cause":"the requested history has been cleared [8/4]","index":12}"#,
        "\n\n"
    );
    assert_eq!(chunk, expected);
    put(server.address, "a").await;
    let event = client.piece().await.expect("an event");
    assert!(event.starts_with("id: 13\n"), "{event}");
}

#[tokio::test]
async fn idle_watches_send_keepalives() {
    let server = TestServer::start(&[]).await;
    let stream = format!("{ALL}&stream=true");
    let mut watches = Vec::new();
    for (target, accept, keepalive) in [
        (ALL, "text/event-stream", Some(":\nid: 2\n\n")),
        (&format!("{ALL}&heartbeat=0"), "text/event-stream", None),
        (&format!("{stream}&heartbeat=15"), "*/*", Some("\n")),
        (&stream, "*/*", None),
        (&format!("{ALL}&heartbeat=15"), "*/*", Some("\n")),
        (ALL, "*/*", None),
    ] {
        let mut client = server.client().await;
        client.open_with(target, &[("Accept", accept)]).await;
        if accept == EVENTS.1 {
            client.piece().await.expect("the beginning");
        }
        watches.push((client, keepalive));
    }
    // Advance only tokio's clock, which drives the keepalives. The member's clock is unaffected.
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(15)).await;
    tokio::time::resume();
    for (client, keepalive) in &mut watches {
        if let Some(keepalive) = keepalive {
            assert_eq!(client.piece().await.as_deref(), Some(*keepalive));
        }
    }
    put(server.address, "a").await;
    for (client, _) in &mut watches {
        client.expect_piece("\"modifiedIndex\":3,").await;
    }
}

#[tokio::test]
async fn a_watch_of_an_idle_key_needs_no_unrelated_history() {
    let server = TestServer::start(&["--history-events=5"]).await;
    let quiet = "/v2/keys/quiet?wait=true&heartbeat=1";
    let mut browser = server.client().await;
    browser.open_with(quiet, &[EVENTS]).await;
    browser.piece().await.expect("the beginning");
    for _ in 0..10 {
        put(server.address, "a").await;
    }
    while browser.piece().await.as_deref() != Some(":\nid: 12\n\n") {}

    let mut browser = server.client().await;
    let headers = [EVENTS, ("Last-Event-ID", "12")];
    browser.open_with(quiet, &headers).await;
    let begin = browser.piece().await;
    assert_eq!(begin.as_deref(), Some("retry: 1000\nid: 12\n\n"));
}
