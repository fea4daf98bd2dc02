//! Recovery without a quorum: rebuilds the state from one member's log, and chooses a safe index to
//! continue at.
//!
//! A member does not store its commit index, and learns of commits later than the leader's clients
//! do. Any entry in its log may therefore have been acknowledged, so recovery applies them all.

use alloc::sync::Arc;

use super::Record;
use crate::encoding;
use crate::ids::Index;
use crate::protocol::v3::Request;
use crate::protocol::{Entry, Payload};
use crate::store::Unreadable;
use crate::store::tracker::ChangeTracker;
use crate::store::{Auth, AuthEdit, Operation, Store};
use crate::time::Duration;

/// The least distance between a recovered state's index and the new cluster's.
const BUMP_MIN: u64 = 1_000_000_000;

/// An upper bound on a cluster's write rate: 100,000 per second.
const INDEXES_PER_MILLISECOND: u128 = 100;

/// 2026-01-01 in Unix time, from which [`safe_index`] counts. A recent origin keeps indexes within
/// 14 digits, which is the most that clients written in Lua print exactly.
const EPOCH: Duration = Duration::from_secs(1_767_225_600);

/// Returns a v2 index that cannot have been issued by `now`: neither by the original cluster, which
/// was at `index` at the time `then`, nor by an earlier recovery of the same state. Both times are
/// Unix times.
///
/// It assumes that the cluster kept writing at the highest possible rate, and adds a margin. For
/// example, 60 s after `then` it is at least `index` + 6 million + 1 billion. It is also no lower
/// than what that rate would have reached since the start of 2026.
#[must_use]
pub fn safe_index(index: u64, then: Duration, now: Duration) -> u64 {
    let most_writes_since = |start| {
        let indexes = now.saturating_sub(start).as_millis() * INDEXES_PER_MILLISECOND;
        u64::try_from(indexes).unwrap_or(u64::MAX)
    };
    let bump = most_writes_since(then.max(EPOCH)).saturating_add(BUMP_MIN);
    index.saturating_add(bump).max(most_writes_since(EPOCH))
}

impl Store {
    /// Applies the entries of a log that follow the last applied one, whether or not they are
    /// committed. The result must not rejoin its cluster. Blocks for cold values.
    ///
    /// # Errors
    /// An entry needs a value that cannot be read. The entries before it are applied.
    pub fn replay_log<'a>(
        &mut self,
        log: impl IntoIterator<Item = &'a Entry>,
    ) -> Result<(), Unreadable> {
        self.defer_removals(None);
        self.finish_backlog();
        for entry in log {
            if entry.id.index > self.applied.index {
                self.load_operands(entry)?;
                self.replay(entry);
            }
        }
        Ok(())
    }

    /// Moves the v2 index and the v3 revision beyond all that the cluster can have issued since
    /// this member last wrote its log, and clears the history. A resumed watch then fails instead
    /// of missing events, and fencing tokens stay unique. Both times are Unix times.
    pub fn skip_lost_writes(&mut self, last_write: Duration, now: Duration) {
        self.advance_restored(safe_index(self.v2_index.0, last_write, now));
    }
}

impl Auth {
    /// The users and roles after the unapplied entries of a log. It takes less work than
    /// [`Store::replay_log`], so it suits requests that are not yet authenticated.
    #[must_use]
    pub fn after_log<'a>(self: &Arc<Self>, log: impl IntoIterator<Item = &'a Entry>) -> Arc<Self> {
        let mut auth = Arc::clone(self);
        for entry in log {
            // As when it is applied, a change counts only if it was authorized (`admitted`) under
            // the current version of the users and roles.
            if let Payload::Command(command) = &entry.payload
                && command.admitted.is_none_or(|at| at == auth.changed())
            {
                if let Operation::Authorize(edits) = &command.operation {
                    auth.change(&mut ChangeTracker::default(), edits, entry.id.index);
                } else if let Operation::V3(call) = &command.operation
                    && let Request::Move(state) = call.request
                    && auth.move_state().is_some()
                {
                    auth.set_move_state(&mut ChangeTracker::default(), state, entry.id.index);
                }
            }
        }
        auth
    }

    /// A copy with `edits` applied. Its version is `u64::MAX`, which no log entry has, so the
    /// store refuses any command that was authorized under this copy.
    #[must_use]
    pub fn edited(self: &Arc<Self>, edits: &[AuthEdit]) -> Arc<Self> {
        let mut auth = Arc::clone(self);
        auth.change(&mut ChangeTracker::default(), edits, Index(u64::MAX));
        auth
    }
}

impl Record {
    /// The edit that recreates this record, if it concerns users or roles.
    #[must_use]
    pub fn to_auth_edit(&self) -> Option<AuthEdit> {
        match self {
            Self::AuthEnabled => Some(AuthEdit::Enabled(true)),
            Self::User(name, user) => Some(AuthEdit::User(name.clone(), Some(user.clone()))),
            Self::Role(name, role) => Some(AuthEdit::Role(name.clone(), Some(role.clone()))),
            Self::AuthRow(_, content) => encoding::take(content).ok(),
            Self::Key { .. }
            | Self::Directory { .. }
            | Self::Revision(_)
            | Self::Kv { .. }
            | Self::TransientDirectory(_)
            | Self::Lease { .. } => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;
    use crate::ids::id;
    use crate::store::{Command, User};
    use crate::time::ClusterTime;

    #[test]
    fn the_safe_index_exceeds_lost_writes_and_earlier_recoveries() {
        let wall_time = |seconds| EPOCH + Duration::from_secs(seconds);
        for index in [0, 5_000, 1 << 45] {
            let first = safe_index(index, wall_time(100_000), wall_time(100_060));
            assert!(first >= index + BUMP_MIN + 60 * 100_000);
            assert!(
                safe_index(index, wall_time(100_000), wall_time(100_070)) >= first + 10 * 100_000
            );
            // A clock that was reset still gives the minimum.
            assert_eq!(
                safe_index(index, wall_time(9), Duration::ZERO),
                index + BUMP_MIN
            );
        }
    }

    #[test]
    fn the_users_after_a_log_are_those_of_a_full_replay() {
        let entry = |index, admitted, edit| Entry {
            id: id(1, index),
            stamp: ClusterTime::ZERO,
            payload: Payload::Command(Arc::new(Command {
                client: None,
                admitted: Some(Index(admitted)),
                operation: Operation::Authorize(vec![edit]),
            })),
        };
        let log = [
            entry(1, 0, AuthEdit::User("root".into(), Some(User::default()))),
            entry(2, 1, AuthEdit::Enabled(true)),
            // Admitted before authentication was enabled, and so refused.
            entry(3, 1, AuthEdit::Enabled(false)),
        ];
        let mut store = Store::new();
        store.replay_log(&log[..1]).unwrap();
        let predicted = store.auth().after_log(&log[1..]);
        store.replay_log(&log).unwrap();
        assert!(predicted.is_enabled());
        assert_eq!(predicted, *store.auth());
    }
}
