//! Snapshots as seen by one member: first as the receiving follower, then as the sending leader.

use std::time::Duration;

use quorate_core::raft::{AppendOutcome, Forwarded, MessageBody};
use quorate_core::replica::Input;
use quorate_core::store::{Operation, Settings, Store};
use quorate_core::{Config, EndReason, Index, LogId, RequestError, Term, V2Index, WatchId};

use crate::fixtures::{
    append, command, conflict, id, matched, set, set_sized, set_slice_bytes, with_id,
};
use crate::harness::{Completion, EndedWatch, Member, entry};

/// A leader's store at index `last` of term 1. The last entry is the initial configuration, and
/// each earlier one sets a key.
fn store_at(last: u64) -> Store {
    let mut store = Store::new();
    for index in 1..last {
        store.replay(&entry(index, 1));
    }
    let configuration = Member::first_of(3).replica.status().configuration;
    store.reconfigure(id(last, 1), entry(last, 1).stamp, &configuration.into());
    store
}

/// Member 1 of three, which follows member 2 in term 1 and has applied two entries.
fn follower() -> Member {
    Member::first_of(3).into_follower(2)
}

fn deliver_snapshot(member: &mut Member, store: Store) {
    member.input(Input::SnapshotReceived {
        store: Box::new(store),
    });
    member.poll();
}

fn acknowledged(member: &Member) -> Option<Index> {
    let last_outcome = member.outputs.message_bodies().rev().find_map(|body| {
        let MessageBody::AppendReply { outcome, .. } = body else {
            return None;
        };
        Some(outcome)
    });
    match last_outcome? {
        AppendOutcome::Matched { through } => Some(*through),
        AppendOutcome::Conflict { .. } | AppendOutcome::Repairing { .. } => None,
    }
}

#[track_caller]
fn assert_write_in_flight(member: &Member, install: Option<LogId>, entries: usize) {
    let write = member
        .write_in_flight
        .as_ref()
        .expect("a write is in flight");
    assert_eq!((write.install, write.entries.len()), (install, entries));
}

#[test]
fn a_snapshot_replaces_the_store_and_the_log() {
    let mut member = follower();
    member.write_completion = Completion::Manual;
    deliver_snapshot(&mut member, store_at(9));
    let status = member.replica.status();
    assert_eq!(
        (status.applied, status.last, status.first),
        (id(9, 1), id(9, 1), Index(10))
    );
    assert_eq!(status.state_hash, store_at(9).hash());
    assert_write_in_flight(&member, Some(id(9, 1)), 0);
    assert_eq!(
        acknowledged(&member),
        None,
        "the snapshot is not durable yet"
    );

    member.complete_write();
    member.poll();
    assert_eq!(acknowledged(&member), Some(Index(9)));
    member.deliver(2, 1, append(id(9, 1), &[entry(10, 1)], 10));
    assert_eq!(member.replica.status().applied, id(10, 1));
    assert_eq!(member.outputs.snapshots_dropped, []);
}

/// A cluster whose configuration never changed has none in its log.
#[test]
fn a_snapshot_without_a_configuration_keeps_the_initial_voters() {
    let mut member = follower();
    let mut store = Store::new();
    for index in 1..=8 {
        store.skip(id(index, 1), entry(index, 1).stamp);
    }
    deliver_snapshot(&mut member, store);
    let status = member.replica.status();
    assert_eq!(status.applied, id(8, 1));
    assert_eq!(status.configuration, member.bootstrap.configuration());
}

/// Entries that follow a snapshot may arrive before it is on disk.
#[test]
fn later_entries_are_written_after_the_snapshot() {
    let mut member = follower();
    member.write_completion = Completion::Manual;
    member.deliver(2, 1, append(id(2, 1), &[entry(3, 1)], 2));
    deliver_snapshot(&mut member, store_at(9));
    member.deliver(2, 1, append(id(9, 1), &[entry(10, 1)], 10));
    assert_write_in_flight(&member, None, 1);

    for (install, entries) in [(Some(id(9, 1)), 0), (None, 1)] {
        member.complete_write();
        member.poll();
        assert_write_in_flight(&member, install, entries);
        assert!(
            acknowledged(&member) <= Some(Index(9)),
            "entry 10 is not durable yet"
        );
    }
    for pair in member.outputs.writes.windows(2) {
        assert_eq!(pair[1].seq, pair[0].seq.next());
    }
}

