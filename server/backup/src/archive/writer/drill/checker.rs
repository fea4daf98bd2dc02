//! Compares restores with the model, and verifies the writer's claims: each update of
//! `Status::restorable` or `Status::stored`, and each successful exit.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use super::cluster::{Cluster, State, unix_ms};
use super::world::{World, pick};
use crate::archive::catalog::Pruned;
use crate::archive::writer::Moment;
use crate::archive::{Archive, Error, Object, Point, Timeline};

const POINTS: usize = 3;

/// The first claim of health after each fault or new full backup is verified by a restore, and so
/// is one in this many of the others.
const CLAIMS_PER_RESTORE: u64 = 10;

/// The most that all jumps of the clocks together may add to an object's age.
const AGE_ERROR_MAX: Duration = Duration::from_secs(3600);

#[derive(Default)]
pub(super) struct Checker {
    /// Counts the events that can make the archive unusable, such as a corrupt object. A writer
    /// learns of one only from its next listing, so its claims are not verified until then.
    pub(super) damage: u64,
    pub(super) fault_at: Duration,
    newest_cluster: (u64, Duration),
    encrypted_at: BTreeMap<u64, Duration>,
    /// The last state that each process has stored, by timeline and process ID.
    stored: BTreeMap<(Timeline, u64), Rc<State>>,
    forked: BTreeSet<Timeline>,
}

impl World {
    pub(super) fn check_written(&mut self, id: u64, object: &Object) -> Result<(), String> {
        let cluster_id = object.timeline.cluster_id;
        // The first cluster is the unrelated one, which never has a majority of the endpoints.
        if cluster_id == self.clusters[0].id {
            return Err(format!(
                "{object} belongs to a cluster with one of three endpoints"
            ));
        }
        // Another process cannot use an object with a different key, so count it as damage.
        let key = self.processes[&id].key;
        self.checker.damage += u64::from(self.processes.values().any(|it| it.key != key));
        self.check_fork(id, object);
        let (started, checker) = (self.processes[&id].started, &mut self.checker);
        if cluster_id > checker.newest_cluster.0 {
            checker.newest_cluster = (cluster_id, self.now);
        }
        let encrypted_at = checker.encrypted_at.get(&cluster_id).copied();
        if object.is_encrypted {
            checker.encrypted_at.entry(cluster_id).or_insert(self.now);
        } else if encrypted_at.is_some_and(|at| at < started) && checker.damage == 0 {
            return Err(format!("{object} is plain text in an encrypted archive"));
        }
        Ok(())
    }

    /// Notes when two processes have stored different histories in one timeline. One may still be
    /// storing entries that a rollback has undone, while another stores their successors. As with
    /// damage, only a later listing can show that to the writer. It is counted once, so every claim
    /// after such a listing is checked.
    fn check_fork(&mut self, id: u64, object: &Object) {
        let timeline = object.timeline;
        let Some(state) = self.cluster(timeline).find(object.mark.position).cloned() else {
            return;
        };
        let checker = &mut self.checker;
        let mut stored = checker.stored.range((timeline, 0)..=(timeline, u64::MAX));
        let is_fork = stored.any(|(&(_, writer), other)| {
            writer != id && !state.includes(other) && !other.includes(&state)
        });
        checker.stored.insert((timeline, id), state);
        if is_fork && checker.forked.insert(timeline) {
            checker.damage += 1;
            self.count("two histories");
        }
    }

    /// Fails if objects were deleted before the drill has run for the retention period, whatever
    /// the clocks show.
    pub(super) fn check_pruned(&mut self, pruned: Pruned) -> Result<(), String> {
        if pruned.objects > 0 {
            if self.settings.retention > self.now + AGE_ERROR_MAX {
                return Err("it deleted objects that had not expired".into());
            }
            self.count("deletion");
        }
        if pruned.retry_after > Some(AGE_ERROR_MAX) {
            self.count("wrong date ignored");
        }
        Ok(())
    }

