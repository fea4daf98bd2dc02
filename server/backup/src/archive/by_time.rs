//! Finds the log entry that was current at a Unix time, with the [`TimeMap`] that members use.
//!
//! The search relies on the entries' dates. The times in object names may come from any member's
//! clock, so they only show how long the cluster stayed idle after an entry. If the clock was set
//! back and the time occurred in two different states, the restore is refused as ambiguous.

use quorate_core::ClusterTime;
use quorate_runtime::internal::{Located, TimeMap};
use quorate_storage::log_batch::{LogBatch, LogPosition};

use super::object::affects_only_one_object;
use super::{Archive, Catalog, Error, Gap, Object, time_text};

/// A time can occur twice if a clock was set back. The search reads this much of the log, nearest
/// objects first, and reads the rest only if that part does not give exactly one state.
const OBJECTS_MAX: usize = 10_000;
const BYTES_MAX: u64 = 256 << 20;

/// A time this far from all objects is refused without reading the rest.
const DISTANCE_MAX_MS: u64 = 24 * 3_600_000;

/// Entries this close to the requested time get their exact date in the map. For the others, the
/// map may be off by `SLACK_MS`, which saves memory.
const EXACT_WITHIN_MS: u64 = 10_000;
const SLACK_MS: u64 = 50;

#[derive(Clone, Copy)]
pub(super) struct Target {
    pub(super) index: u64,
    /// A revision that the store had reached by then.
    pub(super) revision: i64,
}

/// Tells whether two occurrences of a time give the same data. Revisions are known only at the ends
/// of the log's batches.
#[derive(Clone, Copy, PartialEq)]
struct State {
    revision: i64,
    /// How many entries of the next batch are applied on top of `revision`. Zero if that batch does
    /// not change the revision, since all points within it then count as one state.
    entries: usize,
}

#[derive(Default)]
struct Log {
    map: TimeMap,
    parts: Vec<Part>,
    /// Why an object could not be used.
    problem: Option<Error>,
}

/// The entries of one log object, without those that an earlier object also holds.
struct Part {
    object: Object,
    /// The entry before the first of this part.
    after: LogPosition,
    /// The revision at `after`, or 0 if it is unknown.
    revision: i64,
    first_term: u64,
    first_ms: u64,
    last_ms: u64,
}

