//! Tests of the reports that one member collects from all, over the peer connections.

use std::{env, fs};

use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::support::cluster::{Cluster, write_via_member};
use crate::support::ctl::Ctl;
use crate::support::session::{basic, get_as};
use crate::support::v3::{connect, connect_as_user, enable_auth, put};

const TOP: &str = "/admin/top?members=all&seconds=600";
const HEALTH: &str = "/admin/health?members=all";
const FLAGS: &[&str] = &[
    "--election-timeout=3000",
    // As behind a load balancer. Nothing listens there.
    "--advertise-client-urls=http://127.0.0.1:1",
];

fn column(document: &Value, field: &str) -> Value {
    let members = document["members"].as_array().expect("members").iter();
    members.map(|member| member[field].clone()).collect()
}

/// Waits until the members' `error` fields are as expected, and returns the document.
async fn collect(cluster: &Cluster, index: usize, target: &str, errors: Value) -> Value {
    let probe = || async {
        let document = cluster.get(index, target).await.document();
        (column(&document, "error") == errors).then_some(document)
    };
    cluster.until(&format!("{target}: {errors}"), probe).await
}

async fn document_as(cluster: &Cluster, index: usize, user: &str, target: &str) -> Value {
    let authorization = basic(&format!("{user}:secret"));
    let response = get_as(cluster.addresses()[index], target, &authorization).await;
    response.document()
}

fn messages(health: &Value) -> String {
    let findings = health["findings"].as_array().expect("findings").iter();
    Vec::from_iter(findings.filter_map(|it| it["message"].as_str())).join("\n")
}

#[tokio::test]
async fn each_member_is_reported_once_even_without_a_quorum() {
    let mut cluster = Cluster::start(3, FLAGS).await;
    put(&connect(cluster.addresses()[2]), "/heavy/key", "value").await;
    for index in 0..3 {
        let top = collect(&cluster, index, TOP, json!([null, null, null])).await;
        assert_eq!(column(&top, "name"), json!(["m0", "m1", "m2"]));
        let has_key = |at: usize| top["members"][at].to_string().contains("/heavy/key");
        assert_eq!([0, 1, 2].map(has_key), [false, false, true], "{top}");
        let health = collect(&cluster, index, HEALTH, json!([null, null, null])).await;
        assert_eq!(column(&health, "id"), column(&top, "id"));
        assert_eq!(health["id"], top["members"][index]["id"]);
        assert!(health["members"][2]["liveBytes"].is_u64(), "{health}");
    }
    for route in ["top", "health"] {
        let own = cluster.get(0, &format!("/admin/{route}")).await.document();
        assert_eq!(own.get("members"), None);
        let invalid = format!("/admin/{route}?members=some");
        assert_eq!(cluster.get(0, &invalid).await.status, 400);
    }

    cluster.pause(1).await;
    let top = cluster.get(0, TOP).await.document();
    assert_eq!(top["members"][1]["error"], "it did not respond within 3s");
    cluster.kill(1);
    cluster.kill(2);
    let errors = json!([null, "it is not connected", "it is not connected"]);
    collect(&cluster, 0, TOP, errors.clone()).await;
    let health = collect(&cluster, 0, HEALTH, errors).await;
    assert_eq!(health["leader"], Value::Null);
    assert!(messages(&health).contains("m2 was not checked"), "{health}");
}

#[tokio::test]
async fn doctor_checks_members_that_share_a_url() {
    let mut cluster = Cluster::new(3, &["--election-timeout=3000"]);
    let address = cluster.addresses()[0];
    for index in 0..3 {
        cluster.run_with(
            index,
            &[&format!("--advertise-client-urls=http://{address}")],
        );
    }
    let ctl = Ctl::new(&[address]);
    let shows = async |text: &str| {
        let finished = ctl.spawn("status").finish().await;
        finished.stdout.contains(text)
    };
    let is_healthy = async || shows("3 of 3 members are healthy").await;
    cluster.eventually("all are healthy", is_healthy).await;
    assert!(!ctl.ok("doctor").await.contains("advertises"));
    cluster.kill(2);
    let is_noticed = async || shows("2 of 3 members are healthy").await;
    cluster.eventually("the loss is noticed", is_noticed).await;
}

