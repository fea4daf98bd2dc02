//! Caches the views that recent paged reads used, so that the next page at the same revision need
//! not be rebuilt from history.
//!
//! A view shares its memory with the live keys until writes *displace* them: overwrite, remove or
//! copy them. The growth of the store's count of displaced bytes thus bounds what views keep alive.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;

use super::KeyRange;
use crate::ids::V3Revision;
use crate::store::key::{Key, Keys};
use crate::store::keyspace::NODE_OVERHEAD;
use crate::store::{Store, Value};
use crate::time::Instant;

/// The views' memory limit rises to the store's size divided by this, if that is more. Listing a
/// large store takes longer, so more writes happen meanwhile, and a list that loses its view has to
/// undo every write since its first page.
const STORE_SHARE_DIVISOR: u64 = 8;

/// The keys of one range at one revision.
#[derive(Clone, Debug)]
pub struct View {
    /// The keys. Only those within `range` are known to be at `revision`.
    pub(super) keys: Keys,
    /// `None` for all keys.
    range: Option<KeyRange>,
    pub(super) revision: V3Revision,
    /// Whether any key may have a cold value.
    pub(super) has_cold: bool,
    /// The store's count of displaced bytes when the underlying snapshot was taken.
    taken_at: u64,
    taken_bytes: u64,
    /// The size of the cold values that undoing events has added. They take no memory.
    cold_bytes: u64,
    /// The progress of a read that started from this view and gave up. A retry continues it, so a
    /// list that outlasts its client's timeout succeeds in the end.
    pub(super) unfinished: Option<Box<Rewind>>,
}

/// A view that is being taken back to an earlier revision.
#[derive(Clone, Debug)]
pub(super) struct Rewind {
    /// Has the wanted range and revision, but is right only for the keys that are done.
    pub(super) view: View,
    /// The keys whose first later change is at or before this revision are done.
    pub(super) through: V3Revision,
}

impl Rewind {
    pub(super) fn new(start: &View, range: &KeyRange, revision: V3Revision) -> Self {
        let mut view = start.clone().within(range.clone());
        view.revision = revision;
        Self {
            view,
            through: revision,
        }
    }

    pub(super) fn is_for(&self, range: &KeyRange, revision: V3Revision) -> bool {
        self.view.revision == revision && self.view.range.as_ref() == Some(range)
    }
}

impl View {
    pub(super) fn new(live: &Keys, revision: V3Revision) -> Self {
        Self {
            keys: live.clone(),
            range: None,
            revision,
            has_cold: live.source.has_cold(),
            taken_at: live.displaced_bytes(),
            taken_bytes: live.bytes(),
            cold_bytes: 0,
            unfinished: None,
        }
    }

    pub(super) fn within(self, range: KeyRange) -> Self {
        let range = Some(range);
        Self { range, ..self }
    }

    pub(super) fn set(&mut self, name: &Value, key: Option<Key>) {
        self.has_cold |= key.as_ref().is_some_and(|key| key.value.cold().is_some());
        if let Some(cold) = key.as_ref().and_then(|key| key.value.cold()) {
            self.cold_bytes += u64::from(cold.length);
        }
        self.keys.set(name, key);
    }

    /// The view with the oldest values that this one keeps: that of its rewind, or itself.
    pub(super) fn oldest(&self) -> &Self {
        self.unfinished.as_ref().map_or(self, |it| &it.view)
    }

    fn covers(&self, range: &KeyRange) -> bool {
        self.range.as_ref().is_none_or(|own| own.covers(range))
    }