impl Archive {
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the map has no state for the rest"
    )]
    pub(super) fn entry_at(
        &self,
        catalog: &Catalog,
        time_ms: u64,
        warnings: &mut Vec<String>,
    ) -> Result<Target, Error> {
        let all: Vec<_> = logs_with_entries(catalog).copied().collect();
        let near = nearest(&all, time_ms);
        let (mut log, mut located) = self.locate(catalog, &near, time_ms)?;
        let is_close = |it: &Object| it.mark.time_ms.abs_diff(time_ms) < DISTANCE_MAX_MS;
        if !matches!(located, Located::At(..)) && near.len() < all.len() && all.iter().any(is_close)
        {
            (log, located) = self.locate(catalog, &all, time_ms)?;
        }
        let reason = match located {
            Located::At(_, stamp) => {
                let unread = log.problem.as_ref();
                warnings.extend(unread.map(|it| format!("{it}; its times were not checked")));
                if let Some((state, index)) = self.state_at(&log, stamp)? {
                    let revision = state.revision;
                    return Ok(Target { index, revision });
                }
                "the log of that time is missing".to_owned()
            }
            Located::Ambiguous(first, second) => {
                let name = |state: Option<State>| match state {
                    Some(State { revision, .. }) => format!("at about revision {revision}"),
                    None => "outside the backup".to_owned(),
                };
                format!(
                    "the time is ambiguous, because the leader's clock was set back: it occurred \
                     {} and {}; give a revision instead",
                    name(first.flatten()),
                    name(second)
                )
            }
            // The entries' dates do not cover the time. The object names may still show that the
            // cluster was idle then.
            _ => match (log.idle_state(catalog, time_ms), log.problem.take()) {
                (Some(target), _) => return Ok(target),
                (None, Some(error @ (Error::Other(_) | Error::NoKey(_) | Error::Encrypted(_)))) => {
                    return Err(error);
                }
                (None, problem) => {
                    let reason = log.describe_miss(catalog, &located, time_ms);
                    problem.map_or_else(|| reason.clone(), |it| format!("{it}; {reason}"))
                }
            },
        };
        let time = time_text(time_ms);
        Err(Error::Unreachable(format!("cannot reach {time}: {reason}")))
    }

    fn locate(
        &self,
        catalog: &Catalog,
        objects: &[Object],
        time_ms: u64,
    ) -> Result<(Log, Located<Option<State>>), Error> {
        let mut log = Log::default();
        for (object, start) in self.read_ahead(objects) {
            match self.read_log(object, start) {
                Ok(batches) => log.add(catalog, object, batches, time_ms),
                Err(error) if affects_only_one_object(&error) => {
                    log.problem.get_or_insert(error);
                }
                Err(error) => return Err(error),
            }
        }
        if let Some(last) = log.parts.last() {
            let until_ms = idle_until(at_index(catalog, last.object.index()));
            log.map.idle_until(until_ms.unwrap_or(0).cast_signed());
        }
        let state_at = |stamp| Ok::<_, Error>(self.state_at(&log, stamp)?.map(|it| it.0));
        let located = log.map.locate(time_ms.cast_signed(), state_at)?;
        Ok((log, located))
    }

    /// The state after the entries that are stamped up to `stamp`, and the index of the last one.
    /// `None` if entries are missing there.
    fn state_at(&self, log: &Log, stamp: ClusterTime) -> Result<Option<(State, u64)>, Error> {
        let state = |revision, entries| State { revision, entries };
        let is_complete = |part: &Part| part.object.mark.position.stamp <= stamp.0;
        let (complete, rest) = log.parts.split_at(log.parts.partition_point(is_complete));
        // If `stamp` is not inside a part, the state is that at the end of the previous part. It is
        // certain only if that part is the last or ends exactly at `stamp`; otherwise entries may
        // be missing in between.
        let Some(part) = rest.first().filter(|it| it.after.stamp <= stamp.0) else {
            let last = complete.last().map(|it| it.object.mark);
            let last = last.filter(|it| rest.is_empty() || it.position.stamp == stamp.0);
            return Ok(last.map(|it| (state(it.revision, 0), it.position.index)));
        };
        let (mut revision, mut position) = (part.revision, part.after);
        for mut batch in self.read_log(&part.object, Default::default())? {
            if batch.last().index <= position.index || !batch.skip_to(position) {
                continue;
            }
            let applied = batch.entries.partition_point(|it| it.1.stamp <= stamp);
            if applied < batch.entries.len() {
                let entries = if batch.revision == revision {
                    0
                } else {
                    applied
                };
                let index = position.index.saturating_add(applied as u64);
                return Ok(Some((state(revision, entries), index)));
            }
            (revision, position) = (batch.revision, batch.last());
        }
        Ok(Some((state(revision, 0), position.index)))
    }
}

impl Log {
    fn add(&mut self, catalog: &Catalog, object: &Object, batches: Vec<LogBatch>, wanted_ms: u64) {
        let mut last = self.parts.last().map(|it| it.object.mark.position);
        let mut part = None;
        for mut batch in batches {
            // Objects may overlap. `skip_to` removes the batch's entries up to `last`, and fails if
            // the batch does not hold that entry. Ignore such a batch, and one with nothing new.
            if let Some(last) = last.filter(|it| batch.after.index <= it.index)
                && (batch.last().index <= last.index || !batch.skip_to(last))
            {
                continue;
            }
            let mut previous = batch.after;
            for &(time_ms, ref entry) in &batch.entries {
                let position = LogPosition::of(entry);
                let is_near = time_ms.abs_diff(wanted_ms) < EXACT_WITHIN_MS;
                let [from, to] = [previous, position].map(|it| (it.term, ClusterTime(it.stamp)));
                let slack_ms = if is_near { 0 } else { SLACK_MS };
                self.map.push(from, to, time_ms.cast_signed(), slack_ms);
                let part = part.get_or_insert_with(|| Part {
                    object: *object,
                    after: previous,
                    revision: (at_index(catalog, previous.index).first())
                        .map_or(0, |it| it.mark.revision),
                    first_term: position.term,
                    first_ms: time_ms,
                    last_ms: time_ms,
                });
                (part.last_ms, previous) = (time_ms, position);
            }
            last = Some(previous);
        }
        self.parts.extend(part);
    }

