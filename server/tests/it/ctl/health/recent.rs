//! Scenarios in which most requests succeed, so that only a signal shows the problem, and healthy
//! ones that resemble them. They reach states of `table.rs`, as those in `scenarios.rs` do.

use std::fs;

use quorate_health::findings::Advice;
use tokio::net::TcpStream;

use super::scenarios::{JOIN, OPEN, UNPROTECTED};
use super::{Ctl, DATA, Lab};
use crate::support::assert_contains;
use crate::support::backup::Runner;
use crate::support::cluster::Cluster;

/// Starts a cluster whose members all have a fault of `shim.c` while the file of their name exists.
async fn start_with_fault(size: usize, variable: &str, flags: &[&str]) -> Lab {
    let mut lab = Lab::new(Cluster::new(size, flags), UNPROTECTED);
    for member in 0..size {
        let file = lab.cluster.path(&format!("fault{member}"));
        lab.cluster.preload(member, "shim");
        lab.cluster.set_variable(member, variable, file);
        lab.run(member, &[]);
    }
    lab.store_data().await;
    lab.expect("healthy").await;
    lab
}

#[tokio::test]
#[ignore = "the `health` gate runs it"]
async fn a_disk_hangs() {
    let lab = start_with_fault(3, "HUNG_DISK", &[]).await;
    // First a follower, then the leader.
    for offset in [1, 0] {
        let hung = (lab.cluster.leader().await + offset) % 3;
        let fault = lab.path(&format!("fault{hung}"));
        fs::write(&fault, "").expect("a file");
        // Until there is a new term, a follower still serves writes from its memory.
        if offset == 1 {
            lab.ok(&format!("move-leader m{}", (hung + 1) % 3)).await;
        }
        let write = format!("--no-sync set /data {DATA}");
        let writes = async || lab.ctl_at(&[(hung + 1) % 3], &write).await.code == Some(0);
        lab.cluster.eventually("a write", writes).await;
        let has_noticed = async || lab.cluster.get(hung, "/readyz").await.status == 503;
        lab.cluster.eventually("stepping aside", has_noticed).await;
        let findings = lab.expect("a disk hangs").await;
        let message = &findings.with(Advice::ChangeDisk).message;
        assert_contains(message, &format!("The disk of m{hung} has not finished"));
        let status = lab.cluster.get(hung, "/admin/status").await.document();
        assert!(status["oldestDiskOperationSeconds"].as_f64() > Some(5.0));
        fs::remove_file(fault).expect("a file");
        lab.expect("healthy").await;
    }
}

#[tokio::test]
#[ignore = "the `health` gate runs it"]
async fn checkpoints_fail() {
    let mut lab = start_with_fault(1, "FAILING_TABLES", &["--checkpoint-interval=1s"]).await;
    fs::write(lab.path("fault0"), "").expect("a file");
    lab.store_data().await;
    lab.expect("checkpoints fail").await;
    for (target, has_text) in [
        ("/admin/health?details=true", true),
        ("/admin/health", false),
    ] {
        let health = lab.cluster.get(0, target).await.body;
        assert_contains(&health, "m0 has logged");
        assert_eq!(health.contains("Input/output error"), has_text, "{health}");
    }
    fs::remove_file(lab.path("fault0")).expect("a file");
    lab.restart(0, &[]).await;
    lab.has_had_problem.set(false);
    lab.expect("healthy").await;
}

#[tokio::test]
#[ignore = "the `health` gate runs it"]
async fn each_leader_crashes() {
    let mut lab = Lab::start(3, &["access", "backup", "links"]).await;
    for _ in 0..7 {
        let leader = lab.cluster.leader().await;
        lab.kill(leader);
        lab.store_data().await;
        lab.run(leader, &[]);
        lab.cluster.wait_for_health(leader).await;
    }
    lab.expect("leaders come and go").await;
}

#[tokio::test]
#[ignore = "the `health` gate runs it"]
async fn limits_refuse_clients() {
    let lab = Lab::start(1, UNPROTECTED).await;
    lab.ok("limit set /slow/ --bytes-per-second 100").await;
    let put = format!("--total-timeout=2s put /slow/a {}", "x".repeat(100_000));
    let is_refused = async || lab.ctl_at(&[0], &put).await.code != Some(0);
    lab.cluster.eventually("a refusal", &is_refused).await;
    lab.expect("healthy").await;
    assert_contains(&lab.ok("doctor --min-free-disk=0").await, "note  limits: ");
    for _ in 0..20 {
        assert!(is_refused().await);
    }
    let findings = lab.expect("a limit has refused clients").await;
    assert_contains(&findings.with(Advice::RelieveLimit).message, "rate");

    let mut lab = Lab::new(Cluster::new(1, &["--max-connections=16"]), UNPROTECTED);
    lab.run(0, &[]);
    lab.store_data().await;
    let mut sockets = Vec::new();
    for _ in 0..24 {
        sockets.push(TcpStream::connect(lab.cluster.addresses()[0]).await);
    }
    lab.cluster.wait_for_log(0, "connection limit").await;
    drop(sockets);
    let findings = lab.expect("a limit has refused clients").await;
    let message = &findings.with(Advice::RelieveLimit).message;
    assert_contains(message, "max-connections");
}

