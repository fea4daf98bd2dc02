//! Classifies requests: as reads or writes, by whether they add data, and by the leases that they
//! name. The simulator carries every v3 call, even a read, in a [`Command`].

use quorate_core::store::v3::{Call, Op, Request};
use quorate_core::store::{Command, Consistency, Operation};

use crate::check::consistency::linearizability::Invocation;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// By a log entry of its own.
    Write,
    /// By a log entry that it shares with other keepalives.
    KeepAlive,
    LinearizableRead,
    LocalRead,
}

impl Access {
    pub(crate) fn of(invocation: &Invocation) -> Self {
        match invocation {
            Invocation::Write(command) => {
                call_in(command).map_or(Self::Write, |it| Self::of_v3(&it.request))
            }
            Invocation::Read(query) if query.consistency == Consistency::Linearizable => {
                Self::LinearizableRead
            }
            Invocation::Read(_) => Self::LocalRead,
        }
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the other requests are writes"
    )]
    pub(crate) fn of_v3(request: &Request) -> Self {
        let ops = operations(request);
        let is_local = |op: &&Op| matches!(op, Op::Range(range) if range.serializable);
        match request {
            Request::KeepAlive(_) | Request::Renew(_) => Self::KeepAlive,
            Request::HashKv(_) => Self::LocalRead,
            Request::TimeToLive { .. } | Request::Leases => Self::LinearizableRead,
            Request::Kv(_) if !ops.is_empty() && ops.iter().all(is_local) => Self::LocalRead,
            Request::Kv(_) if ops.iter().all(|op| matches!(op, Op::Range(_))) => {
                Self::LinearizableRead
            }
            _ => Self::Write,
        }
    }

    pub(crate) const fn is_read(self) -> bool {
        matches!(self, Self::LinearizableRead | Self::LocalRead)
    }
}

impl Invocation {
    pub(crate) fn v3(&self) -> Option<&Call> {
        match self {
            Self::Write(command) => call_in(command),
            Self::Read(_) => None,
        }
    }
}

pub(crate) fn call_in(command: &Command) -> Option<&Call> {
    let Operation::V3(call) = &command.operation else {
        return None;
    };
    Some(call)
}

/// Whether a member made this command itself: a batch of keepalives, or an automatic compaction.
pub(crate) fn is_internal(command: &Command) -> bool {
    call_in(command).is_some_and(|call| {
        let is_automatic = call.user.is_none() && command.admitted.is_none();
        matches!(call.request, Request::Renew(_))
            || is_automatic && matches!(call.request, Request::Compact(_))
    })
}

pub(crate) fn keepalives_in(invocation: &Invocation) -> usize {
    match invocation.v3().map(|call| &call.request) {
        Some(Request::Renew(ids)) => ids.len().max(1),
        request => usize::from(matches!(request, Some(Request::KeepAlive(_)))),
    }
}

/// Whether a full disk or the quota may refuse `request`.
pub(crate) fn adds_data(request: &Request) -> bool {
    matches!(request, Request::Grant { .. } | Request::Import { .. })
        || operations(request)
            .iter()
            .any(|op| matches!(op, Op::Put(_)))
}

pub(super) fn reads_below(request: &Request, floor: i64) -> bool {
    let is_below = |revision| (1..floor).contains(revision);
    matches!(request, Request::HashKv(revision) if is_below(revision))
        || operations(request)
            .into_iter()
            .any(|op| matches!(op, Op::Range(it) if is_below(&it.revision)))
}

fn operations(request: &Request) -> Vec<&Op> {
    if let Request::Kv(op) = request {
        leaf_ops(op)
    } else {
        Vec::new()
    }
}

fn leaf_ops(op: &Op) -> Vec<&Op> {
    let Op::Txn(txn) = op else { return vec![op] };
    txn.success
        .iter()
        .chain(&txn.failure)
        .flat_map(leaf_ops)
        .collect()
}

pub(crate) fn leases_in(op: &Op) -> Vec<i64> {
    let lease = |op: &Op| {
        let Op::Put(put) = op else { return None };
        (put.lease != 0).then_some(put.lease)
    };
    leaf_ops(op).into_iter().filter_map(lease).collect()
}
