//! Rehearses what a restart or a new client would need, and records the obstacles for the health
//! checks. The peer transport does the same for its connections.

mod client_urls;
mod peer_ports;
mod restart;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use quorate_health::status::{Obstacle, ObstacleKind};
use quorate_util::task::{spawn, spawn_blocking};
use tokio::time::timeout;

use crate::admission::Budget;
use crate::config::Settings;
use crate::member::Member;
use crate::sync::{lock, stopping};
use client_urls::ClientUrls;
use restart::Restart;

const INTERVAL: Duration = Duration::from_secs(5);

/// Near the limit on connections, one of our own could evict a client's.
const FREE_CONNECTIONS_MIN: usize = 64;

/// Runs until the member stops.
pub(crate) async fn run(member: Arc<Member>, budget: Arc<Budget>, settings: Settings) {
    spawn(peer_ports::run(Arc::clone(&member)));
    let mut shutdown = pin!(stopping(&member.node));
    let Ok(mut rehearsal) = spawn_blocking(move || Rehearsal::new(settings)).await else {
        return;
    };
    loop {
        let may_connect = budget.free_slots() >= FREE_CONNECTIONS_MIN && budget.is_plentiful();
        let step = spawn_blocking(move || (rehearsal.obstacles(may_connect), rehearsal));
        let Ok((mut obstacles, returned)) = step.await else {
            return;
        };
        rehearsal = returned;
        // The advertised URLs may lead to etcd, and `move status` checks them.
        if member.node.auth().move_state().is_some() {
            obstacles.retain(|it| it.kind != ObstacleKind::ClientUrl);
        }
        *lock(&member.monitoring.health.obstacles) = obstacles;
        if timeout(INTERVAL, &mut shutdown).await.is_ok() {
            return;
        }
    }
}

struct Rehearsal {
    client_urls: ClientUrls,
    restart: Restart,
}

impl Rehearsal {
    fn new(settings: Settings) -> Self {
        Self {
            client_urls: ClientUrls::new(&settings),
            restart: Restart::new(settings),
        }
    }

    #[inline(never)] // `benches/instructions.py` finds periodic work by name.
    fn obstacles(&mut self, may_connect: bool) -> Vec<Obstacle> {
        let mut obstacles = self.restart.obstacles();
        obstacles.extend(self.client_urls.obstacles(may_connect));
        obstacles
    }
}
