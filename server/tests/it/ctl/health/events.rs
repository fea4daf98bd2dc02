//! `quoratectl events` after a restore and during an upgrade.

use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;

use crate::support::assert_contains;
use crate::support::cluster::Cluster;
use crate::support::ctl::{Ctl, with_cluster};

#[tokio::test]
async fn a_restore_is_listed_once_and_since_hides_older_events() {
    let mut cluster = Cluster::new(1, &[]);
    cluster.restore_key(0, "/k", "1");
    cluster.run_until_serving(0).await;
    cluster.shut_down(0).await;
    cluster.run_until_serving(0).await;
    let ctl = Ctl::new(&cluster.addresses());
    for (since, count) in [("1h", 1), ("2001-01-01T00:00:00Z", 1), ("0s", 0)] {
        let events = ctl.ok(&format!("events --since {since}")).await;
        assert_eq!(
            events.matches("restore   cluster").count(),
            count,
            "{events}"
        );
    }
    ctl.rejects("events --since 5", "a duration such as 2h")
        .await;
}

#[tokio::test]
async fn an_endpoint_without_the_route_leads_to_an_upgraded_member() {
    let (cluster, _) = with_cluster(1, &[]).await;
    let members = cluster.get(0, "/v2/members").await.body;
    let older = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let ctl = Ctl::new(&[older.local_addr().expect("an address")]);
    tokio::spawn(serve_only_members(older, members));
    assert_contains(&ctl.ok("events").await, "m0  start");
}

async fn serve_only_members(listener: TcpListener, members: String) -> std::io::Result<()> {
    loop {
        let (mut stream, mut head) = (BufReader::new(listener.accept().await?.0), String::new());
        while stream.read_line(&mut head).await? > "\r\n".len() {}
        let status = if head.starts_with("GET /v2/members") {
            200
        } else {
            404
        };
        let response = format!("HTTP/1.1 {status} \r\nConnection: close\r\n\r\n{members}");
        stream.write_all(response.as_bytes()).await?;
    }
}
