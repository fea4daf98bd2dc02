//! Snapshots as seen by one member, either the leader or the lagging follower.

use quorate_core::raft::{AppendOutcome, Entry, MessageBody, Payload};
use quorate_core::store::{Content, Filter, Operation, Path, Store};
use quorate_core::{
    Config, EndReason, Index, Input, LogId, NodeId, Output, RequestError, RequestId, V2Index,
    WatchId,
};

use crate::peers::{World, append, entry, id, set};

/// The store of a leader that has applied `entries` commands of term 1.
fn store(entries: u64) -> Box<Store> {
    let mut store = Store::new();
    for index in 1..=entries {
        let Entry { id, stamp, payload } = entry(index, 1);
        let Payload::Command(command) = payload else {
            unreachable!("only commands");
        };
        store.apply(id, stamp, &command).expect("a set succeeds");
    }
    let configuration = World::open(3, |_| {}).bootstrap.configuration();
    store.reconfigure(
        id(entries + 1, 1),
        entry(entries + 1, 1).stamp,
        &configuration.into(),
    );
    Box::new(store)
}

/// Member 0 of three, which follows member 1 in term 1 and has applied two entries.
fn follower() -> World {
    let mut world = World::open(3, |_| {});
    let entries = vec![entry(1, 1), entry(2, 1)];
    world.receive(1, 1, append(LogId::ZERO, entries, 2));
    world.poll();
    world.outputs.clear();
    world
}

fn dropped(world: &World) -> Vec<LogId> {
    let outputs = world.outputs.iter().filter_map(|output| {
        let Output::DropSnapshot { last } = output else {
            return None;
        };
        Some(*last)
    });
    outputs.collect()
}

fn acknowledged(world: &World) -> Option<Index> {
    let outcomes = world.sent().filter_map(|message| {
        let MessageBody::AppendReply { outcome, .. } = &message.body else {
            return None;
        };
        Some(outcome)
    });
    match outcomes.last()? {
        AppendOutcome::Matched { through } => Some(*through),
        AppendOutcome::Conflict { .. } | AppendOutcome::Repairing { .. } => None,
    }
}

#[test]
fn a_snapshot_replaces_store_and_log() {
    let mut world = follower();
    world.disk = false;
    let received = store(8);
    let hash = received.hash();
    world.step(Input::SnapshotReceived { store: received });
    world.poll();
    let status = world.replica.status();
    assert_eq!(
        (status.applied, status.last, status.first),
        (id(9, 1), id(9, 1), Index(10))
    );
    assert_eq!(status.state_hash, hash);
    let write = world.writes().last().expect("a write was emitted").clone();
    assert_eq!((write.install, write.entries.len()), (Some(id(9, 1)), 0));
    assert_eq!(acknowledged(&world), None, "before the disk has it");

    world.step(Input::Persisted { through: write.seq });
    world.poll();
    assert_eq!(acknowledged(&world), Some(Index(9)));
    world.receive(1, 1, append(id(9, 1), vec![entry(10, 1)], 10));
    world.poll();
    assert_eq!(world.replica.status().applied, id(10, 1));
    assert_eq!(dropped(&world), []);
}

/// A cluster whose configuration never changed has none in its log.
#[test]
fn without_a_configuration_in_the_log_the_initial_members_vote() {
    let mut world = follower();
    let mut received = Store::new();
    for index in 1..=8 {
        received.skip(id(index, 1), entry(index, 1).stamp);
    }
    let initial_members = world.bootstrap.configuration();
    world.step(Input::SnapshotReceived {
        store: Box::new(received),
    });
    world.poll();
    let status = world.replica.status();
    assert_eq!(
        (status.applied, status.configuration),
        (id(8, 1), initial_members)
    );
}