#[test]
fn a_snapshot_that_is_not_ahead_is_dropped() {
    let mut member = follower();
    deliver_snapshot(&mut member, store_at(2));
    assert_eq!(member.outputs.snapshots_dropped, [id(2, 1)]);
    assert_eq!(member.replica.status().applied, id(2, 1));
    assert!(member.outputs.writes.is_empty());
}

/// Raft figure 13, step 6: the log has the snapshot's entries, but they were not known to be
/// committed.
#[test]
fn a_snapshot_of_entries_in_the_log_only_commits_them() {
    let mut member = follower();
    let entries: Vec<_> = (3..=9).map(|index| entry(index, 1)).collect();
    member.deliver(2, 1, append(id(2, 1), &entries, 2));
    deliver_snapshot(&mut member, store_at(6));
    let status = member.replica.status();
    assert_eq!((status.applied, status.last), (id(6, 1), id(9, 1)));
    assert_eq!(member.outputs.snapshots_dropped, [id(6, 1)]);
}

#[test]
fn a_snapshot_replaces_conflicting_entries() {
    let mut member = follower();
    let uncommitted: Vec<_> = (3..=20).map(|index| entry(index, 2)).collect();
    member.deliver(3, 2, append(id(2, 1), &uncommitted, 2));
    deliver_snapshot(&mut member, store_at(9));
    let status = member.replica.status();
    assert_eq!((status.applied, status.last), (id(9, 1), id(9, 1)));
    assert_eq!(status.persisted, Index(9));
}

/// The stored state must not mix the rows of the checkpoint with those of the snapshot.
#[test]
fn a_snapshot_waits_for_the_checkpoint_in_flight() {
    let mut member = follower();
    member.checkpoint_completion = Completion::Manual;
    member.advance_clock(Config::default().checkpoint_interval);
    member.poll();
    deliver_snapshot(&mut member, store_at(9));
    assert_eq!(member.replica.status().applied, id(2, 1));
    member.complete_checkpoint();
    member.poll();
    assert_eq!(member.replica.status().applied, id(9, 1));
}

/// The simulator's property W10.
#[test]
fn a_watch_continues_with_the_history_in_a_snapshot() {
    let mut member = follower();
    member.watch(WatchId(1), "/", None, 100);
    member.poll();
    deliver_snapshot(&mut member, store_at(9));
    assert_eq!(member.outputs.ended_watches, []);
    let expected: Vec<_> = (3..=8).map(|index| (WatchId(1), V2Index(index))).collect();
    assert_eq!(member.outputs.v2_events, expected);
}

#[test]
fn a_watch_ends_if_the_history_in_a_snapshot_starts_too_late() {
    let mut member = follower();
    member.watch(WatchId(1), "/", None, 100);
    member.poll();
    let mut store = store_at(9);
    let settings = Settings {
        history_events: 2,
        ..Settings::default()
    };
    let shorten_history = command(Operation::Configure(settings));
    for index in 10..30 {
        store
            .apply(id(index, 1), entry(index, 1).stamp, &shorten_history)
            .unwrap();
    }
    let (resume, oldest) = (V2Index(3), store.oldest());
    assert!(oldest > resume, "the snapshot lacks the watch's next event");

    deliver_snapshot(&mut member, store);
    let expected = EndedWatch {
        watch: WatchId(1),
        reason: EndReason::Cleared { oldest },
        resume,
    };
    assert_eq!(member.outputs.ended_watches, [expected]);
}

/// A deposed leader cannot tell whether its proposal is in the snapshot.
#[test]
fn a_snapshot_makes_the_outcome_of_a_proposal_unknown() {
    let mut member = Member::leader_of(3);
    let write = member.propose(set("/key"));
    member.poll();
    member.deliver(3, 2, append(id(40, 2), &[], 0));
    deliver_snapshot(&mut member, store_at(9));
    member.assert_results(&[(write, Err(RequestError::Dropped))]);
}

/// A proposal with a request ID waits to be forwarded again. It may be in the snapshot, so its
/// outcome is unknown if the wait ends early.
#[test]
fn a_snapshot_makes_the_outcome_of_a_proposal_with_an_id_unknown() {
    enum EndOfWait {
        Cancellation,
        Shutdown,
    }
    for end in [EndOfWait::Cancellation, EndOfWait::Shutdown] {
        let mut member = Member::leader_of(3);
        let request = member.propose(with_id("id", set("/key")));
        member.poll();
        // The member steps down for a later term, which has no leader to forward the write to.
        member.deliver(3, 2, MessageBody::PreVoteReply { granted: false });
        deliver_snapshot(&mut member, store_at(9));
        member.assert_results(&[]);
        assert_eq!(member.outputs.forwarded(), []);
        match end {
            EndOfWait::Cancellation => member.input(Input::Cancel { request }),
            EndOfWait::Shutdown => {
                member.input(Input::Shutdown);
                member.advance_clock(2 * Config::default().election_timeout);
                member.input(Input::Deadline);
            }
        }
        member.poll();
        member.assert_results(&[(request, Err(RequestError::Dropped))]);
    }
}

