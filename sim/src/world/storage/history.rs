//! Reads history from disk for ranges and watches, as the runtime does.

use std::cell::Cell;

use quorate_core::store::v3::{Error, KeyRange, Outcome, Reply, View};
use quorate_core::store::{HistoryLost, HistoryResponse, Outline, SliceId, SliceReader, Value};
use quorate_storage::history;

use super::Storages;
use super::hits::Reference;
use crate::check::Checks;
use crate::marks::Mark;
use crate::rng::Purpose;
use crate::world::event_loop::context::Context;

const ABANDON_STREAM: u64 = super::STREAM | 2 << 32;

pub(in crate::world) struct Evaluated {
    pub(in crate::world) reply: Result<Reply, Error>,
    /// The keys at a past revision that the evaluation has built, for the replica to cache.
    pub(in crate::world) view: Option<View>,
    pub(in crate::world) is_lost: bool,
}

struct Observed<R> {
    reader: R,
    usage: Usage,
}

#[derive(Default)]
struct Usage {
    has_read: bool,
    has_skipped: bool,
    has_resolved: bool,
    failed_slice: Option<SliceId>,
    /// The values of which one could not be read, each with the slice that refers to it.
    failed_values: Vec<(Reference, SliceId)>,
}

impl<R: SliceReader> SliceReader for Observed<R> {
    fn may_change(&mut self, slice: SliceId, keys: &KeyRange) -> bool {
        let may_change = self.reader.may_change(slice, keys);
        self.usage.has_skipped |= !may_change;
        may_change
    }

    fn may_change_wanted(
        &mut self,
        slice: SliceId,
        keys: &KeyRange,
        is_wanted: &dyn Fn(&[u8]) -> bool,
    ) -> bool {
        let may_change = self.reader.may_change_wanted(slice, keys, is_wanted);
        self.usage.has_skipped |= !may_change;
        may_change
    }

    fn outline(&mut self, slice: SliceId) -> Result<Outline, HistoryLost> {
        self.usage.has_read = true;
        (self.reader.outline(slice)).inspect_err(|_| self.usage.failed_slice = Some(slice))
    }

    fn resolve(&mut self, locators: &mut [&mut Value]) -> Result<(), HistoryLost> {
        self.usage.has_resolved |= !locators.is_empty();
        let decode = |locator: &&mut Value| postcard::from_bytes(locator).expect("it is a locator");
        let wanted = locators.iter().map(decode).collect();
        (self.reader.resolve(locators)).inspect_err(|_| self.usage.failed_values = wanted)
    }
}

impl Storages {
    pub(in crate::world) fn evaluate_outcome(
        &self,
        ctx: &Context,
        checks: &mut Checks,
        node_index: usize,
        outcome: Outcome,
    ) -> Evaluated {
        let files = &self[node_index].running().shared.history;
        let mut draw = ctx.draw(Purpose::Checkpoint, ABANDON_STREAM, ctx.now.0);
        // A client that gives up after a few reads leaves the replica a partial view to cache.
        let reads_left = Cell::new(draw.below(3));
        // Each call counts down, so this is true `reads_left` times, and false from then on.
        let is_wanted = || reads_left.replace(reads_left.get().saturating_sub(1)) > 0;
        let abandoned = (outcome.reads_disk() && draw.one_in(3)).then(|| {
            let copy = outcome.clone();
            let (_, view) = copy.evaluate_from(&|| true, &mut files.reader(&is_wanted));
            view
        });
        let mut reader = Observed {
            reader: files.reader(&|| true),
            usage: Usage::default(),
        };
        let (reply, view) = outcome.evaluate_from(&|| true, &mut reader);
        let (usage, view) = (reader.usage, abandoned.unwrap_or(view));
        let marks = &mut checks.model.marks;
        marks.add_if(usage.has_read, Mark::ColdRead);
        marks.add_if(usage.has_skipped, Mark::SliceSkipped);
        marks.add_if(usage.has_resolved, Mark::ValueResolved);
        let storage = &self[node_index];
        let is_lost = usage
            .failed_slice
            .is_some_and(|id| storage.is_slice_hit(id))
            || usage.failed_values.iter().any(|((index, ..), slice)| {
                storage.hits().values.contains(index) || storage.is_slice_hit(*slice)
            });
        Evaluated {
            reply,
            view,
            is_lost,
        }
    }

    pub(in crate::world) fn is_slice_hit(&self, node_index: usize, slice: SliceId) -> bool {
        self[node_index].is_slice_hit(slice)
    }

    pub(in crate::world) fn read_history(
        &mut self,
        node_index: usize,
        slice: SliceId,
    ) -> HistoryResponse {
        let running = self[node_index].running_mut();
        let request = running.history_requests.remove(&slice);
        history::serve(&running.shared.history, request.expect("it was requested"))
    }
}