    /// For a time that the map does not cover: the state at either end of the entries that were
    /// read, if the object names show that it was current at `time_ms`.
    fn idle_state(&self, catalog: &Catalog, time_ms: u64) -> Option<Target> {
        let groups = catalog.objects.chunk_by(|a, b| a.index() == b.index());
        let mut covering = groups.filter(|objects| {
            let (first, index) = (objects[0].mark, objects[0].index());
            let ended = self.parts.partition_point(|it| it.object.index() <= index);
            let ending_part = self.parts[..ended].last();
            let ending_part = ending_part.filter(|it| it.object.index() == index);
            let next_part = self.parts.get(ended).filter(|it| it.after.index <= index);
            let until_ms = match next_part {
                None => idle_until(objects).unwrap_or(first.time_ms),
                // The map has the dates on both sides of this state, so it covers the time between
                // them.
                Some(part) if ending_part.is_some() || part.after.index < index => return false,
                Some(part) if part.after.term == part.first_term => return false,
                // The next entry starts a new term, and this state lasted until its date.
                Some(part) => part.first_ms.saturating_sub(1),
            };
            let since_ms = ending_part.map_or(first.time_ms, |it| it.last_ms);
            (since_ms..=until_ms).contains(&time_ms)
        });
        let (Some(only), None) = (covering.next(), covering.next()) else {
            return None;
        };
        let mark = only[0].mark;
        Some(Target {
            index: mark.position.index,
            revision: mark.revision,
        })
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "only names can place the rest"
    )]
    fn describe_miss(
        &self,
        catalog: &Catalog,
        located: &Located<Option<State>>,
        time_ms: u64,
    ) -> String {
        let spans = catalog.spans();
        let before = match located {
            Located::Undated(Some(state)) => {
                let mut ends = self.parts.iter().map(|it| it.object);
                ends.rfind(|it| it.mark.revision <= state.revision)
            }
            Located::After(_) => {
                let later = spans.iter().rfind(|it| it.first.mark.time_ms <= time_ms);
                let read = self.parts.last().map(|it| it.object);
                let ends = later.map(|it| it.last).into_iter().chain(read);
                ends.max_by_key(Object::index)
            }
            _ => {
                let mut ends = spans.iter().map(|it| it.last);
                ends.rfind(|it| it.mark.time_ms < time_ms)
            }
        };
        let Some(before) = before else {
            return match catalog.fulls().next() {
                Some(first) => format!("the earliest point is {}", first.mark.describe()),
                None => "there is no intact full backup".to_owned(),
            };
        };
        let gap = catalog.gap_after(before);
        let reason = match gap {
            Some(Gap { next, .. }) if next.continues(before.index()) => {
                format!("the object {next} cannot be used")
            }
            Some(gap) => gap.describe(),
            None => "the backup ends earlier".to_owned(),
        };
        let latest = before.mark.describe();
        format!("{reason}; the latest point before it is {latest}")
    }
}

fn logs_with_entries(catalog: &Catalog) -> impl Iterator<Item = &Object> {
    let has_entries = |it: &&Object| it.after.is_some_and(|after| after < it.index());
    catalog.objects.iter().filter(has_entries)
}

fn at_index(catalog: &Catalog, index: u64) -> &[Object] {
    let objects = catalog.since(index);
    &objects[..objects.partition_point(|it| it.index() == index)]
}

/// For objects that end with the same entry: until when they show that no further entry existed.
fn idle_until(objects: &[Object]) -> Option<u64> {
    let logs = objects.iter().filter(|it| !it.is_full());
    logs.map(|it| it.mark.time_ms).max()
}

/// The objects closest to `time_ms`, in their order, up to `OBJECTS_MAX` and `BYTES_MAX`.
fn nearest(objects: &[Object], time_ms: u64) -> Vec<Object> {
    let distance = |&position: &usize| {
        let [a, b] = [position.saturating_sub(1), position].map(|it| objects[it].mark.time_ms);
        time_ms.clamp(a.min(b), a.max(b)).abs_diff(time_ms)
    };
    let mut positions: Vec<_> = (0..objects.len()).collect();
    positions.sort_by_key(distance);
    let mut bytes = 0_u64;
    let fits = |&&position: &&usize| {
        let is_within_limit = bytes < BYTES_MAX;
        bytes = bytes.saturating_add(objects[position].bytes);
        is_within_limit
    };
    let count = positions.iter().take(OBJECTS_MAX).take_while(fits).count();
    positions.truncate(count);
    positions.sort_unstable();
    positions.into_iter().map(|it| objects[it]).collect()
}
