//! Raises the v2 index without a write, so that new in-order keys sort after imported ones.

use alloc::format;
use alloc::vec::Vec;

use super::backup::INDEX_MAX;
use super::{Operation, Publish, Store};
use crate::ids::{NodeId, V2Index};
use crate::membership::ClusterFormat;

const PREFIX: &str = "advance-index ";

impl Operation {
    /// Raises the index to `to` if it is lower, and then clears the history, because history cannot
    /// have gaps. Propose it only once cluster format 2 is active.
    ///
    /// It is encoded as a [`Publish`] by member 0, an ID that no member has, because released
    /// programs match exhaustively on this enum.
    #[must_use]
    pub fn advance_index(to: V2Index) -> Self {
        Self::Publish(Publish {
            member: NodeId::ZERO,
            name: format!("{PREFIX}{to}"),
            client_urls: Vec::new(),
        })
    }
}

impl Store {
    pub(super) fn requested_index(&self, operation: &Operation) -> Option<V2Index> {
        let Operation::Publish(Publish {
            member: NodeId::ZERO,
            name,
            ..
        }) = operation
        else {
            return None;
        };
        let index: u64 = name.strip_prefix(PREFIX)?.parse().ok()?;
        (self.cluster_format() >= ClusterFormat::V2).then_some(V2Index(index.min(INDEX_MAX)))
    }

    /// Moves a restored store to this v2 index, and its v3 revision by the same distance. All older
    /// revisions count as compacted. Repeating the call changes nothing.
    pub fn advance_restored(&mut self, index: u64) {
        let (index, revision) = (index.min(INDEX_MAX), self.v3.revision);
        let distance = index.saturating_sub(self.v2_index.0);
        self.advance_index(V2Index(index));
        if self.has_v3() {
            self.skip_to_revision(revision + distance.cast_signed());
        }
    }

    pub(super) fn advance_index(&mut self, to: V2Index) {
        if to > self.v2_index {
            self.finish_backlog();
            self.history
                .skip(&mut self.tracker, self.v2_index..to, self.applied.index);
            (self.v2_index, self.v2_index_before) = (to, to);
            if self.has_v3() {
                self.skip_to_revision(self.v3.revision + 1);
            }
        }
    }
}
