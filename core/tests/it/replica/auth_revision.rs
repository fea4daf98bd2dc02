//! Tests which entries raise the auth revision.

use quorate_core::store::{AuthEdit, Command, Operation, User};
use quorate_core::{Duration, NodeId};

use crate::fixtures::set;
use crate::harness::Cluster;

/// Commits an edit through `member`, and returns the revision on which all members then agree.
fn edit(cluster: &mut Cluster, member: NodeId, edit: AuthEdit) -> u64 {
    let command = Command {
        client: None,
        admitted: Some(cluster.store(member).auth().changed()),
        operation: Operation::Authorize(vec![edit]),
    };
    // An unrelated write keeps the edit's log index from directly following the previous edit's.
    cluster.write(member, set("/a")).unwrap();
    cluster.write(member, command).unwrap();
    cluster.run_for(Duration::from_secs(1));
    for id in cluster.running() {
        assert_eq!(cluster.store(id).auth(), cluster.store(member).auth());
    }
    cluster.store(member).auth().revision()
}

#[test]
fn the_token_secret_keeps_the_revision_until_the_next_change() {
    let mut cluster = Cluster::new(3);
    let [leader, follower, _] = cluster.leader_first();
    for member in [leader, follower] {
        let user = |user| AuthEdit::User("app".into(), user);
        let before = edit(&mut cluster, member, user(None));
        let secret = AuthEdit::token_secret_keeping(before, b"random");
        assert_eq!(edit(&mut cluster, member, secret), before);

        cluster.restart(follower);
        cluster.read(follower).unwrap();
        assert_eq!(cluster.store(follower).auth().revision(), before);

        // Undoing a change does not bring the revision back.
        let added = edit(&mut cluster, member, user(Some(User::default())));
        let removed = edit(&mut cluster, member, user(None));
        assert!(before < added && added < removed);
    }
}
