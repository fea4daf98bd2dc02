//! One member under production's policy, whose clients write faster than it can apply.

use quorate_core::replica::{Input, Output};
use quorate_core::{Config, Instant, Policy, Replica, RequestError, RequestId};

use super::*;

/// Runs one step at a time, with disks that finish at once.
struct Member {
    replica: Replica,
    requests: u64,
    replies: u64,
    refusals: u64,
    checkpoints: u64,
}

impl Member {
    fn new(change: impl FnOnce(&mut Policy)) -> Self {
        let config = Config {
            checkpoint_bytes: 1 << 20,
            ..Config::default()
        };
        let mut policy = Policy::production(&config, 0);
        change(&mut policy);
        let mut member = Self {
            replica: bounds::sole_voter(config),
            requests: 0,
            replies: 0,
            refusals: 0,
            checkpoints: 0,
        };
        (member.replica).handle_input(Instant(0), Input::SetPolicy(policy));
        member.finish();
        member
    }

    fn propose(&mut self, operation: Operation) {
        self.requests += 1;
        let (request, command) = (RequestId(self.requests), command(operation));
        (self.replica).handle_input(Instant(0), Input::Propose { request, command });
    }

    fn write(&mut self, op: Op) {
        self.propose(Operation::V3(Box::new(Request::Kv(op).into())));
    }

    fn put_keys(&mut self, directory: &str, count: usize) {
        self.write(txn(
            (0..count).map(|n| put(&format!("{directory}/{n}"), "v"))
        ));
    }

    fn step(&mut self) {
        let now = Instant(0);
        self.replica.handle_input(now, Input::Deadline);
        while let Some(output) = self.replica.poll_output(now) {
            if let Output::Persist(write) = output {
                let through = write.seq;
                self.replica.handle_input(now, Input::Persisted { through });
            } else if let Output::Checkpoint(changes) = output {
                self.checkpoints += 1;
                let applied = changes.applied;
                self.replica
                    .handle_input(now, Input::Checkpointed { applied });
            } else if let Output::Reply { result, .. } = output {
                self.replies += 1;
                self.refusals += u64::from(matches!(result, Err(RequestError::Busy)));
            }
        }
    }

    fn finish(&mut self) {
        self.step();
        while self.replica.has_deferred_work() {
            self.step();
        }
    }

    /// Runs a step in which each of `clients` has a transaction of `puts` in flight.
    fn step_under_load(&mut self, clients: u64, puts: usize) {
        while self.requests - self.replies < clients {
            self.put_keys("/load", puts);
        }
        self.step();
    }
}

#[test]
fn history_catches_up_with_writers_after_a_directory_is_removed() {
    let mut member = Member::new(|_| {});
    (0..200).for_each(|n| member.put_keys(&format!("/large/{n}"), 100));
    member.finish();
    member.propose(v2_delete("/large"));
    member.step_under_load(400, 128);
    assert!(member.replica.store().has_backlog());

    let (start, checkpoints) = (member.replica.store().revision(), member.checkpoints);
    while member.replica.store().has_backlog() {
        member.step_under_load(400, 128);
        let changes = member.replica.store().revision().0 - start.0;
        assert!(
            changes <= 20_000,
            "history is behind after {changes} changes"
        );
    }
    let changes = member.replica.store().revision().0 - start.0;
    assert!(changes >= 5_000, "writers made only {changes} changes");
    (0..10).for_each(|_| member.step_under_load(400, 128));
    assert!(member.checkpoints > checkpoints);
    assert_eq!(member.refusals, 0, "clients that wait are only slowed down");
}

#[test]
fn checkpoints_continue_while_every_write_takes_several_steps() {
    let mut member = Member::new(|_| {});
    // 30 steps apply 30,000 puts, which weigh three checkpoints.
    (0..30).for_each(|_| member.step_under_load(4, 1_500));
    assert!(member.checkpoints >= 2, "{}", member.checkpoints);
}

#[test]
fn a_leader_refuses_new_data_and_then_all_writes_while_too_much_is_unapplied() {
    let mut member = Member::new(|policy| policy.apply_backlog_max = Some(1 << 20));
    let refusals = |member: &mut Member| {
        let before = member.refusals;
        member.write(put("/key", "v"));
        member.write(delete("/key", ""));
        member.step();
        member.refusals - before
    };
    // About 1.6 MiB and 3.2 MiB.
    for (writes, expected) in [(120, 1), (240, 2)] {
        (0..writes).for_each(|_| member.put_keys("/load", 128));
        member.step();
        assert_eq!(refusals(&mut member), expected);
        member.finish();
        assert_eq!(refusals(&mut member), 0);
    }
}