/// Entries after a snapshot may arrive before it is on disk; they are written after it.
#[test]
fn later_entries_are_written_after_the_snapshot() {
    let mut world = follower();
    world.disk = false;
    world.receive(1, 1, append(id(2, 1), vec![entry(3, 1)], 2));
    world.poll();
    world.step(Input::SnapshotReceived { store: store(8) });
    world.poll();
    world.receive(1, 1, append(id(9, 1), vec![entry(10, 1)], 10));
    world.poll();
    let shown = |world: &World| {
        let last = world.writes().last().expect("a write");
        (last.seq, last.install, last.entries.len())
    };
    let first = shown(&world).0;
    assert_eq!(shown(&world), (first, None, 1), "one at a time");
    for expected in [
        (first.next(), Some(id(9, 1)), 0),
        (first.next().next(), None, 1),
    ] {
        let through = shown(&world).0;
        world.step(Input::Persisted { through });
        world.poll();
        assert_eq!(shown(&world), expected);
        assert!(acknowledged(&world).is_none_or(|index| index <= Index(9)));
    }
}

#[test]
fn a_snapshot_that_is_not_ahead_is_dropped() {
    let mut world = follower();
    world.step(Input::SnapshotReceived { store: store(1) });
    world.poll();
    assert_eq!(dropped(&world), [id(2, 1)]);
    assert_eq!(world.replica.status().applied, id(2, 1));
    assert_eq!(world.writes().count(), 0);
}

/// Raft figure 13, step 6: the log holds all its entries, but did not know them to be committed.
#[test]
fn a_snapshot_that_the_log_contains_commits_it() {
    let mut world = follower();
    let entries = (3..=9).map(|index| entry(index, 1)).collect();
    world.receive(1, 1, append(id(2, 1), entries, 2));
    world.poll();
    world.step(Input::SnapshotReceived { store: store(5) });
    world.poll();
    let status = world.replica.status();
    assert_eq!((status.applied, status.last), (id(6, 1), id(9, 1)));
    assert_eq!(dropped(&world), [id(6, 1)]);
}

/// Uncommitted entries from another leader are discarded.
#[test]
fn a_snapshot_replaces_conflicting_entries() {
    let mut world = World::open(3, |_| {});
    let entries = vec![entry(1, 1), entry(2, 1)];
    world.receive(1, 1, append(LogId::ZERO, entries, 2));
    let other = (3..=20).map(|index| entry(index, 2)).collect();
    world.receive(2, 2, append(id(2, 1), other, 2));
    world.poll();
    world.step(Input::SnapshotReceived { store: store(8) });
    world.poll();
    let status = world.replica.status();
    assert_eq!((status.applied, status.last), (id(9, 1), id(9, 1)));
    assert_eq!(status.persisted, Index(9));
}

/// The tables on disk must not mix the checkpoint and the snapshot.
#[test]
fn a_snapshot_waits_for_the_checkpoint_in_flight() {
    let mut world = follower();
    world.now = world.now + Config::default().checkpoint_interval;
    let mut changes = None;
    while let Some(output) = world.replica.poll(world.now) {
        if let Output::Checkpoint(taken) = output {
            changes = Some(taken);
        }
    }
    let applied = changes.expect("a checkpoint is due").applied;
    world.step(Input::SnapshotReceived { store: store(8) });
    world.poll();
    assert_eq!(world.replica.status().applied, id(2, 1));
    world.step(Input::Checkpointed { applied });
    world.poll();
    assert_eq!(world.replica.status().applied, id(9, 1));
}

/// Property W10: after a snapshot, a watch continues from the snapshot's history.
#[test]
fn watches_go_on_with_the_history_of_the_snapshot() {
    let mut world = follower();
    let filter = Filter {
        path: Path::root(),
        recursive: true,
    };
    world.step(Input::Watch {
        watch: WatchId(1),
        filter,
        since: None,
        credit: 100,
    });
    world.poll();
    world.step(Input::SnapshotReceived { store: store(8) });
    world.poll();
    let is_end = |output: &Output| matches!(output, Output::WatchEnd { .. });
    assert!(!world.outputs.iter().any(is_end));
    let events = world.outputs.iter().filter_map(|output| {
        let Output::Notify { event, .. } = output else {
            return None;
        };
        Some(event.id.index())
    });
    let expected: Vec<_> = (3..=8).map(V2Index).collect();
    assert_eq!(events.collect::<Vec<_>>(), expected);
}

