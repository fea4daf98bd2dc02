//! Tests that quoratectl's v2 writes and watches continue when a member fails.

use rustix::process::Signal;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy};
use tokio::net::{TcpListener, TcpStream};

use super::{Ctl, with_cluster};
use crate::support::cluster::Cluster;

#[tokio::test]
async fn watch_prints_each_event_once_while_members_are_killed_in_turn() {
    let (mut cluster, ctl) = with_cluster(3, &[]).await;
    let start = ctl.set("/start").await;
    let mut watch = ctl.spawn(&format!(
        "--api v2 watch -f -r --after-index {start} /queue"
    ));
    let mut printed = Vec::new();
    for victim in 0..3 {
        ctl.ok(&format!("mk --in-order /queue before-{victim}"))
            .await;
        printed.push((watch.line().await, watch.line().await));
        let writers = [1, 2, 3].map(|n| ctl.spawn(&format!("mk --in-order /queue {victim}-{n}")));
        cluster.kill(victim);
        for mut writer in writers {
            writer.exits(0).await;
            printed.push((watch.line().await, watch.line().await));
        }
        cluster.run_until_serving(victim).await;
    }
    let listing = ctl.json("ls --sort /queue").await;
    let stored = listing["node"]["nodes"]
        .as_array()
        .expect("keys")
        .iter()
        .map(|node| {
            let text = |field: &str| node[field].as_str().expect("a string").to_owned();
            (format!("[create] {}", text("key")), text("value"))
        });
    assert_eq!(printed, stored.collect::<Vec<_>>());
    watch.signal(Signal::INT);
    assert_eq!(watch.exits(0).await.stdout, "");
}

#[tokio::test]
async fn watch_leaves_a_frozen_member() {
    let (cluster, ctl) = with_cluster(3, &[]).await;
    let start = ctl.set("/key").await;
    let mut watch = ctl.spawn(&format!("--api v2 watch -f --after-index {start} /key"));
    ctl.ok("set /key 1").await;
    assert_eq!(watch.line().await, "1");
    cluster.pause(0).await;
    ctl.ok("set /key 2").await;
    assert_eq!(watch.line().await, "2");
}

#[tokio::test]
async fn watch_fails_rather_than_skip_events() {
    let (_cluster, ctl) = with_cluster(1, &["--history-events=2"]).await;
    let start = ctl.set("/key").await;
    for _ in 0..4 {
        ctl.set("/key").await;
    }
    ctl.request_fails(
        &format!("--api v2 watch -f --after-index {start} /key"),
        "401: ",
    )
    .await;
}

#[tokio::test]
async fn a_write_whose_response_is_lost_is_applied_once() {
    let cluster = Cluster::start(1, &[]).await;
    let member = cluster.addresses()[0];
    let relay = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let ctl = Ctl::new(&[relay.local_addr().expect("an address"), member]);
    let mut write = ctl.spawn("--timeout=30s mk --in-order /queue job");
    let (dropped, mut drops) = tokio::sync::mpsc::channel(1);
    tokio::spawn(async move {
        while let Ok((client, _)) = relay.accept().await {
            let server = TcpStream::connect(member).await.expect("a connection");
            let dropped = dropped.clone();
            tokio::spawn(async move {
                relay_until_created(client, server).await;
                let _ = dropped.send(()).await;
            });
        }
    });
    assert_eq!(write.exits(0).await.stdout, "job\n");
    assert!(drops.try_recv().is_ok(), "no response was dropped");
    assert_eq!(Ctl::new(&[member]).ok("ls /queue").await.lines().count(), 1);
}

/// Returns, closing the connection, only when the server reports a successful write.
async fn relay_until_created(client: TcpStream, server: TcpStream) {
    let (mut from_client, mut to_client) = client.into_split();
    let (mut from_server, mut to_server) = server.into_split();
    tokio::spawn(async move { copy(&mut from_client, &mut to_server).await });
    let mut buffer = [0; 4096];
    while let Ok(length @ 1..) = from_server.read(&mut buffer).await {
        if buffer.starts_with(b"HTTP/1.1 201") {
            return;
        }
        let _ = to_client.write_all(&buffer[..length]).await;
    }
    std::future::pending().await
}