/// In an idle cluster, no later entry would show that the proposal is lost.
#[test]
fn a_proposal_that_cannot_follow_a_snapshot_is_forwarded_at_once() {
    let mut member = Member::leader_of(3);
    let covered = member.propose(set("/covered"));
    member.propose(set("/beyond"));
    member.poll();
    member.deliver(3, 2, append(id(2, 2), &[], 0));
    let mut store = Store::new();
    store.skip(id(1, 1), entry(1, 1).stamp);
    store.skip(id(2, 2), entry(2, 2).stamp);
    deliver_snapshot(&mut member, store);
    member.assert_results(&[(covered, Err(RequestError::Dropped))]);
    let forwarded = member.outputs.forwarded();
    assert_eq!(forwarded.len(), 1);
    assert_eq!(forwarded[0].command.operation, set("/beyond").operation);
}

// The remaining tests run the leader of term 2. One follower is current, and the other lags.

const CURRENT: u64 = 2;
const LAGGING: u64 = 3;

/// The last entry of the leader's checkpoint. Its log starts after this.
const CHECKPOINT: LogId = id(50, 1);

/// A leader that has just requested a snapshot for the lagging follower.
fn leader_with_lagging_follower() -> Member {
    configured_leader_with_lagging_follower(Config::default())
}

fn configured_leader_with_lagging_follower(config: Config) -> Member {
    let mut leader = Member::first_of_configured(3, config, |recovered| {
        for index in 1..=CHECKPOINT.index.0 {
            recovered.store.skip(id(index, 1), entry(index, 1).stamp);
        }
        recovered.log_start = CHECKPOINT;
        recovered.hard_state.term = Term(1);
    });
    leader.win_election(&[CURRENT], 2);
    leader.acknowledge_all(CURRENT);
    report_lag(&mut leader);
    leader
}

/// The lagging follower rejects an append, and reports that its log ends at index 3.
fn report_lag(leader: &mut Member) {
    leader.deliver(LAGGING, 2, conflict(CHECKPOINT.index.0, id(3, 1)));
}

/// Lets a heartbeat interval pass, in which only the current follower responds.
fn heartbeat(leader: &mut Member) {
    leader.advance_clock(Config::default().heartbeat_interval);
    leader.input(Input::Deadline);
    leader.deliver(CURRENT, 2, matched(51));
}

fn start_transfer(leader: &mut Member) {
    leader.input(Input::SnapshotStarted {
        to: leader.node_id(LAGGING),
        last: CHECKPOINT,
    });
}

fn complete_transfer(leader: &mut Member) {
    leader.input(Input::SnapshotSent {
        to: leader.node_id(LAGGING),
        last: CHECKPOINT,
        delivered: true,
    });
}

fn fail_transfer(leader: &mut Member) {
    leader.input(Input::SnapshotSent {
        to: leader.node_id(LAGGING),
        last: CHECKPOINT,
        delivered: false,
    });
}

fn snapshots_requested(leader: &Member) -> usize {
    leader.outputs.snapshots_to_send.len()
}

/// Commits one and a half times as much log as the leader retains for lagging followers.
fn overflow_retained_log(leader: &mut Member) {
    const VALUE_BYTES: usize = 1 << 20;
    let write = set_sized("/a", VALUE_BYTES);
    for _ in 0..Config::default().log_bytes_max / VALUE_BYTES * 3 / 2 {
        leader.propose(write.clone());
        leader.acknowledge_all(CURRENT);
    }
}

#[test]
fn the_log_after_a_snapshot_is_retained_in_any_order_of_its_acknowledgement_and_its_report() {
    let acknowledge = |it: &mut Member| it.deliver(LAGGING, 2, matched(CHECKPOINT.index.0));
    let orders: [[fn(&mut Member); 2]; 4] = [
        [complete_transfer, acknowledge],
        [acknowledge, complete_transfer],
        // The receiver's last reply is lost.
        [acknowledge, fail_transfer],
        [fail_transfer, acknowledge],
    ];
    for (number, order) in orders.into_iter().enumerate() {
        let mut leader = leader_with_lagging_follower();
        start_transfer(&mut leader);
        order.into_iter().for_each(|step| step(&mut leader));
        let retained = leader.replica.raft().sending();
        let after = retained.get(&leader.node_id(LAGGING));
        assert_eq!(after, Some(&CHECKPOINT.index), "order {number}");
    }
}

