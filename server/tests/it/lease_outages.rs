//! Tests that v3 leases and v2 TTLs survive an outage if their holders keep trying to renew them,
//! and expire otherwise.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::support::client::Client;
use crate::support::cluster::{Cluster, FAST_ELECTIONS};
use crate::support::v3::post;

const TTL: Duration = Duration::from_secs(4);

/// Longer than the TTL, so that everything would be overdue if the outage counted.
const OUTAGE: Duration = Duration::from_secs(6);

const RETRY: Duration = Duration::from_millis(500);

/// The IDs of the leases and keys that a client renews, and of the pair that no client renews.
const HELD: [u64; 3] = [1, 2, 3];
const ABANDONED: u64 = 9;

async fn grant(cluster: &Cluster, member: usize, id: u64) {
    let request = json!({"ID": id, "TTL": TTL.as_secs()});
    let address = cluster.addresses()[member];
    assert_eq!(post(address, "lease/grant", &[], request).await.0, 200);
    let form = format!("value=x&ttl={}", TTL.as_secs());
    cluster.create(member, &key(id), &form).await;
}

fn key(id: u64) -> String {
    format!("/v2/keys/held-{id}")
}

/// Whether the lease and the key with this number exist. `None` if the member cannot tell.
async fn exist(cluster: &Cluster, member: usize, id: u64) -> Option<(bool, bool)> {
    let address = cluster.addresses()[member];
    let (status, lease) = post(address, "lease/timetolive", &[], json!({"ID": id})).await;
    let key = cluster.get(member, &key(id)).await.status;
    let has_lease = lease["grantedTTL"] != Value::Null;
    (status == 200 && key < 500).then_some((has_lease, key == 200))
}

/// Renews a lease and a key at one member. A request that hangs would be served first after the
/// outage, so each has a short timeout, and the holder then pauses.
fn keep_renewing(address: SocketAddr, id: u64) -> JoinHandle<()> {
    let send = move |method: &'static str, target: String, body: String| {
        timeout(RETRY, async move {
            let mut client = Client::try_connect(address).await?;
            let json = [("Content-Type", "application/json")];
            client.try_ask_with(method, &target, &json, &body).await
        })
    };
    tokio::spawn(async move {
        loop {
            let keepalive = json!({"ID": id}).to_string();
            let refresh = format!(
                "{}?refresh=true&prevExist=true&ttl={}",
                key(id),
                TTL.as_secs()
            );
            let _ = tokio::join!(
                send("POST", "/v3/lease/keepalive".to_owned(), keepalive),
                send("PUT", refresh, String::new()),
            );
            sleep(RETRY).await;
        }
    })
}

/// Starts a cluster with one abandoned lease and key, and a holder at each member.
async fn start() -> (Cluster, usize) {
    let cluster = Cluster::start(3, &[FAST_ELECTIONS]).await;
    let leader = cluster.leader().await;
    for (id, address) in HELD.into_iter().zip(cluster.addresses()) {
        grant(&cluster, leader, id).await;
        // The task ends with the test's runtime.
        drop(keep_renewing(address, id));
    }
    grant(&cluster, leader, ABANDONED).await;
    (cluster, leader)
}

/// Waits until the abandoned lease and key have expired. The others were granted before them.
async fn assert_only_abandoned_expire(cluster: &Cluster, member: usize) {
    let expired = || async {
        let found = exist(cluster, member, ABANDONED).await;
        found.filter(|&found| found == (false, false))
    };
    cluster.until("the abandoned lease expires", expired).await;
    for id in HELD {
        let found = cluster.until("a read", || exist(cluster, member, id)).await;
        assert_eq!(found, (true, true), "lease and key {id}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holders_survive_a_lost_quorum_after_which_the_survivor_leads() {
    let (mut cluster, leader) = start().await;
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    for member in others {
        cluster.kill(member);
    }
    sleep(OUTAGE).await;
    for member in others {
        cluster.run(member);
    }
    cluster.leader().await;
    assert_only_abandoned_expire(&cluster, leader).await;
}

#[tokio::test]
async fn a_ttl_that_is_only_in_the_log_survives_a_staggered_restart() {
    let mut cluster = Cluster::start(3, &[FAST_ELECTIONS]).await;
    let first = cluster.leader().await;
    let (second, third) = ((first + 1) % 3, (first + 2) % 3);
    // Only `first` can win the next election, because `second` lacks these entries.
    cluster.kill(second);
    let began = Instant::now();
    cluster.create(first, &key(1), "value=x&ttl=600").await;
    // Wait for a clock tick in the log. Without one after the write, a new leader renews the TTL.
    sleep(TTL / 2).await;
    cluster.kill(first);
    cluster.kill(third);
    let served = began.elapsed();
    cluster.run(first);
    sleep(OUTAGE).await;
    cluster.run(second);
    let resumed = Instant::now();
    let remaining = || async {
        let found = cluster.get(first, &key(1)).await;
        serde_json::from_str::<Value>(&found.body).ok()?["node"]["ttl"].as_u64()
    };
    cluster.wait_until_serving(first).await;
    let remaining = cluster.until("a read", remaining).await;
    let lost = Duration::from_secs(600 - remaining);
    assert!(lost < served + resumed.elapsed() + OUTAGE / 2, "{lost:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holders_survive_a_pause_of_all_members() {
    let (cluster, leader) = start().await;
    for member in 0..3 {
        cluster.pause(member).await;
    }
    sleep(OUTAGE).await;
    (0..3).for_each(|member| cluster.resume(member));
    assert_only_abandoned_expire(&cluster, leader).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_keeps_its_term_through_a_pause_waits_for_holders_to_return() {
    let cluster = Cluster::start(1, &[FAST_ELECTIONS]).await;
    grant(&cluster, 0, 1).await;
    cluster.pause(0).await;
    sleep(OUTAGE).await;
    let resumed = Instant::now();
    cluster.resume(0);
    let expired = || async { exist(&cluster, 0, 1).await.filter(|it| *it != (true, true)) };
    cluster.until("expiry", expired).await;
    assert!(resumed.elapsed() >= TTL, "{:?}", resumed.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_abandoned_lease_expires_although_no_leader_lasts_for_its_ttl() {
    let mut cluster = Cluster::start(3, &[FAST_ELECTIONS]).await;
    grant(&cluster, cluster.leader().await, ABANDONED).await;
    for elections in 0.. {
        let leader = cluster.leader().await;
        sleep(TTL / 8).await;
        if exist(&cluster, leader, ABANDONED).await == Some((false, false)) {
            return;
        }
        // Each term lasts at least an eighth of the TTL, and a grace period adds at most one TTL.
        assert!(elections < 30, "it outlived {elections} elections");
        cluster.kill_and_run(leader);
    }
}
