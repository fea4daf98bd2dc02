//! Caches the key trees that recent paged reads used, so that the next page at the same revision
//! need not be rebuilt from history.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use super::KeyRange;
use crate::ids::V3Revision;
use crate::store::Store;
use crate::store::key::Keys;
use crate::time::Instant;

/// Views of a large store may keep this fraction of its size alive. Listing it takes longer, and
/// a list that loses its view has to undo every write since its first page.
const STORE_SHARE_DIVISOR: u64 = 8;

/// The keys of one range at one revision.
#[derive(Clone, Debug)]
pub struct View {
    keys: Keys,
    range: KeyRange,
    revision: V3Revision,
    /// The store's cumulative count of overwritten, removed or copied bytes when the underlying
    /// snapshot was taken.
    taken_at: u64,
    /// An upper bound on the bytes that undoing later events has added to that snapshot.
    own_bytes: u64,
}

impl View {
    /// A view that was derived from `base`.
    pub(super) fn new(keys: Keys, range: KeyRange, revision: V3Revision, base: &Keys) -> Self {
        let total = |keys: &Keys| keys.bytes() + keys.displaced_bytes();
        let own_bytes = total(&keys).saturating_sub(total(base)).min(keys.bytes());
        Self {
            keys,
            range,
            revision,
            taken_at: base.displaced_bytes(),
            own_bytes,
        }
    }
}

/// Views with the time of their last use, least recent first.
#[derive(Clone, Debug, Default)]
pub(crate) struct ViewCache {
    views: VecDeque<(Instant, View)>,
    /// The cache is within its memory limit until the store's count of displaced bytes reaches
    /// this.
    valid_until: u64,
    /// No view is older than this revision, through which history was purged.
    purged: V3Revision,
    /// Evicted views, from the first call of `take_evicted` on. Until then they are dropped here.
    evicted: Option<Vec<View>>,
}

impl ViewCache {
    pub(crate) fn insert(&mut self, now: Instant, view: View, store: &Store) {
        // The read may have begun before a purge.
        if view.revision < store.purged_revision() {
            return;
        }
        self.views
            .retain(|(_, old)| old.revision != view.revision || !view.range.covers(&old.range));
        self.views.push_back((now, view));
        self.measure(store);
        self.trim(now, store);
    }

    pub(crate) fn len(&self) -> usize {
        self.views.len()
    }

    /// The views that were evicted since the last call.
    pub(crate) fn take_evicted(&mut self) -> Vec<View> {
        self.evicted.replace(Vec::new()).unwrap_or_default()
    }

    /// Enforces the limits. Costs O(1) if they hold.
    pub(crate) fn trim(&mut self, now: Instant, store: &Store) {
        let purged = store.purged_revision();
        if self.purged != purged {
            self.purged = purged;
            self.views.retain(|(_, view)| view.revision >= purged);
            self.measure(store);
        }
        while let Some((used, _)) = self.views.front()
            && (self.views.len() > store.thresholds.views_max
                || now.since(*used) > store.thresholds.view_idle_max
                || store.keyspace.all().displaced_bytes() >= self.valid_until)
        {
            let view = self.views.pop_front().map(|(_, view)| view);
            if let Some(evicted) = &mut self.evicted {
                evicted.extend(view);
            }
            self.measure(store);
        }
    }

    /// The best starting point for reading `range` at `revision`, and its revision: a view of that
    /// revision, or else the next newer snapshot of the live keys.
    pub(super) fn nearest(
        &mut self,
        now: Instant,
        range: &KeyRange,
        revision: V3Revision,
    ) -> Option<(&Keys, i64)> {
        let usable = self.views.iter().enumerate().filter(|(_, (_, view))| {
            let is_newer_snapshot =
                view.revision > revision && view.keys.displaced_bytes() == view.taken_at;
            (view.revision == revision || is_newer_snapshot) && view.range.covers(range)
        });
        let (position, _) = usable.min_by_key(|(_, (_, view))| view.revision)?;
        let (_, view) = self.views.remove(position)?;
        self.views.push_back((now, view));
        self.views
            .back()
            .map(|(_, view)| (&view.keys, view.revision))
    }

    /// Recomputes `valid_until`.
    fn measure(&mut self, store: &Store) {
        let views = self.views.iter().map(|(_, view)| view);
        let own = views.clone().map(|view| view.own_bytes);
        let own = own.clone().sum::<u64>() - own.max().unwrap_or(0);
        let oldest = views.map(|view| view.taken_at).min().unwrap_or(0);
        let share = store.keyspace.all().bytes() / STORE_SHARE_DIVISOR;
        let limit = store.thresholds.view_bytes_max.max(share);
        self.valid_until = oldest.saturating_add(limit).saturating_sub(own);
    }
}
