//! Checks that a request fails only for a reason that held between its arrival and its reply (J1 to
//! J5, J8, J9).
//!
//! `queues.rs` checks writes and reads that are refused as busy, and `quota.rs` the quota.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::time::Duration;

use quorate_core::membership::ClusterFormat;
use quorate_core::membership::MembershipChange;
use quorate_core::replica::{Impairment, Input, Reply};
use quorate_core::store::{Command, Content, GuardedWrite, Operation, Put, Refusal, When};
use quorate_core::{Failover, Index, Instant, Replica, RequestError, RequestId};

use crate::check::consistency::linearizability::Invocation;
use crate::check::limits::idle::PendingCounts;
use crate::check::limits::queues;
use crate::check::session::lease_checked;
use crate::check::v3::request::{Access, adds_data, call_in, keepalives_in};
use crate::check::{Checks, Verdict, ensure};
use crate::env::clock::Time;
use crate::marks::Mark;

/// An upper bound on the size of a batch of keepalives.
const KEEPALIVES_BYTES: usize = 1024;

#[derive(Clone, Debug, PartialEq, Eq)]
enum Kind {
    /// A write that adds data, which a full disk or throttling refuses.
    NewData,
    /// A write that is accepted even on a full disk.
    OtherWrite,
    /// A transaction with new data, whose leases the member checks with a read first.
    CheckedWrite,
    KeepAlive(usize),
    Read,
    Change(MembershipChange),
}

impl Kind {
    const fn keepalives(&self) -> usize {
        if let Self::KeepAlive(count) = *self {
            count
        } else {
            0
        }
    }
}

/// The reasons to refuse a request that have held at some time since it arrived.
#[derive(Clone, Copy, Debug, Default)]
struct Justifications {
    no_space: bool,
    /// This member is a follower with a full disk, and lacks committed entries.
    stalled: bool,
    overloaded: bool,
    /// This member, as leader, delays new data for a slow checkpoint or a peer that catches up.
    paced: bool,
    /// This member has sent the request's client away as [`Impairment::Isolated`].
    isolated: bool,
    /// Likewise, as [`Impairment::Lagging`]. J8 checks that both impairments are real.
    lagging: bool,
}

#[derive(Clone, Debug)]
struct PendingRequest {
    kind: Kind,
    arrived: Time,
    /// The highest committed index when the request arrived.
    committed: Index,
    is_cancelled: bool,
    /// If the member must refuse it at once: the ID of the property that requires this.
    must_refuse: Option<&'static str>,
    justifications: Justifications,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Requests(BTreeMap<RequestId, PendingRequest>);

impl Requests {
    pub(super) fn cancel(&mut self, request: RequestId) {
        self.0
            .entry(request)
            .and_modify(|pending| pending.is_cancelled = true);
    }

    pub(super) fn require_refusal(&mut self, request: RequestId, property: &'static str) {
        if let Some(pending) = self.0.get_mut(&request) {
            pending.must_refuse.get_or_insert(property);
        }
    }

    pub(super) fn was_paced(&self, request: RequestId) -> bool {
        let pending = self.0.get(&request);
        pending.is_some_and(|it| it.justifications.paced)
    }

    fn keepalives(&self) -> usize {
        self.0.values().map(|it| it.kind.keepalives()).sum()
    }