/// The watch ends explicitly if the snapshot's history does not reach back far enough.
#[test]
fn a_watch_that_the_snapshot_has_no_history_for_is_ended() {
    use quorate_core::store::{Command, Operation, Settings};

    let mut world = follower();
    let filter = Filter {
        path: Path::root(),
        recursive: true,
    };
    world.step(Input::Watch {
        watch: WatchId(1),
        filter,
        since: None,
        credit: 100,
    });
    world.poll();
    let mut short = store(8);
    let settings = Settings {
        history_events: 2,
        ..Settings::default()
    };
    let operation = Operation::Configure(settings);
    let command = Command {
        client: None,
        admitted: None,
        operation,
    };
    for index in 10..30 {
        let stamp = entry(index, 1).stamp;
        short
            .apply(id(index, 1), stamp, &command)
            .expect("no refusal");
    }
    let oldest = short.oldest();
    assert!(oldest > V2Index(3), "history was cut");
    world.step(Input::SnapshotReceived { store: short });
    world.poll();
    let ended = world.outputs.iter().find_map(|output| {
        let Output::WatchEnd { reason, resume, .. } = output else {
            return None;
        };
        Some((*reason, *resume))
    });
    assert_eq!(ended, Some((EndReason::Cleared { oldest }, V2Index(3))));
}

/// A deposed leader cannot tell whether its proposal is in the snapshot.
#[test]
fn a_snapshot_hides_the_outcome_of_a_proposal() {
    let mut world = World::leader();
    world.propose(1, set("/mine", None));
    world.poll();
    world.receive(2, 2, append(id(40, 2), vec![], 0));
    world.poll();
    world.step(Input::SnapshotReceived { store: store(8) });
    world.poll();
    let replies: Vec<_> = world.replies().collect();
    assert_eq!(replies, [(RequestId(1), Err(&RequestError::Dropped))]);
}

/// A proposal with a request ID is forwarded again. It may be in the snapshot, so a client that
/// stops waiting must get an unknown outcome.
#[test]
fn a_snapshot_hides_the_outcome_of_a_proposal_with_an_id() {
    use quorate_core::store::{ClientRequest, Command};

    for stops in [false, true] {
        let mut world = World::leader();
        let client = Some(ClientRequest::Opaque("id".into()));
        let command = Command {
            client,
            admitted: None,
            ..set("/mine", None)
        };
        world.propose(1, command);
        world.poll();
        // There is no leader to forward it to.
        world.receive(2, 2, MessageBody::PreVoteReply { granted: false });
        world.poll();
        world.step(Input::SnapshotReceived { store: store(8) });
        world.poll();
        assert_eq!((world.replies().count(), world.passed_on().len()), (0, 0));
        if stops {
            world.step(Input::Shutdown);
            world.now = world.now + 2 * Config::default().election_timeout;
            world.step(Input::Deadline);
        } else {
            let request = RequestId(1);
            world.step(Input::Cancel { request });
        }
        world.poll();
        let replies: Vec<_> = world.replies().collect();
        assert_eq!(replies, [(RequestId(1), Err(&RequestError::Dropped))]);
    }
}

/// A leader whose log begins after what member 2 has.
fn leader_with_lagging_follower() -> (World, NodeId) {
    let mut world = World::open(3, |opening| {
        for index in 1..=50 {
            opening.store.skip(id(index, 1), entry(index, 1).stamp);
        }
        opening.log_start = id(50, 1);
        opening.hard_state.term = quorate_core::Term(1);
    });
    world.elect(&[1], 2);
    world.matched(1, 2, 51);
    lag(&mut world);
    let lagging_follower = world.node(2);
    (world, lagging_follower)
}

/// Member 2 reports how far its log reaches.
fn lag(world: &mut World) {
    let outcome = AppendOutcome::Conflict {
        refused: Index(50),
        hint: id(3, 1),
    };
    world.receive(2, 2, MessageBody::AppendReply { outcome, round: 0 });
    world.poll();
}

fn snapshots_sent(world: &World) -> usize {
    let is_sent = |output: &&Output| matches!(output, Output::SendSnapshot { .. });
    world.outputs.iter().filter(is_sent).count()
}

fn heartbeat(world: &mut World) {
    world.now = world.now + Config::default().heartbeat_interval;
    world.step(Input::Deadline);
    let outcome = AppendOutcome::Matched { through: Index(51) };
    world.receive(1, 2, MessageBody::AppendReply { outcome, round: 0 });
    world.poll();
}

