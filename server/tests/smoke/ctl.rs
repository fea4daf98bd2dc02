//! Tests of quoratectl against real processes.

use std::path::Path;

use rustix::process::Signal;
use serde_json::Value;
use tokio::process::Command;

use crate::support::ctl::{Ctl, Running, with_cluster};
use crate::support::exit;
use crate::support::programs::ctl_program;

/// The exit code for a command that v2 does not have.
const UNKNOWN_COMMAND: i32 = 3;

#[tokio::test]
async fn dev_runs_a_cluster_and_cleans_up() {
    let mut dev = Running::start(Command::new(ctl_program()).args(["dev", "--port=0", "--json"]));
    let cluster: Value = serde_json::from_str(&dev.line().await).expect("JSON");
    let ctl = Ctl(cluster["endpoints"].as_str().expect("URLs").to_owned());
    ctl.set("/key").await;
    assert_eq!(ctl.ok("member list").await.lines().count(), 3);
    dev.signal(Signal::INT);
    dev.exits(0).await;
    assert!(!Path::new(cluster["members"][0]["log"].as_str().expect("a path")).exists());
}

#[tokio::test]
async fn backup_scripts_for_etcdctl_v3_work() {
    let (cluster, ctl) = with_cluster(1, &[]).await;
    ctl.ok("user add root:secret").await;
    ctl.ok("auth enable").await;
    let backup = cluster.path("backup");
    let save = format!("snapshot save {}", backup.display());
    ctl.rejects(&save, "root role").await;
    let flags = "--user root --password secret --dial-timeout 9s --command-timeout 30s";
    ctl.ok(&format!("{save} {flags}")).await;
    let status = format!("--write-out=json snapshot status {}", backup.display());
    assert!(ctl.ok(&status).await.contains(r#""authEnabled":true"#));
    let tls = format!("{save} --cacert=/dev/null --cert=a");
    ctl.rejects(&tls, "must be given together").await;

    let etcdctl = |arguments: &str| {
        let mut command = ctl.command(arguments);
        command.arg0("etcdctl").env("ETCDCTL_API", "3");
        Running::start(command.env("ETCDCTL_USER", "root:secret"))
    };
    etcdctl(&save).exits(0).await;
    assert!(ctl.ok(&status).await.contains(r#""format":"etcd""#));
    etcdctl("get /a").exits(0).await;
    etcdctl("ls").exits(0).await;
}

#[tokio::test]
async fn shared_commands_use_v3_unless_v2_is_selected() {
    let (_cluster, ctl) = with_cluster(1, &[]).await;
    assert_eq!(ctl.ok("put /a 1").await, "OK\n");
    assert_eq!(ctl.ok("get /a --api v2").await, "1\n");
    assert_eq!(ctl.ok("get --prefix /a").await, "/a\n1\n");
    assert_eq!(ctl.ok("get /a").await, "/a\n1\n");
    assert_eq!(ctl.ok("--limit 1 g /a").await, "/a\n1\n");
    assert_eq!(ctl.ok("compact 2").await, "compacted revision 2\n");
    assert_eq!(ctl.ok("set /b --hex").await, "--hex\n");
    assert!(ctl.ok("member list -w table").await.contains("| started |"));
    ctl.fails("--api v2 put a b", UNKNOWN_COMMAND, "selects v2")
        .await;
    ctl.rejects("--api v3 ls", "selects v3").await;
    ctl.fails("--api v2 frob", UNKNOWN_COMMAND, "unrecognized subcommand")
        .await;
    ctl.fails("put", exit::v3::BAD_ARGUMENTS, "<KEY>").await;
    ctl.fails(
        "downgrade enable 3.6",
        exit::v3::UNSUPPORTED,
        "quoratectl status",
    )
    .await;
    ctl.ok("--api v3 status").await;
}
