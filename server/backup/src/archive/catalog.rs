//! Lists an archive, and works out from its objects' names what can be restored and deleted.

use std::fs;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, future, stream};
use object_store::path::Path;

use super::ages::Observation;
use super::object::path;
use super::{Archive, Error, Object, Timeline, other};

/// A temporary file that was not written for this long belongs to a process that was killed.
const ABANDONED_AFTER: Duration = Duration::from_secs(600);

/// The objects of one timeline.
#[derive(Clone, Debug)]
pub struct Catalog {
    /// The timeline.
    pub timeline: Timeline,
    /// Sorted by last entry, then by time.
    pub objects: Vec<Object>,
}

/// A period in which every point can be restored.
#[derive(Clone, Copy, Debug)]
pub struct Span {
    /// The full backup with which it starts.
    pub first: Object,
    /// The object with which it ends.
    pub last: Object,
}

/// Log entries that no object holds.
#[derive(Clone, Copy, Debug)]
pub struct Gap {
    /// The last object before them.
    pub before: Object,
    /// The first object after them.
    pub next: Object,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Retention {
    /// How far back every point stays restorable.
    pub(super) period: Duration,
    /// The Unix time `period` ago, by the writer's or a member's clock, whichever is behind.
    pub(super) since_ms: u64,
    /// The current Unix time, by whichever of those two clocks is ahead.
    pub(super) now_ms: u64,
    /// A full backup that must not be deleted, nor may any later object. The writer passes the one
    /// on which a restore of the latest state relies.
    pub(super) keep: Option<Object>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Pruned {
    pub(super) objects: usize,
    /// How long to wait before trying again. Set if a full backup has expired by its date, but its
    /// cautiously estimated age (see `ages`) is still below the retention.
    pub(super) retry_after: Option<Duration>,
}

impl Gap {
    /// The text for an operator.
    #[must_use]
    pub fn describe(&self) -> String {
        let (before, next) = (self.before, self.next);
        let (first, last) = (before.index() + 1, next.after.unwrap_or(next.index()));
        format!("gap: log entries {first} to {last} are missing between {before} and {next}")
    }
}

impl Catalog {
    pub(super) fn new(timeline: Timeline, mut objects: Vec<Object>) -> Self {
        objects.sort_by_key(Object::order);
        Self { timeline, objects }
    }

    /// The full backups, oldest first.
    pub fn fulls(&self) -> impl DoubleEndedIterator<Item = &Object> {
        self.objects.iter().filter(|object| object.is_full())
    }

    pub(super) fn since(&self, index: u64) -> &[Object] {
        &self.objects[self.objects.partition_point(|it| it.index() < index)..]
    }

    /// The periods that can be restored if no object is damaged, oldest first.
    #[must_use]
    pub fn spans(&self) -> Vec<Span> {
        let mut spans: Vec<Span> = Vec::new();
        for &first in self.fulls() {
            if spans
                .last()
                .is_none_or(|it| it.last.index() < first.index())
            {
                let mut last = first;
                for object in self.since(first.index()) {
                    if object.continues(last.index()) {
                        last = *object;
                    }
                }
                spans.push(Span { first, last });
            }
        }
        spans
    }

    /// The gap that follows `before`, which must be the end of a span, unless nothing follows.
    #[must_use]
    pub fn gap_after(&self, before: Object) -> Option<Gap> {
        let next = *self.since(before.index().checked_add(1)?).first()?;
        Some(Gap { before, next })
    }

    /// The newest full backup from which every point that `retention` keeps can be restored.
    pub(super) fn oldest_needed(&self, retention: Retention) -> Option<Object> {
        let is_allowed =
            |it: &&Object| retention.keep.is_none_or(|keep| it.order() <= keep.order());
        // A date in the future comes from a wrong clock, and must not stop all deletions.
        let dated = self
            .fulls()
            .filter(|it| it.mark.time_ms <= retention.now_ms);
        let expired = dated.take_while(|it| it.mark.time_ms <= retention.since_ms);
        expired.filter(is_allowed).last().copied()
    }

    /// [`Self::oldest_needed`], and the objects that it makes unnecessary. Full backups come first,
    /// so that an interrupted deletion leaves none without its log.
    fn expired(&self, retention: Retention) -> Option<(Object, Vec<Object>)> {
        let base = self.oldest_needed(retention)?;
        let earlier = self.objects.iter().take_while(|it| **it != base);
        let mut expired: Vec<Object> = earlier.copied().collect();
        expired.sort_by_key(|object| !object.is_full());
        Some((base, expired))
    }
}

impl Archive {
    /// The timelines, sorted by cluster ID and number.
    pub fn timelines(&self) -> Result<Vec<Timeline>, Error> {
        let listing = self
            .runtime
            .block_on(self.store.list_with_delimiter(None))?;
        let names = listing.common_prefixes.iter();
        let mut found: Vec<_> = names
            .filter_map(|it| Timeline::parse(it.as_ref()))
            .collect();
        found.sort();
        Ok(found)
    }

    /// The timelines that have `wanted` as their name or cluster ID, or all. Fails if none does.
    pub fn matching_timelines(&self, wanted: Option<&str>) -> Result<Vec<Timeline>, Error> {
        let mut timelines = self.timelines()?;
        timelines.retain(|it| {
            wanted.is_none_or(|name| {
                name == it.to_string() || u64::from_str_radix(name, 16) == Ok(it.cluster_id)
            })
        });
        match (timelines.is_empty(), wanted) {
            (false, _) => Ok(timelines),
            (true, None) => Err(other("no continuous backup found; check the URL")),
            (true, Some(name)) => Err(other(format!(
                "no timeline or cluster {name:?} found; `quoratectl backup list` shows them"
            ))),
        }
    }

    /// The one timeline that matches `wanted`. Fails if several do, because the revisions and times
    /// of different clusters may overlap.
    pub(super) fn select_timeline(&self, wanted: Option<&str>) -> Result<Timeline, Error> {
        let timelines = self.matching_timelines(wanted)?;
        if let [only] = timelines[..] {
            return Ok(only);
        }
        let names: Vec<_> = timelines.iter().map(Timeline::to_string).collect();
        Err(other(format!(
            "the backup has several timelines ({}); choose one with --timeline, as shown by \
             `quoratectl backup list`",
            names.join(", ")
        )))
    }

    /// Lists a timeline.
    pub fn catalog(&self, timeline: Timeline) -> Result<Catalog, Error> {
        let mut catalog = self.full_backups(timeline)?;
        catalog.objects.extend(self.list(timeline, "log", 0)?);
        Ok(Catalog::new(timeline, catalog.objects))
    }

    /// Lists only the full backups of a timeline, which are few.
    pub fn full_backups(&self, timeline: Timeline) -> Result<Catalog, Error> {
        Ok(Catalog::new(timeline, self.list(timeline, "full", 0)?))
    }

    /// Lists all full backups, and the log from the entry at `since`. By default the log is listed
    /// from the second newest full backup: the newest may be ahead of the stored log, whose end the
    /// listing would then miss.
    pub(super) fn recent(&self, timeline: Timeline, since: Option<u64>) -> Result<Catalog, Error> {
        let mut objects = self.full_backups(timeline)?.objects;
        let default = objects.iter().rev().take(2).next_back().map(Object::index);
        objects.extend(self.list(timeline, "log", since.or(default).unwrap_or(0))?);
        Ok(Catalog::new(timeline, objects))
    }

    /// Fails if the full backup that would become the oldest is damaged.
    pub(super) fn prune(
        &self,
        timeline: Timeline,
        mut retention: Retention,
        seen: Observation,
    ) -> Result<Pruned, Error> {
        self.remove_abandoned_files(timeline);
        let (catalog, mut pruned) = (self.catalog(timeline)?, Pruned::default());
        let Some(by_date) = catalog.oldest_needed(retention) else {
            return Ok(pruned);
        };
        // `by_date` relies on wall clocks, which may have jumped ahead. So go back from it to the
        // first full backup whose cautiously estimated age also exceeds the retention, and keep
        // everything from there. That cannot be later than the caller's `keep`, which `by_date`
        // already respects.
        retention.keep = None;
        let ages = catalog.ages(seen);
        for (full, age) in ages.filter(|(it, _)| it.order() <= by_date.order()) {
            if age >= retention.period {
                retention.keep = Some(full);
                break;
            }
            pruned.retry_after = Some(retention.period.saturating_sub(age));
        }
        if retention.keep.is_none() {
            return Ok(pruned);
        }
        let Some((base, expired)) = catalog.expired(retention) else {
            return Ok(pruned);
        };
        if !expired.is_empty() {
            self.check(&base, Bytes::new())?;
        }
        // Finish deleting the full backups before starting on the log that they need.
        for kind in expired.chunk_by(|a, b| a.is_full() == b.is_full()) {
            self.delete(kind.iter().map(path))?;
        }
        // Whatever was lost before `base` would have expired by now, so the markers are obsolete.
        self.delete(self.loss_markers(timeline)?.into_iter())?;
        pruned.objects = expired.len();
        Ok(pruned)
    }

    fn delete(&self, paths: impl Iterator<Item = Path>) -> Result<(), Error> {
        let paths: Vec<_> = paths.map(Ok).collect();
        let mut results = self.store.delete_stream(stream::iter(paths).boxed());
        while let Some(result) = self.runtime.block_on(results.next()) {
            match result {
                // Another process may delete the same objects.
                Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// The objects in the directory `kind` (`full` or `log`) that end at or after the entry at
    /// `index`. Names start with that index, padded to 20 digits, so they sort by it.
    fn list(&self, timeline: Timeline, kind: &str, index: u64) -> Result<Vec<Object>, Error> {
        let prefix = Path::from(format!("{timeline}/{kind}"));
        let offset = Path::from(format!("{prefix}/{index:020}"));
        let listing = async {
            let found = self.store.list_with_offset(Some(&prefix), &offset);
            let parse = |it: object_store::ObjectMeta| {
                Some(Object::parse(it.location.as_ref(), it.size)?.with_tag(it.e_tag.as_deref()))
            };
            let objects = found.try_filter_map(|it| future::ok(parse(it)));
            objects.try_collect().await
        };
        Ok(self.runtime.block_on(listing)?)
    }

    /// Deletes the temporary files of killed processes. In a directory, an object is written as
    /// `NAME#NUMBER` and then renamed.
    fn remove_abandoned_files(&self, timeline: Timeline) {
        let Some(directory) = &self.directory else {
            return;
        };
        let kinds = ["full", "log"].map(|it| directory.join(format!("{timeline}/{it}")));
        for file in kinds.iter().flat_map(fs::read_dir).flatten().flatten() {
            let age = || file.metadata().ok()?.modified().ok()?.elapsed().ok();
            if file.file_name().to_string_lossy().contains(".qb#") && age() > Some(ABANDONED_AFTER)
            {
                let _ = fs::remove_file(file.path());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::archive::Mark;

    fn catalog(objects: &[(Option<u64>, u64)]) -> Catalog {
        let timeline = Timeline::new(1, 1);
        let objects = objects.iter().map(|&(after, index)| {
            let mark = Mark::parse(&format!("{index}-1-0-0-0-{index}")).unwrap();
            Object::new(timeline, after, mark)
        });
        Catalog::new(timeline, objects.collect())
    }

    const fn retention(since_ms: u64) -> Retention {
        Retention {
            period: Duration::ZERO,
            since_ms,
            now_ms: 100,
            keep: None,
        }
    }

    fn spans(catalog: &Catalog) -> Vec<(u64, u64)> {
        let spans = catalog.spans().into_iter();
        spans
            .map(|it| (it.first.index(), it.last.index()))
            .collect()
    }

    #[test]
    fn overlapping_objects_form_one_span_and_a_gap_ends_it() {
        let logs = [(1, 5), (6, 7), (3, 9), (12, 14), (20, 22), (25, 26)];
        let logs = logs.map(|(after, index)| (Some(after), index));
        let catalog = catalog(&[&logs[..], &[(None, 1), (None, 8), (None, 20)]].concat());
        assert_eq!(spans(&catalog), [(1, 9), (20, 22)]);
        let gap = catalog.gap_after(catalog.spans()[0].last).unwrap();
        assert!(gap.describe().contains("entries 10 to 12"));
    }

    #[test]
    fn retention_skips_a_date_in_the_future_and_stops_at_the_verified_backup() {
        let mut catalog = catalog(&[(None, 1), (None, 2), (None, 3), (None, 4)]);
        catalog.objects[1].mark.time_ms = 5000;
        let oldest = |retention| catalog.oldest_needed(retention).unwrap().index();
        assert_eq!(oldest(retention(50)), 4);
        let keep = Some(catalog.objects[2]);
        assert_eq!(
            oldest(Retention {
                keep,
                ..retention(50)
            }),
            3
        );
    }

    #[test]
    fn retention_keeps_every_point_after_the_limit() {
        let logs = (1..30).step_by(3).map(|after| (Some(after), after + 3));
        let all: Vec<_> = logs.chain([(None, 1), (None, 11), (None, 22)]).collect();
        for limit in 1..35 {
            let mut catalog = catalog(&all);
            let (base, expired) = catalog.expired(retention(limit)).unwrap();
            for object in expired {
                catalog.objects.retain(|it| *it != object);
                assert!(matches!(spans(&catalog)[..], [(first, 31)] if first <= limit));
            }
            assert_eq!(catalog.objects[0], base);
            // Full backups are at most 12 apart from the next one or the last limit, so an older
            // base would mean that too much was kept.
            assert!(limit < base.index() + 13);
        }
    }
}
