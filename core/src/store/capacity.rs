//! The members' capacities, by which all of them refuse what the smallest could not hold.

use super::reserved::{self, SystemTable};
use super::{Capacity, Row, RowKey, Store};
use crate::ids::NodeId;
use crate::membership::ClusterFormat;

impl Store {
    /// The capacity that `member` has announced last.
    #[must_use]
    pub fn capacity_of(&self, member: NodeId) -> Option<Capacity> {
        self.capacities.get(&member).copied()
    }

    /// The capacities of the current members that have announced one.
    pub(crate) fn capacities(&self) -> impl Iterator<Item = &Capacity> {
        self.capacities.values()
    }

    pub(super) fn set_capacity(&mut self, member: NodeId, new: Option<Capacity>) {
        // An announcement can follow its member's removal.
        let is_member = self.configuration.contains(member);
        let new = new.filter(|_| is_member && self.cluster_format() >= ClusterFormat::V6);
        let old = match new {
            Some(new) => self.capacities.insert(member, new),
            None => self.capacities.remove(&member),
        };
        if old != new {
            let [old, new] = [old, new].map(|it| it.as_ref().map(reserved::row));
            self.tracker.change(row_key(member), old, new);
        }
    }

    /// Drops the capacities of the members that have left the configuration.
    pub(super) fn retain_capacities(&mut self) {
        for member in alloc::vec::Vec::from_iter(self.capacities.keys().copied()) {
            self.set_capacity(member, self.capacity_of(member));
        }
    }

    pub(super) fn capacity_rows(&self) -> impl Iterator<Item = (RowKey, Row)> {
        (self.capacities()).map(|it| (row_key(it.member), reserved::row(it)))
    }
}

fn row_key(member: NodeId) -> RowKey {
    SystemTable::Capacities.key(&member.0.to_be_bytes())
}
