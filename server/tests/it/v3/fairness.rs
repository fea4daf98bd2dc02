//! Tests that one user's unread watches and large reads do not starve other users of memory or of
//! read slots.
//!
//! A read slot is one of the limited number of large reads that a member runs at once.

use std::fmt::Debug;
use std::iter::repeat_n;
use std::time::Duration;

use quorate_proto::request_op::Request;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::*;
use crate::support::cluster::Cluster;
use crate::support::session::Session;

const BUDGET: &str = "--client-memory-bytes=64MiB";
const VALUE_BYTES: usize = 1 << 20;

async fn metric_reaches(member: &Cluster, name: &str, least: usize) -> usize {
    let probe = || async {
        let metrics = member.get(0, "/metrics").await;
        metrics
            .metric(name)?
            .parse()
            .ok()
            .filter(|&value| value >= least)
    };
    member.until(name, probe).await
}

async fn used_memory_reaches(member: &Cluster, least: usize) -> usize {
    metric_reaches(member, "quorate_client_memory_used_bytes", least).await
}

/// Opens a stream with a watch on each key.
async fn watch_all(member: &Cluster, keys: impl IntoIterator<Item = String>) -> Watches {
    let client = connect(member.addresses()[0]);
    let mut watches = Watches::open(&client, watch_request("idle", "", 0)).await;
    for key in keys {
        let request = pb::WatchCreateRequest {
            prev_kv: true,
            ..watch_request(&key, "", 0)
        };
        watches.create(request).await;
        assert!(watches.next().await.expect("a response").created);
    }
    watches
}

async fn put_large(member: &Cluster, keys: impl IntoIterator<Item = String>) {
    let (client, value) = (connect(member.addresses()[0]), "x".repeat(VALUE_BYTES));
    for key in keys {
        put(&client, &key, &value).await;
    }
}

fn keys(numbers: std::ops::Range<usize>) -> impl Iterator<Item = String> {
    numbers.map(|number| format!("/k{number}"))
}

#[tokio::test]
async fn events_that_wait_for_a_v3_stream_count_until_they_are_read() {
    let member = Cluster::start(1, &[BUDGET]).await;
    let mut watches = watch_all(&member, keys(0..32)).await;
    put_large(&member, keys(0..32)).await;
    used_memory_reaches(&member, 20 * VALUE_BYTES).await;
    for _ in 0..32 {
        assert_eq!(watches.next().await.expect("an event").events.len(), 1);
    }
    let is_released = async || used_memory_reaches(&member, 0).await < VALUE_BYTES;
    member.eventually("memory is released", is_released).await;
}

#[tokio::test]
async fn a_stream_whose_unread_events_exceed_the_budget_is_closed() {
    let member = Cluster::start(1, &["--client-memory-bytes=16MiB"]).await;
    put_large(&member, keys(0..32)).await;
    let _unread = watch_all(&member, keys(0..32)).await;
    delete(&connect(member.addresses()[0]), "/k", "/l").await;
    metric_reaches(&member, "quorate_client_memory_evictions_total", 1).await;
}

#[tokio::test]
async fn an_event_that_many_watches_wait_for_counts_once() {
    let member = Cluster::start(1, &[BUDGET]).await;
    let mut watches = watch_all(&member, repeat_n("/k0".to_owned(), 100)).await;
    put_large(&member, keys(0..1)).await;
    used_memory_reaches(&member, VALUE_BYTES).await;
    for _ in 0..100 {
        assert!(used_memory_reaches(&member, 0).await < 16 * VALUE_BYTES);
        assert_eq!(watches.next().await.expect("an event").events.len(), 1);
    }
}

#[tokio::test]
async fn events_that_wait_for_v2_watchers_count() {
    for form in ["wait=true", "wait=true&stream=true"] {
        let member = Cluster::start(1, &[BUDGET]).await;
        let mut unread = Vec::new();
        for key in keys(0..12) {
            let mut client = Client::connect_narrow(member.addresses()[0]).await;
            let target = format!("/v2/keys{key}?{form}");
            assert_eq!(client.open(&target).await.status, 200);
            unread.push(client);
        }
        put_large(&member, keys(0..12)).await;
        used_memory_reaches(&member, 10 * VALUE_BYTES).await;
    }
}

#[tokio::test]
async fn large_reads_do_not_wait_behind_another_users() {
    // The request timeout is then over a minute, so none of the long reads ends in this test.
    let mut member = Cluster::new(1, &["--election-timeout=30000"]);
    member.run(0);
    member.wait_until_serving(0).await;
    let guest = Session::anonymous(member.addresses()[0]);
    let client = connect(guest.address);
    for batch in 0..50 {
        let puts = (0..100).map(|number| put_op(&format!("a{batch}-{number}"), ""));
        client.txn(txn_request(puts)).await.expect("a write");
    }
    for user in ["greedy", "other"] {
        guest.add_user(user, &[["READ", "a", "b"]]).await;
    }
    guest.enable_auth().await;
    let login = async |name| {
        let token = guest.login(name).await.token;
        let client = connect(guest.address).with_metadata("token", &token);
        client.expect("a valid token")
    };
    let repeat = |request| txn_request(repeat_n(op(request), 30));
    let sorted = Request::RequestRange(pb::RangeRequest {
        limit: 1,
        sort_target: pb::range_request::SortTarget::Create.into(),
        ..range_request("a", "b")
    });
    // Sorts the keys 27,000 times.
    let long = repeat(Request::RequestTxn(repeat(Request::RequestTxn(repeat(
        sorted,
    )))));
    let (greedy, mut reads) = (login("greedy").await, JoinSet::new());
    let others = [login("other").await, login("root").await];
    for _ in 0..12 {
        let (greedy, long) = (greedy.clone(), long.clone());
        reads.spawn(async move { greedy.txn(long).await.map(drop) });
    }
    // Once the greedy user's reads have taken every slot, its next range request has to wait.
    loop {
        let range = greedy.range(range_request("a", "b"));
        let Ok(result) = timeout(Duration::from_secs(2), range).await else {
            break;
        };
        result.expect("a range");
        assert_running(&mut reads);
        sleep(Duration::from_millis(20)).await;
    }
    for client in others {
        let range = timeout(TIMEOUT, client.range(range_request("a", "b"))).await;
        assert_eq!(range.expect("no wait").expect("a range").count, 5000);
    }
    assert_running(&mut reads);
}

#[track_caller]
fn assert_running<T: Debug + 'static>(reads: &mut JoinSet<T>) {
    let ended = reads.try_join_next();
    assert!(ended.is_none(), "a long read has ended: {ended:?}");
}
