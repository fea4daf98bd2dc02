//! Tests of the corruption check, which compares the members' state hashes. A member that is found
//! to differ steps aside: it gives up leadership and rejects clients.

use serde_json::{Value, json};

use super::SHORT_LOG;
use crate::support::cluster::{Cluster, wait_for_value, write};
use crate::support::exposition::Exposition;
use crate::support::v3::{b64, post};
use crate::support::workload::Workload;

impl Cluster {
    /// How many hash comparisons on `member` had this `result`: `equal` or `different`.
    async fn comparisons(&self, member: usize, result: &str) -> f64 {
        let metrics = Exposition::parse(&self.get(member, "/metrics").await.body);
        let values = metrics.values("quorate_hash_comparisons_total", &[("result", result)]);
        values.iter().sum()
    }

    /// Waits for further comparisons on `members`, and checks that none has ever differed.
    pub(super) async fn expect_equal_hashes(&self, members: &[usize]) {
        let mut goals = Vec::new();
        for &member in members {
            goals.push((member, self.comparisons(member, "equal").await + 2.0));
        }
        for (member, goal) in goals {
            let reached = async || self.comparisons(member, "equal").await >= goal;
            self.eventually("more comparisons", reached).await;
            assert!(
                !self.log(member).contains("differs"),
                "{}",
                self.log(member)
            );
        }
    }

    async fn call(&self, member: usize, path: &str, request: Value) -> (u16, Value) {
        // Wait until the member listens.
        self.client(member).await;
        post(self.addresses()[member], path, &[], request).await
    }

    async fn wait_for_alarms(&self, member: usize, expected: &Value) {
        let listed = async || {
            let (status, body) = self.call(member, "maintenance/alarm", json!({})).await;
            status == 200 && body["alarms"] == *expected
        };
        self.eventually(&format!("the alarms {expected}"), listed)
            .await;
    }

    async fn status_of(&self, member: usize, path: &str) -> u16 {
        self.get(member, path).await.status
    }
}

/// A running cluster in which member 2 has another value for the key `/k`, and that member's ID.
/// It has the highest priority, and so leads unless it steps aside.
async fn start_diverged_cluster() -> (Cluster, String) {
    let mut cluster = Cluster::new(3, &[]);
    cluster.set_flags(2, vec!["--leader-priority=1".to_owned()]);
    for (member, value) in ["right", "right", "wrong"].into_iter().enumerate() {
        cluster.restore_key(member, "/k", value);
        cluster.run(member);
    }
    let member_id = || async {
        let (_, body) = cluster.call(2, "maintenance/status", json!({})).await;
        body["header"]["member_id"].as_str().map(str::to_owned)
    };
    let id = cluster.until("member 2 serves", member_id).await;
    wait_for_value(&cluster, 0, "right").await;
    (cluster, id)
}

#[tokio::test]
async fn a_corrupt_member_is_named_and_steps_aside_until_it_is_removed() {
    let (cluster, id) = start_diverged_cluster().await;
    for member in 0..3 {
        let alarms = json!([{"memberID": id, "alarm": "CORRUPT"}]);
        cluster.wait_for_alarms(member, &alarms).await;
        cluster.wait_for_log(member, "alarm CORRUPT").await;
        assert!(
            cluster
                .metric_is_nonzero(member, "quorate_corrupt_alarm")
                .await
        );
        assert_eq!(
            cluster.metric_is_nonzero(member, "quorate_corrupt").await,
            member == 2
        );
        assert!(cluster.comparisons(member, "different").await > 0.0);
    }
    let moved = async || cluster.leader().await != 2;
    cluster.eventually("another member leads", moved).await;
    let health = cluster.get(2, "/health").await;
    assert_eq!(health.status, 503);
    assert!(health.body.contains("ALARM CORRUPT"), "{}", health.body);
    for (path, status) in [
        ("/readyz/data_corruption", 503),
        ("/v2/keys/k?quorum=false", 503),
        ("/health?serializable=true&exclude=NOSPACE", 200),
        ("/livez", 200),
    ] {
        assert_eq!(cluster.status_of(2, path).await, status, "{path}");
    }
    let read = json!({"key": b64("/k"), "serializable": true});
    let (status, refusal) = cluster.call(2, "kv/range", read).await;
    assert_eq!(status, 503);
    assert!(refusal.to_string().contains("state differs"), "{refusal}");

    write(&cluster, "later").await;
    cluster.wait_for_health(0).await;
    cluster.remove(0, 2).await;
    for member in 0..2 {
        cluster.wait_for_alarms(member, &Value::Null).await;
    }
}

#[tokio::test]
async fn the_initial_check_keeps_a_corrupt_member_from_serving() {
    let (mut cluster, id) = start_diverged_cluster().await;
    // The check is bounded by the wait for a leader, which this prolongs.
    cluster.kill(2);
    cluster.run_with(2, &["--election-timeout=5000"]);
    assert_eq!(cluster.status_of(2, "/v2/keys/k?quorum=false").await, 503);

    let alarm = json!({"memberID": id, "alarm": "CORRUPT"});
    cluster.wait_for_alarms(0, &json!([alarm])).await;
    cluster.kill(2);
    let disarmed = async || {
        let request = json!({"action": "DEACTIVATE", "memberID": id, "alarm": "CORRUPT"});
        let (_, response) = cluster.call(0, "maintenance/alarm", request).await;
        response["alarms"] == json!([alarm])
    };
    cluster.eventually("the alarm is disarmed", disarmed).await;
    cluster.wait_for_alarms(0, &Value::Null).await;
}

#[tokio::test]
async fn a_mismatch_between_two_members_blames_neither() {
    let (mut cluster, id) = start_diverged_cluster().await;
    // The alarm is not stored, so the two members compare their hashes again after a restart.
    (0..3).for_each(|member| cluster.kill(member));
    for member in [0, 2] {
        cluster.run(member);
    }
    for member in [0, 2] {
        cluster
            .wait_for_alarms(member, &json!([{"alarm": "CORRUPT"}]))
            .await;
        assert_eq!(cluster.status_of(member, "/health").await, 503);
    }
    write(&cluster, "still served").await;
    cluster.run(1);
    let named = json!([{"memberID": id, "alarm": "CORRUPT"}]);
    cluster.wait_for_alarms(0, &named).await;
    cluster.wait_for_health(0).await;
}

#[tokio::test]
#[ignore = "a soak; the `stress` gate runs it"]
async fn writes_outages_snapshots_and_new_members_raise_no_alarm() {
    let mut cluster = Cluster::start(3, SHORT_LOG).await;
    let load = Workload::with_retries(&cluster.addresses());
    cluster.expect_equal_hashes(&[0, 1, 2]).await;
    cluster.kill(2);
    for _ in 0..10 {
        write(&cluster, &"x".repeat(16 << 10)).await;
    }
    cluster.expect_equal_hashes(&[0, 1]).await;
    cluster.run(2);
    cluster.wait_for_health(2).await;
    let added = cluster.grow(0).await;
    cluster.expect_equal_hashes(&[added, 2, 1, 0]).await;
    load.verify(&cluster, &[0, 1, 2, added]).await;
}
