//! Rebuilds the state at a point from a full backup and the log, and verifies an archive.

use std::cmp::Ordering;
use std::io;
use std::sync::Arc;

use quorate_core::raft::{Entry, Payload};
use quorate_core::store::{Snapshot, Store};
use quorate_storage::log_batch::{LogBatch, LogPosition};

use super::object::{affects_only_one_object, damaged};
use super::{Archive, Catalog, Error, Gap, Mark, Neighbor, Object, Point};
use crate::format::Header;
use crate::spill::Spill;

/// Describes a restored state.
#[derive(Clone, Debug)]
pub struct Restored {
    /// The state, with the time of its last entry.
    pub mark: Mark,
    /// The header of its backup file.
    pub header: Header,
    /// Warnings for the operator, such as corruption that did not prevent the restore.
    pub warnings: Vec<String>,
    /// A warning that the keys are those of the point, but the users and leases may be later ones.
    pub users_warning: Option<String>,
    /// For a restore by time: the last change that the state holds, if the backup has its entry.
    pub before: Option<Neighbor>,
    /// For a restore by time: the first change that it lacks, if the backup has one.
    pub after: Option<Neighbor>,
}

const ANY_REVISION: i64 = i64::MAX;

impl Archive {
    pub(super) fn restore(
        &self,
        catalog: &Catalog,
        point: Point,
    ) -> Result<(Restored, Snapshot), Error> {
        let (mut warnings, mut users_warning) = (Vec::new(), None);
        let replayed = match point {
            Point::Time(time_ms) => Ok(self.replay_to_time(catalog, time_ms, &mut warnings)?),
            Point::Latest | Point::Revision(_) | Point::Index(_) | Point::Entry(_) => {
                self.replay_to(catalog, point, ANY_REVISION, &mut warnings)
            }
        };
        let mut replay = match replayed {
            // The log does not reach the point, but a full backup may be exactly there.
            Err(Error::Unreachable(reason)) => {
                let mut equal = catalog.fulls().filter(|it| point.locate(&it.mark).is_eq());
                let loaded = equal.find_map(|base| self.start(base, point).ok());
                let Some(replay) = loaded else {
                    warnings.push(reason);
                    let reasons = warnings.join("; ");
                    return Err(Error::Unreachable(format!(
                        "cannot reach {point}: {reasons}"
                    )));
                };
                let mark = replay.mark().describe();
                users_warning = Some(format!(
                    "the log does not lead to {point}, so users and leases are those of the full \
                     backup at {mark}"
                ));
                replay
            }
            result => result?,
        };
        let (mark, snapshot) = (replay.mark(), replay.store.snapshot());
        // The members of a new cluster restore separately, and must get identical files. So
        // `taken_at` is the time of the state, not the current time.
        let header = Header {
            cluster_id: catalog.timeline.cluster_id,
            index: mark.v2_index,
            taken_at: (mark.time_ms / 1000).cast_signed(),
            keys: snapshot.key_count() as u64,
        };
        let (before, after) = match point {
            Point::Time(_) => (replay.last_change(), replay.next_change(self, catalog)),
            Point::Latest | Point::Revision(_) | Point::Index(_) | Point::Entry(_) => (None, None),
        };
        let restored = Restored {
            mark,
            header,
            warnings,
            users_warning,
            before,
            after,
        };
        Ok((restored, snapshot))
    }

    fn replay_to_time(
        &self,
        catalog: &Catalog,
        time_ms: u64,
        warnings: &mut Vec<String>,
    ) -> Result<Replay, Error> {
        let target = self.entry_at(catalog, time_ms, warnings)?;
        let point = Point::Entry(target.index);
        // Prefer a full backup with an earlier revision. The replay then includes the last change,
        // which is shown to the operator.
        let replay = self.replay_to(catalog, point, target.revision, warnings);
        match replay.or_else(|_| self.replay_to(catalog, point, ANY_REVISION, warnings)) {
            Err(Error::Unreachable(reason)) => {
                warnings.dedup();
                warnings.push(reason);
                let (time, reasons) = (Point::Time(time_ms), warnings.join("; "));
                Err(Error::Unreachable(format!(
                    "cannot reach {time}: {reasons}"
                )))
            }
            result => result,
        }
    }

