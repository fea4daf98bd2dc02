//! J1 to J5, J8: a request fails only for a reason that held between its arrival and its reply.
//!
//! B1 and B4 check the same for writes and reads that are refused as busy, and B7 for the quota.

use std::collections::BTreeMap;

use quorate_core::membership::MembershipChange;
use quorate_core::replica::{Impairment, Reply};
use quorate_core::store::{Command, Content, GuardedWrite, Operation, Put, Refusal, When};
use quorate_core::{Index, Replica, RequestError, RequestId};

use crate::check::linearizability::Invocation;
use crate::check::session::lease_checked;
use crate::check::v3::request::{Access, adds_data, call_in};
use crate::check::{Checks, Verdict, ensure, queues};
use crate::env::clock::Time;
use crate::marks::CoverageMark;

/// No batch of keepalives is heavier.
const KEEPALIVES_BYTES: usize = 1024;

#[derive(Clone, Debug, PartialEq, Eq)]
enum Kind {
    NewData,
    /// A write that a full disk must still take.
    OtherWrite,
    /// New data that waits as a read first, until its leases are checked.
    CheckedWrite,
    KeepAlive,
    Read,
    Change(MembershipChange),
}

/// The conditions that have held at some moment since a request arrived.
#[derive(Clone, Copy, Debug, Default)]
struct Justifications {
    /// This member or the quorum lacks disk space.
    no_space: bool,
    /// This member is a follower with a full disk, and lacks committed entries.
    stalled: bool,
    /// A queue that the request has to pass is full.
    overloaded: bool,
    /// This member has stepped aside, for these reasons. J8 checks them.
    isolated: bool,
    lagging: bool,
}

#[derive(Clone, Debug)]
struct Open {
    kind: Kind,
    arrived: Time,
    /// The ledger's last index when the request arrived.
    committed: Index,
    is_cancelled: bool,
    /// The property by which it must be refused at once, if any.
    must_refuse: Option<&'static str>,
    justifications: Justifications,
}

/// The unanswered requests of one process.
#[derive(Clone, Debug, Default)]
pub(super) struct Requests(BTreeMap<RequestId, Open>);

impl Requests {
    pub(super) fn cancel(&mut self, request: RequestId) {
        self.0
            .entry(request)
            .and_modify(|open| open.is_cancelled = true);
    }

    fn count(&self, wanted: impl Fn(&Kind) -> bool) -> usize {
        self.0.values().filter(|open| wanted(&open.kind)).count()
    }
}

fn is_refresh(put: &Put) -> bool {
    put.content == Content::Kept && put.when != When::Missing
}

/// Whether a full disk or throttling refuses it.
pub(in crate::check) fn is_new_data(command: &Command) -> bool {
    match &command.operation {
        Operation::Guarded { write, .. } => {
            matches!(write, GuardedWrite::Put(put) if !is_refresh(put))
        }
        Operation::Delete(_) | Operation::Publish(_) => false,
        Operation::Put(put) => !is_refresh(put),
        Operation::Append(_)
        | Operation::Configure(_)
        | Operation::Authorize(_)
        | Operation::V3(_) => call_in(command).is_none_or(|call| adds_data(&call.request)),
    }
}

impl Checks {
    /// Records a client's request before the replica handles it.
    pub(crate) fn before_request(
        &mut self,
        now: Time,
        node_index: usize,
        request: RequestId,
        invocation: &Invocation,
        replica: &Replica,
    ) {
        self.records[node_index].time.request = Some((request, now));
        if self.on && Access::of(invocation) == Access::LinearizableRead {
            self.read_arrives(node_index, request);
        }
        let kind = match (Access::of(invocation), invocation) {
            _ if lease_checked(invocation).is_some() => {
                self.records[node_index].quota.admit_later(request);
                Kind::CheckedWrite
            }
            (Access::Write, Invocation::Write(command)) if is_new_data(command) => Kind::NewData,
            (Access::Write, _) => Kind::OtherWrite,
            (Access::KeepAlive, _) => Kind::KeepAlive,
            (Access::LinearizableRead | Access::LocalRead, _) => Kind::Read,
        };
        self.open_request(now, node_index, request, kind, replica);
    }

