//! The store's record of the cluster format and the membership.
//!
//! Format 1 records only the configuration. Later formats also record the format and the
//! membership, in one system row.

use alloc::sync::Arc;
use core::mem;

use serde::{Deserialize, Serialize};

use super::valued::Scheme;
use super::{KeyRow, Row, RowKey, Store, SystemTable, reserved};
use crate::encoding;
use crate::ids::LogId;
use crate::membership::{BootstrapRecord, ClusterFormat, Configuration, Membership};
use crate::protocol::{Entry, Payload};
use crate::time::ClusterTime;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ClusterRow {
    /// Separate from the membership, because data keeps its format when it moves to a new cluster.
    format: ClusterFormat,
    membership: Option<Arc<Membership>>,
}

impl ClusterRow {
    /// Returns `None` if the row is malformed or of an unsupported format.
    pub(super) fn decode(row: &KeyRow) -> Option<Self> {
        let decoded: Self = encoding::take(&row.value).ok()?;
        let mut membership = decoded.membership.iter();
        let has_voters = membership.all(|found| !found.configuration().voters.is_empty());
        (has_voters && decoded.format <= ClusterFormat::MAX).then_some(decoded)
    }

    pub(super) const fn detached(format: ClusterFormat) -> Self {
        Self {
            format,
            membership: None,
        }
    }

    pub(super) const fn format(&self) -> ClusterFormat {
        self.format
    }

    pub(super) fn key() -> RowKey {
        SystemTable::Cluster.key(&[])
    }

    /// The row to store, or `None` in format 1.
    pub(super) fn row(&self) -> Option<Row> {
        (*self != Self::default()).then(|| reserved::row(self))
    }
}

/// The cluster format of saved rows. `first_after` returns the first row after an encoded key.
pub fn saved_format<R: AsRef<[u8]>>(
    first_after: impl FnOnce(&[u8]) -> Option<(R, R)>,
) -> ClusterFormat {
    let key = ClusterRow::key().encode();
    let found = first_after(&key[..key.len() - 1]).filter(|it| *it.0.as_ref() == key);
    let row = found.and_then(|(_, row)| postcard::from_bytes(row.as_ref()).ok());
    // Loading reports a malformed row.
    let decoded = row.and_then(|row| ClusterRow::decode(&row));
    decoded.unwrap_or_default().format
}

impl Store {
    /// The cluster format as of the last applied entry.
    #[must_use]
    pub const fn cluster_format(&self) -> ClusterFormat {
        self.cluster.format
    }

    /// The last applied membership entry, if there was one.
    #[must_use]
    pub const fn membership(&self) -> Option<&Arc<Membership>> {
        self.cluster.membership.as_ref()
    }

    /// Applies a membership entry.
    pub(crate) fn set_membership(
        &mut self,
        id: LogId,
        stamp: ClusterTime,
        membership: &Arc<Membership>,
    ) {
        self.begin(id, stamp);
        self.replace_configuration(Arc::new(membership.configuration().clone()));
        self.replace_cluster(ClusterRow {
            format: self.cluster.format.max(membership.format()),
            membership: Some(membership.clone()),
        });
        if self.cluster.format >= ClusterFormat::V3 && !self.has_v3() {
            self.activate_v3();
        }
        if Scheme::of(self.cluster.format) != self.tracker.scheme() {
            // All records of a slice have the same scheme.
            self.finish_backlog();
            (self.history).close(&mut self.tracker, self.v2_index, id.index);
            self.tracker.switch_to_digests();
        }
        self.finish();
    }

    /// Applies an entry of any kind. Returns the outcome of a v3 request that was not refused.
    ///
    /// # Panics
    /// As [`apply`](Self::apply).
    pub fn replay(&mut self, entry: &Entry) -> Option<super::v3::Outcome> {
        let Entry { id, stamp, .. } = *entry;
        match &entry.payload {
            Payload::Empty => self.skip(id, stamp),
            Payload::Command(command) => return self.apply(id, stamp, command).ok()?.outcome,
            Payload::Expire { limit, until } => {
                self.expire(id, stamp, *limit, *until);
            }
            Payload::Configuration(configuration) => self.reconfigure(id, stamp, configuration),
            Payload::Renew { since } => self.grant_anew(id, stamp, *since),
            Payload::Membership(membership) => self.set_membership(id, stamp, membership),
        }
        None
    }

    /// Forgets all members and the cluster secret, so that a cluster with a new bootstrap record
    /// can start from this store. Keys, history, users, indexes and the format are kept.
    pub fn detach_from_cluster(&mut self) {
        self.replace_configuration(Arc::default());
        self.replace_cluster(ClusterRow {
            format: self.cluster.format,
            membership: None,
        });
        for (id, member) in mem::take(&mut self.members) {
            self.tracker
                .change(RowKey::Member(id), Some(Row::Member(member)), None);
        }
    }

    pub(super) fn replace_configuration(&mut self, new: Arc<Configuration>) {
        let old = mem::replace(&mut self.configuration, new.clone());
        let (old, new) = (Row::Configuration(old), Row::Configuration(new));
        self.tracker
            .change(RowKey::Configuration, Some(old), Some(new));
        self.retain_capacities();
    }

    pub(super) fn replace_cluster(&mut self, new: ClusterRow) {
        if new != self.cluster {
            self.tracker
                .change(ClusterRow::key(), self.cluster.row(), new.row());
            self.cluster = new;
        }
    }
}

impl Membership {
    /// The latest membership in a recovered store and log, committed or not.
    #[must_use]
    pub fn recovered(bootstrap: &BootstrapRecord, store: &Store, entries: &[Entry]) -> Self {
        let applied = store.applied().index;
        let unapplied = entries.iter().filter(|entry| entry.id.index > applied);
        let latest = unapplied.fold(Self::applied(bootstrap, store), |current, entry| {
            current.after(&entry.payload).unwrap_or(current)
        });
        Arc::unwrap_or_clone(latest)
    }

    /// The membership as of the last entry that `store` has applied. Before any membership entry,
    /// it consists of the initial members in `bootstrap`.
    pub(crate) fn applied(bootstrap: &BootstrapRecord, store: &Store) -> Arc<Self> {
        let mut membership = store.membership().cloned().unwrap_or_else(|| {
            Arc::new(Self::initial(bootstrap).in_format(store.cluster_format()))
        });
        // A configuration entry changes the voters without a membership entry, so the stored
        // configuration takes precedence. It is empty if none was recorded.
        let stored = &**store.configuration();
        if !stored.voters.is_empty() && stored != membership.configuration() {
            Arc::make_mut(&mut membership).reconfigure(stored.clone());
        }
        membership
    }
}
