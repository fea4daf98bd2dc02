//! Tests that `quoratectl status` and `doctor` report each problem with its fix.

use std::net::{TcpListener, UdpSocket};
use std::time::{Duration, Instant, SystemTime};

use serde_json::Value;
use tokio::process::Command;

use super::{Ctl, Running, TIMEOUT, with_cluster};
use crate::support::cluster::Cluster;
use crate::support::harness::Scratch;
use crate::support::programs::ctl_program;
use crate::support::tls_files::TlsFiles;
use crate::support::{assert_contains, exit};

/// Independent of the free space on the test machine.
const DOCTOR: &str = "doctor --min-free-disk=0";

/// Repeats `command` until it exits with `code` and prints `cause`, with `fix` on the next line.
async fn wait_for_diagnosis(ctl: &Ctl, command: &str, code: i32, cause: &str, fix: &str) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let finished = ctl.spawn(command).finish().await;
        let mut lines = finished
            .stdout
            .lines()
            .skip_while(|line| !line.contains(cause));
        let is_found = lines.next().is_some() && lines.next().unwrap_or_default().contains(fix);
        if finished.code == Some(code) && is_found {
            return;
        }
        assert!(Instant::now() < deadline, "no {cause:?} in {finished:?}");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

async fn wait_for_failure(ctl: &Ctl, cause: &str, fix: &str) {
    wait_for_diagnosis(ctl, DOCTOR, exit::UNHEALTHY, cause, fix).await;
}

/// Makes each advertised peer port act like a firewall that passes TCP and drops UDP, and starts
/// the members on other ports.
pub(super) fn start_behind_firewall(cluster: &mut Cluster) -> [(TcpListener, UdpSocket); 2] {
    [0, 1].map(|member| {
        let port = cluster.peer_address(member);
        let sockets = (
            TcpListener::bind(port).expect("TCP"),
            UdpSocket::bind(port).expect("UDP"),
        );
        cluster.run_with(member, &["--listen-peer-urls=http://127.0.0.1:0"]);
        sockets
    })
}

#[tokio::test]
async fn a_dead_member_is_named() {
    let (mut cluster, ctl) = with_cluster(3, &[]).await;
    wait_for_diagnosis(&ctl, DOCTOR, 0, "3 members have equal hashes", "").await;
    cluster.kill(0);
    let status = ctl.json("status").await;
    assert_eq!(status["members"][0]["state"], "unreachable");
    let id = status["members"][0]["id"].as_str().expect("an ID");
    wait_for_failure(
        &ctl,
        "m0 is down",
        &format!("quoratectl member replace {id}"),
    )
    .await;
    let report = ctl.exits(DOCTOR, exit::UNHEALTHY).await.stdout;
    assert!(report.starts_with("FAIL"), "{report}");
    cluster.kill(1);
    wait_for_failure(&ctl, "there is no leader", "majority").await;
    let runbook = "docs/incidents.md#a-lost-majority";
    wait_for_failure(&ctl, "m1 is down", runbook).await;
    let report = ctl.exits(DOCTOR, exit::UNHEALTHY).await.stdout;
    assert!(!report.contains("member replace"), "{report}");
    let status = ctl.exits("status", exit::UNHEALTHY).await;
    assert_contains(&status.stdout, "Leader: none. 0 of 3");
}

#[tokio::test]
async fn blocked_udp_is_named() {
    let (mut cluster, ctl) = with_cluster(2, &[]).await;
    wait_for_diagnosis(&ctl, DOCTOR, 0, "2 members have equal hashes", "").await;
    cluster.stop(0).await;
    cluster.stop(1).await;
    let _firewall = start_behind_firewall(&mut cluster);
    let fix = format!("allow UDP to http://{}", cluster.peer_address(1));
    wait_for_failure(&ctl, "m0 cannot reach m1: UDP is blocked", &fix).await;
}

#[tokio::test]
async fn blocked_udp_is_suspected_when_a_new_cluster_cannot_form() {
    let mut cluster = Cluster::new(2, &[]);
    let _firewall = start_behind_firewall(&mut cluster);
    let ctl = Ctl::new(&cluster.addresses());
    wait_for_failure(&ctl, "cannot reach its peers", "allow UDP").await;
}

#[tokio::test]
#[ignore = "needs the default port"]
async fn the_second_default_endpoint_is_no_problem() {
    let mut cluster = Cluster::new(1, &[]);
    let url = "http://127.0.0.1:2379";
    let flags = ["listen", "advertise"].map(|it| format!("--{it}-client-urls={url}"));
    cluster.run_with(0, &[&flags[0], &flags[1]]);
    // Empty endpoints select the default.
    wait_for_diagnosis(&Ctl(String::new()), DOCTOR, 0, "all serve cluster", "").await;
}