    pub(super) fn check_process(&mut self, id: u64) -> Result<(), String> {
        let process = self.process(id);
        let (status, exit) = (process.machine.status(), process.machine.exit());
        let before = std::mem::replace(&mut process.status, status);
        if status.restorable != before.restorable {
            process.damage_at_check = process.damage_at_listing;
        }
        let (started, stopped_at, is_once) = (process.started, process.stopped_at, process.is_once);
        if status.last_gap != before.last_gap {
            self.count("gap");
        }
        if let Some((old, new)) = before.timeline.zip(status.timeline)
            && old.number < new.number
        {
            self.count("new timeline");
            if status.last_cluster_change == before.last_cluster_change {
                return Err("it found a rollback, but raised no alert".into());
            }
        }
        if before.timeline.is_some() && status.timeline.is_none() {
            self.count("cluster change");
            if status.last_cluster_change == before.last_cluster_change {
                return Err("it left its cluster without an alert".into());
            }
        }
        let claims = [
            ("health checked", status.restorable, before.restorable),
            ("lag checked", status.stored, before.stored),
        ];
        for (name, claim, earlier) in claims.into_iter().filter(|(_, new, old)| new != old) {
            let Some(claim) = claim else { continue };
            let follows_fault = |it: Moment| started + it.elapsed > self.checker.fault_at;
            let is_first = earlier.is_none()
                || follows_fault(claim) && !earlier.is_some_and(follows_fault)
                || status.last_full != before.last_full;
            if is_first && name == "health checked" || self.rng.below(CLAIMS_PER_RESTORE) == 0 {
                self.check_latest(id, started + claim.elapsed, name)?;
            }
        }
        match exit {
            Some(Ok(())) => {
                if is_once && status.last_full.is_none() {
                    return Err("it succeeded without a full backup".into());
                }
                self.check_latest(id, stopped_at.expect("a reason to exit"), "success checked")?;
            }
            Some(Err(error)) if error.contains("plain text") => self.count("plain text refused"),
            Some(Err(_)) if stopped_at.is_some() => self.count("failed exit"),
            Some(Err(error)) => return Err(format!("it exited by itself: {error}")),
            None => {}
        }
        Ok(())
    }

    /// Verifies a process's claim that the holder of its key can restore every write before `time`.
    fn check_latest(&mut self, id: u64, time: Duration, name: &'static str) -> Result<(), String> {
        let process = &self.processes[&id];
        let timeline = process.status.timeline.expect("a claim has a timeline");
        let (newest, stored_at) = self.checker.newest_cluster;
        if timeline.cluster_id < newest && process.started > stored_at {
            return Err(format!(
                "{name}: it went back to {timeline}, which was replaced"
            ));
        }
        // The process cannot know of damage that occurred after its listing began.
        if process.damage_at_check != self.checker.damage {
            return Ok(());
        }
        let archive = self.bucket.open(None, process.key.into_iter());
        let state = self.restore(&archive, timeline, Point::Latest)?;
        let state = state.map_err(|error| format!("{name}, but the restore fails: {error}"))?;
        let cluster = self.cluster(timeline);
        if !cluster.states_since(time).any(|it| state.includes(it)) {
            return Err(format!(
                "{name}, but {} lacks writes before {time:?}",
                state.mark
            ));
        }
        self.count(name);
        Ok(())
    }

    /// Restores points of every timeline. A restore may fail, but must not give another state.
    pub(super) fn check_archive(&mut self) -> Result<(), String> {
        let archive = self.bucket.open(None, 0..=self.key.unwrap_or(0));
        for timeline in archive.timelines().expect("a listing") {
            for _ in 0..POINTS {
                let states = self.cluster(timeline).states.clone();
                let mark = pick(&mut self.rng, &states).1.mark;
                let point = Point::Revision(mark.revision);
                if let Ok(state) = self.restore(&archive, timeline, point)? {
                    if state.mark.revision != mark.revision {
                        return Err(format!("{point} gives {}", state.mark));
                    }
                    self.count("restore by revision");
                }
                let time_ms = mark.time_ms + pick(&mut self.rng, &[0, 10, 700]);
                self.check_time(&archive, timeline, time_ms)?;
            }
        }
        Ok(())
    }