#[test]
fn a_leader_that_cannot_read_its_snapshot_transfers_leadership_ever_more_rarely() {
    let mut leader = leader_with_lagging_follower();
    let (timeout, start) = (Config::default().election_timeout, leader.now);
    heartbeat(&mut leader);
    leader.input(Input::SnapshotUnreadable);
    assert!(!leader.replica.raft().is_handing_over());
    // The target never takes over, which is as if leadership came back at once.
    let mut transfers = Vec::new();
    while leader.now.since(start) < timeout * 100 {
        let was_handing_over = leader.replica.raft().is_handing_over();
        leader.input(Input::SnapshotUnreadable);
        if leader.replica.raft().is_handing_over() && !was_handing_over {
            transfers.push(leader.now.since(start).div_duration_f64(timeout).floor());
        }
        heartbeat(&mut leader);
    }
    assert_eq!(transfers, [0.0, 10.0, 30.0, 70.0]);
    assert_eq!(leader.outputs.count_sent(&MessageBody::TimeoutNow), 4);
    assert!(leader.replica.raft().is_snapshot_unreadable(leader.now));
    complete_transfer(&mut leader);
    assert!(!leader.replica.raft().is_snapshot_unreadable(leader.now));
}

#[test]
fn the_size_of_slices_is_restored_if_only_the_entry_that_closes_one_commits() {
    let mut member = Member::single(Config::default());
    let settings = Settings {
        slice_bytes: 1_000,
        ..Settings::default()
    };
    for slice_bytes in [settings.slice_bytes, 7] {
        member.write(set_slice_bytes(slice_bytes)).unwrap();
    }
    member.run_for(Duration::from_secs(1));
    assert_eq!(*member.store().settings(), settings);
}

#[test]
fn a_lagging_follower_gets_a_second_snapshot_only_after_a_failure() {
    let mut leader = leader_with_lagging_follower();
    assert_eq!(snapshots_requested(&leader), 1);
    start_transfer(&mut leader);
    heartbeat(&mut leader);
    report_lag(&mut leader);
    assert_eq!(
        snapshots_requested(&leader),
        1,
        "the first transfer is still running"
    );
    fail_transfer(&mut leader);
    for _ in 0..3 {
        heartbeat(&mut leader);
        assert_eq!(
            snapshots_requested(&leader),
            1,
            "a silent follower may be down"
        );
    }
    report_lag(&mut leader);
    assert_eq!(snapshots_requested(&leader), 2);
}

#[test]
fn a_late_response_causes_no_second_snapshot() {
    let mut leader = leader_with_lagging_follower();
    leader.deliver(LAGGING, 2, matched(3));
    heartbeat(&mut leader);
    report_lag(&mut leader);
    assert_eq!(snapshots_requested(&leader), 1);
}

#[test]
fn a_rejection_right_after_a_delivery_causes_no_second_snapshot() {
    let mut leader = leader_with_lagging_follower();
    start_transfer(&mut leader);
    complete_transfer(&mut leader);
    // After so many more heartbeats, the total number of snapshots requested.
    for (heartbeats, snapshots) in [(0, 1), (5, 1), (6, 2)] {
        (0..heartbeats).for_each(|_| heartbeat(&mut leader));
        report_lag(&mut leader);
        assert_eq!(snapshots_requested(&leader), snapshots);
    }
}

#[test]
fn replication_continues_after_a_snapshot() {
    let mut leader = leader_with_lagging_follower();
    start_transfer(&mut leader);
    complete_transfer(&mut leader);
    leader.outputs.clear();
    leader.poll();
    let lagging = leader.node_id(LAGGING);
    let sent = leader
        .outputs
        .messages
        .iter()
        .find(|sent| sent.to == lagging)
        .unwrap();
    let MessageBody::Append {
        previous, entries, ..
    } = &sent.message.body
    else {
        panic!("expected an append: {sent:?}");
    };
    assert_eq!((*previous, entries.len()), (CHECKPOINT, 1));
    assert_eq!(snapshots_requested(&leader), 0);
}

