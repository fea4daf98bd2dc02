//! Chooses the history limits that a member proposes to its cluster.
//!
//! A new cluster's history is sized by the free disk space, unless `--history-bytes` is given. That
//! limit is replicated, and the members' disks may differ. It is therefore chosen only once, before
//! any member has published its attributes. Restarts, elections and new members keep it.
//!
//! Without `--history-age`, the age covers what etcd's compaction flags promise, and must not
//! replace one that another member's flag has set. The replicated settings have no field for where
//! their limit came from, and every release must decode them. So a limit that no flag has set is
//! marked by its nanoseconds.

use std::time::Duration;

use quorate_core::{AutoCompaction, RequestError, store};
use quorate_util::files::open_files_max;

use crate::node::Node;
use crate::status::view::View;

/// The largest automatic limit. It holds five minutes of overwrites at 50 MB/s, because history
/// keeps the old and the new value of each.
const BYTES_MAX: u64 = 32 << 30;

const UNLIMITED: Duration = Duration::from_secs(100 * 365 * 86_400);

const MARK: Duration = Duration::from_nanos(1);

/// The limits that a member's flags ask for.
#[derive(Clone, Copy, Debug, Default)]
pub struct HistoryLimits {
    /// `--history-age`.
    pub age: Option<Duration>,
    /// `--history-bytes`.
    pub bytes: Option<u64>,
    /// `--history-events`.
    pub events: Option<u64>,
    /// `--auto-compaction-*`.
    pub compaction: Option<AutoCompaction>,
}

impl HistoryLimits {
    /// Applies the flags to the cluster-wide settings `known`. Unset flags keep the current value,
    /// so that this member does not undo another member's flags.
    #[must_use]
    pub fn applied_to(&self, known: &store::Settings) -> store::Settings {
        store::Settings {
            history_age: age(self.age, self.compaction, known.history_age),
            history_bytes: self.bytes.unwrap_or(known.history_bytes),
            history_events: self.events.unwrap_or(known.history_events),
            ..known.clone()
        }
    }

    /// The settings to propose, if the cluster lacks those that the flags and the disk call for.
    ///
    /// # Errors
    /// The member is stopping, or cannot catch up with a leader.
    pub async fn to_propose(
        self,
        node: &Node,
        view: &View,
    ) -> Result<Option<store::Settings>, RequestError> {
        let is_new = |view: &View| {
            view.members.is_empty()
                && view.settings.history_bytes == store::Settings::default().history_bytes
        };
        let mut share = None;
        if self.bytes.is_none() && is_new(view) {
            let available = node.diagnostics().await?.disk.available_bytes;
            share = Some(share_of(available.unwrap_or(0), open_files_max()));
        }
        let changed = |view: &View| {
            let mut limits = self.applied_to(&view.settings);
            limits.history_bytes = (share.filter(|_| is_new(view))).unwrap_or(limits.history_bytes);
            (limits != view.settings).then_some(limits)
        };
        if changed(view).is_none() {
            return Ok(None);
        }
        // A proposal replaces all limits, and the store of a member that joins or restarts has
        // earlier ones until it has caught up.
        node.catch_up().await?;
        Ok(changed(&node.view().await?))
    }
}

/// The limit on the age that a member with these flags proposes, if the cluster's is `known`.
fn age(given: Option<Duration>, compaction: Option<AutoCompaction>, known: Duration) -> Duration {
    match given {
        Some(age) if is_default_age(age) => age.saturating_add(2 * MARK),
        Some(age) => age,
        None if is_default_age(known) => {
            let needed = match compaction {
                Some(AutoCompaction::Periodic(period)) => Duration::from_secs(period.as_secs()),
                Some(_) | None => UNLIMITED,
            };
            // It never falls, because another member's flags may promise more.
            if needed > known { needed + MARK } else { known }
        }
        None => known,
    }
}

fn is_default_age(age: Duration) -> bool {
    age == store::Settings::default().history_age || age.subsec_nanos() == MARK.subsec_nanos()
}

/// A quarter of the `available` bytes, in whole slices. A snapshot transfer keeps each slice open,
/// so their number is also limited to a quarter of `files`, the limit on open files.
fn share_of(available: u64, files: usize) -> u64 {
    let initial = store::Settings::default();
    let slices = (available / initial.slice_bytes).min(files as u64) / 4;
    (slices * initial.slice_bytes).clamp(initial.history_bytes, BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_gets_a_quarter_of_the_disk_within_bounds() {
        // In MiB.
        for (available, files, expected) in [
            (0, 65_536, 512),
            (8 << 10, 65_536, 2 << 10),
            (100 << 10, 65_536, 25 << 10),
            (100 << 10, 1024, 2 << 10),
            (4 << 20, usize::MAX, 32 << 10),
        ] {
            assert_eq!(share_of(available << 20, files) >> 20, expected);
        }
    }
}