    /// Starts from the newest intact full backup before `point` and below `revision_limit`.
    fn replay_to(
        &self,
        catalog: &Catalog,
        point: Point,
        revision_limit: i64,
        warnings: &mut Vec<String>,
    ) -> Result<Replay, Error> {
        // Several entries can share a revision or v2 index, and the point is the first of them. A
        // full backup with an equal number may already hold later ones, so it must be strictly
        // earlier. A log index is exact, so there an equal one will do.
        let is_base = |full: &&Object| match point {
            Point::Entry(_) => {
                point.locate(&full.mark).is_le() && full.mark.revision < revision_limit
            }
            Point::Latest | Point::Revision(_) | Point::Index(_) | Point::Time(_) => {
                point.locate(&full.mark).is_lt()
            }
        };
        for base in catalog.fulls().rev().filter(is_base) {
            let mut replay = match self.start(base, point) {
                Err(error @ (Error::Damaged { .. } | Error::NoKey(_))) => {
                    warnings.push(error.to_string());
                    continue;
                }
                result => result?,
            };
            let objects = catalog.since(base.index());
            replay.run(self, objects, warnings)?;
            if replay.is_past_point() && replay.was_expiry {
                // One entry expires many keys, each in its own revision. Replay again, and apply
                // that entry one key at a time.
                let split_expiry_index = Some(replay.store.applied().index.0);
                drop(replay);
                replay = self.start(base, point)?;
                replay.split_expiry_index = split_expiry_index;
                replay.run(self, objects, &mut Vec::new())?;
            }
            if replay.is_past_point() {
                let mark = replay.mark().describe();
                return Err(Error::Unreachable(format!(
                    "it never existed on its own, because one write led from before it to {mark}"
                )));
            }
            return Ok(replay);
        }
        let mut later = catalog.fulls().filter(|full| !is_base(full));
        Err(Error::Unreachable(match later.next() {
            Some(first) => format!("the earliest point is {}", first.mark.describe()),
            None => "there is no intact full backup".to_owned(),
        }))
    }

    fn start(&self, base: &Object, point: Point) -> Result<Replay, Error> {
        let (store, spill) = self.read_full(base)?;
        Ok(Replay {
            store,
            spill,
            point,
            time_ms: base.mark.time_ms,
            reached: *base,
            split_expiry_index: None,
            was_expiry: false,
            last_change_ms: None,
            cached_last_change: None,
        })
    }

    /// Reads every object, and removes the corrupt ones from `catalog`. Then replays each span for
    /// which the decryption keys are present. Returns the problems other than gaps, and fails if a
    /// key is wrong. `progress` is called for each object that was read.
    pub fn verify(
        &self,
        catalog: &mut Catalog,
        mut progress: impl FnMut(&Object),
    ) -> Result<Vec<String>, Error> {
        let (mut intact, mut problems) = (Vec::new(), self.losses(catalog)?);
        for (object, start) in self.read_ahead(&catalog.objects) {
            let result = match object.is_full() && self.can_read(object) {
                true => self.read_full(object).map(drop),
                false => self.check(object, start),
            };
            match result {
                Ok(()) => intact.push(*object),
                Err(error @ Error::Damaged { .. }) => problems.push(error.to_string()),
                Err(error) => return Err(error),
            }
            progress(object);
        }
        catalog.objects = intact;
        for span in catalog.spans() {
            let objects = catalog.since(span.first.index());
            let objects = &objects[..objects.partition_point(|it| it.index() <= span.last.index())];
            if objects.iter().all(|object| self.can_read(object)) {
                let mut replay = self.start(&span.first, Point::Latest)?;
                match replay.run(self, objects, &mut problems) {
                    Err(Error::Unreachable(reason)) => problems.push(reason),
                    result => result?,
                }
            }
        }
        Ok(problems)
    }
}

struct Replay {
    store: Store,
    spill: Arc<Spill>,
    point: Point,
    /// The time of the last entry, or else of the full backup.
    time_ms: u64,
    reached: Object,
    split_expiry_index: Option<u64>,
    was_expiry: bool,
    /// The time of the last entry that raised the revision, if `cached_last_change` does not
    /// describe that change yet.
    last_change_ms: Option<u64>,
    /// The description of the last change, which outlives the store's history.
    cached_last_change: Option<Neighbor>,
}

impl Replay {
    const fn mark(&self) -> Mark {
        Mark::of(&self.store, self.time_ms)
    }

    fn last_change(&mut self) -> Option<Neighbor> {
        if let Some(time_ms) = self.last_change_ms.take() {
            self.cached_last_change = Neighbor::of(&self.store, self.store.v3_revision(), time_ms);
        }
        self.cached_last_change.clone()
    }

    fn next_change(&mut self, archive: &Archive, catalog: &Catalog) -> Option<Neighbor> {
        let revision = self.store.v3_revision() + 1;
        self.point = Point::Revision(revision);
        let objects = catalog.since(self.store.applied().index.0);
        self.run(archive, objects, &mut Vec::new()).ok()?;
        Neighbor::of(&self.store, revision, self.time_ms)
    }

    fn compare_with_point(&self) -> Ordering {
        match self.point {
            Point::Revision(_) | Point::Index(_) | Point::Entry(_) => {
                self.point.locate(&self.mark())
            }
            Point::Latest | Point::Time(_) => Ordering::Less,
        }
    }

