//! States in which every request succeeds, but the next restart or some client would fail.

use std::fs;
use std::time::Duration;

use tokio::net::TcpSocket;
use tokio::time::sleep;

use crate::support::assert_contains;
use crate::support::authority::{Authority, expired};
use crate::support::cluster::Cluster;
use crate::support::ctl::{Ctl, with_cluster};
use crate::support::tls_files::TlsFiles;

/// These findings take seconds to appear, and each run of quoratectl costs CPU time.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn doctor(ctl: &Ctl, flags: &str) -> String {
    sleep(POLL_INTERVAL).await;
    let line = format!("doctor --min-free-disk=0 {flags}");
    ctl.spawn(line.trim_end()).finish().await.stdout
}

pub(super) async fn await_finding(cluster: &Cluster, ctl: &Ctl, text: &str) {
    cluster
        .eventually(text, async || doctor(ctl, "").await.contains(text))
        .await;
}

#[tokio::test]
async fn a_peer_certificate_from_the_wrong_ca_is_found_while_the_connections_last() {
    let (mut cluster, files) = (Cluster::new(2, &[]).with_https_peers(), TlsFiles::new());
    for (member, name) in ["a", "b"].into_iter().enumerate() {
        let (cert, key) = files.save(name, files.authority.sign(name, |_| {}));
        let flags = vec![
            format!("--peer-cert-file={}", cert.display()),
            format!("--peer-key-file={}", key.display()),
            files.flag("peer-trusted-ca-file", "ca"),
        ];
        cluster.set_flags(member, flags);
        cluster.run(member);
    }
    cluster.leader().await;
    let ctl = Ctl::new(&cluster.addresses());
    files.save("a", Authority::new("wrong").sign("a", |_| {}));
    await_finding(
        &cluster,
        &ctl,
        "FAIL  restart: m0 could not connect to m1 again",
    )
    .await;
    ctl.ok("put a 1").await;
    files.save("a", files.authority.sign("a", |_| {}));
    cluster
        .eventually("the repair", async || {
            !doctor(&ctl, "").await.contains("restart: ")
        })
        .await;
}

#[tokio::test]
async fn differing_settings_and_edits_of_the_configuration_file_are_reported() {
    let mut cluster = Cluster::new(2, &[]);
    let file = cluster.path("private.yaml");
    fs::write(&file, "enable-ui: false\ncheckpoint-interval: 300s").expect("written");
    cluster.run_with(0, &[&format!("--config-file={}", file.display())]);
    cluster.run(1);
    let ctl = Ctl::new(&cluster.addresses());
    await_finding(
        &cluster,
        &ctl,
        "note  settings: --enable-ui differs: false on m0",
    )
    .await;
    assert_eq!(doctor(&ctl, "").await.matches(" differs: ").count(), 1);
    for (edit, finding) in [
        (
            "force-new-cluster: true",
            "WARN  restart: m0 may not rejoin",
        ),
        (
            "audit-log-file: /missing/audit",
            "m0 could not start again: /missing/audit",
        ),
        ("enable-ui: [", "private.yaml"),
    ] {
        fs::write(&file, edit).expect("written");
        await_finding(&cluster, &ctl, finding).await;
    }
    let public = cluster.get(1, "/admin/health?members=all").await.body;
    assert_contains(&public, "m0 could not start again");
    assert!(!public.contains("private.yaml"), "{public}");
}

#[tokio::test]
async fn a_stuck_watch_is_named_with_the_limit() {
    let (cluster, ctl) = with_cluster(1, &["--history-events=2"]).await;
    for _ in 0..10 {
        ctl.ok("put /busy 1").await;
    }
    let are_named = async || {
        ctl.spawn("watch /a --rev 2").finish().await;
        cluster.get(0, "/v2/keys/a?wait=true&waitIndex=2").await;
        let text = "2, dropped by a compaction or --history-events=2";
        doctor(&ctl, "").await.matches(text).count() == 2
    };
    cluster
        .eventually("a finding for each API", are_named)
        .await;
    assert_contains(&doctor(&ctl, "").await, "WARN  clients: 127.0.0.1 keeps");
}