/// Under heavy writes, a snapshot transfer outlasts the log normally retained for lagging peers.
#[test]
fn entries_after_a_snapshot_are_retained_until_acknowledged() {
    let mut leader = leader_with_lagging_follower();
    start_transfer(&mut leader);
    overflow_retained_log(&mut leader);
    let first_needed = CHECKPOINT.index.next();
    assert_eq!(
        leader.replica.status().first,
        first_needed,
        "the transfer prevents trimming"
    );

    complete_transfer(&mut leader);
    leader.poll();
    let mut acknowledged = CHECKPOINT.index;
    while acknowledged < leader.replica.status().last.index {
        let sent_indexes = leader.outputs.message_bodies().filter_map(|body| {
            let MessageBody::Append { entries, .. } = body else {
                return None;
            };
            entries.last().map(|entry| entry.id.index)
        });
        acknowledged = sent_indexes.max().expect("the leader sends more entries");
        leader.outputs.clear();
        heartbeat(&mut leader);
        leader.deliver(LAGGING, 2, matched(acknowledged.0));
        assert_eq!(
            snapshots_requested(&leader),
            0,
            "the entries after {acknowledged} are retained"
        );
    }
    overflow_retained_log(&mut leader);
    assert!(
        leader.replica.status().first > first_needed,
        "the follower has caught up, so the log is trimmed"
    );
}

/// With a fixed limit, the log would be trimmed during each transfer of a large store, and
/// snapshots would repeat for as long as clients write.
#[test]
fn the_log_retained_for_a_snapshot_grows_with_the_store_but_not_on_disk() {
    const VALUE_BYTES: usize = 8 << 10;
    const KEYS: usize = 100;
    let overwrite = |leader: &mut Member, count: usize| {
        for key in (0..KEYS).cycle().take(count) {
            leader.propose(set_sized(&format!("/{key}"), VALUE_BYTES));
            leader.acknowledge_all(CURRENT);
        }
    };
    for is_disk_short in [false, true] {
        let mut leader = configured_leader_with_lagging_follower(Config {
            log_bytes_max: 8 * VALUE_BYTES,
            checkpoint_bytes: 4 * VALUE_BYTES,
            ..Config::default()
        });
        overwrite(&mut leader, KEYS);
        let (to, last) = (leader.node_id(LAGGING), leader.store().applied());
        leader.input(Input::SnapshotStarted { to, last });
        leader.input(Input::DiskPressure(is_disk_short));
        overwrite(&mut leader, KEYS - 10);
        assert!(leader.replica.status().first <= last.index.next());
        let applied = leader.store().applied().index;
        assert!(leader.outputs.trimmed_below > Some(Index(applied.0 - 10)));

        overwrite(&mut leader, 4 * KEYS);
        assert!(leader.replica.status().first > last.index.next());
    }
}

/// The pressure may last for one step only, but trimmed entries would be gone for good.
#[test]
fn disk_pressure_trims_the_wal_but_not_the_log_that_a_snapshot_needs() {
    const VALUE_BYTES: usize = 8 << 10;
    let mut leader = configured_leader_with_lagging_follower(Config {
        log_bytes_max: 64 * VALUE_BYTES,
        checkpoint_bytes: 4 * VALUE_BYTES,
        ..Config::default()
    });
    start_transfer(&mut leader);
    for _ in 0..48 {
        leader.propose(set_sized("/a", VALUE_BYTES));
        leader.acknowledge_all(CURRENT);
    }
    assert!(leader.outputs.trimmed_below <= Some(CHECKPOINT.index.next()));
    leader.input(Input::DiskPressure(true));
    leader.poll();
    let status = leader.replica.status();
    assert_eq!(status.first, CHECKPOINT.index.next());
    assert!(leader.outputs.trimmed_below > Some(Index(status.last.index.0 - 10)));
}