#[test]
fn a_lagging_follower_gets_a_second_snapshot_only_after_a_failure() {
    let (mut world, lagging_follower) = leader_with_lagging_follower();
    assert_eq!(snapshots_sent(&world), 1);
    let (to, last) = (lagging_follower, id(50, 1));
    world.step(Input::SnapshotStarted { to, last });
    heartbeat(&mut world);
    lag(&mut world);
    assert_eq!(snapshots_sent(&world), 1, "one at a time");
    world.step(Input::SnapshotSent {
        to,
        last,
        delivered: false,
    });
    for _ in 0..3 {
        heartbeat(&mut world);
        assert_eq!(snapshots_sent(&world), 1, "it may be down");
    }
    lag(&mut world);
    assert_eq!(snapshots_sent(&world), 2);
}

#[test]
fn a_late_response_causes_no_second_snapshot() {
    let (mut world, _) = leader_with_lagging_follower();
    world.matched(2, 2, 3);
    heartbeat(&mut world);
    lag(&mut world);
    assert_eq!(snapshots_sent(&world), 1);
}

#[test]
fn replication_continues_after_a_snapshot() {
    let (mut world, lagging_follower) = leader_with_lagging_follower();
    let (to, last) = (lagging_follower, id(50, 1));
    world.step(Input::SnapshotStarted { to, last });
    world.step(Input::SnapshotSent {
        to,
        last,
        delivered: true,
    });
    world.outputs.clear();
    world.poll();
    let append = world.outputs.iter().find_map(|output| {
        let Output::Send { to, message } = output else {
            return None;
        };
        (*to == lagging_follower).then_some(&message.body)
    });
    let Some(MessageBody::Append {
        previous, entries, ..
    }) = append
    else {
        panic!("not an append: {append:?}");
    };
    assert_eq!((*previous, entries.len()), (id(50, 1), 1));
    assert_eq!(snapshots_sent(&world), 0);
}

/// Commits, with member 1, one and a half times the log that is retained for lagging peers.
fn grow(world: &mut World) {
    let mut command = set("/a", None);
    let Operation::Put(put) = &mut command.operation else {
        unreachable!("a set");
    };
    put.content = Content::Value(vec![b'x'; 1 << 20].into());
    for _ in 0..3 * (Config::default().log_bytes_max >> 21) {
        let next = world.replica.status().last.index.0 + 1;
        world.propose(next, command.clone());
        world.matched(1, 2, next);
    }
}

/// Under heavy writes, a snapshot transfer outlasts the log normally retained for lagging peers.
#[test]
fn entries_after_a_snapshot_are_retained_until_sent() {
    let (mut world, to) = leader_with_lagging_follower();
    let last = id(50, 1);
    world.step(Input::SnapshotStarted { to, last });
    grow(&mut world);
    let first = last.index.next();
    assert_eq!(world.replica.status().first, first, "it is on its way");
    let delivered = true;
    world.step(Input::SnapshotSent {
        to,
        last,
        delivered,
    });
    world.poll();
    let end = world.replica.status().last.index;
    let mut through = last.index;
    while through < end {
        let sent = world.sent().filter_map(|message| {
            let MessageBody::Append { entries, .. } = &message.body else {
                return None;
            };
            entries.last().map(|entry| entry.id.index)
        });
        through = sent.max().expect("the follower is sent more entries");
        world.outputs.clear();
        heartbeat(&mut world);
        world.matched(2, 2, through.0);
        assert_eq!(
            snapshots_sent(&world),
            0,
            "{through} is followed by nothing"
        );
    }
    grow(&mut world);
    assert!(
        world.replica.status().first > first,
        "the follower has caught up, so the log is trimmed"
    );
}

/// Replies take longer than a heartbeat interval, and the log is trimmed between heartbeats.
#[test]
fn a_follower_may_respond_to_an_append_from_before_trimming() {
    let (mut world, to) = leader_with_lagging_follower();
    let (last, delivered) = (id(50, 1), false);
    world.step(Input::SnapshotSent {
        to,
        last,
        delivered,
    });
    grow(&mut world);
    heartbeat(&mut world);
    assert!(world.replica.status().first > last.index.next());
    world.outputs.clear();
    lag(&mut world);
    assert_eq!(snapshots_sent(&world), 1);
}