    /// Records an operator's request before the replica handles it.
    pub(crate) fn before_change(
        &mut self,
        now: Time,
        node_index: usize,
        request: RequestId,
        change: &MembershipChange,
        replica: &Replica,
    ) {
        self.records[node_index]
            .decisions
            .changes
            .on_request(now, change);
        self.membership.on_request(change);
        self.open_request(
            now,
            node_index,
            request,
            Kind::Change(change.clone()),
            replica,
        );
    }

    fn open_request(
        &mut self,
        now: Time,
        node_index: usize,
        request: RequestId,
        kind: Kind,
        replica: &Replica,
    ) {
        if !self.on {
            return;
        }
        let state = &mut self.records[node_index];
        let requests = &mut state.decisions.requests;
        let is_change = |kind: &Kind| matches!(kind, Kind::Change(_));
        let overloaded = match kind {
            Kind::KeepAlive => requests.count(|it| *it == kind) >= self.config.reads_max,
            Kind::Change(_) => {
                requests.count(is_change) >= replica.policy().thresholds.member_requests_max
            }
            Kind::NewData | Kind::OtherWrite | Kind::CheckedWrite | Kind::Read => false,
        };
        // A full leader may be transferring leadership, and then forwards the write.
        let has_no_space = replica.is_quorum_full() || state.full && !replica.raft().is_leader();
        let must_refuse = if state.stops_in.is_some() || is_change(&kind) && replica.is_removed() {
            Some("J1")
        } else {
            (kind == Kind::NewData && has_no_space).then_some("J3")
        };
        let justifications = Justifications {
            overloaded,
            ..Justifications::default()
        };
        let open = Open {
            kind,
            arrived: now,
            committed: self.ledger.last(),
            is_cancelled: false,
            must_refuse,
            justifications,
        };
        requests.0.insert(request, open);
        self.note_justifications(node_index, replica);
    }

    pub(super) fn note_justifications(&mut self, node_index: usize, replica: &Replica) {
        let (state, raft) = (&mut self.records[node_index], replica.raft());
        let (no_space, member) = (state.full || replica.is_quorum_full(), &mut state.decisions);
        let is_behind = raft.committed().min(raft.persisted_index()) < self.ledger.last();
        for open in member.requests.0.values_mut() {
            open.justifications.no_space |= no_space;
            open.justifications.isolated |= replica.impairment() == Some(Impairment::Isolated);
            open.justifications.lagging |= replica.impairment() == Some(Impairment::Lagging);
            let is_stalled = replica.impairment() == Some(Impairment::StalledByFullDisk);
            open.justifications.stalled |= is_stalled;
            open.justifications.stalled |= state.full && !raft.is_leader() && is_behind;
            open.justifications.overloaded |= open.kind == Kind::KeepAlive
                && queues::may_refuse(&replica.queues(), KEEPALIVES_BYTES, &self.config);
        }
    }