    fn count(&self, is_counted: impl Fn(&Kind) -> bool) -> usize {
        self.0
            .values()
            .filter(|pending| is_counted(&pending.kind))
            .count()
    }
}

/// The class of the client behind a request or a watch. IDs cycle through the classes.
pub(crate) const fn failover_of(id: u64) -> Failover {
    match id % 3 {
        0 => Failover::Immediate,
        1 => Failover::Delayed,
        _ => Failover::LastResort,
    }
}

pub(crate) const fn failover_of_input(input: &Input) -> Failover {
    if let Input::Propose { request, .. }
    | Input::Read { request, .. }
    | Input::Call { request, .. } = input
    {
        failover_of(request.0)
    } else if let Input::Watch { watch, .. } | Input::WatchV3 { watch, .. } = input {
        failover_of(watch.0)
    } else {
        Failover::Immediate
    }
}

fn paces(replica: &Replica, now: Instant) -> bool {
    let has_slow_peer = || (replica.member_progress(now).values()).any(|it| it.slows_writes);
    replica.raft().is_leader() && (replica.is_paced() || has_slow_peer())
}

fn is_refresh(put: &Put) -> bool {
    put.content == Content::Kept && put.when != When::Missing
}

pub(in crate::check) fn is_new_data(command: &Command) -> bool {
    match &command.operation {
        Operation::Guarded { write, .. } => {
            matches!(write, GuardedWrite::Put(put) if !is_refresh(put))
        }
        Operation::Delete(_) | Operation::Publish(_) | Operation::Capacity(_) => false,
        Operation::Put(put) => !is_refresh(put),
        Operation::Append(_)
        | Operation::Configure(_)
        | Operation::Authorize(_)
        | Operation::V3(_) => call_in(command).is_none_or(|call| adds_data(&call.request)),
    }
}

impl Checks {
    pub(crate) fn before_request(
        &mut self,
        now: Time,
        node_index: usize,
        request: RequestId,
        invocation: &Invocation,
        replica: &Replica,
    ) {
        if self.enabled && Access::of(invocation) == Access::LinearizableRead {
            self.on_read(node_index, request);
        }
        let kind = match (Access::of(invocation), invocation) {
            _ if lease_checked(invocation).is_some() => {
                self.records[node_index].quota.admit_later(request);
                Kind::CheckedWrite
            }
            (Access::Write, Invocation::Write(command)) if is_new_data(command) => Kind::NewData,
            (Access::Write, _) => Kind::OtherWrite,
            (Access::KeepAlive, _) => Kind::KeepAlive(keepalives_in(invocation)),
            (Access::LinearizableRead | Access::LocalRead, _) => Kind::Read,
        };
        self.add_pending(now, node_index, request, kind, replica);
    }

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
        self.add_pending(
            now,
            node_index,
            request,
            Kind::Change(change.clone()),
            replica,
        );
    }

    fn add_pending(
        &mut self,
        now: Time,
        node_index: usize,
        request: RequestId,
        kind: Kind,
        replica: &Replica,
    ) {
        if !self.enabled {
            return;
        }
        let record = &mut self.records[node_index];
        let is_throttled = record.decisions.may_throttle();
        let requests = &mut record.decisions.requests;
        let is_change = |kind: &Kind| matches!(kind, Kind::Change(_));
        let overloaded = match kind {
            Kind::KeepAlive(_) => requests.keepalives() >= self.config.reads_max,
            Kind::Change(_) => {
                requests.count(is_change) >= replica.policy().thresholds.member_requests_max
            }
            Kind::NewData | Kind::OtherWrite | Kind::CheckedWrite | Kind::Read => false,
        };
        // A leader with a full disk is exempt: during a leadership transfer it forwards writes.
        let has_no_space =
            replica.is_quorum_full() || record.is_disk_full && !replica.raft().is_leader();
        let must_refuse =
            if record.shutdown_term.is_some() || is_change(&kind) && replica.is_removed() {
                Some("J1")
            } else {
                (kind == Kind::NewData && has_no_space).then_some("J3")
            };
        self.model.marks.add_if(
            kind == Kind::NewData && replica.raft().is_leader() && is_throttled,
            Mark::LeaderThrottled,
        );
        let justifications = Justifications {
            overloaded,
            ..Justifications::default()
        };
        let pending = PendingRequest {
            kind,
            arrived: now,
            committed: self.ledger.last(),
            is_cancelled: false,
            must_refuse,
            justifications,
        };
        requests.0.insert(request, pending);
        self.update_justifications(node_index, replica);
    }