#[tokio::test]
#[ignore = "the `health` gate runs it"]
async fn members_have_different_keys() {
    let mut lab = Lab::new(Cluster::new(2, &[]), UNPROTECTED);
    let [one, other] = ["one", "other"].map(|name| {
        fs::write(lab.path(name), format!("{name} secret")).expect("a file");
        format!(
            "--auth-token=jwt,sign-method=HS256,priv-key={}",
            lab.path(name)
        )
    });
    lab.run(0, &[&one]);
    lab.run(1, &[&other]);
    lab.store_data().await;
    let findings = lab.expect("the JWT keys differ").await;
    let message = &findings.with(Advice::CorrectSettings).message;
    assert!(message.contains("HS256") && !message.contains("secret"));
    lab.restart(1, &[&one]).await;
    lab.expect("healthy").await;
}

#[tokio::test]
#[ignore = "the `health` gate runs it"]
async fn the_backup_has_an_endpoint_of_another_cluster() {
    let (mut lab, other) = (Lab::start(2, OPEN).await, Cluster::start(1, &[]).await);
    let addresses = [lab.cluster.addresses(), other.addresses()].concat();
    let flags = format!("--to archive --endpoints {}", Ctl::new(&addresses).0);
    lab.runner = Some(Runner::start(&lab.cluster, &flags));
    lab.expect("an endpoint of the backup serves another cluster")
        .await;
}

#[tokio::test]
#[ignore = "the `health` gate runs it"]
async fn routine_changes_raise_no_alarm() {
    // A busy machine must cause no election.
    let mut lab = Lab::new(Cluster::new(3, &["--election-timeout=2000"]), UNPROTECTED);
    (0..3).for_each(|member| lab.run(member, &[]));
    lab.store_data().await;
    lab.expect("healthy").await;
    for member in 0..3 {
        lab.restart(member, &[]).await;
        lab.cluster.wait_for_health(member).await;
    }
    let follower = (lab.cluster.leader().await + 1) % 3;
    lab.ok(&format!("move-leader m{follower}")).await;
    for _ in 0..30 {
        let target = "/v2/keys/data?prevValue=other&value=x";
        assert_eq!(lab.cluster.put(0, target, "").await.status, 412);
    }
    let new = lab.cluster.allocate();
    let add = format!("member add m3 --peer-urls {}", lab.cluster.peer_url(new));
    lab.ok(&add).await;
    lab.run(new, &[JOIN]);
    lab.expect("healthy").await;
    lab.ok("member remove m3").await;
    lab.running.remove(&new);
    let findings = lab.expect("healthy").await;
    assert!(findings.0.iter().all(|it| it.check != "elections"));
}

#[tokio::test]
async fn leader_priority_is_shown() {
    let mut lab = Lab::new(Cluster::new(2, &[]), UNPROTECTED);
    lab.run(0, &["--leader-priority=7"]);
    lab.run(1, &[]);
    lab.store_data().await;
    let leads = async || lab.cluster.leader().await == 0;
    for (line, text) in [
        ("status", "PRIORITY"),
        ("doctor --min-free-disk=0", "m0 has leader priority 7"),
        ("--api v2 --json member list", r#""leaderPriority":7"#),
        ("--api v3 member list -w table", " 7 |"),
    ] {
        let is_shown = async || lab.ctl_at(&[1], line).await.stdout.contains(text);
        lab.cluster.eventually(line, is_shown).await;
    }
    assert!(!lab.ok("--api v2 member list").await.contains("Priority"));
    let simple = lab.ok("--api v3 member list").await;
    assert!(simple.lines().all(|it| it.ends_with("false")), "{simple}");
    for api in ["v2", "v3"] {
        lab.cluster.eventually("the transfer", &leads).await;
        let line = format!("--api {api} move-leader m1");
        let moved = lab.ctl_at(&[0], &line).await;
        assert_contains(&moved.stderr, "leadership will move to m0");
    }
}
