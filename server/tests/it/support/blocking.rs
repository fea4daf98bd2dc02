//! Blocking HTTP requests, for tests that use threads. If no response arrives, the error says
//! whether the request may have been sent.

use std::net::SocketAddr;
use std::time::Instant;

use quorate_harness::blocking::{Client, TIMEOUT, ask_with};
pub(crate) use quorate_harness::blocking::{NoResponse, ask};

pub(crate) use crate::support::client::Response;

/// As [`ask`], with an `Idempotency-Key`.
pub(crate) fn ask_as(
    address: SocketAddr,
    method: &str,
    target: &str,
    key: &str,
    form: &str,
) -> Result<Response, NoResponse> {
    let headers = [("Idempotency-Key", key)];
    ask_with(address, method, target, &headers, form, TIMEOUT)
}

/// Streams all events from index 1 through the one with the value `last`, and returns them.
///
/// # Panics
///
/// If the events do not arrive in time.
pub(crate) fn history(address: SocketAddr, last: &str) -> Vec<serde_json::Value> {
    let end = Instant::now() + 4 * TIMEOUT;
    let mut client = Client::connect(address, TIMEOUT).expect("a member");
    let target = "/v2/keys/?wait=true&stream=true&recursive=true&waitIndex=1";
    let head = client.open("GET", target, &[], "");
    assert_eq!(head.expect("the head of a stream").status, 200);
    let (mut events, mut rest) = (Vec::new(), Vec::new());
    loop {
        assert!(Instant::now() < end, "{last} is not among {}", events.len());
        let next = client.chunk().expect("a complete chunk");
        rest.extend_from_slice(&next.expect("a stream has no end"));
        while let Some(at) = rest.iter().position(|&byte| byte == b'\n') {
            let line: Vec<u8> = rest.drain(..=at).collect();
            let event: serde_json::Value = serde_json::from_slice(&line).expect("JSON");
            let is_last = event["node"]["value"] == last;
            events.push(event);
            if is_last {
                return events;
            }
        }
    }
}