    /// Checks a restore by time. It must return the state that was current when the leader's clock
    /// showed `time_ms`. If the archive has two such states, the restore must fail.
    fn check_time(
        &mut self,
        archive: &Archive,
        timeline: Timeline,
        time_ms: u64,
    ) -> Result<(), String> {
        let point = Point::Time(time_ms);
        let state = match self.restore(archive, timeline, point)? {
            Ok(state) => state,
            Err(error) => {
                if error.to_string().contains("ambiguous") {
                    self.count("ambiguous time");
                }
                return Ok(());
            }
        };
        let cluster = self.cluster(timeline);
        let candidates = states_at_time(cluster, time_ms);
        let is_same = |other: &State| other.mark.revision == state.mark.revision;
        // Another timeline holds the states of a history that was rolled back.
        let catalog = archive.catalog(timeline).expect("a listing");
        let last = catalog
            .objects
            .last()
            .and_then(|it| cluster.find(it.mark.position));
        let candidates = candidates.filter(|(it, _)| last.is_some_and(|last| last.includes(it)));
        // The archive knows when a state began and ended only if its log has both entries: the one
        // for this revision and the one for the next.
        let is_logged = |other: &State| {
            [0, 1].into_iter().all(|ahead| {
                let restored =
                    archive.restore(&catalog, Point::Revision(other.mark.revision + ahead));
                restored.is_ok_and(|(it, _)| it.warnings.is_empty() && it.users_warning.is_none())
            })
        };
        let (same, mut others): (Vec<_>, Vec<_>) = candidates.partition(|(it, _)| is_same(it));
        let has_jumped = cluster.offsets.len() > 1;
        // Any other state at that time is a violation. After a clock jump, it is one only if the
        // archive has the dates that reveal it.
        others.retain(|(it, is_dated)| !has_jumped || *is_dated && is_logged(it));
        if let Some((other, _)) = others.first() {
            return Err(format!("{point} gives {}, not {}", state.mark, other.mark));
        }
        if !same.is_empty() {
            self.count("restore by time");
        }
        Ok(())
    }

    fn cluster(&self, timeline: Timeline) -> &Cluster {
        let mut clusters = self.clusters.iter();
        clusters
            .find(|it| it.id == timeline.cluster_id)
            .expect("a cluster of the model")
    }

    /// The model's state that the restore equals, or the restore's own error, which may be
    /// legitimate. The outer error is a violation: the restore gave a state that never existed.
    fn restore(
        &self,
        archive: &Archive,
        timeline: Timeline,
        point: Point,
    ) -> Result<Result<Rc<State>, Error>, String> {
        let catalog = archive.catalog(timeline).expect("a listing");
        let (restored, snapshot) = match archive.restore(&catalog, point) {
            Ok(result) => result,
            Err(error) => return Ok(Err(error)),
        };
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let keys = snapshot.stored_keys().map(|(kv, value)| {
            (
                text(&kv.key),
                text(&snapshot.source().load_one(value).unwrap()),
            )
        });
        let (keys, mark): (BTreeMap<_, _>, _) = (keys.collect(), restored.mark);
        match self.cluster(timeline).find(mark.position) {
            Some(state) if (&state.keys, state.mark.revision) == (&keys, mark.revision) => {
                Ok(Ok(Rc::clone(state)))
            }
            Some(_) | None => Err(format!(
                "{point} gives {mark} with {keys:?}, which never existed"
            )),
        }
    }
}

/// The states that the cluster had whenever its leader's clock showed `time_ms`. There is at most
/// one for each period between two jumps of that clock. Each comes with whether it began within its
/// period, so that its entry was dated with the same clock offset.
fn states_at_time(cluster: &Cluster, time_ms: u64) -> impl Iterator<Item = (&Rc<State>, bool)> {
    let ends = cluster.offsets.iter().skip(1).map(|(at, _)| *at);
    let periods = cluster.offsets.iter().zip(ends.chain([Duration::MAX]));
    periods.filter_map(move |(&(start, offset_ms), end)| {
        let since_ms = time_ms.checked_sub(unix_ms(Duration::ZERO, offset_ms))?;
        // The end of that millisecond.
        let at = Duration::from_millis(since_ms) + Duration::from_nanos(999_999);
        let begun = cluster.states.partition_point(|(began, _)| *began <= at);
        let (began, state) = cluster.states[..begun].last()?;
        (start..end)
            .contains(&at)
            .then_some((state, *began >= start))
    })
}
