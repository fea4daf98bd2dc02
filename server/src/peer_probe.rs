//! Tells a member without a leader which of its peers are not running.
//!
//! A member without a leader normally sends its clients to other members. That is pointless if so
//! many peers are down that no majority can exist elsewhere. Peers talk over QUIC, where a dead
//! process looks like a partition, so a peer counts as down if all its URLs refuse a TCP
//! connection.

use std::io::ErrorKind;
use std::time::Duration;

use futures_util::future::join_all;
use http::Uri;
use quorate_core::NodeId;
use quorate_runtime::Node;
use quorate_util::zones::resolvable;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::sync::stopping;

const CONNECT_TIMEOUT: Duration = Duration::from_millis(250);
const INTERVAL: Duration = Duration::from_millis(500);

pub(crate) async fn run(node: Node) {
    let mut leader = node.leader_changes();
    let probing = async {
        while leader.wait_for(Option::is_none).await.is_ok() {
            probe(&node).await;
            sleep(INTERVAL).await;
        }
    };
    tokio::select! {
        () = stopping(&node) => {}
        () = probing => {}
    }
}

async fn probe(node: &Node) {
    let Ok(view) = node.view().await else {
        return;
    };
    let membership = node.membership();
    let peers = membership.members().iter();
    let probes = peers
        .filter(|&(&id, _)| id != node.id())
        .map(|(&id, peer)| {
            // The peer port's TCP listener is optional, so the client ports must refuse too.
            let published = view.members.get(&id);
            let client_urls = published.into_iter().flat_map(|it| &it.client_urls);
            refuses_all(id, peer.peer_urls.iter().chain(client_urls).collect())
        });
    node.report_peers_down(join_all(probes).await.into_iter().flatten().collect());
}

async fn refuses_all(peer: NodeId, urls: Vec<&String>) -> Option<NodeId> {
    for url in urls {
        let uri = url.parse::<Uri>().ok().filter(|uri| uri.port().is_some());
        // A Unix socket cannot be probed from here.
        if let Some(authority) = uri.as_ref().and_then(Uri::authority) {
            let address = resolvable(authority.as_str());
            let attempt = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
            if !matches!(attempt, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused) {
                return None;
            }
        }
    }
    Some(peer)
}