#[tokio::test]
async fn many_callers_do_not_exhaust_the_peer_connections() {
    let cluster = Cluster::start(2, FLAGS).await;
    collect(&cluster, 0, HEALTH, json!([null, null])).await;
    let details = format!("{HEALTH}&details=true");
    let targets = [TOP, HEALTH, &details, "/admin/traffic"].repeat(25);
    for response in join_all(targets.iter().map(|it| cluster.get(0, it))).await {
        let document = response.document();
        assert_eq!(column(&document, "error"), json!([null, null]));
        assert_eq!(document["missing"][0], Value::Null);
    }
}

#[tokio::test]
async fn a_user_sees_no_more_than_on_the_other_member() {
    let cluster = Cluster::start(2, FLAGS).await;
    let address = cluster.addresses()[1];
    enable_auth(address, "app", ["READWRITE", "/app/", "/app0"]).await;
    put(&connect_as_user(address, "app").await, "/app/own", "").await;
    put(&connect_as_user(address, "root").await, "/hidden/key", "").await;

    let top = document_as(&cluster, 0, "app", TOP).await.to_string();
    assert!(top.contains("/app/own"), "{top}");
    assert!(!top.contains("hidden") && !top.contains("root"), "{top}");
    let top = document_as(&cluster, 0, "root", TOP).await.to_string();
    assert!(top.contains("/hidden/key"), "{top}");

    let details = format!("{HEALTH}&details=true");
    for target in [TOP, &details] {
        assert_eq!(cluster.get(0, target).await.status, 401);
    }
    // Root's response is cached now, and must not be served to others.
    let private = document_as(&cluster, 0, "root", &details).await;
    let public = cluster.get(0, HEALTH).await.document();
    assert!(messages(&private).contains("guests"), "{private}");
    assert!(!public.to_string().contains("guest"), "{public}");
    assert_eq!(column(&public, "error"), json!([null, null]));
}

#[tokio::test]
async fn a_member_with_a_hung_disk_responds() {
    let mut cluster = Cluster::new(3, FLAGS);
    for index in 0..3 {
        cluster.preload(index, "shim");
        cluster.set_variable(index, "HUNG_DISK", cluster.path(&format!("hung{index}")));
    }
    cluster.run_all();
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    collect(&cluster, leader, TOP, json!([null, null, null])).await;
    fs::write(cluster.path(&format!("hung{follower}")), "").expect("a file");
    write_via_member(&cluster, leader, "value").await;
    let is_reported = async || {
        let health = cluster.get(leader, HEALTH).await.document();
        health["members"][follower]["oldestDiskOperationSeconds"].as_f64() >= Some(2.0)
    };
    cluster.eventually("the hung disk", is_reported).await;
    for index in [leader, follower] {
        collect(&cluster, index, TOP, json!([null, null, null])).await;
    }
}

/// The gate `upgrade` selects tests by this name.
mod upgrade {
    use super::*;

    #[tokio::test]
    #[ignore = "needs QUORATE_OLD_BINARY"]
    async fn an_older_member_responds_and_stays_connected() {
        let mut cluster = Cluster::new(3, FLAGS);
        let old = env::var_os("QUORATE_OLD_BINARY").expect("QUORATE_OLD_BINARY is set");
        cluster.set_program(2, Some(old.into()));
        cluster.run_all();
        write_via_member(&cluster, 0, "value").await;
        let errors = json!([null, null, null]);
        collect(&cluster, 0, TOP, errors.clone()).await;
        let logged = cluster.log(0).len();
        for target in [TOP, HEALTH, TOP] {
            collect(&cluster, 0, target, errors.clone()).await;
        }
        assert!(!cluster.log(0)[logged..].contains("peer disconnected"));
    }
}
