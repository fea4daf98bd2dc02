//! Chooses the cluster's limit on the age of history.
//!
//! Without `--history-age`, the limit covers what etcd's compaction flags promise, and must not
//! replace one that another member's flag has set. The replicated settings have no field for where
//! their limit came from, and every release must decode them. So a limit that no flag has set is
//! marked by its nanoseconds.

use std::time::Duration;

use quorate_core::{AutoCompaction, store};

const UNLIMITED: Duration = Duration::from_secs(100 * 365 * 86_400);

const MARK: Duration = Duration::from_nanos(1);

/// The limit that a member with these flags proposes, if the cluster's is `known`.
pub(super) fn resolve(
    given: Option<Duration>,
    compaction: Option<AutoCompaction>,
    known: Duration,
) -> Duration {
    match given {
        Some(age) if is_default(age) => age.saturating_add(2 * MARK),
        Some(age) => age,
        None if is_default(known) => {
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

fn is_default(age: Duration) -> bool {
    age == store::Settings::default().history_age || age.subsec_nanos() == MARK.subsec_nanos()
}
