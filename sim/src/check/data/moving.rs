//! O5: restores a store of the workload for a move, and takes it through the roles. Nothing expires
//! in a copy or during a handover. Afterwards a lease lasts for its full TTL, and then ends.

use quorate_core::replica::{Input, Output};
use quorate_core::session::{Identity, Need, Permit};
use quorate_core::store::Store;
use quorate_core::store::backup::{self, Record};
use quorate_core::store::v3::{MoveRole, MoveState, Request};
use quorate_core::{Config, Duration, Index, Instant, Replica, RequestId};

use super::restored::start_restored;
use crate::check::{Verdict, Violation, ensure};

/// The workload uses no such ID.
const LEASE: i64 = 0x6d6f_7665;

/// Covers the grace periods of expiry, in election timeouts.
const LATE_TIMEOUTS: u32 = 8;

struct Member {
    replica: Replica,
    now: Instant,
    requests: u64,
}

pub(super) fn check(node_index: usize, source: &Store, config: &Config) -> Verdict {
    if source.v3_lease_count() == 0 {
        return Ok(());
    }
    let expect = |holds, what: &str| ensure(holds, "O5", &[node_index], || what.to_owned());
    let ttl = Duration::from_secs(config.election_timeout.as_secs() * 2 + 2);
    let late = config.election_timeout * LATE_TIMEOUTS + ttl;
    let lease = Record::Lease {
        id: LEASE,
        granted: ttl.as_secs().cast_signed(),
        remaining: Duration::ZERO,
    };
    let records = source
        .snapshot()
        .into_backup()
        .chain([lease, Record::for_move()]);
    let store = backup::load(source.revision().0, records)
        .map_err(|error| Violation::new("O5", &[node_index], error.to_string()))?;
    let frozen = contents(&store);
    let (replica, now) = start_restored(store, config);
    let mut member = Member {
        replica,
        now,
        requests: 0,
    };

    member.wait(late);
    let auth = member.replica.store().auth().clone();
    let revocation = Permit::new(
        auth,
        Identity::User("root"),
        Need::Call(&Request::Revoke(LEASE)),
    );
    expect(revocation.is_err(), "a copy admits a client's write")?;
    // A new epoch fences earlier writes, even if the role stays.
    for role in [MoveRole::Copy, MoveRole::Handover, MoveRole::Handover] {
        let earlier = member.replica.store().auth().changed();
        member.set_role(Some(role));
        member.call(Request::Revoke(LEASE), Some(earlier));
    }
    member.wait(late);
    let is_frozen = contents(member.replica.store()) == frozen;
    expect(
        is_frozen,
        "a lease ends during a move, by expiry or a write of an earlier epoch",
    )?;

    // Expiry resumes in either way.
    member.set_role((source.v3_revision() % 2 == 0).then_some(MoveRole::Primary));
    member.wait(ttl - Duration::from_millis(1));
    expect(member.has_lease(), "a lease ends early after a switch")?;
    member.set_role(None);
    member.set_role(Some(MoveRole::Copy));
    member.wait(late);
    expect(!member.has_lease(), "a dead lease outlives the move")
}

fn contents(store: &Store) -> (i64, usize) {
    (store.v3_revision(), store.v3_lease_count())
}

impl Member {
    fn set_role(&mut self, role: Option<MoveRole>) {
        let current = self.replica.store().auth().move_state();
        let current = current.unwrap_or(MoveState::RESTORED);
        self.call(Request::Move(role.map(|it| current.next(it, 1))), None);
    }

    fn call(&mut self, request: Request, admitted: Option<Index>) {
        self.requests += 1;
        let input = Input::Call {
            request: RequestId(self.requests),
            call: request.into(),
            admitted,
        };
        self.replica.handle_input(self.now, input);
        self.wait(Duration::ZERO);
    }

    /// Lets time pass, with a disk that finishes everything at once.
    fn wait(&mut self, duration: Duration) {
        let end = self.now + duration;
        loop {
            while let Some(output) = self.replica.poll_output(self.now) {
                if let Output::Persist(write) = output {
                    let through = write.seq;
                    self.replica
                        .handle_input(self.now, Input::Persisted { through });
                } else if let Output::Checkpoint(changes) = output {
                    let applied = changes.applied;
                    self.replica
                        .handle_input(self.now, Input::Checkpointed { applied });
                }
            }
            let Some(deadline) = self.replica.deadline().filter(|it| *it <= end) else {
                break;
            };
            self.now = self.now.max(deadline);
            self.replica.handle_input(self.now, Input::Deadline);
        }
        self.now = end;
    }

    fn has_lease(&self) -> bool {
        let snapshot = self.replica.store().snapshot();
        snapshot.lease_ttls().any(|(id, _)| id == LEASE)
    }
}
