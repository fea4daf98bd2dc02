//! Tests that v3 leases and v2 TTLs survive an outage if their holders keep trying to renew them,
//! and expire otherwise. The simulator's outage scenario covers the other kinds of outage.

use std::net::SocketAddr;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::support::client::Client;
use crate::support::cluster::Cluster;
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
    let created = cluster.put(member, &key(id), &form).await;
    assert_eq!(created.status, 201, "{created:?}");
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
    let cluster = Cluster::start(3, &[]).await;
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
async fn holders_survive_a_pause_of_all_members() {
    let (cluster, leader) = start().await;
    for member in 0..3 {
        cluster.pause(member).await;
    }
    sleep(OUTAGE).await;
    (0..3).for_each(|member| cluster.resume(member));
    assert_only_abandoned_expire(&cluster, leader).await;
}
