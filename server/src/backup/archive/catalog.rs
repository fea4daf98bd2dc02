//! Lists an archive, and finds out from the names what can be restored and what can be deleted.

use std::fs;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, future, stream};
use object_store::path::Path;

use super::object::path;
use super::{Archive, Error, Object, Timeline, other};

/// A temporary file of this age belongs to a process that was killed.
const ABANDONED_AFTER: Duration = Duration::from_secs(24 * 3600);

/// The objects of one timeline.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Catalog {
    /// The timeline.
    pub timeline: Timeline,
    /// Sorted by last entry, then by time.
    pub objects: Vec<Object>,
}

/// A period in which every point can be restored.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Span {
    /// The full backup with which it starts.
    pub first: Object,
    /// The object with which it ends.
    pub last: Object,
}

/// Log entries that no object holds.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Gap {
    /// The last object before them.
    pub before: Object,
    /// The first object after them.
    pub next: Object,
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
    fn new(timeline: Timeline, mut objects: Vec<Object>) -> Self {
        objects.sort_by_key(|it| (it.index(), it.mark.time_ms, it.after));
        Self { timeline, objects }
    }

    /// The full backups, oldest first.
    pub fn fulls(&self) -> impl DoubleEndedIterator<Item = &Object> {
        self.objects.iter().filter(|object| object.is_full())
    }

    /// The objects that end at or after the entry at `index`.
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

    /// The newest full backup that is no newer than `time_ms`, and the objects that it makes
    /// unnecessary for restoring any later point. Full backups come first, so that an interrupted
    /// deletion leaves none without its log.
    fn expired(&self, time_ms: u64) -> Option<(Object, Vec<Object>)> {
        let base = *self
            .fulls()
            .take_while(|it| it.mark.time_ms <= time_ms)
            .last()?;
        let earlier = self.objects.iter().take_while(|it| **it != base);
        let mut expired: Vec<Object> = earlier.copied().collect();
        expired.sort_by_key(|object| !object.is_full());
        Some((base, expired))
    }
}

impl Archive {
    /// The timelines, sorted by cluster ID and number.
    ///
    /// # Errors
    /// The store fails.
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

    /// The timelines that have `wanted` as their name or cluster ID, or all of them.
    ///
    /// # Errors
    /// There is none, or the store fails.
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

    /// Never guesses, since revisions and times of different clusters may overlap.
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
    ///
    /// # Errors
    /// The store fails.
    pub fn catalog(&self, timeline: Timeline) -> Result<Catalog, Error> {
        let mut catalog = self.full_backups(timeline)?;
        catalog.objects.extend(self.list(timeline, "log", 0)?);
        Ok(Catalog::new(timeline, catalog.objects))
    }

    /// Lists only the full backups of a timeline, which are few.
    ///
    /// # Errors
    /// The store fails.
    pub fn full_backups(&self, timeline: Timeline) -> Result<Catalog, Error> {
        Ok(Catalog::new(timeline, self.list(timeline, "full", 0)?))
    }

    /// The states from which a writer can continue, oldest first. The newest full backup may be
    /// ahead of the log, so the search starts at the one before it.
    ///
    /// # Errors
    /// The store fails.
    pub fn ends(&self, timeline: Timeline) -> Result<Vec<Object>, Error> {
        let mut objects = self.full_backups(timeline)?.objects;
        objects.drain(..objects.len().saturating_sub(2));
        if let Some(first) = objects.first().map(Object::index) {
            objects.extend(self.list(timeline, "log", first)?);
        }
        let spans = Catalog::new(timeline, objects).spans();
        Ok(spans.iter().map(|span| span.last).collect())
    }

    /// Deletes what no restore to `time_ms` or later needs, and returns the number of objects.
    ///
    /// # Errors
    /// The store fails, or the full backup that would become the oldest is damaged.
    pub fn prune(&self, timeline: Timeline, time_ms: u64) -> Result<usize, Error> {
        self.remove_abandoned_files(timeline);
        let expired = self.catalog(timeline)?.expired(time_ms);
        let Some((base, expired)) = expired.filter(|(_, expired)| !expired.is_empty()) else {
            return Ok(0);
        };
        self.check(&base, Bytes::new())?;
        for kind in expired.chunk_by(|a, b| a.is_full() == b.is_full()) {
            let paths: Vec<_> = kind.iter().map(|object| Ok(path(object))).collect();
            let mut results = self.store.delete_stream(stream::iter(paths).boxed());
            while let Some(result) = self.runtime.block_on(results.next()) {
                match result {
                    // Another process may delete the same objects.
                    Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                    Err(error) => return Err(error.into()),
                }
            }
        }
        Ok(expired.len())
    }

    /// The objects of one kind that end at or after the entry at `index`.
    fn list(&self, timeline: Timeline, kind: &str, index: u64) -> Result<Vec<Object>, Error> {
        let prefix = Path::from(format!("{timeline}/{kind}"));
        let offset = Path::from(format!("{prefix}/{index:020}"));
        let listing = async {
            let found = self.store.list_with_offset(Some(&prefix), &offset);
            let parse = |it: object_store::ObjectMeta| Object::parse(it.location.as_ref(), it.size);
            let objects = found.try_filter_map(|it| future::ok(parse(it)));
            objects.try_collect().await
        };
        Ok(self.runtime.block_on(listing)?)
    }

    /// In a directory, an object is written as `NAME#NUMBER` and then renamed.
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
    use crate::backup::archive::Mark;

    /// Each object's time is its last index.
    fn catalog(objects: &[(Option<u64>, u64)]) -> Catalog {
        let timeline = Timeline::new(1, 1);
        let objects = objects.iter().map(|&(after, index)| Object {
            timeline,
            after,
            mark: Mark::parse(&format!("{index}-1-0-0-0-{index}")).unwrap(),
            is_encrypted: false,
            bytes: 0,
        });
        Catalog::new(timeline, objects.collect())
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
    fn retention_keeps_every_point_after_the_limit() {
        let logs = (1..30).step_by(3).map(|after| (Some(after), after + 3));
        let all: Vec<_> = logs.chain([(None, 1), (None, 11), (None, 22)]).collect();
        for limit in 1..35 {
            let mut catalog = catalog(&all);
            let (base, expired) = catalog.expired(limit).unwrap();
            for object in expired {
                catalog.objects.retain(|it| *it != object);
                assert!(matches!(spans(&catalog)[..], [(first, 31)] if first <= limit));
            }
            assert_eq!(catalog.objects[0], base);
            assert!(limit < base.index() + 13);
        }
    }
}
