//! Tests that doubtful settings warn on stderr and in `doctor`.

use std::process::Command;

use super::{with_cluster, with_server};
use crate::support::backup::Runner;
use crate::support::programs::ctl_program;

#[tokio::test]
async fn doctor_reports_the_doubts_of_members_rules_and_the_backup() {
    let (cluster, ctl) = with_cluster(1, &["--history-age=72", "--log-level=error"]).await;
    cluster.wait_for_log(0, "72h for hours").await;
    ctl.warns("limit set /events/* --keys 1", "\"/events/\"")
        .await;
    let mut command = Command::new("/usr/bin/env");
    command.args(["QUORATECTL_BACKUP_RECIPIENTS=age1", ctl_program()]);
    let runner = Runner::start_with(command, &cluster, "--to user@nas:/path --retention 6");
    let of_backup = ["_RECIPIENTS", "not encrypted", "local path", "6h for hours"];
    let reported = async || ctl.spawn("doctor").finish().await.stdout;
    let has_all = async || {
        let report = reported().await;
        let mut expected = of_backup.iter().chain(&["72h for hours", "\"/events/\""]);
        expected.all(|text| report.contains(text))
    };
    cluster.eventually("all doubts", has_all).await;
    assert!(of_backup.iter().all(|text| runner.log().contains(text)));
    let public = cluster.get(0, "/admin/health").await.body;
    assert!(
        public.contains("doubtful") && !public.contains("nas"),
        "{public}"
    );

    drop(runner);
    let _corrected = Runner::start(&cluster, "--to archive");
    let is_cleared = async || !reported().await.contains("in the continuous backup");
    cluster.eventually("no doubt", is_cleared).await;
}

#[tokio::test]
async fn a_pattern_in_place_of_a_prefix_warns() {
    let (_server, ctl) = with_server(&[]).await;
    for line in ["put /a/b 1", "put /literal/* 1", "--api v3 role add r"] {
        ctl.ok(line).await;
    }
    for line in [
        "get --prefix /a/*",
        "del /a/*",
        "role grant-permission r read /a/* --prefix",
        "du /a/*",
        "tree /a/*",
        "export /a/*",
        "history /a/*",
        "undo /a/* --to 2 --dry-run",
        "history /a/ --exclude /a/b/",
    ] {
        let stderr = ctl.spawn(line).finish().await.stderr;
        assert!(stderr.starts_with("Warning: \"/a/"), "{line}: {stderr}");
    }
    let literal = ctl.exits("--api v3 get /literal/*", 0).await;
    assert_eq!(literal.stderr, "");
}
