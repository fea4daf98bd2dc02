//! Detects data losses that leave a timeline restorable, and would therefore go unnoticed.
//!
//! - If objects are deleted, the writer takes a new full backup, and the timeline is intact again.
//!   It therefore leaves a marker, an empty file that is named after the oldest lost state.
//! - If a cluster restarts empty or from older disks, its new timeline is intact too, but lacks
//!   writes that an earlier one has. That is a [`Setback`].

use futures_util::TryStreamExt as _;
use object_store::path::Path;
use object_store::{ObjectStoreExt as _, PutPayload};

use super::{Archive, Catalog, Error, Mark, Object, Timeline};

/// A timeline that does not continue an earlier one.
#[derive(Clone, Copy, Debug)]
pub struct Setback {
    /// The last object of the earlier timeline.
    pub end: Object,
    /// The first full backup of the later one.
    pub start: Object,
}

impl Setback {
    /// Whether both belong to one cluster, whose log went back.
    #[must_use]
    pub const fn is_rollback(&self) -> bool {
        self.end.timeline.cluster_id == self.start.timeline.cluster_id
    }

    /// The text for an operator.
    #[must_use]
    pub fn describe(&self) -> String {
        let (earlier, later) = (self.end.timeline, self.start.timeline);
        format!(
            "{later} starts at revision {}, and lacks writes of {earlier}, which ends at {}; if \
             the cluster restarted empty or from older disks, restore with --timeline {earlier}",
            self.start.mark.revision,
            self.end.mark.describe()
        )
    }
}

impl Catalog {
    /// Finds an earlier timeline with writes that this one lacks. `ends` is the result of
    /// [`Archive::timeline_ends`].
    #[must_use]
    pub fn setback(&self, ends: &[Object]) -> Option<Setback> {
        self.setback_before(ends, self.objects.last()?.mark.time_ms)
    }

    /// Like [`Self::setback`], for the timeline of a running cluster. Every other cluster's
    /// timeline then counts as earlier, whatever its dates, because this cluster's clocks may be
    /// behind.
    #[must_use]
    pub fn setback_if_running(&self, ends: &[Object]) -> Option<Setback> {
        self.setback_before(ends, u64::MAX)
    }

    /// Another cluster's timeline counts as earlier only if it ends before `time_ms`. Among several
    /// setbacks, a rollback of this cluster is preferred, then the one with the highest v2 index.
    fn setback_before(&self, ends: &[Object], time_ms: u64) -> Option<Setback> {
        let start = *self.fulls().next()?;
        let candidates = ends.iter().map(|&end| Setback { end, start });
        let setbacks = candidates.filter(|it| {
            if it.is_rollback() {
                return it.end.timeline < self.timeline;
            }
            // A restore or a forced recovery raises the v2 index, so a lower one shows that the new
            // cluster did not start from the earlier one's data.
            it.end.mark.time_ms < time_ms && it.end.mark.v2_index > start.mark.v2_index
        });
        setbacks.max_by_key(|it| (it.is_rollback(), it.end.mark.v2_index))
    }
}

impl Archive {
    /// The last object of each timeline, if there are several.
    pub fn timeline_ends(&self) -> Result<Vec<Object>, Error> {
        let (timelines, mut ends) = (self.timelines()?, Vec::new());
        if timelines.len() > 1 {
            for timeline in timelines {
                ends.extend(self.recent(timeline, None)?.objects.pop());
            }
        }
        Ok(ends)
    }

    pub(super) fn record_loss(&self, timeline: Timeline, oldest: Mark) -> Result<(), Error> {
        let path = Path::from(format!("{timeline}/lost/{oldest}"));
        self.runtime
            .block_on(self.store.put(&path, PutPayload::new()))?;
        Ok(())
    }

    pub(super) fn loss_markers(&self, timeline: Timeline) -> Result<Vec<Path>, Error> {
        let prefix = Path::from(format!("{timeline}/lost"));
        let listing = async {
            let paths = self.store.list(Some(&prefix)).map_ok(|it| it.location);
            paths.try_collect().await
        };
        Ok(self.runtime.block_on(listing)?)
    }

    /// Describes each recorded loss, unless the objects have been put back.
    pub(super) fn losses(&self, catalog: &Catalog) -> Result<Vec<String>, Error> {
        let first = catalog
            .fulls()
            .next()
            .map(|it| (it.index(), it.mark.time_ms));
        let describe = |path: &Path| {
            let mark = Mark::parse(path.filename()?)?;
            // The loss persists while the oldest full backup is later than the marker's state.
            let is_lost = first.is_none_or(|it| it > (mark.position.index, mark.time_ms));
            is_lost.then(|| {
                format!(
                    "objects from {} on were deleted before they had expired; put them back, or \
                     delete {path} to accept the loss",
                    mark.describe()
                )
            })
        };
        let markers = self.loss_markers(catalog.timeline)?;
        Ok(markers.iter().filter_map(describe).collect())
    }
}