    fn is_past_point(&self) -> bool {
        self.compare_with_point().is_gt()
    }

    /// Applies `objects` until the point is reached or passed. Damaged ones, and those without a
    /// key, go into `warnings`, since another object may hold the same entries. The writer's check
    /// skips the same objects.
    fn run(
        &mut self,
        archive: &Archive,
        objects: &[Object],
        warnings: &mut Vec<String>,
    ) -> Result<(), Error> {
        if self.compare_with_point().is_ge() {
            return Ok(());
        }
        // Whether an unreadable object would have led beyond `self.reached`.
        let mut is_end_damaged = false;
        for (object, start) in archive.read_ahead(objects) {
            if !object.continues(self.reached.index()) {
                continue;
            }
            let batches = match object.is_full() {
                true => Ok(Vec::new()),
                false => archive.read_log(object, start),
            };
            let batches = match batches {
                Ok(batches) => batches,
                Err(error) if affects_only_one_object(&error) => {
                    warnings.push(error.to_string());
                    is_end_damaged |= object.index() > self.reached.index();
                    continue;
                }
                Err(error) => return Err(error),
            };
            let has_reached_point = self
                .apply_object(object, batches)?
                .map_err(|reason| self.unreachable_error(damaged(object, reason)))?;
            if has_reached_point {
                return Ok(());
            }
            // Cache the last change now, because the next line discards the history that describes
            // it. That also frees the changed rows, which a member would write to its disk.
            self.last_change();
            (self.store).spill(|reference, value| self.spill.save(reference, value))?;
            (self.reached, is_end_damaged) = (*object, false);
        }
        let before = self.reached;
        match objects.iter().find(|it| it.index() > before.index()) {
            _ if is_end_damaged => Err(self.unreachable_error("no other object holds its entries")),
            Some(&next) => Err(self.unreachable_error(Gap { before, next }.describe())),
            None if self.point == Point::Latest => Ok(()),
            None => Err(self.unreachable_error("the backup ends earlier")),
        }
    }

    fn unreachable_error(&self, reason: impl std::fmt::Display) -> Error {
        let latest = self.reached.mark.describe();
        Error::Unreachable(format!("{reason}; the latest point before it is {latest}"))
    }

    /// Returns whether the point was reached, or why the object is inconsistent.
    fn apply_object(
        &mut self,
        object: &Object,
        batches: Vec<LogBatch>,
    ) -> Result<Result<bool, &'static str>, Error> {
        for mut batch in batches {
            let position = LogPosition::applied(&self.store);
            if batch.last().index < position.index {
                continue;
            }
            if !batch.skip_to(position) {
                return Ok(Err("it belongs to another history of this cluster"));
            }
            for (time_ms, entry) in &batch.entries {
                let revision = self.store.v3_revision();
                self.time_ms = *time_ms;
                self.store.load_operands(entry).map_err(io::Error::other)?;
                if let Err(reason) = self.apply(entry) {
                    return Ok(Err(reason));
                }
                if matches!(self.point, Point::Entry(_)) && self.store.v3_revision() > revision {
                    self.last_change_ms = Some(*time_ms);
                }
                if self.compare_with_point().is_ge() {
                    return Ok(Ok(true));
                }
            }
            let mark = self.mark();
            if (mark.revision, mark.v2_index) != (batch.revision, batch.v2_index)
                || (batch.hash.filter(|_| self.store.is_hash_comparable()))
                    .is_some_and(|it| it != self.store.redacted_hash())
            {
                return Ok(Err("replaying it gives another state than the member had"));
            }
        }
        if Mark::of(&self.store, object.mark.time_ms) != object.mark {
            return Ok(Err("it ends at another state than its name says"));
        }
        Ok(Ok(false))
    }

    fn apply(&mut self, entry: &Entry) -> Result<(), &'static str> {
        let applied = self.store.applied();
        if entry.id.index != applied.index.next()
            || entry.id.term < applied.term
            || entry.stamp < self.store.clock()
        {
            return Err("its entries are out of order");
        }
        self.was_expiry = matches!(entry.payload, Payload::Expire { .. });
        if let Payload::Expire { limit, until } = entry.payload
            && self.split_expiry_index == Some(entry.id.index.0)
        {
            // Each key uses up a log index of its own. That is harmless, because a backup file does
            // not record log indexes.
            let mut id = entry.id;
            for _ in 0..limit {
                if self.store.expire(id, entry.stamp, 1, until) == 0
                    || self.compare_with_point().is_ge()
                {
                    break;
                }
                id.index = id.index.next();
            }
        } else {
            self.store.replay(entry);
        }
        Ok(())
    }
}
