//! Starts the cluster on which a restored store is checked.

use quorate_core::membership::{ClusterOptions, ClusterSecret};
use quorate_core::store::Store;
use quorate_core::store::backup::RESTORED_AT;
use quorate_core::{
    BootstrapRecord, Config, DiskId, HardState, Instant, MemberIdentity, RecoveredState, Replica,
};

/// Starts a new cluster of one member on a restored store, and returns its time too.
pub(super) fn start_restored(store: Store, config: &Config) -> (Replica, Instant) {
    let initial_member = MemberIdentity {
        name: "restored".to_owned(),
        peer_urls: vec!["http://restored:2380".to_owned()],
        disk: DiskId(1),
        key: [0; 32],
    };
    let bootstrap = BootstrapRecord::new("restored".to_owned(), vec![initial_member]);
    let (node, _) = bootstrap.nodes().next().expect("it has a member");
    let recovered = RecoveredState {
        hard_state: HardState {
            term: RESTORED_AT.term,
            vote: None,
        },
        store,
        log_start: RESTORED_AT,
        ..RecoveredState::empty(bootstrap, node, 0)
    };
    let options = ClusterOptions::new(ClusterSecret([1; 32]));
    let builder = Replica::builder(recovered, options).config(config.clone());
    let started = Instant::default();
    (
        builder.start(started),
        started + 2 * config.election_timeout,
    )
}
