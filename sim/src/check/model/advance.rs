//! Applies [`advance_index`](quorate_core::store::Operation::advance_index) to the model.

use quorate_core::membership::ClusterFormat;
use quorate_core::store::{Action, Path, Publish};
use quorate_core::{Index, NodeId};

use super::{Model, Node};
use crate::marks::Mark;

impl Model {
    /// The log stores such a request as the attributes of member 0, named `advance-index N`.
    pub(super) fn requested_index(&self, publish: &Publish) -> Option<u64> {
        let index = publish.name.strip_prefix("advance-index ")?.parse().ok();
        index.filter(|_| publish.member == NodeId::ZERO && self.format >= ClusterFormat::V2)
    }

    /// Stores a placeholder change for each skipped index, so clients must skip only a few.
    pub(super) fn advance_index(&mut self, to: u64) {
        if to <= self.revision() {
            return;
        }
        self.marks.add(Mark::IndexAdvanced);
        // The v3 history is cleared too, and starts again at the next revision.
        if self.v3.revision > 0 {
            self.v3.restart(self.current_entry(), self.v3.revision + 1);
        }
        let visible = false;
        while self.revision() < to {
            self.record_change(
                Action::Set,
                visible,
                &Path::root(),
                Node::directory(0),
                None,
            );
        }
        self.cleared.set(self.current_entry(), Some(to));
    }

    pub(crate) fn cleared_through(&self, at: Index) -> u64 {
        self.cleared.get(at).copied().unwrap_or(0)
    }
}
