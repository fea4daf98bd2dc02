//! JSON requests and waiting, with this test's timeouts.

use std::net::SocketAddr;
use std::time::Duration;

use quorate_harness::Wait;
use quorate_harness::blocking::{NoResponse, ask_with};
use serde_json::Value;

/// Short, so that clients move on from a paused or isolated member during a fault.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a cluster without faults may take to reach an expected state.
pub(crate) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// A request that was `NotSent` had no effect, but one that was `Cut` may still take effect.
pub(crate) type Outcome<T> = Result<T, NoResponse>;

/// Sends `request` ("METHOD TARGET"), and returns the status and the JSON body, or null.
pub(crate) fn send(
    address: SocketAddr,
    request: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> Outcome<(u16, Value)> {
    let (method, target) = request.split_once(' ').expect("a method and a target");
    let response = ask_with(address, method, target, headers, body, REQUEST_TIMEOUT)?;
    if response.status == 204 {
        return Ok((204, Value::Null));
    }
    let body = serde_json::from_str(&response.body).map_err(|_| NoResponse::Cut)?;
    Ok((response.status, body))
}

pub(crate) fn get(address: SocketAddr, target: &str) -> Option<Value> {
    let (status, body) = send(address, &format!("GET {target}"), &[], "").ok()?;
    (status == 200).then_some(body)
}

pub(crate) fn wait_for<T>(
    description: &str,
    attempt: impl FnMut() -> Option<T>,
) -> crate::Result<T> {
    let wait = Wait::up_to(RECOVERY_TIMEOUT).every(Duration::from_millis(20));
    Ok(wait.blocking(description, attempt)?)
}
