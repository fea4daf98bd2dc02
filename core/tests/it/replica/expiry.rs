//! Tests when a leader expires keys with a TTL. A key must never expire early, as counted from the
//! moment at which the client got its response.

use quorate_core::raft::{Entry, Payload};
use quorate_core::replica::Input;
use quorate_core::store::{Command, Consistency, Refusal};
use quorate_core::{ClusterTime, Config, Duration, Index, LogId, RequestError, V2Index, WatchId};

use crate::fixtures::{append, id, matched, millis, path, refusal, seconds, set, set_with_ttl};
use crate::harness::{Completion, Member, entry};

const YEAR: Duration = seconds(365 * 24 * 3600);

#[test]
fn keys_due_together_expire_in_one_entry_and_never_early() {
    let mut member = Member::single(Config::default());
    for number in 0..20 {
        member
            .write(set_with_ttl(&format!("/k{number}"), seconds(1)))
            .unwrap();
    }
    member.watch(WatchId(1), "/", None, 100);
    let applied_before = member.store().applied().index;
    member.run_for(seconds(1));
    assert_eq!(
        member.outputs.v2_events,
        [],
        "expiry allows for a clock that runs fast"
    );

    member.run_for(millis(200));
    assert_eq!(member.outputs.v2_events.len(), 20);
    assert_eq!(member.store().applied().index, applied_before.next());
    let read = member.read("/k0", Consistency::Linearizable);
    member.settle();
    let error = member.result(read).unwrap_err();
    assert!(matches!(refusal(error), Refusal::NotFound(_)));
}

#[test]
fn an_expiry_beyond_the_batch_limit_continues_in_further_entries_without_delay() {
    let mut member = Member::single(Config {
        expiry_batch_max: 3,
        ..Config::default()
    });
    for number in 0..10 {
        member
            .write(set_with_ttl(&format!("/k{number}"), seconds(1)))
            .unwrap();
    }
    let applied_before = member.store().applied().index;
    member.run_for(millis(1102));
    let entries = member.store().applied().index.0 - applied_before.0;
    assert_eq!(entries, 4, "an entry expires at most three keys");
    assert_eq!(member.store().key_count(), 0);
    assert_eq!(member.store().revision(), V2Index(20));
}

#[test]
fn a_slow_disk_does_not_shorten_a_ttl_counted_from_the_response() {
    const SYNC_TIME: Duration = millis(150);
    let mut member = Member::single(Config::default());
    member.run_for(seconds(1));
    member
        .write(set_with_ttl("/fast", seconds(1) + 3 * SYNC_TIME))
        .unwrap();

    member.write_completion = Completion::Manual;
    let slow = member.propose(set_with_ttl("/slow", seconds(1)));
    member.run_for(SYNC_TIME);
    member.write_completion = Completion::Immediate;
    member.complete_write();
    member.settle();
    assert!(member.result(slow).is_ok());

    member.run_for(seconds(1));
    assert_eq!(
        member.store().key_count(),
        2,
        "/slow lasts a second from its response"
    );
    member.run_for(millis(150));
    assert_eq!(member.store().key_count(), 1, "only /slow has expired");
    member.run_for(millis(250));
    assert_eq!(member.store().key_count(), 0);
}

/// A new leader extends inherited TTLs, because its predecessor may have responded late. Keys
/// expire in the order of their deadlines, so this can also delay keys that the new leader wrote.
#[test]
fn an_inherited_ttl_delays_only_keys_with_later_deadlines() {
    let mut old_leader = Member::single(Config::default());
    old_leader
        .write(set_with_ttl("/inherited", seconds(3)))
        .unwrap();
    old_leader.write(set_with_ttl("/long-lived", YEAR)).unwrap();

    let mut member = Member::single_from(old_leader.store().clone());
    member.write(set_with_ttl("/earlier", seconds(2))).unwrap();
    member.write(set_with_ttl("/later", seconds(3))).unwrap();
    member.run_for(millis(2200));
    assert_eq!(member.store().key_count(), 3, "/earlier expires on time");
    member.run_for(millis(1500));
    assert_eq!(
        member.store().key_count(),
        3,
        "/inherited is extended, and holds up /later"
    );
    member.run_for(seconds(1));
    assert_eq!(member.store().key_count(), 1, "only /long-lived remains");
}

/// After a restart, cluster time resumes from the last entry. An idle leader therefore appends
/// entries for as long as any key has a TTL.
#[test]
fn a_restart_does_not_add_the_idle_time_to_a_ttl() {
    let mut member = Member::single(Config::default());
    member.write(set("/permanent")).unwrap();
    let idle_since = member.replica.status().last;
    member.run_for(seconds(30));
    assert_eq!(
        member.replica.status().last,
        idle_since,
        "without a TTL the log stays idle"
    );

    member.write(set_with_ttl("/lock", seconds(30))).unwrap();
    member.run_for(seconds(20));
    let entries = member.replica.status().last.index.0 - idle_since.index.0;
    assert!(
        (20..=22).contains(&entries),
        "expected one entry per second, got {entries}"
    );

    let mut restarted = Member::single_from(member.store().clone());
    restarted.run_for(seconds(9));
    assert_eq!(restarted.store().key_count(), 2);
    restarted.run_for(seconds(4));
    assert_eq!(restarted.store().key_count(), 1);
}

