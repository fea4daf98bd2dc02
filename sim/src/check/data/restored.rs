//! Starts the cluster on which a restored store is checked.

use quorate_core::membership::{ClusterOptions, ClusterSecret};
use quorate_core::replica::Input;
use quorate_core::store::Store;
use quorate_core::store::backup::RESTORED_AT;
use quorate_core::{
    BootstrapRecord, Config, DiskId, HardState, Instant, MemberIdentity, Policy, RecoveredState,
    Replica, WriteSeq,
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
        node,
        birth: bootstrap,
        hard_state: HardState {
            term: RESTORED_AT.term,
            vote: None,
        },
        store,
        log_start: RESTORED_AT,
        entries: Vec::new(),
        persisted: WriteSeq::ZERO,
        held: None,
        seed: 0,
    };
    let options = ClusterOptions::new(ClusterSecret([1; 32]));
    let mut replica = Replica::with_cluster(config.clone(), recovered, options, Instant::default());
    let now = Instant::default() + 2 * config.election_timeout;
    replica.handle_input(now, Input::SetPolicy(Policy::production(config, 0)));
    (replica, now)
}