#[tokio::test]
async fn a_refused_certificate_is_a_warning_only_if_the_trusted_ca_has_issued_it() {
    let (mut cluster, files) = (Cluster::new(1, &[]), TlsFiles::new());
    let ctl = Ctl(format!("https://{}", cluster.addresses()[0]));
    let mut flags = files.flags(&[&files.flag("trusted-ca-file", "ca")]);
    flags.extend(["listen", "advertise"].map(|it| format!("--{it}-client-urls={}", ctl.0)));
    cluster.set_flags(0, flags);
    cluster.run(0);
    let [stranger, alice, root] = [
        (
            "stranger",
            Authority::new("other").sign("stranger", expired),
        ),
        ("alice", files.authority.sign("alice", expired)),
        ("root", files.authority.sign("root", |_| {})),
    ]
    .map(|(name, pair)| {
        let (cert, key) = files.save(name, pair);
        format!(
            "--insecure-skip-tls-verify --cert={} --key={}",
            cert.display(),
            key.display()
        )
    });
    let is_reported = async || {
        for client in [&stranger, &alice] {
            ctl.spawn(&format!("ls {client}")).finish().await;
        }
        doctor(&ctl, &root)
            .await
            .contains("refusing the certificate of \"alice\"")
    };
    cluster.eventually("the refusals", is_reported).await;
    assert!(!doctor(&ctl, &root).await.contains("stranger"));

    files.install(&Authority::new("wrong").sign("m0", |_| {}));
    let is_reported = async || {
        doctor(&ctl, &root)
            .await
            .contains("no longer passes a handshake")
    };
    cluster
        .eventually("the member's own certificate", is_reported)
        .await;
}

#[tokio::test]
async fn a_crash_loop_is_a_finding_and_the_events_name_no_key() {
    let (mut cluster, ctl) = with_cluster(3, &[]).await;
    ctl.ok("put /private/key 1").await;
    ctl.ok("limit set /private/ --keys 1").await;
    for _ in 0..3 {
        cluster.kill(0);
        cluster.run_until_serving(0).await;
    }
    cluster.shut_down(0).await;
    ctl.warns("events", "the events of m0 are missing").await;
    cluster.run_until_serving(0).await;
    await_finding(&cluster, &ctl, "m0 has had 3 unclean stops").await;
    let is_recorded = async || has_event(&ctl, "finding   limits: rule").await;
    cluster.eventually("a finding", is_recorded).await;
    let events = ctl.ok("events").await;
    for (text, count) in [
        ("m0   crash", 3),
        ("m0   stop", 1),
        ("are m0, m1, m2", 1),
        ("private", 0),
    ] {
        assert_eq!(events.matches(text).count(), count, "{text}: {events}");
    }
    assert_contains(&events, " leads term ");
    ctl.ok("del /private/key").await;
    let is_cleared = async || has_event(&ctl, "cleared   limits: rule").await;
    cluster.eventually("its end", is_cleared).await;
}

#[tokio::test]
async fn top_shows_the_leader_and_the_share_of_failed_calls() {
    let (_cluster, ctl) = with_cluster(1, &[]).await;
    ctl.ok("limit set /a/ --keys 1").await;
    ctl.ok("put /a/1 1").await;
    assert_contains(&ctl.ok("top").await, "Leader: m0. Errors: 0.0%.");
    ctl.rejects("put /a/2 1", "space exceeded").await;
    assert!(!ctl.ok("top").await.contains("Errors: 0.0%"));
}

#[tokio::test]
async fn seconds_of_history_are_a_note() {
    let (cluster, ctl) = with_cluster(1, &["--history-events=4"]).await;
    ctl.ok("put /busy 1").await;
    assert!(!doctor(&ctl, "").await.contains("history:"));
    let is_noted = async || {
        ctl.ok("put /busy 1").await;
        doctor(&ctl, "")
            .await
            .contains("note  history: history reaches back less than")
    };
    cluster.eventually("a note", is_noted).await;
    assert_contains(&doctor(&ctl, "").await, "--history-events=4");
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_log_on_tmpfs_is_a_note() {
    let memory = tempfile::tempdir_in("/dev/shm").expect("a directory");
    let flag = format!("--wal-dir={}", memory.path().display());
    let (cluster, ctl) = with_cluster(1, &[&flag]).await;
    await_finding(
        &cluster,
        &ctl,
        "note  disk: the data or the log of m0 is on tmpfs",
    )
    .await;
}

#[tokio::test]
async fn a_peer_port_without_tcp_is_a_note_until_it_opens() {
    let mut cluster = Cluster::new(2, &[]);
    // A socket that is bound but does not listen refuses connections, as a firewall may.
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.set_reuseaddr(true).expect("an option");
    socket.bind(cluster.peer_address(1)).expect("a free port");
    socket.set_reuseaddr(false).expect("an option");
    cluster.run_all();
    let ctl = Ctl::new(&cluster.addresses());
    await_finding(
        &cluster,
        &ctl,
        "note  peers: m0 cannot reach the peer port of m1",
    )
    .await;
    socket.set_reuseaddr(true).expect("an option");
    let _listener = socket.listen(64).expect("a listener");
    let is_cleared = async || !doctor(&ctl, "").await.contains("over TCP");
    cluster.eventually("its end", is_cleared).await;
}

async fn has_event(ctl: &Ctl, text: &str) -> bool {
    sleep(POLL_INTERVAL).await;
    ctl.ok("events").await.contains(text)
}
