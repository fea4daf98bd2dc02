//! Tests of `/v2/members`: learners, URL updates, leadership transfer, authorization and refusals.

use serde_json::Value::Null;
use serde_json::json;

use super::operator::{JSON, assert_refused};
use crate::support::cluster::Cluster;
use crate::support::harness::TestServer;

const IS_LEARNER: &str = "etcd_server_is_learner";

#[tokio::test]
async fn a_permanent_learner_votes_only_after_promotion() {
    let mut cluster = Cluster::start(1, &[]).await;
    let learner = cluster.allocate();
    cluster.add_and_start(0, learner, true).await;
    cluster.wait_for_health(learner).await;
    cluster.create(learner, "/v2/keys/a", "value=1").await;
    assert_eq!(cluster.member_entry(0, learner).await["isLearner"], true);
    assert_eq!(cluster.metric_value(learner, IS_LEARNER).await, "1");
    cluster.kill(learner);
    assert_eq!(cluster.put(0, "/v2/keys/a", "value=2").await.status, 200);

    cluster.run(learner);
    let id = cluster.member_id(0, learner).await;
    let (promote, target) = (format!("/{id}/promote"), json!({ "id": id }));
    assert_refused(
        &cluster.members_api(0, "PUT", "/leader", &target).await,
        &id,
    );
    assert_eq!(
        cluster
            .change(learner, "POST", &promote, &Null)
            .await
            .status,
        204
    );
    assert_eq!(
        cluster.member_entry(learner, learner).await["isLearner"],
        Null
    );
    assert_refused(&cluster.change(0, "POST", &promote, &Null).await, &id);
    assert_eq!(cluster.metric_value(learner, IS_LEARNER).await, "0");

    let transfer = async || {
        let response = cluster
            .members_api(cluster.leader().await, "PUT", "/leader", &target)
            .await;
        // The leader may have changed, or the target may be slow to respond or to win.
        let reason = response.header("X-Quorate-Reason").unwrap_or_default();
        let is_late = ["unreachable", "timed out", "quorum"].map(|text| reason.contains(text));
        let is_expected = matches!(response.status, 204 | 403) || is_late.contains(&true);
        assert!(is_expected, "{response:?}");
        response.status == 204 && cluster.leader().await == learner
    };
    cluster
        .eventually("the promoted member leads", transfer)
        .await;
}

#[tokio::test]
async fn a_removal_that_would_lose_the_quorum_is_refused() {
    let mut cluster = Cluster::start(3, &[]).await;
    let (live, dead) = (cluster.member_id(0, 1).await, cluster.member_id(0, 2).await);
    cluster.kill(2);
    cluster.wait_for_health(0).await;
    let refused = cluster
        .members_api(0, "DELETE", &format!("/{live}"), &Null)
        .await;
    assert_refused(&refused, &dead);

    cluster.remove(0, 2).await;
    assert_eq!(
        cluster
            .change(1, "DELETE", &format!("/{dead}"), &Null)
            .await
            .status,
        410
    );
    // A member that was removed while it was down finds out at every later start.
    for _ in 0..2 {
        cluster.run(2);
        cluster.expect_exit_after_removal(2).await;
    }
}

#[tokio::test]
async fn members_move_to_new_peer_urls() {
    let mut cluster = Cluster::start(2, &[]).await;
    // Both move, so neither could reach the other at its bootstrap URL.
    for member in 0..2 {
        let path = format!("/{}", cluster.member_id(0, member).await);
        cluster.change_peer_port(member);
        let body = json!({"peerURLs": [cluster.peer_url(member)]});
        assert_eq!(cluster.change(0, "PUT", &path, &body).await.status, 204);
        cluster.kill_and_run(member);
        cluster.wait_for_health(member).await;
    }
}

#[tokio::test]
async fn only_root_changes_members_when_auth_is_enabled() {
    let cluster = Cluster::start(1, &[]).await;
    for user in ["root", "bob"] {
        let body = json!({"user": user, "password": "pw"}).to_string();
        let target = format!("/v2/auth/users/{user}");
        cluster.create(0, &target, &body).await;
    }
    assert_eq!(cluster.put(0, "/v2/auth/enable", "").await.status, 200);
    // The credentials are `root:pw` and `bob:pw`.
    let root = [JSON, ("Authorization", "Basic cm9vdDpwdw==")];
    let bob = [JSON, ("Authorization", "Basic Ym9iOnB3")];
    let id = cluster.member_id(0, 0).await;
    let body = json!({"peerURLs": [cluster.peer_url(0)], "id": id}).to_string();
    for (method, path, status_for_root) in [
        ("POST", String::new(), 409),
        ("PUT", format!("/{id}"), 204),
        ("PUT", "/leader".to_owned(), 204),
        ("POST", "/1/promote".to_owned(), 404),
        ("DELETE", "/1".to_owned(), 404),
    ] {
        for (headers, status) in [(&[JSON][..], 401), (&bob, 401), (&root, status_for_root)] {
            let target = format!("/v2/members{path}");
            let response = cluster
                .client(0)
                .await
                .ask_with(method, &target, headers, &body)
                .await;
            assert_eq!(response.status, status, "{method} {target}: {response:?}");
        }
    }
}

#[tokio::test]
async fn an_unstarted_member_does_not_cost_the_quorum() {
    let mut cluster = Cluster::start(1, &[]).await;
    let second = cluster.allocate();
    let body = json!({"peerURLs": [cluster.peer_url(second)]});
    assert_eq!(cluster.change(0, "POST", "", &body).await.status, 201);
    cluster.remove(0, second).await;
}

#[tokio::test]
async fn a_long_poll_reports_changes_of_its_own_cluster_only() {
    let server = TestServer::start(&[]).await;
    let list = server.get("/v2/members").await;
    let version = list.header("X-Quorate-Members-Version").unwrap();
    let foreign = server.get("/v2/members/changes?after=1-1").await;
    assert_eq!(foreign.status, 409);
    let outdated = format!("/v2/members/changes?after={version}0");
    assert!(server.get(&outdated).await.body.contains(version));

    let mut poll = server.client().await;
    poll.open(&format!("/v2/members/changes?after={version}"))
        .await;
    assert!(poll.is_quiet().await);
    server.stop().await;
    assert_eq!(poll.piece().await.as_deref(), Some("{}\n"));
}