    pub(super) fn update_justifications(&mut self, node_index: usize, replica: &Replica) {
        let (record, raft) = (&mut self.records[node_index], replica.raft());
        let no_space = record.is_disk_full || replica.is_quorum_full();
        let member = &mut record.decisions;
        let (may_refuse_all, now) = (member.may_refuse_all(), member.now());
        let is_behind = raft.committed().min(raft.persisted_index()) < self.ledger.last();
        let is_pacing = LazyCell::new(|| paces(replica, now));
        for (request, pending) in &mut member.requests.0 {
            let is_sent_away = replica.sends_away(failover_of(request.0));
            let cause = replica.impairment().filter(|_| is_sent_away);
            pending.justifications.no_space |= no_space;
            if matches!(pending.kind, Kind::NewData | Kind::CheckedWrite) {
                pending.justifications.paced |= *is_pacing;
            }
            pending.justifications.isolated |= cause == Some(Impairment::Isolated);
            pending.justifications.lagging |=
                matches!(cause, Some(Impairment::Lagging | Impairment::ValueLost));
            let is_stalled = replica.impairment() == Some(Impairment::StalledByFullDisk);
            pending.justifications.stalled |= is_stalled;
            pending.justifications.stalled |= record.is_disk_full && !raft.is_leader() && is_behind;
            pending.justifications.overloaded |= pending.kind.keepalives() > 0
                && (may_refuse_all
                    || queues::may_refuse(&replica.queues(), KEEPALIVES_BYTES, &self.config));
        }
    }

    pub(super) fn check_reply(
        &mut self,
        node_index: usize,
        request: RequestId,
        result: &Result<Reply, RequestError>,
        replica: &Replica,
    ) -> Verdict {
        let Some(pending) = self.records[node_index]
            .decisions
            .requests
            .0
            .remove(&request)
        else {
            return Ok(());
        };
        let (record, justifications) = (&self.records[node_index], pending.justifications);
        let is_stopping = record.shutdown_term.is_some();
        let (id, is_justified) = match (result, &pending.kind) {
            (Ok(_), Kind::Change(change)) => {
                return self.check_change_result(
                    node_index,
                    change,
                    pending.arrived,
                    None,
                    replica,
                );
            }
            (Err(RequestError::Store { error, .. }), Kind::Change(change)) => {
                if let Refusal::Membership(error) = &error.reason {
                    return self.check_change_result(
                        node_index,
                        change,
                        pending.arrived,
                        Some(error),
                        replica,
                    );
                }
                ("J6", false)
            }
            (Ok(_) | Err(RequestError::Store { .. }), _) => return Ok(()),
            (Err(RequestError::Stopping), _) => {
                ("J1", is_stopping || pending.must_refuse == Some("J1"))
            }
            (Err(RequestError::NotLeader { leader: None }), _) if justifications.isolated => {
                return Ok(());
            }
            (Err(RequestError::Busy), Kind::KeepAlive(_)) if justifications.lagging => {
                return Ok(());
            }
            (Err(RequestError::NotLeader { leader }), kind) => {
                // During shutdown, a batch of keepalives ends with its first request.
                let was_abandoned = pending.is_cancelled || is_stopping && kind.keepalives() > 0;
                let was_leader = |id| self.decisions.leaders.contains(&id);
                ("J2", was_abandoned && leader.is_none_or(was_leader))
            }
            (Err(RequestError::DiskFull), Kind::NewData | Kind::CheckedWrite) => {
                ("J3", justifications.no_space || justifications.stalled)
            }
            (Err(RequestError::DiskFull), _) => ("J3", justifications.stalled),
            (Err(RequestError::Busy), Kind::KeepAlive(_) | Kind::Change(_)) => {
                ("J4", justifications.overloaded)
            }
            // `queues.rs` checks these refusals, and `linearizability.rs` these unknown outcomes.
            (Err(RequestError::Busy), _)
            | (Err(RequestError::Dropped), Kind::NewData | Kind::OtherWrite | Kind::CheckedWrite) =>
            {
                return Ok(());
            }
            (Err(RequestError::Dropped), Kind::KeepAlive(_)) => {
                // A snapshot may have skipped the entry, or its request ID may have expired.
                let mut entries = (pending.committed.0 + 1..=self.ledger.last().0).map(Index);
                let is_result_lost = record.has_installed_snapshot
                    || entries.any(|index| self.model.was_id_expired(index));
                ("J5", pending.is_cancelled || is_stopping || is_result_lost)
            }
            (Err(RequestError::Dropped), Kind::Read) => ("J5", pending.is_cancelled),
            (Err(RequestError::Dropped), Kind::Change(_)) => {
                ("J5", pending.is_cancelled || is_stopping)
            }
        };
        ensure(is_justified, id, &[node_index], || {
            format!(
                "n{node_index} responds with {result:?}, but no such reason held for {pending:?}"
            )
        })
    }