/// Two clients of the leader and two of a follower write values of 256 KiB for 3 s. At 40 writes a
/// second, they would exceed the log that is kept for the snapshot.
#[test]
fn large_writes_slow_down_for_a_snapshot_and_take_turns_with_forwarded_ones() {
    let mut leader = configured_leader_with_lagging_follower(Config {
        log_bytes_max: 16 << 20,
        checkpoint_bytes: 1 << 20,
        ..Config::default()
    });
    start_transfer(&mut leader);
    let write = set_sized("/a", 256 << 10);
    // The number of each forwarding client's write, and the step in which it was first sent.
    let mut forwarded = [(0, 0), (1, 0)];
    for step in 0..150 {
        leader.advance_clock(Duration::from_millis(20));
        leader.input(Input::Deadline);
        report_lag(&mut leader);
        for _ in leader.pending_requests()..2 {
            leader.propose(write.clone());
        }
        for (ticket, since) in &mut forwarded {
            let command = with_id(&ticket.to_string(), write.clone()).into();
            let requests = vec![Forwarded {
                ticket: *ticket,
                command,
            }];
            leader.outputs.clear();
            leader.deliver(CURRENT, 2, MessageBody::Propose { requests });
            let tickets = vec![*ticket];
            if leader
                .outputs
                .count_sent(&MessageBody::ProposeRefused { tickets })
                == 0
            {
                (*ticket, *since) = (*ticket + 2, step);
            }
            assert!(step - *since <= 50, "a write waits for the three others");
        }
        leader.acknowledge_all(CURRENT);
        assert_eq!(leader.replica.status().first, CHECKPOINT.index.next());
    }
}

/// The follower receives its snapshot for 4 s, and then stores a quarter of what clients would
/// write if nothing slowed them down.
#[test]
fn writes_slow_down_until_a_follower_has_caught_up_from_one_snapshot() {
    const VALUE_BYTES: usize = 16 << 10;
    const CLIENTS: usize = 16;
    const STEP: Duration = Duration::from_millis(20);
    let log_bytes_max = 16 << 20;
    let mut leader = configured_leader_with_lagging_follower(Config {
        log_bytes_max,
        checkpoint_bytes: 1 << 20,
        batch_entries_max: CLIENTS / 4,
        ..Config::default()
    });
    let (write, lagging) = (set_sized("/a", VALUE_BYTES), leader.node_id(LAGGING));
    start_transfer(&mut leader);
    let mut sent = CHECKPOINT.index;
    for step in 0..3000 {
        leader.outputs.clear();
        leader.advance_clock(STEP);
        leader.input(Input::Deadline);
        match step {
            ..200 => report_lag(&mut leader),
            200 => complete_transfer(&mut leader),
            _ => leader.deliver(LAGGING, 2, matched(sent.0)),
        }
        for _ in leader.pending_requests()..CLIENTS {
            leader.propose(write.clone());
        }
        leader.poll();
        leader.acknowledge_all(CURRENT);

        assert_eq!(snapshots_requested(&leader), 0, "one snapshot is enough");
        assert!(leader.outputs.results().iter().all(|(_, it)| it.is_ok()));
        assert!(leader.replica.raft().log_bytes() <= 2 * log_bytes_max + (2 << 20));
        for message in leader.outputs.messages.iter().filter(|it| it.to == lagging) {
            if let MessageBody::Append { entries, .. } = &message.message.body {
                sent = entries.last().map_or(sent, |entry| entry.id.index);
            }
        }
        if sent.0 + CLIENTS as u64 >= leader.replica.status().last.index.0 && step > 200 {
            return;
        }
    }
    panic!("the follower is still at {sent}");
}

#[test]
fn a_connected_follower_of_a_large_store_may_lag_by_half_of_its_size() {
    const VALUE_BYTES: usize = 1 << 20;
    let mut leader = configured_leader_with_lagging_follower(Config {
        log_bytes_max: VALUE_BYTES,
        checkpoint_bytes: VALUE_BYTES,
        ..Config::default()
    });
    complete_transfer(&mut leader);
    leader.poll();
    let write = |leader: &mut Member, key: usize| {
        leader.propose(set_sized(&format!("/{key}"), VALUE_BYTES));
        leader.poll();
        leader.acknowledge_all(CURRENT);
    };
    for key in 0..20 {
        write(&mut leader, key);
        leader.acknowledge_all(LAGGING);
    }
    let needed = leader.replica.status().last.index.next();
    for (writes, is_retained) in [(8, true), (10, false)] {
        (0..writes).for_each(|key| write(&mut leader, key));
        assert_eq!(leader.replica.status().first <= needed, is_retained);
    }
}

/// Replies take longer than a heartbeat interval, and the log is trimmed between heartbeats.
#[test]
fn the_rejection_of_an_append_from_before_trimming_starts_a_snapshot() {
    let mut leader = leader_with_lagging_follower();
    fail_transfer(&mut leader);
    overflow_retained_log(&mut leader);
    heartbeat(&mut leader);
    assert!(leader.replica.status().first > CHECKPOINT.index.next());
    leader.outputs.clear();
    report_lag(&mut leader);
    assert_eq!(snapshots_requested(&leader), 1);
}
