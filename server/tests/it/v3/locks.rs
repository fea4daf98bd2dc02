//! Tests of the Lock and Election services under contention.

use serde_json::json;

use super::b64;
use crate::support::client::Client;
use crate::support::cluster::Cluster;
use crate::support::session::Session;

/// One member, and contenders for the name `q` with the leases 1, 2 and so on.
struct Queue {
    cluster: Cluster,
    session: Session,
}

impl Queue {
    /// Calls `path` once for each of `N` contenders, in order, and returns their open connections.
    async fn start<const N: usize>(path: &str) -> (Self, [Client; N]) {
        let cluster = Cluster::start(1, &[]).await;
        let queue = Self {
            session: Session::anonymous(cluster.addresses()[0]),
            cluster,
        };
        let mut calls = Vec::new();
        for lease in 1..=N {
            queue.session.grant(lease as u64, 900).await;
            calls.push(
                queue
                    .session
                    .send(path, json!({"name": "<q>", "lease": lease}))
                    .await,
            );
            queue.wait_for_length(lease).await;
        }
        (queue, calls.try_into().expect("N calls"))
    }

    async fn wait_for_length(&self, length: usize) {
        let check =
            || async { (self.session.dump().await.as_array()?.len() == length).then_some(()) };
        self.cluster.until("the queue's length", check).await;
    }
}

async fn expect_response(call: &mut Client, text: &str) {
    let body = call.answer(true).await.body;
    assert!(body.contains(text), "{text} is not in {body}");
}

#[tokio::test]
async fn a_lock_passes_in_order_and_skips_waiters_that_left() {
    let (mut queue, [mut holder, canceled, mut expired, mut next, mut last]) =
        Queue::start("lock/lock").await;
    expect_response(&mut holder, &b64("q/1")).await;
    drop(canceled);
    queue.session.ok("lease/revoke", r#"{"ID":3}"#).await;
    expect_response(&mut expired, "session is expired").await;
    queue.wait_for_length(3).await;
    assert!(next.is_quiet().await);

    queue.session.ok("lock/unlock", r#"{"key":"<q/1>"}"#).await;
    expect_response(&mut next, &b64("q/4")).await;
    queue.cluster.stop(0).await;
    expect_response(&mut last, "server stopped").await;
}

#[tokio::test]
async fn an_observer_sees_only_leaders_and_their_proclamations() {
    let (queue, [_first, mut second]) = Queue::start("election/campaign").await;
    let session = &queue.session;
    let mut observer = session.send("election/observe", r#"{"name":"<q>"}"#).await;
    observer.head().await;
    observer.expect_piece(&b64("q/1")).await;

    let leader = json!({"key": "<q/1>", "rev": 2, "lease": 1});
    session.ok("kv/put", r#"{"key":"<q/2>","lease":2}"#).await;
    for value in ["one", "two"] {
        session
            .ok(
                "election/proclaim",
                json!({"leader": leader, "value": b64(value)}),
            )
            .await;
    }
    session
        .ok("election/resign", json!({"leader": leader}))
        .await;
    for expected in ["one", "two", "q/2"] {
        observer.expect_piece(&b64(expected)).await;
    }
    expect_response(&mut second, &b64("q/2")).await;

    session.ok("lease/revoke", r#"{"ID":2}"#).await;
    let third = session
        .ok("election/campaign", r#"{"name":"<q>","value":"<three>"}"#)
        .await;
    observer.expect_piece(&b64("three")).await;
    let lease = session
        .ok("lease/timetolive", json!({"ID": third["leader"]["lease"]}))
        .await;
    assert_eq!(lease["grantedTTL"], "60");
}
