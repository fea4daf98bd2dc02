//! Decides what an undo does with each key, given its earlier and its current state.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::ValueEnum;
use quorate_proto as pb;

use crate::lock::{ELECTIONS, LOCKS};

#[derive(Clone, Debug)]
pub(super) struct State {
    pub(super) value: Bytes,
    pub(super) expiry: Expiry,
    pub(super) create_revision: i64,
    pub(super) origin: Origin,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    V2,
    V3,
    /// Not known yet. The history's record for this revision has the API.
    PutAt(i64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Expiry {
    Never,
    Lease(i64),
    Ttl(Instant),
}

/// The two states of a key. `None` means that it does not exist in that state.
#[derive(Debug, Default)]
pub(super) struct Difference {
    pub(super) target: Option<State>,
    pub(super) current: Option<State>,
    /// The revision of the key's last change. If the key exists, the undo writes it only while its
    /// `mod_revision` still equals this, so that no concurrent change is overwritten.
    pub(super) changed_at: i64,
    /// When the target would have expired with a v2 directory above it.
    pub(super) directory_end: Option<Instant>,
}

pub(super) type Differences = BTreeMap<Bytes, Difference>;

/// The expiry time of each v2 directory that has a TTL. Its keys expire with it.
pub(super) type Directories = BTreeMap<Bytes, Instant>;

/// The policy for a key whose lease or v2 TTL has ended since.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Expired {
    /// Leave the key as it is now
    Skip,
    /// Restore it without a lease or TTL, so that it never expires
    Permanent,
}

#[derive(Debug)]
pub(super) struct Edit {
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
    /// Skipped, because it is a place in the queue of a lock or an election. Its owner would never
    /// release a restored one, and deleting one would give the lock two holders.
    Lock,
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
            origin: Origin::PutAt(kv.mod_revision),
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
            // An undo restores a v2 TTL as a new lease, so any expiry counts as a match.
            Expiry::Ttl(_) => current.expiry != Expiry::Never,
            Expiry::Never | Expiry::Lease(_) => target.expiry == current.expiry,
        }
}

/// Whether a key looks like an entry in the queue of a lock or an election. In v3 its name is its
/// lease ID, and in v2 it is an in-order key.
fn is_contender(key: &[u8], state: &State) -> bool {
    let Some(slash) = key.iter().rposition(|&byte| byte == b'/') else {
        return false;
    };
    let name = &key[slash + 1..];
    let is_below = |root: &str| {
        let rest = key.strip_prefix(root.as_bytes());
        rest.is_some_and(|it| it.starts_with(b"/"))
    };
    // v2 names an in-order key after its index, padded to 20 digits.
    let is_in_order = name.len() == 20 && name.iter().all(u8::is_ascii_digit);
    match state.expiry {
        // Go writes a negative ID with a sign, and Rust in two's complement.
        Expiry::Lease(id) if id < 0 && name == format!("-{:x}", id.unsigned_abs()).as_bytes() => {
            true
        }
        Expiry::Lease(id) => name == format!("{id:x}").as_bytes(),
        Expiry::Ttl(_) => is_in_order,
        Expiry::Never => is_in_order && (is_below(LOCKS) || is_below(ELECTIONS)),
    }
}

impl Difference {
    fn is_lock(&self, key: &[u8]) -> bool {
        let mut states = self.target.iter().chain(&self.current);
        states.any(|state| is_contender(key, state))
    }

    pub(super) fn set_directory_end(&mut self, key: &[u8], directories: &Directories) {
        let slashes = (1..key.len()).filter(|&end| key[end] == b'/');
        let ends = slashes.filter_map(|end| directories.get(&key[..end]));
        self.directory_end = ends.min().copied();
    }

    pub(super) fn is_empty(&self) -> bool {
        is_restored(self.target.as_ref(), self.current.as_ref())
    }
}

impl Edit {
    pub(super) const fn is_write(&self) -> bool {
        matches!(self.verdict, Verdict::Write | Verdict::WritePermanent)
    }
}

/// The edits in the order of their writes: deletes with the newest key first, then puts in the
/// order in which the keys were created. A Kubernetes namespace or owner thus returns before its
/// dependents.
pub(super) fn edits(
    differences: Differences,
    until: i64,
    live_leases: &BTreeSet<i64>,
    expired: Expired,
    includes_locks: bool,
) -> Vec<Edit> {
    let now = Instant::now();
    let has_ended = |state: &State| match state.expiry {
        Expiry::Never => false,
        Expiry::Lease(id) => !live_leases.contains(&id),
        Expiry::Ttl(end) => end <= now,
    };
    let mut edits = Vec::new();
    for (key, mut difference) in differences.into_iter().filter(|it| !it.1.is_empty()) {
        let is_lock = !includes_locks && difference.is_lock(&key);
        // A key inherits its v2 directory's expiry, unless it ends sooner or keeps a lease.
        if let Some((target, end)) = difference.target.as_mut().zip(difference.directory_end) {
            target.expiry = match target.expiry {
                Expiry::Ttl(own) => Expiry::Ttl(own.min(end)),
                Expiry::Lease(_) if end > now => target.expiry,
                Expiry::Never | Expiry::Lease(_) => Expiry::Ttl(end),
            };
        }
        let ended = difference.target.as_mut().filter(|it| has_ended(it));
        let mut verdict = match (ended, expired) {
            (None, _) => Verdict::Write,
            (Some(_), Expired::Skip) => Verdict::Expired,
            (Some(target), Expired::Permanent) => {
                target.expiry = Expiry::Never;
                Verdict::WritePermanent
            }
        };
        if verdict != Verdict::Expired && is_lock {
            verdict = Verdict::Lock;
        } else if verdict != Verdict::Expired && difference.changed_at > until {
            verdict = Verdict::Conflict;
        }
        // Check again, because changing the target's expiry above may have removed the difference.
        if !difference.is_empty() {
            edits.push(Edit {
                key,
                difference,
                verdict,
            });
        }
    }
    edits.sort_by_key(|edit| {
        let created = |state: &Option<State>| state.as_ref().map(|it| it.create_revision);
        let Difference {
            target, current, ..
        } = &edit.difference;
        (created(target), Reverse(created(current)))
    });
    edits
}