    /// J8: a member that has a leader steps aside only for a reason that holds now.
    pub(super) fn check_impairment(&self, node_index: usize, replica: &Replica) -> Verdict {
        let (record, raft) = (&self.records[node_index], replica.raft());
        // Waiting for a cold value delays what it applies.
        let store = replica.store();
        let may_wait = store.cluster_format() >= ClusterFormat::V6;
        let is_behind = raft.committed().min(raft.persisted_index()) < self.ledger.last()
            || may_wait && store.applied().index < raft.committed();
        let is_justified = match replica.impairment() {
            // During an election or a shutdown, the member keeps its last impairment.
            _ if raft.leader().is_none() || record.shutdown_term.is_some() => true,
            Some(Impairment::Isolated) => false,
            Some(Impairment::Lagging) => is_behind,
            Some(Impairment::StalledByFullDisk) => is_behind && record.is_disk_full,
            Some(Impairment::DiskFull) => record.is_disk_full,
            Some(_) | None => true,
        };
        let is_exempt = !replica.policy().steps_aside;
        ensure(is_justified || is_exempt, "J8", &[node_index], || {
            let impairment = replica.impairment();
            format!("n{node_index} steps aside as {impairment:?}, which does not apply to it")
        })
    }

    /// J9: a member sends each class of clients away on time, and then has none of their watches.
    pub(super) fn check_failovers(&self, node_index: usize, replica: &Replica) -> Verdict {
        let record = &self.records[node_index];
        // These two send all clients away at once.
        let is_final = matches!(
            replica.impairment(),
            Some(Impairment::Corrupt | Impairment::DirectoryLost)
        );
        if record.shutdown_term.is_some() || is_final {
            return Ok(());
        }
        let member = &record.decisions;
        let lasted = member.impaired_since.map(|it| member.now().since(it));
        // Each class is sent away after its number of `units`, give or take a factor of two.
        let unit = self.config.election_timeout.max(Duration::from_secs(1));
        for (failover, units) in [
            (Failover::Immediate, 0),
            (Failover::Delayed, 4),
            (Failover::LastResort, 60),
        ] {
            let has_watches = || replica.watches().failovers().any(|it| it == failover);
            let is_correct = if replica.sends_away(failover) {
                lasted >= Some(unit * units / 2) && !has_watches()
            } else {
                lasted < Some(unit * units * 2)
            };
            ensure(is_correct, "J9", &[node_index], || {
                format!("n{node_index} mistreats {failover:?} clients, impaired for {lasted:?}")
            })?;
        }
        Ok(())
    }

    /// J1, J3, L9: no pending request had to be refused. J4: the queues count no more than these.
    pub(super) fn check_pending_requests(&self, node_index: usize, replica: &Replica) -> Verdict {
        let requests = &self.records[node_index].decisions.requests;
        let queues = replica.queues();
        for pending in requests.0.values() {
            if let Some(id) = pending.must_refuse {
                ensure(false, id, &[node_index], || {
                    format!("n{node_index} does not refuse {pending:?} at once")
                })?;
            }
        }
        let writes = requests.count(|it| {
            matches!(
                it,
                Kind::NewData | Kind::OtherWrite | Kind::CheckedWrite | Kind::KeepAlive(_)
            )
        });
        let reads = requests.count(|it| matches!(it, Kind::Read | Kind::CheckedWrite));
        let keepalives = requests.keepalives();
        let changes = requests.count(|it| matches!(it, Kind::Change(_)));
        self.check_no_leaks(
            node_index,
            replica,
            PendingCounts {
                writes,
                keepalives,
                changes,
            },
        )?;
        // A pending write may be counted as a read instead, while its permissions are checked.
        let is_consistent =
            queues.writes <= writes && queues.writes + queues.reads <= writes + reads;
        ensure(is_consistent, "J4", &[node_index], || {
            format!(
                "n{node_index} has {writes} writes and {reads} reads open, but counts {queues:?}"
            )
        })
    }
}
