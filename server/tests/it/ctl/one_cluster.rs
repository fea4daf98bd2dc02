//! Tests that a command that changes something stays on one cluster, and that this guard does not
//! get in the way.

use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::undo::respond;
use super::{Ctl, Running, with_cluster};
use crate::support::cluster::{Cluster, free_port};
use crate::support::v3::enable_auth;
use crate::support::{assert_contains, exit};

async fn cluster_id(cluster: &Cluster) -> String {
    let members = cluster.get(0, "/admin/members").await;
    let id = members.header("x-etcd-cluster-id");
    id.expect("an ID").to_owned()
}

fn has_backup_mark(cluster: &Cluster) -> bool {
    cluster.data_dir(0).join("last-snapshot").exists()
}

/// Starts a v2 command that connects, and then prompts for the new user's password.
async fn begin_user_add(ctl: &Ctl) -> Running {
    let mut running =
        Running::with_stdin(&mut ctl.command("--api v2 user add app"), Stdio::piped());
    running.line().await;
    running
}

#[tokio::test]
async fn endpoints_of_two_clusters_stop_every_change_but_no_read() {
    let clusters = [Cluster::start(1, &[]).await, Cluster::start(1, &[]).await];
    let ctl = Ctl::new(&clusters.each_ref().map(|it| it.addresses()[0]));
    let ids = [
        cluster_id(&clusters[0]).await,
        cluster_id(&clusters[1]).await,
    ];
    let before = clusters[0].wait_for_agreement().await;
    let file = clusters[0].path("backup").display().to_string();
    let saves = ["quorate", "etcd"].map(|it| format!("snapshot save --format {it} {file}"));
    let shared = [
        "lock job -- true",
        "elect job me -- true",
        "member remove m0",
        "move-leader m0",
        "user add app:secret",
        "role add app",
        "auth disable",
    ];
    let v2 = [
        &*saves[0],
        "set /a 1",
        "rm /a",
        "purge now -y",
        "limit set /a --keys 1",
        "bench put",
    ];
    let v3 = [
        &*saves[1],
        "put a 1",
        "del a",
        "compaction 1",
        "lease grant 9",
        "alarm disarm",
    ];
    for (api, lines, code) in [
        ("v2", v2, exit::FAILURE),
        ("v3", v3, exit::v3::BAD_ARGUMENTS),
    ] {
        for line in shared.iter().chain(&lines) {
            let finished = ctl.exits(&format!("--api {api} {line}"), code).await;
            for (id, cluster) in ids.iter().zip(&clusters) {
                let name = format!("{id} at http://{}", cluster.addresses()[0]);
                assert_contains(&finished.stderr, &name);
            }
        }
    }
    assert_eq!(clusters[0].wait_for_agreement().await, before);
    assert!(!clusters.iter().any(has_backup_mark));
    for line in [
        "ls",
        "--api v3 get a",
        "member list",
        "limit list",
        "du",
        "endpoint health",
    ] {
        ctl.ok(line).await;
    }
}

#[tokio::test]
async fn a_user_without_root_or_v2_is_guarded_and_gets_past_dead_and_hung_endpoints() {
    let mut clusters = [(); 2].map(|()| Cluster::new(1, &["--enable-v2=false"]));
    for cluster in &mut clusters {
        cluster.run(0);
        cluster.wait_for_health(0).await;
        enable_auth(cluster.addresses()[0], "app", ["READWRITE", "a", "b"]).await;
    }
    let addresses = clusters.each_ref().map(|it| it.addresses()[0]);
    let put = "--user app:secret put a 1";
    let code = exit::v3::BAD_ARGUMENTS;
    Ctl::new(&addresses).fails(put, code, "two clusters").await;

    clusters[1].pause(0).await;
    let [live, hung] = addresses;
    let ctl = Ctl(format!(
        "https://{live},{}",
        Ctl::new(&[free_port(), hung, live]).0
    ));
    ctl.ok(put).await;
    ctl.ok("--user root:secret limit set a --keys 5").await;
}

#[tokio::test]
async fn a_backup_marks_no_other_cluster_at_an_advertised_url() {
    let other = Cluster::start(1, &[]).await;
    let advertise = format!("--advertise-client-urls=http://{}", other.addresses()[0]);
    let (own, ctl) = with_cluster(1, &[&advertise]).await;
    assert_contains(
        &ctl.ok("member list").await,
        &other.addresses()[0].to_string(),
    );
    let save = format!("snapshot save {}", own.path("backup").display());
    ctl.ok(&save).await;
    assert_eq!([&own, &other].map(has_backup_mark), [true, false]);
}

#[tokio::test]
async fn neither_a_failover_nor_a_new_connection_reaches_another_cluster() {
    let (mut own, only_own) = with_cluster(1, &[]).await;
    let (mut other, only_other) = with_cluster(1, &[]).await;
    other.kill(0);
    let both = Ctl::new(&[own.addresses(), other.addresses()].concat());
    let (mut failing_over, mut waiting) =
        (begin_user_add(&both).await, begin_user_add(&only_own).await);
    let lease = only_own.ok("lease grant 12").await;
    let lease = lease.split(' ').nth(1).expect("an ID");
    let mut renewing = only_own.spawn(&format!("lease keep-alive {lease}"));
    renewing.line().await;
    own.wipe(0);
    other.run(0);
    other.leader().await;
    respond(&mut failing_over, "secret\n").await;
    failing_over.fails(exit::FAILURE, "two clusters").await;

    own.run_with(0, &["--initial-cluster-token=new"]);
    own.leader().await;
    // An endpoint's ID is trusted for a second.
    sleep(Duration::from_secs(1)).await;
    respond(&mut waiting, "secret\n").await;
    for mut running in [waiting, renewing] {
        assert_contains(&running.finish().await.stderr, "two clusters");
    }
    for ctl in [only_own, only_other] {
        assert_eq!(ctl.ok("--api v3 user list").await, "");
    }
}

#[tokio::test]
async fn one_endpoint_costs_no_request() {
    let (cluster, ctl) = with_cluster(1, &[]).await;
    ctl.ok("--api v3 lock job -- true").await;
    let labels =
        r#"grpc_method="MemberList",grpc_service="etcdserverpb.Cluster",grpc_type="unary""#;
    let listings = format!("grpc_server_started_total{{{labels}}}");
    assert_eq!(cluster.metric_value(0, &listings).await, "0");

    let relay = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let ctl = Ctl::new(&[relay.local_addr().expect("an address")]);
    let (member, (sent, mut received)) = (cluster.addresses()[0], mpsc::unbounded_channel());
    tokio::spawn(async move {
        while let Ok((client, _)) = relay.accept().await {
            let server = TcpStream::connect(member).await.expect("a connection");
            let (mut from_client, mut to_client) = client.into_split();
            let (mut from_server, mut to_server) = server.into_split();
            tokio::spawn(async move { copy(&mut from_server, &mut to_client).await });
            let (sent, mut buffer) = (sent.clone(), [0; 4096]);
            tokio::spawn(async move {
                while let Ok(length @ 1..) = from_client.read(&mut buffer).await {
                    let _ = sent.send(String::from_utf8_lossy(&buffer[..length]).into_owned());
                    let _ = to_server.write_all(&buffer[..length]).await;
                }
            });
        }
    });
    ctl.ok("set /a 1").await;
    let requests = String::from_iter(std::iter::from_fn(|| received.try_recv().ok()));
    assert_eq!(requests.matches(" HTTP/1.1\r\n").count(), 2, "{requests}");
}
