//! Tests when a leader has several appends in flight to one peer.

use quorate_core::raft::MessageBody;
use quorate_core::replica::Input;
use quorate_core::{Config, Duration};

use crate::fixtures::{millis, set};
use crate::harness::Cluster;

/// The batches of five writes that go to a distant follower, which has been silent for `silence`.
fn batches_sent_after(silence: Duration) -> usize {
    let mut cluster = Cluster::new(3);
    let [leader, peer, _] = cluster.leader_first();
    let time = millis(100);
    cluster.input(leader, Input::RoundTrip { peer, time });
    cluster.run_for(time);
    cluster.stop(peer);
    cluster.run_for(silence);
    cluster.sent.clear();
    for _ in 0..5 {
        cluster.write(leader, set("/key")).unwrap();
        cluster.run_for(millis(20));
    }
    let sent = cluster.sent.iter().filter(|it| it.to == peer);
    sent.filter(|it| is_batch(&it.message.body)).count()
}

fn is_batch(body: &MessageBody) -> bool {
    matches!(body, MessageBody::Append { entries, .. } if !entries.is_empty())
}

/// A follower whose responses are lost must fall behind, or it would not send its clients away.
#[test]
fn pipelining_to_a_peer_ends_after_an_election_timeout_without_a_response() {
    assert_eq!(batches_sent_after(Duration::ZERO), 5);
    assert_eq!(batches_sent_after(Config::default().election_timeout), 1);
}