    pub(super) fn check_reply(
        &mut self,
        node_index: usize,
        request: RequestId,
        result: &Result<Reply, RequestError>,
        replica: &Replica,
    ) -> Verdict {
        let Some(open) = self.records[node_index]
            .decisions
            .requests
            .0
            .remove(&request)
        else {
            return Ok(());
        };
        let (state, justifications) = (&self.records[node_index], open.justifications);
        let is_stopping = state.stops_in.is_some();
        let (id, is_justified) = match (result, &open.kind) {
            (Ok(_), Kind::Change(change)) => {
                return self.check_verdict(node_index, change, open.arrived, None, replica);
            }
            (Err(RequestError::Store { error, .. }), Kind::Change(change)) => {
                if let Refusal::Membership(error) = &error.reason {
                    return self.check_verdict(
                        node_index,
                        change,
                        open.arrived,
                        Some(error),
                        replica,
                    );
                }
                ("J6", false)
            }
            (Ok(_) | Err(RequestError::Store { .. }), _) => return Ok(()),
            (Err(RequestError::Stopping), _) => {
                ("J1", is_stopping || open.must_refuse == Some("J1"))
            }
            (Err(RequestError::NotLeader { leader: None }), _) if justifications.isolated => {
                return Ok(());
            }
            (Err(RequestError::Busy), Kind::KeepAlive) if justifications.lagging => return Ok(()),
            (Err(RequestError::NotLeader { leader }), kind) => {
                // During shutdown, a batch of keepalives ends with its first request.
                let has_given_up = open.is_cancelled || is_stopping && *kind == Kind::KeepAlive;
                let was_leader = |id| self.decisions.leaders.contains(&id);
                ("J2", has_given_up && leader.is_none_or(was_leader))
            }
            (Err(RequestError::DiskFull), Kind::NewData | Kind::CheckedWrite) => {
                ("J3", justifications.no_space || justifications.stalled)
            }
            (Err(RequestError::DiskFull), _) => ("J3", justifications.stalled),
            (Err(RequestError::Busy), Kind::KeepAlive | Kind::Change(_)) => {
                ("J4", justifications.overloaded)
            }
            (Err(RequestError::Busy), Kind::NewData) => {
                self.model.marks.add_if(
                    state.decisions.may_throttle(),
                    CoverageMark::LeaderThrottled,
                );
                return Ok(());
            }
            // B1, B4 and L5.
            (Err(RequestError::Busy), _)
            | (Err(RequestError::Dropped), Kind::NewData | Kind::OtherWrite | Kind::CheckedWrite) =>
            {
                return Ok(());
            }
            (Err(RequestError::Dropped), Kind::KeepAlive) => {
                let mut entries = (open.committed.0 + 1..=self.ledger.last().0).map(Index);
                let is_hidden = state.replaced || entries.any(|index| self.model.is_late(index));
                ("J5", open.is_cancelled || is_stopping || is_hidden)
            }
            (Err(RequestError::Dropped), Kind::Read) => ("J5", open.is_cancelled),
            (Err(RequestError::Dropped), Kind::Change(_)) => {
                ("J5", open.is_cancelled || is_stopping)
            }
        };
        ensure(is_justified, id, &[node_index], || {
            format!("n{node_index} has no reason for {result:?}: {open:?}")
        })
    }

    /// J8: a member that has a leader steps aside only for a reason that holds now.
    pub(super) fn check_impairment(&self, node_index: usize, replica: &Replica) -> Verdict {
        let (state, raft) = (&self.records[node_index], replica.raft());
        let is_behind = raft.committed().min(raft.persisted_index()) < self.ledger.last();
        let is_true = match replica.impairment() {
            // During an election or a shutdown, the last assessment stands.
            _ if raft.leader().is_none() || state.stops_in.is_some() => true,
            Some(Impairment::Isolated) => false,
            Some(Impairment::Lagging) => is_behind,
            Some(Impairment::StalledByFullDisk) => is_behind && state.full,
            Some(Impairment::DiskFull) => state.full,
            Some(_) | None => true,
        };
        ensure(
            is_true || !replica.policy().steps_aside,
            "J8",
            &[node_index],
            || {
                format!(
                    "n{node_index} steps aside as {:?} without cause",
                    replica.impairment()
                )
            },
        )
    }

    /// J1, J3: what must be refused has been. J4: the queues hold no more than the open requests.
    pub(super) fn check_open_requests(&self, node_index: usize, replica: &Replica) -> Verdict {
        let (requests, queues) = (
            &self.records[node_index].decisions.requests,
            replica.queues(),
        );
        for open in requests.0.values() {
            if let Some(id) = open.must_refuse {
                ensure(false, id, &[node_index], || {
                    format!("n{node_index} does not refuse {open:?} at once")
                })?;
            }
        }
        let writes = requests.count(|it| {
            matches!(
                it,
                Kind::NewData | Kind::OtherWrite | Kind::CheckedWrite | Kind::KeepAlive
            )
        });
        let reads = requests.count(|it| matches!(it, Kind::Read | Kind::CheckedWrite));
        let keepalives = requests.count(|it| *it == Kind::KeepAlive);
        let changes = requests.count(|it| matches!(it, Kind::Change(_)));
        self.check_holdings(node_index, replica, [writes, keepalives, changes])?;
        // A write may begin with a read.
        let is_exact = queues.writes <= writes && queues.writes + queues.reads <= writes + reads;
        ensure(is_exact, "J4", &[node_index], || {
            format!(
                "n{node_index} has {writes} writes and {reads} reads open, but counts {queues:?}"
            )
        })
    }
}
