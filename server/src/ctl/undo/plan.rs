//! Decides what an undo does with each key, given its earlier and its current state.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::ValueEnum;
use quorate::proto as pb;

/// A key that exists.
#[derive(Clone, Debug)]
pub(super) struct State {
    pub(super) value: Bytes,
    pub(super) expiry: Expiry,
    pub(super) create_revision: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Expiry {
    Never,
    Lease(i64),
    /// A v2 TTL that ends at this time.
    Ttl(Instant),
}

/// The two states of a key. `None` means that it does not exist.
#[derive(Debug, Default)]
pub(super) struct Difference {
    pub(super) target: Option<State>,
    pub(super) current: Option<State>,
    /// The revision of its last change, which guards the write while the key exists.
    pub(super) changed_at: i64,
}

pub(super) type Differences = BTreeMap<Bytes, Difference>;

/// The policy for a key whose lease or v2 TTL has ended since.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Expired {
    /// Leave the key as it is now
    Skip,
    /// Restore it without a lease or TTL, so that it never expires
    Permanent,
}

#[derive(Debug)]
pub(super) struct Step {
    pub(super) key: Bytes,
    pub(super) difference: Difference,
    pub(super) verdict: Verdict,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Write,
    /// As `Write`, but the key loses the lease or TTL that it had.
    WritePermanent,
    /// Skipped, because its lease or TTL has ended.
    Expired,
    /// Skipped, because it changed after the revisions to undo.
    Conflict,
}

impl Expiry {
    pub(super) fn new(lease: i64, ttl: Option<Duration>) -> Self {
        match (lease, ttl) {
            (0, None) => Self::Never,
            (0, Some(ttl)) => Instant::now()
                .checked_add(ttl)
                .map_or(Self::Never, Self::Ttl),
            (id, _) => Self::Lease(id),
        }
    }
}

impl From<pb::KeyValue> for State {
    fn from(kv: pb::KeyValue) -> Self {
        Self {
            value: kv.value,
            expiry: Expiry::new(kv.lease, None),
            create_revision: kv.create_revision,
        }
    }
}

/// Whether a key needs no write to be in the `target` state.
pub(super) fn is_restored(target: Option<&State>, current: Option<&State>) -> bool {
    let Some((target, current)) = target.zip(current) else {
        return target.is_none() && current.is_none();
    };
    target.value == current.value
        && match target.expiry {
            // An undo restores a TTL as a new lease.
            Expiry::Ttl(_) => current.expiry != Expiry::Never,
            Expiry::Never | Expiry::Lease(_) => target.expiry == current.expiry,
        }
}

impl Difference {
    pub(super) fn is_empty(&self) -> bool {
        is_restored(self.target.as_ref(), self.current.as_ref())
    }
}

impl Step {
    pub(super) const fn is_write(&self) -> bool {
        matches!(self.verdict, Verdict::Write | Verdict::WritePermanent)
    }
}

/// The steps in the order of their writes: deletes with the newest key first, then puts in the
/// order in which the keys were created. A Kubernetes namespace or owner thus returns before its
/// dependents.
pub(super) fn steps(
    differences: Differences,
    until: i64,
    live_leases: &BTreeSet<i64>,
    expired: Expired,
) -> Vec<Step> {
    let now = Instant::now();
    let has_ended = |state: &State| match state.expiry {
        Expiry::Never => false,
        Expiry::Lease(id) => !live_leases.contains(&id),
        Expiry::Ttl(end) => end <= now,
    };
    let mut steps = Vec::new();
    for (key, mut difference) in differences.into_iter().filter(|it| !it.1.is_empty()) {
        let ended = difference.target.as_mut().filter(|it| has_ended(it));
        let mut verdict = match (ended, expired) {
            (None, _) => Verdict::Write,
            (Some(_), Expired::Skip) => Verdict::Expired,
            (Some(target), Expired::Permanent) => {
                target.expiry = Expiry::Never;
                Verdict::WritePermanent
            }
        };
        if verdict != Verdict::Expired && difference.changed_at > until {
            verdict = Verdict::Conflict;
        }
        if !difference.is_empty() {
            steps.push(Step {
                key,
                difference,
                verdict,
            });
        }
    }
    steps.sort_by_key(|step| {
        let created = |state: &Option<State>| state.as_ref().map(|it| it.create_revision);
        let Difference {
            target, current, ..
        } = &step.difference;
        (created(target), Reverse(created(current)))
    });
    steps
}
