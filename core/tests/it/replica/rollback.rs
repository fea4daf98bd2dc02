//! Tests a leader that restarts on an older copy of its disk, from the same term.

use quorate_core::membership::ClusterFormat;

use crate::fixtures::{millis, path, seconds, set};
use crate::harness::{Cluster, Completion};

#[test]
fn a_restored_leader_does_not_help_to_lose_a_write_that_a_connected_member_has() {
    // The restored member notices its rollback only from cluster format 5 on, and only if it had
    // time (`wait`) to report the write as synced.
    for (format, wait, is_noticed) in [
        (ClusterFormat::V5, millis(200), true),
        (ClusterFormat::V5, millis(0), false),
        (ClusterFormat::V3, millis(200), false),
    ] {
        // Each downtime gives the elections another timing.
        for downtime in (0..3_000).step_by(300).map(millis) {
            let mut cluster = Cluster::with_format(3, format);
            let members @ [restored, _, lagging] = cluster.leader_first();
            cluster.run_for(seconds(1));
            cluster.stop(lagging);
            let copy = cluster.member(restored).disk.log.clone();
            cluster.write(restored, set("/acknowledged")).unwrap();
            cluster.run_for(wait);
            cluster.stop(restored);
            cluster.run_for(downtime);
            cluster.member(restored).disk.log = copy;
            cluster.restart(restored);
            cluster.restart(lagging);
            cluster.run_for(seconds(10));
            let rollback = cluster.replica(restored).raft().rollback();
            assert_eq!(rollback.is_some(), is_noticed, "{format:?}, {wait:?}");
            for member in members {
                let found = cluster.store(member).get(&path("/acknowledged"), false);
                assert!(found.is_ok(), "{format:?}, {wait:?}, {downtime:?}");
            }
        }
    }
}

#[test]
fn a_leader_that_crashes_before_it_has_synced_a_committed_write_still_votes() {
    let mut cluster = Cluster::new(3);
    let [crashed, _, other] = cluster.leader_first();
    cluster.member(crashed).write_completion = Completion::Manual;
    cluster.write(crashed, set("/unsynced")).unwrap();
    cluster.run_for(millis(500));
    cluster.stop(other);
    cluster.restart(crashed);
    assert_eq!(cluster.write(crashed, set("/k")), Ok(()));
    assert_eq!(cluster.replica(crashed).raft().rollback(), None);
}