#[tokio::test]
async fn a_disk_below_the_threshold_is_named() {
    let (_cluster, ctl) = with_cluster(1, &[]).await;
    let command = "doctor --min-free-disk=1000000000GiB";
    wait_for_diagnosis(
        &ctl,
        command,
        exit::UNHEALTHY,
        "disk of m0 is nearly full",
        "enlarge the volume",
    )
    .await;
    // doctor omits this line while fewer than five slow fsyncs decide the 99th percentile.
    let deadline = Instant::now() + TIMEOUT;
    while !ctl.ok(DOCTOR).await.contains("fsyncs on m0") {
        assert!(Instant::now() < deadline, "the fsyncs are not reported");
        ctl.ok("bench put --api=v3 --clients=1 --requests=100")
            .await;
    }
}

#[tokio::test]
#[ignore = "needs a mount namespace"]
async fn a_nearly_full_volume_is_named() {
    let scratch = Scratch::new();
    let script = r#"mount -t tmpfs -o size=160m tmpfs "$TMPDIR" &&
        fallocate -l 130m "$TMPDIR/filler" &&
        exec "$0" dev --json --members=1 --port=0 -- \
            --wal-segment-bytes=1MiB --disk-reserve-bytes=1MiB"#;
    let mut unshare = Command::new("unshare");
    unshare
        .args(["-rm", "sh", "-c", script, ctl_program()])
        .env("TMPDIR", scratch.join(""));
    let mut dev = Running::start(&mut unshare);
    let cluster: Value = serde_json::from_str(&dev.line().await).expect("JSON");
    let ctl = Ctl(cluster["endpoints"].as_str().expect("URLs").to_owned());
    wait_for_diagnosis(
        &ctl,
        "doctor",
        exit::UNHEALTHY,
        "disk of dev1 is nearly full",
        "enlarge the volume",
    )
    .await;
}

#[tokio::test]
async fn a_nearly_exhausted_quota_is_named() {
    let (cluster, ctl) = with_cluster(1, &["--quota-backend-bytes=1048576"]).await;
    let form = format!("value={}", "x".repeat(1_000_000));
    cluster.put(0, "/v2/keys/large", &form).await;
    wait_for_failure(&ctl, "of its 1.00 MiB quota", "--quota-backend-bytes").await;
}

#[tokio::test]
async fn guest_access_is_reported_to_root_only() {
    let (_cluster, ctl) = with_cluster(1, &[]).await;
    for command in [
        "user add root:secret",
        "user add app:secret",
        "--api v2 auth enable",
        "--api v2 -u root:secret role grant guest --rw --path /*",
    ] {
        ctl.ok(command).await;
    }
    for command in [
        "doctor",
        "status",
        "-u app:secret status",
        "--api v2 move-leader m0",
    ] {
        ctl.request_fails(command, "Insufficient credentials").await;
    }
    let doctor = format!("-u root:secret {DOCTOR}");
    wait_for_diagnosis(
        &ctl,
        &format!("{doctor} --strict"),
        exit::UNHEALTHY,
        "may read /*, write /*",
        "role revoke guest",
    )
    .await;
    ctl.ok("-u root:secret role revoke guest --rw --path /*")
        .await;
    assert!(ctl.ok(&doctor).await.contains("guests have no access"));
}

#[tokio::test]
async fn an_expiring_certificate_is_reported_over_mutual_tls() {
    let mut cluster = Cluster::new(1, &[]);
    let files = TlsFiles::new();
    let expiry = SystemTime::now() + Duration::from_secs(84 * 3600);
    files.install(
        &files
            .authority
            .sign("m0", |params| params.not_after = expiry.into()),
    );
    let ctl = Ctl(files.run_member(&mut cluster));
    files.save("client", files.authority.sign("client", |_| {}));
    let [ca, cert, key] = [("ca", "ca"), ("cert", "client-cert"), ("key", "client-key")]
        .map(|(flag, name)| files.flag(&format!("{flag}-file"), name));
    let doctor = format!("{ca} {cert} {key} {DOCTOR}");
    wait_for_diagnosis(
        &ctl,
        &doctor,
        0,
        "--cert-file of m0 expires in 3 days",
        "replace the file",
    )
    .await;
    wait_for_failure(&ctl, "cannot reach", "--ca-file").await;

    // The member keeps its loaded certificate, which a restart would lose.
    files.replace("key", &files.authority.sign("m0", |_| {}).1);
    wait_for_diagnosis(
        &ctl,
        &doctor,
        exit::UNHEALTHY,
        "--cert-file of m0 is unusable",
        "repair",
    )
    .await;
}
