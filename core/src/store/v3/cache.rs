//! Caches the key trees that recent paged reads used, so that the next page at the same revision
//! need not be rebuilt from history.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use super::KeyRange;
use crate::ids::V3Revision;
use crate::store::key::{Key, Keys};
use crate::store::{Store, Value};
use crate::time::Instant;

/// Views of a large store may keep this fraction of its size alive. Listing it takes longer, and
/// a list that loses its view has to undo every write since its first page.
const STORE_SHARE_DIVISOR: u64 = 8;

/// The keys of one range at one revision.
#[derive(Clone, Debug)]
pub struct View {
    /// Those outside the range are unspecified.
    pub(super) keys: Keys,
    /// `None` for all keys.
    range: Option<KeyRange>,
    pub(super) revision: V3Revision,
    /// Whether any key may have a [locator](crate::store::Outline) in place of its value.
    pub(super) has_locators: bool,
    /// The store's cumulative count of overwritten, removed or copied bytes when the underlying
    /// snapshot was taken.
    taken_at: u64,
    /// The size of that snapshot.
    taken_bytes: u64,
}

impl View {
    /// A snapshot of the live keys.
    pub(super) fn new(live: &Keys, revision: V3Revision) -> Self {
        Self {
            keys: live.clone(),
            range: None,
            revision,
            has_locators: false,
            taken_at: live.displaced_bytes(),
            taken_bytes: live.bytes(),
        }
    }

    /// This view, which is valid only within `range`.
    pub(super) fn within(self, range: KeyRange) -> Self {
        let range = Some(range);
        Self { range, ..self }
    }

    pub(super) fn set(&mut self, name: &Value, key: Option<Key>) {
        self.has_locators |= key.as_ref().is_some_and(|key| key.has_locator);
        self.keys.set(name, key);
    }

    fn covers(&self, range: &KeyRange) -> bool {
        self.range.as_ref().is_none_or(|own| own.covers(range))
    }

    /// An upper bound on the bytes that undoing later events has added to the snapshot.
    fn own_bytes(&self) -> u64 {
        let total = self.keys.bytes() + self.keys.displaced_bytes();
        let added = total.saturating_sub(self.taken_bytes + self.taken_at);
        added.min(self.keys.bytes())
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
        let is_covered = |old: &View| old.range.as_ref().is_some_and(|it| view.covers(it));
        self.views
            .retain(|(_, old)| old.revision != view.revision || !is_covered(old));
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

    /// The best starting point for reading `range` at `revision`: a view of that revision, or else
    /// the next newer one.
    pub(super) fn nearest(
        &mut self,
        now: Instant,
        range: &KeyRange,
        revision: V3Revision,
    ) -> Option<&View> {
        let views = self.views.iter().enumerate();
        let usable = views.filter(|(_, (_, view))| view.revision >= revision && view.covers(range));
        let (position, _) = usable.min_by_key(|(_, (_, view))| view.revision)?;
        let (_, view) = self.views.remove(position)?;
        self.views.push_back((now, view));
        self.views.back().map(|(_, view)| view)
    }

    /// Recomputes `valid_until`.
    fn measure(&mut self, store: &Store) {
        let views = self.views.iter().map(|(_, view)| view);
        let own = views.clone().map(View::own_bytes);
        let own = own.clone().sum::<u64>() - own.max().unwrap_or(0);
        let oldest = views.map(|view| view.taken_at).min().unwrap_or(0);
        let share = store.keyspace.all().bytes() / STORE_SHARE_DIVISOR;
        let limit = store.thresholds.view_bytes_max.max(share);
        self.valid_until = oldest.saturating_add(limit).saturating_sub(own);
    }
}