    /// An upper bound on the bytes that undoing later events has added to the snapshot.
    fn restored_bytes(&self) -> u64 {
        // Current plus displaced bytes is all that was ever put into a tree, so the growth of that
        // sum since the snapshot is what was added.
        let total = self.keys.bytes() + self.keys.displaced_bytes();
        let added = total.saturating_sub(self.taken_bytes + self.taken_at + self.cold_bytes);
        let unfinished = self.unfinished.as_ref();
        added.min(self.keys.bytes()) + unfinished.map_or(0, |it| it.view.restored_bytes())
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct ViewCache {
    views: VecDeque<(Instant, View)>,
    /// The cache is within its memory limit until the store's count of displaced bytes reaches
    /// this.
    valid_until: u64,
    /// No view is older than this revision, through which history was purged.
    purged: V3Revision,
    /// Evicted views, kept for another thread to free. `None`, which drops them at once, until the
    /// first call of `take_evicted`.
    evicted: Option<Vec<View>>,
}

impl ViewCache {
    /// Caches `view`, in place of the views of the same revision whose ranges it covers.
    pub(crate) fn insert(&mut self, now: Instant, view: View, store: &Store) {
        // A read that began before a purge must not bring the purged values back into the cache.
        if view.oldest().revision < store.purged_revision() {
            return;
        }
        let is_covered = |old: &View| old.range.as_ref().is_some_and(|it| view.covers(it));
        // A finished view also replaces the unfinished rewinds to its revision.
        let is_superseded = |old: &View| {
            old.oldest().revision == view.oldest().revision && old.revision >= view.revision
        };
        self.views
            .retain(|(_, old)| !is_superseded(old) || !is_covered(old));
        self.views.push_back((now, view));
        self.update_valid_until(store);
        self.trim(now, store);
    }

    pub(crate) fn len(&self) -> usize {
        self.views.len()
    }

    /// Compares every key of every view with the live one, and returns the bytes of those that only
    /// the views keep. The largest view that has restored keys from history is left out.
    pub(crate) fn measure(&self, store: &Store) -> u64 {
        let version = |key: &Key| key.meta().mod_revision;
        let (live, mut kept, mut exempt) = (store.keyspace.all(), BTreeMap::new(), 0);
        for (_, view) in &self.views {
            let keys = [view, view.oldest()].map(|it| it.keys.range(&KeyRange::all()));
            let mut own = BTreeMap::new();
            for (name, key) in keys.into_iter().flatten() {
                if live.get(name).map(version) != Some(version(key)) {
                    let value_bytes = key.value.bytes().map_or(0, <[u8]>::len);
                    let bytes = NODE_OVERHEAD + (name.len() + value_bytes) as u64;
                    own.insert((name, version(key), value_bytes), bytes);
                }
            }
            if view.restored_bytes() > 0 {
                exempt = own.values().sum::<u64>().max(exempt);
            }
            kept.append(&mut own);
        }
        kept.values().sum::<u64>().saturating_sub(exempt)
    }

    pub(crate) fn take_evicted(&mut self) -> Vec<View> {
        self.evicted.replace(Vec::new()).unwrap_or_default()
    }

    /// Enforces the limits. Costs O(1) if they hold.
    pub(crate) fn trim(&mut self, now: Instant, store: &Store) {
        let purged = store.purged_revision();
        if self.purged != purged {
            self.purged = purged;
            self.views
                .retain(|(_, view)| view.oldest().revision >= purged);
            self.update_valid_until(store);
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
            self.update_valid_until(store);
        }
    }

    /// The best starting point for reading `range` at `revision`: a view of that revision, one
    /// with the progress of an earlier attempt, or else the next newer one.
    pub(super) fn nearest(
        &mut self,
        now: Instant,
        range: &KeyRange,
        revision: V3Revision,
    ) -> Option<&View> {
        let views = self.views.iter().enumerate();
        let usable = views.filter(|(_, (_, view))| view.revision >= revision && view.covers(range));
        let (position, _) = usable.min_by_key(|(_, (_, view))| {
            let has_progress = view.unfinished.iter().any(|it| it.is_for(range, revision));
            (view.revision != revision, !has_progress, view.revision)
        })?;
        let (_, view) = self.views.remove(position)?;
        self.views.push_back((now, view));
        self.views.back().map(|(_, view)| view)
    }

    /// Recomputes `valid_until`. The limit covers the bytes displaced since the oldest snapshot,
    /// and those restored from history into all views but the largest; see
    /// `Thresholds::view_bytes_max`.
    fn update_valid_until(&mut self, store: &Store) {
        let views = self.views.iter().map(|(_, view)| view);
        let sizes = views.clone().map(View::restored_bytes);
        let restored = sizes.clone().sum::<u64>() - sizes.max().unwrap_or(0);
        let oldest = views.map(|view| view.taken_at).min().unwrap_or(0);
        let share = store.keyspace.all().bytes() / STORE_SHARE_DIVISOR;
        let limit = store.thresholds.view_bytes_max.max(share);
        self.valid_until = oldest.saturating_add(limit).saturating_sub(restored);
    }
}
