//! Finds connected peers whose peer port accepts no TCP connection. Replication needs only UDP, but
//! without TCP a crash of the leader is noticed only after the election timeout.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use http::Uri;
use quorate_core::NodeId;
use quorate_runtime::Node;
use quorate_util::zones::resolvable;
use tokio::net::{TcpStream, lookup_host};
use tokio::time::{sleep, timeout};

use crate::member::Member;
use crate::sync::{lock, stopping};

/// The pause while all ports are open. Otherwise it is that of the other rehearsals.
const INTERVAL: Duration = Duration::from_secs(60);
const TIMEOUT: Duration = Duration::from_secs(3);

/// Runs until the member stops.
pub(super) async fn run(member: Arc<Member>) {
    let probing = async {
        sleep(super::INTERVAL).await;
        let mut earlier = BTreeSet::new();
        loop {
            let blocked = blocked_peers(&member.node).await;
            // One failure is no proof, because a stopping peer closes its TCP port first.
            *lock(&member.monitoring.health.tcp_blocked) = &blocked & &earlier;
            let pause = if blocked.is_empty() {
                INTERVAL
            } else {
                super::INTERVAL
            };
            earlier = blocked;
            sleep(pause).await;
        }
    };
    tokio::select! {
        () = stopping(&member.node) => {}
        () = probing => {}
    }
}

async fn blocked_peers(node: &Node) -> BTreeSet<NodeId> {
    let peers = node
        .diagnostics()
        .await
        .map(|it| it.peers)
        .unwrap_or_default();
    let (membership, mut probes) = (node.membership(), Vec::new());
    for (&id, info) in membership.members() {
        if peers.get(&id).is_some_and(|it| it.is_connected) {
            probes.push(async move { is_blocked(&info.peer_urls).await.then_some(id) });
        }
    }
    join_all(probes).await.into_iter().flatten().collect()
}

/// A URL that does not resolve has its own finding.
async fn is_blocked(urls: &[String]) -> bool {
    let mut addresses = Vec::new();
    for url in urls {
        if let Some(authority) = url.parse::<Uri>().ok().as_ref().and_then(Uri::authority) {
            let found = lookup_host(resolvable(authority.as_str())).await;
            addresses.extend(found.into_iter().flatten());
        }
    }
    for address in &addresses {
        if let Ok(Ok(_)) = timeout(TIMEOUT, TcpStream::connect(address)).await {
            return false;
        }
    }
    !addresses.is_empty()
}