/// Entries that only record the time or expire keys are written even to a full disk.
#[test]
fn cluster_time_advances_on_a_full_disk() {
    let mut member = Member::single(Config::default());
    member.write(set_with_ttl("/lock", seconds(5))).unwrap();
    member.write(set_with_ttl("/long-lived", YEAR)).unwrap();
    member.input(Input::DiskFull(true));
    assert_eq!(
        member.write(set("/more")).unwrap_err(),
        RequestError::DiskFull
    );
    member.run_for(seconds(6));
    assert_eq!(member.store().key_count(), 1);
    member.run_for(seconds(30));
    let clock = member.store().clock();
    assert!(
        clock > ClusterTime::ZERO + seconds(34),
        "cluster time stopped at {clock}"
    );
}

/// The write to `/new` commits late, together with the entry that expires `/old`.
#[test]
fn a_slow_commit_does_not_shorten_a_ttl_counted_from_the_response() {
    let mut member = Member::leader_of(3);
    member.propose(set_with_ttl("/old", millis(1000)));
    member.poll();
    member.deliver(2, 1, matched(2));

    member.advance_clock(millis(500));
    member.propose(set_with_ttl("/new", millis(400)));
    member.poll();
    // The peer replies to a heartbeat, but has not yet synced the new entry.
    member.deliver(2, 1, matched(2));
    member.advance_clock(millis(600));
    member.poll();
    assert!(member.replica.raft().is_leader());
    member.acknowledge_all(2);
    assert_eq!(
        member.store().key_count(),
        2,
        "no key expires as the write is acknowledged"
    );

    let responded = member.now;
    run_until_key_count(&mut member, 1);
    assert!(
        member.now.since(responded) >= millis(400),
        "the TTL counts from the response"
    );
    run_until_key_count(&mut member, 0);
}

/// Runs a leader, whose entries member 2 acknowledges, until at most `count` keys remain.
fn run_until_key_count(leader: &mut Member, count: usize) {
    while leader.store().key_count() > count {
        leader.advance_clock(millis(50));
        leader.poll();
        leader.acknowledge_all(2);
    }
}

/// A write that the old leader left uncommitted gets no response until the new leader commits it,
/// so its TTL counts from then.
#[test]
fn a_new_leader_restarts_the_ttls_of_recent_uncommitted_writes() {
    let ttl = seconds(60);
    let entry_at = |index, second, command: Command| Entry {
        id: id(index, 1),
        stamp: ClusterTime::ZERO + seconds(second),
        payload: Payload::Command(command.into()),
    };
    let entries = [
        entry_at(1, 10, set_with_ttl("/committed", ttl)),
        entry_at(2, 10, set("/permanent")),
        entry_at(3, 10, set_with_ttl("/long-ago", ttl)),
        entry_at(4, 19, set_with_ttl("/first", ttl)),
        entry_at(5, 20, set_with_ttl("/second", ttl)),
    ];
    let mut member = Member::first_of(3);
    member.deliver(2, 1, append(LogId::ZERO, &entries, 1));
    member.win_election(&[3], 2);
    member.acknowledge_all(3);

    let first_entry = member.replica.raft().entry(Index(6)).unwrap();
    let since = ClusterTime::ZERO + seconds(19);
    assert_eq!(first_entry.payload, Payload::Renew { since });
    let remaining = |key| {
        let node = member.store().get(&path(key), false).unwrap().node;
        node.lease.unwrap().deadline.since(first_entry.stamp)
    };
    assert_eq!((remaining("/first"), remaining("/second")), (ttl, ttl));
    assert!(remaining("/committed") < ttl && remaining("/long-ago") < ttl);
}

#[test]
fn a_new_leader_renews_nothing_if_no_uncommitted_write_has_a_ttl() {
    let mut member = Member::first_of(3);
    member.deliver(2, 1, append(LogId::ZERO, &[entry(1, 1), entry(2, 1)], 1));
    member.win_election(&[3], 2);
    let first_entry = member.replica.raft().entry(Index(3)).unwrap();
    assert_eq!(first_entry.payload, Payload::Empty);
}

/// A leader dies before it responds. Its successor responds one election later and dies too. The
/// log records that delay, so the third leader does not expire the key early.
#[test]
fn a_ttl_counts_from_the_response_of_a_leader_that_has_since_died() {
    const TTL: Duration = seconds(10);
    const ELECTION_TIME: Duration = seconds(2);
    let mut member = Member::first_of(3).into_follower(1);
    let stamp = entry(1, 1).stamp;
    let write = Entry {
        id: id(2, 1),
        stamp,
        payload: Payload::Command(set_with_ttl("/a", TTL).into()),
    };
    member.deliver(2, 1, append(id(1, 1), &[write], 1));

    member.advance_clock(ELECTION_TIME);
    let renewal = Entry {
        id: id(3, 2),
        stamp: stamp + ELECTION_TIME,
        payload: Payload::Renew { since: stamp },
    };
    member.deliver(3, 2, append(id(2, 1), &[renewal], 3));
    assert_eq!(member.store().key_count(), 1);
    let responded = member.now;

    member.win_election(&[2], 3);
    while member.store().key_count() > 0 {
        member.advance_clock(millis(50));
        member.acknowledge_all(2);
    }
    let lifetime = member.now.since(responded);
    // Cluster time stands still for the last half second of the second election.
    let clock_pause = millis(500);
    let extension = Config::default().election_timeout + millis(500);
    let allowed = TTL..=TTL + clock_pause + extension;
    assert!(
        allowed.contains(&lifetime),
        "the lifetime {lifetime:?} must be within {allowed:?}"
    );
}
