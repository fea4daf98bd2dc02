//! Advice that was right once must not outlive its cause.

use std::fs;

use super::outlook::{await_finding, doctor};
use crate::support::ctl::with_cluster;

#[tokio::test]
async fn a_repaired_member_may_be_restarted() {
    let (cluster, ctl) = with_cluster(1, &[]).await;
    fs::remove_file(cluster.data_dir(0).join("identity")).expect("a file");
    cluster.wait_for_log(0, "do not restart this member").await;
    await_finding(
        &cluster,
        &ctl,
        "that has been repaired; check the disk what=",
    )
    .await;
    assert!(!doctor(&ctl, "").await.contains("do not restart"));
}

#[tokio::test]
async fn a_replaced_member_in_an_old_checkpoint_is_not_to_be_restarted() {
    let (mut cluster, ctl) = with_cluster(3, &[]).await;
    cluster.wait_for_agreement().await;
    // A clean stop writes a checkpoint, which lists m2.
    cluster.shut_down(0).await;
    cluster.run_until_serving(0).await;
    cluster.shut_down(2).await;
    ctl.ok("set /k 1").await;
    ctl.ok("member replace m2 --force").await;
    cluster.kill(1);
    cluster.kill_and_run(0);
    await_finding(&cluster, &ctl, "the member list is out of date: m2").await;
    let report = doctor(&ctl, "").await;
    assert!(
        report.contains("m1 is down") && !report.contains("m2 is down"),
        "{report}"
    );
}
