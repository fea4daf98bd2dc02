//! Global options, `tree`, `exec-watch`, `dev` and `completion`.

use std::path::Path;

use rustix::process::Signal;
use serde_json::Value;
use tokio::process::Command;

use super::{Ctl, PROGRAM, Running};
use crate::cluster::Cluster;

#[tokio::test]
async fn options_can_come_from_scripts() {
    let cluster = Cluster::start(1, &[]).await;
    let mut ctl = Ctl::new(&cluster.addresses());
    ctl.0.push(',');
    ctl.ok("--ca-file= --cert-file= --key-file= set /a 1").await;
    assert_eq!(ctl.ok("-u root get /a").await, "Password: \n1\n");
    assert_eq!(ctl.ok("-u root export").await, ctl.ok("export").await);
    ctl.fails("snapshot restore /dev/stdin", 1, "not a regular file")
        .await;
}

#[tokio::test]
async fn tree_draws_directories_of_any_depth() {
    let cluster = Cluster::start(1, &[]).await;
    let ctl = Ctl::new(&cluster.addresses());
    ctl.ok("set /app/db/host a\nb").await;
    ctl.ok("mkdir /app/empty").await;
    assert_eq!(
        ctl.ok("tree /app").await,
        "/app/\n├── db/\n│   └── host = a\\nb\n└── empty/\n"
    );
    assert_eq!(ctl.ok("tree -L 1").await, "/\n└── app/\n");
    ctl.set(&"/d".repeat(500)).await;
    assert_eq!(ctl.ok("tree /d").await.lines().count(), 500);
}

#[tokio::test]
async fn exec_watch_passes_each_change_as_text() {
    let cluster = Cluster::start(1, &[]).await;
    let ctl = Ctl::new(&cluster.addresses());
    let start = ctl.set("/key").await;
    let script = r#"echo "$ETCD_WATCH_ACTION $ETCD_WATCH_KEY $ETCD_WATCH_VALUE"; false"#;
    let mut watch = ctl.spawn_script(&format!("exec-watch --after-index {start} /key"), script);
    ctl.ok("set /key $(id)").await;
    ctl.ok("rm /key").await;
    assert_eq!(watch.line().await, "set /key $(id)");
    assert_eq!(watch.line().await, "delete /key");
}

#[tokio::test]
async fn dev_runs_a_cluster_and_cleans_up() {
    let mut dev = Running::start(Command::new(PROGRAM).args(["dev", "--port=0", "--json"]));
    let cluster: Value = serde_json::from_str(&dev.line().await).expect("JSON");
    let ctl = Ctl(cluster["endpoints"].as_str().expect("URLs").to_owned());
    ctl.set("/key").await;
    assert_eq!(ctl.ok("member list").await.lines().count(), 3);
    dev.signal(Signal::INT);
    dev.exits(0).await;
    assert!(!Path::new(cluster["members"][0]["log"].as_str().expect("a path")).exists());
}

#[tokio::test]
async fn completion_scripts_know_the_flags() {
    for shell in ["bash", "zsh", "fish"] {
        let mut completion = Running::start(Command::new(PROGRAM).args(["completion", shell]));
        assert!(completion.exits(0).await.stdout.contains("swap-with-index"));
    }
}
