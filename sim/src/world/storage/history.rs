//! Reads history from disk for ranges and watches, as the runtime does.

use std::cell::Cell;

use quorate_core::store::v3::{Error, KeyRange, Outcome, Reply, View};
use quorate_core::store::{HistoryLost, HistoryResponse, SliceEvents, SliceId, SliceReader};
use quorate_storage::history;

use super::Storages;
use super::values::DiskReads;
use crate::check::{Checks, Violation};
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
    failed_slice: Option<SliceId>,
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

    fn events(&mut self, slice: SliceId) -> Result<SliceEvents, HistoryLost> {
        self.usage.has_read = true;
        (self.reader.events(slice)).inspect_err(|_| self.usage.failed_slice = Some(slice))
    }
}

impl Storages {
    pub(in crate::world) fn evaluate_outcome(
        &self,
        ctx: &Context,
        checks: &mut Checks,
        node_index: usize,
        outcome: Outcome,
    ) -> Result<Evaluated, Violation> {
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
        let evaluate = || outcome.evaluate_from(&|| true, &mut reader);
        let ((reply, view), reads) = self.oracle.on_disk(evaluate);
        let (usage, view) = (reader.usage, abandoned.unwrap_or(view));
        let marks = &mut checks.model.marks;
        marks.add_if(usage.has_read, Mark::ColdRead);
        marks.add_if(usage.has_skipped, Mark::SliceSkipped);
        marks.add_if(reads.count > 0, Mark::ValueResolved);
        let storage = &self[node_index];
        // Retention may have taken a value of the past, which the checker of the reply knows.
        if reply != Err(Error::Compacted) {
            self.check_reads(node_index, &reads)?;
        }
        let is_lost = usage
            .failed_slice
            .is_some_and(|id| storage.is_slice_hit(id))
            || reads.has_failed() && self.excuses(node_index, &reads);
        Ok(Evaluated {
            reply,
            view,
            is_lost,
        })
    }

    pub(in crate::world) fn is_slice_hit(&self, node_index: usize, slice: SliceId) -> bool {
        self[node_index].is_slice_hit(slice)
    }

    pub(in crate::world) fn read_history(
        &mut self,
        node_index: usize,
        slice: SliceId,
    ) -> (HistoryResponse, DiskReads) {
        let running = self[node_index].running_mut();
        let request = running.history_requests.remove(&slice);
        let (request, files) = (
            request.expect("it was requested"),
            &self[node_index].running().shared.history,
        );
        self.oracle.on_disk(|| history::serve(files, request))
    }
}
