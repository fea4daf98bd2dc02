//! The clients of one member's watches. Each must get its events in order, and only while it is
//! open. A v2 watch must also stay within its credit.

use std::collections::BTreeMap;

use quorate_core::store::v3::{Notification, WatchUpdate};
use quorate_core::{V2Index, V3Revision, WatchId};

#[derive(Debug, Default)]
pub(super) struct Watchers {
    v2: BTreeMap<WatchId, V2Watcher>,
    v3: BTreeMap<WatchId, V3Watcher>,
    last_id: u64,
}

#[derive(Debug)]
struct V2Watcher {
    /// How many more events the replica may send to this watch.
    credit: u64,
    /// The watch has received every matching event up to this index.
    seen: V2Index,
}

#[derive(Debug)]
struct V3Watcher {
    stream: u64,
    /// The revision of its last event.
    seen: V3Revision,
    /// Whether its client has closed it. The updates that were queued by then still arrive.
    is_closed: bool,
}

impl Watchers {
    pub(super) fn open_v2(&mut self, credit: u32) -> WatchId {
        let (watch, credit, seen) = (self.new_id(), credit.into(), V2Index::ZERO);
        self.v2.insert(watch, V2Watcher { credit, seen });
        watch
    }

    pub(super) fn open_v3(&mut self, stream: u64) -> WatchId {
        let watch = self.new_id();
        let watcher = V3Watcher {
            stream,
            seen: 0,
            is_closed: false,
        };
        self.v3.insert(watch, watcher);
        watch
    }

    /// An ID that was given out, or one just outside that range.
    pub(super) fn used(&self, raw: u8) -> WatchId {
        WatchId(u64::from(raw) % (self.last_id + 2))
    }

    pub(super) fn used_v3(&self, raw: u8) -> Option<WatchId> {
        Some(self.used(raw)).filter(|it| !self.v2.contains_key(it))
    }

    pub(super) fn close(&mut self, watch: WatchId) {
        self.v2.remove(&watch);
        self.v3.entry(watch).and_modify(|it| it.is_closed = true);
    }

    pub(super) fn close_stream(&mut self, stream: u64) {
        for watcher in self.v3.values_mut() {
            watcher.is_closed |= watcher.stream == stream;
        }
    }

    /// Records that the replica has no output left.
    pub(super) fn on_idle(&mut self) {
        self.v3.retain(|_, watcher| !watcher.is_closed);
    }

    pub(super) fn on_credit(&mut self, watch: WatchId, events: u32) {
        if let Some(watcher) = self.v2.get_mut(&watch) {
            watcher.credit += u64::from(events);
        }
    }

    pub(super) fn on_start(&mut self, watch: WatchId) {
        self.v2_watcher(watch);
    }

    pub(super) fn on_event(&mut self, watch: WatchId, index: V2Index) {
        let watcher = self.v2_watcher(watch);
        assert!(watcher.credit > 0, "{watch} needs credit for an event");
        assert!(watcher.seen < index, "{watch} must get its events in order");
        watcher.credit -= 1;
        watcher.seen = index;
    }

    pub(super) fn on_progress(&mut self, watch: WatchId, next: V2Index) {
        let watcher = self.v2_watcher(watch);
        assert!(
            watcher.seen < next,
            "the progress of {watch} must not fall to {next}"
        );
        watcher.seen = V2Index(next.0 - 1);
    }

    pub(super) fn on_end(&mut self, watch: WatchId) {
        assert!(
            self.v2.remove(&watch).is_some(),
            "{watch} must end only once"
        );
    }

    pub(super) fn on_update(&mut self, notification: Notification) {
        let Some(watch) = notification.watch else {
            return;
        };
        let watcher = self.v3.get_mut(&watch);
        let watcher = watcher.unwrap_or_else(|| panic!("{watch} must be open"));
        assert_eq!(
            watcher.stream, notification.stream,
            "{watch} has one stream"
        );
        match notification.update {
            WatchUpdate::Events(batch) => {
                let revisions = Vec::from_iter(batch.events().map(|it| it.kv.mod_revision));
                assert!(
                    revisions.is_sorted() && revisions.first().is_none_or(|&it| it > watcher.seen),
                    "{watch} must get whole revisions in order: {revisions:?}"
                );
                watcher.seen = revisions.last().copied().unwrap_or(watcher.seen);
            }
            WatchUpdate::Compacted { .. } | WatchUpdate::Ended(_) => drop(self.v3.remove(&watch)),
            WatchUpdate::Created { .. } | WatchUpdate::Progress { .. } => {}
        }
    }

    fn v2_watcher(&mut self, watch: WatchId) -> &mut V2Watcher {
        let watcher = self.v2.get_mut(&watch);
        watcher.unwrap_or_else(|| panic!("{watch} must be open"))
    }

    const fn new_id(&mut self) -> WatchId {
        self.last_id += 1;
        WatchId(self.last_id)
    }
}
