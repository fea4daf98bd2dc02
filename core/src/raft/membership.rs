//! Tracks the membership changes in the log, so that a truncation can revert them (Raft §6).

use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::ids::Index;
use crate::membership::{Configuration, Membership};
use crate::raft::Entry;

/// The configuration at the start of the log and all changes in it. Each takes effect when its
/// entry is appended (Raft §6).
#[derive(Clone, Debug)]
pub(super) struct Configurations {
    base: Arc<Membership>,
    in_log: Vec<(Index, Arc<Membership>)>,
}

impl Configurations {
    pub(super) fn new(base: Arc<Membership>) -> Self {
        assert!(
            !base.configuration().voters.is_empty(),
            "a configuration without voters"
        );
        Self {
            base,
            in_log: Vec::new(),
        }
    }

    fn append(&mut self, index: Index, membership: Arc<Membership>) {
        assert!(
            !membership.configuration().voters.is_empty(),
            "a configuration without voters"
        );
        assert!(self.changed() < index, "configurations out of order");
        self.in_log.push((index, membership));
    }

    /// Records `entry` if it changes the membership, and returns whether it does.
    pub(super) fn append_entry(&mut self, entry: &Entry) -> bool {
        let Some(next) = self.latest().after(&entry.payload) else {
            return false;
        };
        self.append(entry.id.index, next);
        true
    }

    pub(super) fn truncate(&mut self, from: Index) {
        let kept = self.in_log.partition_point(|&(index, _)| index < from);
        self.in_log.truncate(kept);
    }

    /// Folds the changes through `start` into `base`, after the log was trimmed.
    pub(super) fn trim(&mut self, start: Index) {
        let trimmed = self.in_log.partition_point(|&(index, _)| index <= start);
        if let Some((_, last)) = self.in_log.drain(..trimmed).next_back() {
            self.base = last;
        }
    }

    /// The latest configuration in the log, committed or not (Raft §6).
    pub(super) fn in_force(&self) -> &Configuration {
        self.latest().configuration()
    }

    pub(super) fn latest(&self) -> &Arc<Membership> {
        self.in_log.last().map_or(&self.base, |(_, latest)| latest)
    }

    pub(super) fn previous(&self) -> &Configuration {
        let previous = self.in_log.iter().nth_back(1);
        previous
            .map_or(&self.base, |(_, found)| found)
            .configuration()
    }

    pub(super) fn after(&self, index: Index) -> impl Iterator<Item = &Membership> {
        let first = self.in_log.partition_point(|&(at, _)| at <= index);
        self.in_log[first..].iter().map(|(_, found)| &**found)
    }

    /// The index of the latest change, or zero if it precedes the log.
    pub(super) fn changed(&self) -> Index {
        self.in_log.last().map_or(Index::ZERO, |&(index, _)| index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::NodeId;

    fn membership(id: u64) -> Arc<Membership> {
        Arc::new(Membership::anonymous(Configuration::of([NodeId(id)])))
    }

    /// Property R12: the newest configuration in the log is active, also after truncations.
    #[test]
    fn the_last_configuration_in_the_log_is_active() {
        let mut configurations = Configurations::new(membership(1));
        configurations.append(Index(4), membership(4));
        configurations.append(Index(7), membership(7));
        configurations.append(Index(9), membership(9));
        assert_eq!(*configurations.latest(), membership(9));
        configurations.truncate(Index(10));
        assert_eq!(configurations.changed(), Index(9));
        configurations.truncate(Index(7));
        assert_eq!(*configurations.latest(), membership(4));
        configurations.trim(Index(3));
        assert_eq!(configurations.changed(), Index(4));
        configurations.trim(Index(4));
        assert_eq!(
            (configurations.latest(), configurations.changed()),
            (&membership(4), Index(0))
        );
        configurations.append(Index(5), membership(5));
        configurations.truncate(Index(5));
        assert_eq!(*configurations.latest(), membership(4));
    }
}
