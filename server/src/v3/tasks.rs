//! The background work of the v3 API, which ends when the member begins to shut down.

use std::sync::Arc;

use tokio::time::timeout;

use super::api::{Api, Availability};
use super::history_monitor;
use crate::auth::guests::warn_about_guests;
use crate::auth::void_grants::remove_void_grants;
use crate::sync::stopping;

pub(super) async fn run(api: Arc<Api>, serves_v2: bool) {
    let guests = async {
        if serves_v2 {
            warn_about_guests(&api.member.node).await;
        }
    };
    let work = async {
        tokio::join!(
            guests,
            remove_void_grants(&api.member.node),
            track_leader(&api),
            api.member.node.report_unread_events(),
            history_monitor::run(&api)
        )
    };
    tokio::select! {
        () = stopping(&api.member.node) => {}
        _ = work => {}
    }
    api.availability.send_replace(Availability::Stopping);
}

/// Publishes a lasting loss of the leader. An ordinary election does not end streams.
async fn track_leader(api: &Api) {
    let mut leader = api.leader.clone();
    while leader.wait_for(Option::is_none).await.is_ok() {
        let elected = timeout(3 * api.election_timeout, leader.changed());
        if elected.await.is_err() {
            api.availability.send_replace(Availability::Leaderless);
            let _ = leader.changed().await;
            api.availability.send_replace(Availability::Serving);
        }
    }
}
