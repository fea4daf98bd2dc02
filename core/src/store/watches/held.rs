//! Holds back the output of v2 watches whose next event has a cold value, until that is read.
//!
//! Other watches go on meanwhile. A held watch's credit bounds what waits here. v3 watches need
//! none of this: their readers load a batch's values, which for a large delete may not fit in
//! memory.

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec::Vec;

use super::Watches;
use crate::ids::WatchId;
use crate::protocol::EndReason;
use crate::store::{ColdKeys, Record, Unreadable, Value, ValueRef, WatchOutput};

/// An output of v2 watches that may still lack values.
#[derive(Clone, Debug)]
pub(super) enum Queued {
    Ready(WatchOutput),
    Event(Vec<WatchId>, Record),
}

#[derive(Clone, Debug, Default)]
pub(super) struct Held {
    queue: VecDeque<Queued>,
    /// The number of items in `queue` for each watch that has any.
    counts: BTreeMap<WatchId, usize>,
}

impl Queued {
    pub(super) fn watches(&self) -> &[WatchId] {
        match self {
            Self::Event(watches, _) | Self::Ready(WatchOutput::Notify { watches, .. }) => watches,
            Self::Ready(
                WatchOutput::Watching { watch }
                | WatchOutput::Progress { watch, .. }
                | WatchOutput::End { watch, .. },
            ) => core::slice::from_ref(watch),
            Self::Ready(WatchOutput::ReadHistory { .. }) => &[],
        }
    }

    /// Keeps the watches that are `wanted`, and returns whether any is left.
    pub(super) fn retain(&mut self, wanted: impl Fn(&WatchId) -> bool) -> bool {
        if let Self::Event(watches, _) | Self::Ready(WatchOutput::Notify { watches, .. }) = self {
            watches.retain(&wanted);
        }
        self.watches().iter().any(wanted)
    }

    /// The output, unless it has a cold value.
    fn into_output(self) -> Result<WatchOutput, Self> {
        match self {
            Self::Ready(output) => Ok(output),
            Self::Event(watches, record) => match record.to_v2() {
                Some(event) => Ok(WatchOutput::Notify { watches, event }),
                None => Err(Self::Event(watches, record)),
            },
        }
    }
}

impl Held {
    /// Returns the part of `item` that can leave now, and holds the rest.
    pub(super) fn pass(&mut self, mut item: Queued) -> Option<WatchOutput> {
        let is_held = |watch: &WatchId| self.counts.contains_key(watch);
        if !self.counts.is_empty() && item.watches().iter().any(is_held) {
            let mut held = item.clone();
            held.retain(is_held);
            let has_others = item.retain(|watch| !is_held(watch));
            self.push(held);
            if !has_others {
                return None;
            }
        }
        item.into_output().map_err(|item| self.push(item)).ok()
    }

    /// The first held output, if it has its values.
    pub(super) fn release(&mut self) -> Option<WatchOutput> {
        if !self.can_release() {
            return None;
        }
        let item = self.queue.pop_front()?;
        for watch in item.watches() {
            let count = self.counts.get_mut(watch).expect("it was counted");
            *count -= 1;
            if *count == 0 {
                self.counts.remove(watch);
            }
        }
        item.into_output().ok()
    }

    pub(super) fn can_release(&self) -> bool {
        self.queue.front().is_some_and(|item| match item {
            Queued::Ready(_) => true,
            Queued::Event(_, record) => record.cold_values() == [None; 2],
        })
    }

    pub(super) fn has(&self, watch: WatchId) -> bool {
        self.counts.contains_key(&watch)
    }

    /// Drops what is held for `watch`.
    pub(super) fn forget(&mut self, watch: WatchId) {
        if self.counts.remove(&watch).is_some() {
            self.queue
                .retain_mut(|it| it.retain(|&other| other != watch));
        }
    }

    fn push(&mut self, item: Queued) {
        for &watch in item.watches() {
            *self.counts.entry(watch).or_default() += 1;
        }
        self.queue.push_back(item);
    }
}

impl Watches {
    /// Whether any output waits for a value from disk.
    #[must_use]
    pub fn awaits_values(&self) -> bool {
        !self.held.queue.is_empty()
    }

    /// The values that the first held events lack, about `count_max` at most.
    pub(crate) fn wanted_values(&self, count_max: usize) -> ColdKeys {
        let mut wanted = ColdKeys::default();
        for item in &self.held.queue {
            if wanted.is_full(count_max) {
                break;
            }
            if let Queued::Event(_, record) = item {
                for reference in record.cold_values().into_iter().flatten() {
                    wanted.push(&record.key(), reference);
                }
            }
        }
        wanted
    }

    /// Completes a read of [`wanted_values`](Self::wanted_values). A watch ends at an event whose
    /// value is unreadable, with `reason`.
    pub(crate) fn values_read(
        &mut self,
        references: &[ValueRef],
        values: Vec<Result<Value, Unreadable>>,
        reason: EndReason,
    ) {
        let values = BTreeMap::from_iter(references.iter().copied().zip(values));
        let mut ended = BTreeSet::new();
        for mut item in core::mem::take(&mut self.held).queue {
            if !item.retain(|watch| !ended.contains(watch)) {
                continue;
            }
            if let Queued::Event(watches, record) = &mut item {
                let mut read = record.cold_values().into_iter().flatten();
                if read.any(|it| values.get(&it).is_some_and(Result::is_err)) {
                    for &watch in &*watches {
                        let resume = record.id().index();
                        let end = WatchOutput::End {
                            watch,
                            reason,
                            resume,
                        };
                        self.held.push(Queued::Ready(end));
                        ended.insert(watch);
                    }
                    continue;
                }
                if record.cold_values() != [None; 2] {
                    *record = record.filled(|it| values.get(&it)?.clone().ok());
                }
            }
            self.held.push(item);
        }
        for &watch in &ended {
            self.remove(watch);
        }
        (self.ready).retain_mut(|item| item.retain(|watch| !ended.contains(watch)));
    }
}
